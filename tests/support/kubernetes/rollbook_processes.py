"""Runs Rollbook's components against a fake Kubernetes API server, as processes or within the test."""

import asyncio
import base64
import contextlib
import functools
import json
import os
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from unittest import mock

import aiohttp
from tests.support import timeouts
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.timeouts import TIMEOUT

from rollbook_common.settings.declarations import settings_command
from rollbook_sidecar import app as sidecar_app
from rollbook_sidecar.settings import SidecarSettings
lazy from rollbook_common.kubernetes.kubernetes_api import KubeApi
lazy from rollbook_operator.app import OperatorApp
lazy from rollbook_operator.settings import OperatorSettings

CONFIGURATION = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/rollbook-webhook"
TIMES = ("--heartbeat-interval", "1s", "--unhealthy-after", "3s", "--remove-after", "6s")
"""A fifth of the defaults, to shorten the tests."""


async def until(look, condition, what, seconds=TIMEOUT):
    """Poll ``look`` until its result satisfies the condition, and return that result."""
    deadline = time.monotonic() + seconds
    while not condition(seen := await look()):
        assert time.monotonic() < deadline, f"timed out after {seconds:g} s waiting for: {what}; got {seen}"
        await asyncio.sleep(0.05)
    return seen


class PodApplication:
    """A pod's HTTP server. Its port is closed when the ``with`` block ends."""

    def __enter__(self):
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self._server.server_port
        Thread(target=self._server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()


class SidecarLookups:
    """Looks up services through a sidecar's lookup port."""

    port: int
    _http: aiohttp.ClientSession

    async def instances(self, service):
        """Return the service's instances, or ``None`` if the lookup fails."""
        with contextlib.suppress(aiohttp.ClientError):
            async with self._http.get(f"http://127.0.0.1:{self.port}/services/{service}") as response:
                if response.ok:
                    return (await response.json())["instances"]
        return None

    async def healthy(self, service):
        """Return each instance's health by port."""
        instances = await self.instances(service)
        return None if instances is None else {i["port"]: i["healthy"] for i in instances}

    async def lists(self, service, wanted, seconds=TIMEOUT):
        await until(
            lambda: self.healthy(service), lambda seen: seen == wanted, f"{service}: {wanted}", seconds
        )


class Sidecar(SidecarLookups, LoggedProcess):
    """A sidecar process that is stopped when the ``async with`` block exits."""

    def __init__(self, registry, http, **variables):
        self.port = free_port()
        self._http = http
        given = {"REGISTRY": registry, "LOOKUP_PORT": str(self.port), "HOOKS_PORT": "0", **variables}
        super().__init__(
            *(sys.executable, "-c", "from rollbook_sidecar.cli import main; main()"),
            **{f"ROLLBOOK_{name}": value for name, value in given.items()},
        )


@functools.cache
def _make_settings_parser(kind):
    parsed = []
    return settings_command("test", kind, summary="", version="")(parsed.append), parsed


def parse_settings(kind, *flags, **variables):
    """Return the settings that a program would read from these flags and ``ROLLBOOK_`` variables."""
    command, parsed = _make_settings_parser(kind)
    environment = {f"ROLLBOOK_{name}": value for name, value in variables.items()}
    with mock.patch.dict(os.environ, environment, clear=True):
        command.main(list(flags), standalone_mode=False)
    return parsed.pop()


class InProcessComponent:
    """A component that runs in the test's event loop, which saves about a second of CPU time for imports.

    It has no log of its own. To read a component's log, or to kill or suspend it, run it as a process.
    """

    async def __aenter__(self):
        self._task = asyncio.create_task(self._run())
        try:
            await timeouts.until(lambda: self._task.done() or self._is_ready())
        except BaseException:
            self._task.cancel()
            raise
        if self._task.done():
            self._task.result()
        return self

    async def __aexit__(self, *_):
        await self.end()

    async def end(self):
        """Shut down as the program does on SIGTERM, and re-raise the exception if the component failed."""
        self._stop()
        await asyncio.wait_for(self._task, TIMEOUT)


class InProcessSidecar(SidecarLookups, InProcessComponent):
    """A sidecar that takes the same variables as `Sidecar`. ``async with`` waits until it is serving."""

    def __init__(self, registry, http, **variables):
        given = {"REGISTRY": registry, "LOOKUP_PORT": "0", "HOOKS_PORT": "0", **variables}
        self.port, self._http = 0, http
        self._settings = parse_settings(SidecarSettings, **given)
        self._stopping = asyncio.Event()

    async def _run(self):
        app = sidecar_app.Sidecar(self._settings)
        async with app.running():
            self.port = app.lookup_port
            await self._stopping.wait()

    def _is_ready(self):
        return self.port > 0

    def _stop(self):
        self._stopping.set()


class InProcessOperator(InProcessComponent):
    """An in-process operator. ``async with`` waits until it has completed its first reconciliation."""

    def __init__(self, *flags):
        self._flags = flags
        self._app = None

    async def _run(self):
        settings = parse_settings(OperatorSettings, *self._flags)
        async with KubeApi.from_kubeconfig(settings.kubeconfig, user_agent="rollbook-operator") as kube:
            self._app = OperatorApp(settings, kube, health_host="127.0.0.1")
            await self._app.run_until_stopped()

    def _is_ready(self):
        components = self._app and self._app._components
        return components and components.reconciler.complete

    def _stop(self):
        self._app.stop()


class ComponentLauncher:
    """Starts components against a fake API server and stops them after the test."""

    def __init__(self, directory, stack, kube, http):
        self.kube = kube
        self.http = http
        self._directory = directory
        self._stack = stack
        self.kubeconfig = directory / "kubeconfig"
        self.kubeconfig.write_text(
            json.dumps(
                {
                    "current-context": "test",
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                    "clusters": [{"name": "test", "cluster": {"server": kube.url}}],
                    "users": [{"name": "test", "user": {"token": "proof"}}],
                }
            )
        )
        self._pod_flags = f"--kubeconfig={self.kubeconfig}", "--pod-namespace=rollbook", "--health-port=0"

    async def registry(self, *flags):
        return await self._stack.enter_async_context(
            RegistryProcess(self._directory / "registry", *TIMES, *flags)
        )

    async def replace_registry(self, old, *flags):
        """Stop a registry, and start another one on the same ports with an empty data directory."""
        await old.end()
        ports = "--http-port", str(old.http_port), "--session-port", str(old.session_port)
        return await self._stack.enter_async_context(
            RegistryProcess(old.directory / "replacement", *TIMES, *ports, *flags)
        )

    async def sidecar(self, registry, **variables):
        return await self.sidecar_at(registry.address, **variables)

    async def sidecar_at(self, addresses, **variables):
        return await self._stack.enter_async_context(Sidecar(addresses, self.http, **variables))

    async def in_process_sidecar(self, registry, **variables):
        return await self._stack.enter_async_context(
            InProcessSidecar(registry.address, self.http, **variables)
        )

    async def in_process_operator(self, registry, *flags):
        return await self._stack.enter_async_context(
            InProcessOperator(*_make_registry_flags(registry), *flags, *self._pod_flags)
        )

    async def operator(self, registry, *flags):
        operator = await self._part("rollbook_operator.cli", *_make_registry_flags(registry), *flags)
        await operator.wait_for_log_event("reconciled")
        return operator

    async def _part(self, module, *flags):
        return await self._stack.enter_async_context(
            LoggedProcess(
                sys.executable, "-c", f"from {module} import main; main()", *flags, *self._pod_flags
            )
        )

    async def webhook(self, registry):
        """Start the webhook, and return a function that submits a pod to it and applies the patch."""
        hook = {"name": "inject.rollbook.io", "clientConfig": {"service": {"name": "rollbook-webhook"}}}
        self.kube.objects[CONFIGURATION] = {
            "metadata": {"name": "rollbook-webhook", "resourceVersion": "1"},
            "webhooks": [hook],
        }
        webhook = await self._part(
            "rollbook_operator.webhook.cli",
            *("--sidecar-image", "sidecar", "--sidecar-registry", registry.address, "--https-port", "0"),
        )
        port = (await webhook.wait_for_log_event("started"))["port"]

        async def trusted():
            return self.kube.objects[CONFIGURATION]["webhooks"][0]["clientConfig"].get("caBundle")

        authority = await until(trusted, bool, "the webhook's certificate is in its configuration")
        context = ssl.create_default_context(cadata=base64.b64decode(authority).decode())

        async def create(pod):
            request = {
                "uid": "1",
                "kind": {"group": "", "version": "v1", "kind": "Pod"},
                "operation": "CREATE",
                "namespace": pod["metadata"]["namespace"],
                "object": pod,
            }
            review = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}
            async with self.http.post(
                f"https://127.0.0.1:{port}/mutate",
                json=review,
                ssl=context,
                server_hostname="rollbook-webhook.rollbook.svc",
            ) as response:
                answer = (await response.json())["response"]
            assert answer["allowed"] is True
            return patched(pod, json.loads(base64.b64decode(answer["patch"])))

        return create


def _make_registry_flags(registry):
    return f"--registry={registry.address}", f"--registry-http-port={registry.http_port}"


def patched(pod, patch):
    """Apply the additions of a JSON patch."""
    pod = json.loads(json.dumps(pod))
    for change in patch:
        assert change["op"] == "add"
        *parents, last = [
            part.replace("~1", "/").replace("~0", "~") for part in change["path"].split("/")[1:]
        ]
        where = pod
        for part in parents:
            where = where[int(part) if isinstance(where, list) else part]
        if isinstance(where, list):
            where.insert(len(where) if last == "-" else int(last), change["value"])
        else:
            where[last] = change["value"]
    return pod


def pod_at(name, port):
    ready = [{"type": "Ready", "status": "True"}]
    pod = make_pod(
        name, status__podIP="127.0.0.1", status__podIPs=[{"ip": "127.0.0.1"}], status__conditions=ready
    )
    pod["metadata"]["annotations"]["rollbook.io/port"] = str(port)
    return pod


def sidecar_variables(pod):
    """Return the variables that the kubelet would give to a pod's sidecar, without their prefix."""
    (sidecar,) = (c for c in pod["spec"]["initContainers"] if c["name"] == "rollbook-sidecar")
    fields = {
        "metadata.uid": pod["metadata"]["uid"],
        "metadata.name": pod["metadata"]["name"],
        "status.podIP": pod["status"]["podIP"],
        "spec.nodeName": pod["spec"]["nodeName"],
    }
    found = {
        each["name"].removeprefix("ROLLBOOK_"): each["value"]
        if "value" in each
        else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
        for each in sidecar["env"]
    }
    # Omit the paths of volumes and the relay's fixed port, which are available only inside a pod.
    omitted = {"TOKEN_FILE", "CACHE_DIR", "NACOS_PORT"}
    return {name: value for name, value in found.items() if name not in omitted}

"""Runs Rollbook's components as processes against a fake Kubernetes API server."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import aiohttp
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess, RegistryProcess
from tests.support.timeouts import TIMEOUT

CONFIGURATION = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/rollbook-webhook"
TIMES = ("--beat-interval", "1s", "--unhealthy-after", "3s", "--remove-after", "6s")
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


class Sidecar(LoggedProcess):
    """A sidecar process that is stopped when the ``async with`` block exits."""

    def __init__(self, registry, http, **variables):
        self.port = free_port()
        self._http = http
        given = {"REGISTRY": registry, "LOOKUP_PORT": str(self.port), "HOOKS_PORT": "0", **variables}
        super().__init__(
            *(sys.executable, "-c", "from rollbook_sidecar.cli import main; main()"),
            **{f"ROLLBOOK_{name}": value for name, value in given.items()},
        )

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

    async def operator(self, registry, *flags):
        addresses = f"--registry={registry.address}", f"--registry-http-port={registry.http_port}"
        operator = await self._part("rollbook_operator.cli", *addresses, *flags)
        await operator.wait_for_log_event("reconciled")
        return operator

    async def _part(self, module, *flags):
        return await self._stack.enter_async_context(
            LoggedProcess(
                *(sys.executable, "-c", f"from {module} import main; main()", *flags),
                *("--kubeconfig", str(self.kubeconfig), "--pod-namespace", "rollbook", "--health-port", "0"),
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

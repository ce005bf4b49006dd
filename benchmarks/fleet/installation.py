"""The server side of each setup: a restartable server, its credentials, the operator, and the kubelet."""

import asyncio
import contextlib
import contextvars
import dataclasses
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import LOOPBACK, Authority

from benchmarks.fleet import load
from benchmarks.fleet.load import Generator, Pod
from benchmarks.fleet.registry_program import URL_VARIABLE
from benchmarks.harness.process import Registry, free_port
from benchmarks.peers.servers import RNacos
from rollbook import Client, events, timeouts
from rollbook.model import Entry
from rollbook_common.kubernetes import pod_report_format

SETUPS: Final = {
    "production": "Relay, TLS, tokens, sessions, and operator",
    "zones": "The same, with a zone preference",
    "relay": "Relay and TLS only",
    "direct": "Direct, in plaintext",
    "no-gzip": "Direct, without gzip",
    "r-nacos": "r-nacos, direct, in plaintext",
}
"""The names of the setups, and their labels in the results."""

REGISTRY_PYTHON: Final = contextvars.ContextVar("REGISTRY_PYTHON", default=sys.executable)
"""The interpreter that runs the registry. Another checkout's interpreter runs that checkout's code."""

OPERATOR_ACCOUNT: Final = "rollbook/operator"
PRODUCTION_SETTINGS: Final = {
    "ROLLBOOK_AUTH": "kubernetes",
    "ROLLBOOK_NACOS_AUTH": "true",
    "ROLLBOOK_SERVICE_ROLES": "true",
    "ROLLBOOK_KUBERNETES_NAMESPACES": "*=./*",
    "ROLLBOOK_OPERATOR_ACCOUNT": OPERATOR_ACCOUNT,
}

GRACE_PERIOD: Final = 30.0
PROBE_INTERVAL: Final = 1.0
PROBE_TIMEOUT: Final = 2.0


@dataclasses.dataclass
class Probes:
    """The duration of each readiness probe in seconds, and the reason for each failure."""

    durations: list[float] = dataclasses.field(default_factory=list)
    failures: list[str] = dataclasses.field(default_factory=list)


class Installation:
    """A server with the default settings of its setup, which keeps its ports and data when it restarts."""

    def __init__(
        self, setup: str, directory: Path, settings: Mapping[str, str], r_nacos: Path | None = None
    ) -> None:
        self.setup = setup
        self.program = "rollbook_registry.app.cli"
        self.authority = Authority(directory)
        self.operator: Client | None = None
        self._is_production = setup in {"production", "zones"}
        self.tls = self.authority.trusted() if self._is_production or setup == "relay" else None
        self._key = Key("fleet")
        self.api_server = ApiServer(self._key)
        self._settings = dict(settings)
        self._creation_times: dict[str, int] = {}
        self._r_nacos = r_nacos if setup == "r-nacos" else None
        self._grpc_port, self._session_port = free_port(), free_port()
        self.session_address = f"rollbooks://127.0.0.1:{self._session_port}"
        self.session_ports = [self._session_port]
        self.operator_host = "127.0.0.1"
        self.server: Registry | RNacos

    def create_server(self) -> Registry | RNacos:
        if self._r_nacos is not None:
            server = RNacos(self._r_nacos)
            self._grpc_port = server.grpc_port
            return server
        return self.create_registry({"ROLLBOOK_GRPC_PORT": str(self._grpc_port)}, self._session_port)

    def create_registry(
        self, settings: dict[str, str], session_port: int, name: str = "registry"
    ) -> Registry:
        program = self.program
        if self.tls is not None:
            settings |= make_tls_settings(self.authority, *{*LOOPBACK, self.operator_host})
        if self._is_production:
            settings |= PRODUCTION_SETTINGS | {URL_VARIABLE: self.api_server.url}
            program = "benchmarks.fleet.registry_program"
        command = (REGISTRY_PYTHON.get(), "-m", "benchmarks.harness.lean_program", program)
        return Registry(settings | self._settings, command=command, session_port=session_port, name=name)

    def issue_token(self, uid: str, account: str = f"{load.NAMESPACE}/default") -> str:
        return str(self._key.token(uid=uid, pod=f"pod-{uid}", account=account))

    async def stop_server(self) -> None:
        """Stop the server as the kubelet does, and keep its data."""
        self.server.stop_grace = GRACE_PERIOD
        await asyncio.to_thread(self.server.stop_and_keep_data)

    async def wait_until_ready(self) -> None:
        deadline = time.monotonic() + self.server.start_timeout
        while failure := await self.probe(self.server):
            self.server.check_running()
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self.server.name} did not become ready: {failure}")
            await asyncio.sleep(0.1)

    @contextlib.asynccontextmanager
    async def probing(self) -> AsyncIterator[Probes]:
        """Probe a server that has just been started, once a second.

        Until it is first ready, it may refuse connections or report that it is not ready, but it must not
        time out.
        """
        probes = Probes()

        async def probe_periodically() -> None:
            was_ready = False
            while True:
                began = time.monotonic()
                failure = await self.probe(self.server)
                elapsed = time.monotonic() - began
                was_ready = was_ready or not failure
                if was_ready or elapsed >= PROBE_TIMEOUT * 0.99:
                    probes.durations.append(elapsed)
                    probes.failures += [failure] if failure else []
                await asyncio.sleep(PROBE_INTERVAL - elapsed)

        task = asyncio.create_task(probe_periodically())
        try:
            yield probes
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def probe(self, server: Registry | RNacos) -> str:
        """Send a readiness probe on a new connection. Return why it failed, or an empty string."""
        request = (
            f"GET {server.ready_path} HTTP/1.1\r\nHost: 127.0.0.1:{server.port}\r\n"
            "User-Agent: kube-probe/1.30\r\nAccept: */*\r\nConnection: close\r\n\r\n"
        )
        try:
            async with asyncio.timeout(PROBE_TIMEOUT):
                reader, writer = await asyncio.open_connection("127.0.0.1", server.port, ssl=self.tls)
                with contextlib.closing(writer):
                    writer.write(request.encode())
                    status = await reader.readline()
        except OSError as error:
            return repr(error)
        return "" if status.startswith(b"HTTP/1.1 200") else f"the response was {status!r}"

    @contextlib.asynccontextmanager
    async def run_fleet(
        self, size: int, *flags: str, other_pods: Sequence[Pod] = (), popular_pods: int = 0
    ) -> AsyncIterator[Generator]:
        """Start simulated pods without waiting for them.

        Args:
            other_pods: Real pods that the operator reports as well.
            popular_pods: The number of additional pods that provide a service which all other pods call.
        """
        pods = load.make_pods(popular_pods + size)
        if self.setup == "zones":
            pods = load.spread_over_zones(pods, popular_pods)
            await self.request_as_operator("PUT", "settings", {"balancing": {"prefer_zone": 1}})
        if self.tls is None:
            flags += (f"-address=127.0.0.1:{self._grpc_port}",)
        else:
            flags += (f"-address={format_endpoints(self.session_ports)}", "-relay")
        if self.setup == "no-gzip":
            flags += ("-gzip=false",)
        async with contextlib.AsyncExitStack() as stack:
            if self._is_production:
                # Signing thousands of tokens takes seconds, and the fake API server has to keep responding.
                pods = await asyncio.to_thread(
                    lambda: [p._replace(token=self.issue_token(p.uid)) for p in pods]
                )
                flags += _make_session_flags()
                self.operator = await stack.enter_async_context(self._report_pods([*pods, *other_pods]))
            generator = await stack.enter_async_context(
                load.run_generator(pods, *flags, popular_pods=popular_pods)
            )
            await generator.send_command("start")
            yield generator

    async def request_as_operator(self, method: str, route: str, body: object = None) -> Any:
        """Send an API request about the popular service with the operator's token, and return its JSON."""
        url = f"https://127.0.0.1:{self.server.port}/services/{load.POPULAR_SERVICE}/{route}"
        headers = {"Authorization": f"Bearer {self.issue_token('operator', OPERATOR_ACCOUNT)}"}
        async with aiohttp.ClientSession(headers=headers, raise_for_status=True) as http:
            query = {"namespace": load.NAMESPACE}
            return await (
                await http.request(method, url, params=query, json=body, ssl=self.tls or True)
            ).json()

    def make_report(self, pod: Pod, state: pod_report_format.ReportedState) -> Entry:
        """Return the operator's report for a pod, which counts as created when it is first reported."""
        created = self._creation_times.setdefault(pod.uid, int(time.time()))
        details = {
            pod_report_format.CREATED_KEY: str(created),
            pod_report_format.RELAY_KEY: pod_report_format.RELAY_UP,
        }
        if pod.zone:
            details |= {pod_report_format.WORKLOAD_KEY: pod.workload, pod_report_format.ZONE_KEY: pod.zone}
        report = pod_report_format.make_pod_report(pod.uid, pod.ip, state)
        return msgspec.structs.replace(
            report,
            instance_id=f"pod-{pod.uid}",
            kubernetes=load.NAMESPACE,
            metadata=report.metadata | details,
            beats_required=True,
        )

    @contextlib.asynccontextmanager
    async def _report_pods(self, pods: Sequence[Pod]) -> AsyncIterator[Client]:
        """Keep a session that reports every pod as ready, as the operator does."""
        reports = [self.make_report(pod, pod_report_format.ReportedState.READY) for pod in pods]
        token = self.issue_token("operator", OPERATOR_ACCOUNT)
        addresses = [f"rollbooks://{self.operator_host}:{port}" for port in self.session_ports]
        client = Client(*addresses, token=lambda: token, ssl=self.tls, kind="operator", epoch=1)

        def shorten_heartbeat_interval(event: events.Event) -> None:
            if isinstance(event, events.Confirmed):
                client.session.heartbeat_interval = pod_report_format.READINESS_TTL / 7

        client.listen(shorten_heartbeat_interval)
        async with client:
            client.put(*reports)
            client.synced()
            async with asyncio.timeout(self.server.start_timeout):
                await client.confirmed(*(report.ref for report in reports))
            yield client


def format_endpoints(ports: Iterable[int]) -> str:
    return ",".join(f"127.0.0.1:{port}" for port in ports)


def make_tls_settings(authority: Authority, *hosts: str) -> dict[str, str]:
    return {f"ROLLBOOK_{name.upper()}": str(path) for name, path in authority.settings(*hosts).items()}


def _make_session_flags() -> tuple[str, ...]:
    return (
        "-sessions",
        f"-connect-timeout={timeouts.CONNECT_TIMEOUT}s",
        f"-min-backoff={timeouts.MIN_BACKOFF}s",
        f"-max-backoff={timeouts.MAX_BACKOFF}s",
        f"-ping-idle={timeouts.PING_IDLE_SECONDS}s",
        f"-ping-timeout={timeouts.PING_TIMEOUT}s",
    )


@contextlib.asynccontextmanager
async def open_installation(
    setup: str, settings: Mapping[str, str] | None = None, r_nacos: Path | None = None, program: str = ""
) -> AsyncIterator[Installation]:
    """Start the server of a setup, and wait until it is ready.

    Args:
        settings: Environment variables that override the registry's settings.
        r_nacos: The path of the r-nacos binary, which only its own setup needs.
        program: A module that runs the registry in place of its own entry point, except in production.
    """
    with tempfile.TemporaryDirectory(prefix="rollbook-bench-") as directory:
        installation = Installation(setup, Path(directory), settings or {}, r_nacos)
        installation.program = program or installation.program
        async with installation.api_server.server:
            server = installation.server = installation.create_server()
            try:
                server.start()
                await installation.wait_until_ready()
                yield installation
            finally:
                await asyncio.to_thread(server.stop)

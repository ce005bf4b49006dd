"""Fixtures for registries and official clients.

All tests share one event loop, because they share clients. Starting a JVM for each test would take longer
than the test.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
from pathlib import Path
from typing import NoReturn

import pytest
import pytest_asyncio
from tests.support.storage import etcd_cluster

from clusters.api import ClusterError
from rollbook import Client
from sdks import BUILDS, GRPC_BUILDS, KINDS, BuildError, FaultyProxy, MissingError, Registry, Replicas, Sdk

HERE = Path(__file__).parent
PROBLEMS = pytest.StashKey[dict[str, Exception]]()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run all tests in one event loop, and those of a file that share a registry in one process.

    Tests with a registry of their own run first, because they take longest and can run in any process.
    """
    ours = [item for item in items if item.path.is_relative_to(HERE)]
    for item in ours:
        if item.get_closest_marker("asyncio"):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
        if _shares(item):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    ours.sort(key=_shares)
    slots = [number for number, item in enumerate(items) if item.path.is_relative_to(HERE)]
    for number, item in zip(slots, ours, strict=True):
        items[number] = item


def _shares(item: pytest.Item) -> bool:
    return "registry" in getattr(item, "fixturenames", ())


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build the clients, and etcd if a test needs it, outside the tests' time limits."""
    problems: dict[str, Exception] = {}
    session.config.stash[PROBLEMS] = problems
    if session.config.option.collectonly or not any(i.path.is_relative_to(HERE) for i in session.items):
        return
    capture = session.config.pluginmanager.getplugin("capturemanager")
    with capture.global_and_fixture_disabled() if capture else contextlib.nullcontext():
        wanted = {item.callspec.params.get("library") for item in session.items if hasattr(item, "callspec")}
        for name, build in (BUILDS | {k: v for k, v in GRPC_BUILDS.items() if k in wanted}).items():
            try:
                build.ready()
            except (MissingError, BuildError) as error:
                problems[name] = error
        if any("etcd" in getattr(item, "fixturenames", ()) for item in session.items):
            try:
                etcd_cluster.program()
            except ClusterError as error:
                problems["etcd"] = error


def _check(config: pytest.Config, kind: str) -> None:
    problem = config.stash[PROBLEMS].get(kind)
    if isinstance(problem, MissingError):
        _skip(problem)
    if problem is not None:
        pytest.fail(str(problem), pytrace=False)


def _skip(reason: Exception) -> NoReturn:
    if os.environ.get("CI", "").lower() in {"true", "1"}:
        pytest.fail(f"under CI a test must not be skipped: {reason}", pytrace=False)
    pytest.skip(str(reason))


class ClientPool:
    """Official clients of one registry, each started at its first use.

    Args:
        server: the address of the registry, or of the proxy before it.
        directory: for their files.
        config: knows the clients that this machine can't build.
    """

    def __init__(self, server: str, directory: Path, config: pytest.Config) -> None:
        self._server = server
        self._directory = directory
        self._config = config
        self._known: dict[tuple[str, str], Sdk] = {}
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    def require(self, *kinds: str) -> None:
        """Skip or fail the test unless these clients were built."""
        for kind in kinds:
            _check(self._config, kind)

    async def fresh(self, kind: str, **options) -> Sdk:
        """Start a client that no other test uses."""
        _check(self._config, kind)
        directory = self._directory / f"{kind}-{secrets.token_hex(3)}"
        return await self._stack.enter_async_context(
            Sdk(kind, options.pop("server", self._server), directory, **options)
        )

    async def client(self, kind: str, role: str = "listens") -> Sdk:
        """Return the shared client of this kind and role. Tests must not end it."""
        if (kind, role) not in self._known:
            # Some SDKs default to 3 seconds, which is too short on an overloaded machine.
            self._known[kind, role] = await self.fresh(kind, request_timeout_ms=30_000)
        return self._known[kind, role]


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def registry(tmp_path_factory):
    """A registry with short timeouts. Tests share it and must not restart it.

    It has no self-preservation: the instances that one test leaves would delay removals in the next.
    """
    flags = ("--check-interval", "1s", "--self-preservation-share", "1")
    async with Registry(tmp_path_factory.mktemp("registry"), *flags) as registry:
        yield registry
    assert registry.complaints() == []


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def client_pool(registry, tmp_path_factory, request):
    """Shared clients of that registry."""
    async with ClientPool(registry.server, tmp_path_factory.mktemp("clients"), request.config) as client_pool:
        yield client_pool


@pytest_asyncio.fixture(loop_scope="session")
async def own_clients(registry, tmp_path, request):
    """Clients of that registry for one test, which may end them."""
    async with ClientPool(registry.server, tmp_path, request.config) as client_pool:
        yield client_pool


@pytest_asyncio.fixture(loop_scope="session")
async def start_registry(tmp_path, request):
    """Start a registry with the given flags for one test. Returns it and clients of it."""
    async with contextlib.AsyncExitStack() as stack:
        started = []

        async def start(*flags: str, authority=None):
            registry = await stack.enter_async_context(
                Registry(tmp_path / "registry", *flags, authority=authority)
            )
            started.append(registry)
            client_pool = await stack.enter_async_context(
                ClientPool(registry.server, tmp_path, request.config)
            )
            return registry, client_pool

        yield start
    assert [registry.complaints() for registry in started] == [[] for _ in started]


@pytest_asyncio.fixture(loop_scope="session")
async def replicas(tmp_path, request):
    """Start three replicas with flags for one test. Returns them and clients that know all three."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(*flags: str):
            replicas = await stack.enter_async_context(Replicas(tmp_path, *flags))
            client_pool = await stack.enter_async_context(
                ClientPool(replicas.server, tmp_path, request.config)
            )
            return replicas, client_pool

        yield start


@pytest_asyncio.fixture(loop_scope="session")
async def etcd(tmp_path, request):
    _check(request.config, "etcd")
    async with etcd_cluster.Etcd(tmp_path / "etcd") as etcd:
        yield etcd


@pytest_asyncio.fixture(loop_scope="session")
async def start_proxy():
    """Start proxies between clients and a registry."""
    async with contextlib.AsyncExitStack() as stack:
        yield lambda registry: stack.enter_async_context(FaultyProxy(registry))


@pytest_asyncio.fixture(loop_scope="session")
async def session(registry):
    """Rollbook's own SDK, connected to that registry."""
    async with Client(registry.address, http_port=registry.http_port) as client:
        yield client


@pytest.fixture
def service(request):
    """A service name that no other test uses."""
    name = re.sub(r"[^a-z0-9]+", "-", request.node.name.lower()).strip("-")[-40:]
    return f"{name}-{secrets.token_hex(3)}"


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param

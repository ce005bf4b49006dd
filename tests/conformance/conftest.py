"""Fixtures for registries and official clients.

All tests share one event loop, because they share clients. Starting a JVM for each test would take longer
than the test.
"""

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
from sdks import (
    BUILDS,
    GRPC_BUILDS,
    KINDS,
    THOROUGH_BUILDS,
    BuildError,
    FaultyProxy,
    MissingError,
    ReplicatedRegistry,
    RestartableRegistry,
    Sdk,
)

HERE = Path(__file__).parent
MAIN_KINDS = ("java1", "java", "java3")
"""One client for each generation of the protocol. These are the clients that Spring and Dubbo use."""
BUILD_ERRORS = pytest.StashKey[dict[str, Exception]]()


@pytest.hookimpl(tryfirst=True)  # The markers must be set before pytest selects tests by them.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run all tests in one event loop, and assign each file's shared-registry tests to a single worker.

    Tests that start their own registry run first, because they take longest and can run on any worker.
    This hook also marks the cases for clients outside `MAIN_KINDS` as thorough.
    """
    ours = [item for item in items if item.path.is_relative_to(HERE)]
    for item in ours:
        if item.get_closest_marker("asyncio"):
            item.add_marker(pytest.mark.asyncio(loop_scope="session"), append=False)
        if _uses_shared_registry(item):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))
    _mark_other_clients_as_thorough(ours)
    ours.sort(key=_uses_shared_registry)
    slots = [number for number, item in enumerate(items) if item.path.is_relative_to(HERE)]
    for number, item in zip(slots, ours, strict=True):
        items[number] = item


def _mark_other_clients_as_thorough(items: list[pytest.Item]) -> None:
    """If a test has a case for one of `MAIN_KINDS`, mark its cases for all other clients as thorough."""
    kinds = {item: _get_kind(item) for item in items}
    has_main_case = {item.function for item, kind in kinds.items() if kind in MAIN_KINDS}
    for item, kind in kinds.items():
        if kind is not None and kind not in MAIN_KINDS and item.function in has_main_case:
            item.add_marker(pytest.mark.thorough)


def _get_kind(item: pytest.Item) -> str | None:
    """Return the client that a case is parametrized with, unless the case is already marked as thorough."""
    if item.get_closest_marker("thorough") or not hasattr(item, "callspec"):
        return None
    return next((value for value in item.callspec.params.values() if value in KINDS), None)


def _uses_shared_registry(item: pytest.Item) -> bool:
    return "registry" in getattr(item, "fixturenames", ())


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build the clients, and etcd if a test needs it, outside the tests' time limits."""
    problems: dict[str, Exception] = {}
    session.config.stash[BUILD_ERRORS] = problems
    if session.config.option.collectonly or not any(i.path.is_relative_to(HERE) for i in session.items):
        return
    capture = session.config.pluginmanager.getplugin("capturemanager")
    with capture.global_and_fixture_disabled() if capture else contextlib.nullcontext():
        wanted = {item.callspec.params.get("library") for item in session.items if hasattr(item, "callspec")}
        unused = GRPC_BUILDS.keys() - wanted
        if not any(item.get_closest_marker("thorough") for item in session.items):
            unused |= THOROUGH_BUILDS
        for name, build in (BUILDS | GRPC_BUILDS).items():
            if name in unused:
                continue
            try:
                build.ready()
            except (MissingError, BuildError) as error:
                problems[name] = error
        if any("etcd" in getattr(item, "fixturenames", ()) for item in session.items):
            try:
                etcd_cluster.program()
            except ClusterError as error:
                problems["etcd"] = error


def _require_build(config: pytest.Config, kind: str) -> None:
    problem = config.stash[BUILD_ERRORS].get(kind)
    if isinstance(problem, MissingError):
        _skip(problem)
    if problem is not None:
        pytest.fail(str(problem), pytrace=False)


def _skip(reason: Exception) -> NoReturn:
    if os.environ.get("CI", "").lower() in {"true", "1"}:
        pytest.fail(f"tests must not be skipped in CI: {reason}", pytrace=False)
    pytest.skip(str(reason))


class ClientPool:
    """A pool of official clients for one registry, each started on first use.

    Args:
        server: the address of the registry, or of a proxy in front of it.
        directory: where the clients store their files.
        config: the pytest configuration, which records the clients that could not be built.
    """

    def __init__(self, server: str, directory: Path, config: pytest.Config) -> None:
        self._server = server
        self._directory = directory
        self._config = config
        self._shared_clients: dict[tuple[str, str], Sdk] = {}
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    def require(self, *kinds: str) -> None:
        """Skip or fail the test unless these clients were built."""
        for kind in kinds:
            _require_build(self._config, kind)

    async def start_client(self, kind: str, **options) -> Sdk:
        """Start a client that no other test uses."""
        _require_build(self._config, kind)
        directory = self._directory / f"{kind}-{secrets.token_hex(3)}"
        return await self._stack.enter_async_context(
            Sdk(kind, options.pop("server", self._server), directory, **options)
        )

    async def client(self, kind: str, role: str = "listens") -> Sdk:
        """Return the shared client for this kind and role. Tests must not close or kill it."""
        if (kind, role) not in self._shared_clients:
            # Some SDKs default to 3 seconds, which is too short on an overloaded machine.
            self._shared_clients[kind, role] = await self.start_client(kind, request_timeout_ms=30_000)
        return self._shared_clients[kind, role]


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def registry(tmp_path_factory):
    """A registry with short timeouts. Tests share it and must not restart it.

    Self-preservation is disabled, because instances left behind by one test would delay removals in the next.
    """
    flags = ("--check-interval", "1s", "--self-preservation-share", "1")
    async with RestartableRegistry(tmp_path_factory.mktemp("registry"), *flags) as registry:
        yield registry
    assert registry.logged_errors() == []


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def client_pool(registry, tmp_path_factory, request):
    """Clients of the shared registry that are reused across tests."""
    async with ClientPool(registry.server, tmp_path_factory.mktemp("clients"), request.config) as client_pool:
        yield client_pool


@pytest_asyncio.fixture(loop_scope="session")
async def own_clients(registry, tmp_path, request):
    """Per-test clients of the shared registry, which the test is free to close or kill."""
    async with ClientPool(registry.server, tmp_path, request.config) as client_pool:
        yield client_pool


@pytest_asyncio.fixture(loop_scope="session")
async def start_registry(tmp_path, request):
    """A factory that starts a dedicated registry with the given flags, and returns it with a client pool."""
    async with contextlib.AsyncExitStack() as stack:
        started = []

        async def start(*flags: str, authority=None):
            registry = await stack.enter_async_context(
                RestartableRegistry(tmp_path / "registry", *flags, authority=authority)
            )
            started.append(registry)
            client_pool = await stack.enter_async_context(
                ClientPool(registry.server, tmp_path, request.config)
            )
            return registry, client_pool

        yield start
    assert [registry.logged_errors() for registry in started] == [[] for _ in started]


@pytest_asyncio.fixture(loop_scope="session")
async def replicas(tmp_path, request):
    """A factory that starts three replicas, and returns them with a client pool configured for all three."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(*flags: str):
            replicas = await stack.enter_async_context(ReplicatedRegistry(tmp_path, *flags))
            client_pool = await stack.enter_async_context(
                ClientPool(replicas.server, tmp_path, request.config)
            )
            return replicas, client_pool

        yield start


@pytest_asyncio.fixture(loop_scope="session")
async def etcd(tmp_path, request):
    _require_build(request.config, "etcd")
    async with etcd_cluster.Etcd(tmp_path / "etcd") as etcd:
        yield etcd


@pytest_asyncio.fixture(loop_scope="session")
async def start_proxy():
    """Start proxies between clients and a registry."""
    async with contextlib.AsyncExitStack() as stack:
        yield lambda registry: stack.enter_async_context(FaultyProxy(registry))


@pytest_asyncio.fixture(loop_scope="session")
async def session(registry):
    """A Rollbook SDK client connected to the shared registry."""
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

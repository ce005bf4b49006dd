"""Fixtures for real etcd, and for registries on emulated hosts."""

import contextlib
import os

import pytest
from tests.support.storage import chart_etcd
from tests.support.storage.etcd_cluster import Etcd, program

from fleet import EmulatedNetwork, faketime, missing_prerequisites
from fleet.official import build_available_clients
from guarantees.history import checker
from sdks import BUILDS


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the random fault tests unless ``ROLLBOOK_REPLICAS_SECONDS`` is set."""
    if "ROLLBOOK_REPLICAS_SECONDS" in os.environ:
        return
    drawn = [item for item in items if item.get_closest_marker("chance")]
    if drawn:
        config.hook.pytest_deselected(items=drawn)
        items[:] = [item for item in items if item not in drawn]


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build and fetch programs before the tests' time limits start and the emulated network is entered."""
    if session.config.option.collectonly:
        return
    wanted = {name for item in session.items for name in getattr(item, "fixturenames", ())}
    if "clocks" in wanted:
        faketime()
    if wanted & {"start_etcd", "etcd_program"}:
        program()
    if any(getattr(item.module, "Members", None) is chart_etcd.Members for item in session.items):
        chart_etcd.program()
    if "history_checker" in wanted:
        checker()
    if "load" in wanted and not missing_prerequisites():
        build_available_clients()
    if "laptops" in wanted and not missing_prerequisites():
        for name in ("spring4", "gateway", "dubbo"):
            BUILDS[name].ready()


@pytest.fixture
def etcd_program():
    return program()


@pytest.fixture
def history_checker():
    return checker()


@pytest.fixture
async def start_etcd(tmp_path):
    async with contextlib.AsyncExitStack() as stack:

        async def start(members: int = 1, **options) -> Etcd:
            return await stack.enter_async_context(Etcd(tmp_path / "etcd", members, **options))

        yield start


@pytest.fixture(scope="module")
def network():
    """An emulated network in which the test process opens its sockets on the ``clients`` host."""
    if reason := missing_prerequisites():
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"tests must not be skipped in CI: {reason}", pytrace=False)
        pytest.skip(reason)
    with EmulatedNetwork() as network, network.host("clients").inside():
        yield network

"""Fixtures for real etcd, and for registries on emulated hosts."""

from __future__ import annotations

import contextlib
import os

import pytest
from tests.support.storage.etcd_cluster import Etcd, program

from fleet import Network, faketime, missing
from fleet.official import available


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect tests with random faults unless ``-m chance`` selects them."""
    if "ROLLBOOK_REPLICAS_SECONDS" in os.environ:
        return
    drawn = [item for item in items if item.get_closest_marker("chance")]
    if drawn:
        config.hook.pytest_deselected(items=drawn)
        items[:] = [item for item in items if item not in drawn]


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build etcd and the official clients and fetch libfaketime before the tests' time limits start."""
    if session.config.option.collectonly:
        return
    wanted = {name for item in session.items for name in getattr(item, "fixturenames", ())}
    if "clocks" in wanted:
        faketime()
    if "start_etcd" in wanted:
        program()
    if "load" in wanted and not missing():
        available()


@pytest.fixture
async def start_etcd(tmp_path):
    async with contextlib.AsyncExitStack() as stack:

        async def start(members: int = 1, **options) -> Etcd:
            return await stack.enter_async_context(Etcd(tmp_path / "etcd", members, **options))

        yield start


@pytest.fixture(scope="module")
def network():
    """A network. This test process creates its sockets in the host `clients`."""
    if reason := missing():
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"under CI a test must not be skipped: {reason}", pytrace=False)
        pytest.skip(reason)
    with Network() as network, network.host("clients").inside():
        yield network

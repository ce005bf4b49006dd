"""Provides registries that live for one test."""

import pytest
from tests.support.registry.catalog import SimulatedCatalog
from tests.support.registry.fixtures import (
    connect,
    pytest_asyncio_loop_factories,
    pytest_generate_tests,
    registry,
    start,
    tls,
)
from tests.support.storage.backup_sites import site
from tests.support.timeouts import NEVER

from rollbook_registry.api.serving.long_polls import LongPolls

__all__ = [
    "connect",
    "pytest_asyncio_loop_factories",
    "pytest_generate_tests",
    "registry",
    "site",
    "start",
    "tls",
]


@pytest.fixture
def state():
    """An empty catalog with a manual clock."""
    return SimulatedCatalog()


@pytest.fixture
def endless_long_polls(monkeypatch):
    """Keep long polls from timing out, so that only an event can end them.

    A test cannot simply request a very long wait, because the APIs limit the wait time.
    """
    wait_for_event = LongPolls.wait_for_event

    async def wait_without_timeout(self, request, changed, timeout):
        # The console uses the same method for the short pauses between live updates, which must still end.
        await wait_for_event(self, request, changed, timeout if timeout < 10 else NEVER)

    monkeypatch.setattr(LongPolls, "wait_for_event", wait_without_timeout)

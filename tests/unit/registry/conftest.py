"""Provides registries that live for one test."""

from __future__ import annotations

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

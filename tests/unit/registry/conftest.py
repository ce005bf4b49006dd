"""Provides registries that live for one test."""

from __future__ import annotations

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

"""Fixtures for tests with registries in their own process. A ``conftest.py`` imports them."""

from __future__ import annotations

import asyncio

import pytest
import uvloop
from tests.support.network.certificates import Authority
from tests.support.network.raw_clients import connector
from tests.support.registry.servers import starter

__all__ = [
    "connect",
    "pytest_asyncio_loop_factories",
    "pytest_generate_tests",
    "registry",
    "start",
    "tls",
]

LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}


def pytest_asyncio_loop_factories(config, item):
    """Run a module's tests on the event loops in its ``LOOPS``, which differ below TLS."""
    return {name: LOOPS[name] for name in getattr(item.module, "LOOPS", ("asyncio",))}


def pytest_generate_tests(metafunc):
    """Run a module's tests with TLS too if it has ``TLS_TOO = True``."""
    if "tls" in metafunc.fixturenames and getattr(metafunc.module, "TLS_TOO", False):
        both = [pytest.param(False, id="plain"), pytest.param(True, id="tls", marks=pytest.mark.thorough)]
        metafunc.parametrize("tls", both, indirect=True)


@pytest.fixture
def tls(request, tmp_path):
    """The authority of the test's registry; ``None`` for no TLS."""
    return Authority(tmp_path) if getattr(request, "param", False) else None


@pytest.fixture
async def start(tmp_path, tls):
    """Start registries in this process. They end with the test."""
    async with starter(tmp_path, tls) as start:
        yield start


@pytest.fixture
async def registry(start):
    """A registry in this process with default settings."""
    return await start()


@pytest.fixture
async def connect(tls):
    """Open raw connections. They end with the test."""
    async with connector(tls) as connect:
        yield connect

"""Fixtures for tests that use in-process registries. Import them in a ``conftest.py``."""

import asyncio

import pytest
import structlog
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
    """Run a module's tests on each event loop in its ``LOOPS``, because the loops handle TLS differently."""
    return {name: LOOPS[name] for name in getattr(item.module, "LOOPS", ("asyncio",))}


def pytest_generate_tests(metafunc):
    """Run a module's tests both with and without TLS if it sets ``TLS_TOO = True``."""
    if "tls" in metafunc.fixturenames and getattr(metafunc.module, "TLS_TOO", False):
        both = [pytest.param(False, id="plain"), pytest.param(True, id="tls", marks=pytest.mark.thorough)]
        metafunc.parametrize("tls", both, indirect=True)


@pytest.fixture
def tls(request, tmp_path):
    """The CA for the test's registries, or ``None`` if TLS is disabled."""
    return Authority(tmp_path) if getattr(request, "param", False) else None


@pytest.fixture
async def start(tmp_path, tls):
    """A function that starts in-process registries, which are stopped after the test."""
    # By default, structlog renders a traceback with all of its local variables, which takes a second.
    renderer = structlog.get_config()["processors"][-1]
    if isinstance(renderer, structlog.dev.ConsoleRenderer):
        renderer.exception_formatter = structlog.dev.plain_traceback
    async with starter(tmp_path, tls) as start:
        yield start


@pytest.fixture
async def registry(start):
    """An in-process registry with default settings."""
    return await start()


@pytest.fixture
async def connect(tls):
    """A function that opens raw connections, which are closed after the test."""
    async with connector(tls) as connect:
        yield connect

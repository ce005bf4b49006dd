"""Fixtures that run registries in-process or as subprocesses."""

import contextlib
import os

import hypothesis
import pytest
from tests.support.network.fixtures import _restrict_to_loopback
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.fixtures import (
    connect,
    pytest_asyncio_loop_factories,
    pytest_generate_tests,
    registry,
    start,
    tls,
)

__all__ = [
    "_restrict_to_loopback",
    "connect",
    "pytest_asyncio_loop_factories",
    "pytest_generate_tests",
    "registry",
    "start",
    "tls",
]

hypothesis.settings.register_profile("rollbook", deadline=None, derandomize=bool(os.environ.get("CI")))
hypothesis.settings.load_profile("rollbook")


@pytest.fixture
async def launch(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield lambda *flags: stack.enter_async_context(RegistryProcess(tmp_path, *flags))

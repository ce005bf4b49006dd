"""Fixtures that run real registries and Prometheus as processes."""

import asyncio
import contextlib
import importlib.util
import os
import sys
from pathlib import Path

import aiohttp
import hypothesis
import pytest
from aiohttp.test_utils import TestServer
from tests.support.network.fixtures import _restrict_to_loopback
from tests.support.network.ports import free_port
from tests.support.programs import prometheus_server
from tests.support.programs.debian_packages import NoPackage
from tests.support.timeouts import TIMEOUT

__all__ = ["_restrict_to_loopback"]

hypothesis.settings.register_profile("rollbook", deadline=None, derandomize=bool(os.environ.get("CI")))
hypothesis.settings.load_profile("rollbook")


class Process:
    def __init__(self, http_port: int, session_port: int) -> None:
        self.url = f"http://127.0.0.1:{http_port}"
        self.address = f"127.0.0.1:{session_port}"


@contextlib.asynccontextmanager
async def registry_process(directory, *flags: str):
    """Start a registry process, wait until it is ready, and terminate it on exit."""
    http_port, session_port = free_port(), free_port()
    log = directory / "registry.log"
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "from rollbook_registry.app.cli import main; main()", "--auth", "none",
            "--nacos-grpc", "false", "--data-dir", str(directory / "book"), "--http-port", str(http_port),
            "--session-port", str(session_port), *flags, stdout=output, stderr=output,
        )  # fmt: skip
    try:
        async with asyncio.timeout(TIMEOUT), aiohttp.ClientSession() as http:
            while True:
                assert process.returncode is None, log.read_text()
                with contextlib.suppress(aiohttp.ClientError):
                    async with http.get(f"http://127.0.0.1:{http_port}/readyz") as response:
                        if response.status == 200:
                            break
                await asyncio.sleep(0.05)
        yield Process(http_port, session_port)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


@pytest.fixture
async def start_registry(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield lambda *flags: stack.enter_async_context(registry_process(tmp_path, *flags))


@pytest.fixture
async def api_server():
    where = Path(__file__).parents[1] / "unit/operator/conftest.py"
    spec = importlib.util.spec_from_file_location("operators_conftest", where)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    fake = module.FakeKube()
    fake.make_pod = module.make_pod
    async with TestServer(fake.app(), host="127.0.0.1") as server:
        fake.url = str(server.make_url("")).rstrip("/")
        yield fake
        fake.end_watches()


@pytest.fixture(scope="session")
def prometheus():
    try:
        return prometheus_server.program()
    except NoPackage as reason:
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail(f"tests must not be skipped in CI: {reason}", pytrace=False)
        pytest.skip(str(reason))

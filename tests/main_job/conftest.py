"""Fixtures that provide a fake API server and a sample application for end-to-end tests."""

import contextlib

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from tests.support.console.template_cache import _compile_each_template_once
from tests.support.kubernetes.fake_api_server import FakeKube
from tests.support.kubernetes.rollbook_processes import ComponentLauncher, PodApplication
from tests.support.network.fixtures import _restrict_to_loopback

__all__ = ["_compile_each_template_once", "_restrict_to_loopback"]


@pytest.fixture
async def launcher(tmp_path):
    kube = FakeKube()
    async with contextlib.AsyncExitStack() as stack:
        server = TestServer(kube.app(), host="127.0.0.1")
        await server.start_server()
        stack.push_async_callback(server.close)
        kube.url = str(server.make_url("")).rstrip("/")
        http = await stack.enter_async_context(aiohttp.ClientSession())
        yield ComponentLauncher(tmp_path, stack, kube, http)
        # Close open watches so that they do not delay the API server's shutdown.
        kube.end_watches()


@pytest.fixture
def application():
    with PodApplication() as application:
        yield application

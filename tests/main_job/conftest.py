"""An emulated API server and an application for the parts, which run as processes."""

from __future__ import annotations

import contextlib
import socket

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from tests.support.kubernetes.fake_api_server import FakeKube
from tests.support.kubernetes.rollbook_processes import Application, World
from tests.support.network import loopback


@pytest.fixture
async def world(tmp_path):
    kube = FakeKube()
    async with contextlib.AsyncExitStack() as stack:
        server = TestServer(kube.app(), host="127.0.0.1")
        await server.start_server()
        stack.push_async_callback(server.close)
        kube.url = str(server.make_url("")).rstrip("/")
        http = await stack.enter_async_context(aiohttp.ClientSession())
        yield World(tmp_path, stack, kube, http)
        # The parts end before the API server, which does not wait for open watches.
        kube.end_watches()


@pytest.fixture
def application():
    with Application() as application:
        yield application


@pytest.fixture(autouse=True)
def _this_machine_alone(monkeypatch):
    monkeypatch.setattr(socket.socket, "connect", loopback.connect)
    for name, value in loopback.environment().items():
        monkeypatch.setenv(name, value)

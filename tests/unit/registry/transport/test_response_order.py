"""Tests that a client cannot learn of a deregistration that a crash could still undo."""

import asyncio
import select
import socket

import pytest
from tests.support.timeouts import TIMEOUT

INSTANCE = "/nacos/v1/ns/instance?serviceName=orders&ip=127.0.0.1&port=80"
LOOPS = ("asyncio", "uvloop")


@pytest.mark.parametrize("half_close", [False, True])
@pytest.mark.parametrize("path", [INSTANCE, "/services/orders/instances/127.0.0.1:80"])
async def test_removal_is_journaled_before_the_response_is_sent(registry, path, half_close):
    await registry.exchange("POST", INSTANCE)
    commits = []
    with socket.create_connection(("127.0.0.1", registry.server.http_port), timeout=TIMEOUT) as client:

        def record_commit():
            if not registry.catalog.services.instance_count:
                commits.append("after" if select.select([client], [], [], 0)[0] else "before")

        registry.core.commit_listeners.append(record_commit)
        client.sendall(f"DELETE {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        if half_close:
            client.shutdown(socket.SHUT_WR)
        response = await asyncio.to_thread(client.recv, 100, socket.MSG_PEEK)
        registry.core.commit_listeners.remove(record_commit)
    assert response.startswith(b"HTTP/1.1 20")
    assert commits[0] == "before"

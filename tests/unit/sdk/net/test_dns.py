"""Tests for DNS lookups, which must not block event loop shutdown."""

import asyncio
import socket
import threading

import pytest
from tests.support.timeouts import TIMEOUT

from rollbook.net import dns

ADDRESSES = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 80))]


class NameServer:
    """A fake `getaddrinfo` that blocks until the test releases it."""

    def __init__(self) -> None:
        self.resolved_hosts: list[str] = []
        self.released = threading.Event()

    def __call__(self, host, port, **_):
        self.resolved_hosts.append(host)
        assert self.released.wait(TIMEOUT)
        if host == "unknown":
            raise socket.gaierror(-2, "Name or service not known")
        return list(ADDRESSES)


@pytest.fixture
def name_server(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.released.set()
    # Wait for pending lookups so that their results do not leak into the next test.
    for thread in threading.enumerate():
        if thread.name == "rollbook-resolver":
            thread.join()


def test_hanging_lookup_does_not_block_event_loop_shutdown(name_server):
    async def give_up():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(dns.lookup_host("orders", 80), 0.01)

    asyncio.run(give_up())
    assert not name_server.released.is_set()
    assert name_server.resolved_hosts == ["orders"]


async def test_concurrent_callers_share_a_lookup(name_server):
    given_up, *others = [asyncio.create_task(dns.lookup_host("orders", 80)) for _ in range(3)]
    await asyncio.sleep(0)
    given_up.cancel()
    name_server.released.set()
    assert await asyncio.gather(*others) == [ADDRESSES, ADDRESSES]
    assert name_server.resolved_hosts == ["orders"]
    assert await dns.lookup_host("orders", 80) == ADDRESSES
    assert name_server.resolved_hosts == ["orders", "orders"]


async def test_unknown_name_is_an_error_each_time(name_server):
    name_server.released.set()
    for _ in range(2):
        with pytest.raises(OSError, match="not known"):
            await dns.lookup_host("unknown", 80)


async def test_failure_to_start_a_thread_fails_only_the_current_lookup(name_server, monkeypatch):
    name_server.released.set()
    with monkeypatch.context() as crowded:

        def start(_):
            raise RuntimeError("can't start new thread")

        crowded.setattr(threading.Thread, "start", start)
        with pytest.raises(OSError, match="thread"):
            await dns.lookup_host("orders", 80)
    assert await dns.lookup_host("orders", 80) == ADDRESSES

"""Name lookups that don't block the end of an event loop."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

from rollbook.net import dns

THERE = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("10.0.0.1", 80))]


class NameServer:
    """The system's lookup, which a test releases."""

    def __init__(self) -> None:
        self.resolved_hosts: list[str] = []
        self.answers = threading.Event()

    def __call__(self, host, port, **_):
        self.resolved_hosts.append(host)
        assert self.answers.wait(60)
        if host == "unknown":
            raise socket.gaierror(-2, "Name or service not known")
        return list(THERE)


@pytest.fixture
def name_server(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.answers.set()
    # The next test is not to get this one's answer.
    for thread in threading.enumerate():
        if thread.name == "rollbook-resolver":
            thread.join()


def test_hanging_lookup_does_not_block_the_end_of_the_loop(name_server):
    async def give_up():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(dns.lookup_host("orders", 80), 0.01)

    asyncio.run(give_up())
    assert not name_server.answers.is_set()
    assert name_server.resolved_hosts == ["orders"]


async def test_concurrent_callers_share_a_lookup(name_server):
    given_up, *others = [asyncio.create_task(dns.lookup_host("orders", 80)) for _ in range(3)]
    await asyncio.sleep(0)
    given_up.cancel()
    name_server.answers.set()
    assert await asyncio.gather(*others) == [THERE, THERE]
    assert name_server.resolved_hosts == ["orders"]
    assert await dns.lookup_host("orders", 80) == THERE
    assert name_server.resolved_hosts == ["orders", "orders"]


async def test_unknown_name_is_an_error_each_time(name_server):
    name_server.answers.set()
    for _ in range(2):
        with pytest.raises(OSError, match="not known"):
            await dns.lookup_host("unknown", 80)


async def test_missing_thread_is_an_error_and_the_next_call_tries_again(name_server, monkeypatch):
    name_server.answers.set()
    with monkeypatch.context() as crowded:

        def start(_):
            raise RuntimeError("can't start new thread")

        crowded.setattr(threading.Thread, "start", start)
        with pytest.raises(OSError, match="thread"):
            await dns.lookup_host("orders", 80)
    assert await dns.lookup_host("orders", 80) == THERE

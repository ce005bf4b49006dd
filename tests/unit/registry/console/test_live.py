"""Tests that an open page is notified only of changes to the data that it displays."""

import asyncio
import contextlib

import pytest
from tests.support.console.chromium import register
from tests.support.timeouts import NEVER, TIMEOUT

from rollbook_registry.console import live_updates
from rollbook_registry.transport import http_ports

CHANGE = b"event: change\ndata:\n\n"
ORDERS = "/console/live?namespace=public&group=DEFAULT_GROUP&service=orders"


@contextlib.asynccontextmanager
async def open_event_stream(registry, path):
    """Yield a function that waits for the next event."""
    async with registry._http.get(registry.url + path) as response:
        assert response.content_type == "text/event-stream"
        assert response.headers["X-Accel-Buffering"] == "no"
        assert await response.content.readuntil(b"\n\n") == b"retry: 1000\n\n"

        async def next_event():
            async with asyncio.timeout(TIMEOUT):
                return await response.content.readuntil(b"\n\n")

        yield next_event


async def test_service_page_is_notified_only_of_changes_to_its_service(registry, monkeypatch):
    monkeypatch.setattr(live_updates, "KEEPALIVE_SECONDS", NEVER)
    monkeypatch.setattr(live_updates, "MIN_INTERVAL", 0)
    async with (
        open_event_stream(registry, ORDERS) as orders_event,
        open_event_stream(registry, ORDERS.replace("orders", "mail")) as mail_event,
        open_event_stream(registry, "/console/live") as any_event,
    ):
        await register(registry, "orders")
        assert await orders_event() == await any_event() == CHANGE
        # A shutdown sends one last event. An event about `orders` would have arrived before it.
        await registry.server.__aexit__()
        assert [await mail_event(), await mail_event()] == [CHANGE, b""]


@pytest.mark.slow
async def test_node_pages_are_refreshed_less_often(registry, monkeypatch):
    monkeypatch.setattr(live_updates, "MIN_INTERVAL_FOR_NODES", NEVER)
    async with (
        open_event_stream(registry, "/console/live?of=nodes") as node_event,
        open_event_stream(registry, "/console/live") as any_event,
    ):
        for service in ("mail", "orders"):
            await register(registry, service)
            assert await any_event() == CHANGE
        await registry.server.__aexit__()
        assert [await node_event(), await node_event()] == [CHANGE, b""]


async def test_listeners_are_removed_when_the_last_page_closes(registry):
    listeners = registry.server.registry.listeners
    before = {event: len(found) for event, found in listeners.items()}
    async with open_event_stream(registry, ORDERS):
        assert {event: len(found) for event, found in listeners.items()} != before
    async with asyncio.timeout(TIMEOUT):
        while {event: len(found) for event, found in listeners.items()} != before:
            await asyncio.sleep(0.01)


async def test_open_page_does_not_delay_registry_shutdown(start, monkeypatch):
    monkeypatch.setattr(live_updates, "MIN_INTERVAL_FOR_NODES", NEVER)
    monkeypatch.setattr(http_ports, "SHUTDOWN_TIMEOUT", NEVER)
    registry = await start()
    async with open_event_stream(registry, "/console/live?of=nodes") as next_event:
        await register(registry, "mail")
        await next_event()
        async with asyncio.timeout(TIMEOUT):
            await registry.server.__aexit__()
        assert await next_event() == b""

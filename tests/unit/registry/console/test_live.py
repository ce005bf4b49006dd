"""Tests that an open page is notified only of changes to the data that it displays."""

from __future__ import annotations

import asyncio
import contextlib
import time

import pytest
from tests.support.console.chromium import register
from tests.support.timeouts import TIMEOUT

ORDERS = "/console/live?namespace=public&group=DEFAULT_GROUP&service=orders"


@contextlib.asynccontextmanager
async def open_event_stream(registry, path):
    """Yield a function that waits for the next event."""
    async with registry._http.get(registry.url + path) as response:
        assert response.content_type == "text/event-stream"
        assert response.headers["X-Accel-Buffering"] == "no"
        assert await response.content.readuntil(b"\n\n") == b"retry: 1000\n\n"

        async def next_event(timeout=TIMEOUT):
            async with asyncio.timeout(timeout):
                return await response.content.readuntil(b"\n\n")

        yield next_event


async def test_service_page_is_notified_only_of_changes_to_its_service(registry):
    async with (
        open_event_stream(registry, ORDERS) as next_event,
        open_event_stream(registry, "/console/live") as any_event,
    ):
        await register(registry, "mail")
        assert await any_event() == b"event: change\ndata:\n\n"
        await register(registry, "orders")
        begun = time.monotonic()
        assert await next_event() == b"event: change\ndata:\n\n"
        assert time.monotonic() - begun < 1


@pytest.mark.slow
async def test_node_pages_are_refreshed_less_often(registry):
    async with open_event_stream(registry, "/console/live?of=nodes") as next_event:
        await register(registry, "mail")
        assert await next_event() == b"event: change\ndata:\n\n"
        await register(registry, "orders")
        with pytest.raises(TimeoutError):
            await next_event(timeout=1.5)


async def test_listeners_are_removed_when_the_last_page_closes(registry):
    listeners = registry.server.registry.listeners
    before = {event: len(found) for event, found in listeners.items()}
    async with open_event_stream(registry, ORDERS):
        assert {event: len(found) for event, found in listeners.items()} != before
    async with asyncio.timeout(TIMEOUT):
        while {event: len(found) for event, found in listeners.items()} != before:
            await asyncio.sleep(0.01)


async def test_open_page_does_not_delay_registry_shutdown(registry):
    async with open_event_stream(registry, "/console/live?of=nodes") as next_event:
        await register(registry, "mail")
        await next_event()
        begun = time.monotonic()
        await registry.server.__aexit__()
        assert time.monotonic() - begun < 2

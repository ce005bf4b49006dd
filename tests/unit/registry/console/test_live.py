"""Open pages are told of changes that they show, and of no others."""

from __future__ import annotations

import asyncio
import contextlib
import time

import pytest
from tests.support.console.chromium import register

ORDERS = "/console/live?namespace=public&group=DEFAULT_GROUP&service=orders"


@contextlib.asynccontextmanager
async def following(registry, path):
    """Yield a function that waits for the next event."""
    async with registry._http.get(registry.url + path) as response:
        assert response.content_type == "text/event-stream"
        assert response.headers["X-Accel-Buffering"] == "no"
        assert await response.content.readuntil(b"\n\n") == b"retry: 1000\n\n"

        async def next_event(timeout=5.0):
            async with asyncio.timeout(timeout):
                return await response.content.readuntil(b"\n\n")

        yield next_event


async def test_a_page_is_told_of_its_services_changes_only(registry):
    async with following(registry, ORDERS) as next_event, following(registry, "/console/live") as any_event:
        await register(registry, "mail")
        assert await any_event() == b"event: change\ndata:\n\n"
        await register(registry, "orders")
        begun = time.monotonic()
        assert await next_event() == b"event: change\ndata:\n\n"
        assert time.monotonic() - begun < 1


async def test_pages_about_nodes_are_renewed_less_often(registry):
    async with following(registry, "/console/live?of=nodes") as next_event:
        await register(registry, "mail")
        assert await next_event() == b"event: change\ndata:\n\n"
        await register(registry, "orders")
        with pytest.raises(TimeoutError):
            await next_event(timeout=1.5)


async def test_nothing_is_watched_after_the_last_page_was_closed(registry):
    listeners = registry.server.registry.listeners
    before = {event: len(found) for event, found in listeners.items()}
    async with following(registry, ORDERS):
        assert {event: len(found) for event, found in listeners.items()} != before
    async with asyncio.timeout(5):
        while {event: len(found) for event, found in listeners.items()} != before:
            await asyncio.sleep(0.01)


async def test_an_open_page_does_not_delay_the_registrys_end(registry):
    async with following(registry, "/console/live?of=nodes") as next_event:
        await register(registry, "mail")
        await next_event()
        begun = time.monotonic()
        await registry.server.__aexit__()
        assert time.monotonic() - begun < 2

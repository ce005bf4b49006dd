"""Long-polling loops for commands that wait for changes.

The loops retry while the server is unreachable, so that these commands survive a registry restart.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import click

from rollbook.model import ServiceList
from rollbook.net.http_client import service_url_path
from rollbook_cli.connection.api_client import LONG_POLL_SECONDS, ApiClient, UnreachableError

RETRY_INTERVAL: Final = 0.5


async def repeat_request[T](
    request: Callable[[], Awaitable[T]], on_unreachable: Callable[[UnreachableError], None] | None = None
) -> AsyncIterator[T]:
    """Send a request repeatedly and yield each response.

    Args:
        on_unreachable: Called whenever the server is unreachable. It can raise the error to stop the loop.
            Without a callback, an error on the first request is raised, and each later outage prints one
            warning.
    """
    has_answered = has_warned = False
    while True:
        try:
            answer = await request()
        except UnreachableError as error:
            if on_unreachable is not None:
                on_unreachable(error)
            elif not has_answered:
                raise
            elif not has_warned:
                click.echo(f"{error.message}; retrying", err=True)
            has_warned = True
            await asyncio.sleep(RETRY_INTERVAL)
            continue
        has_answered, has_warned = True, False
        yield answer


async def poll_instances(
    api: ApiClient,
    service: str,
    query: dict[str, str] | None = None,
    on_unreachable: Callable[[UnreachableError], None] | None = None,
) -> AsyncIterator[ServiceList]:
    """Yield a service's instance list now and after every change. An unchanged list may be yielded again."""
    revision = ""

    async def fetch_list() -> ServiceList:
        poll = {"wait": f"{LONG_POLL_SECONDS}s", "revision": revision} if revision else {}
        return await api.fetch_json(service_url_path(service), ServiceList, query={**(query or {}), **poll})

    async for found in repeat_request(fetch_list, on_unreachable):
        yield found
        revision = found.revision
        if not revision or api.is_stale:
            # A sidecar that has lost its registry responds immediately, so sleep to avoid a busy loop.
            await asyncio.sleep(RETRY_INTERVAL)

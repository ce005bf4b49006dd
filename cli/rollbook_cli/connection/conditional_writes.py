"""Read-modify-write cycles that do not overwrite the changes of other clients.

A command reads a record, sends the record's ETag with its write, and starts over if the registry reports that
the record has changed.
"""

from collections.abc import Awaitable, Callable
from typing import Final

import click

from rollbook_cli.connection.api_client import ApiClient, suppress_refusal

_MAX_ATTEMPTS: Final = 50
"""An attempt fails only if another client has just changed the record, so there is no need to back off."""


def require_unchanged(etag: str | None) -> dict[str, str]:
    """Return the headers that make a write fail if the record has changed since it was read.

    Args:
        etag: ``None`` if the record did not exist, or an empty string if a proxy removed the ETag.
    """
    if etag is None:
        return {"If-None-Match": "*"}
    return {"If-Match": etag} if etag else {}


async def fetch_for_update[T](api: ApiClient, path: str, type_: type[T]) -> tuple[T | None, dict[str, str]]:
    """Return a record, or ``None`` if it does not exist, and the headers from `require_unchanged`."""
    with suppress_refusal("not_found"):
        response = await api.send("GET", path, query=api.scope)
        return api.decode(response, type_), require_unchanged(response.headers.get("ETag", ""))
    return None, require_unchanged(None)


async def retry_if_changed[T](what: str, read_and_write: Callable[[], Awaitable[T]]) -> T:
    """Call ``read_and_write`` until the precondition of its write is satisfied, and return its result."""
    for _ in range(_MAX_ATTEMPTS):
        with suppress_refusal("precondition_failed"):
            return await read_and_write()
    raise click.ClickException(f"{what} was not updated, because other clients keep changing it")

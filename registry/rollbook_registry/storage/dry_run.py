"""Dry runs of write requests.

A dry run executes the same code as a real request, so it performs the same validation. Just before the first
write to the store, `end_dry_run` raises an exception that unwinds the request to `begin_dry_run`.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

_task: ContextVar[asyncio.Task[Any] | None] = ContextVar("dry_run", default=None)


class _DryRunEnded(Exception):  # noqa: N818  # used for control flow, not for an error
    """Signals that the request passed validation and was about to write."""


@contextlib.contextmanager
def begin_dry_run() -> Iterator[None]:
    """Run a block as a dry run: the block exits at the point where it would write its first record."""
    token = _task.set(asyncio.current_task())
    try:
        yield
    except _DryRunEnded:
        pass
    finally:
        _task.reset(token)


def is_dry_run() -> bool:
    # Tasks started by the request inherit its context but may also serve other requests, so only the original
    # task counts.
    return (task := _task.get()) is not None and task is asyncio.current_task()


def end_dry_run() -> None:
    """Exit the current dry run, if there is one. Call this before every write to the store."""
    if is_dry_run():
        raise _DryRunEnded

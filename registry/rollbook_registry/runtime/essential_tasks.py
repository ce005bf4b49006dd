"""Stops the registry when a background task that it depends on fails.

A registry that has lost such a task looks alive but is not: it no longer expires instances, follows etcd, or
accepts gRPC clients. Restarting the process is the only repair that is known to leave consistent state, so
the first failure is reported to the `TaskSupervisor`, whose owner shuts the registry down.

The supervisor is found through a context variable, so components at any depth can start essential tasks.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Final, NamedTuple

import structlog

log = structlog.get_logger("rollbook.registry")

_SUPERVISOR: Final[ContextVar[TaskSupervisor | None]] = ContextVar("supervisor", default=None)


class TaskFailure(NamedTuple):
    task: str
    error: str


class TaskSupervisor:
    """Records the first failure of an essential task, and calls ``on_failure`` when it happens."""

    def __init__(self, on_failure: Callable[[], object] = lambda: None) -> None:
        self.failure: TaskFailure | None = None
        self._on_failure = on_failure

    @contextlib.contextmanager
    def supervise(self) -> Iterator[None]:
        """Supervise the essential tasks that are started in this block, and those that they start."""
        token = _SUPERVISOR.set(self)
        try:
            yield
        finally:
            _SUPERVISOR.reset(token)

    def report_failure(self, failure: TaskFailure) -> None:
        if self.failure is None:
            self.failure = failure
            self._on_failure()


def start_essential_task(work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
    """Start a task that must not fail. It can return, and its owner can cancel it."""
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(_check_outcome)
    return task


async def stop_task(task: asyncio.Task[None] | None) -> None:
    """Cancel a task, if there is one, and wait for it. An error that ended the task is discarded."""
    if task is not None:
        task.cancel()
        await asyncio.wait((task,))
        if not task.cancelled():
            task.exception()  # keeps asyncio from logging it as never retrieved


def _check_outcome(task: asyncio.Task[None]) -> None:
    if task.cancelled():
        if task.cancelling():
            return
        # Nobody canceled the task, so a cancellation has leaked from something that it awaited.
        error: BaseException | None = asyncio.CancelledError()
    elif (error := task.exception()) is None:
        return
    log.error("stopped", what=task.get_name(), exc_info=error)
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    if (supervisor := _SUPERVISOR.get()) is not None:
        supervisor.report_failure(TaskFailure(task.get_name(), str(error) or type(error).__name__))

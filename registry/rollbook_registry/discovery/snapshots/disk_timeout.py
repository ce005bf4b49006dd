"""Synchronous disk operations with a timeout.

A journal write has to finish before the response is sent, but a hung disk must not freeze the event loop.
Operations therefore run in a worker thread while the caller waits briefly. After a timeout, further
operations fail immediately until the disk responds, so a hang delays the event loop only once.
"""

import errno
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

DISK_TIMEOUT: Final = 0.5
"""Maximum seconds that a request waits for an unresponsive disk."""

type DiskOperation = Callable[[], None]


class _Job:
    """A queued operation. The ``finished`` lock is held until the operation completes."""

    __slots__ = ("error", "finished", "operation")

    def __init__(self, operation: DiskOperation) -> None:
        self.operation = operation
        self.error: OSError | None = None
        self.finished = threading.Lock()
        self.finished.acquire()


class DiskThread:
    def __init__(self) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._late: _Job | None = None
        # Use a daemon thread so that a hung disk cannot prevent the process from exiting.
        self._thread = threading.Thread(target=self._run_jobs, name="journal", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def run_operation(self, operation: DiskOperation) -> None:
        """Run an operation in the worker thread and wait for it to finish.

        Raises:
            OSError: The operation failed or timed out. An operation that timed out may still succeed later,
                and new operations fail immediately until it finishes.
        """
        if self._late is not None and self._late.finished.locked():
            raise OSError(errno.ETIMEDOUT, "the disk is not responding")
        self._late = None
        job = _Job(operation)
        self._jobs.put(job)
        if not job.finished.acquire(timeout=DISK_TIMEOUT):
            self._late = job
            raise OSError(errno.ETIMEDOUT, "the disk is not responding")
        if job.error is not None:
            raise job.error

    def run_later(self, operation: DiskOperation) -> None:
        """Queue an operation without waiting for it."""
        self._jobs.put(_Job(operation))

    def close(self) -> None:
        """Tell the thread to exit after the queued operations, without waiting for it."""
        self._jobs.put(None)

    def _run_jobs(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                job.operation()
            except OSError as error:
                job.error = error
            finally:
                job.finished.release()

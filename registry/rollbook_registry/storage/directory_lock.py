"""Prevents two processes from using the same data directory."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rollbook_common.files.durable_files import PRIVATE_FILE_MODE
from rollbook_registry.storage.core.interface import StoreOpenError, StoreOutcome

LOCK_FILE_NAME: Final = "lock"
_NESTED_FILE_NAME: Final = "the records are encrypted; this directory keeps older versions from starting"
"""In some existing data directories, ``lock`` is a directory that contains the lock file under this name."""


def make_data_directory(directory: Path) -> None:
    """Create the directory if necessary, and raise `StoreOpenError` if this user cannot write to it."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise _make_write_error(directory, directory, error.strerror) from error
    if not os.access(directory, os.W_OK | os.X_OK):
        raise _make_write_error(directory, directory, "the directory is not writable")


def _make_write_error(directory: Path, path: Path, reason: str | None) -> StoreOpenError:
    return StoreOpenError(
        StoreOutcome.READ_ONLY,
        f"user {os.geteuid()} cannot write {path.absolute()}: {reason}; make sure that this user can "
        f"write to {directory.absolute()} and its files, or choose another --data-dir",
    )


@contextlib.contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Lock a directory for this process. The operating system releases the lock if the process dies.

    Raises:
        StoreOpenError: Another registry holds the lock, or the lock file cannot be created or locked.
    """
    path = directory / LOCK_FILE_NAME
    if path.is_dir():
        path /= _NESTED_FILE_NAME
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, PRIVATE_FILE_MODE)
    except OSError as error:
        raise _make_write_error(directory, path, error.strerror) from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(descriptor, 20, 0).decode(errors="replace").strip()
            raise StoreOpenError(
                StoreOutcome.LOCKED,
                f"{directory} is in use by another registry (process {holder or 'unknown'}); each registry "
                "needs its own --data-dir",
            ) from error
        except OSError as error:
            raise StoreOpenError(
                StoreOutcome.IO_ERROR,
                f"cannot lock {path}: {error.strerror}; put --data-dir on a file system that supports locks",
            ) from error
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        yield
    finally:
        os.close(descriptor)

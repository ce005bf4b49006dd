"""Gives the files that root has created in a registry's directories to the user that runs the registry."""

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from rollbook_registry.backups.rotation import LOCK_FILE as BACKUP_LOCK_FILE
from rollbook_registry.storage.directory_lock import LOCK_FILE_NAME
from rollbook_registry.storage.store_identity import EVIDENCE_FILE

_LOCK_FILES: Final = (LOCK_FILE_NAME, BACKUP_LOCK_FILE)
_REGISTRY_FILES: Final = ("*.db", "*.db-wal", "*.db.*", "records-*.jsonl", EVIDENCE_FILE, *_LOCK_FILES)


@contextlib.contextmanager
def keep_service_owner(data_dir: Path, directories: Sequence[Path]) -> Iterator[None]:
    """When the block exits, give root-owned files to the service user, including those from earlier runs.

    Running the command as the service user is not an option, because it could then no longer read input files
    and key files that belong to root.
    """
    if os.geteuid() != 0:
        yield
        return
    missing = [directory for directory in directories if not directory.exists()]
    try:
        yield
    finally:
        for directory in filter(os.path.isdir, {data_dir, *directories}):
            owner = _find_service_user(directory)
            # The registry can also write to a root-owned directory if it is group-writable.
            if owner is None and (directory in missing or directory.stat().st_mode & stat.S_IWGRP):
                owner = _find_service_user(data_dir)
            if owner is not None:
                files = [path for pattern in _REGISTRY_FILES for path in directory.glob(pattern)]
                for path in (*files, directory) if directory in missing else files:
                    _change_owner(path, owner)


def _find_service_user(directory: Path) -> os.stat_result | None:
    for path in (*(directory / name for name in _LOCK_FILES), directory):
        with contextlib.suppress(OSError):
            status = path.stat() if path == directory else path.lstat()
            if status.st_uid != 0:
                return status
    return None


def _change_owner(path: Path, owner: os.stat_result) -> None:
    """Change the owner of a root-owned file.

    Links are skipped, because the service user could have pointed them at any file that root owns.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return  # It is a symbolic link or a socket, or the registry has just deleted it.
    try:
        status = os.fstat(descriptor)
        is_hard_link = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
        if status.st_uid == 0 and not is_hard_link:
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
    except OSError as error:
        raise OSError(f"cannot change the owner of {path} to UID {owner.st_uid}: {error.strerror}") from None
    finally:
        os.close(descriptor)

"""Starts a backup whenever the newest one is older than the interval."""

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Final

import msgspec
import structlog

from rollbook.backoff import compute_backoff
from rollbook_common.api.installation import BackupStatus
from rollbook_common.settings.declarations import VARIABLE_PREFIX, list_settings
from rollbook_registry.backups.files import (
    BackupFile,
    find_backup_evidence,
    find_newest_good,
    list_backups,
    list_kept_backups,
)
from rollbook_registry.backups.monitor import REFRESH_INTERVAL, BackupMonitor
from rollbook_registry.storage.settings import StorageSettings

log = structlog.get_logger("rollbook.registry")

FIRST_RETRY_DELAY: Final = 5.0
MAX_RETRY_DELAY: Final = 900.0
BACKUP_TIMEOUT: Final = 3600.0
NICENESS: Final = 10
"""Lets the registry take precedence when the two processes compete for a CPU core."""

_ERROR_PREFIX: Final = "Error: "


class BackupSchedule(BackupMonitor):
    """Runs the backups. The directory determines when one is due, so restarts do not affect the schedule."""

    def __init__(self, directory: Path, storage: StorageSettings, *, interval: float, keep: int) -> None:
        super().__init__(interval)
        self._directory = directory
        self._keep = keep
        self._storage = storage
        self._newest: BackupFile | None = None
        self._failures = 0
        self._retry_at = 0.0

    async def _update_status(self) -> None:
        try:
            backups = await asyncio.to_thread(list_backups, self._directory)
            newest = await asyncio.to_thread(find_newest_good, backups)
            kept = await asyncio.to_thread(list_kept_backups, backups)
            evidence = await asyncio.to_thread(find_backup_evidence, self._directory)
        except OSError as error:
            self._set_failure(f"cannot read {self._directory}: {error.strerror}")
            self.has_status = True
            return
        if newest != self._newest:
            # A manual backup also ends a series of failures.
            self._newest, self._failures, self._retry_at = newest, 0, 0.0
        self.status = BackupStatus(
            interval=self.status.interval,
            last_success=newest.created_at if newest is not None else 0.0,
            keys=dict(Counter(backup.key_id for backup in backups)),
            failure=self.status.failure if self._failures else "",
            installation=evidence.installation if evidence is not None else None,
            kept=[str(backup.path) for backup in kept],
        )
        self.has_status = True

    async def _do_due_work(self) -> float:
        if not self.has_status:
            return 0.0  # The newest backup is still being read, and `run` waits for that.
        interval, age = self.status.interval, time.time() - self.status.last_success
        # A backup from the future was made with a wrong clock, so it does not postpone the next one.
        until_due = interval - age if age >= 0 else 0.0
        delay = max(until_due, self._retry_at - time.monotonic())
        if delay > 0:
            return min(delay, REFRESH_INTERVAL)

        began = time.monotonic()
        is_done, output = await self._run_command()
        if is_done:
            log.info("backup_created", detail=output, seconds=round(time.monotonic() - began, 1))
            # Even if the directory cannot be listed, the next backup must wait for its turn.
            self._retry_at = began + interval
            return 0.0
        longest = min(interval, MAX_RETRY_DELAY)
        self._retry_at = time.monotonic() + compute_backoff(self._failures, FIRST_RETRY_DELAY, longest)
        self._failures += 1
        # The lines after the first can name records, so they appear only in the log.
        errors = [line for line in output.splitlines() if line.startswith(_ERROR_PREFIX)]
        self._set_failure(errors[0].removeprefix(_ERROR_PREFIX) if errors else "see backup_failed in the log")
        log.error("backup_failed", detail=output, effect="the existing backups are kept")
        return 0.0

    def _set_failure(self, failure: str) -> None:
        self.status = msgspec.structs.replace(self.status, failure=failure)

    async def _run_command(self) -> tuple[bool, str]:
        """Run one backup, and return whether it succeeded and what it printed."""
        try:
            process = self._start_command()
        except OSError as error:
            return False, f"{_ERROR_PREFIX}cannot start rollbook-records: {error}"
        try:
            async with asyncio.timeout(BACKUP_TIMEOUT):
                output, _ = await asyncio.to_thread(process.communicate)
        except TimeoutError:
            return False, f"{_ERROR_PREFIX}the backup did not finish within {BACKUP_TIMEOUT:g} seconds"
        finally:
            process.kill()  # A killed backup leaves only a partial file, which the next one removes.
        if process.returncode < 0:
            return False, f"{_ERROR_PREFIX}the backup was killed, possibly because it ran out of memory"
        return process.returncode == 0, output.decode(errors="replace").strip()

    def _start_command(self) -> subprocess.Popen[bytes]:
        arguments = [f"--backup-dir={self._directory}", f"--backup-keep={self._keep}"]
        for item in list_settings(StorageSettings):
            value = getattr(self._storage, item.field)
            if value != item.default and not item.meta.hidden:
                arguments.append(f"{item.flag}={','.join(value) if isinstance(value, tuple) else value}")
        # Omit the ROLLBOOK_* variables, because the registry's flags may have overridden them.
        environment = {name: v for name, v in os.environ.items() if not name.startswith(VARIABLE_PREFIX)}
        # uvloop would fork, which blocks for longer the more memory the registry uses. Popen uses vfork.
        process = subprocess.Popen(  # noqa: S603  # runs a fixed module without a shell
            [sys.executable, "-P", "-m", "rollbook_registry.tools.records", "backup", *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, process.pid, NICENESS)
        return process

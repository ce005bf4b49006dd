"""Provides the status of the backups to ``GET /installation`` and to the metrics."""

import asyncio
from abc import ABC, abstractmethod
from typing import Final

import aiohttp
import msgspec

from rollbook_common.api.installation import BackupStatus
from rollbook_registry.runtime.essential_tasks import stop_task
lazy from rollbook_registry.runtime.metrics import MetricsRegistry

REFRESH_INTERVAL: Final = 30.0
REFRESH_TIMEOUT: Final = 2.0


class BackupMonitor(ABC):
    """Keeps ``status`` up to date. If its source is unavailable, the last known backup simply grows older."""

    def __init__(self, interval: float) -> None:
        self.status = BackupStatus(interval=interval)
        self.has_status = False
        self._refresh: asyncio.Task[None] | None = None

    def add_gauges(self, metrics: MetricsRegistry) -> None:
        metrics.add_gauge(
            "rollbook_backup_last_success_timestamp_seconds",
            "Unix time of the newest validated backup, or 0 if there is none. Exported only if backups are "
            "scheduled",
            lambda: self.status.last_success,
        )
        metrics.add_gauge(
            "rollbook_backup_interval_seconds",
            "Configured time between backups. Exported only if backups are scheduled",
            lambda: self.status.interval,
        )

    async def fetch_status(self) -> BackupStatus:
        """Return the current status. Callers share one refresh, so a hung volume occupies only one thread."""
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self._update_status(), name="backup status")
        await asyncio.wait({self._refresh}, timeout=REFRESH_TIMEOUT)
        return self.status

    async def run(self) -> None:
        try:
            while True:
                await self.fetch_status()
                await asyncio.sleep(await self._do_due_work())
        finally:
            await stop_task(self._refresh)

    @abstractmethod
    async def _update_status(self) -> None: ...

    async def _do_due_work(self) -> float:
        """Return the number of seconds until the next refresh."""
        return REFRESH_INTERVAL


class RemoteBackupMonitor(BackupMonitor):
    """Follows a schedule that runs in another process (see `standalone`)."""

    def __init__(self, url: str, interval: float) -> None:
        super().__init__(interval)
        self._url = url

    async def _update_status(self) -> None:
        timeout = aiohttp.ClientTimeout(total=REFRESH_INTERVAL)
        try:
            async with aiohttp.request("GET", self._url, timeout=timeout, raise_for_status=True) as response:
                self.status = msgspec.json.decode(await response.read(), type=BackupStatus)
            self.has_status = True
        except (aiohttp.ClientError, TimeoutError, msgspec.MsgspecError) as error:
            failure = f"the backup pod does not respond at {self._url}: {str(error) or 'timed out'}"
            self.status = msgspec.structs.replace(self.status, failure=failure)

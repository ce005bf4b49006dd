"""Runs the schedule in a process of its own, and serves its status to the registries.

The replicas of a StatefulSet cannot share a volume that attaches to only one node, and a volume for each
replica could not be added to an existing StatefulSet. The chart therefore mounts the backup volume in a
separate pod, which reads etcd directly.
"""

import asyncio
import contextlib
import signal

import msgspec
from aiohttp import web

from rollbook.errors import missing_value
from rollbook_common.program.health_server import serve_app
from rollbook_registry.backups.schedule import BackupSchedule
from rollbook_registry.backups.settings import BackupSettings
from rollbook_registry.storage.settings import StorageSettings


async def serve_schedule(
    settings: BackupSettings, storage: StorageSettings, *, host: str | None, port: int
) -> None:
    """Run until the process receives SIGTERM."""
    if settings.backup_dir is None:
        raise missing_value("--backup-dir", "the directory that contains the backups")
    schedule = BackupSchedule(
        settings.backup_dir, storage, interval=settings.backup_interval, keep=settings.backup_keep
    )

    async def describe(_: web.Request) -> web.Response:
        status = await schedule.fetch_status()
        if not schedule.has_status:
            raise web.HTTPServiceUnavailable(text="the backups have not been read yet\n")
        return web.json_response(body=msgspec.json.encode(status))

    application = web.Application()
    application.router.add_get("/status", describe)
    async with serve_app(application, host=host, port=port):
        running = asyncio.create_task(schedule.run(), name="backups")
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await running

"""Assembles the sidecar's configuration components when they are first needed."""

import asyncio
import functools
import time
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from rollbook.client import Client
from rollbook.configs import ConfigRef, ConfigVersion
from rollbook_common.configs.mount_options import parse_reload_target
from rollbook_sidecar.configs.cache import ConfigCache
from rollbook_sidecar.configs.delivery_status import StatusReporter
from rollbook_sidecar.configs.disk_cache import ConfigCopies
from rollbook_sidecar.configs.file_writer import ConfigDirectory
from rollbook_sidecar.configs.mounted_files import ConfigFiles, read_mounted_versions
from rollbook_sidecar.configs.reload import ApplicationReloader, make_reload_function
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.settings import SidecarSettings


class ConfigService:
    """Owns the configuration cache, the saved copies, the mounted files and the reloader."""

    def __init__(self, settings: SidecarSettings, client: Client, metrics: SidecarMetrics) -> None:
        self._client = client
        self._restored_contact = 0.0
        directory = None
        if settings.config_files and settings.configs_dir is not None:
            directory = ConfigDirectory(
                settings.configs_dir,
                int(settings.configs_mode, 8),
                mount_points=[unquote(point) for point in settings.configs_mount_points],
            )
        self.cache = ConfigCache(
            client,
            max_configs=settings.max_configs,
            max_bytes=settings.max_config_bytes,
            first_answer_timeout=settings.first_lookup_timeout,
            clock=time.monotonic,
            default_tag=settings.configs_tag,
            mounted=read_mounted_versions(settings.config_files, directory) if directory else None,
        )
        client.listen(self.cache.handle_client_event)
        self._copies = self._open_copies(settings.copies_dir, settings) if settings.copies_dir else None
        self._reloader: ApplicationReloader | None = None
        self.files: ConfigFiles | None = None
        if directory is not None:
            if settings.configs_reload:
                target = parse_reload_target(
                    settings.configs_reload, "--configs-reload", allows_pid_file=True
                )
                self._reloader = ApplicationReloader(
                    make_reload_function(target, directory.path), directory.note_reload_done
                )
            self.files = ConfigFiles(
                settings.config_files,
                directory,
                self.cache,
                reloader=self._reloader,
                check_interval=settings.reread_interval,
                restore_delay=settings.first_lookup_timeout,
                get_connection_error=self._describe_connection_error,
            )
            StatusReporter(
                settings.config_files,
                cache=self.cache,
                files=self.files,
                reloader=self._reloader,
                report=functools.partial(client._report_config_status, owner=settings.owner),  # noqa: SLF001  # internal to Rollbook
            )
        self._track_metrics(metrics)

    async def run(self) -> None:
        """Keep the mounted files and the saved copies up to date until canceled."""
        async with asyncio.TaskGroup() as tasks:
            if self._copies is not None:
                tasks.create_task(self._copies.save_continuously(), name="rollbook-config-copies")
            if self.files is not None:
                tasks.create_task(self.files.run(), name="rollbook-config-files")
            if self._reloader is not None:
                tasks.create_task(self._reloader.run(), name="rollbook-config-reload")

    async def aclose(self) -> None:
        self.cache.close()
        if self._copies is not None:
            await self._copies.save()

    def describe_state(self) -> dict[str, Any]:
        """Return the configuration status that ``/healthz`` reports."""
        state: dict[str, Any] = {"configs": len(self.cache)}
        if self.files is not None:
            state["config_files"] = {
                "files": len(self.files),
                "waiting_for": self.files.waiting_for,
                "write_error": self.files.write_error,
            }
        if self._reloader is not None:
            state["config_reload"] = {"state": self._reloader.state, "error": self._reloader.last_error}
        return state

    def _open_copies(self, directory: Path, settings: SidecarSettings) -> ConfigCopies:
        copies = ConfigCopies(
            directory,
            interval=settings.save_interval,
            find_version=self._find_version,
            get_last_contact=self._get_last_contact,
        )
        restored = copies.load(max_configs=settings.max_configs, max_bytes=settings.max_config_bytes)
        # Clamp the timestamp to the current time, in case the system clock was set back.
        self._restored_contact = min(restored.last_contact, time.time())
        last_confirmed = time.monotonic() - (time.time() - self._restored_contact)
        for ref, version in restored.versions.items():
            self.cache.restore(ref, version, last_confirmed)
        self.cache.listeners.append(copies.note_change)
        return copies

    def _find_version(self, ref: ConfigRef) -> ConfigVersion | None:
        cached = self.cache.get(ref)
        return cached.version if cached is not None else None

    def _get_last_contact(self) -> float:
        if self._client.connected:
            return time.time()
        last_heard = self._client.last_heard
        return time.time() - (time.monotonic() - last_heard) if last_heard else self._restored_contact

    def _describe_connection_error(self) -> str:
        if self._client.connected:
            return ""
        return f"no registry is reachable ({self._client.last_error or 'no response yet'})"

    def _track_metrics(self, metrics: SidecarMetrics) -> None:
        metrics.add_gauge(
            "configs", "Number of configurations that the sidecar watches.", lambda: float(len(self.cache))
        )
        files, reloader = self.files, self._reloader
        if files is not None:
            metrics.add_gauge(
                "config_files", "Number of configurations mounted as files.", lambda: float(len(files))
            )
            metrics.add_gauge(
                "config_files_late",
                "1 if the application is waiting for its configuration files, or a change cannot be written.",
                lambda: float(bool(files.waiting_for or files.write_error)),
            )
            metrics.add_counter(
                "config_file_changes",
                "Number of times the configuration files were replaced.",
                lambda: float(files.write_count),
            )
        if reloader is not None:
            metrics.add_gauge(
                "config_reload_due",
                "1 if the application has not yet been notified of the latest configuration change.",
                lambda: float(reloader.state == "due"),
            )
            metrics.add_counter(
                "config_reload_failures",
                "Number of failed attempts to notify the application of a configuration change.",
                lambda: float(reloader.failure_count),
            )

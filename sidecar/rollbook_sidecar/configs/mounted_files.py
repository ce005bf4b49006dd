"""Keeps the application's files in sync with their configurations.

At startup, the sidecar's startup probe fails until all required files exist, which holds back the
application. After that, each change is written atomically and can trigger a reload. The files are also
checked periodically and repaired if another process has modified them.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook_common.configs.mount_options import ConfigFile
from rollbook_sidecar.configs.cache import ConfigCache
from rollbook_sidecar.configs.core.unavailable_configs import KnownConfig, plan_files
from rollbook_sidecar.configs.file_writer import DATA_LINK, ConfigDirectory
from rollbook_sidecar.configs.reload import ApplicationReloader
from rollbook_sidecar.discovery.cache_file import describe_os_error

log = structlog.get_logger("rollbook.sidecar")

COLLECTION_TIME: Final = 0.05
"""Seconds to batch changes, so that related updates cause a single write and a single reload."""

WAITING_INTERVAL: Final = 1.0
"""Seconds between checks while files are missing. Connection errors emit no event, so they are polled."""

MAX_LOGGED_REASONS: Final = 20


def read_mounted_versions(
    files: tuple[ConfigFile, ...], directory: ConfigDirectory
) -> dict[ConfigKey, ConfigVersion]:
    """Return the versions that an earlier process wrote. A missing optional file stands for a deletion."""
    written = directory.read_files({file.path: str(file.config) for file in files})
    if written is None:
        return {}
    versions = {file.config: ConfigVersion() for file in files if file.optional}
    for file in files:
        content = written.get(file.path)
        if content is not None:
            # An edited file may not be valid UTF-8. Lossy decoding is safe, because the registry will not
            # confirm that file's hash, so the text is never served.
            text = content.decode(errors="replace")
            versions[file.config] = ConfigVersion(text=text, md5=compute_md5(content))
    return versions


class ConfigFiles:
    """Writes and updates the application's configuration files.

    Args:
        reloader: notifies the application of changes, or ``None`` if the application watches the files
            itself.
        restore_delay: how long to wait for the registry before falling back to content saved before a
            restart.
        get_connection_error: returns why the sidecar is disconnected, or an empty string if it is connected.

    Attributes:
        complete: set once all required files have been written.
        kept: the paths of the files that are retained although their configuration was deleted or denied.
        listeners: callbacks that run after each write, and when ``waiting_for``, ``write_error`` or ``kept``
            changes.
    """

    def __init__(
        self,
        files: tuple[ConfigFile, ...],
        directory: ConfigDirectory,
        cache: ConfigCache,
        *,
        reloader: ApplicationReloader | None,
        check_interval: float,
        restore_delay: float,
        get_connection_error: Callable[[], str],
    ) -> None:
        self.complete = asyncio.Event()
        self.waiting_for = "the sidecar is starting"
        self.write_count = 0
        self.write_error = ""
        self.kept: list[str] = []
        self.listeners: list[Callable[[], None]] = []
        self._files = files
        self._sources = {file.path: str(file.config) for file in files}
        self._configs = {file.config for file in files}
        self._directory = directory
        self._cache = cache
        self._reloader = reloader
        self._check_interval = check_interval
        self._restore_delay = restore_delay
        self._get_connection_error = get_connection_error
        self._written: dict[str, bytes] | None = None
        self._is_damaged = False
        """Whether the files on disk differ from the last write."""
        self._logged_reasons: set[str] = set()
        self._changed = asyncio.Event()
        known = [self._find_config(config) for config in self._configs]
        self._may_be_in_use = any(c.is_restored and c.version is not None and c.version.exists for c in known)
        """Whether an application may have read earlier files, even if they have been deleted since."""
        cache.listeners.append(self._note_change)
        cache.pin(cache.make_ref(config) for config in self._configs)

    @property
    def written(self) -> dict[str, bytes]:
        """The content of each file as of the last write, keyed by path."""
        return self._written or {}

    def __len__(self) -> int:
        """Return the number of files that have been written."""
        return len(self._written or ())

    def _note_change(self, ref: ConfigRef) -> None:
        if ref.key in self._configs:
            self._changed.set()

    async def run(self) -> None:
        self._written = await asyncio.to_thread(self._directory.read_files, self._sources)
        self._may_be_in_use |= (self._directory.path / DATA_LINK).is_symlink()
        # The previous sidecar process may have been killed during a write, or may have used other settings.
        self._is_damaged = self._written is not None and not await self._has_written_files()
        if self._reloader is not None and await asyncio.to_thread(self._directory.is_reload_due):
            self._reloader.request_reload()
        clock = asyncio.get_running_loop().time
        start = clock()
        while True:
            self._changed.clear()
            age = clock() - start
            before = self._get_status()
            is_done = await self._update_files(
                accepts_restored=age >= self._restore_delay and bool(self._get_connection_error()),
                gives_reason=age >= WAITING_INTERVAL,
            )
            if self._get_status() != before:
                for listener in self.listeners:
                    listener()
            try:
                async with asyncio.timeout(self._check_interval if is_done else WAITING_INTERVAL):
                    await self._changed.wait()
            except TimeoutError:
                if is_done:
                    await self._check_files()
            else:
                await asyncio.sleep(COLLECTION_TIME)

    def _get_status(self) -> tuple[object, ...]:
        return self.write_count, self.waiting_for, self.write_error, self.kept

    async def _update_files(self, *, accepts_restored: bool, gives_reason: bool) -> bool:
        """Write any changes, and return whether the files are now up to date."""
        plan = plan_files(
            self._files,
            self._written,
            self._find_config,
            accepts_restored=accepts_restored,
            unreachable_reason=self._get_connection_error() or "the registry has not responded yet",
        )
        if plan.missing:
            # Do not report a reason right after startup, when the registry has had no time to respond.
            if gives_reason:
                await self._set_waiting(f"waiting for configurations: {'; '.join(plan.missing)}")
            return False
        if plan.contents != self._written or self._is_damaged:
            if self._reloader is not None:
                self._reloader.expect_change()
            try:
                await asyncio.to_thread(self._write_files, plan.contents)
            except OSError as error:
                # The new content may already be visible, which matters if the change is reverted.
                self._is_damaged = not await self._has_written_files()
                self._note_write_error(describe_os_error(error))
                await self._set_waiting(f"cannot write the configuration files: {self.write_error}")
                return False
            self._note_written(plan.contents)
        self._log_kept_files(plan.kept)
        self._note_write_error(self._directory.conflict)
        await self._set_waiting("")
        return self.complete.is_set()

    async def _check_files(self) -> None:
        """Schedule a rewrite if another process has modified the files."""
        if not await self._has_written_files():
            log.warning("config_files_changed_by_others", then="restoring the files")
            self._is_damaged = True

    async def _has_written_files(self) -> bool:
        return await asyncio.to_thread(self._directory.has_files, self._written or {}, self._sources)

    def _write_files(self, contents: dict[str, bytes]) -> None:
        # Mark the reload as due before writing, so that a crash in between cannot cause a missed reload.
        if self._reloader is not None and self._may_be_in_use:
            self._directory.note_reload_due()
        self._directory.replace_files(contents, self._sources)

    def _note_written(self, contents: dict[str, bytes]) -> None:
        old, self._written = self._written, contents
        self._is_damaged = False
        self.write_count += 1
        changed = [path for path in contents if old is None or old.get(path) != contents[path]]
        removed = [path for path in old or () if path not in contents]
        log.info("config_files_written", changed=changed, removed=removed)
        # The first write needs no reload, because the application has not started yet.
        if self._reloader is not None and self._may_be_in_use:
            self._reloader.request_reload()
        self._may_be_in_use = True

    def _note_write_error(self, reason: str) -> None:
        if reason and reason != self.write_error:
            log.warning("config_files_not_written", reason=reason, then="retrying")
        self.write_error = reason

    def _log_kept_files(self, kept: list[str]) -> None:
        if kept and kept != self.kept:
            log.warning("config_files_kept", files=kept, reason="configuration deleted or access denied")
        self.kept = kept

    async def _set_waiting(self, reason: str) -> None:
        """Publish the reason for waiting to the log, the startup probe and the pod's Events."""
        if self.complete.is_set() or reason == self.waiting_for:
            return
        self.waiting_for = reason
        # Log each reason only once, because errors from different replicas can alternate indefinitely.
        if reason and reason not in self._logged_reasons and len(self._logged_reasons) < MAX_LOGGED_REASONS:
            self._logged_reasons.add(reason)
            log.warning("application_waits", reason=reason)
        try:
            await asyncio.to_thread(self._directory.set_waiting, reason)
        except OSError as error:
            self._note_write_error(describe_os_error(error))
            self.waiting_for = self.write_error
            return
        if not reason:
            self.complete.set()

    def _find_config(self, key: ConfigKey) -> KnownConfig:
        cached = self._cache.get(self._cache.make_ref(key))
        if cached is None:
            return KnownConfig()
        return KnownConfig(cached.version, cached.problem, cached.is_restored)

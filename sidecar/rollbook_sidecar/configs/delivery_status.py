"""Tells the registry whether each mounted configuration has reached the application.

The client acknowledges content as soon as it arrives, which is before the file is written and the application
is reloaded. The status that is computed here covers those two steps. It is sent in a ``configstatus`` message
when it changes, and the client repeats it on every new connection.
"""

from collections.abc import Callable

from rollbook.protocol import ConfigDelivery
from rollbook_common.api import config_delivery
from rollbook_common.api.failure_reasons import clean_reason
from rollbook_common.configs.mount_options import ConfigFile
from rollbook_sidecar.configs.cache import CachedConfig, ConfigCache
from rollbook_sidecar.configs.mounted_files import ConfigFiles
from rollbook_sidecar.configs.reload import ApplicationReloader


class StatusReporter:
    """Recomputes the status whenever the cache, the files or the reloader report a change."""

    def __init__(
        self,
        mounted: tuple[ConfigFile, ...],
        *,
        cache: ConfigCache,
        files: ConfigFiles,
        reloader: ApplicationReloader | None,
        report: Callable[[list[ConfigDelivery]], None],
    ) -> None:
        # Files are replaced together, so one path can stand for all the files of a configuration.
        self._paths = {cache.make_ref(file.config): file.path for file in mounted}
        self._cache = cache
        self._files = files
        self._reloader = reloader
        self._report = report
        self._seen: dict[str, bytes | None] = {}
        self._awaiting_reload: set[str] = set()
        """The paths that have changed since the last successful reload."""
        cache.listeners.append(lambda ref: self._update() if ref in self._paths else None)
        files.listeners.append(self._update)
        if reloader is not None:
            reloader.listeners.append(self._update)
        self._update()

    def _update(self) -> None:
        configs = {path: cached for ref, path in self._paths.items() if (cached := self._cache.get(ref))}
        written = {path: self._files.written.get(path) for path in configs}
        if self._reloader is None or self._reloader.state != "due":
            self._awaiting_reload.clear()
        else:
            self._awaiting_reload.update(p for p in written if (p, written[p]) not in self._seen.items())
            # If no content has changed, the reload was caused by a repair, which can affect any file.
            self._awaiting_reload = self._awaiting_reload or set(written)
        # Until the files are complete, a reload may be left over from a previous process. It is not known
        # which files that reload was for, so all of them count as changed.
        self._seen = written if self._files.complete.is_set() else {}
        unwritten = {
            path
            for path, cached in configs.items()
            if cached.version is None or cached.version.content != written[path]
        }
        # If no content has changed, the failed write was a repair, so report all files as failed.
        failed = (unwritten.difference(self._files.kept) or written) if self._files.write_error else ()
        status = []
        for path, cached in configs.items():
            state, reason = self._find_state(
                path, cached, is_written=path not in unwritten, has_failed=path in failed
            )
            (namespace, group, data_id), tag = cached.ref
            status.append(
                ConfigDelivery(
                    namespace=namespace,
                    group=group,
                    data_id=data_id,
                    tag=tag,
                    md5=cached.version.md5 if cached.version is not None else "",
                    state=state,
                    reason=clean_reason(reason),
                )
            )
        self._report(status)

    def _find_state(
        self, path: str, cached: CachedConfig, *, is_written: bool, has_failed: bool
    ) -> tuple[str, str]:
        if has_failed:
            return config_delivery.WRITE_FAILED, self._files.write_error
        # A store outage affects all pods alike and has an alert of its own.
        if cached.problem is not None and cached.problem.code != "store_unavailable":
            return config_delivery.WRITE_FAILED, f"the registry rejected the watch: {cached.problem.detail}"
        if self._reloader is not None and path in self._awaiting_reload:
            error = self._reloader.last_error
            return (config_delivery.RELOAD_FAILED if error else config_delivery.RELOAD_PENDING), error
        if not self._files.complete.is_set():
            return config_delivery.WRITE_PENDING, self._files.waiting_for
        if path in self._files.kept and cached.version is not None and not cached.version.exists:
            return (
                config_delivery.FILE_KEPT,
                "the configuration was deleted, so the file keeps its last content",
            )
        reason = cached.problem.detail if cached.problem is not None else ""
        return (config_delivery.DELIVERED, "") if is_written else (config_delivery.WRITE_PENDING, reason)

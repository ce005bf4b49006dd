"""Delays the start of a Nacos application until the registry is reachable, and records later failures."""

import time
from pathlib import Path

import msgspec
import structlog

from rollbook_common.files.durable_files import AtomicFile
from rollbook_common.kubernetes.interrupted_starts import Period, add_interruption
from rollbook_sidecar.discovery.cache_file import describe_os_error

log = structlog.get_logger("rollbook.sidecar")


class _State(msgspec.Struct, frozen=True):
    has_waited: bool = False
    registered_at: int = 0
    periods: list[Period] = []


class NacosStartup:
    """Tracks the startup state of the pod's Nacos application.

    The state is saved in the cache directory, which survives container restarts. A restarted sidecar
    therefore neither waits again nor forgets an interruption. A pod with ``hostIPC`` has no such directory,
    so its restarted sidecar behaves like a new one.
    """

    def __init__(self, cache_dir: Path | None) -> None:
        self._path = cache_dir / "nacos-startup" if cache_dir else None
        self._state = _State()
        self._registered_connections = 0
        self._has_save_failed = False

    @property
    def interrupted_periods(self) -> list[Period]:
        return self._state.periods

    def restore_state(self) -> None:
        """Load the state of the pod's previous sidecar, if there was one."""
        if self._path is None:
            return
        try:
            self._state = msgspec.json.decode(self._path.read_bytes(), type=_State)
        except OSError, msgspec.MsgspecError:
            self._save_state()
        else:
            # The application could not connect while the sidecar was down. Exclude the current second, so
            # that a container that starts right after this sidecar is not reported.
            self.note_interruption(seconds_ago=1)

    def check_registry(self, connection_error: str) -> str:
        """Return why the application cannot start yet. Once the wait has ended, return an empty string."""
        if not connection_error:
            self._update_state(has_waited=True)
        return "" if self._state.has_waited else f"waiting for the Rollbook registry: {connection_error}"

    def add_registered_connection(self) -> None:
        self._registered_connections += 1
        self._update_state(registered_at=int(time.time()))

    def remove_registered_connection(self) -> None:
        # The application was registered until now, so a container that restarted while this connection was
        # open is not the application. Advance the registration time, so that such a restart is not reported.
        # Exclude the current second, in which the application's own container can restart.
        self._registered_connections -= 1
        self._update_state(registered_at=max(self._state.registered_at, int(time.time()) - 1))

    def note_interruption(self, *, seconds_ago: int = 0) -> None:
        if self._registered_connections:
            return
        state, at = self._state, int(time.time()) - seconds_ago
        self._update_state(periods=add_interruption(state.periods, registered_at=state.registered_at, now=at))

    def _update_state(self, **changes: object) -> None:
        state = msgspec.structs.replace(self._state, **changes)
        if state != self._state:
            self._state = state
            self._save_state()

    def _save_state(self) -> None:
        # The file is small and in shared memory, so writing it does not need a thread.
        if self._path is None:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with AtomicFile(self._path, sync=False) as file:
                file.write_chunk(msgspec.json.encode(self._state))
        except OSError as error:
            if not self._has_save_failed:
                log.warning("cache_file_not_saved", file=str(self._path), reason=describe_os_error(error))
            self._has_save_failed = True

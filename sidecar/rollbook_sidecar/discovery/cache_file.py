"""Persists the cached instance lists, so that the sidecar can restart during a registry outage.

The file contains the lists as MessagePack in an `Envelope`. Its modification time records when the lists were
last known to be current. If the lists have not changed, a save only updates that timestamp.

The file is replaced atomically but is not synced to disk. If a power failure corrupts it, the checksum
detects the damage.
"""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec
import structlog

from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.proxy_settings import ProxySettings
from rollbook.model.unknown_fields import TolerantDecoder
from rollbook_common.files.durable_files import AtomicFile
from rollbook_common.files.envelope import Envelope, FileFault, UnusableFileError

log = structlog.get_logger("rollbook.sidecar")

SAVE_CHECK_INTERVAL: Final = 1.0

ENVELOPE: Final = Envelope(b"RLBKLIST", version=1)


class SavedList(msgspec.Struct, frozen=True, kw_only=True):
    service: ServiceKey
    revision: str
    heard: float  # Unix time at which the list was last current; 0 means the file's modification time
    instances: tuple[Instance, ...]
    protect_threshold: float | None = None
    balancing: Balancing = DEFAULT_BALANCING
    proxy: ProxySettings | msgspec.UnsetType = msgspec.UNSET  # omitted if the service has no proxy settings


_msgpack_encode = msgspec.msgpack.Encoder().encode
_list_decoder = TolerantDecoder(list[SavedList])


def encode_cache_file(lists: Iterable[SavedList]) -> bytes:
    return ENVELOPE.wrap(_msgpack_encode([msgspec.Raw(_msgpack_encode(saved)) for saved in lists]))


def decode_cache_file(data: bytes) -> list[SavedList]:
    try:
        return _list_decoder.decode(ENVELOPE.unwrap(data))
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        detail = f"the checksum is valid, but the lists cannot be decoded: {error}"
        raise UnusableFileError(FileFault.DAMAGED, detail) from None


class RestoredLists(NamedTuple):
    lists: list[SavedList]
    last_contact: float


class ListSource(Protocol):
    @property
    def cache_age(self) -> float: ...
    def get_save_marker(self) -> object: ...
    def export_lists(self, now: float) -> list[SavedList]: ...


class CacheFile:
    def __init__(
        self,
        path: Path,
        *,
        interval: float,
        unix_time: Callable[[], float] = time.time,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._path = path
        self._interval = interval
        self._unix_time = unix_time
        self._clock = clock
        self._saved_marker: object = None
        self._saved_contact_time = 0.0
        self._next_save = 0.0
        self._last_error = ""
        self._write_lock = threading.Lock()

    def load_lists(self) -> RestoredLists | None:
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                # Limit the read, in case the path is a device that never reaches end of file.
                data, last_contact = file.read(status.st_size), status.st_mtime
            lists = decode_cache_file(data)
        except FileNotFoundError:
            return None
        except (OSError, UnusableFileError) as error:
            log.warning(
                "cache_file_unusable",
                file=str(self._path),
                reason=describe_os_error(error),
                then="starting with an empty cache",
            )
            return None
        self._saved_contact_time = last_contact
        log.info("cache_file_loaded", services=len(lists), age=round(self._unix_time() - last_contact, 1))
        return RestoredLists(
            [msgspec.structs.replace(each, heard=each.heard or last_contact) for each in lists], last_contact
        )

    async def save_lists_periodically(self, cache: ListSource) -> None:
        while True:
            await asyncio.sleep(SAVE_CHECK_INTERVAL)
            if self._clock() >= self._next_save:
                await self.save_lists(cache)

    async def save_lists(self, cache: ListSource) -> None:
        marker, now = cache.get_save_marker(), self._unix_time()
        last_contact = now - cache.cache_age
        if marker != self._saved_marker:
            lists = cache.export_lists(now)
            if not (lists or self._saved_contact_time):
                return
            done = await asyncio.to_thread(
                self._try_to_save, lambda: self._write_cache_file(encode_cache_file(lists), last_contact)
            )
        elif self._saved_contact_time and last_contact - self._saved_contact_time >= SAVE_CHECK_INTERVAL:
            done = await asyncio.to_thread(
                self._try_to_save, lambda: os.utime(self._path, (last_contact, last_contact))
            )
        else:
            return
        self._next_save = self._clock() + self._interval
        # After a failure, the file may be missing, so force the next save to rewrite it completely.
        self._saved_marker, self._saved_contact_time = (marker, last_contact) if done else (None, 0.0)

    def _try_to_save(self, save: Callable[[], None]) -> bool:
        try:
            # Canceling a save does not stop its thread, so an earlier write may still be in progress.
            with self._write_lock:
                save()
        except OSError as error:
            reason = describe_os_error(error)
            if reason != self._last_error:
                log.warning("cache_file_not_saved", file=str(self._path), reason=reason, then="retrying")
            self._last_error = reason
            return False
        self._last_error = ""
        return True

    def _write_cache_file(self, data: bytes, last_contact: float) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with AtomicFile(self._path, sync=False) as file:
            file.write_chunk(data)
            os.utime(file.temporary_path, (last_contact, last_contact))


def describe_os_error(error: Exception) -> str:
    return (error.strerror if isinstance(error, OSError) else None) or str(error)

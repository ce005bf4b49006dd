"""Persists the watched configurations, so that the sidecar can restart during a registry outage.

Each configuration is saved in its own file, which only the sidecar's user can read. A file contains the
configuration as MessagePack in an `Envelope`. The directory's modification time records when the sidecar was
last connected to a registry.
"""

import asyncio
import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import structlog
import xxhash

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.model.configs import ConfigKey
from rollbook_common.files.durable_files import AtomicFile, remove_temporary_files
from rollbook_common.files.envelope import Envelope, FileFault, UnusableFileError
from rollbook_common.program.waiting import wait_for_event
from rollbook_sidecar.discovery.cache_file import describe_os_error

log = structlog.get_logger("rollbook.sidecar")

ENVELOPE: Final = Envelope(b"RLBKCONF", version=1)

MAX_COPY_BYTES: Final = 8 * 1024 * 1024
"""Larger files are skipped when loading. The limit is well above the maximum size of a configuration."""


class ConfigCopy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A configuration as it is stored on disk.

    ``text`` is ``None`` if the configuration does not exist. Saving this keeps a lagging replica from
    bringing the configuration back after a restart.
    """

    namespace: str
    group: str
    data_id: str
    tag: str = ""
    text: str | None
    md5: str
    version: int
    format: str = ""
    encrypted_data_key: str = ""
    gray: str = ""
    changed_at: float = 0.0

    def __repr__(self) -> str:
        return f"ConfigCopy({self.ref})"  # omit the content, which may contain passwords

    @property
    def ref(self) -> ConfigRef:
        return ConfigRef(ConfigKey(self.namespace, self.group, self.data_id), self.tag)


_encode_body = msgspec.msgpack.Encoder().encode
# The decoder ignores unknown fields, so it can read files written by newer releases.
_decode_body = msgspec.msgpack.Decoder(ConfigCopy).decode


def encode_copy(ref: ConfigRef, version: ConfigVersion) -> bytes:
    copy = ConfigCopy(**ref.key._asdict(), tag=ref.tag, **msgspec.structs.asdict(version))
    return ENVELOPE.wrap(_encode_body(copy))


def decode_copy(data: bytes) -> tuple[ConfigRef, ConfigVersion]:
    """Decode a saved configuration.

    Raises:
        UnusableFileError: the file is corrupt or uses an unsupported format version.
    """
    try:
        copy = _decode_body(ENVELOPE.unwrap(data))
    except msgspec.MsgspecError, UnicodeDecodeError:
        detail = "the checksum is valid, but the content cannot be decoded"
        raise UnusableFileError(FileFault.DAMAGED, detail) from None
    return copy.ref, msgspec.convert(copy, ConfigVersion, from_attributes=True)


def _count_bytes(version: ConfigVersion | None) -> int:
    text = (version.text if version is not None else None) or ""
    return len(text) if text.isascii() else len(text.encode())


class RestoredConfigs(NamedTuple):
    """Configurations loaded from disk. ``last_contact`` is the Unix time of the last registry contact."""

    versions: dict[ConfigRef, ConfigVersion]
    last_contact: float


class ConfigCopies:
    """Manages the directory of saved configurations.

    Args:
        find_version: returns the version to save for a configuration, or ``None`` to delete its file.
        get_last_contact: returns the Unix time at which the sidecar was last connected to a registry.
    """

    def __init__(
        self,
        directory: Path,
        *,
        interval: float,
        find_version: Callable[[ConfigRef], ConfigVersion | None],
        get_last_contact: Callable[[], float],
    ) -> None:
        self._directory = directory
        self._interval = interval
        self._find_version = find_version
        self._get_last_contact = get_last_contact
        self._changed: dict[ConfigRef, None] = {}
        self._saved: dict[ConfigRef, ConfigVersion] = {}
        """The versions on disk. Avoids rewriting every file when a reconnection confirms all of them."""
        self._max_bytes: float = math.inf
        self._write_lock = threading.Lock()
        self._has_changes = asyncio.Event()
        self._last_error = ""

    def load(self, *, max_configs: int, max_bytes: int) -> RestoredConfigs:
        """Load the saved configurations, newest first, up to the given limits.

        ``max_bytes`` also limits later saves. Mounted files can exceed it, but their copies would never be
        loaded, and they would fill ``/dev/shm``, which the sidecar shares with the application.
        """
        self._max_bytes = max_bytes
        versions: dict[ConfigRef, ConfigVersion] = {}
        last_contact = 0.0
        with contextlib.suppress(OSError):
            last_contact = self._directory.stat().st_mtime
            versions.update(self._read_files(max_configs, max_bytes))
        self._saved = dict(versions)
        if versions:
            log.info("configs_loaded", configs=len(versions), age=round(time.time() - last_contact, 1))
        return RestoredConfigs(versions, last_contact)

    def _read_files(self, max_configs: int, max_bytes: int) -> Iterator[tuple[ConfigRef, ConfigVersion]]:
        remove_temporary_files(self._directory)
        files = [(path.lstat(), path) for path in self._directory.iterdir()]
        for status, path in sorted(files, key=lambda file: file[0].st_mtime, reverse=True)[:max_configs]:
            max_bytes -= status.st_size
            if status.st_size > MAX_COPY_BYTES or max_bytes < 0:
                continue
            try:
                with path.open("rb") as file:
                    yield decode_copy(file.read(status.st_size))
            except (OSError, UnusableFileError) as error:
                log.warning(
                    "config_copy_unusable",
                    file=str(path),
                    reason=describe_os_error(error),
                    then="ignoring this copy; the content must come from the registry",
                )

    def note_change(self, ref: ConfigRef) -> None:
        """Schedule a configuration's file to be written or deleted."""
        self._changed[ref] = None
        self._has_changes.set()

    async def save_continuously(self) -> None:
        while True:
            await wait_for_event(self._has_changes, self._interval)
            await self.save()

    async def save(self) -> None:
        changed, self._changed = self._changed, {}
        self._has_changes.clear()
        versions = {ref: self._find_version(ref) for ref in changed}
        failed = await asyncio.to_thread(self._write_files, versions, self._get_last_contact())
        # Retry on the next change or after the save interval.
        self._changed = dict.fromkeys(failed) | self._changed

    def _write_files(
        self, versions: Mapping[ConfigRef, ConfigVersion | None], last_contact: float
    ) -> list[ConfigRef]:
        """Write or delete the files for the given configurations, and return those that were not saved."""
        failed, reason = [], ""
        # Canceling a save does not stop its thread, so an earlier write may still be in progress.
        with self._write_lock:
            room = self._max_bytes - sum(
                _count_bytes(version)
                for ref, version in self._saved.items()
                if versions and ref not in versions
            )
            # Start with deletions and small files, so that as many configurations as possible fit.
            for ref, version in sorted(versions.items(), key=lambda item: _count_bytes(item[1])):
                try:
                    self._replace_copy(ref, version, room)
                    room -= _count_bytes(version)
                except OSError as error:
                    failed.append(ref)
                    reason = describe_os_error(error)
                    # An outdated copy would be served after a restart, and it takes up space.
                    with contextlib.suppress(OSError):
                        self._replace_copy(ref, None, room)
            if last_contact:
                with contextlib.suppress(OSError):  # the directory does not exist until something is saved
                    os.utime(self._directory, (last_contact, last_contact))
        if reason and reason != self._last_error:
            log.warning("configs_not_saved", directory=str(self._directory), reason=reason, then="retrying")
        self._last_error = reason
        return failed

    def _replace_copy(self, ref: ConfigRef, version: ConfigVersion | None, room: float) -> None:
        path = self._directory / self._get_file_name(ref)
        if version is None:
            self._saved.pop(ref, None)
            path.unlink(missing_ok=True)
            return
        if _count_bytes(version) > room:
            raise OSError(f"the configurations exceed --max-config-bytes ({self._max_bytes} bytes)")
        if self._saved.get(ref) == version and path.exists():
            return
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with AtomicFile(path, sync=False) as file:
            file.write_chunk(encode_copy(ref, version))
        self._saved[ref] = version

    @staticmethod
    def _get_file_name(ref: ConfigRef) -> str:
        # Use a hash, because a configuration's name can exceed the maximum length of a file name.
        return xxhash.xxh3_128_hexdigest("\n".join((*ref.key, ref.tag)).encode())

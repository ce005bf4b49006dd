"""The interface that every record store implements.

A store maps string keys to byte values and writes them in atomic batches. A batch can have preconditions
(``expect``), which provide compare-and-swap.

The store passes every commit, from any replica, to a callback called the sink. The registry serves reads from
the in-memory state that the sink maintains, so reads keep working while the store is unavailable.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

import structlog

from rollbook.errors import Problem, bad_value
from rollbook_common.api.installation import EtcdQuorum
from rollbook_registry.storage.core.encryption import MAGIC, OVERHEAD
lazy from rollbook_common.api.store_failures import EtcdSpace

log = structlog.get_logger("rollbook.registry")

MAX_CHANGES: Final = 128
"""Limit on both the changes and the preconditions in a batch. It matches etcd's default transaction limit."""

MAX_BATCH_BYTES: Final = 1472 * 1024
"""Limit on the total size of a batch's keys, values, and preconditions. etcd accepts requests of 1.5 MiB."""


class KeyChange(NamedTuple):
    key: str
    value: bytes | None  # None means that the key was deleted


class StoreOutcome(StrEnum):
    """The outcome of a read or write, as reported in logs and metrics."""

    COMMITTED = "committed"
    CONFLICT = "conflict"
    DISK_FULL = "disk_full"
    READ_ONLY = "read_only"
    IO_ERROR = "io_error"
    LOCKED = "locked"  # another process has locked the file
    DAMAGED = "damaged"
    NEWER = "newer"  # the file was written by a newer version
    REPLACED = "replaced"  # the file was deleted or replaced
    OVERLOADED = "overloaded"
    TIMEOUT = "timeout"
    UNREACHABLE = "unreachable"  # the request was never sent to etcd
    UNCERTAIN = "uncertain"  # the request was sent but got no response, so it may still commit
    REFUSED = "refused"
    NOT_LOADED = "not_loaded"
    CLOSED = "closed"


class StoreState(StrEnum):
    """How up to date the records in the sink are."""

    CURRENT = "current"
    LAST_KNOWN = "last_known"  # the store is unavailable, so the records may be stale
    UNKNOWN = "unknown"  # the store has never been available, and there is no local copy


class KnownRecords(NamedTuple):
    """What a registry has loaded from etcd. The defaults describe a registry that has loaded nothing.

    Attributes:
        prefix: The prefix of the registry's keys in etcd.
        is_unused: Whether all of the records were generated automatically.
    """

    prefix: str = ""
    records: int = 0
    is_unused: bool = True


class StorePosition(NamedTuple):
    """How far a replica has followed etcd.

    Attributes:
        cluster: The ID of the etcd cluster. Empty until the records have been loaded.
        revision: The revision up to which the sink has all changes.
        changed_at: The revision of the last change to the records, or of the last load. It is lower than
            ``revision`` if other applications write to the same etcd.
        failure: Why the store is failing, or an empty string.
        has_records: Whether the sink has records other than generated ones.
        is_lost: Whether etcd has lost the records that the sink has.
        prefix: The prefix of the keys in etcd.
        is_unknown: Whether the sink has received nothing, from either etcd or the local copy.
        installations: The store's identity (see `store_identity`).
    """

    cluster: str
    revision: int
    changed_at: int
    failure: str = ""
    has_records: bool = True
    is_lost: bool = False
    prefix: str = ""
    is_unknown: bool = False
    installations: tuple[str, ...] = ()


class StoreOpenError(OSError):
    """The store cannot be opened. This is fatal, because the registry would start without its records."""

    def __init__(self, outcome: StoreOutcome, text: str) -> None:
        super().__init__(text)
        self.outcome = outcome


class StoreExhaustedError(Problem):
    """Live data fills the store, which accepts only batches that consist entirely of deletions.

    ``missing_bytes`` is the amount of data that the caller should discard if it can.
    """

    def __init__(self, detail: str, *, missing_bytes: int) -> None:
        super().__init__("store_unavailable", detail)
        self.missing_bytes = missing_bytes


class RecordStore(ABC):
    """A store of records.

    A remote store sometimes has to reload all records, and then needs many calls to pass the differences to
    the sink. Two callbacks let the sink hide the intermediate states from its readers.

    Attributes:
        on_outdated: Called with the keys that a reload will create, change, or delete, before the sink
            receives any of those changes. The sink can discard their values.
        on_reloaded: Called when the sink has received all records of one revision.
        needs_confirmation: Whether other replicas also write to the store, so that the sink can lag.
    """

    needs_confirmation = False
    is_etcd = False

    def __init__(self) -> None:
        self._sink: Callable[[Sequence[KeyChange]], None] = lambda _: None
        self.on_outdated: Callable[[Sequence[str]], None] = lambda _: None
        self.on_reloaded: Callable[[], None] = lambda: None

    @property
    def failure(self) -> StoreOutcome | None:
        """Why the store is failing, or ``None`` if it is healthy."""
        return None

    @property
    def copy_failure(self) -> StoreOutcome | None:
        """Why the local copy of a remote store cannot be updated, or ``None``."""
        return None

    @property
    def has_outdated_copy(self) -> bool:
        """Whether the local copy of a remote store is waiting to be replaced."""
        return False

    def read_position(self) -> StorePosition | None:
        """Return the position to compare with other replicas, or ``None`` if the store is not etcd."""
        return None

    def summarize_known_records(self) -> KnownRecords:
        """Describe the records that the sink has received from etcd, which etcd itself may have lost."""
        return KnownRecords()

    async def check_etcd_quorum(self) -> EtcdQuorum | None:
        """Return the health of etcd's members, or ``None`` if the store is not etcd."""
        return None

    @property
    def etcd_space(self) -> EtcdSpace | None:
        """How close etcd is to its quota, or ``None`` if that is unknown or the store is not etcd."""
        return None

    @property
    def state(self) -> StoreState:
        return StoreState.CURRENT

    async def wait_until_current(self) -> None:  # noqa: B027  # local stores are always current
        pass

    @property
    def is_behind(self) -> bool:
        """Whether `confirm_current` failed because the sink lags behind a store that is available."""
        return False

    async def confirm_current(self) -> None:  # noqa: B027  # local stores are always current
        """Wait until the sink has every change that any replica committed before this call.

        Raises:
            Problem: 503 ``store_unavailable`` if the store cannot confirm this.
        """

    @abstractmethod
    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        """Open the store and pass all its records to the sink, in pages. The store does not retain them.

        Callers that only need `read_pages`, `read_value`, and `write_batch` can pass ``None``.

        If a remote store is unavailable, this returns after a limited wait, having passed the records from
        the local copy if there is one. The sink receives the differences once the store becomes available.

        From then on, the sink is called on the event loop for each commit, in order. It must tolerate
        receiving the same value twice.

        Raises:
            StoreOpenError: The store is unusable. The message names the file or address, the relevant
                setting, and the remedy.
        """

    @abstractmethod
    async def read_value(self, key: str) -> bytes | None:
        """Return the committed value of a key. The sink has received that value by the time this returns.

        If the key does not exist, the sink has received every change that was committed before the call.

        Raises:
            Problem: 503 ``store_unavailable``.
        """

    async def read_pages(self) -> AsyncGenerator[list[KeyChange]]:
        """Yield all records in key order, in pages within the limits `MAX_CHANGES` and `MAX_BATCH_BYTES`.

        The records come from one snapshot, which is taken when the first page is read. Reads and writes,
        including the caller's own, can continue between pages. Use `contextlib.aclosing` to release the
        snapshot when stopping early.

        Raises:
            Problem: 503 ``store_unavailable`` if the store fails or can no longer provide the snapshot.
        """
        async with contextlib.aclosing(self._read_snapshot()) as pages:
            async for page in pages:
                for batch in split_into_batches(page):
                    yield batch

    def _read_snapshot(self) -> AsyncGenerator[list[KeyChange]]:
        raise Problem("not_supported", "this store cannot list its records")

    @abstractmethod
    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        """Commit the changes atomically, and return once the sink has received them.

        Args:
            changes: Changes to distinct keys, within the limits `MAX_CHANGES` and `MAX_BATCH_BYTES`.
            expect: Preconditions, as the value that each key must have. ``None`` means that the key must not
                exist.

        Raises:
            Problem: 409 ``conflict`` if a precondition fails, 413 ``too_large``, 501 ``not_supported``, or
                503 ``store_unavailable``. The detail of a 503 starts with "nothing was written" if that is
                certain, and with "not acknowledged" if the batch may still be committed.
        """

    async def replace_large_value(self, key: str, *, old: bytes, new: bytes) -> None:
        """Like `write_batch` for one record, but its ``old`` value does not count toward the limit."""
        await self.write_batch([KeyChange(key, new)], expect={key: old})

    async def erase_history(self) -> str:
        """Remove overwritten and deleted values from the store's files.

        Returns:
            What an administrator still has to do, or an empty string if no such value remains.

        Raises:
            Problem: 503 ``store_unavailable``.
        """
        raise Problem("not_supported", "this store cannot erase its history")

    @abstractmethod
    async def close(self) -> None:
        """Finish the writes already accepted, and close the store. It is safe to call this twice."""

    def _pass_to_sink(self, changes: Sequence[KeyChange]) -> None:
        try:
            self._sink(changes)
        except Exception:
            # Do not propagate the error: the changes are already committed, and other writers are waiting.
            log.exception("store_sink_failed", keys=[change.key for change in changes])


def _measure_value(value: bytes | None) -> int:
    """Count only the plaintext, so that every batch still fits once it is encrypted."""
    return 0 if value is None else len(value) - OVERHEAD * value.startswith(MAGIC)


def measure_batch(changes: Sequence[KeyChange], expect: Mapping[str, bytes | None]) -> int:
    """Return the number of bytes that count toward `MAX_BATCH_BYTES`."""
    size = 0
    for key, value in (*changes, *expect.items()):
        try:
            size += len(key if key.isascii() else key.encode()) + _measure_value(value)
        except UnicodeEncodeError:
            raise bad_value("key", key, "a string that can be encoded as UTF-8") from None
    return size


def fits_in_batch(count: int, size: int) -> bool:
    """Return whether this many changes, of the size that `measure_batch` returns, fit into one batch."""
    return count <= MAX_CHANGES and size <= MAX_BATCH_BYTES


def check_batch(changes: Sequence[KeyChange], expect: Mapping[str, bytes | None]) -> int:
    """Raise `Problem` unless the batch is within the limits, and return its size."""
    for name, count in (("changes", len(changes)), ("expect", len(expect))):
        if count > MAX_CHANGES:
            raise Problem(
                "too_large",
                f"{name} has {count} keys, but the store allows at most {MAX_CHANGES} per write",
                field=name,
                accepted=f"at most {MAX_CHANGES} keys",
            )
    size = measure_batch(changes, expect)
    if len(dict(changes)) < len(changes):
        keys = [key for key, _ in changes]
        repeated = next(key for key in keys if keys.count(key) > 1)
        raise bad_value("key", repeated, "a key that appears only once in the write")
    if size > MAX_BATCH_BYTES:
        raise Problem(
            "too_large",
            f"the write is {size} bytes, but the store allows at most {MAX_BATCH_BYTES} bytes per write",
            field="changes",
            accepted=f"at most {MAX_BATCH_BYTES} bytes",
        )
    return size


def split_into_batches(
    changes: Iterable[KeyChange], expect: Mapping[str, bytes | None] | None = None
) -> Iterator[list[KeyChange]]:
    """Split changes into batches that pass `check_batch`, leaving room for each key's precondition."""
    batch: list[KeyChange] = []
    size = 0
    for change in changes:
        bytes_ = len(change.key.encode()) + _measure_value(change.value)
        if expect is not None:
            bytes_ += len(change.key.encode()) + _measure_value(expect.get(change.key))
        if batch and not fits_in_batch(len(batch) + 1, size + bytes_):
            yield batch
            batch, size = [], 0
        batch.append(change)
        size += bytes_
    if batch:
        yield batch

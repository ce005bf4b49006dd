"""A bounded log of keyed records that is stored in a few large buffers instead of many small objects.

Histories outlive the instances that they describe. As objects, their records would be scattered across the
memory that those instances have freed, and a single live object keeps a whole page from being returned to the
operating system. The garbage collector would also have to scan them.

Each record is a line with a key and a value, both in JSON, which escapes the separators. The hash of the key
selects a buffer of a few kilobytes, so searching for a key takes about a microsecond.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from rollbook_common.program.pausable_computations import Steps

K = TypeVar("K")
V = TypeVar("V")

RECORDS_PER_BUFFER: Final = 64
_INDEX_BYTES: Final = 3

_encode: Final = msgspec.json.Encoder().encode


class PackedLog(Generic[K, V]):
    """Keeps the latest ``capacity`` records. It returns copies, so changing a value does not affect the log.

    Args:
        key_type: The type ``K``, which msgspec must be able to decode.
        value_type: The type ``V``, likewise.
        per_key: The maximum number of records with the same key. A further record replaces the key's oldest
            one, so that a busy key cannot evict the records of other keys.
    """

    def __init__(self, key_type: Any, value_type: Any, *, capacity: int, per_key: int = 1) -> None:
        self._decode_key: Callable[[bytes | bytearray], K] = msgspec.json.Decoder(key_type).decode
        self._decode_value: Callable[[bytes | bytearray], V] = msgspec.json.Decoder(value_type).decode
        self._capacity = capacity
        self._per_key = per_key
        # A buffer starts with a newline, and each line ends with one. The buffers are created together, so
        # that their headers share a few pages.
        self._buffers = [bytearray(b"\n") for _ in range(capacity // RECORDS_PER_BUFFER + 1)]
        self._order = bytearray()
        """The buffer index of each line, oldest first."""

    def _locate_key(self, key: K) -> tuple[bytearray, bytes]:
        """Return a key's buffer, and the bytes that precede each of its values there."""
        prefix = b"\n%b\t" % _encode(key)
        return self._buffers[hash(prefix) % len(self._buffers)], prefix

    def append(self, key: K, value: V) -> None:
        buffer, prefix = self._locate_key(key)
        line = b"%b%b\n" % (prefix[1:], _encode(value))
        if len(buffer) > self._per_key * len(prefix) and buffer.count(prefix) >= self._per_key:
            start = buffer.index(prefix)
            del buffer[start : buffer.index(b"\n", start + 1)]
        else:
            self._order += (hash(prefix) % len(self._buffers)).to_bytes(_INDEX_BYTES)
        buffer += line
        if len(self._order) > self._capacity * _INDEX_BYTES:
            self._remove_oldest()

    def _find_oldest_buffer(self) -> bytearray:
        return self._buffers[int.from_bytes(self._order[:_INDEX_BYTES])]

    def _remove_oldest(self) -> None:
        buffer = self._find_oldest_buffer()
        del buffer[: buffer.index(b"\n", 1)], self._order[:_INDEX_BYTES]

    def remove_oldest_while(self, is_expired: Callable[[V], bool]) -> Steps[None]:
        """Remove records from the start of the log, yielding after each one."""
        while self._order:
            buffer = self._find_oldest_buffer()
            _, _, value = buffer[: buffer.index(b"\n", 1)].partition(b"\t")
            if value and not is_expired(self._decode_value(value)):
                return
            self._remove_oldest()
            yield

    def find_latest(self, key: K) -> V | None:
        buffer, prefix = self._locate_key(key)
        start = buffer.rfind(prefix)
        if start < 0:
            return None
        return self._decode_value(buffer[start + len(prefix) : buffer.index(b"\n", start + 1)])

    def pop_latest(self, key: K) -> V | None:
        """Remove and return a key's latest value. An empty line keeps its place in the order of eviction."""
        buffer, prefix = self._locate_key(key)
        start = buffer.rfind(prefix)
        if start < 0:
            return None
        end = buffer.index(b"\n", start + 1)
        value = self._decode_value(buffer[start + len(prefix) : end])
        del buffer[start + 1 : end]
        return value

    def find_values(self, key: K) -> Iterator[V]:
        """Return the values that a key has now, newest first. Each is decoded only when it is needed."""
        buffer, prefix = self._locate_key(key)
        lines = buffer.split(prefix)[:0:-1]
        return (self._decode_value(line.partition(b"\n")[0]) for line in lines)

    def replace_value(self, key: K, old: V, new: V) -> None:
        """Replace the latest record that equals ``old``, which must exist."""
        buffer, prefix = self._locate_key(key)
        encoded = _encode(old)
        start = buffer.rindex(b"%b%b\n" % (prefix, encoded)) + len(prefix)
        buffer[start : start + len(encoded)] = _encode(new)

    def iterate_keys(self) -> Iterator[K]:
        """Yield each key once, in no particular order. The log can change between two keys."""
        for buffer in self._buffers:
            keys = dict.fromkeys(line.partition(b"\t")[0] for line in bytes(buffer).split(b"\n") if line)
            yield from map(self._decode_key, keys)

    def clear(self) -> None:
        for buffer in self._buffers:
            del buffer[1:]
        self._order.clear()

    def __contains__(self, key: K) -> bool:
        buffer, prefix = self._locate_key(key)
        return prefix in buffer

    def __len__(self) -> int:
        """Return the number of records, including the popped ones that have not been evicted yet."""
        return len(self._order) // _INDEX_BYTES

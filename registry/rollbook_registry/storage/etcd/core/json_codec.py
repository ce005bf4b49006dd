"""Request and response formats of etcd's JSON gateway.

The gateway encodes keys and values in Base64 and 64-bit integers as strings. It omits fields that are zero,
empty, or false. See "gRPC gateway" in the etcd documentation, and ``rpc.proto`` in its source.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from rollbook_registry.storage.core.interface import KeyChange

RANGE_PATH: Final = "/v3/kv/range"
TXN_PATH: Final = "/v3/kv/txn"
WATCH_PATH: Final = "/v3/watch"
AUTHENTICATE_PATH: Final = "/v3/auth/authenticate"

MAX_WATCH_LINE_BYTES: Final = 16 * 1024 * 1024

RESOURCE_EXHAUSTED: Final = 8

# gRPC status codes that guarantee that a request was not executed: INVALID_ARGUMENT, NOT_FOUND,
# PERMISSION_DENIED, RESOURCE_EXHAUSTED, FAILED_PRECONDITION, OUT_OF_RANGE, UNIMPLEMENTED, and
# UNAUTHENTICATED.
NOT_EXECUTED_CODES: Final = frozenset({3, 5, 7, RESOURCE_EXHAUSTED, 9, 11, 12, 16})
"""After any other code, such as for a timeout, leader change, or shutdown, a transaction may still commit."""


class ResponseHeader(msgspec.Struct):
    cluster_id: str = ""
    revision: int = 0


class KeyValue(msgspec.Struct):
    key: bytes = b""
    value: bytes = b""
    mod_revision: int = 0


class RangeResponse(msgspec.Struct):
    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    kvs: list[KeyValue] = []
    more: bool = False
    count: int = 0  # number of keys in the whole range, ignoring the limit and filters


class _DeleteRangeResponse(msgspec.Struct):
    deleted: int = 0


class OperationResponse(msgspec.Struct):
    response_put: dict[str, Any] | None = None
    response_delete_range: _DeleteRangeResponse | None = None
    response_range: RangeResponse | None = None
    response_txn: TxnResponse | None = None


class TxnResponse(msgspec.Struct):
    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    succeeded: bool = False
    responses: list[OperationResponse] = []

    @property
    def has_changed_records(self) -> bool:
        # Deleting a key that does not exist creates no revision.
        return self.succeeded and any(
            done.response_put is not None
            or (done.response_delete_range is not None and done.response_delete_range.deleted > 0)
            for done in self.responses
        )


class WatchEvent(msgspec.Struct):
    type: str = "PUT"
    kv: KeyValue = msgspec.field(default_factory=KeyValue)


def make_watch_event(change: KeyChange, *, revision: int) -> WatchEvent:
    kv = KeyValue(key=change.key.encode(), value=change.value or b"", mod_revision=revision)
    return WatchEvent(type="PUT" if change.value is not None else "DELETE", kv=kv)


class WatchResponse(msgspec.Struct):
    header: ResponseHeader = msgspec.field(default_factory=ResponseHeader)
    canceled: bool = False
    cancel_reason: str = ""
    compact_revision: int = 0
    fragment: bool = False
    events: list[WatchEvent] = []


class EtcdErrorBody(msgspec.Struct):
    code: int = 0
    message: str = ""


class WatchLine(msgspec.Struct):
    result: WatchResponse | None = None
    error: EtcdErrorBody | None = None


class AuthenticateResponse(msgspec.Struct):
    token: str = ""


decode_range_response = msgspec.json.Decoder(RangeResponse, strict=False).decode
decode_txn_response = msgspec.json.Decoder(TxnResponse, strict=False).decode
decode_watch_line = msgspec.json.Decoder(WatchLine, strict=False).decode
decode_token_response = msgspec.json.Decoder(AuthenticateResponse, strict=False).decode
_decode_error = msgspec.json.Decoder(EtcdErrorBody, strict=False).decode


def decode_error_body(data: bytes) -> EtcdErrorBody:
    try:
        return _decode_error(data)
    except msgspec.MsgspecError:
        return EtcdErrorBody(message=data[:200].decode(errors="replace"))


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the exclusive end of the key range for a prefix. A zero byte means an unbounded range."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


def encode_range_request(
    key: bytes,
    end: bytes = b"",
    *,
    revision: int = 0,
    limit: int = 0,
    min_mod_revision: int = 0,
    keys_only: bool = False,
) -> bytes:
    """Encode a linearizable read, which the member confirms with a quorum.

    Args:
        key: The first key in the range.
        end: The exclusive end of the range. If empty, only ``key`` is read.
        revision: The revision to read, or 0 for the current revision.
        limit: The maximum number of records to return, or 0 for no limit.
        min_mod_revision: Skip records that were last modified before this revision.
    """
    return msgspec.json.encode(
        {
            "key": key,
            "range_end": end,
            "revision": str(revision),
            "limit": str(limit),
            "min_mod_revision": str(min_mod_revision),
            "keys_only": keys_only,
        }
    )


class Revision(bytes):
    """A precondition that a key was last modified at this revision, given in decimal digits."""

    __slots__ = ()


type ConditionalBatch = tuple[Sequence[KeyChange], Mapping[str, bytes | None]]


def encode_txn_request(batches: Sequence[ConditionalBatch], *, prefix: bytes) -> bytes:
    """Combine batches with disjoint keys into one transaction. Each batch succeeds or fails on its own."""
    each = [_make_txn(*batch, prefix=prefix) for batch in batches]
    if len(each) == 1:
        return msgspec.json.encode(each[0])
    return msgspec.json.encode({"success": [{"request_txn": one} for one in each]})


def split_txn_response(response: TxnResponse, batches: Sequence[ConditionalBatch]) -> list[TxnResponse]:
    """Split the response to a request from `encode_txn_request` into one response per batch."""
    if len(batches) == 1:
        return [response]
    each = [done.response_txn for done in response.responses]
    if len(each) != len(batches):
        raise ValueError(f"etcd returned {len(each)} responses for {len(batches)} transactions")
    # The gateway omits empty responses, which can occur when the preconditions of a batch fail.
    return [one or TxnResponse() for one in each]


def _make_txn(changes: Sequence[KeyChange], expect: Mapping[str, bytes | None], *, prefix: bytes) -> Any:
    return {
        "compare": [_make_comparison(prefix + key.encode(), value) for key, value in expect.items()],
        "success": [_make_write_operation(prefix + change.key.encode(), change.value) for change in changes],
        # On failure, read the current values so that `find_conflicting_key` can identify the conflict.
        "failure": [{"request_range": {"key": prefix + key.encode()}} for key in expect],
    }


def _make_comparison(key: bytes, value: bytes | None) -> dict[str, Any]:
    if value is None:
        return {"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": "0"}
    if isinstance(value, Revision):
        return {"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": value.decode()}
    return {"key": key, "target": "VALUE", "result": "EQUAL", "value": value}


def _make_write_operation(key: bytes, value: bytes | None) -> dict[str, Any]:
    if value is None:
        return {"request_delete_range": {"key": key}}
    return {"request_put": {"key": key, "value": value}}


def read_compared_values(response: TxnResponse, keys: Iterable[str]) -> dict[str, bytes | None]:
    """Return the value that each key in the preconditions of a rejected batch had at the time."""
    ranges = [done.response_range for done in response.responses]
    values = [found.kvs[0].value if found and found.kvs else None for found in ranges]
    return dict(itertools.zip_longest(keys, values))


def find_conflicting_key(response: TxnResponse, expect: Mapping[str, bytes | None]) -> str:
    stored = read_compared_values(response, expect)
    return next((key for key, value in expect.items() if stored[key] != value), next(iter(expect), ""))


def encode_watch_request(key: bytes, end: bytes, *, start: int) -> bytes:
    return msgspec.json.encode(
        {
            "create_request": {
                "key": key,
                "range_end": end,
                "start_revision": str(start),
                "progress_notify": True,
                "fragment": True,
            }
        }
    )


class LineSplitter:
    def __init__(self, limit: int = MAX_WATCH_LINE_BYTES) -> None:
        self._limit = limit
        self._buffer = bytearray()
        self._searched = 0

    def feed(self, data: bytes) -> Iterator[bytes]:
        self._buffer += data
        while (end := self._buffer.find(b"\n", self._searched)) >= 0:
            line = bytes(self._buffer[:end])
            del self._buffer[: end + 1]
            self._searched = 0
            if line:
                yield line
        self._searched = len(self._buffer)
        if self._searched > self._limit:
            raise ValueError(f"a line exceeds the limit of {self._limit} bytes")


def decode_key_change(key: bytes, value: bytes | None) -> list[KeyChange]:
    """Return the change, or nothing if the key is not UTF-8 and therefore belongs to another application."""
    try:
        return [KeyChange(key.decode(), value)]
    except UnicodeDecodeError:
        return []

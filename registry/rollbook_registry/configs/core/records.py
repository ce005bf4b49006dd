"""The stored form of configurations.

A configuration has a regular version, named ``formal``, and can have gray releases for subsets of its
clients. Each of these is stored as three kinds of records, which are written together:

- ``config/...`` holds the metadata. It is small enough to serve as the precondition for compare-and-swap.
  After a deletion, it remains for a while as a tombstone so that version numbers keep increasing.
- ``config-text/...`` holds the content.
- ``config-history/.../VERSION`` holds an earlier version, with its content as a diff against the next
  version.

A proposal is stored like a gray release named ``proposal``, but has no rule, history, or tombstone. That name
is not a valid gray name, so no request can select it.
"""

import contextlib
import functools
import re
import zlib
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.config_details import check_encrypted_data_key
from rollbook.model.config_responses import RolloutStatus  # msgspec needs this at run time
from rollbook.model.configs import BETA, GRAY_NAME_REGEX, TAG_PREFIX, ConfigKey, compute_md5, make_config_key
from rollbook.model.configs import FORMAL as FORMAL  # noqa: PLC0414  # part of the stored form
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook_common.rollouts.settings import SOURCE_PREFIX
from rollbook_registry.storage.core.record_kind import RecordKind

PROPOSAL: Final = "proposal"

MAX_PLAIN_TEXT: Final = 64 * 1024
"""Content above this many bytes is stored compressed, as is content that JSON escaping would inflate."""

SMALL_TEXT: Final = 256
"""Diffs of up to this many bytes are compressed with a small window."""
LARGE_TEXT: Final = 256 * 1024
"""Larger diffs use a faster compression level, because they are compressed on the event loop."""
TINY_TEXT: Final = 64
"""Diffs of up to this many bytes are stored without compression."""

_GRAY_NAME: Final = re.compile(GRAY_NAME_REGEX)
_MAX_VERSION_DIGITS: Final = 15


class VersionKey(NamedTuple):
    """Identifies a configuration's regular version, or a gray release (``beta`` or ``tag_NAME``)."""

    config: ConfigKey
    gray: str = FORMAL


class HistoryKey(NamedTuple):
    config: ConfigKey
    gray: str
    version: int


class GrayRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """Selects the clients of a gray release, by IP address, by tag, or by client ID.

    ``is_staged`` is true if the release is a step of a rollout that the CLI runs.
    """

    ips: tuple[str, ...] = ()
    tag: str = ""
    clients: tuple[str, ...] = ()
    is_staged: bool = False

    @property
    def targets(self) -> tuple[str, ...]:
        """The addresses, followed by the client IDs."""
        return self.ips + self.clients

    @functools.cached_property
    def _target_set(self) -> frozenset[str]:
        return frozenset(self.targets)

    def has_target(self, ip: str, client_id: str) -> bool:
        """Check in constant time, because a rollout checks every one of thousands of clients in each poll."""
        return ip in self._target_set or client_id in self._target_set


class Annotation(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The reason for a change.

    ``version`` is the version that the annotation was written for. A stored record can contain a copy of the
    annotation of a previous version, which is ignored.

    Attributes:
        proposed_by: The author of the proposal that was published as this version.
        base_version: The number of the regular version that this gray release or proposal is based on.
        is_fix: Whether a rollout of this version began while most clients were failing.
    """

    version: int
    note: str = ""
    restored_version: int = 0
    proposed_by: str = ""
    base_version: int | None = None
    is_fix: bool = False


class ConfigRecord(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The metadata of one version.

    Attributes:
        version: The version number. It increases with every change, even across a deletion.
        md5: The MD5 hash of the content in lowercase hex, or empty if the configuration was deleted.
        size: The size of the content in bytes.
        encrypted_data_key: The data key supplied by clients that encrypt the content themselves.
        source: The object that manages the configuration, such as ``configmap shop/orders``. If this is set,
            writes that have no source are rejected.
        created_at: The time of creation, in Unix seconds.
        changed_at: The time of the last change, in Unix seconds.
        rule: The rule that selects clients. Only gray releases have one.
        rollout: The unfinished rollout of the ConfigMap that manages a regular version. This is the only
            field that changes without a new version. For a new key, it is stored in a tombstone.
    """

    version: int
    md5: str = ""
    size: int = 0
    type: str = "text"
    description: str = ""
    tags: tuple[str, ...] = ()
    app: str = ""
    use: str = ""
    effect: str = ""
    schema: str = ""
    encrypted_data_key: str = ""
    source: str = ""
    created_at: float = 0.0
    created_by: str = ""
    created_ip: str = ""
    changed_at: float = 0.0
    changed_by: str = ""
    changed_ip: str = ""
    rule: GrayRule | None = None
    annotation: Annotation | None = None
    rollout: RolloutStatus | None = None

    @property
    def note(self) -> str:
        """The author's description of the change."""
        return self.annotation.note if self.annotation and self.annotation.version == self.version else ""

    @property
    def restored_version(self) -> int:
        """The version that a rollback restored, or 0 if this version is not a rollback."""
        annotation = self.annotation
        return annotation.restored_version if annotation and annotation.version == self.version else 0

    @property
    def proposed_by(self) -> str:
        """The author of the proposal that this version came from, if any."""
        annotation = self.annotation
        return annotation.proposed_by if annotation and annotation.version == self.version else ""

    @property
    def base_version(self) -> int | None:
        """The stored base of a gray release or proposal, if there is one. See `find_base_version`."""
        annotation = self.annotation
        return annotation.base_version if annotation and annotation.version == self.version else None

    @property
    def is_fix(self) -> bool:
        return (
            self.annotation is not None and self.annotation.version == self.version and self.annotation.is_fix
        )

    @property
    def is_staged(self) -> bool:
        """Whether this is the gray release of a rollout, rather than one that a person has started."""
        return self.rule is not None and (self.rule.is_staged or self.source.startswith(SOURCE_PREFIX))

    @property
    def is_deleted(self) -> bool:
        return not self.md5


class ConfigText(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """The content of a version, either as plain ``text`` or ``packed`` with zlib."""

    text: str = ""
    packed: bytes = b""

    @functools.cached_property
    def content(self) -> bytes:
        """The content as bytes. Raises `Problem` if the compressed data is corrupted."""
        return _copy_exactly(_decompress(self.packed) if self.packed else self.text.encode())

    @functools.cached_property
    def md5(self) -> str:
        return compute_md5(self.content)

    def __repr__(self) -> str:
        return "ConfigText()"  # content may be secret

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return []


class HistoryRecord(ConfigRecord, frozen=True, kw_only=True):
    """An earlier version, stored as a diff against the version that replaced it.

    A deletion counts as a version with empty content.

    Attributes:
        replaced_at: The time at which the version was replaced, in Unix seconds.
        prefix: The number of leading bytes that this version shares with the next.
        suffix: The number of trailing bytes that this version shares with the next.
        middle: This version's bytes between the prefix and the suffix, compressed with zlib.
    """

    replaced_at: float = 0.0
    prefix: int = 0
    suffix: int = 0
    middle: bytes = b""

    def __repr__(self) -> str:
        return f"HistoryRecord(version={self.version})"  # content may be secret

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [("version", self.version)]


class ConfigChange(NamedTuple):
    key: VersionKey
    record: ConfigRecord | None


class ConfigTextChange(NamedTuple):
    key: VersionKey
    text: ConfigText | None


class ConfigHistoryChange(NamedTuple):
    key: HistoryKey
    entry: HistoryRecord | None


# --- content ---------------------------------------------------------------------------------------------


def pack_content(content: bytes) -> ConfigText:
    """Choose a stored form that is at most a third larger than the content, apart from a few bytes."""
    text = ConfigText(text=content.decode()) if len(content) <= MAX_PLAIN_TEXT else None
    if text is None or len(msgspec.json.encode(text)) > len(content) * 4 // 3 + TINY_TEXT:
        text = ConfigText(packed=zlib.compress(content, 1))
    # Fill the cached properties, so that the content does not have to be decoded again.
    text.__dict__.update(content=_copy_exactly(content), md5=compute_md5(content))
    return text


def _copy_exactly(data: bytes) -> bytes:
    """Move long-lived bytes into an allocation of their exact size.

    Encoders and zlib allocate a generous buffer and then shrink it. The gap that this leaves is too small for
    the next buffer, so keeping their results would more than double the memory used by content with emoji.
    """
    return memoryview(data).tobytes()


def _decompress(data: bytes) -> bytes:
    # Limit the output size to guard against decompression bombs.
    decompressor = zlib.decompressobj()
    try:
        content = decompressor.decompress(data, MAX_CONFIG_BYTES + 1)
    except zlib.error as error:
        raise Problem("bad_value", f"the compressed content is corrupted ({error})") from None
    if len(content) > MAX_CONFIG_BYTES or not decompressor.eof:
        raise Problem("bad_value", f"the compressed content is truncated or exceeds {MAX_CONFIG_BYTES} bytes")
    return content


def make_history_record(
    record: ConfigRecord, content: bytes, *, newer: bytes, replaced_at: float
) -> HistoryRecord:
    """Build the history entry for a replaced version, as a diff against the ``newer`` content."""
    prefix = _count_common_prefix(content, newer)
    suffix = _count_common_suffix(content, newer, min(len(content), len(newer)) - prefix)
    fields: dict[str, Any] = msgspec.structs.asdict(record) | {"rollout": None}
    return HistoryRecord(
        **fields,
        replaced_at=replaced_at,
        prefix=prefix,
        suffix=suffix,
        middle=_copy_exactly(_compress(content[prefix : len(content) - suffix])),
    )


def restore_content(entry: HistoryRecord, newer: bytes) -> bytes:
    """Reconstruct the content of an earlier version from the content of the version that replaced it."""
    if entry.prefix + entry.suffix > len(newer):
        raise Problem("bad_value", f"the diff for version {entry.version} does not apply to the next version")
    return newer[: entry.prefix] + _decompress(entry.middle) + newer[len(newer) - entry.suffix :]


def _count_common_prefix(one: bytes, other: bytes) -> int:
    """Return the length of the common prefix. A binary search over slices keeps the comparisons in C."""
    same, end = 0, min(len(one), len(other))
    while same < end:
        middle = (same + end + 1) // 2
        if one[same:middle] == other[same:middle]:
            same = middle
        else:
            end = middle - 1
    return same


def _count_common_suffix(one: bytes, other: bytes, limit: int) -> int:
    """Return the length of the common suffix, up to ``limit``."""
    one, other = one[len(one) - limit :], other[len(other) - limit :]
    start = same = 0
    # Most edits are short, so the suffix probably starts early. Search from the front in doubling steps.
    while one[same:] != other[same:]:
        start, same = same + 1, min(2 * same + 1, limit)
    while start < same:
        middle = (start + same) // 2
        if one[middle:same] == other[middle:same]:
            same = middle
        else:
            start = middle + 1
    return limit - same


def _compress(data: bytes) -> bytes:
    if len(data) > SMALL_TEXT:
        return zlib.compress(data, 6 if len(data) <= LARGE_TEXT else 4)
    if len(data) <= TINY_TEXT:
        # Compression would gain nothing, so build a zlib stream with one stored block (RFC 1950 and 1951).
        size = len(data).to_bytes(2, "little")
        inverted = (len(data) ^ 0xFFFF).to_bytes(2, "little")
        return b"\x78\x01\x01" + size + inverted + data + zlib.adler32(data).to_bytes(4, "big")
    # Use the smallest window. For a small diff, allocating the default window costs more than compressing.
    compressor = zlib.compressobj(6, zlib.DEFLATED, 9, 1)
    return compressor.compress(data) + compressor.flush()


# --- keys and checks -------------------------------------------------------------------------------------


def check_gray_name(value: str, field: str = "gray") -> str:
    if value != FORMAL and not _GRAY_NAME.fullmatch(value):
        raise bad_value(field, value, f"{FORMAL}, {BETA}, or {TAG_PREFIX}NAME")
    return value


def _parse_version_key(parts: list[str]) -> VersionKey:
    namespace, group, data_id, gray = parts[:4]
    key = make_config_key(data_id, namespace=namespace, group=group)
    return VersionKey(key, gray if gray == PROPOSAL else check_gray_name(gray))


def _parse_history_key(parts: list[str]) -> HistoryKey:
    number = parts[4]
    if not (number.isascii() and number.isdigit() and len(number) == _MAX_VERSION_DIGITS):
        raise bad_value("version", number, f"a number with exactly {_MAX_VERSION_DIGITS} digits")
    return HistoryKey(*_parse_version_key(parts), int(number))


def _format_version_key(key: VersionKey) -> str:
    return f"{key.config}/{key.gray}"


def _format_history_key(key: HistoryKey) -> str:
    # Pad with zeros so that the keys sort in version order.
    return f"{key.config}/{key.gray}/{key.version:0{_MAX_VERSION_DIGITS}}"


def _check_record(key: VersionKey, record: ConfigRecord) -> None:
    if not 0 < record.version < 10**_MAX_VERSION_DIGITS:
        raise bad_value("version", record.version, "a positive integer")
    if (key.gray in {FORMAL, PROPOSAL}) != (record.rule is None) and not record.is_deleted:
        raise Problem("bad_value", "a gray release must have a rule, and the regular version must not")
    check_encrypted_data_key(record.encrypted_data_key)


def _check_history_record(key: HistoryKey, entry: HistoryRecord) -> None:
    if entry.version != key.version:
        raise bad_value("version", entry.version, f"{key.version}, the version in the key")
    if entry.prefix < 0 or entry.suffix < 0:
        raise bad_value("prefix", entry.prefix, "a non-negative number of bytes, for both prefix and suffix")


CONFIGS: Final = RecordKind(
    name="config",
    key_format="NAMESPACE/GROUP/DATAID/VERSION",
    change=ConfigChange,
    model=ConfigRecord,
    format_key=_format_version_key,
    parse_key=_parse_version_key,
    check_stored=_check_record,
    is_read_back=False,
)
CONFIG_TEXTS: Final = RecordKind(
    name="config-text",
    key_format="NAMESPACE/GROUP/DATAID/VERSION",
    change=ConfigTextChange,
    model=ConfigText,
    format_key=_format_version_key,
    parse_key=_parse_version_key,
    check_stored=lambda _, text: text.content,
    is_secret=True,
    is_read_back=False,
)
CONFIG_HISTORY: Final = RecordKind(
    name="config-history",
    key_format="NAMESPACE/GROUP/DATAID/VERSION/NUMBER",
    change=ConfigHistoryChange,
    model=HistoryRecord,
    format_key=_format_history_key,
    parse_key=_parse_history_key,
    check_stored=_check_history_record,
    is_secret=True,
    is_read_back=False,
)


def find_unreadable_configs(unreadable_keys: Iterable[str], kind: str = CONFIGS.name) -> frozenset[ConfigKey]:
    """Return the configurations whose record of a kind is corrupted or was written by a newer version."""
    found = set()
    for key in unreadable_keys:
        name, *parts = key.split("/")
        if name == kind and parts[3:] != [PROPOSAL]:
            with contextlib.suppress(Problem, ValueError):
                found.add(_parse_version_key(parts).config)
    return frozenset(found)

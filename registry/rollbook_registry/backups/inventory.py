"""Finds out whether a set of records would make a working registry, without holding their values.

Exports, imports, and backups all use this, so that they agree on what is damaged and what is missing.
"""

import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from rollbook.model.configs import BETA
from rollbook_registry.auth.core.user_records import SigningKeyChange
from rollbook_registry.configs.core.records import (
    CONFIG_HISTORY,
    CONFIG_TEXTS,
    CONFIGS,
    FORMAL,
    ConfigChange,
    ConfigTextChange,
)
from rollbook_registry.naming.model.record_kinds import OVERRIDES, PERSISTENT_INSTANCES
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.core.record_kind import UnreadableReason
from rollbook_registry.storage.generated_records import is_generated
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.storage.unfinished_imports import is_import_marker

MAX_LISTED: Final = 10
MIN_LOST_OF_KIND: Final = 3
"""The fewest missing records of one kind that can indicate a loss. Deleting the only role is normal."""

_UNKNOWN_HASH: Final = "unknown"
"""Stands for the hash of content that a newer version wrote, which this version cannot check."""


class _Lineage(NamedTuple):
    created_at: float
    version: int


class Inventory:
    """A summary of the records that have been added, in any order.

    Attributes:
        is_unused: Whether all of the records were generated automatically.
        has_readable: Whether this version can parse at least one record.
        has_unfinished_import: Whether the records include the marker of an unfinished import.
        unreadable: The records that this version cannot parse.
        staged_releases: The keys of the gray releases that belong to a rollout.
        installation: The ID of the installation that the records come from, if it is known.
    """

    def __init__(self) -> None:
        self.installation = ""
        self.is_unused = True
        self.has_readable = False
        self.has_unfinished_import = False
        self.unreadable: list[UnreadableRecord] = []
        self.staged_releases: list[str] = []
        # These are keyed by the part of the key that a version's metadata and content have in common.
        self._expected_hashes: dict[str, str] = {}
        self._content_hashes: dict[str, str] = {}
        self._lineages: dict[str, _Lineage] = {}
        self._lasting_keys: set[str] = set()
        self._signing_key = b""

    def add_record(self, key: str, value: bytes) -> None:
        if is_import_marker(key):
            self.has_unfinished_import = True
            return
        kind, _, name = key.partition("/")
        name = sys.intern(name)
        if not is_generated(key):
            self.is_unused = False
            if _is_lasting(kind, name):
                self._lasting_keys.add(sys.intern(key))
        found = RECORD_CODEC.decode_record(KeyChange(key, value))
        if isinstance(found, UnreadableRecord):
            self.unreadable.append(found)
            if kind == CONFIG_TEXTS.name and found.reason is UnreadableReason.FUTURE:
                self._content_hashes[name] = _UNKNOWN_HASH
            return
        self.has_readable = True
        if isinstance(found, ConfigChange) and found.record is not None and not found.record.is_deleted:
            self._expected_hashes[name] = sys.intern(found.record.md5)
            self._lineages[name] = _Lineage(found.record.created_at, found.record.version)
            if found.record.is_staged and name.endswith(f"/{BETA}"):
                self.staged_releases.append(key)
        elif isinstance(found, ConfigTextChange) and found.text is not None:
            self._content_hashes[name] = sys.intern(found.text.md5)
        elif isinstance(found, SigningKeyChange):
            self._signing_key = digest_value(value)

    @property
    def lasting_count(self) -> int:
        return len(self._lasting_keys)

    def list_missing_counterparts(self) -> list[str]:
        """Return the key of the missing record for each version that has only metadata or only content."""
        metadata, content = self._expected_hashes.keys(), self._content_hashes.keys()
        return [
            *(f"{CONFIG_TEXTS.name}/{name}" for name in metadata - content),
            *(f"{CONFIGS.name}/{name}" for name in content - metadata),
        ]

    def describe_damaged_configs(self) -> list[str]:
        """Name each configuration that a registry could not serve. Content without metadata is harmless."""
        damaged = [
            f"{record.key}: the record is corrupted"
            for record in self.unreadable
            if record.reason is UnreadableReason.BAD_VALUE and record.key.startswith(f"{CONFIGS.name}/")
        ]
        for name, expected in self._expected_hashes.items():
            found = self._content_hashes.get(name)
            if found not in {expected, _UNKNOWN_HASH}:
                fault = "is missing or corrupted" if found is None else "does not match its MD5 hash"
                damaged.append(f"{CONFIGS.name}/{name}: its content, {CONFIG_TEXTS.name}/{name}, {fault}")
        return sorted(damaged)

    def find_suspicious_loss(self, earlier: Inventory) -> list[str]:
        """Return the records that have disappeared, unless ordinary deletions are the likely cause.

        A store that was lost does not stay empty, because the operator, the bridge, and applications write
        their records again. Each kind of record is therefore also judged separately.
        """
        lost: dict[str, list[str]] = defaultdict(list)
        for key in sorted(earlier._lasting_keys):
            if not self._has_kept(key, earlier):
                lost[key.partition("/")[0]].append(key)
        before = earlier._count_kinds()
        # Persistent instances come and go with their addresses, so only a drop in their number counts.
        instances = PERSISTENT_INSTANCES.name
        del lost[instances][max(0, before[instances] - self._count_kinds()[instances]) :]
        keys = [key for some in lost.values() for key in some]

        # A store never replaces its signing key, so a different key means a different store.
        if earlier._signing_key and earlier._signing_key != self._signing_key:
            return keys
        if 2 * len(keys) > earlier.lasting_count:
            return keys
        for kind, some in lost.items():
            is_significant = kind == CONFIG_TEXTS.name or (
                kind != instances and len(some) >= MIN_LOST_OF_KIND
            )
            if is_significant and 2 * len(some) > before[kind]:
                return keys
        return []

    def is_same_store(self, earlier: Inventory, installations: Sequence[str]) -> bool:
        """Return whether an earlier export provably came from this store, which has the given IDs."""
        if earlier._signing_key:
            return earlier._signing_key == self._signing_key
        return earlier.installation in installations

    def _count_kinds(self) -> Counter[str]:
        return Counter(key.partition("/")[0] for key in self._lasting_keys)

    def _has_kept(self, key: str, earlier: Inventory) -> bool:
        if key not in self._lasting_keys:
            return False
        name = key.removeprefix(f"{CONFIG_TEXTS.name}/")
        old, new = earlier._lineages.get(name), self._lineages.get(name)
        if old is None or new is None:
            return True
        # Version numbers keep increasing across a deletion, but they start again in a new store.
        return new.created_at == old.created_at or new.version > old.version


def _is_lasting(kind: str, name: str) -> bool:
    """Return whether a record is long-lived.

    A configuration is represented by its content, because its metadata remains as a tombstone after deletion.
    """
    if kind == CONFIG_TEXTS.name:
        return name.endswith(f"/{FORMAL}")
    return kind not in {CONFIGS.name, CONFIG_HISTORY.name, OVERRIDES.name}


def find_prefix_extension(key: str) -> str:
    """If a key belongs to an installation with a longer etcd prefix, return the extra part of the prefix."""
    parts = key.split("/")
    for start in range(len(parts)):
        found = RECORD_CODEC.decode_record(KeyChange("/".join(parts[start:]), None))
        if not isinstance(found, UnreadableRecord):
            return "".join(f"{part}/" for part in parts[:start])
    return ""


def format_list(items: Sequence[str]) -> str:
    """Format items as indented lines, for the end of an error message."""
    lines = list(items[:MAX_LISTED])
    if len(items) > MAX_LISTED:
        lines.append(f"and {len(items) - MAX_LISTED} more")
    return "".join(f"\n  {line}" for line in lines)

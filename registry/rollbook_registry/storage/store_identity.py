"""Tells this installation's store from an empty store and from the store of another installation.

A registry gives its store a random *installation ID* as soon as the store contains user data. The ID is also
saved in every backup and in the data directory. These copies are the *evidence* that a store is compared
with, by both the registry and ``rollbook-records``.

A store lists its own ID first, followed by the IDs that an administrator has accepted for it, for example by
restoring a backup. A store that has user data but no ID was written by an earlier version or restored from
one of its backups, so it matches all evidence.
"""

from __future__ import annotations

import asyncio
import secrets
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.generated_records import IDENTITY_KEY, is_generated

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from rollbook_registry.storage.core.codec import UnreadableRecord
    from rollbook_registry.storage.core.interface import RecordStore

EVIDENCE_FILE: Final = "installation"
MAX_INSTALLATIONS: Final = 64
_MAX_WRITE_ATTEMPTS: Final = 5


class _IdentityRecord(msgspec.Struct):
    installations: tuple[str, ...] = ()


class Evidence(NamedTuple):
    """Proof that this installation has had user data.

    Attributes:
        installation: Its ID, or an empty string if the evidence is a backup from an earlier version.
        source: Where the evidence was found, for messages.
    """

    installation: str
    source: str


def find_mismatch(
    installations: Sequence[str], evidence: Evidence | None, *, has_user_data: bool
) -> OutOfService | None:
    """Return the reason why a store with these IDs is not the one that the evidence describes."""
    if evidence is None:
        return None
    if not installations:
        return None if has_user_data else OutOfService.EMPTY_STORE
    if evidence.installation and evidence.installation not in installations:
        return OutOfService.WRONG_STORE
    return None


def decode_installations(value: bytes | None) -> tuple[str, ...]:
    try:
        return msgspec.json.decode(value or b"{}", type=_IdentityRecord).installations
    except (msgspec.MsgspecError, UnicodeError):
        return ()  # The registry replaces a corrupted record with the ID from its evidence.


async def read_installations(store: RecordStore) -> tuple[str, ...]:
    return decode_installations(await store.read_value(IDENTITY_KEY))


async def add_installations(store: RecordStore, wanted: Iterable[str]) -> None:
    """Make a store match these IDs. A store that would still have no ID receives a new one."""
    wanted = list(filter(None, wanted))
    for _ in range(_MAX_WRITE_ATTEMPTS):
        stored = await store.read_value(IDENTITY_KEY)
        known = decode_installations(stored)
        if known and set(wanted) <= set(known):
            return None
        own, *accepted = dict.fromkeys((*known, *wanted) or [secrets.token_hex(8)])
        value = msgspec.json.encode(_IdentityRecord((own, *accepted[-MAX_INSTALLATIONS:])))
        try:
            return await store.write_batch([KeyChange(IDENTITY_KEY, value)], expect={IDENTITY_KEY: stored})
        except Problem as problem:
            if problem.code != "conflict":
                raise
    raise Problem("conflict", "the identity of the store was modified concurrently; try again")


def read_directory_evidence(data_dir: Path) -> Evidence | None:
    path = data_dir / EVIDENCE_FILE
    try:
        installation = path.read_text(encoding="ascii", errors="replace").strip()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return Evidence(installation, str(path)) if installation else None


def write_directory_evidence(data_dir: Path, installation: str) -> None:
    ReplaceableFile(data_dir / EVIDENCE_FILE).save_bytes(f"{installation}\n".encode())


class IdentityTracker:
    """Follows the identity of the store in a running registry.

    Attributes:
        has_user_data: Whether the registry has ever received a record that it did not generate.
        changed: Set whenever one of the other attributes changes.
    """

    def __init__(self) -> None:
        self.installations: tuple[str, ...] = ()
        self.has_user_data = False
        self.changed = asyncio.Event()

    def note_changes(self, changes: Sequence[KeyChange], unreadable: Sequence[UnreadableRecord]) -> None:
        for key, value in changes:
            if key == IDENTITY_KEY:
                self.installations = decode_installations(value)
                self.changed.set()
        if not self.has_user_data:
            # Unreadable records may belong to an installation with a longer etcd prefix.
            written = {key for key, value in changes if value is not None and not is_generated(key)}
            if written.difference(record.key for record in unreadable):
                self.has_user_data = True
                self.changed.set()

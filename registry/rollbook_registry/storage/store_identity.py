"""Distinguishes this installation's store from an empty store or the store of another installation.

As soon as a store contains user data, the registry assigns it a random *installation ID*. The ID is also
saved in every backup and in the data directory. These copies are called *evidence*, and both the registry and
``rollbook-records`` check the store against them.

A store lists its own ID first, followed by any IDs that an administrator has accepted for it, for example by
restoring a backup. An existing store or backup can have user data but no ID. Such a store matches all
evidence.

After a move, the old store and the new store have the same ID. To tell them apart, each store also records
when it received its records.
"""

import asyncio
import secrets
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from rollbook.errors import Problem
from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.interface import KeyChange, RecordStore
from rollbook_registry.storage.generated_records import IDENTITY_KEY, is_generated
from rollbook_registry.storage.move_state import describe_etcd
from rollbook_registry.storage.settings import StorageSettings

EVIDENCE_FILE: Final = "installation"
MAX_INSTALLATIONS: Final = 64
_MAX_WRITE_ATTEMPTS: Final = 5
_MAX_FIRST_WRITE_DELAY: Final = 1.0


class StoreIdentity(msgspec.Struct, frozen=True):
    """The value of the record. ``placed_at`` is the Unix time of the latest move, restore, or acceptance."""

    installations: tuple[str, ...] = ()
    placed_at: float = 0.0

    @property
    def own_id(self) -> str:
        return self.installations[0] if self.installations else ""


class Evidence(msgspec.Struct, frozen=True, omit_defaults=True):
    """Proof that this installation has had user data.

    Attributes:
        installation: Its ID, or an empty string if the evidence is a backup without an ID.
        source: Where the evidence was found, for messages.
        location: The store that the registry last used, if the evidence comes from its data directory.
        placed_at: The `StoreIdentity.placed_at` of that store.
    """

    installation: str
    source: str = ""
    location: str = ""
    placed_at: float = 0.0


def find_mismatch(
    identity: StoreIdentity, evidence: Evidence | None, *, location: str, has_user_data: bool
) -> OutOfService | None:
    """Return the reason why the store at ``location`` is not the one that the evidence describes."""
    if evidence is None:
        return None
    if not identity.installations:
        return None if has_user_data else OutOfService.EMPTY_STORE
    if evidence.installation and evidence.installation not in identity.installations:
        return OutOfService.WRONG_STORE
    # An older store is accepted at the same location, because someone must have restored a snapshot there on
    # purpose.
    if location != evidence.location and identity.placed_at < evidence.placed_at:
        return OutOfService.FORMER_STORE
    return None


def decode_identity(value: bytes | None) -> StoreIdentity:
    try:
        return msgspec.json.decode(value or b"{}", type=StoreIdentity)
    except msgspec.MsgspecError, UnicodeError:
        return StoreIdentity()  # The registry replaces a corrupted record with the ID from its evidence.


async def read_identity(store: RecordStore) -> StoreIdentity:
    return decode_identity(await store.read_value(IDENTITY_KEY))


async def add_installations(store: RecordStore, wanted: Iterable[str]) -> None:
    """Add accepted IDs to a store's identity and update ``placed_at``. Generate an ID if there is none."""
    wanted = list(filter(None, wanted))
    for _ in range(_MAX_WRITE_ATTEMPTS):
        stored = await store.read_value(IDENTITY_KEY)
        own, *accepted = dict.fromkeys(
            (*decode_identity(stored).installations, *wanted) or [secrets.token_hex(8)]
        )
        value = msgspec.json.encode(StoreIdentity((own, *accepted[-MAX_INSTALLATIONS:]), time.time()))
        try:
            return await store.write_batch([KeyChange(IDENTITY_KEY, value)], expect={IDENTITY_KEY: stored})
        except Problem as problem:
            if problem.code != "conflict":
                raise
    raise Problem("conflict", "the identity of the store was modified concurrently; try again")


def locate_store(settings: StorageSettings, *, is_etcd: bool) -> str:
    return describe_etcd(settings.etcd_endpoints, settings.etcd_prefix) if is_etcd else "SQLite"


def read_directory_evidence(data_dir: Path) -> Evidence | None:
    path = data_dir / EVIDENCE_FILE
    try:
        return msgspec.structs.replace(
            msgspec.json.decode(path.read_bytes(), type=Evidence), source=str(path)
        )
    except FileNotFoundError, NotADirectoryError:
        return None
    except msgspec.MsgspecError, UnicodeError:
        return Evidence("", str(path))  # A corrupted file still shows that there was user data.


def write_directory_evidence(data_dir: Path, evidence: Evidence) -> None:
    ReplaceableFile(data_dir / EVIDENCE_FILE).save_bytes(msgspec.json.encode(evidence) + b"\n")


class IdentityTracker:
    """Follows the identity of the store in a running registry.

    Attributes:
        has_user_data: Whether the registry has ever received a record that it did not generate.
        changed: Set whenever ``current`` or ``has_user_data`` changes.
        is_pending: Whether the first user data has arrived, and the registry has yet to record an ID.
    """

    def __init__(self) -> None:
        self.current = StoreIdentity()
        self.has_user_data = False
        self.changed = asyncio.Event()
        self._handled = asyncio.Event()
        self._has_handler = False
        self.is_pending = False

    def mark_handled(self) -> None:
        self._has_handler, self.is_pending = True, False
        self._handled.set()

    async def wait_until_handled(self) -> None:
        """Delay the response to the first write until the ID is saved, so that its loss is detectable."""
        await wait_for_event(self._handled, _MAX_FIRST_WRITE_DELAY)

    def note_changes(self, changes: Sequence[KeyChange], unreadable: Sequence[UnreadableRecord]) -> None:
        for key, value in changes:
            if key == IDENTITY_KEY:
                self.current = decode_identity(value)
                self.changed.set()
        if not self.has_user_data:
            # Do not count unreadable records as user data. They may belong to another installation whose etcd
            # prefix starts with this one.
            written = {key for key, value in changes if value is not None and not is_generated(key)}
            if written.difference(record.key for record in unreadable):
                self.has_user_data = True
                self.is_pending = self._has_handler
                self._handled.clear()
                self.changed.set()

"""Encrypts values on their way from the codec to a store, and decrypts them on their way back.

The store itself names the key that all writers use, in its state record. The first key of a keys file takes
over only when it is the first key of every replica, so no replica receives a value that it cannot decrypt,
and replicas with different files do not compete. Existing records keep their key until they are written
again or `rollbook-records reencrypt` rewrites them.
"""

import asyncio
import contextlib
import sys
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook_common.api.encryption import HISTORY_ERASED, HISTORY_PENDING, NO_KEY, EncryptionStatus
from rollbook_registry.storage.core.codec import EncodedRecord
from rollbook_registry.storage.core.encryption import (
    KEYS_FLAG,
    NO_KEYS,
    RESERVED_KEYS,
    STATE_KEY,
    EncryptionState,
    KeyRing,
    parse_keys_file,
    read_key_id,
)
from rollbook_registry.storage.core.interface import KeyChange, RecordStore, StoreState
from rollbook_registry.storage.disk_space import MOVE_LEFTOVER_PATTERNS
from rollbook_registry.storage.etcd.core.copy_names import ETCD_COPY_FILE
from rollbook_registry.storage.generated_records import IDENTITY_KEY
from rollbook_registry.storage.sqlite.store import RECORDS_FILE

log = structlog.get_logger("rollbook.registry")

MAX_KEYS_FILE_BYTES: Final = 64 * 1024
AGREEMENT_CHECK_INTERVAL: Final = 0.5

_LEFTOVER_PATTERNS: Final = (*MOVE_LEFTOVER_PATTERNS, "*.db.damaged-*", "*.db.incoming")
_STALE_COPY_ADVICE: Final = (
    "Only the local copy of etcd has been read. If you removed the key after a rotation and etcd still "
    f"contains the records, delete {ETCD_COPY_FILE} from the data directory instead"
)


def read_keys_file(path: Path | None) -> KeyRing:
    if path is None:
        return NO_KEYS
    accepted = "a file with one key per line, each as printed by `openssl rand -base64 32`"
    try:
        with path.open("rb") as file:
            data = file.read(MAX_KEYS_FILE_BYTES + 1)
        if len(data) <= MAX_KEYS_FILE_BYTES:
            return parse_keys_file(data)
        reason = f"the file is larger than {MAX_KEYS_FILE_BYTES} bytes"
    except OSError as error:
        reason = error.strerror or str(error)
    except ValueError as error:
        reason = str(error)
    text = f"cannot use {KEYS_FLAG} {path} ({reason}): must be {accepted}"
    raise Problem("bad_value", text, field=KEYS_FLAG, accepted=accepted)


def find_leftover_files(directory: Path, *, is_etcd: bool) -> list[str]:
    """Return the names of the old databases and exports, which nothing rewrites.

    They include the files that moves and repairs have set aside, and the database of the unused store.
    """
    unused = RECORDS_FILE if is_etcd else ETCD_COPY_FILE
    patterns = (*_LEFTOVER_PATTERNS, unused, f"{unused}.new")
    return sorted(path.name for pattern in patterns for path in directory.glob(pattern))


class _EncryptedChange(KeyChange):
    """A change that carries its plaintext, so that it does not have to be decrypted after the commit."""

    plain: KeyChange


class EncryptedStore(RecordStore):
    """A view of the ``inner`` store in which all values are plaintext and `RESERVED_KEYS` do not exist.

    It is used without keys too, because a process that lacks a key must stop rather than skip records. From
    the first value that it cannot decrypt, the sink receives nothing and all writes fail. The exception is a
    value that is replaced before `open_store` returns, because a stale local copy of etcd can contain values
    whose key has since been retired.

    Attributes:
        key_ids: The key of each record that the sink has received. It stays empty if there are no keys.
    """

    def __init__(self, inner: RecordStore, keys: KeyRing) -> None:
        super().__init__()
        self.inner = inner
        self.needs_confirmation = inner.needs_confirmation
        self.keys = keys
        self.key_ids: dict[str, str] = {}
        self._list_peer_keys: Callable[[], Sequence[str | None]] = tuple
        self.encryption: EncryptionState | None = None
        self._stored_state: bytes | None = None
        self._counts: defaultdict[str, int] = defaultdict(int)
        self._errors: dict[str, Problem] = {}
        self._is_open = False
        self._changed = asyncio.Event()
        inner.on_outdated = lambda keys: self.on_outdated([k for k in keys if k not in RESERVED_KEYS])
        inner.on_reloaded = self._announce_reloaded

    def use_peers(self, list_peer_keys: Callable[[], Sequence[str | None]]) -> None:
        """Declare other writers. The function returns the first key of each, or ``None`` if it is unknown."""
        self._list_peer_keys = list_peer_keys

    @property
    def write_key(self) -> str:
        return NO_KEY if self.encryption is None else self.encryption.write_key

    def describe(self, leftover_files: list[str]) -> EncryptionStatus:
        records = {key_id: count for key_id, count in self._counts.items() if count}
        # Exclude the store's identity record, so that the counts match those of an export. If it is the only
        # record that uses its key, keep counting it to show that the key is still needed.
        if records.get(identity_key := self.key_ids.get(IDENTITY_KEY, ""), 0) > 1:
            records[identity_key] -= 1
        return EncryptionStatus(
            keys=self.keys.ids,
            write_key=self.write_key,
            records=records,
            history=HISTORY_ERASED if self.encryption is None else self.encryption.history,
            leftover_files=leftover_files,
            has_outdated_copy=self.inner.has_outdated_copy,
        )

    # --- the state record ------------------------------------------------------------------------------

    async def follow_keys(self) -> None:
        """Switch to the first key once the replicas agree on it. Raise an error if a key is missing."""
        while True:
            self._changed.clear()
            self._check_usable()
            if self.write_key == self.keys.first_id:
                await self._changed.wait()
                continue
            try:
                await self.adopt_first_key()
            except Problem as problem:
                log.debug("encryption_key_not_changed", detail=problem.detail)
            await asyncio.sleep(AGREEMENT_CHECK_INTERVAL)

    async def adopt_first_key(self, *, is_writing: bool = False) -> None:
        """Make the first key the one that all writers use, provided that they all have it.

        The first record of a new installation cannot wait for replicas that have not started, and must not
        be plaintext. In an empty store, a write therefore needs only the known replicas to agree.
        """
        first, is_empty = self.keys.first_id, not self.key_ids and self.encryption is None
        allowed = {first, None} if is_writing and is_empty else {first}
        if self.write_key == first or self.state is not StoreState.CURRENT:
            return
        if allowed.issuperset(self._list_peer_keys()):
            state = EncryptionState(first, HISTORY_ERASED if is_empty else HISTORY_PENDING)
            if await self.write_state(state):
                log.info("encryption_key_changed", key=first)

    async def write_state(self, state: EncryptionState | None) -> bool:
        """Replace or delete the state record. Return ``False`` if someone else has changed it first."""
        changes = [KeyChange(STATE_KEY, None if state is None else msgspec.json.encode(state))]
        try:
            await self.inner.write_batch(changes, expect={STATE_KEY: self._stored_state})
        except Problem as problem:
            if problem.code != "conflict":
                raise
            await self.read_state()
            return False
        await self.read_state()
        return True

    async def read_state(self) -> None:
        self._set_state(await self.inner.read_value(STATE_KEY))

    def _set_state(self, value: bytes | None) -> None:
        try:
            state = None if value is None else msgspec.json.decode(value, type=EncryptionState)
        except msgspec.MsgspecError as error:
            raise Problem("store_unavailable", f"the record {STATE_KEY} is corrupted: {error}") from None
        if state is not None:
            self.keys.check_has_key(state.write_key, "the store")
        self.encryption, self._stored_state = state, value
        self._changed.set()

    def _check_usable(self) -> None:
        if self._errors:
            raise next(iter(self._errors.values())).with_traceback(None)

    # --- reading ---------------------------------------------------------------------------------------

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        if sink is not None:
            self._sink = sink
        await self.inner.open_store(None if sink is None else self._receive_changes)
        self._is_open = True
        try:
            self._check_usable()
            if sink is None and self.state is StoreState.CURRENT:
                await self.read_state()
        except Problem as problem:
            is_from_copy = self.inner.state is StoreState.LAST_KNOWN
            await self.close()
            if is_from_copy:
                raise Problem(problem.code, f"{problem.detail}. {_STALE_COPY_ADVICE}") from None
            raise

    def _receive_changes(self, changes: Sequence[KeyChange]) -> None:
        errors = self._errors
        plain: list[KeyChange] = []
        if errors and self._is_open:
            return
        for change in changes:
            if errors:
                errors.pop(change.key, None)
            try:
                if type(change) is EncodedRecord and not self.keys.ids:
                    plain.append(change)  # This process has just written it in plaintext.
                elif change.key not in RESERVED_KEYS:
                    plain.append(self._decrypt_and_track(change))
                elif change.key == STATE_KEY:
                    self._set_state(change.value)
            except Problem as problem:
                errors[change.key] = problem.with_traceback(None)  # The traceback would retain the value.
        if errors and self._is_open:
            self._changed.set()
        else:
            self._sink(plain)

    def _announce_reloaded(self) -> None:
        if not self._errors:
            self._changed.set()
            self.on_reloaded()

    def _decrypt_and_track(self, change: KeyChange) -> KeyChange:
        key, value = change
        key_id = None
        if type(change) is _EncryptedChange:
            key_id, change = sys.intern(read_key_id(value)) if value else None, change.plain
        elif value:
            key_id, plain = self.keys.identify_and_decrypt(key, value)
            if plain is not value:
                change = KeyChange(key, plain)
        if self.keys.ids:
            if key in self.key_ids:
                self._counts[self.key_ids.pop(key)] -= 1
            if key_id is not None:
                self.key_ids[key] = key_id
                self._counts[key_id] += 1
        return change

    def _decrypt(self, change: KeyChange) -> KeyChange:
        value = change.value and self.keys.decrypt(change.key, change.value)
        return change if value is change.value else KeyChange(change.key, value)

    async def read_value(self, key: str) -> bytes | None:
        return self._decrypt(KeyChange(key, await self.inner.read_value(key))).value

    async def _read_snapshot(self) -> AsyncGenerator[list[KeyChange]]:
        async with contextlib.aclosing(self.inner.read_pages()) as pages:
            async for page in pages:
                yield [self._decrypt(record) for record in page if record.key not in RESERVED_KEYS]

    # --- writing ---------------------------------------------------------------------------------------

    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        self._check_usable()
        if not self.keys.ids:
            return await self.inner.write_batch(changes, expect=expect)
        await self.adopt_first_key(is_writing=True)
        wanted = dict(expect or {})
        stored = {
            key: value and self.keys.encrypt(key, value, self.key_ids.get(key, self.write_key))
            for key, value in wanted.items()
        }
        while True:
            try:
                return await self.inner.write_batch(list(map(self._encrypt, changes)), expect=stored)
            except Problem as problem:
                if problem.code != "conflict":
                    raise
                # It is no conflict if the expected records have only been rewritten with another key.
                tried, stored = stored, {key: await self.inner.read_value(key) for key in wanted}
                if stored == tried or dict(self._decrypt(KeyChange(*i)) for i in stored.items()) != wanted:
                    raise

    def _encrypt(self, change: KeyChange) -> KeyChange:
        if change.value is None:
            return change
        encrypted = _EncryptedChange(change.key, self.keys.encrypt(change.key, change.value, self.write_key))
        encrypted.plain = change
        return encrypted

    # --- the parts that do not involve values ------------------------------------------------------------

    @property
    def state(self) -> StoreState:
        return StoreState.UNKNOWN if self._errors else self.inner.state

    @property
    def is_behind(self) -> bool:
        return self.inner.is_behind

    async def wait_until_current(self) -> None:
        await self.inner.wait_until_current()

    async def confirm_current(self) -> None:
        await self.inner.confirm_current()
        self._check_usable()

    async def close(self) -> None:
        await self.inner.close()

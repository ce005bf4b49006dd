"""Connects the record store to the catalog.

Writes go to the store and never directly to the catalog. The store reports every commit, whichever replica
made it, and `RecordService` then applies it to the catalog and notifies listeners. This way, all replicas
apply the same changes in the same order.

The service also deletes the overrides of pods that are confirmed gone.
"""

from __future__ import annotations

import asyncio
import contextlib
from itertools import islice
from typing import TYPE_CHECKING, Final, TypeVar, cast

import structlog

from rollbook.errors import Problem
from rollbook_registry.naming.events import PodsEnded
from rollbook_registry.naming.record_kinds import OverrideChange, kind_of_change
from rollbook_registry.storage.core.codec import (
    UnreadableRecord,
    decode_record,
    decode_records,
    encode_record,
    encode_stored_record,
)
from rollbook_registry.storage.core.interface import MAX_CHANGES, KeyChange, StoreState
from rollbook_registry.storage.dry_run import end_dry_run

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.storage.core.interface import RecordStore
    from rollbook_registry.storage.core.record_kind import RecordChange

log = structlog.get_logger("rollbook.records")

ChangeT = TypeVar("ChangeT", bound="RecordChange")

MAX_UPDATE_ATTEMPTS: Final = 10

OVERRIDE_CLEANUP_RETRY_INTERVAL: Final = 10.0

CONFIRMATION_RETRY_INTERVAL: Final = 0.5


class RecordService:
    def __init__(
        self,
        registry: Registry,
        store: RecordStore,
        *,
        cleanup_retry_interval: float = OVERRIDE_CLEANUP_RETRY_INTERVAL,
    ) -> None:
        self._registry = registry
        self._store = store
        self._cleanup_retry_interval = cleanup_retry_interval
        self._override_cleanup: asyncio.Task[None] | None = None
        self._deferred_tasks: set[asyncio.Task[None]] = set()
        self._loaded = False
        self.unreadable_keys: set[str] = set()
        self.listeners: list[Callable[[Sequence[RecordChange]], None]] = []
        """Called with committed changes, after the catalog has applied them."""
        self.outdated_listeners: list[Callable[[Sequence[RecordChange]], None]] = []
        """Called with a deletion for each record that a reload is about to change. See `RecordStore`."""
        self.reload_listeners: list[Callable[[], None]] = []
        """Called when a reload is complete."""
        self.confirmation_listeners: list[Callable[[], None]] = []
        """Called when this replica is known to be current again, after `confirm_current` returned ``False``.
        """
        self._requested_confirmations = 0

    async def load_records(self) -> None:
        self._store.on_outdated = self._announce_outdated
        self._store.on_reloaded = self._announce_reloaded
        await self._store.open_store(self._apply_committed_changes)
        self._loaded = True
        # Hold back initial sync until the records are loaded. Otherwise, instance lists that lack their
        # persistent instances would be reported as settled.
        self._registry.initial_sync_conditions.append(lambda: self._store.state is not StoreState.UNKNOWN)
        self._registry.listeners[PodsEnded].append(self._on_pods_ended)
        self._start_override_cleanup()

    async def close(self) -> None:
        tasks = [task for task in (self._override_cleanup, *self._deferred_tasks) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._store.close()

    def _apply_committed_changes(self, changes: Sequence[KeyChange]) -> None:
        records, unreadable = decode_records(changes)
        self.unreadable_keys -= {change.key for change in changes}
        for record in unreadable:
            self.unreadable_keys.add(record.key)
            log.error("record_unreadable", key=record.key, fault=record.reason.value, detail=record.detail)
        in_catalog = [record for record in records if kind_of_change(record).in_catalog]
        if in_catalog:
            self._registry.apply(lambda c, now: c.apply_durable_records(in_catalog, now))
        if any(isinstance(record, OverrideChange) and record.ref.owner for record in records):
            self._start_override_cleanup()
        for listener in self.listeners:
            listener(records)

    def _announce_outdated(self, keys: Sequence[str]) -> None:
        records, _ = decode_records(KeyChange(key, None) for key in keys)
        for listener in self.outdated_listeners:
            listener(records)

    def _announce_reloaded(self) -> None:
        for listener in self.reload_listeners:
            listener()

    # --- reading and writing ---------------------------------------------------------------------------

    @property
    def store_state(self) -> StoreState:
        return self._store.state

    def check_records_known(self) -> None:
        """Raise 503 ``store_unavailable`` if no records have been loaded from the store or its local copy."""
        if self._store.state is StoreState.UNKNOWN:
            raise Problem(
                "store_unavailable",
                "durable records are not loaded yet: the store has been unavailable since the registry "
                "started",
            )

    @property
    def needs_confirmation(self) -> bool:
        """Whether callers need `confirm_current`. They do not with SQLite, which has only one writer."""
        return self._store.needs_confirmation

    async def confirm_current(self) -> bool:
        """Wait until this replica has every committed change. Return ``False`` on a store failure."""
        try:
            await self.require_current()
        except Problem:
            self.request_confirmation()
            return False
        return True

    async def require_current(self) -> None:
        """Like `confirm_current`, but raise 503 ``store_unavailable`` on failure. Used before writes."""
        self.check_records_known()
        await self._store.confirm_current()

    def request_confirmation(self) -> None:
        """Arrange to call `confirmation_listeners` once this replica has every change committed so far."""
        self._requested_confirmations += 1
        if self._requested_confirmations == 1:
            self._start_deferred_task(self._notify_when_confirmed(), "store confirmation")

    async def _notify_when_confirmed(self) -> None:
        confirmed = False
        while not confirmed:
            requests = self._requested_confirmations
            await asyncio.sleep(CONFIRMATION_RETRY_INTERVAL)
            await self._store.wait_until_current()
            with contextlib.suppress(Problem):
                await self._store.confirm_current()
                confirmed = requests == self._requested_confirmations
        self._requested_confirmations = 0
        for listener in self.confirmation_listeners:
            listener()

    async def run_when_store_current(
        self, work: Callable[[], Coroutine[None, None, None]], name: str
    ) -> None:
        """Run ``work`` now if the store is available, or in a background task once it becomes available.

        Errors propagate to the caller in the first case, and are only logged in the second.
        """
        if self._store.state is StoreState.CURRENT:
            await work()
            return
        self._start_deferred_task(self._run_deferred(work, name), name)

    def _start_deferred_task(self, work: Coroutine[None, None, None], name: str) -> None:
        task = asyncio.create_task(work, name=name)
        self._deferred_tasks.add(task)
        task.add_done_callback(self._deferred_tasks.discard)

    async def _run_deferred(self, work: Callable[[], Coroutine[None, None, None]], name: str) -> None:
        await self._store.wait_until_current()
        try:
            await work()
        except Exception as error:
            log.exception("deferred_work_failed", what=name, detail=str(error))

    async def write_records(self, *changes: RecordChange) -> None:
        """Commit the changes atomically, and return once the catalog has applied them.

        Raises:
            Problem: 503 ``store_unavailable`` if the store did not acknowledge the write.
        """
        end_dry_run()
        await self._store.write_batch([encode_record(change) for change in changes])

    async def write_if_unchanged(
        self, expected: Sequence[RecordChange], changes: Sequence[RecordChange]
    ) -> None:
        """Commit the changes atomically, provided that the ``expected`` records have not changed.

        Raises:
            Problem: 409 ``conflict`` if an expected record has changed. By then, listeners have received the
                current records, so the caller can retry immediately.
        """
        end_dry_run()
        expect = dict(map(encode_stored_record, expected))
        batch = [encode_record(change) for change in changes]
        try:
            await self._store.write_batch(batch, expect=expect)
        except Problem as problem:
            if problem.code != "conflict":
                raise
            stored = {key: await self._store.read_value(key) for key in expect}
            # The stored bytes may differ only because a newer version added fields that this version does not
            # know. In that case, retry against the stored bytes and preserve those fields.
            if stored == expect or [decode_record(KeyChange(*item)) for item in stored.items()] != [
                *expected
            ]:
                raise
            batch = [
                encode_record(change, previous=stored.get(encoded.key))
                for change, encoded in zip(changes, batch, strict=True)
            ]
            await self._store.write_batch(batch, expect=stored)

    async def update_record(self, absent: ChangeT, update: Callable[[ChangeT], ChangeT | None]) -> None:
        """Read, modify, and write a record, retrying if it changes concurrently.

        Args:
            absent: A change that identifies the record. It is passed to ``update`` if the record is missing
                or unreadable.
            update: Returns the new record, or ``None`` to leave the record unchanged.

        Raises:
            Problem: 409 ``conflict`` after `MAX_UPDATE_ATTEMPTS` attempts, or 503 ``store_unavailable``.
        """
        key = encode_record(absent).key
        for _ in range(MAX_UPDATE_ATTEMPTS):
            value = await self._store.read_value(key)
            stored = decode_record(KeyChange(key, value))
            unreadable = isinstance(stored, UnreadableRecord)
            wanted = update(absent if unreadable else cast("ChangeT", stored))
            if wanted is None:
                return
            end_dry_run()
            try:
                change = encode_record(wanted, previous=None if unreadable else value)
                await self._store.write_batch([change], expect={key: value})
            except Problem as problem:
                if problem.code != "conflict":
                    raise
            else:
                return
        raise Problem("conflict", "the update repeatedly conflicted with concurrent changes; try again")

    # --- overrides of terminated pods --------------------------------------------------------------------

    def _on_pods_ended(self, event: PodsEnded) -> None:
        if any(pod.fenced for pod in event.pods):
            self._start_override_cleanup()

    def _start_override_cleanup(self) -> None:
        idle = self._loaded and (self._override_cleanup is None or self._override_cleanup.done())
        if idle and self._find_stale_overrides():
            self._override_cleanup = asyncio.create_task(
                self._delete_stale_overrides(), name="override cleanup"
            )

    def _find_stale_overrides(self) -> list[OverrideChange]:
        catalog = self._registry.catalog
        stale = (
            ref
            for ref in catalog.durable_records.overrides
            if ref.owner and catalog.pods.pod_state(ref.owner) == "fenced"
        )
        return [OverrideChange(ref, None) for ref in islice(stale, MAX_CHANGES)]

    async def _delete_stale_overrides(self) -> None:
        while stale := self._find_stale_overrides():
            try:
                await self.write_records(*stale)
            except Problem as problem:
                log.warning("stale_overrides_not_deleted", overrides=len(stale), detail=problem.detail)
                await asyncio.sleep(self._cleanup_retry_interval)

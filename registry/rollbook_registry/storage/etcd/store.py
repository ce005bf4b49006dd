"""A record store backed by etcd, for registries that run several replicas.

`committer` sends each write as a transaction. `watcher` receives the commits of all replicas and passes them
to the sink in revision order. A write returns only after its own commit has reached the sink.

Unlike the command-line tools, a running registry also uses a `space_monitor` and a `LocationCheck`. The check
keeps this store from opening while the records are in another store.

A write that receives no response is never retried, for the reason given in `client`. It fails with status 503
and the outcome ``uncertain`` or ``timeout``. If etcd did commit it, the watch still delivers it.
"""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from random import random
from typing import Final, Protocol

import structlog

from rollbook.errors import Problem
from rollbook_common.api.installation import EtcdQuorum
from rollbook_common.api.store_failures import EtcdSpace
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task
from rollbook_registry.storage.core.encryption import STATE_KEY
from rollbook_registry.storage.core.interface import (
    KeyChange,
    KnownRecords,
    RecordStore,
    StoreOpenError,
    StoreOutcome,
    StorePosition,
    StoreState,
    check_batch,
)
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError, WriteProgress
from rollbook_registry.storage.etcd.committer import EtcdCommitter
from rollbook_registry.storage.etcd.core import json_codec
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess, EtcdEndpoints
from rollbook_registry.storage.etcd.linearizable_reads import ReadConfirmer
from rollbook_registry.storage.etcd.loader import WatchCallbacks
from rollbook_registry.storage.etcd.local_copy import EtcdCopy
from rollbook_registry.storage.etcd.maintenance_api import PROBE_KEY
from rollbook_registry.storage.etcd.space_monitor import NoSpaceError, SpaceMonitor, SpacePolicy
from rollbook_registry.storage.etcd.watcher import COPY_WAIT, EtcdWatcher
from rollbook_registry.storage.failure_recovery import StoreHealth
from rollbook_registry.storage.generated_records import are_all_generated
from rollbook_registry.storage.sqlite.store import check_records_moved
lazy from rollbook_registry.storage.etcd import history_eraser

log = structlog.get_logger("rollbook.registry")


MAX_WAITING_REQUESTS: Final = 4096

MAX_START_WAITS: Final = 3
"""A registry without a local copy waits up to this many times ``start_wait`` while records are arriving."""

MAX_CONFIRMATION_TIME: Final = 2.5
"""Time limit for confirming a read, in seconds. Configuration clients time out after 3 seconds."""
MEMBER_CONFIRMATION_TIME: Final = 1.0
CONFIRMATION_RETRY_DELAY: Final = 0.1


class LocationCheck(Protocol):
    """Verifies that a registry's records are stored in etcd, and saves that location for later starts."""

    async def check_before_opening(self) -> bool:
        """Raise `StoreOpenError` if the records are elsewhere, and return whether etcd should have any."""

    async def mark_records_in_etcd(self) -> None:
        """Record that the store has opened with etcd's current records."""


class EtcdStore(RecordStore):
    """A record store backed by etcd.

    Args:
        directory: The directory for the local copy, or ``None`` to keep no copy.
        timeout: The overall timeout for a read or write, in seconds.
        answer_timeout: The timeout for a request to a single member, in seconds.
        check_interval: Seconds between checks that an idle watch is still working.
        start_wait: Seconds to wait for etcd at startup.
        count_outcome: Called with the outcome of each read and write.
        space_policy: Whether to maintain etcd's space, or ``None`` to not even monitor it.
        location_check: The check to run when the store opens, if any.
        may_compact: Whether `erase_history` may compact etcd, which affects all of its users.
    """

    needs_confirmation = True
    is_etcd = True

    def __init__(
        self,
        access: EtcdAccess,
        *,
        prefix: str,
        directory: Path | None,
        timeout: float = 10.0,
        answer_timeout: float = 2.0,
        check_interval: float = 5.0,
        start_wait: float = 10.0,
        count_outcome: Callable[[StoreOutcome], None] = lambda _: None,
        space_policy: SpacePolicy | None = None,
        location_check: LocationCheck | None = None,
        may_compact: bool = False,
    ) -> None:
        super().__init__()
        self._prefix = prefix.encode()
        self._directory = directory
        self._timeout = timeout
        self._start_wait = start_wait
        self._count_outcome = count_outcome
        endpoints = EtcdEndpoints(access.endpoints, clock=time.monotonic, rng=random)
        self._client = EtcdClient(access, endpoints, timeout=answer_timeout)
        self._copy = EtcdCopy(directory, origin=f"etcd {prefix}")
        callbacks = WatchCallbacks(self._on_etcd_changes, self._announce_outdated, self._announce_reloaded)
        self._watcher = EtcdWatcher(
            self._client, self._prefix, check_interval=check_interval, copy=self._copy, callbacks=callbacks
        )
        self._etcd_committer = EtcdCommitter(
            self._client, self._watcher, prefix=self._prefix, timeout=timeout
        )
        self._read_confirmer = ReadConfirmer(self._confirm_once)
        self._stack = contextlib.AsyncExitStack()
        self._waiting_requests = 0
        self._idle = asyncio.Event()
        self._is_closing = False
        self._has_copy = False
        self._health = StoreHealth(self._probe)
        self._location_check = location_check
        self._maintained_urls = access.endpoints if may_compact else ()
        self._space_monitor: SpaceMonitor | None = None
        if space_policy is not None:
            self._space_monitor = SpaceMonitor(self._client, access.endpoints, self._health, space_policy)

    @property
    def state(self) -> StoreState:
        if self._watcher.loaded.is_set() and self._watcher.last_error is None:
            return StoreState.CURRENT
        return (
            StoreState.LAST_KNOWN if self._has_copy or self._watcher.loaded.is_set() else StoreState.UNKNOWN
        )

    @property
    def failure(self) -> StoreOutcome | None:
        if self._watcher.last_error is not None:
            return self._watcher.last_error.outcome
        return self._health.failure if self._watcher.loaded.is_set() else StoreOutcome.NOT_LOADED

    @property
    def copy_failure(self) -> StoreOutcome | None:
        return self._copy.failure

    @property
    def has_outdated_copy(self) -> bool:
        return self._copy.needs_rebuild

    def read_position(self) -> StorePosition:
        synced, revision = self._watcher.synced_records, self.synced_store_revision
        return StorePosition(
            cluster=synced.cluster,
            revision=revision,
            changed_at=min(synced.revision, revision),
            failure=self.failure or "",
            has_records=not self.summarize_known_records().is_unused,
            is_lost=self._watcher.has_lost_records,
            prefix=self._prefix.decode(),
            is_unknown=self.state is StoreState.UNKNOWN,
        )

    def summarize_known_records(self) -> KnownRecords:
        if self.state is StoreState.UNKNOWN:
            return KnownRecords()
        synced = self._watcher.synced_records
        is_unused = are_all_generated(key.decode(errors="replace") for key in synced)
        return KnownRecords(self._prefix.decode(), synced.count_records(), is_unused)

    async def check_etcd_quorum(self) -> EtcdQuorum | None:
        return None if self._space_monitor is None else await self._space_monitor.check_quorum()

    @property
    def etcd_space(self) -> EtcdSpace | None:
        return None if self._space_monitor is None else self._space_monitor.space

    async def wait_until_current(self) -> None:
        while self.state is not StoreState.CURRENT:
            await self._watcher.wait_for_progress(None)

    @property
    def synced_store_revision(self) -> int:
        return self._watcher.synced_revision if self._watcher.loaded.is_set() else 0

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        if self._location_check is not None:
            self._watcher.expects_records = await self._location_check.check_before_opening()
        self._client.tls_context.check_certificate_files()
        if sink is not None:
            self._sink = sink
        self._stack.push_async_callback(self._copy.close)
        self._has_copy = await self._copy.load_copy(self._on_copied_records)
        await self._stack.enter_async_context(self._client)
        for work, name in (
            (self._copy.write_queued_changes(self._read_synced_records), "copy"),
            (self._watcher.watch_etcd(), "etcd"),
            (self._etcd_committer.send_waiting_writes(), "commits"),
            (self._read_confirmer.serve_waiting_reads(), "confirmations"),
        ):
            self._stack.push_async_callback(stop_task, start_essential_task(work, name))
        try:
            await self._wait_until_loaded()
            if (
                self._directory is not None
                and self._watcher.loaded.is_set()
                and not self._watcher.synced_records
            ):
                await check_records_moved(
                    self._directory,
                    remedy="etcd has no records yet, so copy them there with rollbook-records",
                )
        except BaseException:
            await self.close()
            raise
        if self._space_monitor is not None:
            self._space_monitor.start()
        if self._location_check is not None and self.state is StoreState.CURRENT:
            await self._location_check.mark_records_in_etcd()

    @property
    def is_behind(self) -> bool:
        return self._watcher.is_behind

    async def confirm_current(self) -> None:
        await self._read_confirmer.confirm_read()

    async def read_value(self, key: str) -> bytes | None:
        found = await self._run_counted(lambda _: self._read_current_value(key), "read")
        return found.kvs[0].value if found.kvs else None

    async def _read_snapshot(self) -> AsyncGenerator[list[KeyChange]]:
        try:
            self._check_available()
            async for page in self._watcher.open_pages().read():
                yield [change for record in page for change in json_codec.decode_key_change(*record)]
        except EtcdError as error:
            raise Problem(
                "store_unavailable", f"cannot read all records ({error.outcome.value}): {error}"
            ) from error

    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        check_batch(changes, expect or {})
        batch, expected = tuple(changes), dict(expect or {})

        async def write() -> None:
            await self._copy.wait_for_room(COPY_WAIT)
            await self._run_counted(
                lambda progress: self._etcd_committer.commit_batch(batch, expected, progress), "written"
            )

        if self._space_monitor is None:
            await write()
        else:
            await self._space_monitor.run_write(
                write, batch, has_preconditions=bool(expected), retry_for=self._timeout
            )

    async def replace_large_value(self, key: str, *, old: bytes, new: bytes) -> None:
        found = await self._run_counted(lambda _: self._read_current_value(key), "read")
        if not found.kvs or found.kvs[0].value != old:
            raise Problem("conflict", f"{key} was modified concurrently; read it again and retry")
        revision = json_codec.Revision(b"%d" % found.kvs[0].mod_revision)
        await self.write_batch([KeyChange(key, new)], expect={key: revision})

    async def erase_history(self) -> str:
        if not self._maintained_urls:
            return history_eraser.MANUAL_STEPS
        return await history_eraser.erase_etcd_history(
            self._client, self._maintained_urls, prefix=self._prefix
        )

    async def close(self) -> None:
        if self._space_monitor is not None:
            await self._space_monitor.close()
        if not self._is_closing:
            self._is_closing = True
            await self._health.close()
            if self._waiting_requests:
                self._idle.clear()
                await wait_for_event(self._idle, self._timeout)
            await self._stack.aclose()

    # --- opening ---------------------------------------------------------------------------------------

    async def _wait_until_loaded(self) -> None:
        """Wait a limited time for etcd. The registry can serve ephemeral instances without it."""
        watcher = self._watcher
        # Command-line tools have no data directory or clients, so they wait as long as records keep arriving.
        for _ in itertools.count() if self._directory is None else range(MAX_START_WAITS):
            pages = watcher.loaded_page_count
            await self._wait_once_until_loaded()
            is_loading = watcher.loaded_page_count > pages and watcher.last_error is None
            if watcher.loaded.is_set() or self._has_copy or not is_loading:
                break
        if not watcher.loaded.is_set():
            delay = (
                "is still sending records" if is_loading else f"did not respond within {self._start_wait:g} s"
            )
            (log.warning if is_loading else log.error)(
                "store_not_loaded",
                reason=str(watcher.last_error or f"etcd {delay}"),
                shown="the local copy of the durable records" if self._has_copy else "no durable records",
                effect="writes of durable records fail with 503 until etcd responds",
            )

    async def _wait_once_until_loaded(self) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + self._start_wait
        watcher = self._watcher
        while not watcher.loaded.is_set() and (left := until - loop.time()) > 0:
            await watcher.wait_for_progress(left)
            if watcher.last_error is not None and watcher.last_error.outcome is StoreOutcome.REFUSED:
                raise StoreOpenError(StoreOutcome.REFUSED, f"etcd rejected the request: {watcher.last_error}")

    def _on_copied_records(self, records: Sequence[KeyChange]) -> None:
        synced = self._watcher.synced_records
        self._pass_to_sink(synced.set_values((key.encode(), value) for key, value in records))

    async def _read_synced_records(self) -> AsyncGenerator[list[KeyChange]]:
        """Yield the records that the sink has, for rebuilding the local copy.

        Records that change in the meantime are omitted, because the copy receives them from the watch. The
        first page is empty and only signals that etcd is available.
        """
        watcher = self._watcher
        load_count, revision = watcher.load_count, watcher.synced_revision
        if not revision or not watcher.is_watching:
            raise EtcdError(StoreOutcome.NOT_LOADED, "the replica is not in sync with etcd")
        yield []
        async for page in watcher.open_pages(revision=watcher.synced_revision or revision).read():
            if watcher.load_count != load_count:
                raise EtcdError(StoreOutcome.NOT_LOADED, "the records are being reloaded from etcd")
            current = (record for record in page if watcher.synced_records.has_value(*record))
            yield [change for record in current for change in json_codec.decode_key_change(*record)]

    # --- reading and writing ---------------------------------------------------------------------------

    async def _read_current_value(self, key: str) -> json_codec.RangeResponse:
        body = json_codec.encode_range_request(self._prefix + key.encode("utf-8", "surrogatepass"))
        found = await self._client.request_any_member(
            json_codec.RANGE_PATH, body, json_codec.decode_range_response
        )
        # Wait for the catalog to catch up with this value, because the caller may use both.
        if found.kvs:
            await self._watcher.wait_for_revision(found.kvs[0].mod_revision)
        else:
            await self._watcher.wait_for_foreign_revision(found.header.revision)
        return found

    async def _confirm_once(self) -> None:
        """Confirm that this replica is current.

        Brief interruptions, such as a leader election, are bridged by retrying. The deadline counts from the
        start of the outage, so reads fail fast during a longer one.
        """
        loop = asyncio.get_running_loop()
        deadline = min(loop.time(), self._watcher.failed_at) + MAX_CONFIRMATION_TIME

        async def confirm(_: WriteProgress) -> None:
            try:
                async with asyncio.timeout_at(deadline):
                    await self._watcher.wait_until_current(member_timeout=MEMBER_CONFIRMATION_TIME)
            except TimeoutError:
                text = "timed out while confirming with etcd that this replica is up to date"
                raise EtcdError(StoreOutcome.TIMEOUT, text) from None

        while True:
            try:
                return await self._run_counted(confirm, "read")
            except Problem:
                if loop.time() + CONFIRMATION_RETRY_DELAY >= deadline:
                    raise
            await asyncio.sleep(CONFIRMATION_RETRY_DELAY)

    async def _run_counted[T](self, operation: Callable[[WriteProgress], Awaitable[T]], action: str) -> T:
        progress = WriteProgress()
        try:
            self._check_available()
            result = await self._run_with_timeout(operation, progress)
        except Problem as problem:
            if problem.code == "conflict":
                self._count_outcome(StoreOutcome.CONFLICT)
            raise
        except EtcdError as error:
            self._count_outcome(error.outcome)
            self._health.report_failure(error.outcome, str(error))
            text = f"({error.outcome.value}): {error}"
            if error.may_be_done and action == "written":
                raise Problem(
                    "store_unavailable",
                    f"not acknowledged {text}; the write may have been committed, or may still be",
                ) from error
            kind = NoSpaceError if error.outcome is StoreOutcome.DISK_FULL else Problem
            raise kind("store_unavailable", f"nothing was {action} {text}") from error
        self._count_outcome(StoreOutcome.COMMITTED)
        return result

    async def _probe(self) -> bool:
        """Probe etcd with a write whose precondition always fails.

        etcd checks its quorum, permissions, and space quota before it evaluates the precondition, so a
        conflict shows that it accepts writes. The probe creates no revision.
        """
        changes, expect = [KeyChange(PROBE_KEY, b"")], {PROBE_KEY: b"never stored"}
        try:
            with contextlib.suppress(Problem):
                self._check_available()
                await self._run_with_timeout(
                    lambda progress: self._etcd_committer.commit_batch(changes, expect, progress),
                    WriteProgress(),
                )
        except EtcdError as error:
            self._health.report_failure(error.outcome, str(error))
            return False
        return True

    def _check_available(self) -> None:
        watcher = self._watcher
        if self._is_closing:
            raise EtcdError(StoreOutcome.CLOSED, "the store is closed")
        if self._waiting_requests >= MAX_WAITING_REQUESTS:
            raise EtcdError(
                StoreOutcome.OVERLOADED, f"too many pending reads and writes (limit: {MAX_WAITING_REQUESTS})"
            )
        if watcher.last_error is not None:
            if watcher.last_error.outcome is StoreOutcome.NOT_LOADED:
                raise watcher.last_error.copy_error()  # etcd responds, but it has lost the records.
            refused = watcher.last_error.outcome is StoreOutcome.REFUSED
            raise EtcdError(
                StoreOutcome.REFUSED if refused else StoreOutcome.UNREACHABLE,
                f"no etcd member is available; {watcher.last_error}",
            )
        if not watcher.loaded.is_set():
            raise EtcdError(StoreOutcome.NOT_LOADED, "the records have not been loaded from etcd yet")

    async def _run_with_timeout[T](
        self, operation: Callable[[WriteProgress], Awaitable[T]], progress: WriteProgress
    ) -> T:
        self._waiting_requests += 1
        try:
            async with asyncio.timeout(self._timeout):
                return await operation(progress)
        except TimeoutError:
            text = f"etcd did not respond within {self._timeout:g} s (--store-timeout)"
            if progress.committed:
                text = (
                    f"etcd committed the write, but it did not reach this replica within {self._timeout:g} s"
                )
            raise EtcdError(StoreOutcome.TIMEOUT, text, may_be_done=progress.sent) from None
        finally:
            self._waiting_requests -= 1
            if not self._waiting_requests:
                self._idle.set()

    def _on_etcd_changes(self, changes: Sequence[KeyChange]) -> None:
        if (self._has_copy or self._watcher.loaded.is_set()) and any(c.key == STATE_KEY for c in changes):
            # Updating the file would leave the values from before the encryption in its free pages.
            self._copy.request_rebuild()
        self._copy.queue_changes(changes)
        self._pass_to_sink(changes)

    def _announce_outdated(self, keys: Sequence[str]) -> None:
        self.on_outdated(keys)

    def _announce_reloaded(self) -> None:
        self.on_reloaded()

"""Loads all records from etcd and then watches one member for changes, failing over when necessary.

A silent watch is ambiguous: either nothing has changed, or the member is hung or partitioned. The watcher
therefore periodically asks the member for the current revision, using a linearizable read that requires a
quorum. A read or write that is waiting for a change cannot wait for that check, so it moves the watch to the
member that last responded.

A watch that lags behind that revision is not necessarily broken, because other applications that share the
etcd cluster also advance the revision. In that case, the watcher asks whether any of Rollbook's records have
changed.

If etcd comes back empty, the replica keeps serving its last known records, because clients would treat the
missing records as deleted.
"""

import asyncio
import functools
import heapq
import itertools
import math
from collections.abc import Sequence
from typing import Final

import aiohttp
import msgspec
import structlog

from rollbook.backoff import compute_backoff
from rollbook_common.program.pacing import Pacer, paced
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.runtime.essential_tasks import stop_task
from rollbook_registry.storage.core.interface import KeyChange, StoreOutcome
from rollbook_registry.storage.etcd.client import EtcdClient, EtcdError
from rollbook_registry.storage.etcd.core import json_codec
from rollbook_registry.storage.etcd.core.synced_records import SyncedRecords
from rollbook_registry.storage.etcd.loader import RecordLoader, WatchCallbacks
from rollbook_registry.storage.etcd.local_copy import EtcdCopy
from rollbook_registry.storage.etcd.paging import RecordPages
from rollbook_registry.storage.generated_records import (
    ACCEPTED_LOSS_KEY,
    RECREATED_KEYS,
    are_all_generated,
    is_generated,
)
from rollbook_registry.storage.unfinished_imports import IMPORT_MARKERS, REFILL_PREFIX

log = structlog.get_logger("rollbook.registry")

LOAD_PAGE_SIZE: Final = 500

SINK_CHUNK_SIZE: Final = 16
"""Records per call to the sink during a load. Decompressing and hashing one record can take 5 ms."""

COPY_WAIT: Final = 0.5
"""Maximum seconds that the watch waits for the local copy to write a batch."""

CATCH_UP_TIMEOUT: Final = 1.0
"""Seconds that a watch may lag behind the current revision before the watcher investigates."""

SCAN_TIMEOUT_FACTOR: Final = 5
"""Timeout multiplier for change scans, during which etcd reads every value at about 500 MB per second."""
SECTION_SCAN_TIME: Final = 0.015
"""The approximate number of seconds that etcd needs to scan one section of the records."""

MIN_RETRY_DELAY: Final = 0.1
MAX_RETRY_DELAY: Final = 1.0

COMPACTED_ERROR_TEXT: Final = "compacted"


class _ReloadRequiredError(Exception):
    """The watch cannot resume from the synced revision, so all records must be reloaded."""


class EtcdWatcher:
    """Watches etcd and calls ``callbacks.on_changes`` for each commit, in revision order."""

    def __init__(
        self,
        client: EtcdClient,
        prefix: bytes,
        *,
        check_interval: float,
        copy: EtcdCopy,
        callbacks: WatchCallbacks,
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._range_end = json_codec.prefix_range_end(prefix)
        self._header_request = json_codec.encode_range_request(prefix, limit=1, keys_only=True)
        self._check_interval = check_interval
        self._copy = copy
        self._callbacks = callbacks
        self._on_changes = callbacks.on_changes
        self.load_count = 0
        """The number of loads that have been started."""
        self.loaded_page_count = 0
        self.synced_records = SyncedRecords()
        self.loaded = asyncio.Event()
        self.is_watching = False
        self.expects_records = False
        """Whether the next load should treat an empty etcd as data loss."""
        self.has_lost_records = False
        """Whether etcd was found to have lost the records that the sink still has."""
        self.last_error: EtcdError | None = None
        self.failed_at = math.inf
        """The event loop time at which the current etcd outage began, or infinity if there is none."""
        self._confirmed_revision = 0
        self._progressed = asyncio.Event()
        self._check_requested = asyncio.Event()
        self._revision_waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._waiter_numbers = itertools.count()
        self._stuck_revision = -1
        self._is_reloading = False
        self._has_watched = False
        self._watched_member: tuple[str, asyncio.Timeout] | None = None
        self._reported_revision = 0
        self._outdated_revision = -1
        self._last_event_at = -math.inf

    # --- for writers -----------------------------------------------------------------------------------

    @property
    def synced_revision(self) -> int:
        """The latest revision for which the sink has received all changes."""
        return 0 if self._is_reloading else max(self._confirmed_revision, self.synced_records.revision)

    @property
    def is_behind(self) -> bool:
        """Whether etcd is available and has changes that the sink has not received.

        A higher revision alone is not enough, because another application may have created it.
        """
        if self.last_error is not None or self.synced_revision >= self._reported_revision:
            return False
        has_backlog = asyncio.get_running_loop().time() - self._last_event_at < CATCH_UP_TIMEOUT
        return has_backlog or self.synced_records.revision == self._outdated_revision

    async def wait_for_revision(self, revision: int) -> None:
        if self.synced_revision >= revision:
            return
        reached = asyncio.get_running_loop().create_future()
        heapq.heappush(self._revision_waiters, (revision, next(self._waiter_numbers), reached))
        while not reached.done():
            done, _ = await asyncio.wait({reached}, timeout=CATCH_UP_TIMEOUT)
            if not done:
                self._check_requested.set()
                self._move_watch_to_preferred_member()

    async def wait_for_foreign_revision(self, revision: int, *, member_timeout: float | None = None) -> None:
        """Wait for a revision that the watch may never report, because another application created it."""
        scan_time, retries = 0.005 + SECTION_SCAN_TIME * len(self.synced_records.section_keys), 0
        while self.synced_revision < revision:
            # Give the watch a chance first. It usually delivers the revision promptly, whereas the fallback
            # makes etcd scan every record.
            if await self.wait_for_progress(compute_backoff(retries, scan_time, CATCH_UP_TIMEOUT)):
                continue
            if await self._confirm_unchanged(revision, timeout=member_timeout):
                return
            self._move_watch_to_preferred_member()
            retries += 1

    def _move_watch_to_preferred_member(self) -> None:
        """Abandon a lagging watch if requests have failed over to another member."""
        if self._watched_member is None or self._is_reloading:
            return
        url, scope = self._watched_member
        if url != self._client.endpoints.list_by_preference()[0] and not scope.expired():
            scope.reschedule(0)

    async def wait_until_current(self, *, member_timeout: float) -> None:
        """Wait until the sink has every change that any replica committed before this call.

        Raises:
            EtcdError: No member could confirm the current revision.
        """
        cluster, revision = self.synced_records.cluster, self.synced_records.revision
        found = await self._client.request_any_member(
            json_codec.RANGE_PATH,
            self._header_request,
            json_codec.decode_range_response,
            timeout=min(member_timeout, self._client.timeout),
        )
        if reason := _explain_reset(found.header, cluster=cluster, revision=revision):
            self._check_requested.set()
            raise EtcdError(StoreOutcome.NOT_LOADED, reason)
        self._reported_revision = found.header.revision
        await self.wait_for_foreign_revision(found.header.revision, member_timeout=member_timeout)

    def apply_own_commit(self, header: json_codec.ResponseHeader, changes: Sequence[KeyChange]) -> None:
        """Apply a local commit without waiting for the watch, if the sink has all earlier commits."""
        mirror = self.synced_records
        # The shortcut is unsafe while a watch is starting, because loaded records may not have reached the
        # sink yet. It is also unsafe once the watch has delivered part of this commit.
        follows = header.cluster_id == mirror.cluster and self.synced_revision == header.revision - 1
        if self.is_watching and follows and not mirror.has_partial_commit:
            events = [json_codec.make_watch_event(change, revision=header.revision) for change in changes]
            for committed in mirror.apply_watch_events(events, prefix_length=0):
                self._on_changes(committed)
            self._notify_progress()

    def open_pages(self, url: str = "", *, revision: int = 0) -> RecordPages:
        """Prepare to read all records from a member, by default the preferred one."""
        url = url or self._client.endpoints.list_by_preference()[0]
        return RecordPages(
            self._client, url, prefix=self._prefix, max_records=LOAD_PAGE_SIZE, revision=revision
        )

    # --- running ---------------------------------------------------------------------------------------

    async def watch_etcd(self) -> None:
        failures = retries = 0
        while True:
            urls = self._client.endpoints.list_by_preference()
            self._has_watched = False
            try:
                await self._watch_until_moved(urls[0])
            except _ReloadRequiredError as error:
                log.warning("store_reloaded", reason=str(error))
                self.synced_records.cluster = ""
            except EtcdError as error:
                failures += 1
                self._on_member_failed(urls[0], error, every=failures >= len(urls))
            except Exception as error:
                # This is a bug or a response from something other than etcd. The next attempt may succeed.
                log.exception("store_watch_failed")
                failures += 1
                self._on_member_failed(
                    urls[0], EtcdError(StoreOutcome.IO_ERROR, repr(error)), every=failures >= len(urls)
                )
            finally:
                self.is_watching = False
                self.synced_records.discard_partial_commit()
            if self._has_watched:
                failures = retries = 0
            elif failures >= len(urls):
                await asyncio.sleep(compute_backoff(retries, MIN_RETRY_DELAY, MAX_RETRY_DELAY))
                retries += 1

    def _on_member_failed(self, url: str, error: EtcdError, *, every: bool) -> None:
        self._client.endpoints.mark_endpoint_failed(url)
        if self._has_watched:
            log.info("store_watch_ended", endpoint=url, reason=error.outcome.value, detail=str(error))
        elif every:
            self.last_error = error
            self.failed_at = min(self.failed_at, asyncio.get_running_loop().time())
            self._notify_progress()

    async def _watch_until_moved(self, url: str) -> None:
        # Use a timeout without a deadline as a cancel scope, to interrupt any pending request to the member.
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._watched_member = url, scope
                await self._watch_member(url)
        except TimeoutError:
            if not scope.expired():
                raise
            log.info(
                "store_watch_ended",
                endpoint=url,
                reason=StoreOutcome.TIMEOUT.value,
                detail="another member reported changes that this one has not delivered",
            )
        finally:
            self._watched_member = None

    async def _watch_member(self, url: str) -> None:
        header = await self._fetch_current_header(url)
        if not self.synced_records.cluster:
            await self._check_records_exist(url, header)
            await self._load_all_records(url)
            self.expects_records = False
        body = json_codec.encode_watch_request(
            self._prefix, self._range_end, start=self.synced_records.revision + 1
        )
        async with self._client.open_watch_stream(url, body) as stream:
            reading = asyncio.create_task(self._read_watch_stream(url, stream), name="watch")
            try:
                self._check_requested.clear()
                # The new watch replays the changes missed since the previous watch, unless etcd has compacted
                # them. Let it catch up before declaring it healthy.
                if self.synced_revision < header.revision and not await self._confirm_unchanged(
                    header.revision, url=url
                ):
                    await self._check_watch_progress(url, reading)
                while not reading.done():
                    self._on_watch_healthy()
                    await self._wait_for_next_check(reading)
                    if not reading.done():
                        await self._check_watch_progress(url, reading)
                await reading
            finally:
                await stop_task(reading)

    async def _check_records_exist(self, url: str, header: json_codec.ResponseHeader) -> None:
        """Keep the known records if etcd has lost them, because clients would delete their copies too."""
        # Nothing has ever been written to an etcd at revision 1, so nobody has deleted the records.
        suspect = self.synced_records and (self.expects_records or header.revision <= 1)
        # The order matters: an import commits its marker no later than its first record.
        self.has_lost_records = bool(suspect) and (
            await self._has_lost_records(url) or await self._is_being_refilled(url)
        )
        if self.has_lost_records:
            raise EtcdError(
                StoreOutcome.NOT_LOADED,
                f"etcd has no records under {self._prefix.decode()}, but this registry knows of "
                f"{self.synced_records.count_records()} and keeps serving them; restore etcd with "
                "`rollbook-records import`, as described in docs/guides/repair-storage.md",
            )

    async def _is_being_refilled(self, url: str) -> bool:
        """Return whether an import into an empty etcd has not finished, so that records are still missing."""
        start = self._prefix + f"{IMPORT_MARKERS.name}/{REFILL_PREFIX}".encode()
        body = json_codec.encode_range_request(
            start, json_codec.prefix_range_end(start), limit=1, keys_only=True
        )
        return bool((await self._fetch_range(url, body)).kvs)

    async def _has_lost_records(self, url: str) -> bool:
        """Return whether etcd has lost its data, ignoring records that a replica has generated since."""
        synced, is_empty = self.synced_records, True
        recreated = {key.encode() for key in RECREATED_KEYS}
        if synced.copy_keys().keys() <= recreated:
            return False
        async for page in self.open_pages(url).read():
            for key, value in page:
                if key in recreated:
                    continue
                if key == ACCEPTED_LOSS_KEY.encode():
                    return False
                # If a known generated record has survived, the other records were deleted deliberately.
                if not is_generated(key.decode(errors="replace")) or synced.has_value(key, value):
                    return False
                is_empty = False
        return is_empty or not are_all_generated(key.decode(errors="replace") for key in synced.copy_keys())

    def _on_watch_healthy(self) -> None:
        self.is_watching = self._has_watched = True
        if self.last_error is not None:
            self.last_error = None
            self.failed_at = math.inf
            self._notify_progress()

    async def _wait_for_next_check(self, watching: asyncio.Task[None]) -> None:
        requested = asyncio.create_task(self._check_requested.wait())
        try:
            await asyncio.wait(
                {watching, requested}, timeout=self._check_interval, return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            requested.cancel()
            self._check_requested.clear()

    async def _load_all_records(self, url: str) -> None:
        """Read all records at a single revision, and deliver the differences to the sink."""
        # This remains set if the load fails, because the sink may then be between two revisions.
        self._is_reloading = True
        self.load_count += 1
        pages, synced = self.open_pages(url), self.synced_records
        loader = RecordLoader(
            pages, synced=synced, copy=self._copy, callbacks=self._callbacks, chunk_size=SINK_CHUNK_SIZE
        )
        try:
            await loader.load(self._count_loaded_page)
        except EtcdError as error:
            _reload_if_compacted(url, error)
            raise
        synced.cluster, synced.revision = pages.header.cluster_id, pages.header.revision
        self._confirmed_revision = self._reported_revision = 0
        self._is_reloading = False
        self.loaded.set()
        self._copy.mark_loaded()
        self._callbacks.on_reloaded()
        self._notify_progress()
        log.info("store_loaded", endpoint=url, records=len(synced), changed=loader.change_count)

    def _count_loaded_page(self) -> None:
        self.loaded_page_count += 1

    async def _read_watch_stream(self, url: str, stream: aiohttp.StreamReader) -> None:
        lines, pacer = json_codec.LineSplitter(), Pacer()
        try:
            async for data in stream.iter_any():
                for line in lines.feed(data):
                    await self._apply_watch_line(url, json_codec.decode_watch_line(line))
                    # While this waits, flow control leaves the rest of a backlog in etcd.
                    await self._copy.wait_for_room(COPY_WAIT)
                    await pacer.pause_if_due()
        except (aiohttp.ClientError, OSError, ValueError, msgspec.MsgspecError) as error:
            raise EtcdError(StoreOutcome.UNREACHABLE, f"{url}: the watch failed: {error}") from error
        raise EtcdError(StoreOutcome.UNREACHABLE, f"{url} closed the watch")

    async def _apply_watch_line(self, url: str, line: json_codec.WatchLine) -> None:
        if line.error is not None:
            raise EtcdError(StoreOutcome.UNREACHABLE, f"{url}: {line.error.message}", fault=line.error)
        response = line.result or json_codec.WatchResponse()
        if response.compact_revision:
            raise _ReloadRequiredError(
                f"{url} has compacted the changes after revision {self.synced_records.revision}"
            )
        if response.canceled:
            self._client.forget_token()
            raise EtcdError(
                StoreOutcome.REFUSED,
                f"{url} canceled the watch: {response.cancel_reason or 'no reason given'}",
            )
        commits = self.synced_records.apply_watch_events(
            response.events, prefix_length=len(self._prefix), partial=response.fragment
        )
        async for changes in paced(commits):
            self._on_changes(changes)
        if response.events:
            self._last_event_at = asyncio.get_running_loop().time()
            self._notify_progress()

    # --- checking the watch ----------------------------------------------------------------------------

    async def _check_watch_progress(self, url: str, watching: asyncio.Task[None]) -> None:
        header = await self._fetch_current_header(url)
        if self.synced_revision >= header.revision:
            return
        while (
            self.synced_revision < header.revision
            and not watching.done()
            and await self.wait_for_progress(CATCH_UP_TIMEOUT)
        ):
            pass
        if self.synced_revision >= header.revision or watching.done():
            return
        at = self.synced_records.revision
        if not await self._confirm_unchanged(header.revision, url=url) and self.synced_records.revision == at:
            if self._stuck_revision == at:
                self._stuck_revision = -1
                raise _ReloadRequiredError(f"{url} did not deliver the changes after revision {at}")
            self._stuck_revision = at
            raise EtcdError(
                StoreOutcome.TIMEOUT,
                f"the watch on {url} has stalled: records changed, but no events arrived",
            )

    async def _confirm_unchanged(self, revision: int, *, url: str = "", timeout: float | None = None) -> bool:
        """Return whether Rollbook's records are unchanged between the synced revision and ``revision``.

        Creations and updates show up as a newer modification revision, and deletions as a different count.
        """
        synced = self.synced_records
        at = synced.revision

        def has_moved() -> bool:
            return self._is_reloading or synced.revision != at

        if has_moved():
            return False
        scan = functools.partial(self._scan_range, url, revision=revision, timeout=timeout)
        # Counting is cheap, because it only uses etcd's index.
        found = await scan(self._prefix, self._range_end)
        if found.count != len(synced):
            self._outdated_revision = at
            return False
        # To filter by revision, etcd loads every value in the range into memory, so keep the ranges small.
        bounds = [self._prefix, *sorted(self._prefix + key for key in synced.section_keys), self._range_end]
        for key, end in itertools.pairwise(bounds):
            if has_moved() or (await scan(key, end, since=at + 1)).kvs:
                self._outdated_revision = at
                return False
        if has_moved():
            return False
        self._confirmed_revision = max(self._confirmed_revision, revision)
        self._notify_progress()
        return True

    async def _scan_range(
        self, url: str, key: bytes, end: bytes, *, revision: int, timeout: float | None, since: int = 0
    ) -> json_codec.RangeResponse:
        body = json_codec.encode_range_request(
            key, end, revision=revision, limit=1, min_mod_revision=since, keys_only=True
        )
        timeout = timeout or SCAN_TIMEOUT_FACTOR * self._client.timeout
        if url:
            return await self._fetch_range(url, body, timeout=timeout)
        return await self._client.request_any_member(
            json_codec.RANGE_PATH, body, json_codec.decode_range_response, timeout=timeout
        )

    async def wait_for_progress(self, seconds: float | None) -> bool:
        moved = self._progressed
        await wait_for_event(moved, seconds)
        return moved.is_set()

    def _notify_progress(self) -> None:
        while self._revision_waiters and self._revision_waiters[0][0] <= self.synced_revision:
            _, _, reached = heapq.heappop(self._revision_waiters)
            if not reached.done():
                reached.set_result(None)
        moved, self._progressed = self._progressed, asyncio.Event()
        moved.set()

    async def _fetch_current_header(self, url: str) -> json_codec.ResponseHeader:
        """Fetch the current revision with a linearizable read."""
        mirror = self.synced_records
        # Capture these before the request. Otherwise, the watch could advance past the revision in the
        # response, which would look like a rollback.
        cluster, revision = mirror.cluster, mirror.revision
        answer = await self._client.request_member(
            url, json_codec.RANGE_PATH, self._header_request, json_codec.decode_range_response
        )
        if reason := _explain_reset(answer.header, cluster=cluster, revision=revision):
            self.expects_records = True
            raise _ReloadRequiredError(reason)
        return answer.header

    async def _fetch_range(
        self, url: str, body: bytes, *, timeout: float | None = None
    ) -> json_codec.RangeResponse:
        try:
            return await self._client.request_member(
                url, json_codec.RANGE_PATH, body, json_codec.decode_range_response, timeout=timeout
            )
        except EtcdError as error:
            _reload_if_compacted(url, error)
            raise


def _reload_if_compacted(url: str, error: EtcdError) -> None:
    if error.has_text(COMPACTED_ERROR_TEXT):
        raise _ReloadRequiredError(f"{url} compacted the revision that was being read") from error


def _explain_reset(header: json_codec.ResponseHeader, *, cluster: str, revision: int) -> str:
    """Explain how etcd was replaced or rolled back since ``revision``, or return an empty string."""
    if cluster and header.cluster_id != cluster:
        return "the etcd cluster ID has changed"
    if cluster and header.revision < revision:
        return f"etcd was rolled back from revision {revision} to {header.revision}"
    return ""

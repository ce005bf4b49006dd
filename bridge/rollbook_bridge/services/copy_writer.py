"""Brings one service up to date on both sides, sending only what has changed.

Rollbook keeps a dead replica's copies until they expire, and lists them separately once they differ from the
survivor's. Registering the same address again supersedes them. A *repair* does this, and it also restores
copies that a side has lost. ``replica_corrections`` explains how to remove another replica's outdated copy.
"""

import contextlib
import time
from collections.abc import Sequence
from functools import partial

import msgspec

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.services.batch_size import (
    MAX_CONNECTION_BYTES,
    MAX_SERVICE_BYTES,
    BatchSize,
    find_excess,
    measure_batch,
)
from rollbook_bridge.services.copy_repair import Publication
from rollbook_bridge.services.copy_rules import Copies, Drift, RemoteList, find_drift
from rollbook_bridge.services.local_sessions import LocalSide
from rollbook_bridge.services.remote_connection_pool import (
    Link,
    RemoteSide,
    decode_instance,
    encode_instances,
    send_accepted,
)
from rollbook_bridge.services.replica_corrections import DISPUTE_DELAY, EXPORT_DISPUTE_DELAY, Corrections
from rollbook_bridge.services.session_limits import is_rejection
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.nacos_client.copy_marks import is_marked_export
from rollbook_common.nacos_client.grpc_channel import HANDOVER_TIME
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.instance_catalog import list_all_instances
lazy from rollbook_common.nacos_client.grpc_requests import RemoteConnection, RemoteService


class BridgedService:
    """The state of one service. Only one task at a time may call its coroutines.

    Attributes:
        is_read: Whether the remote side has ever answered the subscription.
        needs_read: Whether to read the remote list again although the subscription exists.
        read_problem: The error with which the remote side has rejected the subscription.
        unreadable_since: When reading the remote list began to fail, or ``None`` if the last read succeeded.
    """

    def __init__(
        self, key: ServiceKey, settings: BridgeSettings, local_side: LocalSide, remote_side: RemoteSide
    ) -> None:
        self.key = key
        self.remote = RemoteList()
        self.imports, self.exports = Publication(), Publication()
        self.is_read = self.needs_read = False
        self.read_problem: Problem | None = None
        self.unreadable_since: float | None = None
        self.import_corrections = Corrections(settings.remote_name, delay=DISPUTE_DELAY)
        self.export_corrections = Corrections(settings.name, delay=EXPORT_DISPUTE_DELAY)
        self._remote_key = key._replace(namespace=settings.namespace_map[key.namespace])
        self._settings, self._local_side, self._remote_side = settings, local_side, remote_side
        self._reader: Link | None = None
        self._writer: Link | None = None
        self._subscribed_on: RemoteConnection | None = None
        self._published_on: RemoteConnection | None = None
        self._is_batch_unknown = False
        self._former_batches: dict[Link, tuple[RemoteConnection, Copies]] = {}

    @property
    def is_exported(self) -> bool:
        """Whether an open connection publishes copies or is about to. Closing one removes its copies."""
        links = filter(None, (self._writer, *self._former_batches))
        return any(link.connection and self.key in link.batch_sizes for link in links)

    @property
    def _is_remote_stale(self) -> bool:
        connection = self._reader and self._reader.connection
        return not connection or connection is not self._subscribed_on or self.unreadable_since is not None

    def has_been_unreadable_too_long(self, now: float) -> bool:
        return self.unreadable_since is not None and now - self.unreadable_since >= self._settings.keep_for

    def update_remote_list(self, found: RemoteService) -> None:
        self.remote.update([*map(decode_instance, found.instances)], is_protected=found.is_protected)
        self.import_corrections.confirm(self.remote.instances)

    def select_imports(self, local: Sequence[Instance]) -> Copies:
        name, remote_name = self._settings.name, self._settings.remote_name
        return self.remote.select_imports(
            local, name=name, remote_name=remote_name, previous=self.imports.copies
        )

    async def read_remote_list(self) -> bool:
        """Make sure that the remote list is current, and return false if there is no connection."""
        link = self._reader = self._reader or self._remote_side.assign_reader(self.key)
        connection = link.connection
        if connection is None:
            return False
        try:
            if self.needs_read or connection is not self._subscribed_on:
                self.update_remote_list(await connection.subscribe(self._remote_key))
                self.read_problem = self.unreadable_since = link.down_since = None
            if self.remote.is_protected and not self.read_problem:
                await self._read_true_health(connection)
        except Problem as problem:
            # Like any other outage, this leaves the last known list in effect for --keep-for.
            self.unreadable_since = self.unreadable_since or link.down_since or time.monotonic()
            if self._remote_side.limits.learn_from(problem):
                link.subscriptions.discard(self.key)
                self._reader = None
            if not is_rejection(problem):
                self.needs_read = True
                raise
            self.read_problem = problem
        self._subscribed_on, self.is_read, self.needs_read = connection, True, False
        if not self.read_problem:
            self.remote.expire(time.monotonic())
        return True

    async def _read_true_health(self, connection: RemoteConnection) -> None:
        listed = self.remote.instances
        found = map(decode_instance, await connection.query_healthy(self._remote_key))
        # A healthy copy can share its key with an unhealthy native instance.
        healthy = {(i.key, i.instance_id) for i in found}
        if self.remote.instances is listed:  # otherwise, a push has queued the service again
            self.remote.update(
                [msgspec.structs.replace(i, healthy=(i.key, i.instance_id) in healthy) for i in listed]
            )

    async def unsubscribe(self) -> None:
        link, connection = self._reader, self._subscribed_on
        self._reader = self._subscribed_on = None
        if link is not None:
            if connection is not None and connection is link.connection:
                with contextlib.suppress(Problem):
                    await connection.unsubscribe(self._remote_key)
            link.subscriptions.discard(self.key)

    def import_copies(self, *, can_repair: bool) -> bool:
        """Update the copies in Rollbook, and return whether any of them changed."""
        now, imports, origin = time.monotonic(), self.imports, self._settings.remote_name
        local = self._local_side.get_instances(self.key)
        listed = [i for i in local if not is_marked_export(i)]  # exports belong to the remote side's bridge
        imports.record_drift(find_drift(imports.copies, listed, origin), now)
        drift = imports.start_repair(now) if can_repair else None
        selected = {} if self.has_been_unreadable_too_long(now) else self.select_imports(local)
        selected = self.import_corrections.apply(
            selected, listed if can_repair else (), is_stale=self._is_remote_stale, now=now
        )
        before, wanted = imports.copies, imports.omit_rejected(selected, now)
        if wanted == before and drift is None:
            return False
        imports.reset_repairs(wanted)
        imports.copies = wanted
        again = {*drift.missing, *drift.doubled} if drift else ()
        changed = [i for key, i in wanted.items() if before.get(key) != i or key in again]
        removed = [i for key, i in before.items() if key not in wanted]
        self._local_side.publish(self.key, changed)
        self._local_side.withdraw(self.key, removed)
        imports.record_drift(find_drift(imports.copies, listed, origin), now)
        return wanted != before

    async def read_disabled_instances(self, api: RemoteHttpApi) -> list[Instance]:
        """Return the remote instances that subscriptions omit, or an empty list if the lookup fails."""
        try:
            found = await list_all_instances(api, self._remote_key)
        except Problem:
            return []  # The bridge can work without access to that list.
        return [decode_instance(i) for i in found if not i.enabled]

    async def export_copies(
        self, local: Sequence[Instance], disabled: Sequence[Instance], *, can_repair: bool
    ) -> bool:
        """Update the copies on the remote side, and return whether any of them changed.

        ``disabled`` contains the remote side's disabled instances if this replica must look for tombstones.
        """
        now, exports = time.monotonic(), self.exports
        before = exports.copies
        if self._writer is None or self._writer.connection is not self._published_on:
            exports.copies, self._is_batch_unknown = {}, False
        # r-nacos removes an instance when either replica disconnects, so restore lost copies immediately.
        drift = self._find_export_drift()
        exports.record_drift(drift, now, is_urgent=exports.has_lost_copies(drift))
        drift = exports.start_repair(now) if can_repair else None
        selected = self._select_exports(local, disabled, can_repair=can_repair, now=now)
        wanted = exports.omit_rejected(exports.omit_contested(selected, local, now), now)
        if wanted != exports.copies:
            self._reject_excess(wanted, now)
            exports.reset_repairs(wanted)
        try:
            if wanted != exports.copies or drift or self._is_batch_unknown:
                await self._replace_batch(wanted, drift.strays if drift else None)
                exports.record_drift(self._find_export_drift(), time.monotonic())
            elif self._writer is not None and not wanted:
                self._writer.set_batch_size(self.key, BatchSize())
        finally:
            await self._trim_former_batches(wanted)
        return exports.copies != before

    def _select_exports(
        self, local: Sequence[Instance], disabled: Sequence[Instance], *, can_repair: bool, now: float
    ) -> Copies:
        is_stale = bool(self._local_side.read_error)
        self.export_corrections.confirm(() if is_stale else local)
        # An instance without the mark may be a native one that has inherited the metadata of a copy.
        listed = (i for i in (*self.remote.instances, *disabled) if i.healthy and is_marked_export(i))
        return self.export_corrections.apply(
            self.remote.select_exports(local, name=self._settings.name),
            listed if can_repair and not self.read_problem else (),
            is_stale=is_stale,
            now=now,
        )

    def _reject_excess(self, wanted: Copies, now: float) -> None:
        limit = self._remote_side.limits.entries
        problem = Problem(
            "limit_reached",
            f"the bridge exports at most {limit} instances or {MAX_SERVICE_BYTES >> 20} MiB of one service, "
            "because Nacos limits the size of its messages",
        )
        for copy in find_excess(self.key, wanted, limit):
            self.exports.record_rejection(wanted.pop(copy.key), problem, now)

    def _find_export_drift(self) -> Drift | None:
        if self.read_problem:
            return None
        return find_drift(self.exports.copies, self.remote.instances, self._settings.name)

    async def _replace_batch(self, wanted: Copies, strays: Copies | None) -> None:
        size = measure_batch(self.key, wanted)
        link = self._remote_side.find_writer(self.key, size, self._writer)
        connection = link.connection
        if connection is None:
            # The server may refuse further connections for a long time, and removals cannot wait for that.
            kept = _keep_usable(self.exports.copies, wanted)
            if self._writer and self._writer.connection and kept != self.exports.copies:
                await self._send_batch(self._writer, self._writer.connection, kept)
            raise Problem("registry_unreachable", link.error)
        if link is not self._writer:
            if self._writer is not None and self._published_on is not None:
                self._former_batches[self._writer] = self._published_on, self.exports.copies
            self._is_batch_unknown = self._former_batches.pop(link, None) is not None
            self.exports.copies, self.exports.handover_ends = {}, None
        self._writer, self._published_on = link, connection
        # Reserve capacity for the larger of the old and new batches, because either may be registered.
        link.set_batch_size(
            self.key, BatchSize(*map(max, size, link.batch_sizes.get(self.key, size), strict=True))
        )
        send = partial(self._send_batch, link, connection)
        if strays is not None or self._is_batch_unknown:
            try:
                await send((strays or {}) | {k: i for k, i in self.exports.copies.items() if k in wanted})
            except Problem as problem:
                if not is_rejection(problem):
                    raise
        for key, rejection in (await send_accepted(send, wanted, self.exports.copies)).items():
            self.exports.record_rejection(wanted[key], rejection, time.monotonic())
        is_complete = self.exports.copies == wanted
        link.set_batch_size(self.key, size if is_complete else measure_batch(self.key, self.exports.copies))
        if self._former_batches and self.exports.handover_ends is None:
            self.exports.handover_ends = time.monotonic() + HANDOVER_TIME

    async def _trim_former_batches(self, wanted: Copies) -> None:
        """Keep a moved service registered on its old connections until Nacos has replicated the new one.

        A node applies a removal immediately, but receives registrations from other nodes a second later.
        Instances that must no longer receive traffic are removed without waiting.
        """
        ends = self.exports.handover_ends
        if ends is not None and time.monotonic() >= ends:
            wanted, self.exports.handover_ends = {}, None
        for link, (connection, copies) in list(self._former_batches.items()):
            kept = _keep_usable(copies, wanted) if connection is link.connection else {}
            if connection is link.connection and (kept != copies or not kept):
                try:
                    await connection.set_instances(self._remote_key, encode_instances(kept.values()))
                except Problem:
                    kept = {}
                    await connection.aclose()
            self._former_batches[link] = connection, kept
            if not kept:
                del self._former_batches[link]
                link.set_batch_size(self.key, BatchSize())

    async def _send_batch(self, link: Link, connection: RemoteConnection, batch: Copies) -> None:
        if link.measure_with(self.key, measure_batch(self.key, batch)).size > MAX_CONNECTION_BYTES:
            raise Problem("bad_value", "the batch is too large for Nacos to replicate")
        try:
            await connection.set_instances(self._remote_key, encode_instances(batch.values()))
        except Problem as problem:
            # The server may have applied a request that timed out.
            self._is_batch_unknown |= not is_rejection(problem)
            raise
        self.exports.copies, self._is_batch_unknown = batch, False


def _keep_usable(copies: Copies, wanted: Copies) -> Copies:
    """Return the published versions of the copies that should still receive traffic."""
    return {
        key: i for key, i in copies.items() if key in wanted and wanted[key].enabled and wanted[key].weight
    }

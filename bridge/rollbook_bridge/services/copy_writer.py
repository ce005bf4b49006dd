"""Brings one service up to date on both sides, sending only what has changed.

Rollbook keeps a dead replica's copies until they expire, and lists them separately once they differ from the
survivor's. Registering the same address again supersedes them. A *repair* does this, and it also restores
copies that a side has lost. To remove a copy that only the dead replica has, the survivor registers it as
disabled and then withdraws it.
"""

from __future__ import annotations

import contextlib
import time
from functools import partial
from typing import TYPE_CHECKING

from rollbook.errors import Problem
from rollbook_bridge.services.copy_repair import Publication
from rollbook_bridge.services.copy_rules import RemoteList, find_drift
from rollbook_bridge.services.remote_connection_pool import decode_instance, encode_instances, send_accepted
from rollbook_bridge.services.session_limits import is_rejection

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model import Instance
    from rollbook.model.identifiers import ServiceKey
    from rollbook_bridge.services.copy_rules import Copies, Drift
    from rollbook_bridge.services.local_sessions import LocalSide
    from rollbook_bridge.services.remote_connection_pool import Link, RemoteSide
    from rollbook_bridge.settings import BridgeSettings
    from rollbook_common.nacos_client.grpc_requests import RemoteConnection, RemoteService


class BridgedService:
    """The state of one service. Only one task at a time may call its coroutines.

    Attributes:
        is_read: Whether the remote side has ever answered the subscription.
        needs_read: Whether to read the remote list again although the subscription exists.
        read_problem: The error with which the remote side has rejected the subscription.
    """

    def __init__(
        self, key: ServiceKey, settings: BridgeSettings, local_side: LocalSide, remote_side: RemoteSide
    ) -> None:
        self.key = key
        self.remote = RemoteList()
        self.imports, self.exports = Publication(), Publication()
        self.is_read = self.needs_read = False
        self.read_problem: Problem | None = None
        self._remote_key = key._replace(namespace=settings.namespace_map[key.namespace])
        self._settings, self._local_side, self._remote_side = settings, local_side, remote_side
        self._reader: Link | None = None
        self._writer: Link | None = None
        self._subscribed_on: RemoteConnection | None = None
        self._published_on: RemoteConnection | None = None
        self._is_batch_unknown = False

    @property
    def is_exported(self) -> bool:
        """Whether an open connection lists copies, or is about to. Those of a closed one go by themselves."""
        return bool(self._writer and self._writer.connection and self.key in self._writer.batch_sizes)

    def update_remote_list(self, found: RemoteService) -> None:
        self.remote.update([*map(decode_instance, found.instances)], is_protected=found.is_protected)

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
        if self.needs_read or connection is not self._subscribed_on:
            try:
                self.update_remote_list(await connection.subscribe(self._remote_key))
                self.read_problem = link.down_since = None
            except Problem as problem:
                if self._remote_side.limits.learn_from(problem):
                    link.subscriptions.discard(self.key)
                    self._reader = None
                if not is_rejection(problem):
                    raise
                self.read_problem = problem
                self.remote.update(())
            self._subscribed_on, self.is_read, self.needs_read = connection, True, False
        self.remote.expire(time.monotonic())
        return True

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
        imports.record_drift(find_drift(imports.copies, local, origin), now)
        drift = imports.start_repair(now) if can_repair else None
        before, wanted = imports.copies, imports.omit_rejected(self.select_imports(local), now)
        if wanted == before and drift is None:
            return False
        imports.copies = wanted
        strays = {key: i for key, i in drift.strays.items() if key not in wanted} if drift else {}
        again = {*drift.missing, *drift.doubled} if drift else ()
        changed = [i for key, i in wanted.items() if before.get(key) != i or key in again]
        removed = [i for key, i in (before | strays).items() if key not in wanted]
        self._local_side.publish(self.key, [*changed, *strays.values()])
        self._local_side.withdraw(self.key, removed)
        imports.record_drift(find_drift(imports.copies, local, origin), now)
        return wanted != before

    async def export_copies(self, local: Sequence[Instance], *, can_repair: bool) -> bool:
        """Update the copies on the remote side, and return whether any of them changed."""
        now, exports, origin = time.monotonic(), self.exports, self._settings.name
        before = exports.copies
        if self._writer is None or self._writer.connection is not self._published_on:
            exports.copies, self._is_batch_unknown = {}, False
        # r-nacos removes an instance when either replica disconnects, so a loss cannot wait.
        drift = self._find_export_drift()
        exports.record_drift(drift, now, is_urgent=exports.has_lost_copies(drift))
        drift = exports.start_repair(now) if can_repair else None
        wanted = exports.omit_rejected(self.remote.select_exports(local, name=origin), now)
        limit = self._remote_side.limits.entries
        for key in sorted(wanted)[limit:] if len(wanted) > limit else ():
            problem = Problem("limit_reached", f"the bridge exports at most {limit} instances of a service")
            exports.record_rejection(wanted.pop(key), problem, now)
        if wanted != exports.copies or drift or self._is_batch_unknown:
            await self._replace_batch(wanted, drift.strays if drift else None)
            exports.record_drift(self._find_export_drift(), time.monotonic())
        elif self._writer is not None:
            self._writer.set_batch_size(self.key, len(wanted))
        return exports.copies != before

    def _find_export_drift(self) -> Drift | None:
        if self.read_problem:
            return None
        return find_drift(self.exports.copies, self.remote.instances, self._settings.name)

    async def _replace_batch(self, wanted: Copies, strays: Copies | None) -> None:
        old_link, old_connection = self._writer, self._published_on
        link = self._remote_side.find_writer(self.key, len(wanted), old_link)
        connection = link.connection
        if connection is None:
            raise Problem("registry_unreachable", link.error)
        if link is not old_link:
            self.exports.copies = {}
        self._writer, self._published_on = link, connection
        link.set_batch_size(self.key, max(len(wanted), len(self.exports.copies)))
        send = partial(self._send_batch, connection)
        try:
            if strays is not None or self._is_batch_unknown:
                try:
                    await send((strays or {}) | {k: i for k, i in self.exports.copies.items() if k in wanted})
                except Problem as problem:
                    if not is_rejection(problem):
                        raise
            for key, rejection in (await send_accepted(send, wanted, self.exports.copies)).items():
                self.exports.record_rejection(wanted[key], rejection, time.monotonic())
            link.set_batch_size(self.key, len(self.exports.copies))
        finally:
            # A service that has outgrown its link leaves it only now, so that it is listed throughout.
            if old_link is not None and old_link is not link:
                old_link.set_batch_size(self.key, 0)
                if old_connection is not None and old_connection is old_link.connection:
                    try:
                        await old_connection.set_instances(self._remote_key, [])
                    except Problem:
                        await old_connection.aclose()

    async def _send_batch(self, connection: RemoteConnection, batch: Copies) -> None:
        try:
            await connection.set_instances(self._remote_key, encode_instances(batch.values()))
        except Problem as problem:
            # The server may have applied a request that timed out.
            self._is_batch_unknown |= not is_rejection(problem)
            raise
        self.exports.copies, self._is_batch_unknown = batch, False

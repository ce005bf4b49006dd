"""Makes Nacos forget the edit of an exported copy, as it forgets the edit of any other instance.

Nacos stores an edit for the address. It starts a timer of one minute when the instance at that address is
deregistered, cancels the timer when one registers there, and deletes the edit when the timer runs out. It
does none of this for the members of a batch, which is how copies are published, and no API deletes an edit.

The bridge therefore restarts the timer by registering and deregistering a disabled, unhealthy placeholder.
It does so when it withdraws a copy, and periodically while an edited copy exists. The edit thus lasts for as
long as any replica exports the copy, and expires even if all replicas are killed.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Sequence
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook_bridge.remote_is_self_check import fetch_remote_boot_ids
from rollbook_bridge.services.copy_rules import Copies
from rollbook_bridge.services.remote_connection_pool import decode_instance, encode_instances
from rollbook_bridge.services.session_limits import is_rejection
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos_client.copy_marks import is_marked_export, mark_export
from rollbook_common.nacos_client.instance_catalog import list_all_instances
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.program.waiting import wait_for_event
lazy from rollbook_common.nacos_client.grpc_requests import RemoteConnection

log = structlog.get_logger("rollbook.bridge")

EDIT_LIFETIME: Final = 65.0
"""Seconds after which Nacos has deleted an edit by default, including the interval of its cleanup task."""

RENEWAL_INTERVAL: Final = 20.0

PUSH_DELAY: Final = 1.5
"""Seconds for which a copy can look edited merely because its latest version has not been pushed yet."""

RETRY_DELAY: Final = 2.0
SHUTDOWN_TIMEOUT: Final = 2.0


class ServiceEdits:
    """Decides which timers of one service to restart, without I/O.

    An edit that a new copy finds at its address belongs to an earlier instance, such as the one that was
    taken offline before it moved to Rollbook. That edit is left to expire, or it would hide the copy forever.
    """

    __slots__ = ("_copies", "_edited", "_inherited", "_renew_at", "_withdrawn_at", "withdrawn")

    def __init__(self) -> None:
        self.withdrawn: Copies = {}
        self._copies: Copies = {}
        self._edited: set[InstanceKey] = set()
        self._inherited: set[InstanceKey] = set()
        self._withdrawn_at: dict[InstanceKey, float] = {}
        self._renew_at = math.inf

    @property
    def due_at(self) -> float:
        return -math.inf if self.withdrawn else self._renew_at

    def is_obsolete(self, now: float) -> bool:
        is_recent = any(now - at < EDIT_LIFETIME for at in self._withdrawn_at.values())
        return not (self._copies or self.withdrawn or is_recent)

    def observe(self, copies: Copies, listed: Sequence[Instance], *, is_starting: bool, now: float) -> None:
        """Compare the copies with the remote list. A starting replica takes over the edits that it finds."""
        self._withdrawn_at = {key: at for key, at in self._withdrawn_at.items() if now - at < EDIT_LIFETIME}
        for key in self._copies.keys() - copies.keys():
            self.withdrawn[key] = self._copies[key]
            if key in self._edited:  # the edit is still the copy's own if the copy returns soon
                self._withdrawn_at[key] = now
        if not is_starting:
            self._inherited |= copies.keys() - self._copies.keys() - self._withdrawn_at.keys()
        self._copies = copies
        shown = [i for i in listed if i.key in copies and is_marked_export(i)]
        unchanged = {
            i.key for i in shown if (i.weight, i.metadata) == (copies[i.key].weight, copies[i.key].metadata)
        }
        self._inherited = {key for key in self._inherited if key in copies and key not in unchanged}
        edited = copies.keys() - unchanged - self._inherited
        if edited - self._edited:
            self._renew_at = min(self._renew_at, now + PUSH_DELAY)
        elif not edited:
            self._renew_at = math.inf
        self._edited = edited

    def disown(self, key: InstanceKey) -> None:
        """Leave the edit at this address to another instance, even after that instance has gone."""
        self._inherited.add(key)
        self._edited.discard(key)
        self._withdrawn_at.pop(key, None)

    def take_due(self, now: float) -> Copies:
        """Return the copies whose timers must be restarted now."""
        due, self.withdrawn = self.withdrawn, {}
        if now >= self._renew_at:
            self._renew_at = now + RENEWAL_INTERVAL
            due |= {key: self._copies[key] for key in self._edited}
        return due


class EditExpiry:
    """Restarts the timers over its own connection, because a registration would replace a link's batch."""

    def __init__(self, settings: BridgeSettings, server: RemoteServer) -> None:
        self._settings, self._server = settings, server
        self._services: dict[ServiceKey, ServiceEdits] = {}
        self._connection: RemoteConnection | None = None
        self._is_needed = True
        self._wake = asyncio.Event()

    def observe(
        self, key: ServiceKey, copies: Copies, listed: Sequence[Instance], *, is_starting: bool
    ) -> None:
        if self._is_needed and (copies or key in self._services):
            edits = self._services.setdefault(key, ServiceEdits())
            edits.observe(copies, listed, is_starting=is_starting, now=time.monotonic())
            if edits.withdrawn:
                self._wake.set()

    async def run(self) -> None:
        if any(await fetch_remote_boot_ids(self._settings)):
            self._is_needed = False  # The remote side is Rollbook, which expires these edits itself.
            self._services.clear()
            return
        try:
            while True:
                await wait_for_event(self._wake, PUSH_DELAY)
                self._wake.clear()
                if not await self._restart_due_timers():
                    await asyncio.sleep(RETRY_DELAY)
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SHUTDOWN_TIMEOUT):
                    await self._restart_due_timers()

    async def _restart_due_timers(self) -> bool:
        """Return false if some timers have to be tried again."""
        is_done, now = True, time.monotonic()
        for key, edits in list(self._services.items()):
            if edits.due_at > now:
                if edits.is_obsolete(now):
                    del self._services[key]
                continue
            due = edits.take_due(now)
            try:
                await self._restart_timers(key, due)
            except Problem as problem:
                # Without the catalog API of Nacos 2.3, the bridge cannot tell whose edit it would expire.
                if problem.code == "not_found" or is_rejection(problem):
                    log.debug("edit_expiry_skipped", service=str(key), detail=problem.detail)
                    due.clear()
                is_done = is_done and not due
            finally:
                edits.withdrawn |= due
        return is_done

    async def _restart_timers(self, key: ServiceKey, due: Copies) -> None:
        """Remove each copy from ``due`` once it has been handled."""
        service = key._replace(namespace=self._settings.namespace_map[key.namespace])
        # If another instance has the address, even an offline one, the edit now belongs to that instance.
        for i in map(decode_instance, await list_all_instances(self._server.api, service)):
            if not is_marked_export(i) and i.key in due:
                del due[i.key]
                self._services[key].disown(i.key)
        for copy in list(due.values()):
            if self._connection is None:
                self._connection = await self._server.connect("naming")
            try:
                await self._connection.register_instance(service, self._make_placeholder(copy))
                await self._connection.set_instances(service, [])
            except BaseException:
                connection, self._connection = self._connection, None
                await connection.aclose()  # this removes the placeholder
                raise
            del due[copy.key]

    def _make_placeholder(self, copy: Instance) -> GrpcInstance:
        placeholder = Instance(
            key=copy.key,
            ip=copy.ip,
            port=copy.port,
            cluster=copy.cluster,
            enabled=False,
            healthy=False,
            metadata={ORIGIN_KEY: self._settings.name},
        )
        return encode_instances([mark_export(placeholder)])[0]

"""Keeps the copies of all services up to date.

An event on either side only queues its service for a worker, so the work is proportional to the services that
change. Apart from the list of remote names, nothing is read for all services at once.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Final

from rollbook import Client
from rollbook.errors import Problem
from rollbook.model.identifiers import NO_PORT, InstanceKey, ServiceKey
from rollbook_bridge.services.copy_expiry import OutageGrace
from rollbook_bridge.services.copy_repair import name_reason
from rollbook_bridge.services.copy_rules import RemoteList, is_copy_from, is_service_selected
from rollbook_bridge.services.copy_writer import BridgedService
from rollbook_bridge.services.drain_acks import HeldAcks
from rollbook_bridge.services.edit_expiry import EditExpiry
from rollbook_bridge.services.leftover_edits import report_leftover_edits
from rollbook_bridge.services.local_sessions import LocalSide, find_invalid_value
from rollbook_bridge.services.remote_connection_pool import Link, RemoteSide
from rollbook_bridge.settings import BridgeSettings
from rollbook_bridge.status import BridgeStatus, Planned, Skipped
from rollbook_common.nacos_client.copy_marks import NACOS_METADATA_LIMIT, is_native, measure_metadata
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.program.pacing import Pacer
lazy from rollbook_common.nacos_client.grpc_requests import RemoteService

KIND: Final = "instances"
WORKERS: Final = 32
TICK: Final = 0.25
STARTUP_TICK: Final = 0.05
RETRY_DELAY: Final = 1.0

COMPARE_INTERVAL: Final = 120.0
"""Each remote list is read again at about this interval, in case the server has changed it without a push."""


class ServiceSync:
    """Synchronizes the selected services. ``synced`` is set once all of them have been published."""

    def __init__(
        self,
        settings: BridgeSettings,
        make_client: Callable[[], Client],
        remote: RemoteServer,
        status: BridgeStatus,
    ) -> None:
        self.synced = asyncio.Event()
        self._settings, self._server, self._status = settings, remote, status
        self._is_importing = settings.direction in {"both", "import"}
        self._is_exporting = settings.direction in {"both", "export"}
        self._local_namespaces = {theirs: ours for ours, theirs in settings.namespace_map.items()}
        self._local = LocalSide(settings, make_client, self)
        self._remote = RemoteSide(
            lambda link: self._spawn(link.keep_connected(remote, self._on_push, self._on_link_connected))
        )
        self._is_local_usable = False
        self._grace = OutageGrace(settings.keep_for)
        self._remote_names: set[ServiceKey] | None = None
        self._listing_problems: dict[str, Problem] = {}
        # Local services wait here until their namespace has been verified and listed for the first time.
        self._waiting: dict[str, set[ServiceKey]] = {name: set() for name in settings.namespace_map}
        # A service moves here from `_waiting` and stays until its first export, which is treated as part of
        # the startup even if the other namespaces started long ago.
        self._released: set[ServiceKey] = set()
        self._has_started = False  # like `synced`, but ignores the namespaces that cannot be listed
        self._services: dict[ServiceKey, BridgedService] = {}
        self._queue: asyncio.Queue[ServiceKey] = asyncio.Queue()
        self._pacer = Pacer()
        self._dirty: set[ServiceKey] = set()
        self._busy: set[ServiceKey] = set()
        self._pending: dict[ServiceKey, float] = {}  # the time of each service's oldest uncopied change
        self._failures: dict[ServiceKey, str] = {}
        self._unpublished: set[ServiceKey] = set()  # services that have never been brought up to date
        self._damaged: set[BridgedService] = set()
        self._unreadable: set[BridgedService] = set()  # services whose imports await the end of --keep-for
        self._acks = HeldAcks()
        self._edits = EditExpiry(settings, remote)
        self._counts = Counter({"import": 0, "export": 0})
        self._tasks: set[asyncio.Task[None]] = set()
        self._crashes: asyncio.Queue[BaseException] = asyncio.Queue()

    async def run(self) -> None:
        async with self._read_both_sides():
            for _ in range(WORKERS):
                self._spawn(self._work())
            self._spawn(self._compare_remote_lists())
            self._spawn(report_leftover_edits(self._settings, self._server, self._status))
            if self._is_exporting:
                self._spawn(self._edits.run())
            raise await self._crashes.get()

    async def plan(self) -> list[Planned]:
        """Return the copies that the bridge would publish. The remote side may still reject some of them."""
        omitted: list[Planned] = []

        async def read_lists(services: Iterator[BridgedService]) -> None:
            for service in services:
                while not await service.read_remote_list():  # noqa: ASYNC110  # the caller sets a timeout
                    await asyncio.sleep(STARTUP_TICK)
                if self._is_importing and service.key in (self._remote_names or ()):
                    omitted.extend(await self._list_omitted_imports(service))

        async with self._read_both_sides(fail_early=True):
            services = [self._services[key] for key in sorted(self._services)]
            unread = iter(services)
            await asyncio.gather(*(read_lists(unread) for _ in range(WORKERS)))
            return [line for service in services for line in self._plan_service(service)] + omitted

    async def _list_omitted_imports(self, service: BridgedService) -> list[Planned]:
        key, listed = service.key, {i.key: i for i in service.remote.instances}
        reasons = {i.key: "it has no port" for i in listed.values() if i.port == NO_PORT}
        for instance in await service.read_disabled_instances(self._server.api):
            if instance.key not in listed and is_native(instance):
                reasons[instance.key] = "it is offline on the remote side"
        return [Planned(KIND, "import", f"{key} {name}", "skip", reason) for name, reason in reasons.items()]

    def _plan_service(self, service: BridgedService) -> Iterator[Planned]:
        local = self._local.get_instances(service.key)
        if service.read_problem:
            yield Planned(KIND, "import", str(service.key), "skip", service.read_problem.detail)
        imports = service.select_imports(local) if self._is_importing else {}
        exports = service.remote.select_exports(local, name=self._settings.name) if self._is_exporting else {}
        for direction, copies in (("import", imports), ("export", exports)):
            for key, copy in sorted(copies.items()):
                error = find_invalid_value(service.key, copy) if direction == "import" else ""
                state = ("healthy" if copy.healthy else "unhealthy") if copy.enabled else "disabled"
                detail, size = f"{state}, weight {copy.weight:g}", measure_metadata(copy)
                if direction == "export" and size > NACOS_METADATA_LIMIT:
                    detail += (
                        f"; Nacos rejects its {size} characters of metadata unless the default limit of "
                        f"{NACOS_METADATA_LIMIT} has been raised"
                    )
                yield Planned(
                    KIND, direction, f"{service.key} {key}", "skip" if error else "copy", error or detail
                )

    @contextlib.asynccontextmanager
    async def _read_both_sides(self, *, fail_early: bool = False) -> AsyncIterator[None]:
        try:
            self._local.start()
            link = self._remote.add_link()
            for loop in (self._poll_remote_names, self._maintain_local_side, self._watch_deadlines):
                self._spawn(loop())
            while not self._is_local_usable or self._remote_names is None or link.connection is None:
                if fail_early and self._listing_problems:
                    break
                if not self._crashes.empty():
                    raise self._crashes.get_nowait()
                await asyncio.sleep(STARTUP_TICK)
            if fail_early and self._listing_problems:
                raise next(iter(self._listing_problems.values()))
            yield
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, self._local.aclose(), return_exceptions=True)

    def _spawn(self, loop: Coroutine[None, None, None]) -> None:
        def on_done(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self._crashes.put_nowait(error)

        task = asyncio.create_task(loop)
        task.add_done_callback(on_done)
        self._tasks.add(task)

    # --- events ------------------------------------------------------------------------------------------

    def on_local_change(self, key: ServiceKey) -> None:
        # A stale replica may have copies in a service that the remote side no longer lists.
        origin = self._settings.remote_name
        if self._is_exporting or (
            key not in self._services and any(is_copy_from(i, origin) for i in self._local.get_instances(key))
        ):
            self._track(key)
        self._enqueue(key)

    def on_import_rejected(self, key: ServiceKey, instance: InstanceKey, problem: Problem) -> None:
        service = self._services.get(key)
        if service is not None and instance in service.imports.copies:
            service.imports.record_rejection(service.imports.copies.pop(instance), problem, time.monotonic())
            self._enqueue(key)

    def hold_ack(self, key: ServiceKey, send: Callable[[], None]) -> bool:
        """Hold an acknowledgment until the remote side has the change, so that drains cover its callers."""
        service = self._services.get(key)
        if service is None or not service.is_exported:
            return False
        self._acks.hold(key, send)
        self._enqueue(key)
        return True

    def _on_push(self, found: RemoteService) -> None:
        key = found.key._replace(namespace=self._local_namespaces.get(found.key.namespace, ""))
        if key in self._services:
            self._services[key].update_remote_list(found)
            self._enqueue(key)

    def _on_link_connected(self, link: Link) -> None:
        grace = self._grace.after_restart
        for key in link.subscriptions:
            self._services[key].remote.retain(time.monotonic() + grace)
        if link.subscriptions:
            asyncio.get_running_loop().call_later(grace + TICK, self._enqueue_all, link.subscriptions)
        self._unpublished.update(link.batch_sizes)
        self._enqueue_all([*link.subscriptions, *link.batch_sizes, *self._pending])

    def _track(self, key: ServiceKey) -> None:
        if key.namespace in self._waiting:
            self._waiting[key.namespace].add(key)
        elif key not in self._services:
            self._services[key] = BridgedService(key, self._settings, self._local, self._remote)
            self._unpublished.add(key)

    def _enqueue(self, key: ServiceKey) -> None:
        if key in self._services and key not in self._dirty:
            self._dirty.add(key)
            self._pending.setdefault(key, time.monotonic())
            if key not in self._busy:
                self._queue.put_nowait(key)

    def _read_again(self, service: BridgedService) -> None:
        service.needs_read = True
        self._enqueue(service.key)

    def _enqueue_all(self, keys: Iterable[ServiceKey]) -> None:
        for key in keys:
            self._enqueue(key)

    # --- workers -----------------------------------------------------------------------------------------

    async def _work(self) -> None:
        while True:
            key = await self._queue.get()
            service, began = self._services[key], time.monotonic()
            self._dirty.remove(key)
            self._busy.add(key)
            try:
                is_done = await self._reconcile(service)
                self._failures.pop(key, None)
            except Problem as problem:
                is_done, delay = False, STARTUP_TICK
                if not self._remote.limits.learn_from(problem):
                    self._failures[key], delay = problem.detail, RETRY_DELAY
                asyncio.get_running_loop().call_later(delay, self._enqueue, key)
            self._report(service)
            if is_done and self._is_obsolete(service):
                await service.unsubscribe()
                if key not in self._dirty:
                    del self._services[key]
            self._busy.remove(key)
            if is_done:
                del self._pending[key]
                self._unpublished.discard(key)
            if key in self._dirty:
                self._pending.setdefault(key, began)
                self._queue.put_nowait(key)
            await self._pacer.pause_if_due()

    async def _reconcile(self, service: BridgedService) -> bool:
        """Bring both sides up to date, and return false if that has to wait for a connection."""
        key, can_repair = service.key, self._can_repair
        try:
            is_connected = await service.read_remote_list()
        finally:
            # This also runs without a connection, to withdraw the copies when --keep-for ends.
            can_import = self._is_importing and service.is_read
            if can_import and service.import_copies(can_repair=can_repair and not self._local.read_error):
                self._observe_lag(key, "import")
        # A replica that cannot read Rollbook looks for tombstones. It does not have to poll, because a new
        # tombstone causes a push, even though the pushed list omits it.
        disabled = []
        if self._local.read_error and is_connected and service.exports.copies:
            disabled = await service.read_disabled_instances(self._server.api)
        # Acknowledgments that arrive during the export belong to a later list, and wait for the next one.
        acks = self._acks.list_held(key)
        if self._is_exporting and (is_connected or service.is_exported):
            local = self._local.get_instances(key) if self._is_local_usable else ()
            can_repair = can_repair and is_connected and self._is_local_usable
            if await service.export_copies(local, disabled, can_repair=can_repair):
                self._observe_lag(key, "export")
            if not service.read_problem:
                copies, listed = service.exports.copies, service.remote.instances
                is_starting = not self._has_started or key in self._released
                self._edits.observe(key, copies, listed, is_starting=is_starting)
                self._released.discard(key)
        for send in acks:
            self._acks.release(key, send)
        return is_connected

    @property
    def _can_repair(self) -> bool:
        """Whether repairs can run. During the first pass, the lists lag too much to detect drift."""
        return self._has_started or not self._unpublished

    def _observe_lag(self, key: ServiceKey, direction: str) -> None:
        if self._has_started:
            self._status.observe_lag(KIND, direction, time.monotonic() - self._pending[key])

    def _is_obsolete(self, service: BridgedService) -> bool:
        return (
            service.key not in (self._remote_names or ())
            and service.remote.is_empty
            and not (service.imports.copies or service.exports.copies)
            and service not in self._damaged
            and not (self._is_exporting and self._local.get_instances(service.key))
        )

    def _report(self, service: BridgedService) -> None:
        key = service.key
        skipped = []
        for direction, publication in (("import", service.imports), ("export", service.exports)):
            self._counts[direction] += publication.take_count_change()
            for instance, reason, detail in publication.list_problems():
                skipped.append(Skipped(KIND, direction, f"{key} {instance}", reason, detail))
        problem = service.read_problem
        if problem and self._is_importing and not self._is_obsolete(service):
            skipped.append(Skipped(KIND, "import", str(key), name_reason(problem), problem.detail))
        self._status.set_skipped(key, skipped)
        if service.unreadable_since is not None and service.imports.copies:
            self._unreadable.add(service)
        else:
            self._unreadable.discard(service)
        is_disputed = service.import_corrections.due_at or service.export_corrections.due_at
        if service.imports.is_intact and service.exports.is_intact and not is_disputed:
            self._damaged.discard(service)
        else:
            self._damaged.add(service)

    # --- periodic tasks ----------------------------------------------------------------------------------

    async def _poll_remote_names(self) -> None:
        listings: dict[str, list[ServiceKey]] = {}  # a failed listing keeps the previous result
        while self._is_importing or self._waiting:
            problems = {}
            for namespace in self._settings.namespace_map:
                try:
                    listings[namespace] = await self._list_remote_names(namespace)
                except Problem as problem:
                    problems[namespace] = problem
            names = {key for keys in listings.values() for key in keys}
            changed = names ^ (self._remote_names or set())
            for namespace in listings:
                released = self._waiting.pop(namespace, set())
                self._released |= released
                changed |= released
            were_denied = self._find_denied_namespaces()
            self._remote_names, self._listing_problems = names, problems
            for key in changed:
                if is_service_selected(key, self._settings.service_patterns):
                    self._track(key)
                    self._enqueue(key)
            if self._find_denied_namespaces() != were_denied:
                # Existing subscriptions do not reveal that the permissions have changed.
                for service in self._services.values():
                    self._read_again(service)
            await asyncio.sleep(self._settings.poll_interval)

    async def _list_remote_names(self, ours: str) -> list[ServiceKey]:
        self._status.check_verified(ours)
        theirs = self._settings.namespace_map[ours]
        try:
            keys = await self._server.list_services(theirs) if self._is_importing else []
        except Problem as problem:
            if problem.code != "forbidden":
                raise
            detail = f"missing read permission for the services in the remote namespace {theirs}"
            raise Problem("forbidden", f"{detail}: {problem.detail}") from None
        return keys if ours == theirs else [key._replace(namespace=ours) for key in keys]

    def _find_denied_namespaces(self) -> set[str]:
        return {n for n, p in self._listing_problems.items() if p.code in {"forbidden", "unauthenticated"}}

    async def _compare_remote_lists(self) -> None:
        while True:
            await asyncio.sleep(self._settings.poll_interval)
            # Reading one list at a time keeps real changes from queuing behind the comparisons.
            keys = list(self._services)
            for key in keys:
                await asyncio.sleep(min(self._settings.poll_interval, COMPARE_INTERVAL / len(keys)))
                if key in self._services:
                    self._read_again(self._services[key])

    async def _maintain_local_side(self) -> None:
        while True:
            await asyncio.sleep(RETRY_DELAY)
            await self._local.maintain()

    async def _watch_deadlines(self) -> None:
        while True:
            await asyncio.sleep(TICK if self._has_started else STARTUP_TICK)
            now = time.monotonic()
            self._check_outages(now)
            for service in self._damaged if self._can_repair else ():
                if self._is_repair_due(service, now):
                    # Reread the list before repairing, because a delayed push can look like drift.
                    self._read_again(service)
            self._publish_status()

    def _is_repair_due(self, service: BridgedService, now: float) -> bool:
        if service.import_corrections.is_due(now) and service.key not in self._busy:
            return True  # even if the service is pending because the remote side is unreachable
        return service.key not in self._pending and (
            (service.imports.is_due(now) and not self._local.read_error)
            or service.exports.is_due(now)
            or service.export_corrections.is_due(now)
        )

    def _check_outages(self, now: float) -> None:
        """Withdraw the copies from a side that has been unreachable or unreadable for ``--keep-for``."""
        if self._grace.record_local_state(now, is_down=bool(self._local.read_error)):
            self._enqueue_all(self._services)  # the exports have just become stale or current
        if self._is_local_usable:
            is_usable = not self._grace.has_local_expired(now)
        else:
            is_usable = self._local.is_complete()
        if is_usable != self._is_local_usable:
            self._is_local_usable = is_usable
            self._enqueue_all(self._services)
        for link in self._remote.links:
            if self._grace.has_expired(link.down_since, now):
                link.down_since = None
                for key in link.subscriptions:
                    self._services[key].remote = RemoteList()
                    self._read_again(self._services[key])
        for service in [s for s in self._unreadable if s.has_been_unreadable_too_long(now)]:
            self._unreadable.remove(service)
            self._read_again(service)

    def _publish_status(self) -> None:
        errors = [link.error for link in self._remote.links]
        errors += (problem.detail for problem in self._listing_problems.values())
        errors += self._failures.values()
        remote_error = next(filter(None, errors), "")
        is_connected = self._remote.links[0].connection is not None
        if not self.synced.is_set() and not self._unpublished and is_connected:
            remote_error = remote_error or self._find_denial()
            if not self._local.error and self._is_published():
                self._has_started = len(self._waiting) < len(self._settings.namespace_map)
                if not remote_error:
                    self.synced.set()
        # Do not report a link's state until its first connection attempt has finished.
        if self._local.error or self._local.has_answered:
            self._status.set_connected("registry", self._local.error)
        if remote_error or is_connected:
            self._status.set_connected("remote", remote_error)
        self._status.set_pending(KIND, min(self._pending.values(), default=None))
        for direction, count in self._counts.items():
            self._status.set_count(KIND, direction, count)

    def _is_published(self) -> bool:
        is_read = self._is_local_usable and self._remote_names is not None
        return is_read and self._local.is_published()

    def _find_denial(self) -> str:
        """Return the error if the remote side forbids a whole direction.

        A replica with the wrong permissions must not become ready, or it would replace one that works.
        """
        errors: list[tuple[str, str]] = []
        if self._is_importing and not self._counts["import"]:
            errors += ((p.code, p.detail) for s in self._services.values() if (p := s.read_problem))
        if not self._counts["export"]:
            errors += (problem[1:] for s in self._damaged for problem in s.exports.list_problems())
        return next((detail for reason, detail in errors if reason == "forbidden"), "")

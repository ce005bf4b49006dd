"""The registry's core, which connects the catalog to its clock, lease expiry, and subscriptions."""

import asyncio
import contextlib
import logging
import random
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any, Final, Protocol

import structlog

from rollbook.errors import Problem, over_limit
from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook_common.program.pacing import Pacer, run_paced
from rollbook_common.program.pausable_computations import Steps
from rollbook_common.program.wording import format_count
from rollbook_registry.discovery.initial_sync import InitialSync
from rollbook_registry.discovery.metrics import DiscoveryMetrics, add_catalog_metrics
from rollbook_registry.discovery.outage_detection import LOSS_REASONS, OutageState, OutageTracker
from rollbook_registry.discovery.settings import DiscoverySettings
from rollbook_registry.discovery.subscriptions.subscriptions import Subscriptions
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.containers.timer_wheel import TimerWheel
from rollbook_registry.naming.expiry import LeaseExpiry
from rollbook_registry.naming.model.events import (
    EntryEvent,
    EventReason,
    InstanceRegistered,
    LeaseChanged,
    LeaseDeadline,
    LeaseWritten,
    PodReported,
    PodsEnded,
    ServiceChanged,
    ServiceRemoved,
)
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings, make_heartbeat_clock
from rollbook_registry.naming.model.leases import Registration
from rollbook_registry.naming.model.shared_networks import SharedNetworks
from rollbook_registry.naming.reports import drift
from rollbook_registry.naming.reports.event_history import EventHistory, PastEvent
from rollbook_registry.naming.reports.health_history import HealthHistory
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits
from rollbook_registry.runtime.metrics import MetricsRegistry


class OtherReplicas(Protocol):
    def handle_http_heartbeat(self, lease: LeaseId, ref: EntryRef, term: int) -> None: ...

    async def remove_at_origins(
        self, registrations: Collection[Registration], reason: EventReason
    ) -> None: ...

    async def exchange_writes(self) -> None: ...

    def serving_replicas(self) -> set[int]: ...

    def share_outages(self, state: OutageState) -> None: ...

    def add_replica_barrier(
        self,
        keys: Collection[ServiceKey],
        pod: str,
        on_acknowledged: Callable[[], None],
        max_proxy_delay: float,
    ) -> Callable[[], int]: ...


log = structlog.get_logger("rollbook.registry")


CLEANUP_INTERVAL: Final = 5.0
CLOCK_STEP: Final = 0.001
"""Resolution of :meth:`Registry.now`, in seconds.

Every instance stores the time of its last heartbeat. Timestamps within one step share a single float object,
which saves memory.
"""

_INFO_REASONS: Final = {
    EventReason.SILENT,
    EventReason.EXPIRED,
    EventReason.RECOVERED,
    EventReason.PROTECTED,
    EventReason.ADDRESS_FENCED,
    EventReason.FORCED,
    EventReason.HIDDEN,
    EventReason.OVERRIDDEN,
    EventReason.OVERRIDE_LIFTED,
}


class Registry:
    """Owns one replica's catalog and the parts that react to it, such as expiry and subscriptions.

    The catalog has no clock and calls nobody, so this class supplies the time and delivers the events. Run
    commands through :meth:`apply`. The methods for plain HTTP clients and :meth:`maintenance_steps` call the
    catalog directly, but they deliver its events in the same way.

    Events are dispatched synchronously, even if the command raises an error. No other task can therefore see
    a change that the ``listeners`` have not received, which is what keeps subscribers, replicas, and
    snapshots consistent without locks. In exchange, a listener must be quick, and must queue any slow work
    for later.

    Higher layers attach themselves through ``listeners``, ``commit_listeners``, and ``other_replicas``, so
    this class imports none of them. It does not check permissions. The APIs do that before they call it.
    """

    def __init__(
        self,
        settings: DiscoverySettings,
        *,
        clock: Callable[[], float],
        wall: Callable[[], float],
        metrics: MetricsRegistry | None = None,
        ordinal: int = 0,
        has_replicas: bool = False,
        has_anonymous_clients: bool = False,
    ) -> None:
        """``clock`` must return monotonic time and ``wall`` must return Unix time, both in seconds."""
        self.settings = settings
        self.boot = secrets.token_hex(4)
        metrics = metrics or MetricsRegistry()
        self.metrics = DiscoveryMetrics(metrics)
        self.catalog = Catalog(
            ExpiryTimings(
                unhealthy_after=settings.unhealthy_after,
                remove_after=settings.remove_after,
                operator_remove_after=settings.operator_remove_after,
                empty_service_ttl=settings.empty_service_after,
                reconnection_grace=settings.nacos_reconnection,
            ),
            settings.make_quotas(has_anonymous_clients=has_anonymous_clients),
            ordinal=ordinal,
            has_replicas=has_replicas,
            shared_networks=SharedNetworks(settings.shared_networks),
        )
        self.history = EventHistory(settings.max_events)
        self.health_history = HealthHistory(self.catalog.services, clock)
        self.outages = OutageTracker(
            self.catalog.services,
            self.history,
            retention=settings.outage_retention,
            wall=wall,
            laptop_namespaces=self.catalog.shared_networks.by_namespace,
        )
        self.subscriptions = Subscriptions(
            boot=self.boot,
            get_service=self.catalog.get_service,
            services_in=self.catalog.services.services_in,
            wall=wall,
            clock=clock,
            on_acknowledged=self.metrics.push_seconds.observe,
            on_coalesced=self.metrics.coalesced_changes.inc,
            get_settings=self.catalog.durable_records.subscriber_settings,
            awaits_callers=self.catalog.groups.nacos_pods.awaits_callers,
        )
        self._clock = clock
        self._wall = wall
        self._started = clock()
        self._stall_free_clock = make_heartbeat_clock(self._started, tick=settings.expiry_tick)
        self._latest_now = self._started
        self.expiry = LeaseExpiry(
            self.catalog.expiry,
            TimerWheel(self._started, tick=settings.expiry_tick),
            SelfPreservation(
                SelfPreservationLimits(
                    share=settings.self_preservation_share,
                    floor=settings.self_preservation_floor,
                    window=settings.self_preservation_window,
                ),
                random.Random(),  # noqa: S311  # not used for security
            ),
        )
        add_catalog_metrics(
            metrics,
            self.catalog,
            subscriptions=self.subscriptions,
            self_preservation=self.expiry.self_preservation,
            outages=self.outages,
            count_drift=self.count_drift,
        )
        self.initial_sync = InitialSync(
            self.catalog, self.subscriptions, started=self._started, duration=settings.remove_after
        )
        self.complete_initial_sync = self.initial_sync.complete
        self._cleaned_up_at = self._started
        self._deferred_commands: deque[tuple[Callable[[Catalog, float], object], int]] = deque()
        self._deferred_entries = 0
        self._command_deferred = asyncio.Event()
        self._log = log.bind()
        # Check the log level only once, because every registration emits debug events.
        self._logs_debug: bool = self._log.is_enabled_for(logging.DEBUG)
        self.listeners: dict[type, list[Callable[[Any], None]]] = {
            InstanceRegistered: [
                self.expiry.schedule_lease_check,
                self._record_entry_event,
                self._notify_service_listeners,
            ],
            ServiceChanged: [
                self.subscriptions.queue_service_change,
                self.health_history.record_change,
            ],
            ServiceRemoved: [
                self.subscriptions.handle_service_removal,
                self.health_history.record_removal,
                self.initial_sync.remember_removed_service,
            ],
            LeaseDeadline: [self.expiry.schedule_lease_check],
            EntryEvent: [self._record_entry_event],
            LeaseChanged: [self.expiry.cancel_lease_check],
            LeaseWritten: [],
            PastEvent: [self.history.note_change],  # for new entries in the durable history
            PodReported: [],
            PodsEnded: [self.initial_sync.remember_ended_pods],
        }
        if self._logs_debug:
            self.listeners[LeaseChanged].append(self._log_lease_change)
        self.other_replicas: OtherReplicas | None = None
        self.commit_listeners: list[Callable[[], None]] = []
        """Callbacks that run after a command's events are dispatched and before its response is sent."""

    def now(self) -> float:
        """Return the current time on the catalog's clock, which excludes process stalls."""
        now = self._stall_free_clock.read_clock(self._clock())
        if not 0.0 <= now - self._latest_now < CLOCK_STEP:
            self._latest_now = now
        return self._latest_now

    def note_overload(self, port: str) -> None:
        """Record that a client was turned away or delayed, which pauses timeouts for disconnected clients."""
        now = self.now()
        if not self.catalog.overloads.list_overloaded_ports(now):
            self._log.warning(
                "overloaded",
                port=port,
                effect="connections or logins are delayed, so disconnected clients get more time to return",
                remedy="this is normal for a short time after a restart; if it continues, give the registry "
                "a full CPU core or add replicas",
            )
        self.catalog.overloads.record_rejection(port, now)

    def apply[T](self, command: Callable[[Catalog, float], T], *, commit: bool = True) -> T:
        """Run a command, dispatch its events, and journal its removals.

        With ``commit=False``, the removals of one event loop iteration share a journal write. Use it only if
        the client's connection calls :meth:`commit` before it sends anything.
        """
        try:
            return command(self.catalog, self.now())
        finally:
            self._dispatch_events(commit=commit)

    def register_http_instance(
        self,
        lease: LeaseId,
        entry: Entry,
        client: str = "",
        interned: bool = False,  # noqa: FBT001, FBT002  # forwarding keywords would slow down the hot path
        reported_ip: str | None = None,
        from_heartbeat: bool = False,  # noqa: FBT001, FBT002  # as above
    ) -> int:
        """Register an instance for a plain HTTP client, bypassing :meth:`apply` to avoid a closure."""
        try:
            term = self.catalog.http_instances.register_http_instance(
                lease,
                entry,
                term=0,
                now=self.now(),
                interned=interned,
                registrant=client,
                reported_ip=reported_ip,
                from_heartbeat=from_heartbeat,
            )
            if self.catalog.groups.nacos_pods.by_address:
                self.catalog.groups.nacos_pods.note_http_lease(client.rpartition(" ")[2], lease)
            return term
        finally:
            self._dispatch_events()

    def is_own_instance(self, lease: LeaseId, ref: EntryRef, client: str) -> bool:
        """Return whether ``client``, from `name_registrant`, registered an instance over HTTP.

        If this replica does not know the registrant, it compares the client's address with the instance's.
        """
        known = self.catalog.leases.by_id.get(lease)
        held = known.find_entry(ref) if known is not None else None
        if held is None:
            return False
        return held.registrant == client if held.registrant else client.rpartition(" ")[2] == ref.ip

    def deregister_http_instance(self, lease: LeaseId, ref: EntryRef) -> bool:
        """Call :meth:`.SingleEntryCommands.deregister_single_entry`, and return whether it applied.

        The removal is not journaled until :meth:`commit`, so that the removals of one event loop iteration
        share a write. The HTTP fast path commits before it sends any response.
        """
        if self.other_replicas is not None:
            return False  # The caller must use `order_across_replicas`.
        if not self.catalog.single_entries.deregister_single_entry(lease, ref, self.now()):
            return False
        self._dispatch_events(commit=False)
        return True

    @contextlib.asynccontextmanager
    async def order_across_replicas(self) -> AsyncIterator[None]:
        """Order a deregistration after all earlier requests to any replica, and before all later ones.

        A plain HTTP client can send each request to a different replica, faster than the writes spread.
        Timestamps could not order such requests, because clocks differ by more than the time between them.
        """
        if self.other_replicas is not None:
            await self.other_replicas.exchange_writes()
        yield
        if self.other_replicas is not None:
            await self.other_replicas.exchange_writes()

    def commit(self) -> None:
        for flush in self.commit_listeners:
            flush()

    async def deregister_everywhere(
        self, ref: EntryRef, *, include_operators: bool, reason: EventReason = EventReason.DEREGISTERED
    ) -> bool:
        """Remove an ephemeral instance from the leases of all replicas, and return whether it existed.

        Raises:
            Problem: 503 ``registry_unreachable`` if another replica does not confirm the removal.
        """
        removed = self.apply(
            lambda c, now: c.registrations.deregister_from_all(
                ref, include_operators=include_operators, now=now, reason=reason
            )
        )
        self.commit()  # Another request may have just removed the instance without committing.
        remote = self.catalog.registrations.find_registrations(ref, include_operators=include_operators)
        if remote and self.other_replicas is not None:
            await self.other_replicas.remove_at_origins(remote, reason)
        return removed or bool(remote)

    def count_drift(self) -> dict[drift.DriftKind, int]:
        return drift.count_drifting_pods(self.catalog, self.now(), stuck_after=self.settings.stuck_after)

    def record_http_heartbeat(self, lease: LeaseId, ref: EntryRef, *, term: int) -> None:
        if self.other_replicas is not None:
            self.other_replicas.handle_http_heartbeat(lease, ref, term)
            return
        try:
            self.catalog.http_instances.renew_http_instance(lease, ref, term=term, now=self.now())
        finally:
            self._dispatch_events()

    def add_barrier(
        self,
        keys: Collection[ServiceKey],
        on_acknowledged: Callable[[], None],
        *,
        max_proxy_delay: float,
        pod: str = "",
    ) -> Callable[[], int]:
        """Call ``on_acknowledged`` once the current subscribers on all replicas have the current lists.

        ``pod`` is the UID of the draining pod, if there is one. The returned function removes the barrier and
        returns the number of outstanding acknowledgments.
        """
        if self.other_replicas is None:
            return self.subscriptions.add_subscriber_barrier(keys, on_acknowledged, max_proxy_delay)
        left = 2

        def count_down() -> None:
            nonlocal left
            left -= 1
            if not left:
                on_acknowledged()

        remove_remote = self.other_replicas.add_replica_barrier(keys, pod, count_down, max_proxy_delay)
        remove_local = self.subscriptions.add_subscriber_barrier(keys, count_down, max_proxy_delay)
        return lambda: remove_local() + remove_remote()

    def defer_command(self, command: Callable[[Catalog, float], object], *, entries: int = 1) -> None:
        """Queue a command to run in the background, so that it does not delay the current request.

        Raises:
            Problem: 429 ``limit_reached`` if the queue is full. The client retries with its next heartbeat.
        """
        limit = self.settings.max_deferred
        if self._deferred_entries + entries > limit:
            raise over_limit(
                f"cannot queue {format_count(entries, 'more instance')} from heartbeats: "
                f"{self._deferred_entries} are "
                f"already waiting to be registered, and the limit is {limit}",
                "--max-deferred",
                limit,
            )
        self._deferred_commands.append((command, entries))
        self._deferred_entries += entries
        self._command_deferred.set()

    async def run_background_tasks(self) -> None:
        # Startup may have waited for etcd. Advance the clock now so that the wait is not logged as a stall.
        self._stall_free_clock.advance_clock(self._clock())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._run_expiry_loop(), name="expiry")
            tasks.create_task(self._run_deferred_commands(), name="deferred")

    def maintenance_steps(self) -> Steps[None]:
        now = self._read_clock()
        was_active = self.expiry.self_preservation.active
        for _ in self.expiry.expiry_steps(now):
            self._dispatch_events()
            yield
            self._read_clock()
        self._log_self_preservation(before=was_active)
        self.health_history.record_pending()
        if now - self._cleaned_up_at >= CLEANUP_INTERVAL:
            self._cleaned_up_at = now
            for _ in self.catalog.clean_up_in_steps(now):
                self._dispatch_events()
                yield
                self._read_clock()
        self._dispatch_events()
        self.initial_sync.complete_if_due(now)

    def _read_clock(self) -> float:
        stalled_before = self._stall_free_clock.stalled_seconds
        now = self._stall_free_clock.advance_clock(self._clock())
        if self._stall_free_clock.stalled_seconds > stalled_before:
            missed = self._stall_free_clock.stalled_seconds - stalled_before
            self.metrics.uncounted_seconds.inc(missed)
            log.warning(
                "stalled",
                seconds=round(missed, 3),
                effect="the stall does not count toward heartbeat timeouts",
            )
        return now

    async def _run_expiry_loop(self) -> None:
        tick = self.settings.expiry_tick
        while True:
            due = self._clock() + tick
            await asyncio.sleep(tick)
            self.metrics.loop_lag.set(max(0.0, self._clock() - due))
            await run_paced(self.maintenance_steps())

    async def _run_deferred_commands(self) -> None:
        while True:
            await self._command_deferred.wait()
            self._command_deferred.clear()
            pacer = Pacer()
            while self._deferred_commands:
                command, entries = self._deferred_commands.popleft()
                self._deferred_entries -= entries
                try:
                    self.apply(command)
                except Problem as problem:
                    log.info("heartbeat_not_registered", code=problem.code, detail=problem.detail)
                await pacer.pause_if_due()

    def _dispatch_events(self, *, commit: bool = True) -> None:
        events = self.catalog.take_combined_events()
        if not events:
            return  # most heartbeats produce no events
        listeners = self.listeners
        for event in events:
            for listener in listeners[type(event)]:
                listener(event)
        if self.outages.is_watching:
            self.outages.record_changes(events)
        if commit:
            for flush in self.commit_listeners:
                flush()

    def _notify_service_listeners(self, event: InstanceRegistered) -> None:
        for listener in self.listeners[ServiceChanged]:
            listener(event)

    def _log_lease_change(self, event: LeaseChanged) -> None:
        self._log.debug("lease", lease=event.lease, term=event.term, reason=event.reason.value)

    def _log_self_preservation(self, *, before: bool) -> None:
        protection = self.expiry.self_preservation
        if protection.active and not before:
            self._log.warning(
                "protection_begins",
                kept=protection.kept_count,
                effect="many leases stopped sending heartbeats at the same time, so self-preservation is "
                "keeping most of their instances registered",
            )
        elif before and not protection.active:
            self._log.warning("protection_ends")

    def _record_entry_event(self, event: EntryEvent | InstanceRegistered) -> None:
        reason = event.reason
        version, is_unhealthy = 0, False
        if (service := self.catalog.services.get(event.service)) is not None:
            version = service.version
            if reason is EventReason.UPDATED and (updated := service.instances.get(event.key)) is not None:
                is_unhealthy = not updated.healthy
        self.history.add_event(
            PastEvent(self._wall(), event.service, event.key, reason, version, "", "", is_unhealthy)
        )
        self.metrics.events.counts[reason,] += 1
        if reason in LOSS_REASONS and isinstance(event, EntryEvent):
            self.outages.record_loss(event)
        if reason not in _INFO_REASONS:
            if self._logs_debug:
                self._log.debug(reason.value, service=str(event.service), instance=event.key)
            return
        self._log.info(reason.value, service=str(event.service), instance=event.key)
        if reason is EventReason.SILENT:
            self.metrics.expirations.labels("unhealthy").inc()
        elif reason is EventReason.EXPIRED:
            self.metrics.expirations.labels("removed").inc()

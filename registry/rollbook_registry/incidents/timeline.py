"""Merges the durable history, the versions of configurations, and the events in memory into one timeline.

Each page scans these sources in small steps, keeps the newest entries, and groups them into bursts. Retention
differs by source, so each page reports how far back each one goes.
"""

import contextlib
import heapq
import math
import time
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.timeline import (
    ADMIN,
    CONFIG,
    ROLLOUT,
    SERVICE,
    SUSPECT_SECONDS,
    Horizon,
    Timeline,
    TimelineEntry,
    TimelineRow,
)
from rollbook_common.program.pacing import paced
from rollbook_registry.auth.audit import can_see_authors
from rollbook_registry.auth.core.identity import ClientIdentity, Role, format_author
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import FORMAL, PROPOSAL, VersionKey
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.incidents.core.history import ALL_RECORDS
from rollbook_registry.incidents.core.reports import ReachedService, UsageQuestion
from rollbook_registry.incidents.suspects import SuspectFinder
from rollbook_registry.incidents.timeline_entries import (
    describe_change,
    describe_event,
    describe_workload_event,
)
from rollbook_registry.incidents.undo import find_numbered_record
from rollbook_registry.incidents.usage import ServiceUsage, merge_periods
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.service_filter import ServiceFilter
from rollbook_registry.naming.reports.event_history import MAX_EVENTS_PER_SERVICE, show_author
from rollbook_registry.naming.reports.namespaces import find_namespaces
lazy from rollbook_registry.replication.replicator import Replication

MAX_ENTRIES: Final = 1000
"""The maximum number of entries on one page. A longer burst continues on the next page."""
MAX_BURST_ENTRIES: Final = 20_000
MAX_HORIZONS: Final = 20

BURST_GAP: Final = 120.0
"""The longest pause within a burst, in seconds. A rollout pauses while each application starts."""
UNEXPLAINED_BURST_GAP: Final = 5.0
"""The longest pause between publishes without a note. It is short, so that only scripted ones are grouped."""

_ROLLOUT_ACTIONS: Final = frozenset(
    reason.value
    for reason in (
        EventReason.REGISTERED,
        EventReason.UPDATED,
        EventReason.ATTACHED,
        EventReason.APPLICATION_UP,
        EventReason.SUPERSEDED,
        EventReason.POD_CLOSED,
        EventReason.DEREGISTERED,
        EventReason.RELEASED,
    )
)
"""The events of an ordinary rollout. Failures form separate bursts, so that they are not overlooked."""


class TimelineFilter(NamedTuple):
    """Selects entries. ``service`` also selects the configuration changes that have reached that service.

    ``service`` and ``author`` match any part of a name, in any letter case.

    Attributes:
        until: The exclusive end of the period, as a Unix time.
        only_recent: Whether to read only the latest few hundred events, which is much faster.
    """

    namespace: str = ""
    service: str = ""
    author: str = ""
    since: float = 0.0
    until: float = math.inf
    only_recent: bool = False
    kind: str = ""
    is_partial_namespace: bool = False

    def selects_namespace(self, name: str) -> bool:
        return (
            self.namespace.lower() in name.lower()
            if self.is_partial_namespace
            else self.namespace in {"", name}
        )

    def selects_service(self, service: ServiceKey) -> bool:
        return self.selects_namespace(service.namespace) and self.service.lower() in service.name.lower()


class _Newest:
    """Keeps the newest entries that match a filter. Callers can skip entries older than ``floor``."""

    def __init__(self, wanted: TimelineFilter, limit: int) -> None:
        self._wanted, self._limit = wanted, limit
        self._author = format_author(wanted.author).lower()
        self._heap: list[tuple[float, int, TimelineEntry]] = []
        self._count = 0
        self._versions: set[tuple[ConfigKey, str, float]] = set()
        self.floor = wanted.since

    def covers(self, at: float) -> bool:
        return self.floor <= at < self._wanted.until

    def add(self, entry: TimelineEntry) -> None:
        if entry.kind == CONFIG:
            # A recent version is both in its configuration's history and in the durable history.
            if (version := (entry.config, entry.gray, entry.at)) in self._versions:
                return
            self._versions.add(version)
        if self._author in entry.author.lower() and self._wanted.kind in {"", entry.kind}:
            self._count += 1
            heapq.heappush(self._heap, (entry.at, self._count, entry))
            if len(self._heap) > self._limit:
                self.floor = heapq.heappop(self._heap)[0]

    def list_entries(self) -> tuple[list[TimelineEntry], bool]:
        """Return the entries, newest first, and whether there are older ones."""
        entries, has_more = (
            [entry for *_, entry in sorted(self._heap, reverse=True)],
            self._count > self._limit,
        )
        # A page must not end between two entries that have the same time.
        return [entry for entry in entries if not has_more or entry.at > self.floor] or entries, has_more


class TimelineReader:
    def __init__(
        self, registry: Registry, configs: ConfigCenter, usage: ServiceUsage, replication: Replication | None
    ) -> None:
        self._history, self._catalog = registry.history, registry.catalog
        self._configs = configs
        self._usage = usage
        self._replication = replication
        self.suspects = SuspectFinder(registry, configs, usage, replication)

    async def read_timeline(
        self, viewer: ClientIdentity, can_read: ServiceFilter, wanted: TimelineFilter, *, limit: int
    ) -> Timeline:
        """Return up to ``limit`` rows of what the viewer can read."""
        # The name of an existing namespace matches only itself, so that prod does not include preprod.
        if wanted.namespace and not wanted.only_recent:
            existing = find_namespaces(self._catalog, self._configs.catalog.counts)
            wanted = wanted._replace(is_partial_namespace=wanted.namespace not in existing)
        newest, timeline = _Newest(wanted, MAX_ENTRIES), Timeline()
        selected = filter(wanted.selects_service, self._history.list_services()) if wanted.service else ()
        question = UsageQuestion(reached=list({key.name for key in selected}), workloads=True)
        usage = await self._usage.ask_replicas(self._replication, question)
        timeline.silent_replicas = usage.silent_replicas
        horizons, reached = self._usage.history.list_horizons(time.time()), None
        if wanted.service:
            reached = [r for r in usage.reached if wanted.selects_service(r.service) and can_read(r.service)]
            horizons.append(Horizon(kind=CONFIG, since=usage.recorded_since))
        if self._configs.enabled and wanted.kind in {"", CONFIG}:
            with contextlib.suppress(Problem):  # The registry may be reloading its records.
                await self._add_versions(newest, viewer, wanted, reached)
        await self._add_recorded(newest, viewer, wanted, can_read)
        async for event in paced(reversed(usage.workloads.events)):
            if newest.covers(event.at):
                services = (key for key in event.services if wanted.selects_service(key) and can_read(key))
                if (service := next(services, None)) is not None:
                    newest.add(describe_workload_event(event, service))
        horizons.append(Horizon(kind=SERVICE, since=self._history.find_horizon(of_recent=wanted.only_recent)))
        busy = await self._add_events(newest, wanted, can_read)
        entries, has_more = newest.list_entries()
        timeline.rows, used = group_bursts(entries, limit)
        if has_more or used < len(entries):
            timeline.next = repr(entries[used - 1].at)
        shorter = [h for h in busy if h.since > max(float(timeline.next or wanted.since), horizons[-1].since)]
        timeline.horizons = horizons + heapq.nlargest(MAX_HORIZONS, shorter, key=lambda h: h.since)
        return timeline

    async def _add_recorded(
        self, newest: _Newest, viewer: ClientIdentity, wanted: TimelineFilter, can_read: ServiceFilter
    ) -> None:
        async for entry in paced(self._usage.history.read_entries()):
            if entry.at < newest.floor:
                break
            if entry.at < wanted.until and self._is_shown(entry, viewer, wanted, can_read):
                can_see = self._configs.can_see_authors if entry.kind == CONFIG else can_see_authors
                author = show_author(entry.author, with_authors=can_see(viewer), prefix="")
                # The versions that still exist have been added already, so this adds only the others.
                newest.add(msgspec.structs.replace(entry, author=author, is_removed=entry.kind == CONFIG))

    def _is_shown(
        self, entry: TimelineEntry, viewer: ClientIdentity, wanted: TimelineFilter, can_read: ServiceFilter
    ) -> bool:
        if entry.kind == SERVICE:
            return wanted.selects_service(entry.service) and can_read(entry.service)
        # Users, roles, and restores belong to no namespace, and affect all of them.
        if wanted.service:
            return entry.kind == ADMIN and entry.name == ALL_RECORDS
        if entry.namespace and not wanted.selects_namespace(entry.namespace):
            return False
        if entry.kind == CONFIG:
            return self._configs.access.can_read(viewer, entry.config)
        if entry.namespace:
            return self._configs.access.can_read_namespace(viewer, entry.namespace)
        is_public = entry.kind == ADMIN and not entry.name.startswith(("user/", "role/"))
        return is_public or viewer.role in {Role.ADMINISTRATOR, Role.OPERATOR}

    async def _add_events(
        self, newest: _Newest, wanted: TimelineFilter, can_read: ServiceFilter
    ) -> list[Horizon]:
        """Add the events in memory, and return the horizons of the services that have dropped events."""
        history, horizons = self._history, []
        services: Iterable[ServiceKey | None] = [None]
        if not wanted.only_recent:
            services = (
                key for key in history.list_services() if wanted.selects_service(key) and can_read(key)
            )
        async for service in paced(services):
            events = history.list_real_events(service)
            for event in (each for each in events if newest.covers(each.at)):
                if wanted.selects_service(event.service) and can_read(event.service):
                    newest.add(describe_event(event))
            if service and events and len([*history.service_events(service)]) >= MAX_EVENTS_PER_SERVICE:
                horizons.append(Horizon(kind=SERVICE, since=events[-1].at, name=service.name))
        return horizons

    async def _add_versions(
        self,
        newest: _Newest,
        viewer: ClientIdentity,
        wanted: TimelineFilter,
        reached: list[ReachedService] | None,
    ) -> None:
        catalog = self._configs.catalog
        periods = merge_periods(reached or ())
        # Newer configurations tend to come last, so starting there raises the floor early.
        async for key in paced(reversed(catalog.list_keys() if reached is None else list(periods))):
            if reached is None and not wanted.selects_namespace(key.namespace):
                continue
            first, last = periods.get(key, (0.0, math.inf))
            for gray, record in catalog.list_records(key):
                if record.changed_at < newest.floor or not self._configs.access.can_read(viewer, key):
                    continue
                for version in (record, *catalog.history(VersionKey(key, gray))):
                    if newest.covers(version.changed_at) and first <= version.changed_at <= last:
                        newest.add(describe_change(self._configs, VersionKey(key, gray), version, viewer))

    async def find_burst(self, viewer: ClientIdentity, key: ConfigKey, version: int) -> list[TimelineEntry]:
        """Return the whole burst that includes one version, across all namespaces and pages."""
        record = find_numbered_record(self._configs.catalog, key, version)
        if record is None:
            return []
        member = describe_change(self._configs, VersionKey(key), record, viewer)
        wanted = TimelineFilter(author=member.author, until=member.at + SUSPECT_SECONDS)
        await self._add_versions(newest := _Newest(wanted, MAX_BURST_ENTRIES), viewer, wanted, None)
        rows, _ = group_bursts(newest.list_entries()[0], MAX_BURST_ENTRIES)
        return next((row.entries for row in rows if member in row.entries), [])

    async def find_parts(self, viewer: ClientIdentity, periods: list[list[float]]) -> list[TimelineEntry]:
        """Return the changes of a bulk operation, given the times of each part's first and last change."""
        wanted = TimelineFilter(since=min(map(min, periods)), until=max(map(max, periods)) + 1)
        await self._add_versions(newest := _Newest(wanted, MAX_BURST_ENTRIES), viewer, wanted, None)
        entries = [entry for entry in newest.list_entries()[0] if entry.gray == FORMAL]
        found: dict[tuple[ConfigKey, int], TimelineEntry] = {}
        async for period in paced(periods):
            # Unrelated changes can fall in the same period, but they have a different author or note.
            part = [entry for entry in entries if period[0] <= entry.at <= period[-1]]
            own = {(entry.author, entry.note) for entry in part if entry.at in period}
            found |= {(e.config, e.version): e for e in part if (e.author, e.note) in own}
        return sorted(found.values(), key=lambda entry: -entry.at)


def group_bursts(entries: Sequence[TimelineEntry], limit: int) -> tuple[list[TimelineRow], int]:
    """Group entries, which are sorted newest first, into ``limit`` rows. Also return how many were used."""
    rows: list[TimelineRow] = []
    open_rows: dict[Hashable, TimelineRow] = {}
    changed: Counter[tuple[ServiceKey, str]] = Counter()
    # A recovery resembles a rollout, but must not be counted with the events from before the failure.
    first_failures = {(e.service, e.instance): e.at for e in entries if e.action not in _ROLLOUT_ACTIONS}
    for used, entry in enumerate(entries):
        if entry.kind == CONFIG and entry.gray != PROPOSAL:
            burst: Hashable = (entry.author, entry.action, entry.note, entry.gray == FORMAL)
        elif entry.kind in {ROLLOUT, ADMIN} or not (entry.instance or entry.workload):
            burst = entry
        elif entry.author:
            # One row can show the same change to many instances, but not several changes to one instance.
            changed[entry.service, entry.instance] += 1
            burst = (
                entry.service,
                entry.author,
                entry.action,
                entry.changes,
                changed[entry.service, entry.instance],
            )
        else:
            follows_failure = entry.at > first_failures.get((entry.service, entry.instance), math.inf)
            burst = entry.service, entry.action if entry.action not in _ROLLOUT_ACTIONS else follows_failure
        gap = (
            UNEXPLAINED_BURST_GAP
            if entry.kind == CONFIG and entry.action != "deleted" and not entry.note
            else BURST_GAP
        )
        row = open_rows.get(burst)
        if row is None or row.entries[-1].at - entry.at > gap:
            if len(rows) >= limit and entry.at < entries[used - 1].at:
                return rows, used
            row = open_rows[burst] = TimelineRow(entries=[], actions={})
            rows.append(row)
        row.entries.append(entry)
        row.actions[entry.action] = row.actions.get(entry.action, 0) + 1
    return rows, len(entries)

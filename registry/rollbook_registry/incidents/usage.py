"""Relates services to the configurations that they watch and to the services that they call.

When a configuration changes, the registry notes which services its listeners belong to. It cannot wait until
someone asks, because a harmful change removes both the listeners and their instances. Each replica knows only
its own clients, so questions go to all replicas.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from rollbook.model.configs import POD_ID_PREFIX
from rollbook_common.api.timeline import SUSPECT_SECONDS
from rollbook_common.program.pacing import paced, run_paced
from rollbook_registry.naming.reports.client_health import ClientOrigin
from rollbook_registry.naming.reports.client_services import ClientServices, index_remote_registrations
from rollbook_registry.replication.client_reports import (
    REPLICA_TIMEOUT,
    ReachedService,
    UsageQuestion,
    UsageReport,
    collect_reports,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook.model.configs import ConfigKey
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.listener import ConfigListener
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.naming.reports.client_services import RemoteRegistrations
    from rollbook_registry.replication.replicator import Replication

    _Changes = dict[ConfigKey, tuple[float, list[ConfigListener]]]
    """The time of each configuration's change, and the listeners that it had then."""

MAX_RELATIONS: Final = 20_000
"""The maximum number of (service, configuration) pairs to store. This many take about 6 MiB."""
MAX_CPU_SHARE: Final = 0.01
"""Each kind of scan is repeated less often as it becomes more expensive, to stay within this share."""
_MAX_SCAN_INTERVAL: Final = 60.0
_CHEAP_SCAN_SECONDS: Final = 0.002
_MAX_NAMES: Final = 10


class ServiceUsage:
    def __init__(self, registry: Registry, configs: ConfigCenter) -> None:
        self._registry = registry
        self._configs = configs
        self._reached: OrderedDict[tuple[ServiceKey, ConfigKey], tuple[float, float]] = OrderedDict()
        """The times of the first and the last change that reached each service, least recent first."""
        self._recorded_since = time.time()
        self._pending: _Changes = {}
        self._has_pending = asyncio.Event()
        self._recent: set[ConfigKey] = set()
        self._remote: RemoteRegistrations = {}
        self._next_index_at = 0.0
        configs.change_listeners.append(self._note_changes)
        configs.find_client_services = self._list_services

    def _note_changes(self, keys: Sequence[ConfigKey]) -> None:
        self._recent.update(keys)
        for key in keys:
            listeners = self._configs.subscriptions.listeners_of(key)
            # An old change is only being loaded from the store.
            if listeners and (changed_at := self._find_change_time(key)) >= time.time() - SUSPECT_SECONDS:
                first, earlier = self._pending.get(key) or (changed_at, [])
                self._pending[key] = first, list(dict.fromkeys(earlier + listeners))
                self._has_pending.set()

    def _find_change_time(self, key: ConfigKey) -> float:
        return max((record.changed_at for _, record in self._configs.catalog.list_records(key)), default=0.0)

    async def record_changes(self) -> None:
        """Look up the services of the listeners in the background, so that notifications are not delayed."""
        while True:
            await self._has_pending.wait()
            self._has_pending.clear()
            pending, self._pending = self._pending, {}
            await self._record(pending)

    async def record_new_listeners(self) -> None:
        """Periodically record the applications that have started with a recently changed configuration."""
        while True:
            began, oldest = time.thread_time(), time.time() - SUSPECT_SECONDS
            changes: _Changes = {}
            async for key in paced(list(self._recent)):
                if (changed_at := self._find_change_time(key)) < oldest:
                    self._recent.remove(key)
                elif listeners := self._configs.subscriptions.listeners_of(key):
                    changes[key] = changed_at, listeners
            await self._record(changes)
            cost = time.thread_time() - began
            await asyncio.sleep(min(max(1.0, cost / MAX_CPU_SHARE), _MAX_SCAN_INTERVAL))

    async def _record(self, changes: _Changes) -> None:
        if not changes or not len(self._registry.catalog.services):
            return
        await self.refresh_index()
        lookup = ClientServices(self._registry.catalog, self._remote)
        async for key, (first, listeners) in paced(changes.items()):
            services: set[ServiceKey] = set()
            async for listener in paced(listeners):
                services |= _find_services(lookup, listener, key.data_id)
            last = self._find_change_time(key)
            for service in services:
                self._reached[service, key] = min(first, self._reached.pop((service, key), (first,))[0]), last
            while len(self._reached) > MAX_RELATIONS:
                _, (_, forgotten_at) = self._reached.popitem(last=False)
                self._recorded_since = max(self._recorded_since, forgotten_at)

    async def refresh_index(self) -> None:
        """Index the instances that were registered from another address. Expensive scans are rate-limited."""
        if (began := time.monotonic()) >= self._next_index_at:
            cpu_before = time.thread_time()
            self._remote = await run_paced(index_remote_registrations(self._registry.catalog))
            cost = time.thread_time() - cpu_before
            # A scan of a few hundred instances is always repeated, so that its result is never outdated.
            self._next_index_at = began + cost / MAX_CPU_SHARE if cost > _CHEAP_SCAN_SECONDS else 0.0

    def _list_services(self, listeners: Sequence[ConfigListener]) -> list[list[ServiceKey]]:
        lookup = ClientServices(self._registry.catalog, self._remote)
        # The name of a Dubbo application comes before the names of its interfaces, which contain colons.
        return [
            sorted(_find_services(lookup, listener), key=lambda s: (":" in s.name, s))[:_MAX_NAMES]
            for listener in listeners
        ]

    def describe_usage(self, question: UsageQuestion) -> UsageReport:
        names, dependencies_of = set(question.reached), question.dependencies_of
        return UsageReport(
            reached=[
                ReachedService(service, config, *times)
                for (service, config), times in (self._reached.items() if names else ())
                if service.name in names
            ],
            recorded_since=self._recorded_since,
            dependencies=self._registry.subscriptions.list_dependencies(dependencies_of)
            if dependencies_of
            else [],
            watched=self._configs.subscriptions.list_watched_configs() if question.watched else [],
        )

    async def ask_replicas(self, replication: Replication | None, question: UsageQuestion) -> UsageReport:
        """Return the combined answer of all replicas."""
        reports = await collect_reports(
            replication,
            lambda others: others.ask_usage(question, timeout=REPLICA_TIMEOUT),
            lambda: self.describe_usage(question),
        )
        answered = [report for report in reports.values() if report is not None]
        return UsageReport(
            reached=[each for report in answered for each in report.reached],
            recorded_since=max(report.recorded_since for report in answered),
            dependencies=[each for report in answered for each in report.dependencies],
            watched=[each for report in answered for each in report.watched],
            silent_replicas=sorted(ordinal for ordinal, report in reports.items() if report is None),
        )


def _find_services(lookup: ClientServices, listener: ConfigListener, *data_ids: str) -> set[ServiceKey]:
    process, client = listener.describe_process(), listener.client
    pod = client.id.removeprefix(POD_ID_PREFIX) if client.id.startswith(POD_ID_PREFIX) else ""
    names = [listener.name, *data_ids, *listener.list_data_ids(_MAX_NAMES)]
    # A Nacos gRPC client reports an address, which can differ from the one that it connects from.
    for ip in dict.fromkeys(filter(None, (process.ip or client.ip, listener.peer_ip))):
        if found := lookup.find_services(ClientOrigin(ip, pod, process.lease), names, if_unsure=True):
            return found
    return set()

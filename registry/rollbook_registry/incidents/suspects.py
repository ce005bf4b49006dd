"""Finds the failing services, and asks all replicas for the changes that may have caused each failure."""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING

from rollbook.errors import Problem
from rollbook_common.api.failures import FailureReport
from rollbook_common.api.timeline import CONFIG, PODS_FAILING, Suspect, Suspects
from rollbook_common.program.pacing import paced, run_paced
from rollbook_registry.auth.core.config_access import is_dubbo_metadata
from rollbook_registry.configs.core.records import FORMAL, VersionKey
from rollbook_registry.discovery.outage_detection import is_available
from rollbook_registry.incidents.core.failing_services import find_failing_services
from rollbook_registry.incidents.core.suspect_rules import (
    MAX_VERSIONS,
    choose_rollout,
    choose_version,
    rank_suspects,
)
from rollbook_registry.incidents.timeline_entries import describe_change, describe_workload_event
from rollbook_registry.incidents.usage import merge_periods
from rollbook_registry.replication.client_reports import UsageQuestion

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.model.configs import ConfigKey
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.auth.core.identity import ClientIdentity
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.records import ConfigRecord
    from rollbook_registry.discovery.registry import Registry
    from rollbook_registry.incidents.core.failing_services import FailingService
    from rollbook_registry.incidents.core.suspect_rules import FailureTimes
    from rollbook_registry.incidents.usage import ServiceUsage
    from rollbook_registry.naming.model.service_filter import ServiceFilter
    from rollbook_registry.replication.client_reports import UsageReport, WorkloadEvent, WorkloadReport
    from rollbook_registry.replication.replicator import Replication


class SuspectFinder:
    def __init__(
        self, registry: Registry, configs: ConfigCenter, usage: ServiceUsage, replication: Replication | None
    ) -> None:
        self._registry = registry
        self._configs = configs
        self._usage = usage
        self._replication = replication

    async def explain_failures(
        self,
        viewer: ClientIdentity,
        can_read: ServiceFilter,
        *,
        namespace: str = "",
        service: ServiceKey | None = None,
        limit: int,
    ) -> tuple[FailureReport, dict[ServiceKey, Suspects]]:
        """Return the failures that the viewer can read, and the suspects of the first ``limit`` failures."""
        answer = await self._usage.ask_replicas(self._replication, UsageQuestion(workloads=True))
        failing = [
            each
            for each in await run_paced(find_failing_services(self._registry, answer.workloads, service))
            if namespace in {"", each.failure.namespace} and can_read(each.failure.key)
        ]
        report = FailureReport(
            failures=[each.failure for each in failing],
            includes_pods=answer.workloads.is_current,
            silent_replicas=answer.silent_replicas,
        )
        del failing[limit:]
        return report, await self._find_suspects(viewer, failing, answer.workloads) if failing else {}

    async def _find_suspects(
        self, viewer: ClientIdentity, failing: list[FailingService], workloads: WorkloadReport
    ) -> dict[ServiceKey, Suspects]:
        question = UsageQuestion(
            reached=[each.failure.service for each in failing],
            pods=[pod.uid for each in failing for pod in each.failure.pods],
        )
        usage = await self._usage.ask_replicas(self._replication, question)
        found = [
            [*await self._list_configs(viewer, each, usage), *_list_rollouts(each, workloads)]
            for each in failing
        ]
        await self._mark_shared([s for each in found for s in each if s.change.kind == CONFIG], workloads)
        return {
            each.failure.key: Suspects(
                suspects=rank_suspects(suspects, each.failure.since),
                recorded_since=usage.recorded_since,
                silent_replicas=usage.silent_replicas,
                failure=each.failure,
            )
            for each, suspects in zip(failing, found, strict=True)
        }

    async def _list_configs(
        self, viewer: ClientIdentity, failing: FailingService, usage: UsageReport
    ) -> list[Suspect]:
        periods = merge_periods(each for each in usage.reached if each.service == failing.failure.key)
        # A failing pod reads the current content at every start, so all changes reach it.
        uids = {pod.uid for pod in failing.failure.pods}
        periods |= {config: (0.0, math.inf) for uid, config in usage.pod_configs if uid in uids}
        suspects = []
        async for key, reached in paced(periods.items()):
            # Dubbo providers publish their metadata automatically at startup, including providers on laptops.
            # Nobody has changed anything in that case, so there is nothing to roll back.
            if not is_dubbo_metadata(key) and self._configs.access.can_read(viewer, key):
                with contextlib.suppress(Problem):  # The records may be being reloaded.
                    suspects += self._check_config(viewer, key, failing.times, reached)[:1]
        return suspects

    def _check_config(
        self, viewer: ClientIdentity, key: ConfigKey, times: FailureTimes, reached: tuple[float, float]
    ) -> list[Suspect]:
        """Return the suspects among the regular version and the gray releases, most likely first."""
        found = [
            self._check_variant(viewer, VersionKey(key, gray), record, times, reached)
            for gray, record in self._configs.catalog.list_records(key)
        ]
        return sorted(rank_suspects(filter(None, found), times.since), key=lambda each: each.is_undone)

    def _check_variant(
        self,
        viewer: ClientIdentity,
        key: VersionKey,
        current: ConfigRecord,
        times: FailureTimes,
        reached: tuple[float, float],
    ) -> Suspect | None:
        configs = self._configs
        versions = [current, *configs.catalog.history(key)[:MAX_VERSIONS]]
        found = choose_version(
            versions, times, reached, lambda record: configs.find_syntax_error(key, record)
        )
        if found is None:
            return None
        return Suspect(
            change=describe_change(configs, key, found.record, viewer),
            previous_version=found.roll_back_to if key.gray == FORMAL else 0,
            is_current=found.record.md5 == current.md5,
            is_undone=found.is_undone or (key.gray != FORMAL and current.is_deleted),
            managed_by=current.source,
        )

    async def _mark_shared(self, suspects: list[Suspect], workloads: WorkloadReport) -> None:
        """Mark the changes that have also reached a service that is still healthy."""
        if not suspects:
            return
        question = UsageQuestion(reached_by=list({each.change.config for each in suspects}))
        usage = await self._usage.ask_replicas(self._replication, question)
        failing = {key for workload in workloads.failing for key in workload.services}
        services = self._registry.catalog.services
        periods = merge_periods(
            each
            for each in usage.reached
            if each.service not in failing and is_available(services.get(each.service))
        )
        for suspect in suspects:
            first, last = periods.get(suspect.change.config, (0.0, 0.0))
            # Services that watch a configuration do not necessarily receive its gray release.
            suspect.reached_healthy = suspect.change.gray == FORMAL and first <= suspect.change.at <= last


def _list_rollouts(failing: FailingService, workloads: WorkloadReport) -> Iterator[Suspect]:
    rollouts: dict[tuple[str, str], list[WorkloadEvent]] = {}
    for event in reversed(workloads.events):
        if event.action != PODS_FAILING and not failing.main_services.isdisjoint(event.services):
            rollouts.setdefault((event.namespace, event.workload), []).append(event)
    for events in rollouts.values():
        if found := choose_rollout(events, failing.times, failing.failure.pods):
            yield Suspect(
                change=describe_workload_event(found.event, failing.failure.key),
                previous_version=0,
                is_current=found.event is events[0],
                is_undone=found.is_undone,
                command=found.command,
            )

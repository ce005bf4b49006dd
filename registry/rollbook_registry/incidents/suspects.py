"""Finds the failing services, and asks all replicas for the changes that may have caused each failure."""

import contextlib
import math
import time
from collections.abc import Iterator, Sequence
from typing import Final

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.failures import UNKNOWN_MANAGER, FailingPod, Failure, FailureReport
from rollbook_common.api.timeline import CONFIG, PODS_FAILING, ROLLOUT_UNDONE, Suspect, Suspects
from rollbook_common.program.pacing import paced, run_paced
from rollbook_registry.auth.core.config_access import is_dubbo_interface, is_dubbo_metadata
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, VersionKey
from rollbook_registry.discovery.outage_detection import is_available
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.incidents.core.failing_services import Cascades, FailingService, find_failing_services
from rollbook_registry.incidents.core.reports import (
    UsageQuestion,
    UsageReport,
    WorkloadEvent,
    WorkloadEvidence,
    WorkloadReport,
)
from rollbook_registry.incidents.core.suspect_rules import (
    MAX_SUSPECTS,
    MAX_VERSIONS,
    NEVER,
    FailureTimes,
    choose_rollouts,
    choose_version,
    rank_suspects,
)
from rollbook_registry.incidents.core.undo_commands import make_undo_command
from rollbook_registry.incidents.timeline_entries import describe_change, describe_workload_event
from rollbook_registry.incidents.usage import ServiceUsage, merge_periods
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.service_filter import ServiceFilter
from rollbook_registry.naming.reports.client_health import is_failure
from rollbook_registry.naming.reports.explanations import explain_with_reasons
lazy from rollbook_registry.replication.replicator import Replication

MAX_LATEST_CHANGES: Final = 5
MAX_DEPENDENCIES: Final = 5
MAX_OFFLINE: Final = 5


class SuspectFinder:
    def __init__(
        self, registry: Registry, configs: ConfigCenter, usage: ServiceUsage, replication: Replication | None
    ) -> None:
        self._registry = registry
        self._configs = configs
        self._usage = usage
        self._replication = replication

    async def explain_failures(
        self, viewer: ClientIdentity, can_read: ServiceFilter, *, namespace: str = "", limit: int
    ) -> tuple[FailureReport, dict[ServiceKey, Suspects]]:
        """Return the failures that the viewer can read, and the suspects of the first ``limit`` failures.

        The failures are sorted newest first, except that the roots of cascades precede the others.
        """
        answer = await self._ask(UsageQuestion(workloads=True))
        everywhere = await run_paced(find_failing_services(self._registry, answer.workloads, None))
        failing = [
            e for e in everywhere if namespace in {"", e.failure.namespace} and can_read(e.failure.key)
        ]
        found = {}
        if failing and limit:
            cascades = await self._find_cascades(everywhere, answer.workloads)
            roots = {f.key for e in failing[:limit] for f in (await _list_causes(cascades, e, can_read))[:1]}
            failing.sort(key=lambda each: each.failure.key not in roots)
            found = await self._find_suspects(viewer, can_read, failing[:limit], answer.workloads, cascades)
        report = FailureReport(
            failures=[each.failure for each in failing],
            includes_pods=answer.workloads.is_current,
            silent_replicas=answer.silent_replicas,
        )
        return report, found

    async def explain_service(
        self, viewer: ClientIdentity, can_read: ServiceFilter, key: ServiceKey
    ) -> Suspects:
        """Return a service's latest changes and, if it is failing, its suspects."""
        if not can_read(key):
            return Suspects()
        usage = await self._ask(UsageQuestion(workloads=True, reached=[key.name]))
        found = Suspects(recorded_since=usage.recorded_since, silent_replicas=usage.silent_replicas)
        if failing := await run_paced(find_failing_services(self._registry, usage.workloads, key)):
            everywhere = await run_paced(find_failing_services(self._registry, usage.workloads, None))
            cascades = await self._find_cascades(everywhere, usage.workloads)
            found = (await self._find_suspects(viewer, can_read, failing, usage.workloads, cascades))[key]
        else:
            self._add_overridden_instances(key, found)

        evidence = [each for each in usage.evidence if key in each.services]
        uids = [uid for each in evidence for uid in each.pods]
        used = (await self._ask(UsageQuestion(pods=uids))).pod_configs if uids else []
        failures = self._list_failure_times(key, usage.workloads)
        starts = [at for each in evidence for at in each.starts]
        times = FailureTimes(NEVER, NEVER, _find_cleared_at(evidence), math.inf, failures, starts=starts)
        found.instance_failed_at = self._find_last_instance_failure(key)
        changes = [
            *await self._list_configs(viewer, key, times, usage, [config for _, config in used]),
            *_list_rollouts(key, times, usage.workloads, evidence),
        ]
        # An untested change can make the next pod fail, so it stays in the list however many follow it.
        changes.sort(key=lambda each: -each.change.at)
        found.latest_changes = [
            each
            for n, each in enumerate(changes[:MAX_SUSPECTS])
            if n < MAX_LATEST_CHANGES or each.is_untested
        ]
        return found

    def _list_failure_times(self, key: ServiceKey, report: WorkloadReport) -> list[float]:
        times = [each.at for each in self._registry.history.service_events(key) if is_failure(each)]
        return times + [e.at for e in report.events if e.action == PODS_FAILING and key in e.services]

    def _find_last_instance_failure(self, key: ServiceKey) -> float:
        service = self._registry.catalog.services.get(key)
        unhealthy = {name for name, each in service.instances.items() if not each.healthy} if service else ()
        failures = filter(is_failure, self._registry.history.service_events(key))
        return max((time.time() if each.key in unhealthy else each.at for each in failures), default=0.0)

    def _add_overridden_instances(self, key: ServiceKey, found: Suspects) -> None:
        """If no instance can serve calls, list those that receive no traffic because of an override."""
        catalog = self._registry.catalog
        service = catalog.services.get(key)
        if service is None or is_available(service):
            return
        candidates = [each for each in service.instances.values() if each.healthy or not service.healthy]
        if not service.healthy and any(each.enabled and each.weight for each in candidates):
            return
        for each in candidates[:MAX_OFFLINE]:
            override = explain_with_reasons(
                catalog, instance_ref(key, each), self._registry.now()
            ).response.override
            if override is not None and override.enabled is False:
                found.offline_instances.append(each.key)
            if override is not None and override.weight == 0:
                found.zero_weight_instances.append(each.key)

    async def _ask(self, question: UsageQuestion) -> UsageReport:
        return await self._usage.ask_replicas(self._replication, question)

    async def _find_cascades(self, failing: list[FailingService], workloads: WorkloadReport) -> Cascades:
        usage = await self._ask(UsageQuestion(callers=[key.name for e in failing for key in e.main_services]))
        return Cascades(self._registry, workloads, failing, usage.calls)

    async def _find_suspects(
        self,
        viewer: ClientIdentity,
        can_read: ServiceFilter,
        failing: list[FailingService],
        workloads: WorkloadReport,
        cascades: Cascades,
    ) -> dict[ServiceKey, Suspects]:
        question = UsageQuestion(
            reached=[each.failure.service for each in failing],
            pods=[pod.uid for each in failing for pod in each.failure.pods],
        )
        usage, found = await self._ask(question), {}
        for service in failing:
            failure, key = service.failure, service.failure.key
            evidence = [each for each in usage.evidence if key in each.services]
            # Another workload of the service may use other configurations, so prefer the failing ones.
            affected = [each for each in evidence if each.is_failing] or evidence
            cleared_at = _find_cleared_at(affected) or _find_cleared_at(evidence)
            failures = self._list_failure_times(key, workloads)
            trials = [e.tried_at for e in workloads.failing if key in e.services and e.tried_at is not None]
            tried_at = max(trials, default=math.inf)
            starts = [at for each in affected for at in each.starts]
            times = FailureTimes(
                failure.since, service.latest, cleared_at, failures=failures, tried_at=tried_at, starts=starts
            )
            suspects = list(_list_rollouts(key, times, workloads, evidence, failure.pods))
            if not affected or not all(each.never_ran for each in affected):
                uids = {pod.uid for pod in failure.pods}
                used = [config for uid, config in usage.pod_configs if uid in uids]
                suspects += await self._list_configs(viewer, key, times, usage, used)
            found[key] = Suspects(
                suspects=rank_suspects(suspects, failure.since),
                recorded_since=usage.recorded_since,
                silent_replicas=usage.silent_replicas,
                failure=failure,
                failed_dependencies=await _list_causes(cascades, service, can_read),
            )
            self._add_overridden_instances(key, found[key])
        await self._mark_shared(
            [s for e in found.values() for s in e.suspects if s.change.kind == CONFIG], workloads
        )
        return found

    async def _list_configs(
        self,
        viewer: ClientIdentity,
        service: ServiceKey,
        times: FailureTimes,
        usage: UsageReport,
        used: list[ConfigKey],
    ) -> list[Suspect]:
        periods = merge_periods(each for each in usage.reached if each.service == service)
        # A pod reads the configurations in ``used`` at every start, so all of their changes reach it.
        periods |= dict.fromkeys(used, (0.0, math.inf))
        suspects = []
        async for key, reached in paced(periods.items()):
            if self._configs.access.can_read(viewer, key):
                with contextlib.suppress(Problem):  # The records may be being reloaded.
                    suspects += self._check_config(viewer, key, times, reached)[:1]
        return suspects

    def _check_config(
        self, viewer: ClientIdentity, key: ConfigKey, times: FailureTimes, reached: tuple[float, float]
    ) -> list[Suspect]:
        """Return the suspects among the regular version and the gray releases, most likely first."""
        # Dubbo providers publish their metadata automatically at startup, including providers on laptops.
        # Nobody has changed anything in that case, so there is nothing to roll back.
        versions = self._configs.catalog.list_creators_and_content(key)
        if is_dubbo_interface(key) or any(is_dubbo_metadata(key, content) for _, content in versions):
            return []
        found = [
            self._check_variant(viewer, VersionKey(key, gray), record, times, reached)
            for gray, record in self._configs.catalog.list_records(key)
        ]
        return rank_suspects(filter(None, found), times.since)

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
            earlier_versions=found.earlier if key.gray == FORMAL else [],
            is_current=found.record.md5 == current.md5,
            is_undone=found.is_undone or (key.gray != FORMAL and current.is_deleted),
            managed_by=current.source,
            is_cleared=found.is_cleared,
            awaits_restart=found.awaits_restart,
        )

    async def _mark_shared(self, suspects: list[Suspect], workloads: WorkloadReport) -> None:
        """Mark the changes that have also reached a service that is still healthy."""
        if not suspects:
            return
        usage = await self._ask(UsageQuestion(reached_by=list({each.change.config for each in suspects})))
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


async def _list_causes(cascades: Cascades, service: FailingService, can_read: ServiceFilter) -> list[Failure]:
    failures = await run_paced(cascades.list_failed_dependencies(service))
    return [each for each in failures if can_read(each.key)][:MAX_DEPENDENCIES]


def _find_cleared_at(evidence: list[WorkloadEvidence]) -> float:
    return max((each.cleared_at for each in evidence), default=0.0)


def _list_rollouts(
    service: ServiceKey,
    times: FailureTimes,
    workloads: WorkloadReport,
    evidence: list[WorkloadEvidence],
    pods: Sequence[FailingPod] = (),
) -> Iterator[Suspect]:
    untested = {(each.namespace, each.workload): each.untested for each in evidence}
    restorable = {(each.namespace, each.workload): each.restorable for each in evidence}
    rollouts: dict[tuple[str, str], list[WorkloadEvent]] = {}
    for event in reversed(workloads.events):
        key = event.namespace, event.workload
        if event.action != PODS_FAILING and (service in event.services or key in untested):
            rollouts.setdefault(key, []).append(event)
    for key, events in rollouts.items():
        # An undo of an earlier rollout would also remove the later revisions that have worked.
        current = [e for e in events if e.revision == events[0].revision and e.action != ROLLOUT_UNDONE]
        undo_target = current[0].working_revision if current else ""
        for event, is_undone in choose_rollouts(events, times, untested.get(key, ())):
            has_worked = event.working_revision not in untested.get(key, ())
            can_undo = has_worked and not is_undone and event.working_revision == undo_target
            yield Suspect(
                change=describe_workload_event(event, service),
                previous_version=0,
                is_current=event is events[0],
                is_undone=is_undone,
                is_cleared=event.revision not in untested[key] if key in untested and not is_undone else None,
                command=make_undo_command(event, pods, restorable.get(key)) if can_undo else "",
                working_revision=event.working_revision if has_worked else "",
                working_images=event.working_images if has_worked else (),
                worked_at=event.worked_at,
                managed_by="" if event.managed_by == UNKNOWN_MANAGER else event.managed_by,
            )

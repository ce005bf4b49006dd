"""Evaluates pods and sends the resulting changes to the registry.

Watch events and reconciliations feed a queue that keeps only the latest state of each pod. The controller
drains the queue in batches. API server lookups run in separate tasks, so they do not hold up other pods.

A deletion event does not prove that a pod is gone, because a watch also reports one when the pod loses the
watched label. The controller therefore looks the pod up, and fences it only if the API server confirms that
it no longer exists or that its name belongs to a different pod.
"""

import asyncio
import dataclasses
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from rollbook import Client, events
from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef, check_local_entry
from rollbook.protocol import GonePod, PodHealth
from rollbook_common.kubernetes.debug_pods import has_no_owner_or_labels
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_common.kubernetes.pod_namespace import choose_pod_namespace
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY, has_lost_readiness
from rollbook_common.program.pacing import Pacer
from rollbook_operator import retry
from rollbook_operator.core import desired_state, pod_annotations
from rollbook_operator.core.desired_state import DesiredState, PodState, diff_entries
from rollbook_operator.core.excluded_pods import explain_incomplete_exclusion
from rollbook_operator.core.pod_annotations import list_webhook_warnings
from rollbook_operator.core.pod_details import MAX_START_TIME
from rollbook_operator.core.pod_entries import pin_namespace, sidecar_services
from rollbook_operator.core.pod_report_builder import read_timestamp
from rollbook_operator.core.service_registrations import SelectedPod, Selection, ServiceRegistrations
from rollbook_operator.kube_clients.event_recorder import (
    BAD_ANNOTATION,
    BAD_REGISTRATION,
    REGISTRATION_REFUSED,
    EventRecorder,
    ObjectReference,
)
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.health_reporter import HealthReporter
from rollbook_operator.pods.missing_configs import explain_missing_configs
from rollbook_operator.pods.missing_sidecar import explain_missing_sidecar
from rollbook_operator.pods.pod_and_node_reader import ClusterReader
from rollbook_operator.pods.pod_reporter import NacosPodReporter
from rollbook_operator.pods.readiness_gates import ReadinessGates

log = structlog.get_logger("rollbook.operator")

MAX_BATCH_PODS: Final = 500
MAX_CONCURRENT_LOOKUPS: Final = 16

FENCE_MEMORY: Final = 2 * 3600.0
"""Seconds to remember a fenced pod, so that the fence can be resent to a registry that has lost its data.

This must exceed the one-hour lifetime of a pod's token.
"""

NOT_EVALUATED: Final = ""

TERMINAL_CODES: Final = frozenset({"pod_terminating", "pod_gone"})
"""Error codes that mean the pod shut down while its entry was in flight. They need no warning or retry."""


class QueuedItem[K, V](NamedTuple):
    key: K
    value: V
    queued_at: float


class CoalescingQueue[K, V]:
    """A queue that keeps only the latest value for each key, along with the time the key was first queued."""

    def __init__(self) -> None:
        self._items: dict[K, QueuedItem[K, V]] = {}
        self._filled = asyncio.Event()

    def __len__(self) -> int:
        return len(self._items)

    def peek_value(self, key: K) -> V | None:
        item = self._items.get(key)
        return None if item is None else item.value

    def put_latest(self, key: K, value: V, queued_at: float) -> None:
        item = self._items.get(key)
        self._items[key] = QueuedItem(key, value, queued_at if item is None else item.queued_at)
        self._filled.set()

    async def take_batch(self, max_items: int) -> list[QueuedItem[K, V]]:
        await self._filled.wait()
        batch = [self._items.pop(key) for key in list(self._items)[:max_items]]
        if not self._items:
            self._filled.clear()
        return batch


@dataclasses.dataclass(frozen=True)
class ObservedPod:
    """A pod object to evaluate.

    ``is_latest`` is true if the pod was fetched directly, rather than received in a list or a watch event.
    """

    pod: Mapping[str, Any]
    reconciling: bool = False
    is_latest: bool = False


@dataclasses.dataclass(frozen=True)
class PodLookup:
    """A pod that must be fetched from the API server before it can be evaluated."""

    namespace: str
    name: str
    reconciling: bool = False


@dataclasses.dataclass
class TrackedPod:
    """The controller's record of a pod and the entries registered for it.

    Attributes:
        is_undecided: Whether the outcome could still change because some ServiceRegistrations have not been
            loaded yet.
        services: The entries of each service, keyed by the annotation that names it.
        selected: The ServiceRegistrations that select the pod, and the outcome to report in their status.
        starting_since: The Unix time of the pod's creation, if it may read configurations and is starting.
    """

    namespace: str
    name: str
    version: str = NOT_EVALUATED
    state: PodState = PodState.ACTIVE
    ips: tuple[str, ...] = ()
    awaits_gate: bool = False
    gate_opened: bool = False
    is_undecided: bool = False
    entries: dict[EntryRef, Entry] = dataclasses.field(default_factory=dict)
    services: Mapping[str, tuple[EntryRef, ...]] = dataclasses.field(default_factory=dict)
    selected: SelectedPod | None = None
    refusal: str = ""
    exclusion_warning: str = ""
    lacks_configs: bool = False
    starting_since: float = 0.0


@dataclasses.dataclass
class RegistryChanges:
    put: list[Entry] = dataclasses.field(default_factory=list)
    drop: list[EntryRef] = dataclasses.field(default_factory=list)
    close: list[str] = dataclasses.field(default_factory=list)
    fence: list[GonePod] = dataclasses.field(default_factory=list)
    health: dict[str, PodHealth | None] = dataclasses.field(default_factory=dict)


class PodController:
    """Tracks the entries registered for each pod and updates them when the pod changes."""

    def __init__(
        self,
        registry: Client,
        cluster: ClusterReader,
        event_recorder: EventRecorder,
        gates: ReadinessGates,
        metrics: OperatorMetrics,
        registrations: ServiceRegistrations,
        *,
        nacos_pods: NacosPodReporter,
        namespace_rules: NamespaceRules = NO_NAMESPACE_RULES,
        expect_sidecars: bool = True,
        on_selection_change: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._registry = registry
        self._cluster = cluster
        self._health = HealthReporter(cluster, registry.report_pod_health)
        self._event_recorder = event_recorder
        self._gates = gates
        self._nacos_pods = nacos_pods
        self._metrics = metrics
        self._registrations = registrations
        self._namespace_rules = namespace_rules
        self._expect_sidecars = expect_sidecars
        self._on_selection_change = on_selection_change
        self._clock = clock
        self.pods: dict[str, TrackedPod] = {}
        """Pods that use Rollbook and are not known to be gone, keyed by UID."""

        self.differences: Counter[str] = Counter()
        """Number of differences of each kind that the current reconciliation has found."""

        self.on_changes: Callable[[RegistryChanges], None] = lambda _: None
        """Called with each batch of changes, whether or not the registry is reachable."""

        self._queue: CoalescingQueue[str, ObservedPod | PodLookup] = CoalescingQueue()
        self._tasks: set[asyncio.Task[None]] = set()
        self._lookup_slots = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)
        self._progress = asyncio.Event()
        self._fenced_at: dict[str, float] = {}
        self._sent_at: dict[EntryRef, float] = {}
        self._refused: set[EntryRef] = set()
        self._entries_to_resend: set[EntryRef] = set()
        metrics.pods_without_configs.set_function(lambda: sum(p.lacks_configs for p in self.pods.values()))

    # --- input -----------------------------------------------------------------------------------------

    def observe_pod(self, pod: Mapping[str, Any], *, reconciling: bool = False) -> None:
        self._queue_observed_pod(ObservedPod(pod, reconciling), self._clock())

    def observe_pod_deletion(self, pod: Mapping[str, Any]) -> None:
        """Queue a lookup for a pod that was either deleted or lost the label that the watch selects."""
        metadata = pod["metadata"]
        if metadata["uid"] in self.pods or self._is_rollbook_pod(metadata):
            self.queue_pod_lookup(metadata)

    def may_be_rollbook_pod(self, metadata: Mapping[str, Any]) -> bool:
        """Return whether a pod needs to be evaluated, judging only by its metadata.

        This includes pods with no owner or labels, because a copy made by ``kubectl debug`` can have a
        sidecar without any trace of Rollbook in its metadata.
        """
        return (
            metadata["uid"] in self.pods
            or self._is_rollbook_pod(metadata)
            or has_no_owner_or_labels(metadata)
        )

    def _is_rollbook_pod(self, metadata: Mapping[str, Any]) -> bool:
        return pod_annotations.has_rollbook_annotations(metadata.get("annotations") or {}) or bool(
            self._registrations.find_registrations(metadata)
        )

    def queue_pod_lookup(self, metadata: Mapping[str, Any], *, reconciling: bool = False) -> None:
        if metadata["uid"] not in self._fenced_at:
            lookup = PodLookup(metadata["namespace"], metadata["name"], reconciling)
            self._queue.put_latest(metadata["uid"], lookup, self._clock())

    def is_evaluated(self, metadata: Mapping[str, Any]) -> bool:
        """Return whether this resource version of the pod has already been fully evaluated."""
        known, version = self.pods.get(metadata["uid"]), resource_version(metadata)
        return known is not None and known.version == version != NOT_EVALUATED and not known.is_undecided

    def begin_reconcile(self) -> int:
        """Reset the difference counts and mark rejected entries for a retry. Return the number of retries."""
        self.differences.clear()
        refused = len(self._refused)
        for ref in self._refused:
            known = self.pods.get(ref.owner)
            if known is not None:
                known.version = NOT_EVALUATED
                self._entries_to_resend.add(ref)
        self._refused.clear()
        return refused

    def remove_expired_fences(self) -> list[str]:
        oldest_time = self._clock() - FENCE_MEMORY
        expired = [uid for uid, fenced_at in self._fenced_at.items() if fenced_at < oldest_time]
        for uid in expired:
            del self._fenced_at[uid]
        return expired

    def handle_entry_event(self, event: events.Event) -> None:
        match event:
            case events.Confirmed(refs):
                now = self._clock()
                for ref in refs:
                    sent_at = self._sent_at.pop(ref, None)
                    if sent_at is not None:
                        self._metrics.latency.observe(now - sent_at)
                    self._refused.discard(ref)
                for uid in {ref.owner for ref in refs}:
                    self._finish_if_confirmed(uid)
            case events.Rejected(ref, problem):
                self._on_entry_rejected(ref, problem)
            case events.Answered(_, None, problem) if problem is not None:
                if problem.code != "registry_unreachable":
                    log.error("request_refused", code=problem.code, detail=problem.detail)

    # --- output ----------------------------------------------------------------------------------------

    @property
    def entry_count(self) -> int:
        return sum(len(known.entries) for known in self.pods.values())

    @property
    def queue_length(self) -> int:
        return len(self._queue) + len(self._tasks)

    async def process_queue(self) -> None:
        pacer = Pacer()
        try:
            while True:
                self._process_batch(await self._queue.take_batch(MAX_BATCH_PODS))
                self._progress.set()
                await pacer.pause_if_due()
        finally:
            self._health.cancel_lookups()
            for task in self._tasks:
                task.cancel()

    async def wait_until_idle(self) -> None:
        while self.queue_length:
            self._progress.clear()
            await self._progress.wait()

    # --- evaluation ------------------------------------------------------------------------------------

    def _process_batch(self, items: list[QueuedItem[str, ObservedPod | PodLookup]]) -> None:
        changes = RegistryChanges()
        for uid, value, queued_at in items:
            if isinstance(value, PodLookup):
                self._start_task(self._look_up_pod(uid, value, queued_at))
                continue
            node = desired_state.node_name(value.pod)
            zone = self._cluster.cached_zone(node)
            if zone is None:
                self._start_task(self._fetch_zone(node, value, queued_at))
                continue
            try:
                self._evaluate_pod(changes, value, zone, queued_at)
            except Exception:  # one malformed pod must not block the rest of the batch
                self._metrics.decisions.labels("failed").inc()
                log.exception("evaluation_failed", uid=uid)
        self._send_to_registry(changes)

    def _send_to_registry(self, changes: RegistryChanges) -> None:
        self.on_changes(changes)
        # Send additions before removals, so that a rollout never leaves a service without instances.
        self._nacos_pods.send_reports()
        if changes.put:
            self._registry.put(*changes.put)
        if changes.close:
            self._registry.close_pods(*changes.close)
        if changes.fence:
            self._registry.fence_pods(*changes.fence)
        if changes.drop:
            self._registry.remove(*changes.drop)
        for uid, health in changes.health.items():
            if health is None:
                self._health.forget_pod(uid)
        if changes.health:
            self._registry.report_pod_health(changes.health)

    def has_starting_pod(self, namespace: str) -> bool:
        """Return whether a pod that is starting in a Kubernetes namespace may still read a configuration."""
        since = time.time() - MAX_START_TIME
        return any(pod.starting_since > since and pod.namespace == namespace for pod in self.pods.values())

    def _evaluate_pod(
        self, changes: RegistryChanges, observed: ObservedPod, zone: str, queued_at: float
    ) -> None:
        metadata = observed.pod["metadata"]
        uid, version = metadata["uid"], resource_version(metadata)
        known = self.pods.get(uid)
        if uid in self._fenced_at:
            return
        if known is not None and not observed.is_latest and is_older_version(version, known.version):
            return
        selection = self._registrations.select_for(metadata)
        desired = self._compute_desired_state(observed.pod, known, zone, selection)
        is_decided = self._registrations.is_decided(metadata)
        is_excluded = desired.reason != "debug_copy" and _is_not_listed(desired)
        if is_excluded and not is_decided:
            desired = dataclasses.replace(desired, entries=())
        for entry in desired.entries:
            # Validate here, because one invalid entry would make the registry reject the whole batch.
            check_local_entry(entry)
        self._metrics.decisions.labels(desired.reason).inc()
        if desired.state is PodState.GONE:
            self._fence_pod(changes, uid, reconciling=observed.reconciling)
            return
        if known is None and not desired.uses_rollbook:
            return
        known = self.pods.setdefault(uid, known or TrackedPod(desired.namespace, desired.name))
        known.version = version
        known.ips = desired.ips
        known.services = desired.services
        awaits_gate = desired.awaits_gate and not known.gate_opened
        known.is_undecided = (awaits_gate or is_excluded) and not is_decided
        known.awaits_gate = awaits_gate and is_decided
        self._update_nacos_pod(observed.pod, known, desired, zone)
        self._update_selected(known, selection and selection.describe_result(desired))
        self._update_entries(changes, known, desired, reconciling=observed.reconciling, queued_at=queued_at)
        self._finish_if_confirmed(uid)
        self._report_injection_problems(observed.pod, known, desired)
        self._report_incomplete_exclusion(observed.pod, known, desired)
        # A rollout needs the health of every pod that can read configurations, even if it has no instances.
        namespace = choose_pod_namespace(observed.pod, self._namespace_rules)
        health = self._health.describe_pod(pin_namespace(observed.pod, namespace), namespace)
        changes.health[uid] = health
        known.starting_since = _read_starting_time(observed.pod, health)
        if not desired.uses_rollbook:
            changes.health[uid] = None
            del self.pods[uid]

    def _report_injection_problems(
        self, pod: Mapping[str, Any], known: TrackedPod, desired: DesiredState
    ) -> None:
        uid = pod["metadata"]["uid"]
        if note := explain_missing_sidecar(pod, expect_sidecars=self._expect_sidecars):
            self._warn(uid, known, "NoSidecar", note)
        if note := explain_missing_configs(pod, desired.problems):
            self._warn(uid, known, "NoConfigurations", note)
        known.lacks_configs = bool(note)
        for warning in list_webhook_warnings(pod["metadata"]):
            self._warn(uid, known, "InjectionWarning", warning)

    def _report_incomplete_exclusion(
        self, pod: Mapping[str, Any], known: TrackedPod, desired: DesiredState
    ) -> None:
        """Warn each time that ``register`` is turned off, because an earlier Event may have expired."""
        if desired.state is not PodState.ACTIVE or known.is_undecided:
            return
        note = explain_incomplete_exclusion(
            pod, desired.entries, choose_pod_namespace(pod, self._namespace_rules)
        )
        if note and note != known.exclusion_warning:
            regarding = ObjectReference("v1", "Pod", known.namespace, known.name, desired.uid)
            self._event_recorder.record_event(regarding, reason="SelfRegistered", note=note, is_warning=True)
        known.exclusion_warning = note

    def _update_nacos_pod(
        self, pod: Mapping[str, Any], known: TrackedPod, desired: DesiredState, zone: str
    ) -> None:
        # If the operator does not register the pod, the gate must wait for the application to register
        # itself. The reporter then takes over the gate from this controller.
        awaits_application = known.awaits_gate and desired.reason != "registered"
        is_reported = self._nacos_pods.update_pod(pod, awaits_gate=awaits_application, zone=zone)
        if is_reported and awaits_application:
            known.awaits_gate = False

    def _compute_desired_state(
        self, pod: Mapping[str, Any], known: TrackedPod | None, zone: str, selection: Selection | None
    ) -> DesiredState:
        namespace = choose_pod_namespace(pod, self._namespace_rules)
        desired = desired_state.compute_desired_state(
            pin_namespace(pod, namespace),
            zone,
            self._cluster.cached_region(desired_state.node_name(pod)),
            namespace,
            selection,
        )
        if desired.has_invalid_annotations and known is not None and known.entries:
            entries = desired_state.refresh_readiness(known.entries.values(), pod)
            return dataclasses.replace(desired, entries=entries, services=known.services)
        if known is not None and not all(desired.services.values()):
            desired = _keep_invalid_services(desired, known, pod)
        if self._namespace_rules.rules and not _is_not_listed(desired) and self._is_sidecar_denied(pod):
            entries = tuple(msgspec.structs.replace(e, beats_required=False) for e in desired.entries)
            return dataclasses.replace(desired, entries=entries)
        return desired

    def _is_sidecar_denied(self, pod: Mapping[str, Any]) -> bool:
        """Return whether all the sidecar's services are denied, so that it cannot report the pod's health."""
        services, namespace = sidecar_services(pod), pod["metadata"]["namespace"]
        return bool(services) and not any(
            self._namespace_rules.allows_registration(namespace, key) for key in services
        )

    def _update_selected(self, known: TrackedPod, selected: SelectedPod | None) -> None:
        if selected is None or not selected.registered:
            known.refusal = ""
        if known.selected != selected:
            known.selected = selected
            self._on_selection_change()

    def _update_entries(
        self,
        changes: RegistryChanges,
        known: TrackedPod,
        desired: DesiredState,
        *,
        reconciling: bool,
        queued_at: float,
    ) -> None:
        if desired.state is PodState.TERMINATING and known.state is not PodState.TERMINATING:
            changes.close.append(desired.uid)
        known.state = desired.state
        diff = diff_entries(desired.entries, known.entries)
        if reconciling:
            self.differences["missing"] += len(diff.missing)
            self.differences["different"] += len(diff.changed)
            self.differences["surplus"] += len(diff.surplus)
        resent = [e for e in desired.entries if e.ref in self._entries_to_resend and e not in diff.upserts]
        self._entries_to_resend.difference_update(entry.ref for entry in desired.entries)
        for entry in (*diff.upserts, *resent):
            known.entries[entry.ref] = entry
            self._sent_at[entry.ref] = queued_at
            changes.put.append(entry)
        for ref in diff.surplus:
            self._forget_entry(known, ref)
        changes.drop += diff.surplus
        if diff:
            log.info(
                "pod_evaluated",
                namespace=known.namespace,
                name=known.name,
                uid=desired.uid,
                reason=desired.reason,
                put=len(diff.upserts),
                dropped=len(diff.surplus),
            )
        consequence = ""
        if _is_not_listed(desired):
            consequence = "; the pod is excluded from all services"
        elif desired.services and not desired.has_invalid_annotations:
            consequence = "; the pod's other services are not affected"
        elif desired.entries:
            consequence = "; the pod keeps its current registration until this is fixed"
        for problem in desired.problems:
            reason = BAD_REGISTRATION if problem.registration else BAD_ANNOTATION
            self._warn(desired.uid, known, reason, f"{problem}{consequence}")

    def _finish_if_confirmed(self, uid: str) -> None:
        """Once all the pod's entries are acknowledged, clear its refusal and open its gate if it is ready."""
        known = self.pods.get(uid)
        if known is None or not (known.awaits_gate or known.refusal):
            return
        pending = (self._sent_at, self._refused, self._entries_to_resend)
        if any(ref in refs for ref in known.entries for refs in pending):
            return
        self._set_refusal(uid, "")
        if known.awaits_gate and all(
            entry.ready for entry in known.entries.values() if NOT_LISTED_KEY not in entry.metadata
        ):
            known.awaits_gate, known.gate_opened = False, True
            self._gates.mark_registered(namespace=known.namespace, name=known.name, uid=uid)

    def _fence_pod(self, changes: RegistryChanges, uid: str, *, reconciling: bool) -> None:
        """Fence a pod that is gone, and remove its entries.

        The pod's addresses are fenced only if the controller saw it running. Otherwise, they may already have
        been reassigned to another pod.
        """
        known = self.pods.pop(uid, None)
        self._fenced_at[uid] = self._clock()
        self._nacos_pods.mark_pod_gone(uid)
        changes.fence.append(GonePod(uid=uid, ips=list(known.ips) if known is not None else []))
        if known is None:
            return
        changes.health[uid] = None
        if known.selected is not None:
            self._on_selection_change()
        if reconciling:
            self.differences["vanished"] += 1
        changes.drop += known.entries
        for ref in list(known.entries):
            self._forget_entry(known, ref)
        log.info("pod_gone", namespace=known.namespace, name=known.name, uid=uid)

    def _forget_entry(self, known: TrackedPod, ref: EntryRef) -> None:
        known.entries.pop(ref, None)
        self._sent_at.pop(ref, None)
        self._refused.discard(ref)
        self._entries_to_resend.discard(ref)

    def _on_entry_rejected(self, ref: EntryRef, problem: Problem) -> None:
        self._sent_at.pop(ref, None)
        self._metrics.rejected.labels(problem.code).inc()
        known = self.pods.get(ref.owner)
        if known is None or ref not in known.entries or problem.code in TERMINAL_CODES:
            return
        self._refused.add(ref)
        self._set_refusal(ref.owner, f"the registry rejected the pod: {problem.detail}")
        note = f"the registry rejected {ref.service}:{ref.port}: {problem.detail}"
        self._warn(ref.owner, known, REGISTRATION_REFUSED, note)

    def _set_refusal(self, uid: str, refusal: str) -> None:
        known = self.pods.get(uid)
        if known is not None and known.refusal != refusal:
            known.refusal = refusal
            if known.selected is not None:
                self._on_selection_change()

    def _warn(self, uid: str, known: TrackedPod, reason: str, note: str) -> None:
        self._event_recorder.record_pod_warning(
            namespace=known.namespace, name=known.name, uid=uid, reason=reason, note=note
        )

    # --- requests to the API server --------------------------------------------------------------------

    def _queue_observed_pod(self, observed: ObservedPod, queued_at: float) -> None:
        metadata = observed.pod["metadata"]
        uid = metadata["uid"]
        if uid in self._fenced_at:
            return
        match self._queue.peek_value(uid):
            case PodLookup():
                return  # the pending lookup will return a newer version
            case ObservedPod(other) if is_older_version(
                resource_version(metadata), resource_version(other["metadata"])
            ):
                return
            case _:
                self._queue.put_latest(uid, observed, queued_at)

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._progress.set()

    async def _look_up_pod(self, uid: str, lookup: PodLookup, queued_at: float) -> None:
        found = await self._retry_until_answered(
            "pod", lambda: self._cluster.get_pod(lookup.namespace, lookup.name)
        )
        if found is not None:
            # This may be a different pod with the same name, which needs to be evaluated as well.
            self._queue_observed_pod(ObservedPod(found, lookup.reconciling, is_latest=True), queued_at)
        if (found is None or found["metadata"]["uid"] != uid) and uid not in self._fenced_at:
            self._metrics.decisions.labels("not_found").inc()
            changes = RegistryChanges()
            self._fence_pod(changes, uid, reconciling=lookup.reconciling)
            self._send_to_registry(changes)

    async def _fetch_zone(self, node: str, observed: ObservedPod, queued_at: float) -> None:
        await self._retry_until_answered("node", lambda: self._cluster.fetch_zone(node))
        self._queue_observed_pod(observed, queued_at)

    async def _retry_until_answered(
        self, request: str, attempt: Callable[[], Coroutine[Any, Any, Any]]
    ) -> Any:
        failures = 0
        while True:
            try:
                async with self._lookup_slots:
                    return await attempt()
            except retry.API_ERRORS as error:
                log.warning("api_error", request=request, attempt=failures, error=str(error) or repr(error))
                self._metrics.retries.labels(request).inc()
                await retry.wait_before_retry(failures)
                failures += 1


def _keep_invalid_services(desired: DesiredState, known: TrackedPod, pod: Mapping[str, Any]) -> DesiredState:
    """Keep the entries of services whose annotations have become invalid, so that a typo causes no outage."""
    services = {name: refs or known.services.get(name, ()) for name, refs in desired.services.items()}
    kept = {ref for refs in services.values() for ref in refs} - {entry.ref for entry in desired.entries}
    entries = desired_state.refresh_readiness((e for ref, e in known.entries.items() if ref in kept), pod)
    return dataclasses.replace(desired, entries=desired.entries + entries, services=services)


def _read_starting_time(pod: Mapping[str, Any], health: PodHealth) -> float:
    annotations = pod["metadata"].get("annotations") or {}
    if pod_annotations.NACOS_CLIENT not in annotations and pod_annotations.CONFIGS not in annotations:
        return 0.0
    has_started = health.ready or health.restarts or health.terminating or has_lost_readiness(pod)
    return 0.0 if has_started else read_timestamp(pod, "creationTimestamp")


def _is_not_listed(desired: DesiredState) -> bool:
    return any(NOT_LISTED_KEY in entry.metadata for entry in desired.entries)


def resource_version(metadata: Mapping[str, Any]) -> str:
    return str(metadata.get("resourceVersion") or NOT_EVALUATED)


def is_older_version(version: str, than: str) -> bool:
    """Return whether ``version`` precedes ``than``, to detect events that arrive out of order.

    Resource versions are increasing integers (KEP-5504), but restoring the API server from a backup rolls
    them back. For that reason, the controller skips this check for pods that it has fetched directly.
    """
    numbers = version.isascii() and version.isdigit() and than.isascii() and than.isdigit()
    return numbers and int(version) < int(than)

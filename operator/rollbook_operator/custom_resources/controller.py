"""Reconciles custom resources with the registry and reports the results in their statuses.

Reconciliation is level-triggered: every round compares all known resources with the registry's records, and
watch events only update the cache and trigger the next round. Changes that were missed during a restart or an
outage, including deletions, are picked up by a later round. The resources therefore need no finalizers.
"""

import asyncio
import dataclasses
import datetime as dt
import functools
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import structlog

from rollbook import Client, events
from rollbook.errors import Problem
from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import ServiceKey, format_url_host
from rollbook.model.records import ServiceSettings
from rollbook_common.kubernetes.kubernetes_api import APPLY_PATCH, KubeApi, KubeError
from rollbook_common.kubernetes.namespace_registration_rules import NO_NAMESPACE_RULES, NamespaceRules
from rollbook_common.program.waiting import wait_for_event
from rollbook_operator import retry
from rollbook_operator.concurrency import run_concurrently
from rollbook_operator.core.registry_errors import EPOCH_SUPERSEDED, OtherClusterError
from rollbook_operator.core.resource_kinds import (
    API_GROUP,
    API_PATH,
    API_VERSION,
    CustomResource,
    ResourceKind,
    ResourceName,
    resource_name,
)
from rollbook_operator.core.service_registrations import (
    RegistrationCounts,
    ServiceRegistrations,
    annotations_from_registration,
    count_pods,
    format_selector,
)
from rollbook_operator.custom_resources.core import conditions
from rollbook_operator.custom_resources.core.conditions import HEALTHY, ResourceCondition
from rollbook_operator.custom_resources.record_sync import RecordReconciler
from rollbook_operator.custom_resources.saved_splits import SavedSplits
from rollbook_operator.kube_clients.event_recorder import EventRecorder, ObjectReference
from rollbook_operator.kube_clients.object_watch import strip_metadata
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.controller import PodController, resource_version
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")

FIELD_MANAGER: Final = "rollbook-operator"

MIN_ROUND_INTERVAL: Final = 0.5

REJECTED_STATUSES: Final = frozenset(
    {HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY}
)
"""HTTP errors that affect only one status update, such as a denial by a namespace's admission policy."""

OUTAGE_GRACE_PERIOD: Final = 10.0
"""Seconds before a registry outage is reported in statuses, so that a normal rollout goes unreported."""


@dataclasses.dataclass
class RegistryOutage:
    """The start time and cause of a registry outage. ``since`` is ``None`` while the session is connected."""

    since: float | None
    reason: str = "no connection has been established yet"
    is_other_cluster: bool = False


class StatusUpdate(NamedTuple):
    """The desired status of one resource. The first condition is always ``Ready``."""

    kind: ResourceKind
    resource: CustomResource
    conditions: Sequence[ResourceCondition]
    extra_fields: dict[str, Any]


class ResourceController:
    """Caches the custom resources and runs their reconciliation loop.

    Args:
        interval: seconds between full reconciliations, which run even if nothing has changed.
        pods_counted: returns whether every pod has been evaluated at least once.
        splits_map: the ConfigMap in which to save the traffic splits.
    """

    def __init__(
        self,
        kube: KubeApi,
        client: Client,
        registry_client: RegistryClient,
        event_recorder: EventRecorder,
        metrics: OperatorMetrics,
        registrations: ServiceRegistrations,
        pod_controller: PodController,
        *,
        interval: float,
        pods_counted: Callable[[], bool],
        namespace_rules: NamespaceRules = NO_NAMESPACE_RULES,
        splits_map: ResourceName | None = None,
    ) -> None:
        self._kube = kube
        self._client = client
        self._event_recorder = event_recorder
        self._metrics = metrics
        self._registrations = registrations
        self._pod_controller = pod_controller
        self._interval = interval
        self._pods_counted = pods_counted
        self._resources: dict[ResourceKind, dict[ResourceName, CustomResource]] = {
            kind: {} for kind in ResourceKind
        }
        self._unchecked_kinds = set(ResourceKind)
        self._complete_kinds: set[ResourceKind] = set()
        self._forbidden_kinds: set[ResourceKind] = set()
        self._changed = asyncio.Event()
        self._all_kinds_checked = asyncio.Event()
        self._selectors_to_recheck: dict[tuple[str, str], None] = {}
        """The (namespace, selector) pairs whose pods must be reevaluated because a registration changed."""
        self._record_reconciler = RecordReconciler(registry_client, namespace_rules)
        self._saved_splits = SavedSplits(kube, splits_map, self._record_reconciler)
        self._written_statuses: dict[str, StatusUpdate] = {}
        """The statuses written since the last full reconciliation, keyed by resource UID."""
        self._subscribed_services: set[ServiceKey] = set()
        self._outage = RegistryOutage(time.monotonic())
        self._registry_reached = asyncio.Event()

    # --- input -----------------------------------------------------------------------------------------

    def request_round(self) -> None:
        self._changed.set()

    def observe_resource(self, kind: ResourceKind, resource: CustomResource) -> None:
        is_registration = kind is ResourceKind.REGISTRATION
        if resource["metadata"].get("deletionTimestamp") or (
            is_registration and not _is_valid_registration(resource)
        ):
            self.remove_resource(kind, resource)
            return
        name = resource_name(resource)
        known = self._resources[kind].get(name)
        if known is not None and resource_version(known["metadata"]) == resource_version(
            resource["metadata"]
        ):
            return
        self._resources[kind][name] = resource
        if is_registration and (known is None or _registration_spec(known) != _registration_spec(resource)):
            self._registrations.add_registration(resource)
            self._queue_pod_recheck(*filter(None, (known, resource)))
        self._changed.set()

    def remove_resource(self, kind: ResourceKind, resource: CustomResource) -> None:
        name = resource_name(resource)
        known = self._resources[kind].get(name)
        if known is None or known["metadata"]["uid"] != resource["metadata"]["uid"]:
            return  # The resource is unknown, or it has been recreated under the same name.
        del self._resources[kind][name]
        if kind is ResourceKind.REGISTRATION:
            self._registrations.remove_registration(name)
            self._queue_pod_recheck(known)
        self._changed.set()

    def replace_resources(self, kind: ResourceKind, found: Mapping[ResourceName, CustomResource]) -> None:
        """Replace the cached resources of one kind with the result of a complete list request."""
        before = list(self._resources[kind].items())
        for resource in found.values():
            self.observe_resource(kind, resource)
        for name, resource in before:
            if name not in found:
                self.remove_resource(kind, resource)
        self._complete_kinds.add(kind)
        self._mark_kind_allowed(kind)

    def mark_kind_missing(self, kind: ResourceKind) -> None:
        """Record that the kind's CRD is not installed.

        This does not prove that the resources were deleted, so their records stay in the registry.
        """
        self._complete_kinds.discard(kind)
        self._mark_kind_allowed(kind)

    def mark_kind_forbidden(self, kind: ResourceKind, reason: str) -> None:
        """Record that RBAC denies access to the kind, so that it does not block the remaining kinds."""
        if kind not in self._forbidden_kinds:
            log.error(
                "resources_withheld",
                kind=kind.manifest_kind,
                error=reason,
                effect="changes to resources of this kind are not applied",
                remedy="run `helm upgrade` with the chart that matches the operator's image",
            )
            self._forbidden_kinds.add(kind)
            self._metrics.forbidden_kinds.labels(kind.manifest_kind).set(1)
            self._mark_kind_checked(kind)

    def _mark_kind_allowed(self, kind: ResourceKind) -> None:
        if kind is ResourceKind.REGISTRATION:
            self._registrations.is_complete = True
        if kind in self._forbidden_kinds:
            log.info("resources_not_withheld", kind=kind.manifest_kind)
            self._forbidden_kinds.remove(kind)
        self._metrics.forbidden_kinds.labels(kind.manifest_kind).set(0)
        self._mark_kind_checked(kind)

    def _mark_kind_checked(self, kind: ResourceKind) -> None:
        self._unchecked_kinds.discard(kind)
        if not self._unchecked_kinds:
            self._all_kinds_checked.set()
        self._changed.set()

    def handle_session_event(self, event: events.Event) -> None:
        match event:
            case events.Connected():
                self._outage = RegistryOutage(None)
                self._registry_reached.set()
                # This may be a different replica, or a registry that has lost its data.
                self._record_reconciler.mark_stale()
                self._changed.set()
            case events.Disconnected(_, reason) | events.Unreachable(_, reason):
                self._outage.reason = reason
                if self._outage.since is None:
                    self._outage.since = time.monotonic()
                    self._changed.set()

    def handle_claim_problem(self, problem: Problem) -> None:
        """Record why the operator has not started its session yet."""
        outage = RegistryOutage(self._outage.since, problem.detail, isinstance(problem, OtherClusterError))
        if outage.is_other_cluster and outage != self._outage:
            self._registry_reached.set()
            self._changed.set()
        self._outage = outage

    def handle_list_event(self, event: events.Event) -> None:
        if isinstance(event, events.ListChanged) and event.service in self._subscribed_services:
            if event.change.drop:
                self._record_reconciler.mark_stale()  # A record may have been deleted.
            self._changed.set()

    # --- reconciliation --------------------------------------------------------------------------------

    async def wait_for_resources(self) -> None:
        """Wait until every accessible kind has been listed.

        Before that, a pod might be selected by a ServiceRegistration that has not been read yet.
        """
        await self._all_kinds_checked.wait()

    def find_policy(self, service: ServiceKey) -> ServiceSettings | None:
        """Return the settings that a ServicePolicy declares, even if they are not in the registry yet."""
        return self._record_reconciler.policies.claims.desired.get(service)

    async def reconcile_resources(self) -> None:
        """Run the reconciliation loop, with a round after each change and at least one per interval."""
        failures, compared_at = 0, time.monotonic()
        await self._saved_splits.load_once()
        await self._all_kinds_checked.wait()
        # The EndpointSlices can need `find_policy` before the first round.
        self._record_reconciler.resolve_claims(self._list_resources())
        # Wait for the registry first, so that an operator restart does not make the statuses flap.
        await wait_for_event(self._registry_reached, OUTAGE_GRACE_PERIOD)
        while True:
            self._changed.clear()
            if time.monotonic() - compared_at >= self._interval:
                compared_at = time.monotonic()
                self._record_reconciler.mark_stale()
                self._written_statuses.clear()
                self._saved_splits.mark_stale()
            try:
                await self._recheck_pods()
                is_done = await self._reconcile_once()
            except retry.API_ERRORS as error:
                log.warning("resources_not_reconciled", attempt=failures, error=str(error) or repr(error))
                self._metrics.retries.labels("resources").inc()
                is_done = False
            failures = 0 if is_done else failures + 1
            await asyncio.sleep(MIN_ROUND_INTERVAL)
            await wait_for_event(self._changed, self._next_round_delay(failures, compared_at))

    def _next_round_delay(self, failures: int, compared_at: float) -> float:
        now = time.monotonic()
        delays = [compared_at + self._interval - now]
        if failures:
            delays.append(retry.retry_delay(failures))
        if self._outage.since is not None and now - self._outage.since < OUTAGE_GRACE_PERIOD:
            delays.append(self._outage.since + OUTAGE_GRACE_PERIOD - now)
        return max(0.0, min(delays))

    def _queue_pod_recheck(self, *registrations: CustomResource) -> None:
        for registration in registrations:
            selector = format_selector(registration["spec"]["selector"])
            self._selectors_to_recheck[registration["metadata"]["namespace"], selector] = None

    async def _recheck_pods(self) -> None:
        while self._selectors_to_recheck:
            namespace, selector = next(iter(self._selectors_to_recheck))
            try:
                async for page in self._kube.list_pages(
                    f"/api/v1/namespaces/{namespace}/pods", labelSelector=selector
                ):
                    for pod in page["items"]:
                        self._pod_controller.observe_pod(pod)
            except KubeError as error:
                if error.status != HTTPStatus.BAD_REQUEST or not selector:
                    raise
                # The API server rejected the selector, so list all pods in the namespace instead.
                self._selectors_to_recheck[namespace, ""] = None
            self._selectors_to_recheck.pop((namespace, selector), None)

    def _list_resources(self) -> dict[ResourceKind, list[CustomResource]]:
        return {kind: list(known.values()) for kind, known in self._resources.items()}

    async def _reconcile_once(self) -> bool:
        """Run one round of reconciliation. Return ``False`` if it needs to be retried soon."""
        reconciler = self._record_reconciler
        await self._saved_splits.load_once()
        resources = self._list_resources()
        if self._outage.since is None:
            await reconciler.reconcile_records(resources, complete=self._complete_kinds)
        else:
            reconciler.defer_writes(resources, self._outage.reason)
        if reconciler.last_error is not None and reconciler.last_error.code == EPOCH_SUPERSEDED:
            return False  # Another operator has taken over and now writes the statuses.
        if ResourceKind.POLICY in self._complete_kinds:
            await self._saved_splits.save()
        if self._saved_splits.error:
            self._metrics.retries.labels("resources").inc()
        external = reconciler.external.claims
        self._update_subscriptions(
            {external.desired[ref].entry.service_key for ref in external.keys_by_resource.values()}
        )
        pods_counted = self._pods_counted()
        updates = [
            *map(self._external_instance_status, resources[ResourceKind.EXTERNAL]),
            *map(self._policy_status, resources[ResourceKind.POLICY]),
            *(self._registration_statuses(resources[ResourceKind.REGISTRATION]) if pods_counted else ()),
        ]
        self._update_resource_metrics(updates)
        await self._write_changed_statuses(updates)
        return pods_counted and not self._saved_splits.error and reconciler.last_error is None

    # --- statuses --------------------------------------------------------------------------------------

    def _external_instance_status(self, resource: CustomResource) -> StatusUpdate:
        records, name, spec = self._record_reconciler.external, resource_name(resource), resource["spec"]
        shown = [records.record_condition(name, self._record_reconciler.last_error)]
        if name in records.claims.keys_by_resource:
            instance = self._find_listed_instance(records.claims.keys_by_resource[name])
            if instance is None:  # The instance list has not arrived yet.
                health = conditions.previous_condition(resource, HEALTHY)
            else:
                is_checked = (spec.get("check") or {}).get("type") != "none"
                health = conditions.health_condition(instance, checked=is_checked)
            shown += [health] if health else []
        address = (
            {"address": f"{format_url_host(spec['ip'])}:{spec['port']}"}
            if {"ip", "port"} <= spec.keys()
            else {}
        )
        shown = [*map(self._unless_outage, shown), *records.owner_conditions(resource)]
        return StatusUpdate(ResourceKind.EXTERNAL, resource, shown, address)

    def _policy_status(self, resource: CustomResource) -> StatusUpdate:
        records = self._record_reconciler.policies
        condition = records.record_condition(resource_name(resource), self._record_reconciler.last_error)
        condition = conditions.mention_unsaved_split(condition, resource, self._saved_splits.error)
        condition = conditions.mention_ignored_fields(condition, resource)
        shown = [self._unless_outage(condition), *records.owner_conditions(resource)]
        return StatusUpdate(ResourceKind.POLICY, resource, shown, {})

    def _registration_statuses(self, resources: Iterable[CustomResource]) -> Iterator[StatusUpdate]:
        all_counts = count_pods(
            (pod.selected, pod.refusal)
            for pod in self._pod_controller.pods.values()
            if pod.selected is not None
        )
        for resource in resources:
            counts = all_counts.get(resource_name(resource), RegistrationCounts())
            registered, conflicted = conditions.registration_conditions(counts)
            shown = [self._unless_outage(registered), conflicted]
            yield StatusUpdate(ResourceKind.REGISTRATION, resource, shown, {"pods": counts.registered})

    def _update_resource_metrics(self, updates: Sequence[StatusUpdate]) -> None:
        counts = Counter((update.kind, update.conditions[0].status == "True") for update in updates)
        for kind in ResourceKind:
            for ready in (True, False):
                labels = self._metrics.resources.labels(kind.manifest_kind, str(ready).lower())
                labels.set(counts[kind, ready])

    def _unless_outage(self, condition: ResourceCondition) -> ResourceCondition:
        outage = self._outage
        if outage.is_other_cluster:
            return conditions.other_cluster_condition(outage.reason, condition.type)
        if outage.since is None or time.monotonic() - outage.since < OUTAGE_GRACE_PERIOD:
            return condition
        return conditions.unavailable_condition(f"cannot reach the registry: {outage.reason}", condition.type)

    def _update_subscriptions(self, services: set[ServiceKey]) -> None:
        for service in services - self._subscribed_services:
            self._client.start()  # Installations without ExternalInstances need no connection.
            self._client.follow(service)
        for service in self._subscribed_services - services:
            self._client.unfollow(service)
        self._subscribed_services = services

    def _find_listed_instance(self, ref: EntryRef) -> Instance | None:
        endpoint = (ref.ip, ref.port, ref.cluster)
        for instance in self._client.follow(ref.service_key).instances:
            if not instance.ephemeral and (instance.ip, instance.port, instance.cluster) == endpoint:
                return instance
        return None

    async def _write_changed_statuses(self, updates: Sequence[StatusUpdate]) -> None:
        now = dt.datetime.now(dt.UTC)
        calls = []
        for update in updates:
            status = conditions.make_resource_status(
                update.resource, update.conditions, now, **update.extra_fields
            )
            if status != update.resource.get("status") and not self._was_written(update):
                calls.append(functools.partial(self._write_status, update, status))
        await run_concurrently(calls)

    def _was_written(self, update: StatusUpdate) -> bool:
        """Return whether this status has already been written in the current interval.

        Skipping repeated writes prevents two operator versions that compute different statuses from
        overwriting each other in a tight loop.
        """
        before = self._written_statuses.get(update.resource["metadata"]["uid"])
        return (
            before is not None
            and before.resource["metadata"].get("generation") == update.resource["metadata"].get("generation")
            and (list(before.conditions), before.extra_fields)
            == (list(update.conditions), update.extra_fields)
        )

    async def _write_status(self, update: StatusUpdate, status: dict[str, Any]) -> None:
        kind, resource = update.kind, update.resource
        name, uid = resource_name(resource), resource["metadata"]["uid"]
        reference = ObjectReference(
            f"{API_GROUP}/{API_VERSION}", kind.manifest_kind, name.namespace, name.name, uid
        )
        body = {
            "apiVersion": reference.apiVersion,
            "kind": reference.kind,
            # The UID prevents the patch from applying to a resource that was recreated with the same name.
            "metadata": {"name": name.name, "namespace": name.namespace, "uid": uid},
            "status": status,
        }
        try:
            written = await self._kube.request(
                "PATCH",
                f"{API_PATH}/namespaces/{name.namespace}/{kind.value}/{name.name}/status",
                params={"fieldManager": FIELD_MANAGER, "force": "true"},
                body=body,
                content_type=APPLY_PATCH,
            )
        except KubeError as error:
            if error.status in {HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT}:
                return  # The resource was deleted or recreated in the meantime.
            if error.status in REJECTED_STATUSES:
                log.warning("status_not_written", kind=kind.manifest_kind, name=str(name), error=str(error))
                return
            raise
        self._written_statuses[uid] = update
        for condition in conditions.changed_conditions(resource, update.conditions):
            self._event_recorder.record_event(
                reference, reason=condition.reason, note=condition.message, is_warning=condition.is_warning
            )
        # Update the cache now, because the watch event may not arrive before the next round.
        if name in self._resources[kind]:
            self.observe_resource(kind, strip_metadata(written))


def _is_valid_registration(registration: CustomResource) -> bool:
    """Return whether a registration can be parsed. It may have been stored under a different CRD schema."""
    try:
        format_selector(registration["spec"]["selector"])
        annotations_from_registration(registration)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        log.warning("resource_invalid", name=str(resource_name(registration)), error=repr(error))
        return False
    return True


def _registration_spec(resource: CustomResource) -> tuple[object, ...]:
    return resource["metadata"]["uid"], resource["spec"]

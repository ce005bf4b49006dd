"""Applies a pod's state to the instances that its application has registered itself.

If the application registers a service and port that the operator or the sidecar has already registered for
the pod, the application's instance is a *duplicate*. It is hidden so that the pod does not receive a double
share of the traffic.
"""

from collections.abc import Callable

import msgspec

from rollbook.model import EntryRef
from rollbook.model.identifiers import NO_PORT, ServiceKey
from rollbook.model.protect_threshold import eligible
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.api.nacos_clients import CONNECTION_TIME, ConnectionProblem, OtherServers
from rollbook_common.kubernetes.pod_report_format import RELAY_KEY, ZONE_KEY, InstancesState
from rollbook_registry.naming.model.merge import (
    GroupKey,
    ListedInstance,
    ListedInstances,
    separate_unverified,
)
from rollbook_registry.naming.model.pod_report_rules import NacosPod, PodRule
from rollbook_registry.naming.state.entry_groups import EntryGroups


def follow_pod(
    groups: EntryGroups,
    key: GroupKey,
    merged: ListedInstances,
    apply_overrides: Callable[[ListedInstances], ListedInstances],
) -> ListedInstances:
    """Return a group's instances after both the overrides and the state of its pod have been applied."""
    if isinstance(key, str):
        return apply_overrides(_adopt_duplicates(groups, key, merged))
    # The pod's state is applied last, so that an override cannot undo a drain.
    return _apply_pod_rule(groups, key, apply_overrides(merged))


def find_pod_rule(groups: EntryGroups, ref: EntryRef) -> tuple[NacosPod, PodRule] | None:
    """Return the pod at the address of a self-registered endpoint, and the rule that applies to it."""
    pod = groups.nacos_pods.find_pod_at(ref.ip)
    if pod is None:
        return None
    registrations, _ = separate_unverified([e for e in groups.get_entries(ref) if e.kind.is_publisher])
    if not registrations:
        return None
    return pod, PodRule.DUPLICATE if _is_duplicate(groups, pod, ref) else pod.choose_rule(registrations)


def summarize_pod_instances(groups: EntryGroups, uid: str) -> tuple[InstancesState, set[ServiceKey]]:
    """Return the combined state of a pod's self-registered instances, and the services they belong to."""
    if not groups.nacos_pods.list_addresses(uid):
        return InstancesState.UNKNOWN, set()
    rules, services = set(), set()
    is_serving = False
    for ref in groups.list_pod_endpoints(uid):
        found = find_pod_rule(groups, ref)
        if found is not None and found[1] is not PodRule.DUPLICATE and ref.port != NO_PORT:
            rules.add(found[1])
            services.add(ref.service_key)
            group = groups.get(ref)
            is_serving |= group is not None and bool(eligible(group.listed_at(ref)))
    if not rules:
        return InstancesState.NONE, services
    if rules == {PodRule.DRAINED}:
        return InstancesState.DRAINED, services
    return InstancesState.SERVING if is_serving else InstancesState.UNREADY, services


def find_unconnected_pods(
    groups: EntryGroups, connected: set[str], since: float, wall: float
) -> list[ConnectionProblem]:
    """Return the running pods that have a relay but whose applications have not connected in time.

    Pods that were created before ``since`` are skipped, because their connections may not have been recorded.
    """
    found = {}
    for pod in filter(None, map(groups.nacos_pods.find_pod_at, groups.nacos_pods.by_address)):
        if pod.uid in connected or RELAY_KEY not in pod.report.entry.metadata:
            continue
        is_running = not (pod.is_stopping or pod.report.silent)
        is_due = since <= pod.created_at and pod.started_at <= wall - CONNECTION_TIME
        if is_running and is_due and not groups.list_pod_endpoints(pod.uid):
            found[pod.uid] = ConnectionProblem(uid=pod.uid, pod=pod.full_name)
    return list(found.values())


def find_other_servers(groups: EntryGroups) -> list[OtherServers]:
    """Return the running pods whose sidecars report connections to other Nacos servers."""
    found = {
        pod.uid: OtherServers(uid=pod.uid, pod=pod.full_name, servers=pod.other_servers)
        for pod in filter(None, map(groups.nacos_pods.find_pod_at, groups.nacos_pods.by_address))
        if pod.other_servers and not pod.is_stopping
    }
    return list(found.values())


def _is_duplicate(groups: EntryGroups, pod: NacosPod, ref: EntryRef) -> bool:
    """Return whether the operator or the sidecar has registered the same service and port for the pod.

    Exclusion entries are included, so that ``rollbook.io/register: "false"`` also takes the application's own
    registration of that port out of service.
    """
    entries = groups.get_entries(pod.uid)
    if pod.report.silent and all(e.entry.beats_required for e in entries):
        return False  # both the operator and the sidecar are gone, so the address may belong to a new pod
    # As in the merge rules, the sidecar's entries apply only if the operator has no entries for the pod.
    declared = [e for e in entries if e.kind.is_operator] or entries
    return any((e.ref.service_key, e.ref.port) == (ref.service_key, ref.port) for e in declared)


def _apply_pod_rule(groups: EntryGroups, ref: EntryRef, listed: ListedInstances) -> ListedInstances:
    found = find_pod_rule(groups, ref) if listed else None
    if found is None:
        return listed
    pod, rule = found
    zone = pod.report.entry.metadata.get(ZONE_KEY)
    result = []
    for one in listed:
        if not one.instance.ephemeral:
            result.append(one)
        elif rule is not PodRule.DUPLICATE:
            # Store the zone in its own field, because clients filter by the instance cluster.
            instance = msgspec.structs.replace(one.instance, pod_zone=zone) if zone else one.instance
            result.append(ListedInstance(one.service, rule.apply_to(instance)))
    return tuple(result)


def _adopt_duplicates(groups: EntryGroups, uid: str, listed: ListedInstances) -> ListedInstances:
    """Copy the metadata of hidden duplicates to the pod's instances, because Dubbo callers depend on it.

    If the application disables its own registration, the pod's instance is disabled too. An unverified
    entry cannot disable it, and supplies the metadata only if no verified duplicate exists.
    """
    endpoints = filter(None, map(groups.get, groups.list_pod_endpoints(uid)))
    registrations = [
        e for g in endpoints for e in g.entries if e.kind.is_publisher and ORIGIN_KEY not in e.entry.metadata
    ]
    registrations.sort(key=lambda e: (not e.is_unverified, e.order, e.lease))
    newest = {(e.ref.service_key, e.ref.port): e for e in registrations}
    result = []
    for one in listed:
        instance = one.instance
        if (duplicate := newest.get((one.service, instance.port))) is not None:
            is_disabled = not (duplicate.entry.enabled or duplicate.is_unverified)
            instance = msgspec.structs.replace(
                instance,
                metadata=duplicate.entry.metadata | instance.metadata,
                enabled=instance.enabled and not is_disabled,
            )
        result.append(ListedInstance(one.service, instance))
    return tuple(result)

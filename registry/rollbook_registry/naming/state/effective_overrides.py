"""Combines an instance's own override with the offline state of its counterparts.

A pod's port can appear under several instance keys in one service. The operator or the sidecar registers it
with an owner, the application registers it without one, and its instance cluster can change. These instances
are *counterparts*. One can replace another when an annotation or a node label changes, or the operator fails.

Taking an instance offline therefore also takes its counterparts offline. They stay offline even after the
original instance is deregistered. The weight and metadata apply only to the instance that the override names.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from rollbook.model.records import Override
from rollbook_registry.naming.model.merge import ListedInstance, group_key
from rollbook_registry.naming.model.overrides import apply_override, instance_ref
from rollbook_registry.naming.state.pod_ownership import find_current_pod, get_offline_pod, select_override

if TYPE_CHECKING:
    from rollbook.model import EntryRef
    from rollbook_registry.naming.model.merge import GroupKey, ListedInstances
    from rollbook_registry.naming.state.durable_records import DurableRecords
    from rollbook_registry.naming.state.entry_groups import EntryGroups


def find_override(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> Override | None:
    """Return the override that is in effect for an instance, which can differ from the stored override."""
    own = select_override(groups, ref, records.overrides.get(ref))
    counterparts = list_offline_counterparts(groups, records, ref)
    if not counterparts or (own is not None and own.enabled is False):
        return own
    # Report the reason and the author of the override that keeps the instance offline.
    values = own or Override()
    offline = records.overrides[counterparts[0]]
    return msgspec.structs.replace(offline, weight=values.weight, metadata=values.metadata)


def apply_overrides(groups: EntryGroups, records: DurableRecords, listed: ListedInstances) -> ListedInstances:
    result = []
    for one in listed:
        override = find_override(groups, records, instance_ref(one.service, one.instance))
        instance = one.instance if override is None else apply_override(one.instance, override)
        result.append(ListedInstance(one.service, instance))
    return tuple(result)


def list_offline_counterparts(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> list[EntryRef]:
    """Return the keys of the overrides that have taken an instance's counterparts offline."""
    if not records.offline_ports or ref in records.persistent_instances:
        return []
    pod = ref.owner or find_current_pod(groups, ref)
    if not pod and (reported := groups.nacos_pods.find_pod_at(ref.ip)):
        pod = reported.uid
    offline = records.offline_ports.get((pod, ref.service_key, ref.port), ())
    found = [other for other in offline if _are_counterparts(groups, pod, ref, other)]
    return sorted(found, key=lambda other: other.key)


def _are_counterparts(groups: EntryGroups, pod: str, ref: EntryRef, other: EntryRef) -> bool:
    if not ref.owner and not other.owner:
        return False  # as in Nacos, an application's instances in different clusters are independent
    if ref.ip == other.ip:
        return ref != other
    # In a dual-stack pod, the application and the operator can register different addresses.
    application_ip = other.ip if ref.owner else ref.ip
    return ref.owner != other.owner and application_ip in groups.nacos_pods.list_addresses(pod)


def list_counterpart_groups(groups: EntryGroups, ref: EntryRef, override: Override | None) -> list[GroupKey]:
    """If an override takes an instance offline, return the groups that may contain its counterparts."""
    pod = get_offline_pod(ref, override)
    if not pod:
        return []
    if not ref.owner:
        return [pod]
    nearby = [*groups.groups_at_address(ref.ip), *groups.list_pod_endpoints(pod)]
    return [pod, *(key for key in nearby if not isinstance(key, str) and key.port == ref.port)]


def is_in_effect(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> bool:
    """Return whether a stored override applies to an instance that is in its service's instance list."""
    stored, own_group = records.overrides.get(ref), groups.get(group_key(ref))
    is_listed = own_group is not None and any(each.key == ref.key for each in own_group.listed_at(ref))
    if is_listed and select_override(groups, ref, stored):
        return True
    return any(
        ref in list_offline_counterparts(groups, records, instance_ref(one.service, one.instance))
        for group in filter(None, map(groups.get, list_counterpart_groups(groups, ref, stored)))
        for one in group.listed
    )

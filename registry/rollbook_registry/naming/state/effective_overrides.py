"""Decides which override applies to an instance. This docstring describes the model of overrides.

An override is stored under an instance key. Most instances have only one key, but the same port of a pod can
appear in a service under four kinds of key:

- ``IP:PORT:CLUSTER:UID`` is the key of an instance that the operator or the sidecar registers. The pod's UID
  in this key is called its *owner*.
- ``IP:PORT:OLD_CLUSTER:UID`` is the key that this instance had before its instance cluster changed.
- ``IP:PORT:CLUSTER`` is the key of an instance that the application registers itself, in any instance
  cluster. This key has no owner, so the override records the pod's UID instead, if the UID is known.
- ``OTHER_IP:PORT:CLUSTER`` is the application's key if it registers the other address of a dual-stack pod.

These keys are *counterparts* of each other, and they share an override. This keeps a pod offline when a
change to its annotations gives it a new key. There are three exceptions. Two keys without an owner are never
counterparts, because Nacos treats them as separate instances. An override whose pod is unknown applies only
to its own key. A persistent instance has no counterparts.

A write normally stores the override under the requested key and deletes the overrides of its counterparts.
However, a port can end up with several overrides after a conditional write, concurrent creations, or an
import. The following rules determine the result:

1. The override under the instance's own key takes precedence. It is ignored if it was not meant for this
   instance, for example if it was written for an earlier pod at the same address (see `select_override`).
2. If that leaves no override, the most recently written override of a counterpart applies. The weights and
   metadata of different overrides are never merged.
3. If the override of any counterpart disables the instance, the instance is disabled, regardless of which
   override was chosen.

``discovery/override_writer.py`` writes overrides, and ``discovery/record_sync.py`` deletes them when their
pod is gone. Overrides that were created through the Nacos API also expire, as described in
``api/nacos/http/instance_overrides.py``.
"""

import msgspec

from rollbook.model import EntryRef
from rollbook.model.records import NACOS_OVERRIDE_REASON, Override
from rollbook_registry.naming.model.merge import GroupKey, ListedInstance, ListedInstances, group_key
from rollbook_registry.naming.model.overrides import apply_override, instance_ref
from rollbook_registry.naming.state.durable_records import DurableRecords
from rollbook_registry.naming.state.entry_groups import EntryGroups
from rollbook_registry.naming.state.pod_ownership import find_current_pod, get_overridden_pod, select_override


def find_override(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> Override | None:
    """Return the override that is in effect for an instance, which can differ from the stored override."""
    own = select_override(groups, ref, records.overrides.get(ref))
    return _combine_overrides(own, find_counterparts(groups, records, ref))


def find_override_to_edit(
    groups: EntryGroups, records: DurableRecords, ref: EntryRef, stored: Override | None, *, pod: str = ""
) -> Override | None:
    """Return the override whose values an edit of ``ref`` starts from. See `select_override` for ``pod``.

    A client can edit an override through a key that the instance no longer has. The edit can replace all of
    the port's overrides, so it starts from the values that apply to the instance under its current key.
    Starting from the outdated key's own override would discard those values.
    """
    counterparts = find_counterparts(groups, records, ref, pod=pod)
    if counterparts and not _is_listed(groups, ref):
        for other in sorted(counterparts, key=lambda each: each.key):
            listed = _find_overridden_instance(groups, records, other)
            if listed is not None and _are_counterparts(groups, ref.owner or listed.owner, ref, listed):
                return _combine_overrides(find_override(groups, records, listed), counterparts)
    return _combine_overrides(select_override(groups, ref, stored, pod=pod), counterparts)


def _combine_overrides(own: Override | None, counterparts: dict[EntryRef, Override]) -> Override | None:
    if not counterparts:
        return own
    chosen = own or counterparts[max(counterparts, key=lambda other: (counterparts[other].at, other.key))]
    offline_reasons = {each.reason for each in counterparts.values() if each.enabled is False}
    if not offline_reasons:
        return chosen
    # If the chosen override has no reason, use the reason why the instance was taken offline. An override
    # that was made through the Nacos API has a special reason, which determines when it expires and who can
    # edit it. Do not copy that reason to another override.
    reason = chosen.reason or max(offline_reasons - {NACOS_OVERRIDE_REASON}, default="")
    return msgspec.structs.replace(chosen, enabled=False, reason=reason)


def apply_overrides(groups: EntryGroups, records: DurableRecords, listed: ListedInstances) -> ListedInstances:
    result = []
    for one in listed:
        override = find_override(groups, records, instance_ref(one.service, one.instance))
        instance = one.instance if override is None else apply_override(one.instance, override)
        result.append(ListedInstance(one.service, instance))
    return tuple(result)


def find_counterparts(
    groups: EntryGroups, records: DurableRecords, ref: EntryRef, *, pod: str = ""
) -> dict[EntryRef, Override]:
    """Return the stored overrides of an instance's counterparts. See `select_override` for ``pod``."""
    if not records.overrides_by_port or ref in records.persistent_instances:
        return {}
    pod = ref.owner or pod or _find_pod(groups, ref)
    others = records.overrides_by_port.get((pod, ref.service_key, ref.port), ())
    return {other: records.overrides[other] for other in others if _are_counterparts(groups, pod, ref, other)}


def can_have_counterparts(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> bool:
    """Return whether an instance or its override is known to belong to a pod."""
    return bool(ref.owner or _find_pod(groups, ref) or get_overridden_pod(ref, records.overrides.get(ref)))


def find_counterparts_to_delete(
    groups: EntryGroups, records: DurableRecords, ref: EntryRef
) -> dict[EntryRef, Override]:
    """Return the overrides under other keys that a client can delete through ``ref``.

    The result is empty unless ``ref`` is the instance's current key. A client can move an override by writing
    the new key and then deleting the old key, and that deletion must not remove the new override.
    """
    return find_counterparts(groups, records, ref) if _is_listed(groups, ref) else {}


def _is_listed(groups: EntryGroups, ref: EntryRef) -> bool:
    group = groups.get(group_key(ref))
    return group is not None and any(each.key == ref.key for each in group.listed_at(ref))


def find_counterpart_owner(groups: EntryGroups, ref: EntryRef) -> str:
    """Return the UID of the pod at ``ref`` if the operator or the sidecar also registers this port.

    ``ref`` is the key that the application registered. If there is no such pod, return an empty string.
    """
    pod = _find_pod(groups, ref)
    ports = {(e.ref.service_key, e.ref.port) for e in groups.get_entries(pod)}
    return pod if (ref.service_key, ref.port) in ports else ""


def _find_pod(groups: EntryGroups, ref: EntryRef) -> str:
    reported = groups.nacos_pods.find_pod_at(ref.ip)
    return find_current_pod(groups, ref) or (reported.uid if reported is not None else "")


def _are_counterparts(groups: EntryGroups, pod: str, ref: EntryRef, other: EntryRef) -> bool:
    if not ref.owner and not other.owner:
        return False  # as in Nacos, an application's instances in different clusters are independent
    if ref.ip == other.ip:
        return ref != other
    # In a dual-stack pod, the application and the operator can register different addresses.
    application_ip = other.ip if ref.owner else ref.ip
    return ref.owner != other.owner and application_ip in groups.nacos_pods.list_addresses(pod)


def list_counterpart_groups(groups: EntryGroups, ref: EntryRef, override: Override | None) -> list[GroupKey]:
    """Return the groups that may contain the counterparts of an overridden instance."""
    pod = get_overridden_pod(ref, override)
    if not pod:
        return []
    if not ref.owner:
        return [pod]
    nearby = [*groups.groups_at_address(ref.ip), *groups.list_pod_endpoints(pod)]
    return [pod, *(key for key in nearby if not isinstance(key, str) and key.port == ref.port)]


def is_in_effect(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> bool:
    """Return whether a stored override applies to an instance that is in its service's instance list."""
    return _find_overridden_instance(groups, records, ref) is not None


def _find_overridden_instance(groups: EntryGroups, records: DurableRecords, ref: EntryRef) -> EntryRef | None:
    stored = records.overrides.get(ref)
    if _is_listed(groups, ref) and select_override(groups, ref, stored):
        return ref
    nearby = filter(None, map(groups.get, list_counterpart_groups(groups, ref, stored)))
    listed = (instance_ref(one.service, one.instance) for group in nearby for one in group.listed)
    return next((each for each in listed if ref in find_counterparts(groups, records, each)), None)

"""Decides which pod a Nacos instance belongs to, who can change it, and which override applies to it.

An instance belongs to the pod that registered it through the relay (see ``model/registrants.py``). If the
application bypasses the relay, the only evidence is the operator's report for the instance's address.

These instances and their overrides are keyed by address, and Kubernetes reuses addresses. An override
therefore records the pod that it was written for, and does not apply to the next pod at the same
address. This rule uses only replicated state, so it does not depend on the order in which a replica learns
about the pod and the override.
"""

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.records import NO_POD, Override
from rollbook_registry.naming.model.leases import LeaseEntry
from rollbook_registry.naming.model.registrants import is_unverified
from rollbook_registry.naming.state.entry_groups import EntryGroups


def find_relayed_pod(groups: EntryGroups, ref: EntryRef) -> str:
    """Return the UID of the pod that registered an instance through its relay, or an empty string."""
    # The entry of an earlier pod at the same address may not have expired yet.
    relayed = [e for e in _list_registrations(groups, ref) if e.relayed_pod]
    return max(relayed, key=lambda e: (e.order, e.lease)).relayed_pod if relayed else ""


def find_current_pod(groups: EntryGroups, ref: EntryRef) -> str:
    """Return the UID of the pod that has an instance's address, or an empty string if it is unknown."""
    pod = groups.nacos_pods.find_pod_at(ref.ip)
    # If the operator is down or the reported pod is stopping, a new pod may already have the address.
    if pod is None or pod.report.silent or pod.is_stopping:
        return find_relayed_pod(groups, ref)
    return pod.uid


def can_belong_to(groups: EntryGroups, ref: EntryRef, uid: str) -> bool:
    """Return whether an instance can belong to the pod ``uid``.

    If the pod at its address is unknown, an unregistered instance can belong to any pod.
    """
    if current_pod := find_current_pod(groups, ref):
        return current_pod == uid
    return ref not in groups or ref.ip in groups.nacos_pods.list_addresses(uid)


def is_outsider(groups: EntryGroups, client: str, ip: str) -> bool:
    """Return whether a client is anonymous and connects from outside the host or pod that has ``ip``."""
    if not is_unverified(client, ip):
        return False
    pod = groups.nacos_pods.find_pod_at(ip)
    return pod is None or client not in groups.nacos_pods.list_addresses(pod.uid)


def is_protected_from(groups: EntryGroups, ref: EntryRef, client: str) -> bool:
    """Return whether an instance belongs to a pod and ``client`` is an outsider who must not change it."""
    if not is_outsider(groups, client, ref.ip):
        return False
    registrations = _list_registrations(groups, ref)
    if any(e.relayed_pod for e in registrations):
        return True
    # An application can bypass its relay and connect through a proxy, which makes it look like an outsider.
    # It must still be able to change its own instance, so allow the client if no other client registered it.
    return ref.ip in groups.nacos_pods.by_address and {e.registrant for e in registrations} != {client}


def make_outsider_error(ip: str) -> Problem:
    return Problem(
        "forbidden",
        f"{ip} is the address of a pod; send the request from that pod to its sidecar at 127.0.0.1:8848, or "
        "use `rollbook offline`",
    )


def get_overridden_pod(ref: EntryRef, override: Override | None) -> str:
    """Return the pod UID in the override or in its key, or an empty string if neither contains a UID."""
    if override is None:
        return ""
    pod = ref.owner or override.pod
    return "" if pod == NO_POD else pod


def select_override(
    groups: EntryGroups, ref: EntryRef, stored: Override | None, *, pod: str = ""
) -> Override | None:
    """Return the stored override if it applies to the instance that is now registered at ``ref``.

    When a pod makes the request, pass its UID as ``pod``. The override is then checked against that pod
    instead of the current registration, because the pod may not have registered its instance yet.
    """
    intended_pod = stored.pod if stored is not None else ""
    if not intended_pod:
        return stored
    if intended_pod != NO_POD:
        is_for_instance = pod == intended_pod if pod else can_belong_to(groups, ref, intended_pod)
        return stored if is_for_instance else None
    if pod or find_relayed_pod(groups, ref):
        return None
    # An outsider wrote this override, so ignore it if a pod has a verified registration here. If all of the
    # registrations are unverified, the outsider may be the application itself, connecting through a proxy.
    has_verified_entry = any(not e.is_unverified for e in _list_registrations(groups, ref))
    return None if has_verified_entry and ref.ip in groups.nacos_pods.by_address else stored


def _list_registrations(groups: EntryGroups, ref: EntryRef) -> list[LeaseEntry]:
    return [e for e in groups.get_entries(ref) if e.kind.is_publisher]

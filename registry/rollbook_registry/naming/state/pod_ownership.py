"""Decides which pod a Nacos instance belongs to, who can change it, and which override applies to it.

An instance belongs to the pod that registered it through the relay (see ``model/registrants.py``). If the
application bypasses the relay, the only evidence is the operator's report for the instance's address.

These instances and their overrides are keyed by address, and Kubernetes reuses addresses. An override
therefore records the pod that it was written for, and has no effect on any other pod. This rule uses only
replicated state, so it does not depend on the order in which a replica learns about the pod and the override.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem
from rollbook_registry.naming.model.registrants import is_unverified

if TYPE_CHECKING:
    from rollbook.model import EntryRef
    from rollbook.model.records import Override
    from rollbook_registry.naming.model.leases import LeaseEntry
    from rollbook_registry.naming.state.entry_groups import EntryGroups

NO_POD: Final = "none"
"""The value of ``Override.pod`` if the author is not allowed to change any pod's instance at that address."""


def find_relayed_pod(groups: EntryGroups, ref: EntryRef) -> str:
    """Return the UID of the pod that registered an instance through its relay, or an empty string."""
    # The entry of an earlier pod at the same address may not have expired yet.
    verified = [e for e in _list_registrations(groups, ref) if not e.is_unverified]
    return max(verified, key=lambda e: (e.order, e.lease)).relayed_pod if verified else ""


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
    # An application that bypasses its relay through a proxy looks like an outsider, so let a client change
    # an instance that nobody else has registered.
    return ref.ip in groups.nacos_pods.by_address and {e.registrant for e in registrations} != {client}


def make_outsider_error(ip: str) -> Problem:
    return Problem(
        "forbidden",
        f"{ip} is the address of a pod; send the request from that pod to its sidecar at 127.0.0.1:8848, or "
        "use `rollbook offline`",
    )


def get_override_pod(override: Override) -> str:
    """Return ``pod``, unless an older replica has copied it from an earlier version of the override."""
    return override.pod if override.pod_at == override.at else ""


def select_override(
    groups: EntryGroups, ref: EntryRef, stored: Override | None, *, pod: str = ""
) -> Override | None:
    """Return the stored override if it applies to the instance that is now registered at ``ref``.

    Pass ``pod`` for a request from a pod, because that pod may not have registered the instance yet.
    """
    intended_pod = get_override_pod(stored) if stored is not None else ""
    if not intended_pod:
        return stored
    if current_pod := pod or find_relayed_pod(groups, ref):
        return stored if current_pod == intended_pod else None
    if intended_pod == NO_POD and ref.ip in groups.nacos_pods.by_address:
        return stored if all(e.is_unverified for e in _list_registrations(groups, ref)) else None
    return stored


def _list_registrations(groups: EntryGroups, ref: EntryRef) -> list[LeaseEntry]:
    group = groups.get(ref)
    return [e for e in group.entries if e.kind.is_publisher] if group is not None else []

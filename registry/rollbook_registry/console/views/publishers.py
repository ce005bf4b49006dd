"""Describes who registered an instance and, for a pod, where it runs."""

from collections.abc import Collection
from typing import Final, NamedTuple

from rollbook.model import Entry, Instance
from rollbook.phrases import gettext_noop
from rollbook_common.nacos_client.copy_marks import get_origin
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.leases import LeaseEntry, LeaseKind

_PUBLISHER_TEXTS: Final = {
    LeaseKind.SESSION: gettext_noop("a sidecar or the SDK"),
    LeaseKind.CONNECTION: gettext_noop("a Nacos client"),
    LeaseKind.HTTP: gettext_noop("an HTTP client"),
    LeaseKind.OPERATOR: gettext_noop("the operator"),
    LeaseKind.PERSISTENT: gettext_noop("a persistent record"),
}


class Publisher(NamedTuple):
    """The source of an instance's registration.

    Attributes:
        pod: The pod's name, or its UID if the name is unknown. Empty if the instance has no pod.
        kubernetes_namespace: The pod's namespace. Empty unless the operator has reported it.
        node: The pod's node. Empty unless the operator has reported it.
        origin: The registry that a bridge copied the instance from. Empty if it was registered here.
    """

    text: str
    pod: str = ""
    kubernetes_namespace: str = ""
    node: str = ""
    origin: str = ""


def find_operator_entry(catalog: Catalog, instance: Instance) -> Entry | None:
    """Return the operator's entry for an instance, which records the pod's namespace and node."""
    group = catalog.groups.get(instance.owner) if instance.owner else None
    return _find_kubernetes_entry(group.entries) if group is not None else None


def _find_kubernetes_entry(entries: Collection[LeaseEntry]) -> Entry | None:
    for lease_entry in entries:
        if lease_entry.entry.kubernetes:
            return lease_entry.entry
    return None


def describe_publisher(catalog: Catalog, instance: Instance, entries: Collection[LeaseEntry]) -> Publisher:
    """Describe an instance's publishers, given all the entries for its pod or endpoint."""
    kinds = dict.fromkeys(e.kind for e in entries if not e.kind.is_checker)
    if not instance.owner:
        if origin := get_origin(instance):
            return Publisher(gettext("a bridge"), origin=origin)
        text = gettext(" and ").join(gettext(_PUBLISHER_TEXTS[kind]) for kind in kinds)
        pod = catalog.groups.nacos_pods.find_pod_at(instance.ip) if instance.ephemeral else None
        if pod is None:
            return Publisher(text)
        return Publisher(text, pod.report.entry.instance_id, pod.report.entry.kubernetes_namespace)
    by = {
        gettext("the operator") if kind.is_operator else gettext("its sidecar or SDK"): None for kind in kinds
    }
    # The operator uses instance IDs of the form service:port:pod, and so do sidecars in pods that it does not
    # manage.
    name = instance.instance_id.rpartition(":")[2]
    said = _find_kubernetes_entry(entries)
    return Publisher(
        gettext(" and ").join(sorted(by, reverse=True)),
        name if name and instance.instance_id.count(":") > 1 else instance.owner,
        said.kubernetes_namespace if said is not None else "",
        said.node if said is not None else "",
    )

"""Finds the instances of a pod or an address in all services, so that they can be taken offline together.

One process is often an instance of several services. Dubbo, for example, registers a provider once for its
application and once for each interface, and consumers keep calling it until all of them are disabled.
"""

import contextlib
import dataclasses
from collections.abc import Iterable
from operator import attrgetter

from rollbook.errors import Problem, bad_value
from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import NO_PORT, check_ip, format_url_host, parse_instance_key
from rollbook.model.records import Override
from rollbook_common.api.memberships import Membership, Memberships
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.merge import ListedInstance
from rollbook_registry.naming.model.overrides import instance_ref
from rollbook_registry.naming.model.service_filter import ServiceFilter
from rollbook_registry.naming.state.pod_ownership import get_overridden_pod


@dataclasses.dataclass
class Selection:
    """A set of pods and addresses. An endpoint without a port stands for all ports of its address."""

    name: str = ""
    pods: set[str] = dataclasses.field(default_factory=set)
    endpoints: set[tuple[str, int | None]] = dataclasses.field(default_factory=set)

    def add_pod(self, catalog: Catalog, uid: str) -> None:
        # The operator reports a Nacos pod's address only if no other pod shares it, so all ports of that
        # address belong to the pod. Any other pod may be on the host network, so select only the ports that
        # it has registered.
        self.pods.add(uid)
        self.endpoints.update((ip, None) for ip in catalog.groups.nacos_pods.list_addresses(uid))
        self.endpoints.update((e.ref.ip, e.ref.port) for e in catalog.groups.get_entries(uid))

    def add_instance(self, catalog: Catalog, ip: str, port: int, owner: str) -> None:
        """Add an instance's pod, or its address and port if the pod is unknown."""
        nacos_pod = catalog.groups.nacos_pods.find_pod_at(ip)
        if uid := owner or (nacos_pod.uid if nacos_pod else ""):
            self.add_pod(catalog, uid)
            self.name = _get_pod_name(catalog, uid) or uid
        else:
            self.endpoints.add((ip, port))
            self.name = f"{format_url_host(ip)}:{port}"

    def contains(self, ip: str, port: int, pod: str) -> bool:
        if pod and self.pods:
            return pod in self.pods
        return (ip, None) in self.endpoints or (ip, port) in self.endpoints

    def list_instances(self, catalog: Catalog) -> Steps[list[ListedInstance]]:
        found = []
        for ip in {ip for ip, _ in self.endpoints}:
            for key in catalog.groups.groups_at_address(ip):
                group = catalog.groups.get(key)
                for one in group.listed if group else ():
                    each = one.instance
                    if each.ip == ip and each.port != NO_PORT and self.contains(ip, each.port, each.owner):
                        found.append(one)
                yield
        return found


def _get_pod_name(catalog: Catalog, uid: str) -> str:
    """Return ``NAMESPACE/NAME``. If the operator has not reported the pod, return its name or nothing."""
    if (nacos_pod := catalog.groups.nacos_pods.find_pod(uid)) is not None:
        return nacos_pod.full_name
    entries = [e.entry for e in catalog.groups.get_entries(uid)]
    entries.sort(key=lambda entry: not entry.kubernetes_namespace)
    # The operator and the sidecar use instance IDs of the form service:port:pod.
    named = (e for e in entries if e.instance_id.count(":") > 1)
    entry = next(named, None)
    return f"{entry.kubernetes_namespace}/{entry.instance_id.rpartition(':')[2]}".lstrip("/") if entry else ""


def list_memberships(catalog: Catalog, selection: Selection, can_read: ServiceFilter) -> Steps[Memberships]:
    listed = yield from selection.list_instances(catalog)
    found: dict[EntryRef, Membership] = {}
    for one in listed:
        ref = instance_ref(one.service, one.instance)
        found[ref] = _make_membership(ref, one.instance, catalog.find_override(ref))
        yield
    for ref in list(catalog.groups.private_endpoints):
        if ref.port != NO_PORT and selection.contains(ref.ip, ref.port, ref.owner):
            for private in catalog.services.find_private(ref.service_key, ref.key):
                found.setdefault(ref, _make_membership(ref, private.instance, catalog.find_override(ref)))
        yield
    # Include unregistered instances that are offline, so that `online` also works while an application
    # restarts.
    for ref, override in catalog.durable_records.overrides.copy().items():
        if override.enabled is False and selection.contains(
            ref.ip, ref.port, get_overridden_pod(ref, override)
        ):
            found.setdefault(ref, _make_membership(ref, None, override))
        yield
    visible = []
    for membership in found.values():
        if can_read(membership.service_key):
            visible.append(membership)
        yield
    if not visible:
        return Memberships(name="")  # reveal nothing about the pods of other teams
    visible.sort(key=attrgetter("namespace", "group", "service", "key"))
    return Memberships(name=selection.name, instances=visible, incomplete=len(visible) < len(found))


def _make_membership(ref: EntryRef, instance: Instance | None, override: Override | None) -> Membership:
    return Membership(
        namespace=ref.namespace,
        group=ref.group,
        service=ref.service,
        key=ref.key,
        registered=instance is not None,
        enabled=instance is not None and instance.enabled,
        offline=override is not None and override.enabled is False,
    )


def list_instance_memberships(catalog: Catalog, ref: EntryRef, can_read: ServiceFilter) -> Steps[Memberships]:
    selection = Selection()
    selection.add_instance(catalog, ref.ip, ref.port, ref.owner)
    return list_memberships(catalog, selection, can_read)


def find_memberships(
    catalog: Catalog, name: str, namespace: str, can_read: ServiceFilter
) -> Steps[Memberships]:
    """Resolve a name, and list its instances in all Rollbook namespaces.

    At least one of them must be a readable instance in ``namespace``. This keeps a command that is meant for
    a test environment from selecting a pod with the same name in production.
    """
    found = []
    for selection in (yield from _resolve_name(catalog, name, namespace)):
        memberships = yield from list_memberships(catalog, selection, can_read)
        if any(each.namespace == namespace for each in memberships.instances):
            found.append(memberships)
    if len(found) > 1:
        choices = ", ".join(sorted(each.name for each in found))
        raise bad_value("name", name, f"the name of only one pod; use one of {choices}")
    return found[0] if found else Memberships(name=name)


def _resolve_name(catalog: Catalog, name: str, namespace: str) -> Steps[Iterable[Selection]]:
    address = Selection(name)
    with contextlib.suppress(Problem):
        key = parse_instance_key(name)
        if ":" in name.rpartition("]")[2].partition(":")[2]:  # a full key includes the instance cluster
            address.add_instance(catalog, key.ip, key.port, key.owner)
        else:
            address.endpoints.add((key.ip, key.port))
        return [address]
    with contextlib.suppress(Problem):
        address.endpoints.add((check_ip(name.strip("[]")), None))

    uids = {name}
    for ip in list(catalog.groups.nacos_pods.by_address):
        if (nacos_pod := catalog.groups.nacos_pods.find_pod_at(ip)) is not None:
            uids.add(nacos_pod.uid)
        yield
    for service in list(catalog.services.services_in(namespace)):
        uids.update(instance.owner for instance in service.instances.values() if instance.owner)
        yield
    pods: dict[str, Selection] = {}
    for uid in uids:
        full_name = _get_pod_name(catalog, uid)
        is_known = bool(full_name) or uid in catalog.groups
        if is_known and name in {uid, full_name, full_name.rpartition("/")[2]}:
            # A StatefulSet's pod can briefly share its name with its predecessor.
            pods.setdefault(full_name, Selection(full_name or uid)).add_pod(catalog, uid)
        yield
    return pods.values() or [address]

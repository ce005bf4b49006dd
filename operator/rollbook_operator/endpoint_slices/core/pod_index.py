"""What the operator knows about the pods of each service, independently of the registry.

Kubernetes keeps replacing pods while the registry is unreachable or in its initial sync. The pod controller
sees those changes, so its entries can correct an outdated instance list.
"""

from collections.abc import Collection, Iterable

import msgspec

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY


class PodIndex:
    def __init__(self, rules: NamespaceRules) -> None:
        self._rules = rules
        self._entries: dict[ServiceKey, dict[EntryRef, Entry]] = {}
        self._terminating: dict[str, list[Entry]] = {}  # by pod UID

    def apply_changes(
        self,
        *,
        put: Iterable[Entry],
        drop: Iterable[EntryRef],
        terminating: Collection[str],
        gone: Iterable[str],
    ) -> set[ServiceKey]:
        """Record a batch of the pod controller's changes, and return the affected services."""
        changed = set()
        for entry in put:
            # The registry enforces these rules too, but it sees no entries during an outage.
            if self._rules.allows_registration(entry.kubernetes_namespace, entry.service_key):
                self._entries.setdefault(entry.service_key, {})[entry.ref] = entry
                changed.add(entry.service_key)
        for ref in drop:
            if (entries := self._entries.get(ref.service_key)) and (dropped := entries.pop(ref, None)):
                changed.add(ref.service_key)
                if not entries:
                    del self._entries[ref.service_key]
                if ref.owner in terminating:
                    self._terminating.setdefault(ref.owner, []).append(dropped)
        return changed | {entry.service_key for uid in gone for entry in self._terminating.pop(uid, ())}

    def find_nodes(self, service: ServiceKey) -> dict[tuple[str, int], str]:
        """Return the node of each pod in a service, keyed by address and port.

        Terminating pods are included, because the registry can still list them for a moment.
        """
        entries = (*self._list_terminating(service), *self._entries.get(service, {}).values())
        return {(entry.ip, entry.port): entry.node for entry in entries}

    def find_terminating_addresses(self, service: ServiceKey) -> set[str]:
        return {entry.ip for entry in self._list_terminating(service)}

    def _list_terminating(self, service: ServiceKey) -> list[Entry]:
        return [e for entries in self._terminating.values() for e in entries if e.service_key == service]

    def correct_instances(
        self, service: ServiceKey, listed: Iterable[Instance], former_pods: Collection[tuple[str, int]]
    ) -> list[Instance]:
        """Bring an outdated instance list up to date with the pods.

        ``former_pods`` contains the addresses and ports that are known to have belonged to pods.
        """
        entries = {(entry.ip, entry.port): entry for entry in self._entries.get(service, {}).values()}
        unlisted, result = dict(entries), []
        for instance in listed:
            entry = entries.get(address := (instance.ip, instance.port))
            if entry is None:
                if address not in former_pods:
                    result.append(instance)
            elif instance.owner == entry.owner and NOT_LISTED_KEY not in entry.metadata:
                # Only the registry knows about overrides and health checks, so keep what it last reported.
                unlisted.pop(address, None)
                is_current = instance.ready == entry.ready
                result.append(
                    instance if is_current else msgspec.structs.replace(instance, healthy=entry.ready)
                )
        return result + [_make_instance(e) for e in unlisted.values() if NOT_LISTED_KEY not in e.metadata]


def _make_instance(entry: Entry) -> Instance:
    return Instance(
        key=entry.ref.key,
        ip=entry.ip,
        port=entry.port,
        cluster=entry.cluster,
        weight=entry.weight,
        healthy=bool(entry.ready),
        metadata=entry.metadata,
    )

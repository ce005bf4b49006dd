"""Services and their instance lists.

Counters and digests are updated incrementally, so quota checks, metrics, and comparisons between replicas do
not have to scan the instances. Each service also keeps a short change log, from which subscribers receive
deltas instead of full lists.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import xxhash

from rollbook.model.digest import compute_instance_digest, compute_list_digest
from rollbook.model.identifiers import InstanceKey
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_registry.naming.metadata_size import metadata_size

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from rollbook.model import Instance
    from rollbook.model.identifiers import ServiceKey

MAX_LOGGED_CHANGES: Final = 128
"""Length of each service's change log. A subscriber that is further behind receives the full list."""


class ServiceTotals:
    """Totals across all services, used to enforce quotas.

    ``ownerless`` counts the instances that do not belong to a pod. ``podless_services`` counts the services
    in which no instance belongs to a pod.
    """

    __slots__ = (
        "last_metadata",
        "last_metadata_size",
        "metadata",
        "ownerless",
        "ownerless_metadata",
        "podless_services",
    )

    def __init__(self) -> None:
        self.metadata = 0
        self.ownerless = 0
        self.ownerless_metadata = 0
        self.podless_services = 0
        # Cache the size of the last metadata seen, because consecutive instances often share one dictionary.
        self.last_metadata: dict[str, str] = {}
        self.last_metadata_size = 0


class Service:
    """A service and its instance list.

    ``version`` increases with every change and is never reused until the registry restarts. ``pod_instances``
    counts the instances that belong to a pod, and ``copies`` counts the ephemeral instances that a bridge has
    copied from another registry. The digest and the set of instance clusters are computed on first use and
    updated incrementally from then on.
    """

    __slots__ = (
        "_change_count",
        "_change_log",
        "_clusters",
        "_digest",
        "_totals",
        "copies",
        "empty_since",
        "healthy",
        "instances",
        "key",
        "offline",
        "persistent",
        "persistent_healthy",
        "pod_instances",
        "version",
    )

    def __init__(self, key: ServiceKey, totals: ServiceTotals, now: float) -> None:
        self.key = key
        self.instances: dict[InstanceKey, Instance] = {}
        self.healthy = 0
        self.offline = 0
        self.pod_instances = 0
        self.copies = 0
        self.persistent = 0
        self.persistent_healthy = 0
        self.version = 0
        self._totals = totals
        self._digest: int | None = None
        self._clusters: Counter[str] | None = None
        self.empty_since: float | None = now
        # Each change starts a new line with the previous version, followed by the affected keys. Text takes
        # much less memory than objects, and it does not keep the keys of removed instances alive.
        self._change_log = bytearray()
        self._change_count = 0

    @property
    def digest(self) -> int:
        if self._digest is None:
            self._digest = compute_list_digest(self.instances.values())
        return self._digest

    @property
    def clusters(self) -> Collection[str]:
        if self._clusters is None:
            self._clusters = Counter(i.cluster for i in self.instances.values())
        return self._clusters.keys()

    def put_instance(self, instance: Instance) -> None:
        key = instance.key
        old = self.instances.get(key)
        if old is not None:
            self._count_instance(old, -1)
        self.instances[key] = instance
        self._count_instance(instance, 1)

    def remove_instance(self, key: InstanceKey) -> None:
        self._count_instance(self.instances.pop(key), -1)

    def _count_instance(self, instance: Instance, sign: int) -> None:
        if self._digest is not None:
            self._digest ^= compute_instance_digest(instance)
        if self._clusters is not None:
            self._clusters[instance.cluster] += sign
            if not self._clusters[instance.cluster]:
                del self._clusters[instance.cluster]
        totals, metadata = self._totals, instance.metadata
        if metadata is not totals.last_metadata:
            totals.last_metadata, totals.last_metadata_size = metadata, metadata_size(metadata)
        size = sign * totals.last_metadata_size
        totals.metadata += size
        if instance.owner:
            had_pods = self.pod_instances > 0
            self.pod_instances += sign
            totals.podless_services += had_pods - (self.pod_instances > 0)
        else:
            totals.ownerless += sign
            totals.ownerless_metadata += size
        self.healthy += sign * instance.healthy
        if not instance.enabled:
            self.offline += sign
        if not instance.ephemeral:
            self.persistent += sign
            self.persistent_healthy += sign * instance.healthy
        elif ORIGIN_KEY in metadata:
            self.copies += sign

    def log_change(self, version: int, keys: str, now: float) -> None:
        """Record a change. ``keys`` lists the keys of the affected instances, separated by spaces."""
        log = self._change_log
        log += f"\n{self.version} {keys}".encode()
        self.version = version
        if self._change_count < MAX_LOGGED_CHANGES:
            self._change_count += 1
        else:
            del log[: log.index(b"\n", 1)]
        if self.instances:
            self.empty_since = None
        else:
            self.empty_since = now
            self.instances.clear()  # shrinks the dictionary's hash table

    def changes_since(self, version: int) -> tuple[list[Instance], list[InstanceKey]] | None:
        """Return the instances changed and the keys removed since ``version``.

        Return ``None`` if that version is no longer in the change log.
        """
        if version == self.version:
            return [], []
        start = self._change_log.rfind(b"\n%d " % version)
        if start < 0:
            return None
        lines = reversed(self._change_log[start:].decode().split("\n"))
        changed_keys = dict.fromkeys(InstanceKey(key) for line in lines for key in line.split()[1:])
        put = [self.instances[k] for k in changed_keys if k in self.instances]
        return put, [k for k in changed_keys if k not in self.instances]


def _service_digest(service: Service) -> int:
    return xxhash.xxh64_intdigest(f"{service.key} {service.digest}".encode()) if service.digest else 0


class NamespaceUsage(NamedTuple):
    instances: int
    services: int


class ServiceIndex:
    def __init__(self) -> None:
        self._namespaces: dict[str, dict[ServiceKey, Service]] = {}
        self._services: dict[ServiceKey, Service] = {}
        # Bind dict.get directly to avoid a method call. Each registration calls it three times.
        self.get: Callable[[ServiceKey], Service | None] = self._services.get
        self._instance_counts: Counter[str] = Counter()
        self.instance_count = 0
        self.totals = ServiceTotals()
        self._digest = 0
        self._service_digests: dict[ServiceKey, int] = {}
        self._outdated_digests: dict[ServiceKey, None] = {}
        # A standalone registry rarely needs digests, so changes are tracked only after their first use.
        self._tracks_digests = False

    @property
    def combined_digest(self) -> int:
        self.update_digests(None)
        return self._digest

    def update_digests(self, limit: int | None) -> int:
        """Fold up to ``limit`` changed services into the combined digest, and return how many remain.

        The limit lets callers spread the work over several steps instead of blocking the event loop.
        """
        if not self._tracks_digests:
            self._tracks_digests = True
            self._outdated_digests = dict.fromkeys(self._services)
        for key in list(islice(self._outdated_digests, limit)):
            del self._outdated_digests[key]
            service = self.get(key)
            part = _service_digest(service) if service is not None else 0
            self._digest ^= self._service_digests.pop(key, 0) ^ part
            if part:
                self._service_digests[key] = part
        return len(self._outdated_digests)

    def namespace_usage(self, namespace: str) -> NamespaceUsage:
        return NamespaceUsage(self._instance_counts[namespace], len(self._namespaces.get(namespace, ())))

    def namespaces(self) -> Iterator[str]:
        yield from self._namespaces

    def mark_service_changed(self, service: Service, added_instances: int) -> None:
        if self._tracks_digests:
            self._outdated_digests[service.key] = None
        if added_instances:
            self.instance_count += added_instances
            self._instance_counts[service.key.namespace] += added_instances

    def add_service(self, key: ServiceKey, now: float) -> Service:
        service = self._services[key] = Service(key, self.totals, now)
        self.totals.podless_services += 1
        self._namespaces.setdefault(key.namespace, {})[key] = service
        return service

    def remove_service(self, key: ServiceKey) -> None:
        service = self._services.pop(key, None)
        if service is None:
            return
        self.totals.podless_services -= not service.pod_instances
        namespace = self._namespaces[key.namespace]
        del namespace[key]
        if key not in self._service_digests:
            # The service never contributed to the combined digest, so there is nothing to update.
            self._outdated_digests.pop(key, None)
        if not namespace:
            del self._namespaces[key.namespace]
            del self._instance_counts[key.namespace]

    def __iter__(self) -> Iterator[Service]:
        for namespace in self._namespaces.values():
            yield from namespace.values()

    def services_in(self, namespace: str) -> Iterator[Service]:
        yield from self._namespaces.get(namespace, {}).values()

    def __len__(self) -> int:
        return len(self._services)

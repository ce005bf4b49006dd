"""Services and their instance lists.

Counters and digests are updated incrementally, so quota checks, metrics, and comparisons between replicas do
not have to scan the instances. Once a service has had a subscriber, it also keeps a short change log, from
which subscribers receive deltas instead of full lists.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
import xxhash

from rollbook.model import Instance
from rollbook.model.digest import compute_instance_digest, compute_list_digest
from rollbook.model.identifiers import DEFAULT_GROUP, InstanceKey, ServiceKey, fold_service_key
from rollbook.model.instances import can_serve_calls
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.nacos_client.copy_marks import has_leftover_edit
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.placeholders import MAX_DEPARTED_CLUSTERS, make_departed_instance
from rollbook_registry.naming.model.private_instances import PrivateInstance, PrivateInstances
from rollbook_registry.naming.model.secret_metadata import omit_secrets

MAX_LOGGED_CHANGES: Final = 128
"""Length of each service's change log. A subscriber that is further behind receives the full list."""

LARGE_SERVICE_INSTANCES: Final = 1000
"""Subscribers receive the full list of a service with more instances through `LargeListQueue`."""

_get_key: Final = attrgetter("key")


_MAX_PARENTS: Final = 8
"""Limits the memory that a name with many dots uses in the index for DNS."""


class ServiceTotals(msgspec.Struct, gc=False, eq=False):
    """Totals across all services, used to enforce quotas.

    ``ownerless`` counts the instances that do not belong to a pod. ``podless_services`` counts the services
    in which no instance belongs to a pod.
    """

    metadata: int = 0
    ownerless: int = 0
    ownerless_metadata: int = 0
    podless_services: int = 0
    # Cache the size of the last metadata seen, because consecutive instances often share one dictionary.
    last_metadata: dict[str, str] = {}
    last_metadata_size: int = 0


class NamespaceCounts(msgspec.Struct, gc=False):
    """The instance counts of a namespace. Its services update these counts and the shared ``totals``."""

    totals: ServiceTotals = msgspec.field(default_factory=ServiceTotals)
    instances: int = 0
    healthy: int = 0
    persistent: int = 0
    persistent_healthy: int = 0
    private: int = 0


class Service(msgspec.Struct, gc=False, eq=False):
    """A service and its instance list.

    The digest and the set of instance clusters are computed on first use and updated incrementally from then
    on. Store per-service state here rather than in separate dictionaries. A field uses less memory, and those
    dictionaries would all resize at once, causing a long pause.

    Attributes:
        version: Increases with every change, and is never reused until the registry restarts.
        pod_instances: The number of instances that belong to a pod.
        copies: The number of ephemeral instances that a bridge has copied from another registry.
        claimed_ephemeral: Whether a Nacos registration claimed the service as ephemeral, or ``None`` if it is
            unclaimed.
        health_record: The service's record in `HealthHistory`, until its counts change for the first time.
        private: The private instances, if there are any. They are not part of ``instances`` or its counts.
        is_private_only: Whether a private instance created the service, and it has never had a shared one.
        departed: The last instance of each instance cluster that has become empty (see `placeholders`).
    """

    key: ServiceKey
    _counts: NamespaceCounts = msgspec.field(default_factory=NamespaceCounts)
    instances: dict[InstanceKey, Instance] = {}
    version: int = 0
    healthy: int = 0
    offline: int = 0
    pod_instances: int = 0
    copies: int = 0
    persistent: int = 0
    claimed_ephemeral: bool | None = None
    health_record: tuple[int, ...] = ()
    private: PrivateInstances | None = None
    is_private_only: bool = False
    departed: tuple[Instance, ...] = ()
    _digest: int | None = None
    _digest_without_secrets: int | None = None
    _clusters: Counter[str] | None = None
    # Each change starts a new line with the previous version, followed by the affected keys. Text takes much
    # less memory than objects, and it does not keep the keys of removed instances alive.
    _change_log: bytearray | None = None
    _change_count: int = 0

    @property
    def is_large(self) -> bool:
        return len(self.instances) > LARGE_SERVICE_INSTANCES

    @property
    def cannot_serve(self) -> bool:
        """Whether the service has healthy instances, but callers can choose none of them."""
        return self.healthy > 0 and not can_serve_calls(self.instances.values())

    @property
    def digest(self) -> int:
        if self._digest is None:
            self._digest = compute_list_digest(self.instances.values())
        return self._digest

    def get_visible_digest(self, *, hides_secrets: bool) -> int:
        if not hides_secrets:
            return self.digest
        if self._digest_without_secrets is None:
            self._digest_without_secrets = compute_list_digest(map(omit_secrets, self.instances.values()))
        return self._digest_without_secrets

    @property
    def clusters(self) -> Collection[str]:
        if self._clusters is None:
            self._clusters = Counter(i.cluster for i in self.instances.values())
        return self._clusters.keys()

    def apply_change(self, version: int, put: Sequence[Instance], drop: Sequence[InstanceKey]) -> None:
        instances = self.instances
        if self._digest is None and len(instances) + len(put) > LARGE_SERVICE_INSTANCES:
            # Compute the digest while the list is small. Later changes update it incrementally.
            self._digest = compute_list_digest(instances.values())
        for instance in put:
            if (old := instances.get(instance.key)) is not None:
                self._count_instance(old, -1)
            instances[instance.key] = instance
            self.is_private_only = False
            self._count_instance(instance, 1)
        if self.departed and put:
            self.departed = tuple(each for each in self.departed if each.cluster not in self.clusters)
        for key in drop:
            old = instances.pop(key)
            self._count_instance(old, -1)
            if old.cluster not in self.clusters:
                self.departed = (*self.departed, make_departed_instance(old))[-MAX_DEPARTED_CLUSTERS:]
        if not instances:
            instances.clear()  # shrinks the dictionary's hash table
        if self._change_log is not None:
            self._log_change(self._change_log, self.version, [*map(_get_key, put), *drop])
        self.version = version

    def _count_instance(self, instance: Instance, sign: int) -> None:  # noqa: C901  # inline for speed
        if self._digest is not None:
            self._digest ^= compute_instance_digest(instance)
        if self._digest_without_secrets is not None:
            self._digest_without_secrets ^= compute_instance_digest(omit_secrets(instance))
        if self._clusters is not None:
            self._clusters[instance.cluster] += sign
            if not self._clusters[instance.cluster]:
                del self._clusters[instance.cluster]
        counts, metadata = self._counts, instance.metadata
        counts.instances += sign
        totals = counts.totals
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
        if instance.healthy:
            self.healthy += sign
            counts.healthy += sign
        if not instance.enabled:
            self.offline += sign
        if not instance.ephemeral:
            self.persistent += sign
            counts.persistent += sign
            counts.persistent_healthy += sign * instance.healthy
        elif ORIGIN_KEY in metadata and not has_leftover_edit(instance):
            self.copies += sign

    def start_change_log(self, *, is_new: bool = False) -> None:
        """Start logging changes. With ``is_new``, log the current instances as a change from version 0."""
        if self._change_log is None:
            self._change_log = bytearray()
            if is_new:
                self._log_change(self._change_log, 0, self.instances)

    def _log_change(self, log: bytearray, base_version: int, keys: Collection[InstanceKey]) -> None:
        log += f"\n{base_version} {' '.join(keys)}".encode()
        if self._change_count < MAX_LOGGED_CHANGES:
            self._change_count += 1
        else:
            del log[: log.index(b"\n", 1)]

    def changes_since(self, version: int) -> tuple[list[Instance], list[InstanceKey]] | None:
        """Return the instances changed and the keys removed since ``version``.

        Return ``None`` if that version is not in the change log.
        """
        if version == self.version:
            return [], []
        if self._change_log is None or (start := self._change_log.rfind(b"\n%d " % version)) < 0:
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
    """Owns the services, and the totals that would otherwise require a scan of the whole catalog.

    Add, change, and remove services only through this class, which keeps the instance count, the counts per
    namespace, and the combined digest in step with them. A namespace appears in the index only while it
    contains a service.
    """

    def __init__(self) -> None:
        self._namespaces: dict[str, dict[ServiceKey, Service]] = {}
        self.namespace_counts: dict[str, NamespaceCounts] = {}
        self._services: dict[ServiceKey, Service] = {}
        # Bind dict.get directly to avoid a method call. Each registration calls it several times.
        self.get: Callable[[ServiceKey], Service | None] = self._services.get
        self.instance_count = 0
        self.private_count = 0
        self.with_private: set[ServiceKey] = set()
        self.private_addresses: Counter[str] = Counter()
        self.totals = ServiceTotals()
        self._digest = 0
        self._service_digests: dict[ServiceKey, int] = {}
        self._outdated_digests: dict[ServiceKey, None] = {}
        # A standalone registry rarely needs digests, so changes are tracked only after their first use.
        self._tracks_digests = False
        # This case-insensitive index is used only for DNS. It omits keys that are already case-folded.
        self._spellings: dict[ServiceKey, set[ServiceKey]] = {}
        self._children: dict[ServiceKey, set[ServiceKey]] = {}
        self._unindexed: list[ServiceKey] | None = None

    def index_spellings(self, limit: int) -> bool:
        """Prepare up to ``limit`` services for `find_ignoring_case`, and return whether any remain."""
        if self._unindexed is None:
            self._unindexed = list(self._services)
        for _ in range(min(limit, len(self._unindexed))):
            self._update_spelling(self._unindexed.pop())
        return bool(self._unindexed)

    def _update_spelling(self, key: ServiceKey) -> None:
        folded = fold_service_key(*key)
        rows = [(self._children, parent) for parent in _list_parents(folded)]
        if key != folded:
            rows.append((self._spellings, folded))
        for index, name in rows:
            if key in self._services:
                index.setdefault(name, set()).add(key)
            elif keys := index.get(name):
                keys.discard(key)
                if not keys:
                    del index[name]

    def find_children(self, namespace: str, group: str, name: str) -> Collection[ServiceKey]:
        """Return the services whose DNS names are subdomains of this name. Call `index_spellings` first."""
        return self._children.get(fold_service_key(namespace, group, name), ())

    def find_ignoring_case(self, namespace: str, group: str, name: str) -> list[Service]:
        folded = fold_service_key(namespace, group, name)
        return [
            self._services[key] for key in (folded, *self._spellings.get(folded, ())) if key in self._services
        ]

    def keys(self) -> Collection[ServiceKey]:
        return self._services.keys()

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
        counts = self.namespace_counts.get(namespace)
        return NamespaceUsage(counts.instances if counts else 0, len(self._namespaces.get(namespace, ())))

    def namespaces(self) -> Iterator[str]:
        yield from self._namespaces

    def change_service(
        self, service: Service, version: int, put: Sequence[Instance], drop: Sequence[InstanceKey]
    ) -> None:
        old_count = len(service.instances)
        service.apply_change(version, put, drop)
        self.instance_count += len(service.instances) - old_count
        if self._tracks_digests:
            self._outdated_digests[service.key] = None

    def find_private(self, key: ServiceKey, instance_key: InstanceKey) -> list[PrivateInstance]:
        service = self.get(key)
        return service.private.by_key.get(instance_key, []) if service and service.private else []

    def replace_private(self, key: ServiceKey, instance_key: InstanceKey, new: list[PrivateInstance]) -> None:
        """Replace the private instances at an endpoint. The caller must then publish a new version."""
        service = self.get(key)
        if service is None:
            service = self.add_service(key)
            service.is_private_only = True
        private = service.private = service.private or PrivateInstances()
        self.with_private.add(key)
        for each in private.replace_instances(instance_key, new):
            self._count_private(key.namespace, each, -1)
        for each in new:
            self._count_private(key.namespace, each, 1)
        if not private.by_key:
            service.private = None
            self.with_private.remove(key)

    def _count_private(self, namespace: str, private: PrivateInstance, sign: int) -> None:
        self.private_count += sign
        self.namespace_counts[namespace].private += sign
        self.totals.ownerless += sign
        self.totals.metadata += sign * private.metadata_size
        self.totals.ownerless_metadata += sign * private.metadata_size
        for address in private.machine.addresses:
            self.private_addresses[address] += sign
            if not self.private_addresses[address]:
                del self.private_addresses[address]

    def add_service(self, key: ServiceKey) -> Service:
        if key.namespace not in self._namespaces:
            self._namespaces[key.namespace] = {}
            self.namespace_counts[key.namespace] = NamespaceCounts(self.totals)
        service = self._services[key] = Service(key, self.namespace_counts[key.namespace])
        self._namespaces[key.namespace][key] = service
        self.totals.podless_services += 1
        if self._unindexed is not None:
            self._update_spelling(key)
        return service

    def remove_service(self, key: ServiceKey) -> None:
        service = self._services.pop(key, None)
        if service is None:
            return
        self.totals.podless_services -= not service.pod_instances
        if self._unindexed is not None:
            self._update_spelling(key)
        namespace = self._namespaces[key.namespace]
        del namespace[key]
        if key not in self._service_digests:
            # The service never contributed to the combined digest, so there is nothing to update.
            self._outdated_digests.pop(key, None)
        if not namespace:
            del self._namespaces[key.namespace]
            del self.namespace_counts[key.namespace]

    def __iter__(self) -> Iterator[Service]:
        for namespace in self._namespaces.values():
            yield from namespace.values()

    def services_in(self, namespace: str) -> Iterator[Service]:
        yield from self._namespaces.get(namespace, {}).values()

    def __len__(self) -> int:
        return len(self._services)


def _list_parents(folded: ServiceKey) -> list[ServiceKey]:
    """Return the keys that correspond to the parent domains of a service's DNS name, such as its group."""
    labels = folded.name.rsplit(".", _MAX_PARENTS)
    parents = [folded._replace(name=".".join(labels[n:])) for n in range(1, len(labels))]
    if folded.group != DEFAULT_GROUP:
        parents.append(fold_service_key(folded.namespace, DEFAULT_GROUP, folded.group))
    return parents

"""Decides which services are copied, and which copies of their instances each side should list, without I/O.

A copy names its origin, as described in ``copy_marks``, and a bridge never copies another bridge's
copy. Every instance therefore crosses at most one bridge, which rules out loops in any topology, however the
bridges are named. Copies that nacos-sync has brought to the remote side are imported, because applications
that move to Rollbook would otherwise lose them. nacos-sync does not forward the result.

An address is listed once on each side. An instance that registered there takes precedence, followed by a copy
from nacos-sync, and then by the copy whose origin sorts first. The exception is a registration that seems to
be abandoned, next to which a healthy copy is listed. Copies contain nothing that is specific to a replica of
the bridge, so the registries merge the copies of all replicas.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook.model import TIMING_KEYS, Instance
from rollbook.model.identifiers import NO_PORT, InstanceKey, ServiceKey, format_instance_key
from rollbook.patterns import matches_wildcards
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.nacos_client.copy_marks import (
    MARK_KEYS,
    find_bridge_origin,
    is_marked_export,
    is_nacos_sync_copy,
    is_native,
    mark_export,
    mark_import,
)

type Address = tuple[str, int]
type Copies = dict[InstanceKey, Instance]

# The timeouts would apply to the bridge's heartbeats, and generated IDs would differ between replicas.
_DROPPED_KEYS: Final = MARK_KEYS | {*TIMING_KEYS, "preserved.instance.id.generator"}


def is_service_selected(service: ServiceKey, patterns: Iterable[tuple[str, str]]) -> bool:
    """Return whether a group and name pattern from ``--services`` matches a service, in any namespace.

    The patterns limit both imports and exports. The bridge also subscribes to them in Rollbook, so the
    registry applies them to the local services.
    """
    return any(
        matches_wildcards(group, service.group) and matches_wildcards(name, service.name)
        for group, name in patterns
    )


class RemoteList:
    """What is known about one service on the remote side.

    A restarted server is empty until its clients have registered again. After a reconnection, instances are
    therefore *retained* until they reappear or their time runs out.
    """

    __slots__ = ("_echoes", "_retained", "instances", "is_protected")

    def __init__(self) -> None:
        self.instances: Sequence[Instance] = ()
        self.is_protected = False
        self._retained: list[tuple[Instance, float]] = []
        self._echoes: tuple[Address, ...] = ()

    def update(self, instances: Sequence[Instance], *, is_protected: bool = False) -> None:
        self.instances, self.is_protected = instances, is_protected
        if self._retained:
            listed = {(i.ip, i.port) for i in instances if not _is_bridge_copy(i)}
            self._retained = [(i, until) for i, until in self._retained if (i.ip, i.port) not in listed]

    def retain(self, until: float) -> None:
        self._retained += [(i, until) for i in self.instances if not _is_bridge_copy(i)]
        self.instances = ()

    def expire(self, now: float) -> None:
        if self._retained:
            self._retained = [(i, until) for i, until in self._retained if until > now]

    @property
    def is_empty(self) -> bool:
        return not (self.instances or self._retained)

    def select_imports(
        self, local: Sequence[Instance], *, name: str, remote_name: str, previous: Copies
    ) -> Copies:
        """Return the copies that Rollbook should list. ``previous`` is what this replica has published."""
        known = [*self.instances, *(i for i, _ in self._retained)]
        sources = [i for i in known if is_native(i)]
        forwarded = [i for i in known if is_nacos_sync_copy(i) and i.metadata.get(ORIGIN_KEY) != name]
        if forwarded or self._echoes:
            # nacos-sync may be copying from either of these sides. Its copy then outlives the instance for a
            # moment, and must not bring the instance back.
            echoes = {(i.ip, i.port) for i in (*local, *sources) if is_native(i)}.union(self._echoes)
            self._echoes = tuple((i.ip, i.port) for i in forwarded if (i.ip, i.port) in echoes)
            sources += [i for i in forwarded if (i.ip, i.port) not in echoes]
        if self.is_protected:
            # At the protection threshold, Nacos reports every instance as healthy, so use the last known
            # health instead. A replica that has just started reads it from the other replica's copies.
            health = {copy_key(i): i.healthy for i in local if is_copy_from(i, remote_name)}
            health |= {key: i.healthy for key, i in previous.items()}
            sources = [msgspec.structs.replace(i, healthy=health.get(i.key, i.healthy)) for i in sources]
        # If the remote side runs a bridge too, its exports would be listed next to these copies.
        exported = {
            copy_key(i) for i in local if is_marked_export(i) and is_copy_from(i, remote_name) and i.healthy
        }
        selected = _select_copies(sources, local, remote_name)
        return {key: mark_import(i) for key, i in selected.items() if key not in exported}

    def select_exports(self, local: Sequence[Instance], *, name: str) -> Copies:
        """Return the copies that the remote side should list.

        Unhealthy instances are omitted. They would count toward the service's protection threshold, and a
        side that reaches the threshold sends traffic to all instances. If the service has saved settings,
        even a threshold of 0 is reached when no instance is healthy.

        Disabled instances are omitted too. Any edit in Nacos saves ``enabled`` for the address, and the saved
        value takes precedence over the registered one, so a disabled copy could still receive traffic.
        """
        sources = (i for i in local if is_exportable(i))
        return {key: mark_export(i) for key, i in _select_copies(sources, self.instances, name).items()}


def is_exportable(instance: Instance) -> bool:
    return instance.healthy and instance.enabled and is_native(instance)


def _select_copies(sources: Iterable[Instance], target: Sequence[Instance], origin: str) -> Copies:
    best: Copies = {}
    for source in sources:
        # Consumers register without a port only to announce themselves. Nobody can call them.
        if source.port != NO_PORT:
            key = copy_key(source)
            best[key] = max(best[key], source, key=_preference) if key in best else source
    if not best:
        return best
    # A copy turns unhealthy when its publisher stops, so a usable copy outranks any copy that is not.
    blocks_usable, blocks_unusable = set(), set()
    for i in target:
        is_usable = not _may_be_abandoned(i) if is_native(i) else i.healthy and i.enabled
        other = find_bridge_origin(i)
        has_priority = other is None or other < origin
        if is_usable and has_priority:
            blocks_usable.add((i.ip, i.port))
        if has_priority or (is_usable and other != origin):
            blocks_unusable.add((i.ip, i.port))
    return {
        key: Instance(
            key=key,
            ip=i.ip,
            port=i.port,
            cluster=i.cluster,
            weight=i.weight,
            enabled=i.enabled,
            healthy=i.healthy,
            metadata={k: v for k, v in i.metadata.items() if k not in _DROPPED_KEYS} | {ORIGIN_KEY: origin},
        )
        for key, i in best.items()
        if (i.ip, i.port) not in (blocks_usable if i.healthy and i.enabled else blocks_unusable)
    }


def _may_be_abandoned(instance: Instance) -> bool:
    """Return whether an instance looks like the registration of a process that was killed.

    Such a registration stays listed as unhealthy until it expires, although the process may already be
    running again on the other side. In contrast, the health of a pod or a persistent instance is the result
    of a check, and an instance that is disabled or not ready was taken out of service on purpose.
    """
    is_in_service = instance.enabled and instance.ready
    return not instance.healthy and is_in_service and instance.ephemeral and not instance.owner


class Drift(NamedTuple):
    """The ways in which a side's list differs from the copies that this replica has published.

    Differences in values are ignored, because an administrator can override them on that side. The exception
    is a copy that was published with a weight of 0 but still receives traffic.

    Attributes:
        missing: Copies that the side has lost or hides.
        doubled: Copies that are also listed in another version, typically that of a dead replica.
        strays: Disabled versions of the copies that only another replica still publishes.
        overridden: Copies that were published with a weight of 0, but are listed with a higher weight.
    """

    missing: list[InstanceKey]
    doubled: list[InstanceKey]
    strays: Copies
    overridden: list[InstanceKey]


def find_drift(published: Copies, target: Sequence[Instance], origin: str) -> Drift | None:
    own = [(copy_key(i), i) for i in target if is_copy_from(i, origin)]
    counts = Counter(key for key, _ in own)
    weightless = {key for key, i in published.items() if i.enabled and not i.weight and counts[key] == 1}
    drift = Drift(
        missing=[key for key, i in published.items() if i.enabled and key not in counts],
        doubled=[key for key in published if counts.get(key, 0) > 1],
        strays={
            key: msgspec.structs.replace(i, key=key, enabled=False)
            for key, i in own
            if i.enabled and key not in published
        },
        overridden=sorted(key for key, i in own if key in weightless and i.enabled and i.weight),
    )
    return drift if any(drift) else None


def copy_key(instance: Instance) -> InstanceKey:
    if instance.owner or "~" in instance.key:
        return format_instance_key(ip=instance.ip, port=instance.port, cluster=instance.cluster)
    return instance.key


def _preference(instance: Instance) -> tuple[object, ...]:
    """Order the versions of one instance, so that all replicas choose the same version."""
    return instance.enabled, instance.healthy, instance.weight, sorted(instance.metadata.items())


def _is_bridge_copy(instance: Instance) -> bool:
    return find_bridge_origin(instance) is not None


def is_copy_from(instance: Instance, origin: str) -> bool:
    return find_bridge_origin(instance) == origin

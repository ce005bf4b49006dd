"""Builds the node list and the node page.

The catalog has no index by Kubernetes node, so both pages scan all instances and read the node from the
operator's entry for each pod.
"""

import dataclasses
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.console.views.publishers import Publisher, describe_publisher, find_operator_entry
from rollbook_registry.console.views.service_list import PageNumbers, paginate
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service

INSTANCES_PER_PAGE: Final = 100


class NodeRow(NamedTuple):
    name: str
    pods: int
    instances: int
    healthy: int


class NodeInstance(NamedTuple):
    service: ServiceKey
    instance: Instance
    publisher: Publisher


class NodeView(NamedTuple):
    """The data for the node page. The counts in ``row`` are zero if the node has no instances."""

    row: NodeRow
    instances: list[NodeInstance]
    pages: PageNumbers


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class _PodPlace:
    """Running totals for the pods that share a Kubernetes namespace and a node."""

    node: str
    found: list[tuple[ServiceKey, Instance]] | None
    pods: set[str] = dataclasses.field(default_factory=set)
    instances: int = 0
    healthy: int = 0


class NodeScan:
    """Counts the instances on each node, and also collects the instances on ``node`` if one is given."""

    def __init__(self, node: str = "") -> None:
        self._node = node
        # Keyed by `Entry.kubernetes`, which has few distinct values, so each value is parsed only once.
        self._places: dict[str, _PodPlace] = {}
        self._found: list[tuple[ServiceKey, Instance]] = []

    def scan_steps(self, catalog: Catalog, can_read: ServiceFilter = any_service) -> Steps[None]:
        """Scan all instances, yielding after each service so that the caller can let other tasks run."""
        for service in list(catalog.services):
            for instance in list(service.instances.values()) if can_read(service.key) else ():
                entry = find_operator_entry(catalog, instance)
                if entry is None:
                    continue
                place = self._places.get(entry.kubernetes)
                if place is None:
                    node = entry.node
                    found = self._found if node and node == self._node else None
                    place = self._places[entry.kubernetes] = _PodPlace(node, found)
                place.pods.add(instance.owner)
                place.instances += 1
                place.healthy += instance.healthy
                if place.found is not None:
                    place.found.append((service.key, instance))
            yield

    def list_nodes(self) -> list[NodeRow]:
        """Return all nodes, sorted by number of unhealthy instances in descending order."""
        by_name: dict[str, list[_PodPlace]] = {}
        for place in self._places.values():
            if place.node:
                by_name.setdefault(place.node, []).append(place)
        rows = [_make_row(name, places) for name, places in by_name.items()]
        return sorted(rows, key=lambda row: (row.healthy - row.instances, row.name))

    def describe_node(self, catalog: Catalog, page: int) -> NodeView:
        self._found.sort(key=lambda found: (found[1].healthy, found[0], found[1].key))
        pages = paginate(len(self._found), page=page, size=INSTANCES_PER_PAGE)
        instances = []
        for service, instance in self._found[pages.slice()]:
            group = catalog.groups.get(instance.owner)
            entries = group.entries if group is not None else ()
            instances.append(NodeInstance(service, instance, describe_publisher(catalog, instance, entries)))
        places = [place for place in self._places.values() if place.node == self._node]
        return NodeView(_make_row(self._node, places), instances, pages)


def _make_row(name: str, places: list[_PodPlace]) -> NodeRow:
    return NodeRow(
        name,
        pods=sum(len(place.pods) for place in places),
        instances=sum(place.instances for place in places),
        healthy=sum(place.healthy for place in places),
    )

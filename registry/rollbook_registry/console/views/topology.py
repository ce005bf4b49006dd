"""Builds the diagram of the services that call a service and the services that it calls.

A service calls another service if a client that registered one of its instances subscribes to that service.
"""

from collections.abc import Iterable
from typing import NamedTuple

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.console.views.service_list import ServiceRow, make_service_row
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.service_filter import ServiceFilter


class Topology(NamedTuple):
    """A service and its neighbors. Each list starts with the services that are down or unhealthy."""

    service: ServiceRow
    callers: list[ServiceRow]
    dependencies: list[ServiceRow]


def build_topology(
    registry: Registry,
    key: ServiceKey,
    *,
    callers: Iterable[ServiceKey],
    dependencies: Iterable[ServiceKey],
    can_read: ServiceFilter,
) -> Topology:
    catalog = registry.catalog

    def make_row(of: ServiceKey) -> ServiceRow:
        service = catalog.get_service(of)
        row = ServiceRow(of, 0, 0) if service is None else make_service_row(service, catalog.durable_records)
        return row._replace(is_down=registry.outages.find_outage(of) is not None)

    def make_rows(keys: Iterable[ServiceKey]) -> list[ServiceRow]:
        rows = (make_row(other) for other in keys if other != key and can_read(other))
        return sorted(rows, key=lambda row: (not row.is_down, row.healthy / (row.instances or 1), row.key))

    subscribed = set(dependencies)
    needed = (each for each in subscribed if subscribed.isdisjoint(registry.outages.list_substitutes(each)))
    return Topology(make_row(key), make_rows(callers), make_rows(needed))

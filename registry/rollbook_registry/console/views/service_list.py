"""Filters, sorts, and paginates the service list."""

from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

from rollbook.model import Instance, is_protected
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import compile_wildcards
from rollbook_common.program.pausable_computations import Steps, finish_steps, sort_in_steps
from rollbook_registry.configs.core.search import make_name_pattern
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.model.services import Service
from rollbook_registry.naming.state.durable_records import DurableRecords

SERVICES_PER_PAGE: Final = 50

KIND_CHOICES: Final = ("", "pods", "clients", "records")
"""Registration sources: any source, pods, clients without a pod, or persistent instances."""

HEALTH_CHOICES: Final = ("", "healthy", "unhealthy", "down", "empty")
"""Health filters: any state, all healthy, at least one unhealthy, all unhealthy, or no instances.

A service that is down, is failing, or cannot serve calls matches both ``unhealthy`` and ``down``.
"""

_SORT_KEYS: Final[dict[str, Callable[[Service], Any]]] = {
    "name": lambda s: (s.key.name, s.key),
    "instances": lambda s: (-len(s.instances), s.key),
    "unhealthy": lambda s: (s.healthy - len(s.instances), s.key),
    # All services share one version counter, so the highest version is the most recent change.
    "changed": lambda s: -s.version,
}
SORT_CHOICES: Final = tuple(_SORT_KEYS)


class ServiceQuery(NamedTuple):
    """The filters, sort order, and page number for the service list.

    Attributes:
        text: A substring of the service name, or a pattern with ``*`` wildcards.
        group: A substring of the group name, or a pattern with ``*`` wildcards.
        kind: One of `KIND_CHOICES`. A service matches if it has at least one instance of that kind.
    """

    text: str = ""
    namespace: str = ""
    group: str = ""
    kind: str = ""
    health: str = ""
    sort: str = "name"
    page: int = 1


class ServiceRow(NamedTuple):
    """A row in the service list. ``protected`` is true if the protection threshold has been reached."""

    key: ServiceKey
    instances: int
    healthy: int
    protected: bool = False
    offline: int = 0
    is_down: bool = False
    private: int = 0
    cannot_serve: bool = False


class PageNumbers(NamedTuple):
    """Pagination state. ``first`` and ``last`` are the 1-based positions of the items on this page."""

    page: int
    page_count: int
    first: int
    last: int
    total: int

    def slice(self) -> slice:
        return slice(self.first - 1, self.last)


def paginate(total: int, *, page: int, size: int) -> PageNumbers:
    """Return the bounds of a page, clamped to the last page in case the list has shrunk."""
    count = max(1, -(-total // size))
    page = min(page, count)
    return PageNumbers(page, count, (page - 1) * size + 1, min(total, page * size), total)


class ServiceListing(NamedTuple):
    query: ServiceQuery
    rows: list[ServiceRow]
    pages: PageNumbers
    failing: Collection[ServiceKey] = ()


def make_service_row(
    service: Service, records: DurableRecords, down: Collection[ServiceKey] = ()
) -> ServiceRow:
    healthy, threshold = service.healthy, records.subscriber_settings(service.key).protect_threshold
    protected = healthy < len(service.instances) and is_protected(service.instances.values(), threshold)
    return ServiceRow(
        service.key,
        len(service.instances),
        healthy,
        protected,
        service.offline,
        service.key in down,
        service.private.count if service.private else 0,
        service.cannot_serve,
    )


def limit_to_namespace(can_read: ServiceFilter, namespace: str) -> ServiceFilter:
    return (lambda key: key.namespace == namespace and can_read(key)) if namespace else can_read


def list_with_down(catalog: Catalog, down: Collection[ServiceKey]) -> list[Service]:
    """Return all services, plus an empty placeholder for each down service that has left the catalog."""
    index = catalog.services
    return [*index, *(Service(key) for key in down if index.get(key) is None)]


def find_services(
    catalog: Catalog,
    query: ServiceQuery,
    can_read: ServiceFilter = any_service,
    down: Collection[ServiceKey] = (),
) -> Steps[list[Service]]:
    matches_name = compile_wildcards(make_name_pattern(query.text).lower())
    matches_group = compile_wildcards(make_name_pattern(query.group).lower())
    found = []
    for service in list_with_down(catalog, down):
        if (
            query.namespace in {"", service.key.namespace}
            and can_read(service.key)
            and (not query.text or matches_name(service.key.name.lower()))
            and (not query.group or matches_group(service.key.group.lower()))
            and (not query.health or _has_health(service, query.health, is_down=service.key in down))
            and (not query.kind or any(_has_kind(i, query.kind) for i in service.instances.values()))
        ):
            found.append(service)
        yield
    found = yield from sort_in_steps(found, _SORT_KEYS[query.sort])
    # Put exact matches and outages first in every sort order, so that they do not end up on a later page.
    if query.text or down:
        found.sort(key=lambda s: (s.key.name.lower() != query.text.lower(), s.key not in down))
    return found


def list_services(
    catalog: Catalog,
    query: ServiceQuery,
    found: list[Service] | None = None,
    down: Collection[ServiceKey] = (),
) -> ServiceListing:
    """Build one page of the list. ``found`` is the result of `find_services`, if the caller has it."""
    if found is None:
        found = finish_steps(find_services(catalog, query))
    pages = paginate(len(found), page=query.page, size=SERVICES_PER_PAGE)
    return ServiceListing(
        query=query._replace(page=pages.page),
        rows=[make_service_row(s, catalog.durable_records, down) for s in found[pages.slice()]],
        pages=pages,
    )


def _has_kind(instance: Instance, kind: str) -> bool:
    return kind == ("pods" if instance.owner else "clients" if instance.ephemeral else "records")


def _has_health(service: Service, health: str, *, is_down: bool) -> bool:
    instances, healthy = len(service.instances), service.healthy
    is_down = is_down or service.cannot_serve
    return {
        "healthy": instances > 0 and healthy == instances and not is_down,
        "unhealthy": is_down or healthy < instances,
        "down": is_down or (instances > 0 and not healthy),
        "empty": not instances,
    }[health]

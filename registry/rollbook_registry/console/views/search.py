"""Searches services by name, and instances by address, ID, metadata, node, or Kubernetes namespace.

There is no search index. Each search scans the whole catalog in small steps.
"""

import ipaddress
from collections.abc import Collection
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps, sort_in_steps
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.publishers import find_operator_entry
from rollbook_registry.console.views.service_list import ServiceRow, list_with_down, make_service_row
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.secret_metadata import omit_secrets
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service, no_service

MAX_FOUND: Final = 50
"""Maximum number of results of each kind."""


class FoundInstance(NamedTuple):
    """A matching instance. ``where`` describes the property that matched."""

    service: ServiceKey
    instance: Instance
    where: str


class Findings:
    """Accumulates search results. The order is exact matches, down services, and then matching prefixes."""

    def __init__(self, text: str) -> None:
        self.text = text.strip()
        self.ip = self.text if _is_ip_address(self.text) else ""
        """The query if it is a complete IP address, and otherwise an empty string."""
        self.services: list[ServiceRow] = []
        self.instances: list[FoundInstance] = []
        self.more_services = 0
        self.more_instances = 0

    def search_steps(
        self,
        catalog: Catalog,
        can_read: ServiceFilter = any_service,
        down: Collection[ServiceKey] = (),
        hides_secrets: ServiceFilter = no_service,
    ) -> Steps[None]:
        """Scan the catalog, yielding after each item so that the caller can let other tasks run."""
        wanted = self.text.lower()
        if not wanted:
            return
        services = []
        exact: list[FoundInstance] = []
        partial: list[FoundInstance] = []
        total = 0
        for service in list_with_down(catalog, down):
            if not can_read(service.key):
                yield
                continue
            if wanted in service.key.name.lower():
                services.append(service)
            instances = list(service.instances.values())
            for instance in map(omit_secrets, instances) if hides_secrets(service.key) else instances:
                if where := find_match(catalog, instance, wanted):
                    total += 1
                    found = exact if is_exact_match(catalog, instance, wanted) else partial
                    if len(found) < MAX_FOUND:
                        found.append(FoundInstance(service.key, instance, where))
                yield
            yield
        self.instances = [*exact, *partial][:MAX_FOUND]
        self.more_instances = total - len(self.instances)

        def rank(key: ServiceKey) -> tuple[object, ...]:
            name = key.name.lower()
            return name != wanted, key not in down, not name.startswith(wanted), key.name, key

        services = yield from sort_in_steps(services, lambda service: rank(service.key))
        self.services = [make_service_row(s, catalog.durable_records, down) for s in services[:MAX_FOUND]]
        self.more_services = len(services) - len(self.services)


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_exact_match(catalog: Catalog, instance: Instance, wanted: str) -> bool:
    """Return whether the lowercase query is the whole value of one of the instance's properties."""
    values = [
        instance.ip,
        instance.url_host,
        instance.owner,
        instance.instance_id,
        *instance.metadata.values(),
    ]
    if entry := find_operator_entry(catalog, instance):
        values.append(entry.node)
    return wanted in map(str.lower, values)


def find_match(catalog: Catalog, instance: Instance, wanted: str) -> str:
    """Describe the property that matches the lowercase query, or return an empty string if none does."""
    if wanted in f"{instance.ip}:{instance.port}" or wanted in instance.url_host:
        return gettext("address")
    if wanted in instance.owner.lower() or wanted in instance.instance_id.lower():
        return f"ID {instance.instance_id or instance.owner}"
    for name, value in instance.metadata.items():
        if wanted in name.lower() or wanted in value.lower() or wanted == f"{name}={value}".lower():
            return f"{name}={value}"
    entry = find_operator_entry(catalog, instance)
    if entry is None or wanted not in entry.kubernetes:
        return ""
    if wanted in entry.node:
        return gettext("node %(node)s", node=entry.node)
    # Require an exact match, because a partial namespace name would match too many pods.
    return (
        gettext("Kubernetes namespace %(wanted)s", wanted=wanted)
        if wanted == entry.kubernetes_namespace
        else ""
    )

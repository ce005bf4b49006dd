"""Determines which Rollbook namespaces exist, so that all APIs and the console agree."""

from collections.abc import Iterable

from rollbook.model.cluster_claim import CLAIM_NAMESPACE
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.model.services import NamespaceUsage


def find_namespaces(
    catalog: Catalog, with_configs: Iterable[str], can_read: ServiceFilter = any_service
) -> set[str]:
    """Return the namespaces that have a record or contain anything that the client can read.

    The records are not filtered, so use `find_readable_namespaces` for anything that a client will see.

    Service settings and persistent instances keep their service in the index, but an override can outlive its
    service. The operator's claim is omitted, because it only borrows the format of a namespace record.

    Args:
        with_configs: The namespaces in which the client can read at least one configuration.
    """
    records = catalog.durable_records
    with_overrides = {
        ref.namespace for ref in records.overrides if can_read is any_service or can_read(ref.service_key)
    }
    index = catalog.services
    with_services = (
        n
        for n in index.namespaces()
        if can_read is any_service or any(can_read(s.key) for s in index.services_in(n))
    )
    return {*(records.namespaces.keys() - {CLAIM_NAMESPACE}), *with_services, *with_overrides, *with_configs}


def count_readable_usage(catalog: Catalog, namespace: str, can_read: ServiceFilter) -> NamespaceUsage:
    """Count the services in a namespace that the client can read, and their instances."""
    if can_read is any_service:
        return catalog.services.namespace_usage(namespace)
    sizes = [len(s.instances) for s in catalog.services.services_in(namespace) if can_read(s.key)]
    return NamespaceUsage(sum(sizes), len(sizes))

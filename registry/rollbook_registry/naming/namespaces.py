"""Determines which Rollbook namespaces exist, so that all APIs and the console agree."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_registry.naming.state import CatalogState


def find_namespaces(catalog: CatalogState, with_configs: Iterable[str]) -> set[str]:
    """Return the namespaces that have a record or contain anything.

    Service settings and persistent instances keep their service in the index, but an override can outlive its
    service.

    Args:
        with_configs: The namespaces in which the client can read at least one configuration.
    """
    records = catalog.durable_records
    with_overrides = {ref.namespace for ref in records.overrides}
    return {*records.namespaces, *catalog.services.namespaces(), *with_overrides, *with_configs}

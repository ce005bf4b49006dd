"""Keeps the old paths, schema names and operation IDs of the HTTP API working."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from rollbook_registry.api.declarations.route_types import Route

OLD_PATHS: Final = {"/drift": "/disagreements", "/persistent-instances": "/definitions"}

# The OpenAPI document keeps these names, because generated clients derive their own names from them.
RELEASED_SCHEMA_NAMES: Final = {
    "DriftReport": "Disagreements",
    "DriftingPod": "Disagreeing",
    "EntryExplanation": "EntryExplained",
    "ExplainedInstance": "Explained",
    "InstanceChange": "Change",
    "InstanceExplanation": "Explanation",
    "OverrideExplanation": "OverrideExplained",
    "PersistentInstanceListed": "Definition",
    "PersistentInstances": "Definitions",
    "RegistrationResult": "Stored",
}
RELEASED_OPERATION_IDS: Final = {
    "delete_instance_record": "take_back",
    "delete_namespace": "lift_namespace",
    "delete_override": "lift_override",
    "delete_settings": "lift_settings",
    "set_namespace": "lay_namespace",
    "set_override": "lay_override",
    "set_settings": "lay_settings",
}


def add_old_paths(routes: Iterable[Route]) -> Iterator[Route]:
    """Yield the given routes, each followed by its alias if it has one."""
    for route in routes:
        yield route
        if old := OLD_PATHS.get(route.path):
            yield dataclasses.replace(route, path=old, operation_id=old.removeprefix("/"))

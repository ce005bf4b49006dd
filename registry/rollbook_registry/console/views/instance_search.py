"""Filters the instance table on a service page."""

from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model import Instance
from rollbook.selector import MATCH_ALL, Selector
from rollbook_registry.console.views.search import find_match
from rollbook_registry.naming.catalog import Catalog

INSTANCE_HEALTH_CHOICES: Final = ("", "healthy", "unhealthy", "offline")


class InstanceSearch(NamedTuple):
    """An instance filter. ``query`` holds the raw URL parameters, for use in links and form fields."""

    text: str = ""
    health: str = ""
    selector: Selector = MATCH_ALL
    query: dict[str, str] = {}  # noqa: RUF012  # never mutated
    problem: Problem | None = None
    """The error in the selector, which is then ignored."""

    def matches_instance(self, catalog: Catalog, instance: Instance) -> bool:
        has_health = {
            "": True,
            "healthy": instance.healthy,
            "unhealthy": not instance.healthy,
            "offline": not instance.enabled,
        }[self.health]
        return (
            has_health
            and self.selector.matches_metadata(instance.metadata)
            and (not self.text or bool(find_match(catalog, instance, self.text.lower())))
        )

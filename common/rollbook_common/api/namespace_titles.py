"""Recognizes the title of a namespace that someone has typed in place of its ID."""

from collections.abc import Mapping
from typing import Final

from rollbook.model.identifiers import DEFAULT_NAMESPACE

NEW_NAMESPACE_HEADER: Final = "X-Rollbook-New-Namespace"
"""Request header that allows a write to an unknown namespace, which is otherwise rejected as misspelled."""


def find_intended_namespaces(name: str, titles: Mapping[str, str]) -> list[str]:
    """Return the IDs of the namespaces that have ``name`` as their title, unless ``name`` itself exists.

    Writing to a namespace creates it, so using a title as an ID would silently create a second namespace.

    Args:
        titles: The title of every existing namespace by ID, or an empty string if it has none.
    """
    if not name or name == DEFAULT_NAMESPACE or name in titles:
        return []
    return sorted(each for each, title in titles.items() if title.strip().casefold() == name.casefold())

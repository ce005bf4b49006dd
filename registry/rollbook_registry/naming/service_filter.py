"""The filter that limits lists, counts, and subscriptions to the services that a client can read."""

from __future__ import annotations

from collections.abc import Callable

from rollbook.model.identifiers import ServiceKey

ServiceFilter = Callable[[ServiceKey], bool]


def any_service(_: ServiceKey) -> bool:
    """The filter of an unrestricted client. Callers compare with it to use totals instead of counting."""
    return True

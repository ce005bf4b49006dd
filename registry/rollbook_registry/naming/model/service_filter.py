"""The filter that limits lists, counts, and subscriptions to the services that a client can read."""

from collections.abc import Callable

from rollbook.model.identifiers import ServiceKey

type ServiceFilter = Callable[[ServiceKey], bool]


def any_service(_: ServiceKey) -> bool:
    """Allow every service. Callers check for this filter so that they can use precomputed totals."""
    return True


def no_service(_: ServiceKey) -> bool:
    return False

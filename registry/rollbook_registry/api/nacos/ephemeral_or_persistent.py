"""Enforcement of the Nacos rule that a service is either ephemeral or persistent.

In Nacos, the first instance determines the kind of a service for as long as the service exists. The registry
itself allows a service to mix both kinds, so the rule applies only to requests made through the Nacos APIs.
A bridge imports instances of both kinds as ephemeral copies, so those do not determine the kind.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVarTuple

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.api.nacos.service_names import grouped_service_name
from rollbook_registry.discovery.registry import Registry

Ts = TypeVarTuple("Ts")


class ServicePersistence:
    """Decides which kind of instance a service accepts, for the registrations of all Nacos protocols.

    A registration is rejected if the service is of the other kind. Otherwise its write runs, and only a write
    that succeeds claims an unclaimed service, so a failed registration leaves the kind as it was. The claim
    still applies after the last instance is gone.
    """

    def __init__(self, registry: Registry) -> None:
        self._catalog = registry.catalog
        self._find_service = registry.catalog.services.get
        self._in_flight: Counter[tuple[ServiceKey, bool]] = Counter()
        """The number of unfinished writes for each service and value of ``ephemeral``."""

    def is_ephemeral_service(self, key: ServiceKey) -> bool | None:
        """Return whether a service is ephemeral, or ``None`` if it is unclaimed.

        Writes in flight are ignored, because callers store the result and those writes can still fail.
        """
        service = self._find_service(key)
        if service is None:
            return None
        if len(service.instances) > service.copies or service.private:
            return not service.persistent
        settings = self._catalog.durable_records.service_settings.get(key)
        if settings is not None and settings.ephemeral is not None:
            return settings.ephemeral
        return service.claimed_ephemeral

    def register_immediately(self, key: ServiceKey, write: Callable[[*Ts], object], *arguments: *Ts) -> None:
        """Run a synchronous write of ephemeral instances, without the cost of :meth:`reserve_service`."""
        is_unclaimed = self._check_kind(key, ephemeral=True)
        write(*arguments)
        if is_unclaimed:
            self._claim_service(key, ephemeral=True)

    @contextmanager
    def reserve_service(self, key: ServiceKey, *, ephemeral: bool) -> Iterator[None]:
        """Enclose a write that yields to the event loop, and reject the other kind until it has finished."""
        is_unclaimed = self._check_kind(key, ephemeral=ephemeral)
        self._in_flight[key, ephemeral] += 1
        try:
            yield
        finally:
            self._in_flight[key, ephemeral] -= 1
            if not self._in_flight[key, ephemeral]:
                del self._in_flight[key, ephemeral]
        if is_unclaimed:
            self._claim_service(key, ephemeral=ephemeral)

    def _check_kind(self, key: ServiceKey, *, ephemeral: bool) -> bool:
        """Raise 409 ``conflict`` if a service is of the other kind, and return whether it is unclaimed."""
        known, other = self.is_ephemeral_service(key), not ephemeral
        if known is other or (self._in_flight and (key, other) in self._in_flight):
            kinds = ("persistent", "ephemeral")
            raise Problem(
                "conflict",
                f"Current service {grouped_service_name(key)} is {kinds[other]} service, "
                f"can't register {kinds[ephemeral]} instance.",
                field="ephemeral",
                accepted="true" if other else "false",
            )
        return known is None

    def _claim_service(self, key: ServiceKey, *, ephemeral: bool) -> None:
        if (service := self._find_service(key)) is not None:
            service.claimed_ephemeral = ephemeral

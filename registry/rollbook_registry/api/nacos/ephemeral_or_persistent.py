"""Enforcement of the Nacos rule that a service is either ephemeral or persistent.

In Nacos, the first instance determines the kind of a service for as long as the service exists. The registry
itself allows a service to mix both kinds, so the rule applies only to requests made through the Nacos APIs.
A bridge imports instances of both kinds as ephemeral copies, so those do not determine the kind.
"""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING

from rollbook.errors import Problem
from rollbook_registry.api.nacos.service_names import grouped_service_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.discovery.registry import Registry


class ServicePersistence:
    def __init__(self, registry: Registry) -> None:
        self._catalog = registry.catalog
        self._find_service = registry.catalog.services.get
        self._pending_persistent: Counter[ServiceKey] = Counter()
        """The number of persistent registrations that are waiting for the store, per service."""

    def is_ephemeral_service(self, key: ServiceKey) -> bool | None:
        """Return whether a service is ephemeral, or ``None`` if its kind is not yet determined."""
        if self._pending_persistent and key in self._pending_persistent:
            return False
        service = self._find_service(key)
        if service is None:
            return None
        if len(service.instances) > service.copies:
            return not service.persistent
        settings = self._catalog.durable_records.service_settings.get(key)
        if settings is not None and settings.ephemeral is not None:
            return settings.ephemeral
        return service.claimed_ephemeral

    def check_service_kind(self, key: ServiceKey, *, ephemeral: bool) -> bool:
        """Check that a service accepts this kind of instance, and return whether the service is unclaimed.

        If this returns ``True``, call :meth:`claim_service` after the registration succeeds.

        Raises:
            Problem: 409 ``conflict`` if the service is of the other kind.
        """
        known = self.is_ephemeral_service(key)
        if known is not None and known is not ephemeral:
            kinds = ("ephemeral", "persistent")
            raise Problem(
                "conflict",
                f"Current service {grouped_service_name(key)} is {kinds[not known]} service, "
                f"can't register {kinds[known]} instance.",
                field="ephemeral",
                accepted="true" if known else "false",
            )
        return known is None

    def claim_service(self, key: ServiceKey, *, ephemeral: bool) -> None:
        """Record the kind of a service, which still applies after its last instance is gone."""
        if (service := self._find_service(key)) is not None:
            service.claimed_ephemeral = ephemeral

    @contextmanager
    def ephemeral_registration(self, key: ServiceKey) -> Iterator[None]:
        """Claim a service as ephemeral, even if the request is canceled while its write continues."""
        if is_unclaimed := self.check_service_kind(key, ephemeral=True):
            self.claim_service(key, ephemeral=True)
        try:
            yield
        finally:
            if is_unclaimed:
                self.claim_service(key, ephemeral=True)  # the write may have created the service

    @contextmanager
    def persistent_registration(self, key: ServiceKey) -> Iterator[None]:
        """Reserve a service as persistent while an instance is being written to the store."""
        is_unclaimed = self.check_service_kind(key, ephemeral=False)
        self._pending_persistent[key] += 1
        try:
            yield
            if is_unclaimed:
                self.claim_service(key, ephemeral=False)
        finally:
            self._pending_persistent[key] -= 1
            if not self._pending_persistent[key]:
                del self._pending_persistent[key]

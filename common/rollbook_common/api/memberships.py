"""Response types for ``GET /memberships``."""

import msgspec

from rollbook.model.identifiers import ServiceKey


class Membership(msgspec.Struct, frozen=True, kw_only=True):
    """One instance of a pod or an address.

    Attributes:
        enabled: Whether the instance is registered and enabled, so that it receives traffic while healthy.
        offline: Whether an override disables the instance, which need not be registered.
    """

    namespace: str
    group: str
    service: str
    key: str
    registered: bool
    enabled: bool
    offline: bool

    @property
    def service_key(self) -> ServiceKey:
        return ServiceKey(self.namespace, self.group, self.service)


class Memberships(msgspec.Struct, frozen=True, kw_only=True):
    """The instances of a pod or an address in all of its services.

    Attributes:
        name: A name that selects the same instances, such as ``shop/orders-0`` or ``10.0.0.7:20880``.
        incomplete: Whether there are also instances in services that you cannot read.
        settled: Whether the registry has completed its initial sync. Until then, instances may be missing.
    """

    name: str
    instances: list[Membership] = []
    incomplete: bool = False
    settled: bool = False

    def select_to_change(self, *, offline: bool) -> list[Membership]:
        """Return the instances to take offline, or the instances to bring back.

        Instances that are already offline are taken offline again, because their override may have come from
        the Nacos API. Such an override expires, and the application can undo it.
        """
        return [each for each in self.instances if (each.registered if offline else each.offline)]

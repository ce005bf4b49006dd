"""Finds the services to which a client belongs, even if it has not registered them on the same connection.

A Nacos application uses one connection for its instances and another for its configurations, and Nacos 1.x
has no connections at all. Such a client is matched with the instances at its address, or with the instances
that were registered from its address, as in Docker.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from rollbook.model.identifiers import ServiceKey
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.merge import GroupKey, group_key
from rollbook_registry.naming.model.registrants import get_registrant_address
from rollbook_registry.naming.reports.client_health import ClientOrigin, find_own_groups, list_instances

type RemoteRegistrations = Mapping[str, list[GroupKey]]

MAX_SERVICES: Final = 100
"""An address with more services than this is a gateway, and says nothing about a client."""
_MAX_INSTANCES: Final = 1000
_LAST_WORD: Final = re.compile(r"[.-]?[^.-]*\Z")


def index_remote_registrations(catalog: Catalog) -> Steps[RemoteRegistrations]:
    """Index instances by the address that registered them, if it differs from their own address."""
    found: dict[str, list[GroupKey]] = {}
    for lease in list(catalog.leases.by_id.values()):
        for ref, entry in list(lease.entries.items()) if lease.kind.is_nacos_or_http else ():
            if (address := get_registrant_address(entry.registrant)) not in {"", ref.ip}:
                found.setdefault(address, []).append(group_key(ref))
        yield
    return found


class ClientServices:
    """Looks up the services of several clients. It caches what it finds, so use it for only one report."""

    def __init__(self, catalog: Catalog, remote: RemoteRegistrations | None = None) -> None:
        self._catalog = catalog
        self._remote = remote or {}
        self._by_address: dict[str, dict[str, set[ServiceKey]]] = {}

    def find_services(
        self, origin: ClientOrigin, names: Iterable[str], *, if_unsure: bool
    ) -> set[ServiceKey]:
        """Return the services of a client.

        Args:
            names: The client's name and its data IDs. If several applications share the client's address,
                these select one of them, as ``orders-dev.yml`` selects ``orders``.
            if_unsure: Whether to fall back to all services at the address if none of the names match.
        """
        if origin.pod or origin.lease:
            own = list_instances(self._catalog, find_own_groups(self._catalog, origin))
            if own:
                return {one.service for one in own}
        applications = self._find_applications(origin.ip)
        found: set[ServiceKey] = set()
        for name in names if applications else ():
            while name and name not in applications:
                name = _LAST_WORD.sub("", name, count=1)  # noqa: PLW2901
            found |= applications.get(name, set()) if name else set()
        everything = applications.get("", set())
        is_unambiguous = all(each == everything for each in applications.values() if each & everything)
        return found or (
            everything if is_unambiguous or (if_unsure and len(everything) <= MAX_SERVICES) else set()
        )

    def has_private_instances(self, ip: str) -> bool:
        return ip in self._catalog.services.private_addresses

    def _find_applications(self, ip: str) -> dict[str, set[ServiceKey]]:
        """Return a mapping from each service name at an address to all services that share its port.

        Dubbo registers the same port for its application and for each of its interfaces, so any of these
        names selects all of them. Instances that were registered from the address are included too.

        The empty name maps to all services at the address. If there are none, it maps to the services that
        were registered from the address.
        """
        if ip not in self._by_address:
            local = list_instances(self._catalog, self._catalog.groups.groups_at_address(ip)[:_MAX_INSTANCES])
            local = [one for one in local if one.instance.ip == ip]
            remote = list_instances(self._catalog, self._remote.get(ip, [])[:_MAX_INSTANCES])
            ports: dict[tuple[str, int], set[ServiceKey]] = {}
            for one in (*local, *remote):
                ports.setdefault((one.instance.ip, one.instance.port), set()).add(one.service)
            applications = self._by_address[ip] = (
                {"": {one.service for one in local or remote}} if ports else {}
            )
            for services in ports.values():
                for service in services:
                    applications.setdefault(service.name, set()).update(services)
        return self._by_address[ip]

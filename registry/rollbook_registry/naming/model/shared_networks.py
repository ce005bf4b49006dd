"""Decides which registrations are private, and to which machine.

The replica that accepts a registration decides, and the result is replicated and saved with the entry.
Replicas therefore agree on every list even while a rolling update changes ``--shared-networks``. A new
setting takes effect when a gRPC client reconnects, or with an HTTP client's next heartbeat.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING, Final

from rollbook.errors import Problem, bad_value
from rollbook.model.identifiers import check_namespace
from rollbook_common.nacos_client.copy_marks import MARK_KEYS
from rollbook_registry.naming.model.registrants import get_registrant_pod

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model import Entry

Machine = tuple[str, ...]
"""The addresses by which a machine is recognized. Clients that share any of them are on the same machine."""

_DOCKER_BRIDGES: Final = frozenset(ipaddress.IPv4Address(f"172.{n}.0.1") for n in range(17, 32))
"""The host's addresses on the networks that Docker and Compose create, which are the same on every laptop."""


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def identify_machine(*reported: str, source: str = "") -> Machine:
    """Return the reported addresses that can identify a machine or, if there are none, the source address."""
    addresses = [
        str(address)
        for address in [_parse_address(text) for text in reported]
        if address and not (address.is_loopback or address.is_unspecified or address in _DOCKER_BRIDGES)
    ]
    return identify_machine(source) if source and not addresses else tuple(addresses)


class SharedNetworks:
    """The parsed value of ``--shared-networks``. Hot paths check ``by_namespace`` before calling a method."""

    def __init__(self, items: Iterable[str] = ()) -> None:
        self.by_namespace: dict[str, list[ipaddress.IPv4Network | ipaddress.IPv6Network]] = {}
        accepted = "NAMESPACE=CIDR with a prefix length and no host bits set, such as test=10.244.0.0/16"
        for item in items:
            namespace, _, network = (part.strip() for part in item.partition("="))
            if "/" not in network:  # ip_network() would read it as a network of one address
                raise bad_value("--shared-networks", item, accepted)
            try:
                networks = self.by_namespace.setdefault(check_namespace(namespace), [])
                networks.append(ipaddress.ip_network(network))
            except (Problem, ValueError):
                raise bad_value("--shared-networks", item, accepted) from None

    def _is_outside(self, namespace: str, ip: str) -> bool:
        address = _parse_address(ip)
        return address is not None and not any(address in each for each in self.by_namespace[namespace])

    def omit_shared(self, namespace: str, machine: Machine) -> Machine:
        """Drop the addresses in shared networks, such as that of a node through which a laptop connects."""
        return tuple(ip for ip in dict.fromkeys(machine) if self._is_outside(namespace, ip))

    def find_private_machine(self, entry: Entry, registrant: str, reported_ip: str) -> Machine | None:
        """Return the machine to which a Nacos client's ephemeral entry is private, or ``None`` if shared.

        The result is empty if no address identifies the machine, in which case nobody receives the instance.
        """
        namespace, is_copy = entry.namespace, not MARK_KEYS.isdisjoint(entry.metadata)
        if namespace not in self.by_namespace or is_copy or get_registrant_pod(registrant):
            return None
        source = registrant.rpartition(" ")[2]
        client = identify_machine(reported_ip or entry.ip, source=source)
        # The registry does not resolve host names. If the entry has one, use the client's address instead.
        location = entry.ip if _parse_address(entry.ip) else next(iter(client), source)
        if not self._is_outside(namespace, location):
            return None
        return self.omit_shared(namespace, identify_machine(entry.ip) + client)

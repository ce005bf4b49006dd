"""Decides which registrations are private, and to which machine.

A caller is on a registration's machine if both connect from the same source address, and have one of their
own addresses in common. Neither is enough alone: everyone has the same source behind a NAT or a port forward,
and many machines have the same virtual addresses. When in doubt, a caller receives the shared instances.

The replica that accepts a registration decides, and the result is replicated and saved with the entry.
Replicas therefore agree on every list even while a rolling update changes ``--shared-networks``. A new
setting takes effect when a gRPC client reconnects, or with an HTTP client's next heartbeat.
"""

import ipaddress
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from rollbook.errors import Problem, bad_value
from rollbook.model import Entry
from rollbook.model.identifiers import check_namespace, unmap_ipv4
from rollbook_common.nacos_client.copy_marks import MARK_KEYS
from rollbook_registry.naming.model.registrants import get_registrant_address, get_registrant_pod

_CONTAINER_NETWORKS: Final = tuple(
    ipaddress.IPv4Network(f"{prefix}.0/24")
    for prefix in (*(f"172.{n}.0" for n in range(17, 32)), "10.88.0", "10.89.0")
)
"""The addresses that Docker and Podman give to their bridges and containers on every machine."""

_VIRTUAL_ADAPTER: Final = re.compile(
    r"192\.168\.\d+\.1|10\.255\.255\.254|10\.211\.55\.2|10\.0\.2\.15|198\.18\.0\.1"
)
"""Matches the default addresses of hypervisors, WSL, a VirtualBox guest, and tunneling proxies."""

_OWN_MACHINE_NAME: Final = re.compile(
    r"(.+\.)?localhost[46]?(\.localdomain[46]?)?|ip6-(localhost|loopback)"
    r"|.+\.docker\.internal|docker\.for\.\w+\.host\.internal"
    r"|host\.(containers|lima|orb|rancher-desktop|minikube|k3d)\.internal"
)
"""Matches the names that mean "this machine" or "the host of this container" wherever they are resolved."""


class Machine(NamedTuple):
    """The address from which a client connects, and the addresses that it reports or registers."""

    source: str
    addresses: tuple[str, ...]


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text.strip("[]").partition("%")[0])
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def _list_own_addresses(source: str, *reported: str) -> tuple[str, ...]:
    """Return the reported addresses that can tell one machine from another."""
    found: dict[str, None] = {}
    for text in reported:
        if (address := _parse_address(text)) is None:
            continue
        is_container = str(address) != source and any(address in each for each in _CONTAINER_NETWORKS)
        if not (address.is_loopback or address.is_unspecified or is_container):
            found[str(address)] = None
    return tuple(found)


def identify_caller(source: str, *reported: str) -> Machine:
    """Identify a caller's machine. If the caller reports no usable address, use its source address."""
    source = unmap_ipv4(source)
    return Machine(source, _list_own_addresses(source, *reported) or _list_own_addresses(source, source))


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
            except Problem, ValueError:
                raise bad_value("--shared-networks", item, accepted) from None

    def is_outside(self, namespace: str, ip: str) -> bool:
        address = _parse_address(ip)
        return address is not None and not any(address in each for each in self.by_namespace[namespace])

    def applies_to(self, entry: Entry, registrant: str) -> bool:
        """Return whether an entry can be private. Those of pods and bridges are always shared."""
        is_copy = not MARK_KEYS.isdisjoint(entry.metadata)
        return entry.namespace in self.by_namespace and not is_copy and not get_registrant_pod(registrant)

    def find_private_addresses(
        self, entry: Entry, registrant: str, reported_ip: str
    ) -> tuple[str, ...] | None:
        """Return the addresses to which a Nacos client's ephemeral entry is private, or ``None`` if shared.

        The result is empty if no address identifies the machine, in which case nobody receives the instance.
        """
        if not self.applies_to(entry, registrant):
            return None
        namespace, source = entry.namespace, get_registrant_address(registrant)
        addresses = _list_own_addresses(source, entry.ip, reported_ip)
        # The registry does not resolve host names. If the entry has one, use the client's address instead.
        is_name = _parse_address(entry.ip) is None
        location = next(iter(addresses), source) if is_name else entry.ip
        # A name such as localhost is never shared, even if the client connects through a listed proxy.
        means_own_machine = _OWN_MACHINE_NAME.fullmatch(entry.ip.lower().removesuffix("."))
        if not (means_own_machine or self.is_outside(namespace, location)):
            return None
        # Many machines have the same virtual address, such as 192.168.56.1. That is harmless if the client
        # connects from one of its own addresses. Otherwise, the source may be a NAT, so keep a virtual
        # address only if the machine has no other address and the source is not evidently a forwarder.
        real = tuple(ip for ip in addresses if not _VIRTUAL_ADAPTER.fullmatch(ip))
        if source not in addresses and (real or self._is_forwarder(namespace, source)):
            addresses = real
        return tuple(ip for ip in addresses if self.is_outside(namespace, ip))

    def _is_forwarder(self, namespace: str, source: str) -> bool:
        """Return whether a source is evidently a port forward, a node or proxy, or a NAT to the internet."""
        address = _parse_address(source)
        is_local = source in {"127.0.0.1", "::1"}
        return address is None or is_local or address.is_global or not self.is_outside(namespace, source)

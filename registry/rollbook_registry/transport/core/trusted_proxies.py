"""Determines the address of a client that connects through reverse proxies.

The transport layer resolves the address for every request, because a proxy sends the requests of many clients
over one connection. All other code reads the result from the request.

Each proxy appends the address of its own client to ``X-Forwarded-For``, so only the end of the list is
reliable. ``X-Real-IP`` and ``Forwarded`` are ignored, even as a fallback. A proxy that does not set them
passes on whatever the client sent, and the registry cannot tell the difference.
"""

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from rollbook.errors import bad_value

FORWARDED_FOR: Final = "x-forwarded-for"

MAX_HOPS: Final = 16
"""How many entries at the end of the header are examined, which bounds the work for each request."""

_MAX_ENTRY_LENGTH: Final = 128
_CACHE_SIZE: Final = 4096
_IPV4_MAPPED: Final = ipaddress.IPv6Network("::ffff:0:0/96")

# An address in brackets with an optional port, or an IPv4 address with a port.
_HOST_AND_PORT: Final = re.compile(r"\[([^\]]+)\](?::[0-9]{1,5})?|([0-9.]+):[0-9]{1,5}")


class _Hop(NamedTuple):
    address: str
    is_trusted: bool


class TrustedProxies:
    """The networks whose forwarded addresses are believed. The object is false if there are none.

    Raises:
        Problem: If a network is invalid or contains every address.
    """

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self._networks = [_parse_network(text) for text in networks]
        self._cached_parse_hop = lru_cache(_CACHE_SIZE)(self._parse_hop)

    def __bool__(self) -> bool:
        return bool(self._networks)

    def __contains__(self, address: str) -> bool:
        hop = self._cached_parse_hop(address) if self._networks else None
        return hop is not None and hop.is_trusted

    def resolve_client_address(self, peer: str, forwarded_for: Iterable[str]) -> str:
        """Return the nearest address that does not belong to a trusted proxy.

        If the list ends or contains something other than an address, such as ``unknown``, the result is the
        last proxy that was reached. Skipping an invalid entry would lead to entries that the client wrote.

        Args:
            peer: The address that the connection comes from.
            forwarded_for: The values of all ``X-Forwarded-For`` headers, in the order that they arrived.
        """
        if peer not in self:
            return peer
        address = peer
        for entry in reversed(",".join(forwarded_for).rsplit(",", MAX_HOPS)[-MAX_HOPS:]):
            hop = self._cached_parse_hop(entry) if len(entry) <= _MAX_ENTRY_LENGTH else None
            if hop is None:
                break
            address = hop.address
            if not hop.is_trusted:
                break
        return address

    def _parse_hop(self, entry: str) -> _Hop | None:
        host = entry.strip(" \t")
        if found := _HOST_AND_PORT.fullmatch(host):
            host = found[1] or found[2]
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            return None
        if isinstance(address, ipaddress.IPv6Address):
            # Drop the zone, which is arbitrary text and has a meaning only on the proxy's machine.
            address = address.ipv4_mapped or ipaddress.IPv6Address(int(address))
        return _Hop(str(address), any(address in network for network in self._networks))


def _parse_network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    try:
        network = ipaddress.ip_network(text)
    except ValueError:
        accepted = "an IP address, or a network in CIDR notation with no host bits set, such as 10.0.8.0/24"
        raise bad_value("--trusted-proxies", text, accepted) from None
    if isinstance(network, ipaddress.IPv6Network) and network.subnet_of(_IPV4_MAPPED):
        first = network.network_address.ipv4_mapped
        network = ipaddress.IPv4Network((first, network.prefixlen - _IPV4_MAPPED.prefixlen))
    if not network.prefixlen:
        accepted = "the network of your proxies, because trusting all addresses lets clients choose their own"
        raise bad_value("--trusted-proxies", text, accepted)
    return network

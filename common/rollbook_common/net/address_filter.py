"""Restricts the addresses that the registry's health checks and the sidecar's proxy can connect to.

Clients choose the addresses that they register, which creates a risk of server-side request forgery.
Loopback, link-local and other special addresses are therefore blocked unless explicitly allowed. Link-local
addresses matter most, because cloud providers serve credentials there.

The most specific matching network takes precedence, and an allow rule wins a tie. To prevent DNS rebinding,
callers must resolve a host name first and then connect to the same address that they checked.
"""

import ipaddress
from collections.abc import Iterable
from typing import Final

from rollbook.errors import bad_value

type _Address = ipaddress.IPv4Address | ipaddress.IPv6Address
type _Network = ipaddress.IPv4Network | ipaddress.IPv6Network

# Networks that are blocked unless a setting explicitly allows them.
BLOCKED_NETWORKS: Final = (
    "0.0.0.0/8",  # "this host" (RFC 1122, section 3.2.1.3), which Linux routes to loopback
    "127.0.0.0/8",
    "169.254.0.0/16",  # link-local, including the metadata services of most clouds
    "100.100.100.200/32",  # Alibaba Cloud metadata service
    "224.0.0.0/4",  # multicast
    "240.0.0.0/4",  # reserved and broadcast
    "::/96",  # unspecified, loopback and IPv4-compatible (RFC 4291, section 2.5.5.1)
    "fe80::/10",
    "fd00:ec2::254/128",  # AWS metadata service
    "ff00::/8",
)

_NAT64: Final = ipaddress.IPv6Network("64:ff9b::/96")  # RFC 6052


def _parse_filter_networks(texts: Iterable[str], field: str) -> list[_Network]:
    found = []
    for text in texts:
        try:
            found.append(ipaddress.ip_network(text))
        except ValueError:
            raise bad_value(
                field,
                text,
                "a network in CIDR notation with no host bits set, such as 10.0.0.0/8 or fd00::/8",
            ) from None
    return found


def _find_embedded_ipv4(address: _Address) -> ipaddress.IPv4Address | None:
    if isinstance(address, ipaddress.IPv4Address):
        return None
    if address in _NAT64:
        return ipaddress.IPv4Address(int(address) & 0xFFFFFFFF)
    return address.ipv4_mapped or address.sixtofour


class AddressFilter:
    def __init__(self, *, allow: Iterable[str] = (), deny: Iterable[str] = ()) -> None:
        allowed = _parse_filter_networks(allow, "--check-allow")
        denied = _parse_filter_networks(deny, "--check-deny")
        for network in allowed:
            if network in denied:
                raise bad_value(
                    "--check-allow", str(network), "a network that is not also listed in --check-deny"
                )
        rules = [(n, False) for n in (*_parse_filter_networks(BLOCKED_NETWORKS, "BLOCKED_NETWORKS"), *denied)]
        rules += [(n, True) for n in allowed]
        # Put the most specific networks first, and allow rules ahead of deny rules with the same prefix
        # length.
        self._rules = sorted(rules, key=lambda rule: (-rule[0].prefixlen, not rule[1]))

    def find_blocking_network(self, address: str) -> str:
        """Return the network that blocks an IP address, or an empty string if the address is allowed."""
        parsed = ipaddress.ip_address(address)
        embedded = _find_embedded_ipv4(parsed)
        return self._match_network_rule(parsed) or (
            self._match_network_rule(embedded) if embedded is not None else ""
        )

    def _match_network_rule(self, address: _Address) -> str:
        for network, allowed in self._rules:
            if address.version == network.version and address in network:
                return "" if allowed else str(network)
        return ""

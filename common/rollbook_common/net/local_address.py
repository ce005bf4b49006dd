"""Finds the local IP address that this machine uses to reach a registry.

Connecting a UDP socket makes the kernel choose a route and a source address without sending any packets.
"""

import socket
from collections.abc import Sequence
from urllib.parse import urlsplit

from rollbook.net import dns
from rollbook.net.registry_address import parse_session_url


async def find_address_facing_registry(registries: Sequence[str]) -> str:
    errors = []
    for registry in registries:
        parts = urlsplit(parse_session_url(registry))
        try:
            found = await dns.lookup_host(parts.hostname or "", parts.port, socket_type=socket.SOCK_DGRAM)
        except OSError as error:
            errors.append(f"{registry}: {error}")
            continue
        for family, kind, protocol, _, target in sorted(found, key=lambda f: f[0] != socket.AF_INET):
            with socket.socket(family, kind, protocol) as probe:
                try:
                    probe.connect(target)
                except OSError as error:
                    errors.append(f"{registry}: {error}")
                    continue
                return str(probe.getsockname()[0]).partition("%")[0]
    raise OSError("; ".join(errors))

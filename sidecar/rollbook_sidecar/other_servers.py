"""Reports the Nacos servers that the application still connects to instead of using the relay.

The sidecar shares the pod's network namespace, so the kernel's socket table shows the connections of every
client, whatever its language or settings. A connection that is refused leaves no trace in that table.
"""

import asyncio
import contextlib
import ipaddress
import re
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import structlog

from rollbook.client import Client
from rollbook.model.identifiers import is_loopback_host, unmap_ipv4
from rollbook.net.registry_address import parse_session_url
from rollbook_common.kubernetes.pod_report_format import make_servers_report
from rollbook_common.net.nacos_servers import NacosServer, parse_servers
from rollbook_sidecar.settings import SidecarSettings

log = structlog.get_logger("rollbook.sidecar")

SCAN_INTERVAL: Final = 20.0
"""Seconds between scans. A connection that the client has closed stays in the table for 60 seconds."""

NACOS_PORTS: Final = frozenset(range(8848, 32768, 1000))
"""Ports that suggest a Nacos server: 8848, 9848, and variants like 30848 below the ephemeral port range."""

MAX_REPORTED_SERVERS: Final = 4

_SOCKET_TABLES: Final = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
_LISTEN: Final = b"0A"


async def report_other_servers(client: Client, settings: SidecarSettings) -> None:
    """Scan for connections to other Nacos servers, and publish a pod report for as long as there are any."""
    watched = parse_servers(settings.watched_servers, "--watched-servers")
    registries = [urlsplit(parse_session_url(address)).hostname or "" for address in settings.registry]
    reported: list[NacosServer] = []
    while True:
        await asyncio.sleep(SCAN_INTERVAL)
        found = await asyncio.to_thread(find_other_servers, watched, registries)
        if found == reported:
            continue
        reported = found
        servers = ", ".join([await asyncio.to_thread(_describe_server, server) for server in found])
        report = make_servers_report(settings.owner, settings.ip, servers)
        if found:
            log.warning("other_nacos_server", servers=servers)
            client.put(report)
        else:
            client.remove(report.ref)


def find_other_servers(watched: Collection[NacosServer], registries: Collection[str]) -> list[NacosServer]:
    """Find the connections to a typical Nacos port, or to a watched server, that do not lead to Rollbook."""
    ports = NACOS_PORTS.union(*(server.ports for server in watched))
    found = {each for each in _list_destinations(ports) if not is_loopback_host(each.host)}
    if not found:
        return []
    own = {ip for host in registries for ip in _resolve(host)}
    known = {NacosServer(ip, port) for each in watched for ip in _resolve(each.host) for port in each.ports}
    others = [each for each in found if each.host not in own and (each.port in NACOS_PORTS or each in known)]
    return sorted(others)[:MAX_REPORTED_SERVERS]


def _list_destinations(ports: Collection[int]) -> Iterator[NacosServer]:
    """Yield the remote end of each outgoing connection to one of these ports."""
    # The table can have thousands of rows, so a single regular expression selects the relevant ones. Remote
    # port 0 is included to match listening sockets.
    choices = b"|".join(b"%04X" % port for port in (0, *ports))
    row = re.compile(rb" *\d+: \w+:(\w{4}) (\w+):(%b) (\w\w)" % choices)
    rows = []
    for path in _SOCKET_TABLES:
        with contextlib.suppress(OSError), path.open("rb") as table:  # IPv6 may be disabled.
            rows += [match.groups() for match in map(row.match, table) if match]
    # The source port of an incoming connection can happen to be a Nacos port, so skip the connections whose
    # local port belongs to a listening socket.
    listening = {local_port for local_port, _, _, state in rows if state == _LISTEN}
    for local_port, address, port, _ in rows:
        if local_port not in listening and int(port, 16):
            # The kernel prints an address as 32-bit words in the machine's byte order.
            words = [int(address[n : n + 8], 16) for n in range(0, len(address), 8)]
            ip = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
            yield NacosServer(str(getattr(ip, "ipv4_mapped", None) or ip), int(port, 16))


def _resolve(host: str) -> set[str]:
    try:
        return {unmap_ipv4(str(found[4][0])) for found in socket.getaddrinfo(host, None)}
    except OSError:
        return set()


def _describe_server(server: NacosServer) -> str:
    """Format a server with its host name if possible, because redirecting it requires that name."""
    try:
        return f"{server} ({socket.getnameinfo((server.host, 0), socket.NI_NAMEREQD)[0]})"
    except OSError:
        return str(server)

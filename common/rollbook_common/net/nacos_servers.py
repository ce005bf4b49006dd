"""Parses the addresses of Nacos servers, as they are written in the settings of applications."""

import ipaddress
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from rollbook.errors import bad_value
from rollbook.model.identifiers import MAX_PORT
from rollbook_common.net.nacos_relay import GRPC_PORT_OFFSET, RELAY_PORT

_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_ADDRESS: Final = re.compile(
    rf"(?:(?:nacos|http)://)?(?:(?P<name>{_LABEL}(?:\.{_LABEL})*)\.?|\[(?P<ipv6>[0-9a-f:]+)\])"
    r"(?::(?P<port>[0-9]{1,5}))?(?:[/?].*)?"
)
_MAX_HOST_LENGTH: Final = 150
"""Leaves room for the namespace and the cluster domain within the 253 characters of a DNS name."""


class NacosServer(NamedTuple):
    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def ports(self) -> set[int]:
        """The HTTP port and the gRPC port."""
        return {self.port, self.port + GRPC_PORT_OFFSET}

    @property
    def has_name(self) -> bool:
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return True
        return False


def find_server(text: str) -> NacosServer | None:
    """Parse an address such as ``nacos:8848`` or ``nacos://nacos?namespace=dev``."""
    match = _ADDRESS.fullmatch(text.strip().lower())
    if match is None:
        return None
    server = NacosServer(match["name"] or match["ipv6"], int(match["port"] or RELAY_PORT))
    is_valid = len(server.host) <= _MAX_HOST_LENGTH and 0 < server.port <= MAX_PORT - GRPC_PORT_OFFSET
    return server if is_valid and not (match["ipv6"] and server.has_name) else None


def parse_servers(texts: Iterable[str], flag: str) -> tuple[NacosServer, ...]:
    """Parse a list of addresses. An entry for a server's gRPC port is dropped, because it is implied."""
    servers: dict[NacosServer, None] = {}
    for text in texts:
        server = find_server(text)
        if server is None:
            raise bad_value(
                flag, text, "a plaintext address in the form HOST[:PORT], such as nacos.infra:8848"
            )
        if server.port == RELAY_PORT + GRPC_PORT_OFFSET:
            server = server._replace(port=RELAY_PORT)
        servers[server] = None
    return tuple(each for each in servers if each._replace(port=each.port - GRPC_PORT_OFFSET) not in servers)

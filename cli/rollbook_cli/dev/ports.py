"""Chooses free ports for the registry, the sidecar and the application instances of ``rollbook dev``."""

from collections.abc import Iterator
from typing import Final, NamedTuple

import click

from rollbook.model.identifiers import MAX_PORT
from rollbook.net.registry_address import DEFAULT_HTTP_PORT
from rollbook_cli.processes.children import is_port_free

USUAL_APPLICATION_PORT: Final = 8080
REGISTRY_PORT_STEP: Final = 10
"""Increment between the HTTP ports that are tried when searching for a free set of registry ports."""
SESSION_PORT_OFFSET: Final = -1000
GRPC_PORT_OFFSET: Final = 1000
"""Nacos clients derive the gRPC port by adding this offset to the HTTP port."""
SIDECAR_PORT_OFFSET: Final = 1


class RegistryPorts(NamedTuple):
    """The ports to listen on. A value of 0 lets the operating system choose a free port."""

    http: int
    session: int
    grpc: int
    sidecar: int


def choose_registry_ports(requested: RegistryPorts) -> RegistryPorts:
    """Use the requested HTTP port, or find the first HTTP port whose related ports are all free as well."""
    if http_port := requested.http:
        if not is_port_free(http_port):
            raise click.ClickException(
                f"invalid --registry-port {http_port}: must be a port that is not already in use"
            )
        ports = _related_ports(http_port, requested)
        return RegistryPorts(http_port, *(port if is_port_free(port) else 0 for port in ports[1:]))
    for port in range(DEFAULT_HTTP_PORT, MAX_PORT - GRPC_PORT_OFFSET, REGISTRY_PORT_STEP):
        ports = _related_ports(port, requested)
        if all(map(is_port_free, ports)):
            return ports
    raise click.ClickException("cannot find free ports for the registry")


def _related_ports(http_port: int, requested: RegistryPorts) -> RegistryPorts:
    return RegistryPorts(
        http_port,
        requested.session or http_port + SESSION_PORT_OFFSET,
        requested.grpc or http_port + GRPC_PORT_OFFSET,
        requested.sidecar or http_port + SIDECAR_PORT_OFFSET,
    )


def list_free_ports(first: int) -> Iterator[int]:
    return (port for port in range(first, MAX_PORT + 1) if is_port_free(port))

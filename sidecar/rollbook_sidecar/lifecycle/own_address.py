"""Chooses the IP address to register when ``--ip`` is not set, and detects when that address disappears.

The sidecar uses an address in one of the preferred networks if any are configured. Otherwise, it uses the
address from which it reaches the registry.
"""

import asyncio
import contextlib
import functools
import ipaddress
import os
import socket
import sys
from collections.abc import Sequence
from typing import Final
lazy import ctypes

import structlog

from rollbook.client import Client
from rollbook.model.identifiers import strip_zone
from rollbook_common.net.local_address import find_address_facing_registry
from rollbook_sidecar import settings_formats

log = structlog.get_logger("rollbook.sidecar")

type IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

ADDRESS_RETRY_INTERVAL: Final = 5.0

_INTERFACE_UP: Final = 1
_IPV4_BYTES: Final = slice(4, 8)
_IPV6_BYTES: Final = slice(8, 24)
"""Byte offsets of the address within a ``sockaddr``, which are the same on all platforms."""


async def wait_for_local_address(registries: Sequence[str], preferred_networks: Sequence[str]) -> str:
    warned = False
    while True:
        try:
            ip = await choose_local_address(registries, preferred_networks)
        except OSError as error:
            if not warned:
                warned = True
                log.warning(
                    "no_address",
                    reason=str(error),
                    accepted="an explicit address in --ip",
                    again_in=ADDRESS_RETRY_INTERVAL,
                )
            await asyncio.sleep(ADDRESS_RETRY_INTERVAL)
        else:
            log.info("address_chosen", ip=ip)
            return ip


async def wait_until_address_lost(ip: str, client: Client, *, interval: float) -> None:
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(interval):
                await client.wait_disconnected()
        await client.wait_connected()
        # The check can fail if systemd's RestrictAddressFamilies blocks netlink sockets.
        with contextlib.suppress(OSError):
            if not is_local_address(ip):
                log.info("address_lost", ip=ip, then="choosing a new address")
                return


async def choose_local_address(registries: Sequence[str], preferred_networks: Sequence[str] = ()) -> str:
    if not preferred_networks:
        return await find_address_facing_registry(registries)
    addresses = list_interface_addresses()
    for network in map(settings_formats.parse_network, preferred_networks):
        inside = [str(address) for address in addresses if address in network]
        if len(inside) > 1:
            with contextlib.suppress(OSError):
                facing = await find_address_facing_registry(registries)
                return facing if facing in inside else inside[0]
        if inside:
            return inside[0]
    raise OSError(
        f"no local address is in {', '.join(preferred_networks)} "
        f"(found: {', '.join(map(str, addresses)) or 'none'})"
    )


def is_local_address(ip: str) -> bool:
    return ipaddress.ip_address(strip_zone(ip)) in list_interface_addresses()


def list_interface_addresses() -> list[IpAddress]:
    """Return the addresses of all active interfaces, excluding link-local IPv6 addresses.

    Raises:
        OSError: getifaddrs(3) failed.
    """
    interface_address = _define_interface_address()
    library = ctypes.CDLL(None, use_errno=True)
    first = ctypes.POINTER(interface_address)()
    if library.getifaddrs(ctypes.byref(first)) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    found: list[IpAddress] = []
    try:
        pointer = first
        while pointer:  # type: ignore[truthy-bool]  # a null pointer is falsy
            interface = pointer.contents
            pointer = interface.next
            if not interface.address or not interface.flags & _INTERFACE_UP:
                continue
            head = ctypes.string_at(interface.address, 2)
            family = int.from_bytes(head, sys.byteorder) if sys.platform == "linux" else head[1]
            if family == socket.AF_INET:
                data = ctypes.string_at(interface.address, _IPV4_BYTES.stop)
                found.append(ipaddress.IPv4Address(data[_IPV4_BYTES]))
            elif family == socket.AF_INET6:
                data = ctypes.string_at(interface.address, _IPV6_BYTES.stop)
                address = ipaddress.IPv6Address(data[_IPV6_BYTES])
                if not address.is_link_local:
                    found.append(address)
    finally:
        library.freeifaddrs(first)
    return list(dict.fromkeys(found))


@functools.cache  # define the structure only once, because ctypes never frees types that have a pointer type
def _define_interface_address() -> type[ctypes.Structure]:
    class InterfaceAddress(ctypes.Structure):
        pass

    InterfaceAddress._fields_ = [  # assigned late because the type is recursive; unused fields are omitted
        ("next", ctypes.POINTER(InterfaceAddress)),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    ]
    return InterfaceAddress

"""A UDP socket that responds from the address at which each query arrived.

asyncio's transport lets the kernel choose the source address. With a wildcard address, that can differ from
the address that the client asked, and the client then ignores the response.
"""

import asyncio
import contextlib
import functools
import socket
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from rollbook.model.identifiers import unmap_ipv4

type QueryHandler = Callable[[bytes, str, Callable[[bytes], None]], object]

# Python defines only some of these constants, depending on its version and platform.
_IP_PKTINFO: Final = 26 if sys.platform == "darwin" else 8
_IPV6_RECVPKTINFO: Final = 61 if sys.platform == "darwin" else 49

_MAX_QUERY_BYTES: Final = 4096
_CONTROL_BYTES: Final = 64
_QUERIES_PER_TURN: Final = 32


@contextlib.contextmanager
def serve_udp(host: str, port: int, handle: QueryHandler) -> Iterator[None]:
    """Call ``handle`` with each query, the local address that received it, and a function to respond."""
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    bound_ip = str(address[0])

    def respond(control: list[tuple[int, int, bytes]], client: Any, response: bytes) -> None:
        try:  # noqa: SIM105  # contextlib.suppress is slow
            udp.sendmsg([response], control, 0, client)
        except OSError:
            pass  # The client repeats its query.

    def receive() -> None:
        for _ in range(_QUERIES_PER_TURN):
            try:
                query, control, _, client = udp.recvmsg(_MAX_QUERY_BYTES, _CONTROL_BYTES)
            except OSError:
                return
            local_ip, reply_control = _read_destination(*control[0]) if control else (bound_ip, [])
            handle(query, local_ip, functools.partial(respond, reply_control, client))

    with socket.socket(family, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)  # noqa: FBT003
        # A socket that is bound to one address always responds from it, and is faster without these options.
        if bound_ip == "0.0.0.0":  # noqa: S104
            udp.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
        elif bound_ip == "::":
            udp.setsockopt(socket.IPPROTO_IPV6, _IPV6_RECVPKTINFO, 1)
        udp.bind(address)
        loop = asyncio.get_running_loop()
        loop.add_reader(udp.fileno(), receive)
        try:
            yield
        finally:
            loop.remove_reader(udp.fileno())


@functools.lru_cache(64)
def _read_destination(level: int, kind: int, info: bytes) -> tuple[str, list[tuple[int, int, bytes]]]:
    """Return a query's destination address, and the control message that makes it the response's source."""
    if level == socket.IPPROTO_IPV6:  # The fields are the address and the interface.
        return unmap_ipv4(socket.inet_ntop(socket.AF_INET6, info[:16])), [(level, kind, info)]
    # The fields are the interface, the source, and the destination. Routing chooses the interface.
    destination = info[8:12]
    return socket.inet_ntoa(destination), [(level, kind, bytes(4) + destination + bytes(4))]

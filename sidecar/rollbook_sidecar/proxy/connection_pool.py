"""A pool of keep-alive connections to instances.

Clients choose the addresses that they register, so the pool checks every address before connecting. This
prevents a malicious registration from directing requests to this pod's loopback interface or to a cloud
metadata service.
"""

import asyncio
import ipaddress
from typing import Final

from rollbook.model import Instance
from rollbook.model.identifiers import strip_zone
from rollbook.net import dns
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.net.lag_tolerant_timeout import EventLoopLagError, lag_tolerant_timeout
from rollbook_common.program.system_resources import is_local_shortage
from rollbook_sidecar.proxy.upstream_connection import UpstreamConnection, UpstreamError

MAX_IDLE_CONNECTIONS: Final = 64

SAFE_IDLE_TIME: Final = 0.5
"""A request that cannot be retried only reuses connections that have been idle for at most this long.

After a longer idle period, the instance could be closing it just as the request is sent.
"""


class UpstreamPool:
    def __init__(self, address_filter: AddressFilter, *, connect_timeout: float, idle_timeout: float) -> None:
        self._address_filter = address_filter
        self._connect_timeout = connect_timeout
        self._idle_timeout = idle_timeout
        self._loop = asyncio.get_running_loop()
        self._connections: set[UpstreamConnection] = set()
        self._idle_connections: dict[tuple[str, int], list[UpstreamConnection]] = {}
        self._expiry_timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._connections)

    def take_idle_connection(self, instance: Instance, *, avoid_stale: bool) -> UpstreamConnection | None:
        idle = self._idle_connections.get((instance.ip, instance.port))
        while idle:
            connection = idle.pop()
            if not connection.reusable:
                continue
            if avoid_stale and self._loop.time() - connection.idle_since > SAFE_IDLE_TIME:
                idle.append(connection)
                return None
            return connection
        return None

    async def connect_to_instance(self, instance: Instance) -> UpstreamConnection:
        error: OSError | None = None
        try:
            async with lag_tolerant_timeout(self._connect_timeout):
                for address in await self._resolve_instance(instance):
                    try:
                        return await self._open_upstream_connection(address, instance.port)
                    except OSError as failure:
                        error = failure
        except TimeoutError as failure:
            raise UpstreamError(
                f"connection timed out after {self._connect_timeout:g} s",
                request_sent=False,
                timed_out=True,
                local_fault=isinstance(failure, EventLoopLagError),
            ) from None
        except OSError as failure:
            error = failure
        raise UpstreamError(
            f"connection failed: {error.strerror or error if error else 'no address found'}",
            request_sent=False,
            local_fault=error is not None and is_local_shortage(error),
        )

    def return_connection(self, connection: UpstreamConnection, instance: Instance) -> None:
        place = (instance.ip, instance.port)
        if not connection.reusable or len(self._idle_connections.get(place, ())) >= MAX_IDLE_CONNECTIONS:
            connection.close()
            return
        self._idle_connections.setdefault(place, []).append(connection)
        if self._expiry_timer is None:
            self._expiry_timer = self._loop.call_later(self._idle_timeout, self._close_expired_connections)

    def close(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
            self._expiry_timer = None
        for connection in list(self._connections):
            connection.close()

    async def _open_upstream_connection(self, address: str, port: int) -> UpstreamConnection:
        connection = UpstreamConnection(self._loop, self._connections.discard)
        self._connections.add(connection)
        try:
            await self._loop.create_connection(lambda: connection, address, port)
        except BaseException:
            # connection_lost() is not called if the connection was never established, so clean up here.
            self._connections.discard(connection)
            connection.close()
            raise
        return connection

    async def _resolve_instance(self, instance: Instance) -> list[str]:
        # Resolve the name only once and connect to the checked addresses, which prevents DNS rebinding.
        host = instance.ip
        try:
            ipaddress.ip_address(host)
        except ValueError:
            found = await dns.lookup_host(host, instance.port)
            addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
        else:
            addresses = [strip_zone(host)]
        for address in addresses:
            blocking_network = self._address_filter.find_blocking_network(address)
            if blocking_network:
                raise UpstreamError(f"the proxy blocks connections to {blocking_network}", request_sent=False)
        return addresses

    def _close_expired_connections(self) -> None:
        self._expiry_timer = None
        oldest = self._loop.time() - self._idle_timeout
        for place, idle in list(self._idle_connections.items()):
            for connection in idle:
                if connection.idle_since <= oldest:
                    connection.close()
            idle[:] = [connection for connection in idle if connection.reusable]
            if not idle:
                del self._idle_connections[place]
        if self._idle_connections:
            self._expiry_timer = self._loop.call_later(
                self._idle_timeout / 2, self._close_expired_connections
            )

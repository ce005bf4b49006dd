"""Handles requests for incomplete lists (see `withheld_lists`) so that clients keep their cached lists.

After reconnecting, the Java client restores its registrations and then its subscriptions on a 3-second timer.
Until then, each lookup sends a subscription of its own and uses the response instead of the client's cache.
Since version 2.5.1, an error makes that lookup use the cache, but it would also stop an application that
is starting. The request therefore waits briefly, and fails only if the client appears to have reconnected.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from typing import TYPE_CHECKING, Final

import msgspec

from rollbook_common.nacos import messages
from rollbook_registry.api.nacos.grpc.client_state import RESTORE_TIME
from rollbook_registry.api.nacos.grpc.errors import BARE_RESPONSES

if TYPE_CHECKING:
    from rollbook.model.identifiers import ServiceKey
    from rollbook_registry.api.nacos.grpc.client_state import NacosConnection
    from rollbook_registry.discovery.registry import Registry

MAX_WAITING: Final = 2
"""A starting client has at most two requests for a service in flight: the application's and the timer's."""

_JAVA_WITHOUT_FALLBACK: Final = re.compile(r":v?2\.([0-4]\.|5\.0)")


class _NamelessList(msgspec.Struct):
    hosts: msgspec.Raw


def prevent_caching(service_info: msgspec.Raw) -> msgspec.Raw:
    """Remove a list's name, so that the Java client uses it only for the lookup that requested it."""
    return msgspec.Raw(msgspec.json.encode(msgspec.json.decode(service_info, type=_NamelessList)))


class DelayedRequests:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._waiting: Counter[tuple[NacosConnection, ServiceKey]] = Counter()

    async def delay_query(self, connection: NacosConnection, key: ServiceKey) -> None:
        # Dubbo queries several names that never have instances, and those delays must not add up.
        if connection.withhold(key) and (self._has_instances(key) or connection.age < RESTORE_TIME / 2):
            await self._registry.withheld_lists.delay_lookup(key)

    async def delay_subscription(
        self, connection: NacosConnection, key: ServiceKey
    ) -> messages.NacosResponse | None:
        """Delay a subscription if its list is incomplete. Return an error to send, or ``None`` to proceed."""
        release = connection.withhold(key)
        if release is None:
            return None
        remaining = RESTORE_TIME - connection.age
        if connection.peer.is_java and remaining > 0:
            if connection.published_entries:
                return None  # The timer sent this request. Lookups use the cache as soon as it succeeds.
            if not _JAVA_WITHOUT_FALLBACK.search(connection.peer.user_agent):
                return await self._wait_for_timer(connection, key, release, remaining)
        # Return an empty list immediately. The Go and Python clients ignore it, and `prevent_caching` covers
        # Java. Waiting would also delay the Go client, which registers only after subscribing.
        if self._has_instances(key):
            await self._registry.withheld_lists.delay_lookup(key)
        return None

    def _has_instances(self, key: ServiceKey) -> bool:
        service = self._registry.catalog.get_service(key)
        return service is not None and bool(service.instances)

    async def _wait_for_timer(
        self, connection: NacosConnection, key: ServiceKey, release: asyncio.Future[None], remaining: float
    ) -> messages.NacosResponse | None:
        waiter = connection, key
        if self._waiting[waiter] >= MAX_WAITING:
            return _make_error(key, should_retry=False)
        delay = min(remaining, RESTORE_TIME / 2)  # A longer wait would exceed the client's timeout.
        self._waiting[waiter] += 1
        try:
            await asyncio.wait([release], timeout=delay)
        finally:
            self._waiting[waiter] -= 1
            if not self._waiting[waiter]:
                del self._waiting[waiter]
        if release.done():
            return None
        if connection.published_entries:  # The timer has restored a registration in the meantime.
            return _make_error(key, should_retry=False)
        return _make_error(key, should_retry=True) if delay < remaining else None


def _make_error(key: ServiceKey, *, should_retry: bool) -> messages.NacosResponse:
    """Build an error. The client silently retries if an ``ErrorResponse`` arrives within 3 seconds."""
    response = messages.ErrorResponse() if should_retry else BARE_RESPONSES["SubscribeServiceRequest"]()
    return msgspec.structs.replace(
        response,
        result_code=messages.RESULT_FAILED,
        error_code=messages.ErrorCode.INVALID_SERVER_STATUS,
        message=f"the registry has restarted, and the instances of {key} have not registered again yet",
        success=False,
    )

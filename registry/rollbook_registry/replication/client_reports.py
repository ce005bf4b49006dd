"""Collects reports about connected clients from all replicas, or only the local report in standalone mode."""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import msgspec

from rollbook_registry.configs.core.listener_reports import ListenedConfig
from rollbook_registry.discovery.subscriptions.subscriber_reports import ClientSubscription


class Replica(Protocol):
    ordinal: int


REPLICA_TIMEOUT: Final = 0.5
"""Seconds to wait for other replicas to report their clients."""


class ClientReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The configurations and services that the clients at one IP address read from one replica."""

    configs: list[ListenedConfig] = []
    services: list[ClientSubscription] = []


async def collect_reports[ReplicaT: Replica, R](
    replication: ReplicaT | None,
    ask_others: Callable[[ReplicaT], Awaitable[dict[int, R | None]]],
    describe_own: Callable[[], R],
) -> dict[int, R | None]:
    """Return every replica's report by ordinal, with ``None`` for replicas that did not respond."""
    if replication is None:
        return {0: describe_own()}
    reports = await ask_others(replication)
    return {**reports, replication.ordinal: describe_own()}

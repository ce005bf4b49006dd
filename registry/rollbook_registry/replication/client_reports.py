"""Collects what the replicas report about their clients; a single registry has only its own report."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

import msgspec

from rollbook_registry.configs.listening import ListenedConfig
from rollbook_registry.subscriptions.progress import ClientSubscription

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from rollbook_registry.replication.replicator import Replication

R = TypeVar("R")


class ClientReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the clients at an address read from one replica."""

    configs: list[ListenedConfig] = []
    services: list[ClientSubscription] = []


async def collect_reports(
    replication: Replication | None,
    ask_others: Callable[[Replication], Awaitable[dict[int, R | None]]],
    describe_own: Callable[[], R],
) -> dict[int, R | None]:
    """Return the reports of all replicas, this one included, by ordinal; ``None``: no answer."""
    if replication is None:
        return {0: describe_own()}
    reports = await ask_others(replication)
    return {**reports, replication.ordinal: describe_own()}

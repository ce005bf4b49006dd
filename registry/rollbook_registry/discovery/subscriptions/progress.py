"""Reports on which clients subscribe to a service and whether they are up to date."""

from __future__ import annotations

import heapq
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from rollbook.model.identifiers import ServiceKey  # msgspec needs this at runtime

if TYPE_CHECKING:
    from collections.abc import Iterable


class SubscriberProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The delivery state of one subscriber to a service.

    Attributes:
        name: The name of the client's pod, service account, user, or program.
        registers: The services in which the client has registered its own instances.
        transport: One of ``session``, ``grpc``, or ``udp``.
        waiting_for: Age of the oldest unacknowledged change in seconds, or 0 if the client is up to date.
    """

    name: str = ""
    ip: str = ""
    registers: list[ServiceKey] = []
    transport: str = "session"
    has_current_list: bool = True
    waiting_for: float = 0.0


class CallerCount(NamedTuple):
    """The number of subscribers that are themselves instances of the given service."""

    service: ServiceKey
    subscribers: int


class ClientSubscription(msgspec.Struct, frozen=True, kw_only=True):
    """A service that a client subscribes to, together with the delivery state."""

    service: ServiceKey
    progress: SubscriberProgress


class SubscriberReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A summary of the subscribers on one replica, of which ``current`` out of ``total`` are up to date.

    ``subscribers`` is a truncated list that starts with the subscribers that are behind. ``callers`` lists
    the services that account for the most subscribers.
    """

    total: int = 0
    current: int = 0
    subscribers: list[SubscriberProgress] = []
    callers: list[CallerCount] = []


def summarize_subscribers(subscribers: Iterable[SubscriberProgress], limit: int) -> SubscriberReport:
    """Summarize the subscribers, listing at most ``limit`` of them individually."""
    found = list(subscribers)
    callers = Counter(service for progress in found for service in progress.registers)
    return SubscriberReport(
        total=len(found),
        current=sum(s.has_current_list for s in found),
        subscribers=heapq.nsmallest(limit, found, key=subscriber_order),
        callers=[CallerCount(service, count) for service, count in callers.most_common(limit)],
    )


def subscriber_order(progress: SubscriberProgress) -> tuple[bool, float, str, str]:
    """Return a sort key that puts the subscribers that are furthest behind first."""
    return (progress.has_current_list, -progress.waiting_for, progress.name, progress.ip)

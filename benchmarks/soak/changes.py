"""The soak test's record of changes, and of the subscribers that have received them."""

import math
from array import array
from collections.abc import Sequence
from typing import Final

from rollbook.model.identifiers import InstanceKey

LOST_AFTER: Final = 15.0
"""Seconds until a change that a subscriber hasn't received counts as lost."""


class _Change:
    __slots__ = ("at", "waiting")

    def __init__(self, at: float, waiting: set[int]) -> None:
        self.at = at
        self.waiting = waiting


class ChangeLog:
    def __init__(self) -> None:
        self._open: dict[str, dict[InstanceKey, _Change]] = {}
        self.latencies = array("d")
        self.changes = 0
        self.lost: list[str] = []

    def changed(self, service: str, key: InstanceKey, followers: set[int], at: float) -> None:
        self.changes += 1
        if followers:
            self._open.setdefault(service, {})[key] = _Change(at, set(followers))

    def is_open(self, service: str, key: InstanceKey) -> bool:
        return key in self._open.get(service, {})

    def record_received(self, subscriber: int, service: str, keys: Sequence[InstanceKey], at: float) -> None:
        changes = self._open.get(service)
        if not changes:
            return
        for key in keys:
            change = changes.get(key)
            if change is None or subscriber not in change.waiting:
                continue
            change.waiting.remove(subscriber)
            self.latencies.append(at - change.at)
            if not change.waiting:
                del changes[key]

    def remove_subscriber(self, subscriber: int, services: Sequence[str]) -> None:
        for service in services:
            changes = self._open.get(service, {})
            for key, change in list(changes.items()):
                change.waiting.discard(subscriber)
                if not change.waiting:
                    del changes[key]

    def mark_overdue_as_lost(self, now: float) -> None:
        for service, changes in self._open.items():
            for key, change in list(changes.items()):
                if now - change.at > LOST_AFTER:
                    self.lost += [f"{service} {key} at {subscriber}" for subscriber in change.waiting]
                    del changes[key]

    @property
    def quiet(self) -> bool:
        return not any(self._open.values())


def percentile(values: Sequence[float], share: float) -> float:
    if not values:
        return 0.0
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]

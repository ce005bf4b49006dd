"""Tracking of terminating and fenced pods, so that late requests cannot bring their instances back.

A pod is fenced once the API server confirms that it is gone. The registry rejects registrations and
heartbeats for pods in either state. A pod only ever moves from terminating to fenced, and it is forgotten
only after 24 hours, so replicas can merge these records in any order.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import xxhash

from rollbook.errors import Problem
from rollbook_registry.naming.model.leases import PodRecord

FENCE_TTL: Final = 24 * 3600.0
"""Seconds to remember a pod. This must exceed the lifetime of any token issued to it."""


class EndedPod(NamedTuple):
    at: float
    ips: tuple[str, ...] = ()


class EndedPods:
    def __init__(self) -> None:
        self._terminating: dict[str, EndedPod] = {}
        self._fenced: dict[str, EndedPod] = {}
        self._last_refused: dict[str, float] = {}
        self.digest = 0

    def mark_pod_terminating(self, uid: str, at: float) -> bool:
        """Mark a pod as terminating, and return whether its state changed."""
        if uid in self._terminating or uid in self._fenced:
            return False
        self._terminating[uid] = EndedPod(at)
        self.digest ^= _pod_digest(uid, "closed")
        return True

    def fence_pod(self, uid: str, at: float, ips: tuple[str, ...] = ()) -> bool:
        if self._terminating.pop(uid, None) is not None:
            self.digest ^= _pod_digest(uid, "closed")
        is_new = uid not in self._fenced
        if is_new:
            self._fenced[uid] = EndedPod(at, ips)
            self.digest ^= _pod_digest(uid, "fenced")
        return is_new

    def check_pod_not_ended(self, uid: str, now: float) -> None:
        if uid in self._fenced:
            self._last_refused[uid] = now
            raise Problem(
                "pod_gone", f"pod {uid} is confirmed gone, so its registrations and heartbeats are rejected"
            )
        if uid in self._terminating:
            raise Problem(
                "pod_terminating", f"pod {uid} is terminating, so its instances have been deregistered"
            )

    def __contains__(self, uid: str) -> bool:
        return uid in self._terminating or uid in self._fenced

    def remove_old_fences(self, now: float) -> None:
        for kept, state in ((self._fenced, "fenced"), (self._terminating, "closed")):
            # Scan all records, because those from snapshots and other replicas are not in chronological
            # order.
            for uid in [u for u, ended in kept.items() if now - ended.at >= FENCE_TTL]:
                del kept[uid]
                self.digest ^= _pod_digest(uid, state)
                self._last_refused.pop(uid, None)

    def iterate_pod_records(self, now: float) -> Iterator[PodRecord]:
        closed, fenced = list(self._terminating.items()), list(self._fenced.items())
        for uid, ended in closed:
            yield PodRecord(uid=uid, age=now - ended.at)
        for uid, ended in fenced:
            yield PodRecord(uid=uid, fenced=True, age=now - ended.at, ips=list(ended.ips))

    def pod_state(self, uid: str) -> str:
        return "fenced" if uid in self._fenced else "closed" if uid in self._terminating else ""

    def fenced_addresses(self, uid: str) -> tuple[str, ...]:
        ended = self._fenced.get(uid)
        return ended.ips if ended is not None else ()

    def active_fenced_pods(self, now: float, within: float) -> Iterator[tuple[str, float]]:
        """Yield the UID and the age of the last rejected request for each recently active fenced pod."""
        for uid, at in self._last_refused.items():
            if now - at <= within:
                yield uid, now - at

    def long_terminating_pods(self, now: float, longer_than: float) -> Iterator[tuple[str, float]]:
        for uid, ended in self._terminating.items():
            if now - ended.at >= longer_than:
                yield uid, now - ended.at

    @property
    def terminating_count(self) -> int:
        return len(self._terminating)

    @property
    def fenced_count(self) -> int:
        return len(self._fenced)


def _pod_digest(uid: str, state: str) -> int:
    return xxhash.xxh64_intdigest(f"{state} {uid}".encode())

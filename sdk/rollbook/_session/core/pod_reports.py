"""Sends the operator's reports about pods to the registry.

The operator reports the health and termination of each pod, and announces when it has registered all pods.
"""

from collections.abc import Iterable, Mapping
from itertools import batched
from typing import Final

from rollbook import protocol
from rollbook._session.core.outbox import (
    Outbox,
    PendingClosePods,
    PendingFencePods,
    PendingRegister,
    PendingSynced,
)

_PODS_PER_STATUS: Final = 500


class PodReports:
    """Sends each report once, and again if its response is lost or the registry restarts."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        # The Boolean for each pod records whether its report has been sent.
        self._terminating_pods: dict[str, bool] = {}
        self._fenced_pods: dict[str, tuple[protocol.GonePod, bool]] = {}
        self.synced_due = False
        self._has_synced = False
        self._health: dict[str, protocol.PodHealth] = {}
        self._changed_health: set[str] = set()

    @property
    def has_pods(self) -> bool:
        return bool(self._terminating_pods or self._fenced_pods)

    def add_terminating(self, uids: Iterable[str]) -> None:
        for uid in uids:
            self._terminating_pods.setdefault(uid, False)

    def add_fenced(self, pods: Iterable[protocol.GonePod]) -> None:
        for pod in pods:
            if pod.uid not in self._fenced_pods:
                self._fenced_pods[pod.uid] = (pod, False)
                self._terminating_pods.pop(pod.uid, None)

    def forget(self, uids: Iterable[str]) -> None:
        """Forget these pods, so that they are not reported again after a registry restart."""
        for uid in uids:
            self._terminating_pods.pop(uid, None)
            self._fenced_pods.pop(uid, None)

    def set_health(self, pods: Mapping[str, protocol.PodHealth | None]) -> None:
        """Update the health of pods by UID. ``None`` means that a pod is gone."""
        for uid, health in pods.items():
            if health == self._health.get(uid):
                continue
            self._changed_health.add(uid)
            if health is None:
                del self._health[uid]
            else:
                self._health[uid] = health

    def on_attached(self) -> None:
        """Resend the health of all pods, because the registry keeps it only for the current connection."""
        self._changed_health = set(self._health)

    def _send_health(self) -> None:
        changed = list(self._changed_health)
        self._changed_health.clear()
        for uids in batched(changed, _PODS_PER_STATUS, strict=False):
            pods = [self._health[uid] for uid in uids if uid in self._health]
            gone = [uid for uid in uids if uid not in self._health]
            self._outbox.frames.append(
                protocol.PodStatus(id=self._outbox.allocate_id(), pods=pods, gone=gone)
            )

    def mark_synced(self) -> None:
        self.synced_due = self._has_synced = True

    def send_changes(self) -> None:
        if self._changed_health:
            self._send_health()
        uids = tuple(uid for uid, is_sent in self._terminating_pods.items() if not is_sent)
        if uids:
            self._terminating_pods.update(dict.fromkeys(uids, True))
            self._outbox.frames.append(
                protocol.Close(id=self._outbox.add_request(PendingClosePods(uids)), uids=list(uids))
            )
        gone = [pod for pod, is_sent in self._fenced_pods.values() if not is_sent]
        if gone:
            for pod in gone:
                self._fenced_pods[pod.uid] = (pod, True)
            self._outbox.frames.append(
                protocol.Fence(
                    id=self._outbox.add_request(PendingFencePods(tuple(p.uid for p in gone))), pods=gone
                )
            )
        if self.synced_due and not any(isinstance(p, PendingRegister) for p in self._outbox.pending.values()):
            # `synced` must follow all registration responses, because a rejected batch has to be resent.
            self.synced_due = False
            self._outbox.frames.append(protocol.Synced(id=self._outbox.add_request(PendingSynced())))

    def on_request_lost(self, request: PendingClosePods | PendingFencePods | PendingSynced) -> None:
        match request:
            case PendingClosePods(uids):
                self._terminating_pods.update({u: False for u in uids if u in self._terminating_pods})
            case PendingFencePods(uids):
                self._fenced_pods.update(
                    {u: (self._fenced_pods[u][0], False) for u in uids if u in self._fenced_pods}
                )
            case PendingSynced():
                self.synced_due = True

    def on_registry_restarted(self) -> None:
        self._terminating_pods = dict.fromkeys(self._terminating_pods, False)
        self._fenced_pods = {uid: (pod, False) for uid, (pod, _) in self._fenced_pods.items()}
        if self._has_synced:
            self.synced_due = True

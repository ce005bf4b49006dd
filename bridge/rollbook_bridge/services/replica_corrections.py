"""Lets a replica that is cut off from one side follow the connected replicas, without I/O.

A replica that cannot read the source keeps its copies for ``--keep-for``, and no other replica can remove
them. The replicas do not talk to each other, but they all see the target's list, and communicate through it:

- If a connected replica finds a copy of an instance that no longer exists, it publishes a *tombstone* for as
  long as that copy is listed. A tombstone is a marked, disabled version of the copy with a weight of 0.
- A stale replica withdraws a copy that has a tombstone, and adopts any other version of its copies.

Only connected replicas publish tombstones, and only stale replicas obey them. If all replicas are cut off,
they therefore keep every instance. In Rollbook, a tombstone also supersedes the copy of a dead replica.

A tombstone must be invisible to callers, because there may be no replica to obey it. When a Nacos node dies,
the other nodes keep its connections' copies for three minutes, and Nacos lists every distinct version of an
address. Subscriptions omit disabled instances, so a stale replica reads the tombstones from the full list.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook_bridge.services.copy_rules import Copies, copy_key, is_copy_from

type _Versions = dict[InstanceKey, list[Instance]]

TOMBSTONE_KEY: Final = "rollbook.stopped"

DISPUTE_DELAY: Final = 1.5
"""Seconds for which replicas may disagree merely because one of them received a push later."""

EXPORT_DISPUTE_DELAY: Final = 4.0
"""The delay on the remote side, where a Nacos cluster takes 1.5 seconds to replicate and push a removal."""


class Corrections:
    """What one replica tells the others, and has learned from them, about one service on one side.

    Args:
        delay: Seconds for which the replicas may disagree before one of them corrects or follows the other.

    Attributes:
        due_at: When to call :meth:`apply` again, even if nothing changes.
    """

    __slots__ = ("_delay", "_disputed", "_learned", "_origin", "_selected", "_tombstones", "due_at")

    def __init__(self, origin: str, *, delay: float) -> None:
        self.due_at: float | None = None
        self._origin, self._delay = origin, delay
        self._disputed: dict[InstanceKey, float] = {}
        self._learned: dict[InstanceKey, Instance | None] = {}  # None withdraws the copy.
        self._selected: tuple[InstanceKey, ...] = ()  # Only the keys are stored, which saves memory.
        self._tombstones: Copies = {}

    def is_due(self, now: float) -> bool:
        return self.due_at is not None and now >= self.due_at

    def confirm(self, sources: Iterable[Instance]) -> None:
        """Forget what was learned about the instances that have now been read from the source itself."""
        if not self._learned:
            return
        for source in sources:
            self._learned.pop(copy_key(source), None)

    def apply(self, selected: Copies, target: Iterable[Instance], *, is_stale: bool, now: float) -> Copies:
        """Return what to publish instead of the copies that this replica has selected."""
        versions: _Versions = {}
        stopped = set()
        for instance in target:
            if not is_copy_from(instance, self._origin):
                continue
            if TOMBSTONE_KEY in instance.metadata:
                stopped.add(copy_key(instance))
            elif instance.enabled:  # A disabled copy receives no traffic, so it needs no correction.
                versions.setdefault(copy_key(instance), []).append(instance)
        if is_stale:
            # This replica cannot tell which instances still exist, so it must not publish tombstones.
            self._tombstones = {}
            self._follow_others(selected, versions, stopped, now)
        else:
            # The selection can still contain instances from before the reconnection, so keep the correction
            # of each selected copy until `confirm` has seen its instance.
            self._learned = {key: copy for key, copy in self._learned.items() if key in selected}
            self._update_tombstones(selected, versions, now)
        self._selected = tuple(selected)
        return self._correct(selected) | self._tombstones

    def _follow_others(
        self, selected: Copies, versions: _Versions, stopped: set[InstanceKey], now: float
    ) -> None:
        # An instance that has moved to the target must not return as a copy when it stops there.
        for key in self._selected:
            if key not in selected:
                self._learned[key] = None
        # Remember each tombstone, because it disappears once the copy has been withdrawn.
        for key in stopped.intersection(selected):
            self._learned[key] = None
        # The target merges identical copies, so a second version means that another replica disagrees.
        copies = self._correct(selected)
        doubled = [key for key in copies if len(versions.get(key, ())) > 1]
        for key in self._await(doubled, now):
            self._learned[key] = _adopt(copies[key], versions[key])

    def _update_tombstones(self, selected: Copies, versions: _Versions, now: float) -> None:
        # A stray is a copy that the target lists but that this up-to-date replica has not selected.
        strays = {key: found[0] for key, found in versions.items() if key not in selected}
        # A tombstone is needed only until its stray has been withdrawn or its instance has returned.
        self._tombstones = {key: tombstone for key, tombstone in self._tombstones.items() if key in strays}
        # Wait before marking a new stray, because its replica may just be slower to receive a push.
        unmarked = [key for key in strays if key not in self._tombstones]
        for key in self._await(unmarked, now):
            self._tombstones[key] = _make_tombstone(strays[key])

    def _correct(self, selected: Copies) -> Copies:
        if not self._learned:
            return selected
        corrected = {key: self._learned.get(key, copy) for key, copy in selected.items()}
        return {key: copy for key, copy in corrected.items() if copy is not None}

    def _await(self, keys: list[InstanceKey], now: float) -> list[InstanceKey]:
        """Track the disputed copies, and return those that have been disputed for long enough."""
        # An ongoing dispute keeps its original deadline. If a dispute ends and recurs, the delay restarts.
        deadlines = {key: self._disputed.get(key, now + self._delay) for key in keys}
        self._disputed = {key: deadline for key, deadline in deadlines.items() if deadline > now}
        self.due_at = min(self._disputed.values(), default=None)
        return [key for key in keys if key not in self._disputed]


def _make_tombstone(stray: Instance) -> Instance:
    metadata = stray.metadata | {TOMBSTONE_KEY: "true"}
    return msgspec.structs.replace(stray, key=copy_key(stray), weight=0.0, enabled=False, metadata=metadata)


def _adopt(copy: Instance, versions: list[Instance]) -> Instance:
    others = [
        i for i in versions if (i.healthy, i.weight, i.metadata) != (copy.healthy, copy.weight, copy.metadata)
    ]
    if len(others) != 1:
        # There is no single version to adopt: either several differ, or an override masks the difference.
        return msgspec.structs.replace(copy, healthy=all(i.healthy for i in versions))
    (other,) = others
    return msgspec.structs.replace(copy, healthy=other.healthy, weight=other.weight, metadata=other.metadata)

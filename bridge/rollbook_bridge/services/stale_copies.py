"""Lets a replica that is cut off from one side follow the connected replicas, without I/O.

A replica that cannot read the source keeps its copies for ``--keep-for``, and no other replica can remove
them. The replicas do not talk to each other, but they all see the target's list, and communicate through it:

- If a connected replica finds a copy of an instance that no longer exists, it publishes a *tombstone* for as
  long as that copy is listed. A tombstone is a marked version of the copy with a weight of 0.
- A stale replica withdraws a copy that has a tombstone, and adopts any other version of its copies.

Only connected replicas publish tombstones, and only stale replicas obey them. If all replicas are cut off,
they therefore keep every instance. In Rollbook, a tombstone also supersedes the copy of a dead replica. An
instance that was only disabled needs no tombstone, because its disabled copy serves the same purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from rollbook_bridge.services.copy_rules import copy_key, is_copy_from

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model import Instance
    from rollbook.model.identifiers import InstanceKey
    from rollbook_bridge.services.copy_rules import Copies

TOMBSTONE_KEY: Final = "rollbook.stopped"

DISPUTE_DELAY: Final = 1.5
"""Seconds for which replicas may disagree merely because one of them received a push later."""

EXPORT_DISPUTE_DELAY: Final = 4.0
"""The delay on a side where tombstones are enabled instances.

This must be well above the 1.5 seconds that a Nacos cluster takes to replicate and push a removal. Otherwise,
an ordinary shutdown could cause a tombstone, which would list the instance again.
"""


class Corrections:
    """What one replica tells the others, and has learned from them, about one service on one side.

    Args:
        origin: The origin of the copies.
        shows_disabled: Whether the target lists disabled instances. Nacos does not, so a tombstone there is
            enabled, and callers that ignore weights treat it like the stale copy that it is listed next to.

    Attributes:
        due_at: When to call :meth:`apply` again, even if nothing changes.
    """

    __slots__ = ("_disputed", "_learned", "_origin", "_selected", "_shows_disabled", "_tombstones", "due_at")

    def __init__(self, origin: str, *, shows_disabled: bool) -> None:
        self.due_at: float | None = None
        self._origin, self._shows_disabled = origin, shows_disabled
        self._disputed: dict[InstanceKey, float] = {}
        self._learned: dict[InstanceKey, Instance | None] = {}
        self._selected: tuple[InstanceKey, ...] = ()  # Only the keys are stored, which saves memory.
        self._tombstones: Copies = {}

    def is_due(self, now: float) -> bool:
        return self.due_at is not None and now >= self.due_at

    def confirm(self, sources: Iterable[Instance]) -> None:
        """Forget what was learned about the instances that have now been read from the source itself."""
        for source in sources if self._learned else ():
            self._learned.pop(copy_key(source), None)

    def apply(self, selected: Copies, target: Iterable[Instance], *, is_stale: bool, now: float) -> Copies:
        """Return what to publish instead of the copies that this replica has selected."""
        versions: dict[InstanceKey, list[Instance]] = {}
        stopped = set()
        for i in target:
            if is_copy_from(i, self._origin):
                if TOMBSTONE_KEY in i.metadata:
                    stopped.add(copy_key(i))
                elif i.enabled:
                    versions.setdefault(copy_key(i), []).append(i)
        previous, self._selected = self._selected, tuple(selected)
        if is_stale:
            self._tombstones = {}
            # An instance that has moved to the target must not return as a copy when it stops there.
            self._learned |= dict.fromkeys(key for key in previous if key not in selected)
            self._learned |= dict.fromkeys(stopped.intersection(selected))
            copies = self._correct(selected)
            doubled = [key for key in copies if len(versions.get(key, ())) > 1]
            self._learned |= {key: _adopt(copies[key], versions[key]) for key in self._await(doubled, now)}
        else:
            self._learned = {key: i for key, i in self._learned.items() if key in selected}
            strays = {key: found[0] for key, found in versions.items() if key not in selected}
            held = {key: i for key, i in self._tombstones.items() if key in strays}
            due = self._await([key for key in strays if key not in held], now)
            self._tombstones = held | {key: self._make_tombstone(strays[key]) for key in due}
        return self._correct(selected) | self._tombstones

    def _correct(self, selected: Copies) -> Copies:
        if not self._learned:
            return selected
        return {key: copy for key, i in selected.items() if (copy := self._learned.get(key, i))}

    def _await(self, keys: list[InstanceKey], now: float) -> list[InstanceKey]:
        """Track the disputed copies, and return those that have been disputed for long enough."""
        delay = DISPUTE_DELAY if self._shows_disabled else EXPORT_DISPUTE_DELAY
        deadlines = {key: self._disputed.get(key, now + delay) for key in keys}
        self._disputed = {key: deadline for key, deadline in deadlines.items() if deadline > now}
        self.due_at = min(self._disputed.values(), default=None)
        return [key for key in keys if key not in self._disputed]

    def _make_tombstone(self, stray: Instance) -> Instance:
        return msgspec.structs.replace(
            stray,
            key=copy_key(stray),
            weight=0.0,
            enabled=not self._shows_disabled,
            metadata=stray.metadata | {TOMBSTONE_KEY: "true"},
        )


def _adopt(copy: Instance, versions: list[Instance]) -> Instance:
    others = [
        i for i in versions if (i.healthy, i.weight, i.metadata) != (copy.healthy, copy.weight, copy.metadata)
    ]
    if len(others) != 1:
        # There is no single version to adopt: either several differ, or an override masks the difference.
        return msgspec.structs.replace(copy, healthy=all(i.healthy for i in versions))
    (other,) = others
    return msgspec.structs.replace(copy, healthy=other.healthy, weight=other.weight, metadata=other.metadata)

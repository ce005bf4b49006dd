"""Stops a write that does not converge, whatever the cause.

A server can alter or ignore a write, and another program can undo it. Each repetition would add a version to
the destination's history and notify its clients, so a replica makes only a few for one state of the source.
"""

import dataclasses
import math
from collections.abc import Hashable
from typing import Final

from rollbook_bridge.configs.core.copy_rules import NOT_CONVERGING
from rollbook_bridge.configs.core.versions_and_steps import Step

MAX_WRITES: Final = 3
STABLE_TIME: Final = 600.0
"""How long both sides must stay in sync before a new difference is considered unrelated to earlier writes."""


@dataclasses.dataclass(slots=True)
class WriteLimit:
    """Counts the writes of one configuration in one direction. It keeps only hashes, never content."""

    _source: int = 0
    _writes: int = 0
    _destination: int = 0
    _has_failed: bool = False
    _in_sync_since: float = math.inf

    def observe(self, source: Hashable, destination: Hashable, now: float, *, is_in_sync: bool) -> None:
        if self._has_failed and hash(destination) != self._destination:
            self._writes += 1  # the write may have succeeded, although its response was lost
        self._destination, self._has_failed = hash(destination), False
        if hash(source) != self._source or now - self._in_sync_since >= STABLE_TIME:
            self._source, self._writes = hash(source), 0
        self._in_sync_since = min(self._in_sync_since, now) if is_in_sync else math.inf

    def check(self, step: Step) -> Step:
        """Return the step, or a skip if the limit has been reached."""
        if self._writes < MAX_WRITES or step.action == "skip":
            return step
        detail = (
            f"the destination still differs after {MAX_WRITES} writes, so the bridge waits for the source to "
            "change; check whether a plugin or another program alters the copy"
        )
        return Step(step.direction, "skip", detail=detail, reason=NOT_CONVERGING)

    def record_write(self) -> None:
        self._writes += 1

    def record_failure(self) -> None:
        """Record a failed write. It counts toward the limit only if the destination changes anyway."""
        self._has_failed = True

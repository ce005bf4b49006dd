"""Delays the writes that could undo the work of another replica.

Replicas do not talk to each other. Each one reads the destination, then the source, and writes on the
condition that the destination is unchanged, so only one of them makes a given write. Two cases need more:

- Nacos serves reads from a cache that is updated after the write, and each node has its own. A replica can
  therefore read an older version than the one that another replica has just copied.
- During a rolling update that reverses the direction, one replica makes configurations read-only while the
  other makes them writable. A replica changes the ownership of what it found at startup, but leaves
  a later change alone for long enough that the old replica has stopped.
"""

import dataclasses
import math
from typing import Final

from rollbook_bridge.configs.core.copy_rules import HANDOVER
from rollbook_bridge.configs.core.versions_and_steps import IMPORT, Step

SETTLE_TIME: Final = 1.0
"""How long a destination that someone else has changed must stay unchanged before it is overwritten."""
MAX_NODE_LAG: Final = 35.0
"""A Nacos node that has missed a change finds it within 30 seconds."""
HANDOVER_TIME: Final = 600.0


@dataclasses.dataclass(slots=True)
class WriteGuard:
    """What one replica has observed about one configuration.

    Attributes:
        can_claim: Whether the configuration is still owned as it was when this replica started.
        contested_since: When this replica noticed that someone else had changed the ownership.
    """

    can_claim: bool = False
    contested_since: float | None = None
    _agreed_md5: str = ""
    _seen_md5: str = ""
    _seen_since: float = -math.inf
    _update_due: float | None = None

    def record_agreement(self, md5: str) -> None:
        """Note that both sides have this content, or that the configuration exists on neither side."""
        self._agreed_md5 = self._seen_md5 = md5
        self._seen_since = -math.inf
        self.can_claim, self.contested_since, self._update_due = False, None, None

    def record_write(self, step: Step) -> None:
        self.record_agreement(step.version.md5 if step.version else "")

    def find_handover_delay(self, step: Step, now: float) -> float:
        if step.reason == HANDOVER and not self.can_claim and self.contested_since is None:
            self.contested_since = now
        return 0.0 if self.contested_since is None else self.contested_since + HANDOVER_TIME - now

    def find_settle_delay(self, step: Step, destination_md5: str, now: float, jitter: float) -> float:
        if step.writes_remote and step.action == "update":
            # Compare-and-set does not cover metadata, so use a random delay to avoid duplicate writes.
            if self._update_due is None:
                self._update_due = now + jitter * SETTLE_TIME
            return self._update_due - now
        if step.action not in {"create", "overwrite", "delete"}:
            return 0.0
        if destination_md5 != self._seen_md5:
            self._seen_md5, self._seen_since = destination_md5, now
        # Only a replica can change an imported copy, so a source that has not changed is probably lagging.
        is_lagging = (
            (step.direction, step.action) == (IMPORT, "overwrite")
            and step.version is not None
            and step.version.md5 == self._agreed_md5
        )
        return self._seen_since + (MAX_NODE_LAG if is_lagging else SETTLE_TIME) - now

"""Describes what a rollout changes in one configuration. This module performs no I/O."""

import enum
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from rollbook.model.configs import compute_md5


class PastVersion(Protocol):
    @property
    def md5(self) -> str: ...
    @property
    def is_fix(self) -> bool: ...


class Precedent(enum.Enum):
    """Whether the new content of a configuration has been served before, according to its history."""

    NONE = "none"
    SERVED = "served"
    ABANDONED = "abandoned"  # It was served, but a rollback or a fix replaced it, so it may be harmful.


class StagedChange(NamedTuple):
    """The new content of a configuration. ``previous`` is empty if the old content is absent or unknown."""

    content: bytes
    previous: bytes
    precedent: Precedent
    syntax_error: str

    def __repr__(self) -> str:
        return "StagedChange()"  # the content may contain passwords

    @property
    def md5(self) -> str:
        return compute_md5(self.content)


def find_precedent(md5: str, history: Sequence[PastVersion]) -> Precedent:
    """Look up content in ``history``, which lists the newest version first."""
    path: dict[str, None] = {}
    for version in reversed(history):
        if version.is_fix and path:
            path.popitem()
        while version.md5 in path:
            path.popitem()
        if version.md5:
            path[version.md5] = None
    if md5 in path:
        return Precedent.SERVED
    return Precedent.ABANDONED if any(version.md5 == md5 for version in history) else Precedent.NONE

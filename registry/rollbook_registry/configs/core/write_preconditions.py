"""Preconditions that reject a write if the content has changed since the client read it."""

from collections.abc import Callable

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.configs.core.catalog import StoredConfig

type Condition = Callable[[StoredConfig | None], None]
"""A precondition. It receives the current version and raises `Problem` to prevent the write."""


def make_blind_conflict(field: str) -> Problem:
    """Report a failed precondition without the current hash, from which short content could be guessed."""
    return Problem(
        "precondition_failed",
        Phrase("the configuration's current content does not have the expected MD5 hash"),
        field=field,
        accepted=Phrase("the MD5 hash of the current content"),
    )


def require_md5(expected: str, *, is_write_only: bool = False) -> Condition:
    """Return a condition that requires the content to have this MD5 hash, or to be absent if it is empty."""

    def check(current: StoredConfig | None) -> None:
        found = current.record.md5 if current is not None else ""
        if found != expected:
            if found and is_write_only:
                raise make_blind_conflict("md5")
            raise Problem(
                "precondition_failed",
                Phrase(
                    "the configuration has changed since it was read: its MD5 hash is now %(md5)s", md5=found
                )
                if found
                else Phrase("the configuration has changed since it was read: it does not exist"),
                field="md5",
                accepted=found or "omitted, to create the configuration",
            )

    return check

"""ETags of durable records, and the preconditions that keep concurrent writers from undoing each other.

An ETag is a hash of the record's content, so it is not stored and all replicas agree on it. A precondition
is only reliable if it is checked inside `RecordService.update_record`, which commits only if the record that
was checked is still in the store. Configurations have their own preconditions, which use MD5 hashes.
"""

import hashlib
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem
from rollbook.phrases import Phrase, gettext_noop

IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"


def compute_etag(record: msgspec.Struct) -> str:
    """Return a record's ETag, including the quotes."""
    if getattr(record, "made_by", ""):
        # Some readers are not allowed to see the author, and could confirm a guess with the hash.
        record = msgspec.structs.replace(record, made_by="")
    return f'"{hashlib.sha256(msgspec.json.encode(record)).hexdigest()[:32]}"'


class Precondition(NamedTuple):
    """The state that a record must be in for a write to succeed.

    Attributes:
        if_match: The acceptable ETags, separated by commas, or ``*`` for any existing record.
        must_be_new: Whether the record must not exist.
    """

    if_match: str | None = None
    must_be_new: bool = False

    @classmethod
    def from_headers(cls, headers: Mapping[str, str]) -> Precondition:
        return cls(headers.get(IF_MATCH), headers.get(IF_NONE_MATCH) == "*")

    def matches(self, record: msgspec.Struct | None) -> bool:
        """Return whether ``If-Match`` is present and matches ``record``."""
        if self.if_match is None or record is None:
            return False
        # Proxies that compress responses add the prefix W/.
        expected = {etag.strip().removeprefix("W/") for etag in self.if_match.split(",")}
        return not expected.isdisjoint({"*", compute_etag(record)})

    def check(self, current: msgspec.Struct | None, noun: str = gettext_noop("record")) -> None:
        """Raise 412 ``precondition_failed`` unless the current record satisfies the precondition."""
        if self.if_match is not None and not self.matches(current):
            found = "" if current is None else compute_etag(current)
            raise Problem(
                "precondition_failed",
                Phrase("the %(noun)s has changed since it was read", noun=Phrase(noun))
                if found
                else Phrase("the %(noun)s does not exist", noun=Phrase(noun)),
                field=IF_MATCH,
                accepted=found or f"omitted, to create the {noun}",
            )
        if self.must_be_new and current is not None:
            raise Problem(
                "precondition_failed",
                Phrase("the %(noun)s already exists", noun=Phrase(noun)),
                field=IF_NONE_MATCH,
            )


UNCONDITIONAL: Final = Precondition()

"""Replaces a string in a configuration, and checks that applications will read the new string as intended."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from rollbook.model.config_content_validation import check_config_content
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase
from rollbook_common.configs.keys.comparison import Comparison, UnparsableError
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES
from rollbook_common.configs.syntax import check_syntax


class Replacement(NamedTuple):
    """A case-sensitive replacement of every occurrence of a string."""

    old: str
    new: str

    def __repr__(self) -> str:
        return "Replacement()"  # the strings are often passwords

    def apply(self, content: bytes) -> bytes:
        """Return the new content. Raises a `Problem` if it would be empty or too large."""
        old, new = self.old.encode(), self.new.encode()
        # Stop as soon as the result is too large, because it could otherwise take gigabytes.
        count = MAX_CONFIG_BYTES // max(1, len(new) - len(old)) + 1
        return check_config_content(content.replace(old, new, count), "the new content")

    def find_warning(self, before: bytes, after: bytes, config_type: str) -> Phrase | None:
        """Warn if the new string breaks the syntax or needs escaping, as " #" does in a YAML value."""
        findings = check_syntax(after.decode(), config_type)
        if len(findings) > len(check_syntax(before.decode(), config_type)):
            return Phrase("the new content has a syntax error (%(finding)s)", finding=str(findings[-1]))
        if config_type not in KEYED_TYPES:
            return None
        with contextlib.suppress(UnparsableError):
            comparison = Comparison(KeyedContent(after, config_type), KeyedContent(before, config_type))
            for pair in comparison.differences:
                new, old = (key.scalar if key else None for key in (pair.source, pair.target))
                if old is None or self.old not in old.value:
                    continue
                if pair.source is None:
                    if self.old in str(pair.part):
                        return Phrase(
                            "the name of the key %(key)s would change too", key=comparison.show(pair).name
                        )
                    continue
                intended = old.value.replace(self.old, self.new)
                if new is None or new.value != intended or (new.is_typed and not old.is_typed):
                    return Phrase(
                        "the new value of %(key)s would not be read as written; it needs quotes or escapes",
                        key=comparison.show(pair).name,
                    )
        return None

"""Replaces a string in a configuration, and checks that applications will read the new string as intended."""

import re
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase
from rollbook_common.configs.escapes import find_escaped
from rollbook_common.configs.keys.model import KeyedContent, extend_name
from rollbook_common.configs.keys.overrides import find_spelling_conflict, list_override_warnings
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES, LIST, Node
from rollbook_common.configs.keys.text_edits import GARBLED_IN_PROPERTIES, NON_ASCII
from rollbook_common.configs.syntax import check_syntax, find_publish_warnings

# A dot between digits is part of the number, as in 0.5 or 10.0.0.1.
_STARTS_IN_NUMBER: Final = re.compile(rb"(?<=\d)\d|(?<=\d\.)\d")
_ENDS_IN_NUMBER: Final = re.compile(rb"(?<=\d)\.?\d")
_BETWEEN_DIGITS: Final = re.compile(rb"(?<=\d)\d")
_LIKELY_KEY: Final = re.compile(rb"^[ \t\[]*+([\w.-]++)[ \t]*+(?::\s|=|\])", re.MULTILINE)
_PLACEHOLDER: Final = re.compile(r"\$\{([\w.-]+)")
# Hyphens and dots join the words of a name, as in order-db.shop.svc.
_STARTS_IN_WORD: Final = re.compile(rb"(?<=\w)\w|(?<=\w[.-])\w")
_ENDS_IN_WORD: Final = re.compile(rb"(?<=\w)[.-]?\w")


class Replacement(NamedTuple):
    """A case-sensitive replacement of every occurrence of a string."""

    old: str
    new: str

    def __repr__(self) -> str:
        return "Replacement()"  # the strings are often passwords

    def apply(self, content: bytes) -> bytes:
        """Return the new content. Raises a `Problem` if it would be incomplete, empty or too large."""
        old, new = self.old.encode(), self.new.encode()
        if escaped := find_escaped(content, old):
            line = content.count(b"\n", 0, escaped[0]) + 1
            reason = Phrase("line %(line)s contains the string in an escaped form; edit it first", line=line)
            raise Problem("bad_value", reason)
        # Stop as soon as the result is too large, because it could otherwise take gigabytes.
        count = MAX_CONFIG_BYTES // max(1, len(new) - len(old)) + 1
        return check_config_content(content.replace(old, new, count), "the new content")

    def occurs_in(self, content: bytes) -> bool:
        return self.old.encode() in content or bool(find_escaped(content, self.old.encode()))

    def find_warning(self, before: bytes, after: bytes, config_type: str) -> Phrase | None:
        """Return a warning if the new content should be published only with the user's confirmation."""
        misreading = self._find_misreading(before, after, config_type)
        misreading = misreading or find_spelling_conflict(before, after, config_type)
        # A prefix of an address, such as 192.168.1, can end before a dot.
        at_end = _BETWEEN_DIGITS if self.old.count(".") > 1 else _ENDS_IN_NUMBER
        line = self._find_line(before, _STARTS_IN_NUMBER, at_end)
        if not line:
            return misreading
        number = Phrase("the match on line %(line)s begins or ends inside a number", line=line)
        return Phrase("%(first)s, and %(second)s", first=misreading, second=number) if misreading else number

    def list_notices(self, before: bytes, after: bytes, config_type: str) -> list[Phrase]:
        """Point out a match inside a word, and any side effects. These do not prevent publishing."""
        line = self._find_line(before, _STARTS_IN_WORD, _ENDS_IN_WORD)
        in_word = Phrase("the match on line %(line)s begins or ends inside a word or a name", line=line)
        notices = [in_word] if line else []
        old, new = (find_publish_warnings("", each.decode(), config_type) for each in (before, after))
        known = {finding.line for finding in old}
        if len(new) > len(old):
            notices += [Phrase("%(finding)s", finding=str(each)) for each in new if each.line not in known]
        return notices + list_override_warnings(before, after, config_type)

    def _find_line(self, content: bytes, at_start: re.Pattern[bytes], at_end: re.Pattern[bytes]) -> int:
        """Return the line of the first occurrence that matches ``at_start`` or ``at_end``, or 0."""
        for found in re.finditer(re.escape(self.old.encode()), content):
            if at_start.match(content, found.start()) or at_end.match(content, found.end()):
                return content.count(b"\n", 0, found.start()) + 1
        return 0

    def _find_misreading(self, before: bytes, after: bytes, config_type: str) -> Phrase | None:
        """Warn if the new string breaks the syntax, renames a key, or needs escaping, like " #" in YAML."""
        findings = check_syntax(after.decode(), config_type)
        if len(findings) > len(check_syntax(before.decode(), config_type)):
            return Phrase("the new content has a syntax error (%(finding)s)", finding=str(findings[-1]))
        side = KeyedContent(before, config_type) if config_type in KEYED_TYPES else None
        has_unread_keys = config_type == "toml" or (side is not None and side.error)
        if has_unread_keys and any(self.old.encode() in key for key in _LIKELY_KEY.findall(before)):
            return Phrase("the name of a key would change too")
        if side is None:
            return None
        documents = zip(side.documents, KeyedContent(after, config_type).documents, strict=False)
        return next(filter(None, (self._check_children(side, old, new, "") for old, new in documents)), None)

    def _check_children(self, side: KeyedContent, before: Node, after: Node, parent: str) -> Phrase | None:
        # Entries correspond by position, unless the replacement has added or removed keys.
        by_position = before.kind == LIST or len(before.children) == len(after.children)
        counterparts = {n if by_position else node.key: node for n, node in enumerate(after.children)}
        for index, old in enumerate(before.children):
            new = counterparts.get(index if by_position else old.key)
            name = extend_name(
                parent, index if before.kind == LIST else side.mask(old.key_start, old.key_end)
            )
            # A user who spells out a whole entry, such as "debug: true", means to change its key.
            is_spelled_out = side.text[old.key_start : old.end] in self.old
            if old.key and (new is None or new.key != old.key) and not is_spelled_out:
                return Phrase("the name of the key %(key)s would change too", key=name)
            if any(self.old in key and self.old != key for key in _PLACEHOLDER.findall(old.value)):
                return Phrase("a placeholder in %(key)s would refer to a different key", key=name)
            if self.old in old.value and (new is None or not self._is_read_as_written(old, new, side)):
                return Phrase(
                    "the new value of %(key)s would not be read as written; it needs quotes or escapes",
                    key=name,
                )
            if new is not None and (warning := self._check_children(side, old, new, name)):
                return warning
        return None

    def _is_read_as_written(self, old: Node, new: Node, side: KeyedContent) -> bool:
        if side.type == "properties":
            # A file that already uses escapes is probably read as Latin-1.
            garbled = NON_ASCII if side.uses_unicode_escapes else GARBLED_IN_PROPERTIES
            if garbled.search(self.new):
                return False
        return new.value == old.value.replace(self.old, self.new) and (old.is_typed or not new.is_typed)

"""Finds the lines of a configuration that contain a string or define a dotted key."""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Final

from rollbook.parsers.findings import ContentError, normalize_content
from rollbook_common.api.config_search import MatchingLine
from rollbook_common.configs.keys import KEYED_TYPES, iter_keys, relax_name
from rollbook_registry.configs.core.secret_masking import find_secrets, mask_spans

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_registry.configs.core.secret_masking import Span

_CONTEXT_BYTES: Final = 80
_PARSERS: Final = {name: name for name in KEYED_TYPES} | {"text": "yaml"}
"""A data ID often has no extension, and then only the application knows that the content is YAML."""


class SearchTerm:
    """A string to search for, ignoring the case of ASCII letters. If it contains a dot, it can be a key."""

    def __init__(self, text: str) -> None:
        self._text = text.encode().lower()
        self._key = relax_name(text) if "." in text.strip(".") else ""
        self._key_parts = {part.encode() for part in self._key.split(".")}

    def may_match(self, content: bytes, config_type: str) -> bool:
        """Rule out most content without parsing it."""
        lowercase = content.lower()
        return self._text in lowercase or self._may_define_key(lowercase, config_type)

    def _may_define_key(self, lowercase: bytes, config_type: str) -> bool:
        if not self._key or config_type not in _PARSERS:
            return False
        relaxed = lowercase.translate(None, b"-_")
        return all(part in relaxed for part in self._key_parts)

    def find_lines(self, content: bytes, config_type: str, limit: int) -> list[MatchingLine]:
        """Return the first match in each of up to ``limit`` lines.

        The real content is searched, so a secret can be found, but it is masked in the result.

        Raises:
            ContentError: nothing matches before a syntax error, which may hide the key.
        """
        text = normalize_content(content.decode(), "text")
        content = text.encode()
        lowercase = content.lower()
        found: dict[int, Span] = {}
        searches = [self._find_text(lowercase)]
        if self._may_define_key(lowercase, config_type):
            searches.append(self._find_key(text, config_type))
        try:
            for search in searches:
                for start, end in itertools.islice(search, limit):
                    found.setdefault(content.count(b"\n", 0, start) + 1, (start, end))
        except ContentError:
            if not found and config_type in KEYED_TYPES:
                raise
        secrets = list(find_secrets(content, config_type)) if found else []
        return [_make_excerpt(content, line, found[line], secrets) for line in sorted(found)[:limit]]

    def _find_text(self, lowercase: bytes) -> Iterator[Span]:
        position = 0
        while (start := lowercase.find(self._text, position)) >= 0:
            yield start, start + len(self._text)
            position = lowercase.find(b"\n", start) + 1 or len(lowercase)

    def _find_key(self, text: str, config_type: str) -> Iterator[Span]:
        for key in iter_keys(text, _PARSERS[config_type]):
            # If a parent matches, it is reported instead of all the keys that it contains.
            if self._key in relax_name(key.name) and self._key not in relax_name(key.parent):
                yield len(text[: key.start].encode()), len(text[: key.end].encode())


def _make_excerpt(content: bytes, line: int, match: Span, secrets: list[Span]) -> MatchingLine:
    start, end = match
    for secret_start, secret_end in secrets:
        if secret_start < match[1] and match[0] < secret_end:
            start, end = min(start, secret_start), max(end, secret_end)

    def show(first: int, last: int) -> str:
        inside = [(max(a, first) - first, min(b, last) - first) for a, b in secrets if a < last and first < b]
        return mask_spans(content[first:last], inside).decode(errors="ignore")

    return MatchingLine(
        line=line,
        before=show(max(0, start - _CONTEXT_BYTES), start).rpartition("\n")[2].lstrip(),
        match=show(start, end).partition("\n")[0],
        after=show(end, end + _CONTEXT_BYTES).partition("\n")[0].rstrip(),
    )

"""Finds the lines of a configuration that contain a string or define a key."""

import itertools
import re
from collections.abc import Container, Iterator
from typing import Final

from rollbook_common.api.config_search import MatchingLine
from rollbook_common.configs.escapes import find_escaped
from rollbook_common.configs.keys.model import relax_name
from rollbook_common.configs.secret_masking import Span, find_secrets, mask_spans
from rollbook_registry.configs.core.key_index import PARSERS, KeyIndex, unpack_index

_CONTEXT_BYTES: Final = 80
_PASTED_KEY: Final = re.compile(
    r"""(?:@Value\()?["']?(?:\$\{(?P<placeholder>[^:}]+).*|(?:--|-D|\$|export )?(?P<name>[^\s=:"']+)["']?"""
    r"(?P<value>\s*(?:=|:\s|:$).*)?)"
)
"""Matches a key on its own, as a placeholder, as a command-line option, or together with a value."""
_PLACEHOLDER: Final = re.compile(rb"\$\{([^$:}\\]++)[:}\\]")
_ITEM_LABEL: Final = re.compile(r"\[(?:id|name)=[^\]]*\]")
_COMPOUND_NAME: Final = re.compile(r"\w[._-]\w|[a-z][A-Z]")
_VARIABLE_INDEX: Final = re.compile(r"_\d+(?=_|$)")


class SearchTerm:
    """A string to search for, ignoring the case of ASCII letters. It can also be a key in any common form."""

    def __init__(self, text: str) -> None:
        self._text = text.encode().lower()
        pasted = _PASTED_KEY.fullmatch(_ITEM_LABEL.sub("", text.strip()))
        name = (pasted["placeholder"] or pasted["name"]).strip(".") if pasted else ""
        if pasted and pasted["value"] and not _COMPOUND_NAME.search(name):
            # The term is a one-word key with a value, such as "port: 80". A search for that key would find
            # every port, so search only for the literal string.
            name = ""
        # In an environment variable, an underscore can stand for a dot, a hyphen, or a bracket.
        self._is_variable = "_" in name and "." not in name
        parts = _VARIABLE_INDEX.sub("", name).split("_") if self._is_variable else name.split(".")
        self._key = relax_name(("" if self._is_variable else ".").join(parts))
        self._key_parts = {relax_name(part).encode() for part in parts}

    def needs_index(self, content: bytes, config_type: str) -> bool:
        """Return whether the content may define the key. This rules out most content without parsing it."""
        if not self._key or config_type not in PARSERS:
            return False
        lowercase = content.lower()
        relaxed = lowercase.translate(None, b"-_")
        if len(self._key_parts) == 1:
            # The plain string search already finds a one-word key such as `maxActive`. The index is needed
            # only if the content also contains another spelling, such as `max-active`.
            return relaxed.count(next(iter(self._key_parts))) > lowercase.count(self._text)
        return all(part in relaxed for part in self._key_parts)

    def occurs_in(self, content: bytes) -> bool:
        return self._text in content.lower() or bool(find_escaped(content, self._text, ignore_case=True))

    def find_lines(
        self, content: bytes, config_type: str, packed_index: bytes | None, limit: int
    ) -> tuple[list[MatchingLine], bool]:
        """Return the first match in each of up to ``limit`` lines, and whether all keys could be searched.

        The real content is searched, so a secret can be found, but it is masked in the result.
        """
        content = content.removeprefix(b"\xef\xbb\xbf").replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        index = unpack_index(packed_index) if packed_index is not None else None
        found: dict[int, Span] = {}
        keys = self._find_key(content, index) if index else ()
        escaped = find_escaped(content, self._text, ignore_case=True)
        for search in (self._find_text(content.lower()), keys, [escaped] if escaped else ()):
            for start, end in itertools.islice(search, limit):
                found.setdefault(content.count(b"\n", 0, start) + 1, (start, end))
        secrets = index.secrets if index else list(find_secrets(content, config_type)) if found else []
        lines = [_make_excerpt(content, line, found[line], secrets) for line in sorted(found)[:limit]]
        return lines, index is None or index.is_complete

    def _find_text(self, lowercase: bytes) -> Iterator[Span]:
        position = 0
        while (start := lowercase.find(self._text, position)) >= 0:
            yield start, start + len(self._text)
            position = lowercase.find(b"\n", start) + 1 or len(lowercase)

    def _find_key(self, content: bytes, index: KeyIndex) -> Iterator[Span]:
        ignored = "." if self._is_variable else ""
        names = index.names.split("\n")
        searched = index.names.replace(".", "").split("\n") if ignored else names
        for number in [number for number, name in enumerate(searched) if self._key in name]:
            parent_length, start, end = (column[number] for column in index.places)
            # If a parent matches, it is reported instead of all the keys that it contains.
            if self._key not in names[number][:parent_length].replace(ignored, ""):
                text = content.decode()
                if text[start] in "\"'":
                    start, end = start + 1, end - 1
                yield len(text[:start].encode()), len(text[:end].encode())


def find_placeholders(content: bytes, keys: Container[bytes]) -> list[MatchingLine]:
    """Return one line for each of the lowercase keys that a placeholder refers to. It shows only the key."""
    offsets = {
        found[1]: found.start() for found in _PLACEHOLDER.finditer(content.lower()) if found[1] in keys
    }
    return [
        MatchingLine(line=content.count(b"\n", 0, offset) + 1, before="", match=key.decode(), after="")
        for key, offset in offsets.items()
    ]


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

"""Prepares YAML for PyYAML by rejecting input that would be slow to scan, and by renaming anchors."""

from __future__ import annotations

import contextlib
import itertools
import re
import string
from typing import TYPE_CHECKING, Any, Final

import yaml

from rollbook.parsers.findings import FALSE_SPACES, MAX_DEPTH, make_limit_error, make_syntax_error

if TYPE_CHECKING:
    from collections.abc import Iterator

SAFE_LOADER: Final[Any] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
LINE_BREAKS: Final = "\n\x85\u2028\u2029"

MAX_TAG_DIRECTIVES: Final = 100
MAX_TAG_DIRECTIVE_LENGTH: Final = 1000
"""libyaml compares every ``%TAG`` directive with all earlier ones, and copies its prefix into every tag."""
MAX_WHITESPACE: Final = 10_000
"""After every word of a scalar, libyaml clears a buffer that is as large as the scalar's longest gap."""

_BLANKS: Final = f" \t{LINE_BREAKS}"
_TAG_DIRECTIVE: Final = re.compile(rf"%TAG(?<![^{LINE_BREAKS}\ufeff]%TAG)[ \t].*")
_LONG_GAP: Final = re.compile(rf"[{_BLANKS}](?<![{_BLANKS}]{{2}})[{_BLANKS}]{{{MAX_WHITESPACE},}}+(?!\Z)")
_POSSIBLE_ANCHOR: Final = re.compile(rf"""[&*](?<![^\s\[{{,:?].)[^\s{FALSE_SPACES}\[\]{{}},:"'\\]+""")
_NAME_CHARACTERS: Final = string.ascii_letters + string.digits + "_-"
_DEPTH_CHANGES: Final[dict[type, int]] = {
    yaml.FlowSequenceStartToken: 1,
    yaml.FlowMappingStartToken: 1,
    yaml.FlowSequenceEndToken: -1,
    yaml.FlowMappingEndToken: -1,
}


def prepare_source(text: str) -> str:
    """Return equivalent YAML for PyYAML to read, in which every character keeps its position.

    Raises:
        ContentError: the text contains a forbidden character or exceeds a limit.
    """
    if (found := yaml.reader.Reader.NON_PRINTABLE.search(text)) is not None:
        reason = f"the control character U+{ord(found[0]):04X} is not allowed"
        raise make_syntax_error(text, found.start(), "YAML", reason)
    if text.startswith("\ufeff"):
        # libyaml would skip a second byte order mark without counting it, which shifts every position.
        raise make_syntax_error(text, 0, "YAML")
    for count, directive in enumerate(_TAG_DIRECTIVE.finditer(text), 1):
        if count > MAX_TAG_DIRECTIVES or len(directive[0]) > MAX_TAG_DIRECTIVE_LENGTH:
            excess = (
                f"the %TAG directives are too large (the limit is {MAX_TAG_DIRECTIVES} directives of "
                f"{MAX_TAG_DIRECTIVE_LENGTH:,} characters each)"
            )
            raise make_limit_error(text, directive.start(), excess)
    if (found := _LONG_GAP.search(text)) is not None:
        excess = f"too much consecutive whitespace (the limit is {MAX_WHITESPACE:,} characters)"
        raise make_limit_error(text, found.start(), excess)
    return _rename_anchors(text) if "&" in text and _POSSIBLE_ANCHOR.search(text) else text


def scan_tokens(source: str) -> Iterator[tuple[Any, bool]]:
    """Yield each token and whether it is inside brackets. Stop at an error, which the parser will report."""
    depth = 0
    with contextlib.suppress(yaml.YAMLError, ValueError, OverflowError):
        for token in yaml.scan(source, Loader=SAFE_LOADER):
            depth += _DEPTH_CHANGES.get(type(token), 0)
            if not 0 <= depth <= MAX_DEPTH:
                return
            yield token, depth > 0


def _rename_anchors(text: str) -> str:
    """Give every anchor a unique ASCII name of the same length.

    YAML allows almost any character in a name and lets a name be reused, but PyYAML allows neither.
    """
    # Only the scanner can tell anchors from similar text in scalars, so it reads a copy with both masked.
    masked = _POSSIBLE_ANCHOR.sub(lambda found: found[0][0].ljust(len(found[0]), "_"), text)
    names: dict[str, str] = {}
    unused_by_length: dict[int, Iterator[tuple[str, ...]]] = {}
    pieces: list[str] = []
    copied = end = 0
    for token, _ in scan_tokens(masked):
        start, end = token.start_mark.index + 1, token.end_mark.index
        if isinstance(token, yaml.DocumentStartToken):
            names, unused_by_length = {}, {}
        elif isinstance(token, yaml.AnchorToken | yaml.AliasToken):
            name = text[start:end]
            if isinstance(token, yaml.AnchorToken) or name not in names:
                if len(name) not in unused_by_length:
                    unused_by_length[len(name)] = itertools.product(_NAME_CHARACTERS, repeat=len(name))
                names[name] = "".join(next(unused_by_length[len(name)], ""))
            if not names[name]:
                limit = len(_NAME_CHARACTERS) ** len(name)
                excess = f"too many anchors have a name this short (the limit is {limit:,})"
                raise make_limit_error(text, start, excess)
            pieces += text[copied:start], names[name]
            copied = end
    # Any text that was not scanned stays masked, so that the parser stops at the same error as the scanner.
    return "".join([*pieces, text[copied:end], masked[end:]])

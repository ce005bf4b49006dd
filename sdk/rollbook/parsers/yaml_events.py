"""Reads YAML as a stream of PyYAML's events, after rejecting the input that would be slow to scan."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any, Final

import yaml

from rollbook.parsers.findings import (
    FALSE_SPACES,
    MAX_DEPTH,
    ContentError,
    make_depth_error,
    make_limit_error,
    make_syntax_error,
)

SAFE_LOADER: Final[Any] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
LINE_BREAKS: Final = "\n\x85\u2028\u2029"

MAX_WHITESPACE: Final = 10_000
"""Maximum run of whitespace. After every word of a scalar, libyaml clears a buffer as large as that run."""
MAX_TAG_DIRECTIVES_LENGTH: Final = 1000
"""libyaml compares every ``%TAG`` directive with all earlier ones, and copies its prefix into every tag."""

_BLANKS: Final = f" \t\r{LINE_BREAKS}"
LONG_GAP: Final = re.compile(rf"[{_BLANKS}](?<![{_BLANKS}]{{2}})[{_BLANKS}]{{{MAX_WHITESPACE},}}+(?!\Z)")
_TAG_DIRECTIVE: Final = re.compile(rf"%TAG(?<![^\r{LINE_BREAKS}\ufeff]%TAG)[ \t].*")
_POSSIBLE_ANCHOR: Final = re.compile(rf"""[&*](?<![^\s\[{{,:?].)[^\s{FALSE_SPACES}\[\]{{}},:"'\\]+""")

_REASONS: Final = (
    ("mapping values are not allowed", "unexpected colon; check the indentation, or quote the value"),
    ("(sequence entries|mapping keys) are not allowed", "a list or mapping must start on a new line"),
    ("simple key", "expected a key that is followed by a colon and a space"),
    (
        "quoted scalar.*(escape|hexdecimal)",
        "invalid escape sequence; double the backslash, or use single quotes",
    ),
    ("quoted scalar", "the quotation mark is never closed"),
    ("flow sequence", "expected a comma or a closing ]"),
    ("flow mapping", "expected a comma or a closing }"),
    ("flow node", "expected a value or a closing bracket"),
    ("block mapping", "expected a key; check the indentation and the quotation marks"),
    ("block collection", "expected a list item; check the indentation and the quotation marks"),
    ("block scalar", "a block that starts with | or > has an invalid header or indentation"),
    ("cannot start any token", "a value that starts with this character must be quoted"),
    ("an alias|an anchor", "invalid alias or anchor; quote a value that starts with * or &"),
    ("directive", "invalid directive; quote a value that starts with %"),
    (r"\btag\b", "invalid tag; quote a value that starts with !"),
    ("block node", "a value that starts with this character must be quoted"),
    ("tab character", "tabs cannot be used for indentation"),
    ("document start", "unexpected content after the end of the document; check the indentation"),
)
"""A pattern for the messages of both libyaml and PyYAML's own parser, and the reason to report instead."""
_UNKNOWN_REASON: Final = "unexpected content"


def prepare_source(text: str) -> str:
    """Return the YAML for PyYAML to read, in which every character keeps its position.

    Raises:
        ContentError: the text contains a forbidden character or exceeds a limit.
    """
    if (found := yaml.reader.Reader.NON_PRINTABLE.search(text)) is not None:
        reason = f"the control character U+{ord(found[0]):04X} is not allowed"
        raise make_syntax_error(text, found.start(), "YAML", reason)
    if text.startswith("\ufeff"):
        # libyaml would skip a second byte order mark without counting it, which shifts every position.
        raise make_syntax_error(text, 0, "YAML")
    check_tag_directives(text)
    if (found := LONG_GAP.search(text)) is not None:
        excess = f"too much consecutive whitespace (the limit is {MAX_WHITESPACE:,} characters)"
        raise make_limit_error(text, found.start(), excess)
    return _mask_anchors(text) if "&" in text else text


def check_tag_directives(text: str) -> None:
    """Raise `ContentError` if the ``%TAG`` directives exceed their limit."""
    if sum(map(len, _TAG_DIRECTIVE.findall(text))) > MAX_TAG_DIRECTIVES_LENGTH:
        excess = f"the %TAG directives are too long (the limit is {MAX_TAG_DIRECTIVES_LENGTH:,} characters)"
        raise make_limit_error(text, text.index("%TAG"), excess)


def _mask_anchors(text: str) -> str:
    """Put underscores in place of the characters that YAML allows in an anchor's name but PyYAML does not."""
    masked = _POSSIBLE_ANCHOR.sub(lambda found: re.sub(r"(?a)(?!\A)[^\w-]", "_", found[0]), text)
    if masked == text:
        return text
    # Only the scanner can tell anchors from similar text in scalars, which must be restored. Text after a
    # syntax error stays masked, so that the parser stops at the same error as the scanner.
    source = list(masked)
    for token, _ in scan_tokens(masked):
        if isinstance(token, yaml.ScalarToken) and token.start_mark and token.end_mark:
            span = slice(token.start_mark.index, token.end_mark.index)
            source[span] = text[span]
    return "".join(source)


def scan_tokens(source: str) -> Iterator[tuple[Any, bool]]:
    """Yield each token and whether it is inside brackets. Stop at an error, which the parser will report."""
    depth = 0
    with contextlib.suppress(yaml.YAMLError, ValueError, OverflowError):
        for token in yaml.scan(source, Loader=SAFE_LOADER):
            depth += isinstance(token, (yaml.FlowSequenceStartToken, yaml.FlowMappingStartToken))
            depth -= isinstance(token, (yaml.FlowSequenceEndToken, yaml.FlowMappingEndToken))
            if not 0 <= depth <= MAX_DEPTH:
                return
            yield token, depth > 0


def read_events(text: str, source: str) -> Iterator[Any]:
    """Yield the events of ``source``, which is the result of ``prepare_source(text)``.

    Raises:
        ContentError: the syntax is invalid or the nesting is too deep.
    """
    depth = 0
    anchors: set[str] = set()
    try:
        for event in yaml.parse(source, Loader=SAFE_LOADER):
            if isinstance(event, yaml.CollectionEndEvent):
                depth -= 1
            elif not isinstance(event, yaml.NodeEvent):
                anchors.clear()
            elif event.anchor:
                # Restore the name, which may have been masked.
                is_alias = isinstance(event, yaml.AliasEvent)
                start = source.index(("*" if is_alias else "&") + event.anchor, get_offset(event)) + 1
                event.anchor = text[start : start + len(event.anchor)]
                if is_alias and event.anchor not in anchors:
                    raise make_yaml_error(text, event, "the alias does not refer to an earlier anchor")
                anchors.add(event.anchor)
            depth += isinstance(event, yaml.CollectionStartEvent)
            if depth > MAX_DEPTH:
                raise make_depth_error(text, get_offset(event))
            yield event
    except yaml.MarkedYAMLError as error:
        raise _convert_error(text, error) from None
    except UnicodeDecodeError:
        raise make_syntax_error(text, max(0, text.find("%")), "YAML", "a tag has an invalid escape") from None


def _convert_error(text: str, error: yaml.MarkedYAMLError) -> ContentError:
    # The parser's own message is not used, because it can quote the content.
    offset = error.problem_mark.index if error.problem_mark is not None else 0
    if "nesting depth" in (error.problem or ""):
        # Newer versions of libyaml have their own limit, which they can reach before they emit any event.
        return make_depth_error(text, offset)
    if error.context_mark is not None and (offset >= len(text) or "simple key" in (error.context or "")):
        # Point to the unclosed bracket or the key without a colon, not to where the parser gave up.
        offset = error.context_mark.index
    if text.startswith("\t", offset):
        return make_syntax_error(text, offset, "YAML", "tabs cannot be used for indentation")
    message = f"{error.context}: {error.problem}"
    reason = next((reason for clue, reason in _REASONS if re.search(clue, message)), _UNKNOWN_REASON)
    return make_syntax_error(text, offset, "YAML", reason)


def get_offset(item: Any) -> int:
    """Return the position of a token, an event or a node."""
    return int(item.start_mark.index)


def make_yaml_error(text: str, item: Any, reason: str) -> ContentError:
    return make_syntax_error(text, get_offset(item), "YAML", reason)

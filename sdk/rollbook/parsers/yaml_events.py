"""Reads YAML as a stream of parser events, within limits that keep the cost proportional to the input.

Both the syntax check and the SDK work from events. PyYAML's loader would first build a graph of nodes, which
takes several hundred times the size of the input and rejects valid documents, such as those with custom tags.

PyYAML is optional, so import this module only after calling ``require_pyyaml``.
"""

from __future__ import annotations

import io
import re
from typing import TYPE_CHECKING, Any, Final

import yaml

from rollbook.parsers.findings import MAX_DEPTH, make_depth_error, make_limit_error, make_syntax_error

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.parsers.findings import ContentError

MAX_TAG_DIRECTIVES: Final = 100
MAX_TAG_DIRECTIVE_LENGTH: Final = 1000
"""libyaml compares every ``%TAG`` directive with all earlier ones, and copies its prefix into every tag."""
MAX_TYPED_LENGTH: Final = 4300
"""Longer scalars are never numbers or dates. Converting them would take quadratic time."""

STANDARD_TAG: Final = "tag:yaml.org,2002:"
INVALID_MERGE: Final = "the value of << must be a mapping or a list of mappings"

_READ_SIZE: Final = 512
_TAG_DIRECTIVE: Final = re.compile(r"%TAG(?<![^\n\x85\u2028\u2029\ufeff]%TAG)[ \t].*")
_CONVERTED_TAGS: Final = frozenset(
    STANDARD_TAG + name for name in ("null", "bool", "int", "float", "timestamp", "binary")
)
_RESOLVER: Final[Any] = yaml.resolver.Resolver()
_CONSTRUCTOR: Final[Any] = yaml.constructor.SafeConstructor()


class _SmallReads:
    """Feeds libyaml in small pieces, since it lets other threads run only while it calls back into Python.

    A single scalar can keep libyaml busy for seconds if it contains a long run of whitespace.
    """

    def __init__(self, text: str) -> None:
        self._data = io.BytesIO(text.encode())

    def read(self, _size: int) -> bytes:
        return self._data.read(_READ_SIZE)


def read_events(text: str) -> Iterator[Any]:
    """Yield the parser's events. Raises `ContentError` for invalid syntax or when a limit is exceeded."""
    _check_source(text)
    source: Any = _SmallReads(text)
    depth = 0
    anchors: set[str] = set()
    try:
        for event in yaml.parse(source, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
            if isinstance(event, yaml.AliasEvent):
                if event.anchor not in anchors:
                    raise make_yaml_error(text, event, "the alias does not refer to an earlier anchor")
            elif isinstance(event, yaml.NodeEvent):
                if event.anchor:
                    anchors.add(event.anchor)
                depth += isinstance(event, yaml.CollectionStartEvent)
                if depth > MAX_DEPTH:
                    raise make_depth_error(text, get_offset(event))
            elif isinstance(event, yaml.CollectionEndEvent):
                depth -= 1
            else:
                anchors.clear()
            yield event
    except yaml.MarkedYAMLError as error:
        raise _convert_error(text, error) from None
    except UnicodeDecodeError:
        raise make_syntax_error(text, max(0, text.find("%")), "YAML", "a tag has an invalid escape") from None


def _check_source(text: str) -> None:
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


def _convert_error(text: str, error: yaml.MarkedYAMLError) -> ContentError:
    # The parser's own message is not used, because it can quote the content.
    offset = error.problem_mark.index if error.problem_mark is not None else 0
    if error.context_mark is not None and (offset >= len(text) or "simple key" in (error.context or "")):
        # Point to the unclosed bracket or the key without a colon, not to where the parser gave up.
        offset = error.context_mark.index
    reason = "tabs cannot be used for indentation" if text.startswith("\t", offset) else ""
    return make_syntax_error(text, offset, "YAML", reason)


def get_offset(event: Any) -> int:
    return int(event.start_mark.index)


def make_yaml_error(text: str, event: Any, reason: str) -> ContentError:
    return make_syntax_error(text, get_offset(event), "YAML", reason)


def is_merge_key(event: Any) -> bool:
    if not isinstance(event, yaml.ScalarEvent):
        return False
    return event.tag == f"{STANDARD_TAG}merge" or (event.value == "<<" and event.implicit[0])


def convert_scalar(text: str, event: Any) -> Any:
    """Return the value of a scalar.

    The value is a string if the scalar has a custom tag, or if it only resembles another type, like the date
    ``2023-02-30`` or the ``=`` that YAML 1.1 reserves.

    Raises:
        ContentError: the value does not match an explicit standard tag, as in ``!!bool maybe``.
    """
    tag, is_short = event.tag, len(event.value) <= MAX_TYPED_LENGTH
    if event.implicit[0] and is_short:
        tag = _RESOLVER.resolve(yaml.ScalarNode, event.value, event.implicit)
    if tag not in _CONVERTED_TAGS:
        return event.value
    try:
        if is_short or tag == f"{STANDARD_TAG}binary":
            return _CONSTRUCTOR.yaml_constructors[tag](_CONSTRUCTOR, yaml.ScalarNode(tag, event.value))
    except (ValueError, ArithmeticError, LookupError, AttributeError, yaml.YAMLError):
        # A date that Python cannot represent, such as a leap second, is still a valid timestamp.
        is_timestamp = tag == f"{STANDARD_TAG}timestamp" and _CONSTRUCTOR.timestamp_regexp.match(event.value)
        if event.implicit[0] or is_timestamp:
            return event.value
    raise make_yaml_error(text, event, "the node contains an invalid value for its tag")

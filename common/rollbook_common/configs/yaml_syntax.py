"""Checks YAML without building its value, so custom tags are accepted and aliases are never expanded.

Besides syntax errors, the check reports two mistakes that most parsers accept: duplicate keys, which stop
Spring Boot from starting, and indentation with characters that only look like spaces, which silently changes
the structure. It also reports valid YAML that Spring Boot cannot parse.
"""

import dataclasses
import itertools
import re
from collections.abc import Iterator
from typing import Any, Final

import yaml

from rollbook.parsers.findings import (
    FALSE_SPACES,
    IDEOGRAPHIC_SPACE,
    ContentError,
    Finding,
    describe_false_space,
    make_finding,
    report_duplicate,
)
from rollbook.parsers.yaml_events import get_offset, make_yaml_error, prepare_source, read_events
from rollbook.parsers.yaml_values import STANDARD_TAG, convert_scalar
from rollbook_common.configs.snakeyaml_restrictions import find_snakeyaml_errors

_KEY: Final = r"""[\w.\[\]/"'-]++ *+"""
_MISPLACED_SPACE: Final = re.compile(
    rf"^[ \t-]*+(?:{_KEY}(?::[ \t]*+|(?=[ {FALSE_SPACES}]*+:[ \n])))?"
    # Chinese and Japanese paragraphs are indented with ideographic spaces, so a value may start with one.
    rf"(?!(?<=[:-] ){IDEOGRAPHIC_SPACE})[{FALSE_SPACES}]",
    re.MULTILINE,
)
"""Matches up to a `FALSE_SPACES` character in the indentation, after a dash, or next to a key's colon."""
_TAB_STARTING_BLOCK: Final = re.compile(r"([|>][+-]?(?: ++#.{0,200}+| *+)\n[ \n]*+(?<= ))\t")
"""A block scalar's content may start with a tab. Only libyaml rejects it, so the check masks that tab."""


@dataclasses.dataclass(slots=True)
class _Mapping:
    """A mapping that is still being read. ``key`` is the event of the key that is waiting for its value."""

    key_offsets: dict[object, int] = dataclasses.field(default_factory=dict)
    key: Any = None


def check_yaml(text: str) -> Iterator[Finding]:
    source = prepare_source(_TAB_STARTING_BLOCK.sub(r"\1_", text))
    rejected = find_snakeyaml_errors(text, source)
    try:
        yield from _check_events(text, source)
    except ContentError as error:
        # Anything after a syntax error may have been misread.
        stop = error.finding
        yield from itertools.takewhile(lambda finding: finding[:2] < stop[:2], rejected)
        raise
    yield from rejected


def find_yaml_error(text: str) -> Finding | None:
    """Return the first finding that stops Spring Boot from loading the content.

    Raises `ContentError` instead if the parser cannot continue.
    """
    source = prepare_source(_TAB_STARTING_BLOCK.sub(r"\1_", text))
    structure = _StructureCheck(text)
    for event in read_events(text, source):
        if (finding := structure.check_event(event)) is not None:
            return finding
    return next(find_snakeyaml_errors(text, source), None)


def _check_events(text: str, source: str) -> Iterator[Finding]:
    structure = _StructureCheck(text)
    spaces = (found.end() - 1 for found in _MISPLACED_SPACE.finditer(text))
    space = next(spaces, None)
    try:
        for event in read_events(text, source):
            while space is not None and space < event.end_mark.index:
                # In a quoted or block scalar, any character is ordinary content.
                if not (isinstance(event, yaml.ScalarEvent) and event.style and space > get_offset(event)):
                    yield _report_space(text, space)
                space = next(spaces, None)
            if (finding := structure.check_event(event)) is not None:
                yield finding
    except ContentError as error:
        # The parser produces no events for the lines just before an error, which often contain its cause.
        cause = _report_space(text, space) if space is not None else None
        if cause is not None and cause.line <= error.finding.line:
            yield cause
        if cause is None or cause.line != error.finding.line:
            raise


def _report_space(text: str, offset: int) -> Finding:
    return make_finding(text, offset, describe_false_space(text[offset]))


def _is_merge_key(event: Any) -> bool:
    if not isinstance(event, yaml.ScalarEvent):
        return False
    return event.tag == f"{STANDARD_TAG}merge" or (event.value == "<<" and event.implicit[0])


class _StructureCheck:
    """Finds duplicate keys, invalid merges, and values that do not match their standard tag."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._opened: list[_Mapping | None] = [None]

    def check_event(self, event: Any) -> Finding | None:
        if isinstance(event, yaml.CollectionEndEvent):
            self._opened.pop()
        if not isinstance(event, yaml.NodeEvent):
            return None
        parent = self._opened[-1]
        is_scalar = isinstance(event, yaml.ScalarEvent)
        if isinstance(event, yaml.CollectionStartEvent):
            self._opened.append(_Mapping() if isinstance(event, yaml.MappingStartEvent) else None)
        elif isinstance(event, yaml.ScalarEvent) and event.tag:
            convert_scalar(self._text, event)
        if parent is None:
            return None
        if parent.key is None:
            parent.key = event
            return self._check_key(parent, event) if is_scalar and not _is_merge_key(event) else None
        key, parent.key = parent.key, None
        if is_scalar and _is_merge_key(key):
            return make_yaml_error(
                self._text, event, "the value of << must be a mapping or a list of mappings"
            ).finding
        return None

    def _check_key(self, mapping: _Mapping, event: Any) -> Finding | None:
        # Compare values, because `port` and `"port"` are the same key while `1` and `"1"` are not. Numbers
        # are compared by their representation, since their hashes can be made to collide.
        value, offset = convert_scalar(self._text, event), get_offset(event)
        if isinstance(value, str):
            identity: object = f"{event.tag} {value}" if (event.tag or "").startswith("!") else value
        else:
            identity = (hex(value) if type(value) is int else repr(value)).encode()
        first = mapping.key_offsets.setdefault(identity, offset)
        if first == offset:
            return None
        return report_duplicate(self._text, event.value, offset=offset, first_offset=first)

"""Finds values that parse, but that applications do not read as they are written.

When a user replaces a string, the intended value is known. When a user publishes content, it is not, so these
checks ignore the conversions that are usually deliberate, such as those of ``off``, ``0.50``, and ``0xFF``.
"""

import itertools
import re
from collections.abc import Iterator
from typing import Final

import yaml

from rollbook.parsers.findings import Finding, make_finding
from rollbook.parsers.properties_parser import read_entries
from rollbook.parsers.yaml_events import get_offset, prepare_source, read_events

_CHANGED_NUMBER: Final = re.compile(r"0[0-7]+|\+\d+|\d+[eE]\d+|[1-9]\d*(?::[0-5]?\d)+|[1-9]\d*\.\d*[1-9]0")
"""Matches numbers such as ``000415``, ``+86138``, ``12e3``, ``12:30``, and ``1.10``."""
_COMMENT_AS_VALUE: Final = re.compile(r" #[!-~]++$", re.MULTILINE)
_LIKE_AN_ENTRY: Final = re.compile(r"(?!classpath|file:|jdbc:)[^\W\d][\w.-]*+ ?(?:[=\uff1a]|:(?!\S*//))")
"""Matches ``port:8081``, ``port=8081``, and a full-width colon, but not a URL."""
_OPENS_BLOCK: Final = re.compile(r"[ \t]*+:(?:[ \t]*+(?:#.*+)?\n)++ *+")
_ESCAPE: Final = re.compile(r"\\(?:[tnrfu\W]|(?P<unknown>\w))")


def find_misread_yaml(text: str) -> Iterator[Finding]:
    for previous, event in itertools.pairwise(read_events(text, prepare_source(text))):
        if not isinstance(event, yaml.ScalarEvent) or event.style:
            continue
        offset = get_offset(event)
        is_document = isinstance(previous, yaml.DocumentStartEvent)
        if _LIKE_AN_ENTRY.match(event.value) and (
            is_document or _OPENS_BLOCK.fullmatch(text, previous.end_mark.index, offset)
        ):
            advice = 'the line is read as a string instead of a key; write ": " after the key, or add quotes'
            yield make_finding(text, offset, advice)
            continue
        if not event.tag and _CHANGED_NUMBER.fullmatch(event.value):
            meaning = "a number, which changes how it is written"
        elif event.value:
            continue
        elif event.tag and not event.tag.endswith((":null", ":str")):
            meaning = "a YAML tag, which Spring Boot rejects"
        elif event.anchor:
            meaning = "a YAML anchor"
        elif _COMMENT_AS_VALUE.match(text, offset):
            meaning, offset = "a comment", offset + 1
        else:
            continue
        yield make_finding(
            text, offset, f"the value is read as {meaning}; put it in quotes if it is a string"
        )


def find_misread_properties(text: str) -> Iterator[Finding]:
    for entry in read_entries(text):
        for escape in _ESCAPE.finditer(text, entry.start, entry.end):
            if escape["unknown"]:
                yield make_finding(text, escape.start(), "Java drops this backslash; double it to keep it")
                break

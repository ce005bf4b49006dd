"""Reads YAML as a stream of parser events, which validates its syntax without building its value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import yaml

from rollbook.parsers.findings import MAX_DEPTH, make_depth_error, make_syntax_error
from rollbook.parsers.yaml_source import SAFE_LOADER

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook.parsers.findings import ContentError


def read_events(text: str, source: str) -> Iterator[Any]:
    """Yield the events of ``source``, which is the result of ``prepare_source(text)``.

    Raises:
        ContentError: the syntax is invalid or the nesting is too deep.
    """
    depth = 0
    anchors: set[str] = set()
    try:
        for event in yaml.parse(source, Loader=SAFE_LOADER):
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


def _convert_error(text: str, error: yaml.MarkedYAMLError) -> ContentError:
    # The parser's own message is not used, because it can quote the content.
    offset = error.problem_mark.index if error.problem_mark is not None else 0
    if error.context_mark is not None and (offset >= len(text) or "simple key" in (error.context or "")):
        # Point to the unclosed bracket or the key without a colon, not to where the parser gave up.
        offset = error.context_mark.index
    reason = "tabs cannot be used for indentation" if text.startswith("\t", offset) else ""
    return make_syntax_error(text, offset, "YAML", reason)


def get_offset(item: Any) -> int:
    """Return the position of a token, an event or a node."""
    return int(item.start_mark.index)


def make_yaml_error(text: str, item: Any, reason: str) -> ContentError:
    return make_syntax_error(text, get_offset(item), "YAML", reason)

"""Builds syntax trees from PyYAML's events. This module is imported on first use, because PyYAML is large."""

import re
from collections.abc import Iterator
from typing import Any, Final

import yaml

from rollbook.parsers.yaml_events import make_yaml_error, prepare_source, read_events
from rollbook.parsers.yaml_values import convert_scalar
from rollbook_common.configs.keys.syntax_tree import (
    LIST,
    MAPPING,
    MAY_BE_CONVERTED,
    SCALAR,
    Node,
    open_collection,
)

_GAP: Final = re.compile(r"(?:\s++|#.*+)*+")
_BEFORE_DASH: Final = re.compile(r"(?:\s++|#.*+|[&!]\S*+)*+")
_FLOAT: Final = re.compile(r"[+-]?(?=\.?[\d_])[\d_]*+(?=[.eE])(?:\.[\d_]*+)?(?:[eE][+-]?\d++)?", re.ASCII)
_SHORT_DECIMAL: Final = re.compile(r"-?(?!0\.000)\d{1,7}\.\d+")


def read_yaml(text: str, documents: list[Node]) -> Iterator[Node]:
    opened, key = [Node(LIST, 0, 0, children=documents)], None
    # An anchor becomes available when its node ends, so that a node cannot contain itself.
    anchors: dict[str | None, Node] = {}
    open_anchors: list[str | None] = []
    for event in read_events(text, prepare_source(text)):
        parent = opened[-1]
        if isinstance(event, yaml.CollectionEndEvent):
            # The end mark of a block collection would include the comments that follow it.
            parent.end = event.end_mark.index if parent.is_flow else parent.children[-1].end  # type: ignore[union-attr]
            anchors[open_anchors.pop()] = opened.pop()
            yield from _merge_keys(parent)
        if not isinstance(event, yaml.NodeEvent):
            continue
        node = _make_node(text, event, parent)
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in anchors:
                raise make_yaml_error(text, event, "the alias is inside its own anchor")
            node.anchor = anchors[event.anchor]
        elif node.kind == SCALAR:
            anchors[event.anchor] = node
        if parent.kind == MAPPING and key is None:
            if node.resolved.kind != SCALAR:
                raise make_yaml_error(
                    text, event, "a key must be a string; quote text that starts with { or ["
                )
            key = node
            continue
        _set_key(text, node, key, parent if len(opened) > 1 else None)
        key = None
        parent.children.append(node)
        if isinstance(event, yaml.CollectionStartEvent):
            open_collection(text, opened, node)
            open_anchors.append(event.anchor)
        yield node


def _set_key(text: str, node: Node, key: Node | None, parent: Node | None) -> None:
    if key is not None:
        node.key, node.key_start, node.key_end = key.resolved.value, key.start, key.end
        node.is_merge = node.key == "<<" and key.resolved.is_typed
    elif parent is None and node.kind == SCALAR and not node.value:
        node.kind = MAPPING  # an empty document
    elif parent is not None and not parent.is_flow:
        previous_end = parent.children[-1].end if parent.children else parent.start
        node.key_start = _skip(_BEFORE_DASH, text, previous_end, node.start)
        node.key_end = node.key_start + 1


def _make_node(text: str, event: Any, parent: Node) -> Node:
    start, end = event.start_mark.index, event.end_mark.index
    is_flow = parent.is_flow or bool(getattr(event, "flow_style", False))
    node = Node(SCALAR, start, end, is_flow=is_flow, key_start=start, key_end=start)
    if event.anchor and text[start] == "&":
        # Exclude the anchor, so that it remains when the value is replaced.
        node.start = _skip(_GAP, text, start + 1 + len(event.anchor), end)
    if isinstance(event, yaml.CollectionStartEvent):
        node.kind = MAPPING if isinstance(event, yaml.MappingStartEvent) else LIST
    elif isinstance(event, yaml.ScalarEvent):
        node.value = event.value
        if event.style in {"|", ">"}:
            node.end = start + len(text[start:end].rstrip("\n"))
        elif not event.style and MAY_BE_CONVERTED.fullmatch(event.value):
            node.is_typed = _is_converted(text, event)
    return node


def _is_converted(text: str, event: Any) -> bool:
    if _FLOAT.fullmatch(event.value) and not _SHORT_DECIMAL.fullmatch(event.value):
        return True  # Unlike PyYAML, Spring reads 1e3 and -.5 as numbers, and turns 0.0001 into 1.0E-4.
    value = convert_scalar(text, event)
    return value in {None, "<<"} or (isinstance(value, (int, float)) and str(value).lower() != event.value)


def _merge_keys(mapping: Node) -> Iterator[Node]:
    """Set the inherited entries of a mapping. Yield each candidate, so that it counts toward the limit."""
    entries: dict[str, Node] = {}
    for merge in (child.resolved for child in mapping.children if child.is_merge):
        for base in merge.children if merge.kind == LIST else [merge]:
            for entry in base.resolved.list_entries():
                entries.setdefault(entry.key, entry)
                yield entry
    if entries:
        own_keys = {child.key for child in mapping.children}
        mapping.inherited = tuple(entry for key, entry in entries.items() if key not in own_keys)


def _skip(pattern: re.Pattern[str], text: str, start: int, end: int) -> int:
    found = pattern.match(text, start, end)
    return found.end() if found else start

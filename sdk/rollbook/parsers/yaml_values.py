"""Builds Python values from YAML events.

The result is the same as that of ``yaml.safe_load_all`` wherever that function succeeds. In addition, custom
tags are ignored, so ``!SHARDING {a: 1}`` is a plain dictionary, and an anchor can be redefined. No tag ever
runs code. An alias shares the value of its anchor, so nested aliases take no additional memory.
"""

from __future__ import annotations

import dataclasses
from typing import Any, Final

import yaml

from rollbook.parsers.findings import make_limit_error
from rollbook.parsers.yaml_events import (
    INVALID_MERGE,
    STANDARD_TAG,
    convert_scalar,
    get_offset,
    is_merge_key,
    make_yaml_error,
    read_events,
)

MAX_MERGED_KEYS: Final = 1_000_000
"""Unlike an alias, a merge key copies entries, so the total could be quadratic in the size of the input."""

_NO_KEY: Final = object()
_MERGE_KEY: Final = object()


@dataclasses.dataclass(slots=True)
class _Collection:
    """A list or dictionary that is still being read. ``key`` is the key that is waiting for its value."""

    start: Any
    value: Any
    key: Any = _NO_KEY
    merged: list[dict[Any, Any]] = dataclasses.field(default_factory=list)


def load_documents(text: str) -> list[Any]:
    # Tolerate a doubled byte order mark, as PyYAML does.
    return _Loader(text.removeprefix("\ufeff")).load_documents()


class _Loader:
    def __init__(self, text: str) -> None:
        self._text = text
        self._anchors: dict[str, Any] = {}
        self._merged_keys = 0

    def load_documents(self) -> list[Any]:
        documents: list[Any] = []
        opened = [_Collection(None, documents)]
        for event in read_events(self._text):
            if isinstance(event, yaml.ScalarEvent):
                self._add(opened[-1], event, self._remember(event, convert_scalar(self._text, event)))
            elif isinstance(event, yaml.AliasEvent):
                self._add(opened[-1], event, self._anchors[str(event.anchor)])
            elif isinstance(event, yaml.CollectionStartEvent):
                empty: Any = {} if isinstance(event, yaml.MappingStartEvent) else []
                opened.append(_Collection(event, self._remember(event, empty)))
            elif isinstance(event, yaml.CollectionEndEvent):
                closed = opened.pop()
                self._add(opened[-1], closed.start, self._finish(closed))
        return documents

    def _remember(self, event: Any, value: Any) -> Any:
        if event.anchor:
            self._anchors[event.anchor] = value
        return value

    def _add(self, parent: _Collection, event: Any, value: Any) -> None:
        if isinstance(parent.value, list):
            parent.value.append(value)
        elif parent.key is _NO_KEY:
            if isinstance(value, list | dict | set):
                raise make_yaml_error(self._text, event, "Python cannot use a list or a mapping as a key")
            parent.key = _MERGE_KEY if is_merge_key(event) else value
        else:
            if parent.key is _MERGE_KEY:
                self._add_merged(parent, event, value if isinstance(value, list) else [value])
            else:
                parent.value[parent.key] = value
            parent.key = _NO_KEY

    def _add_merged(self, parent: _Collection, event: Any, mappings: list[Any]) -> None:
        # Earlier mappings in a list take precedence, so they are applied last.
        for mapping in reversed(mappings):
            if not isinstance(mapping, dict):
                raise make_yaml_error(self._text, event, INVALID_MERGE)
            self._merged_keys += max(1, len(mapping))
            if self._merged_keys > MAX_MERGED_KEYS:
                excess = f"merge keys copy too many entries (the limit is {MAX_MERGED_KEYS:,})"
                raise make_limit_error(self._text, get_offset(event), excess)
            # Copy the mapping, which could otherwise grow after it was counted if it is still being read.
            parent.merged.append(dict(mapping))

    def _finish(self, collection: _Collection) -> Any:
        value, start = collection.value, collection.start
        if collection.merged:
            own = dict(value)
            value.clear()
            for mapping in (*collection.merged, own):
                value.update(mapping)
        if start.tag == f"{STANDARD_TAG}set" and isinstance(value, dict):
            return self._remember(start, set(value))
        if start.tag in {f"{STANDARD_TAG}omap", f"{STANDARD_TAG}pairs"} and isinstance(value, list):
            if not all(isinstance(item, dict) and len(item) == 1 for item in value):
                raise make_yaml_error(self._text, start, "the node contains an invalid value for its tag")
            value[:] = [pair for item in value for pair in item.items()]
        return value

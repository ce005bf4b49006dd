"""Lists the keys of YAML, JSON and properties content under the dotted names that Spring uses.

Spring treats ``max-active``, ``max_active`` and ``maxActive`` as the same name, and so does this module. List
indexes are omitted, so that the order of a list makes no difference: ``routes[3].id`` is ``routes.id``.
"""

from __future__ import annotations

import bisect
import json
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from rollbook.parsers.findings import make_limit_error, normalize_content
from rollbook.parsers.properties_parser import read_entries
from rollbook_common.configs.json_syntax import JSON_TOKEN, check_json

if TYPE_CHECKING:
    from collections.abc import Iterator

KEYED_TYPES: Final = frozenset({"json", "properties", "yaml"})
MAX_TOTAL_LENGTH: Final = 8_000_000
"""Limits the combined length of all names. Nesting and aliases can make it far exceed that of the content."""

_KEY_OVERHEAD: Final = 40
_INDEX: Final = re.compile(r"\[\d*\]")
_DOCUMENT_START: Final = re.compile(r"^[#!]?---(?!\S)", re.MULTILINE)
_PROFILE_KEYS: Final = frozenset({"spring.config.activate.onprofile", "spring.profiles"})
_PROFILE_NAME: Final = re.compile(r"""[ \t:="'\[]*([\w.-]{0,64})""")
_PROPERTY_NAME: Final = re.compile(r"(?:[^=:\s\\]|\\.)*+")


class Key(NamedTuple):
    """A key and its location. ``start`` and ``end`` delimit its last part in the normalized text."""

    name: str
    parent: str
    start: int
    end: int


def relax_name(name: str) -> str:
    """Return a form in which all spellings of a name are equal."""
    return (_INDEX.sub("", name) if "[" in name else name).replace("-", "").replace("_", "").lower()


def iter_keys(text: str, config_type: str) -> Iterator[Key]:
    """Yield every key in ``text``, including parent keys. The text must come from `normalize_content`.

    Raises:
        ContentError: the syntax is invalid or a limit is exceeded.
    """
    read = {"json": _iter_json_keys, "properties": _iter_property_keys, "yaml": _iter_yaml_keys}[config_type]
    budget = min(MAX_TOTAL_LENGTH, 100_000 + 30 * len(text))
    for key in read(text):
        budget -= len(key.name) + _KEY_OVERHEAD
        if budget < 0:
            raise make_limit_error(text, key.start, "there are too many keys")
        yield key


def list_settings(content: bytes, config_type: str) -> dict[str, tuple[str, str]]:
    """Return the keys that have values, by relaxed name. Each has its full name and its last part as written.

    If a document applies only to a Spring profile, the names of its keys end with that profile.
    """
    text = normalize_content(content.decode(), config_type)
    keys = list(iter_keys(text, config_type))
    parents = {key.parent for key in keys}
    starts = [found.start() for found in _DOCUMENT_START.finditer(text)]
    suffixes: dict[int, str] = {}
    for key in keys:
        value = _PROFILE_NAME.match(text, key.end) if relax_name(key.name) in _PROFILE_KEYS else None
        if value and value[1]:
            suffixes[bisect.bisect(starts, key.start)] = f" (profile {value[1]})"
    settings = {}
    for key in keys:
        if key.name not in parents:
            name = key.name + suffixes.get(bisect.bisect(starts, key.start), "")
            settings[relax_name(name)] = name, text[key.start : key.end]
    return settings


def _make_key(parent: str, part: str, start: int, end: int) -> Key:
    return Key(f"{parent}.{part}" if parent else part, parent, start, end)


def _iter_property_keys(text: str) -> Iterator[Key]:
    for entry in read_entries(text):
        written = _PROPERTY_NAME.match(text, entry.start)
        yield Key(entry.key, "", entry.start, written.end() if written else entry.start)


def _iter_json_keys(text: str) -> Iterator[Key]:
    for _ in check_json(text):
        pass  # Only the error for invalid syntax matters here, not the warnings.
    parents, name = [""], ""
    for token in JSON_TOKEN.finditer(text):
        if token["colon"]:
            key = _make_key(parents[-1], json.loads(token[1]), token.start(1) + 1, token.end(1) - 1)
            name = key.name
            yield key
        elif token[0] in {"[", "{"}:
            parents.append(name)
        elif token[0] in {"]", "}"}:
            name = parents.pop()


@dataclass
class _Collection:
    """An open YAML collection. ``value_name`` is set between a key of a mapping and its value."""

    name: str
    is_mapping: bool
    anchor: str | None
    first_key: int
    value_name: str | None = None


def _iter_yaml_keys(text: str) -> Iterator[Key]:
    import yaml  # noqa: PLC0415  # slow to import

    from rollbook.parsers.yaml_events import get_offset, prepare_source, read_events  # noqa: PLC0415

    keys: list[Key] = []
    anchors: dict[str | None, tuple[str, range]] = {}
    stack = [_Collection("", is_mapping=False, anchor=None, first_key=0)]
    for event in read_events(text, prepare_source(text)):
        top, known = stack[-1], len(keys)
        if isinstance(event, yaml.CollectionEndEvent):
            anchors[top.anchor] = stack.pop().name, range(top.first_key, known)
        if not isinstance(event, yaml.NodeEvent):
            continue
        name = top.name
        if top.value_name is not None:
            name, top.value_name = top.value_name, None
        elif top.is_mapping:
            # A merge key adds no part to the name, and neither does a key that is not a scalar.
            top.value_name = name
            if isinstance(event, yaml.ScalarEvent) and event.value != "<<":
                keys.append(_make_key(name, event.value, get_offset(event), event.end_mark.index))  # type: ignore[union-attr]
                top.value_name = keys[-1].name
        if isinstance(event, yaml.CollectionStartEvent):
            stack.append(_Collection(name, isinstance(event, yaml.MappingStartEvent), event.anchor, known))
        elif isinstance(event, yaml.AliasEvent):
            # An alias repeats the keys of its anchor under another name.
            origin, indexes = anchors.get(event.anchor, ("", range(0)))
            for key in (keys[index] for index in indexes):
                parent = f"{name}.{key.parent.removeprefix(origin).removeprefix('.')}".strip(".")
                keys.append(_make_key(parent, key.name.removeprefix(f"{key.parent}."), key.start, key.end))
                yield keys[-1]
            continue
        yield from keys[known:]

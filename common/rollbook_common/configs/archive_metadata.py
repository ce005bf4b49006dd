"""Reads and writes the metadata files of a Nacos export.

``.metadata.yml`` contains a list of flat mappings. It is read from PyYAML's events, because the loader needs
about a hundred times the size of the file, and would convert a data ID such as ``1.10`` to a number.
"""

import base64
import io
import re
import types
from collections.abc import Iterable, Iterator
from typing import Any, Final

import yaml

from rollbook_common.files.text_encoding import decode_text

_MAX_VALUE_LENGTH: Final = 256 * 1024
_MAX_KEYS: Final = 32
_EVENTS_PER_ITEM: Final = 30
"""An item that has all eleven known keys produces 24 events."""
_WHITESPACE_BUDGET: Final = 50_000_000_000
"""Limit on the file size multiplied by the longest run of whitespace, which is libyaml's worst-case cost."""

_LINE_BREAKS: Final = "\r\n\x85\u2028\u2029"

_NULLS: Final = frozenset({"", "~", "null"})
_OUTER_SCALARS: Final = _NULLS | {"metadata"}
_PLAIN_STRING: Final = re.compile(r"(?:[A-Za-z][0-9A-Za-z_./-]*)?")
_SURROGATE_PAIR: Final = re.compile(r"(?<!\\)\\u((?i:d[89ab][0-9a-f]{2}))\\u((?i:d[c-f][0-9a-f]{2}))")


def parse_metadata(data: bytes, max_items: int) -> list[dict[str, str]]:
    """Return the mappings in ``.metadata.yml``. Raises `ValueError` with a reason if it is unreadable."""
    text = decode_text(data)
    _check_cost(text)
    try:
        return _read_items(text, max_items)
    except ValueError:
        # Older versions of SnakeYAML escape an emoji as a surrogate pair, which libyaml rejects.
        joined = _SURROGATE_PAIR.sub(lambda pair: bytes.fromhex(pair[1] + pair[2]).decode("utf-16-be"), text)
        if joined == text:
            raise
    return _read_items(joined, max_items)


def _check_cost(text: str) -> None:
    """Reject the constructs that take libyaml quadratic time, other than nesting."""
    if re.search(f"%TAG(?<![^{_LINE_BREAKS}\ufeff]%TAG)", text):
        raise ValueError("it contains a %TAG directive")
    blank, max_gap = f"[ \t{_LINE_BREAKS}]", max(1000, _WHITESPACE_BUDGET // (len(text) + 1))
    if max_gap < len(text) and re.search(f"{blank}(?<!{blank}{{2}}){blank}{{{max_gap}}}", text):
        raise ValueError(f"it contains more than {max_gap} consecutive whitespace characters")


def _read_items(text: str, max_items: int) -> list[dict[str, str]]:
    items, is_in_list, is_in_mapping = [], False, False
    events = _read_events(text, max_items)
    for event in events:
        if is_in_list and isinstance(event, yaml.MappingStartEvent):
            items.append(_read_item(events))
        elif isinstance(event, yaml.SequenceEndEvent if is_in_list else yaml.SequenceStartEvent):
            is_in_list = not is_in_list
        elif isinstance(event, yaml.MappingEndEvent if is_in_mapping else yaml.MappingStartEvent):
            is_in_mapping = not is_in_mapping
        elif (
            is_in_list
            or isinstance(event, yaml.MappingStartEvent)
            or getattr(event, "value", "") not in _OUTER_SCALARS
        ):
            raise _make_error(event, 'is not a "key: value" line in the list under "metadata:"')
    return items


def _read_events(text: str, max_items: int) -> Iterator[Any]:
    # libyaml lets other threads run only while it is calling a function that is written in Python.
    data = io.BytesIO(text.encode())
    stream: Any = types.SimpleNamespace(read=lambda size: data.read(size))  # noqa: PLW0108
    try:
        for count, event in enumerate(yaml.parse(stream, getattr(yaml, "CSafeLoader", yaml.SafeLoader))):
            if isinstance(event, yaml.AliasEvent):
                raise _make_error(event, "contains an alias; write the value instead")
            if count > max_items * _EVENTS_PER_ITEM:
                raise _make_error(event, f"exceeds the limit of about {max_items} items")
            yield event
    except yaml.MarkedYAMLError as error:
        causes = (error.context, error.context_mark), (error.problem, error.problem_mark)
        details = ", ".join(f"{cause} at line {mark.line + 1}" for cause, mark in causes if mark)
        raise ValueError(f"it is not valid YAML ({details})") from None
    except yaml.reader.ReaderError as error:
        raise ValueError(f"it contains the control character U+{error.character:04X}") from None


def _read_item(events: Iterator[Any]) -> dict[str, str]:
    item: dict[str, str] = {}
    while not isinstance(event := next(events), yaml.MappingEndEvent):
        key = _read_string(event, "a key")
        if key in item:
            raise _make_error(event, f"repeats the key {key:.64}")
        if len(item) == _MAX_KEYS:
            raise _make_error(event, f"exceeds the limit of {_MAX_KEYS} keys for an item")
        item[key] = _read_string(next(events), f"a value for {key:.64}")
    return item


def _read_string(event: Any, role: str) -> str:
    if not isinstance(event, yaml.ScalarEvent):
        raise _make_error(event, f"has {role} that is not a string")
    value: str = event.value
    if len(value) > _MAX_VALUE_LENGTH:
        raise _make_error(event, f"has {role} that exceeds the limit of {_MAX_VALUE_LENGTH} characters")
    if event.tag == "tag:yaml.org,2002:binary":
        # SnakeYAML uses this form for strings that contain unprintable characters.
        try:
            return base64.b64decode(value).decode()
        except ValueError:
            raise _make_error(event, f"has {role} that is not Base64-encoded UTF-8") from None
    return "" if event.implicit[0] and value in _NULLS else value


def _make_error(event: Any, predicate: str) -> ValueError:
    return ValueError(f"line {event.start_mark.line + 1} {predicate}")


def parse_old_metadata(data: bytes, max_items: int) -> dict[str, str]:
    """Return the application names in ``.meta.yml``, which consists of properties despite its name."""
    apps: dict[str, str] = {}
    for number, line in enumerate(io.StringIO(decode_text(data), newline=None), 1):
        key, equals, app = (part.strip() for part in line.partition("="))
        if number > 2 * max_items:
            raise ValueError(f"it exceeds the limit of {2 * max_items} lines")
        if (not key and not equals) or key.startswith("#"):
            continue
        if not (equals and key.endswith(".app")):
            raise ValueError(f"line {number} does not have the form GROUP.DATAID.app=NAME")
        if apps.setdefault(key, app) != app:
            raise ValueError(f"line {number} repeats a key with a different value")
    return apps


def iter_metadata_text(items: Iterable[dict[str, str]]) -> Iterator[str]:
    """Yield the content of ``.metadata.yml``, one mapping at a time."""
    dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
    heading = "metadata:\n"
    for item in items:
        pairs = [(_make_node(key), _make_node(value)) for key, value in item.items()]
        node = yaml.SequenceNode("tag:yaml.org,2002:seq", [yaml.MappingNode("tag:yaml.org,2002:map", pairs)])
        yield heading + yaml.serialize(node, Dumper=dumper, allow_unicode=True, width=2**30)
        heading = ""
    if heading:
        yield "metadata: []\n"


def _make_node(text: str) -> yaml.ScalarNode:
    # Parsers disagree about unquoted strings such as 1e3, and about line breaks outside of double quotes.
    return yaml.ScalarNode(
        "tag:yaml.org,2002:str", text, style=None if _PLAIN_STRING.fullmatch(text) else '"'
    )

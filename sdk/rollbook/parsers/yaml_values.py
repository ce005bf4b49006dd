"""Loads YAML with PyYAML's safe loader, which is configured to be as tolerant as applications expect.

Custom tags are ignored, so ``!SHARDING {a: 1}`` is a plain dictionary, and no tag ever runs code. An alias
shares the value of its anchor, so nested aliases take no additional memory.
"""

from __future__ import annotations

from typing import Any, Final

import yaml
from yaml.constructor import ConstructorError, SafeConstructor

from rollbook.parsers.findings import MAX_NUMBER_LENGTH, make_limit_error, make_syntax_error
from rollbook.parsers.yaml_events import get_offset, make_yaml_error, read_events
from rollbook.parsers.yaml_source import SAFE_LOADER, prepare_source

MAX_VALUES: Final = 600_000
"""PyYAML builds a node of several hundred bytes for every value."""
MAX_MERGED_KEYS: Final = 1_000_000
"""Unlike an alias, a merge key copies entries, so nested merges grow exponentially."""

STANDARD_TAG: Final = "tag:yaml.org,2002:"

_CONVERTED_TAGS: Final = frozenset(
    STANDARD_TAG + name for name in ("null", "bool", "int", "float", "timestamp", "binary")
)
_INVALID_VALUE: Final = "the node contains an invalid value for its tag"
_RESOLVER: Final[Any] = yaml.resolver.Resolver()
_CONSTRUCTOR: Final[Any] = SafeConstructor()


def load_documents(text: str) -> list[Any]:
    """Return each document's value. Raises `ContentError` for invalid YAML or when a limit is exceeded."""
    # Tolerate a doubled byte order mark, as PyYAML does.
    text = text.removeprefix("\ufeff")
    source = prepare_source(text)
    # Read the events first, because deep nesting would overflow the C stack in the loader.
    values = 0
    for event in read_events(text, source):
        values += isinstance(event, yaml.NodeEvent)
        if values > MAX_VALUES:
            excess = f"too many values (the limit is {MAX_VALUES:,})"
            raise make_limit_error(text, get_offset(event), excess)
    try:
        return list(yaml.load_all(source, Loader=_Loader))
    except ConstructorError as error:
        offset = error.problem_mark.index if error.problem_mark is not None else 0
        raise make_syntax_error(text, offset, "YAML", error.problem or "") from None


def convert_scalar(text: str, event: Any) -> Any:
    """Return the value that `load_documents` would produce for a scalar event."""
    tag = _resolve(event.value) if event.implicit[0] else event.tag
    if tag not in _CONVERTED_TAGS:
        return event.value
    return _construct_scalar(text, yaml.ScalarNode(tag, event.value, event.start_mark))


def _resolve(value: str) -> str:
    is_short = len(value) <= MAX_NUMBER_LENGTH
    return str(_RESOLVER.resolve(yaml.ScalarNode, value, (is_short, False)))


def _construct_scalar(text: str, node: Any) -> Any:
    """Convert a scalar. One that only resembles its type, like the date ``2023-02-30``, stays a string."""
    if not isinstance(node, yaml.ScalarNode):
        raise make_yaml_error(text, node, _INVALID_VALUE)
    if len(node.value) > MAX_NUMBER_LENGTH and node.tag != f"{STANDARD_TAG}binary":
        return node.value
    try:
        return _CONSTRUCTOR.yaml_constructors[node.tag](_CONSTRUCTOR, node)
    except (ValueError, ArithmeticError, LookupError, AttributeError, yaml.YAMLError):
        if _resolve(node.value) == node.tag:
            return node.value
    raise make_yaml_error(text, node, _INVALID_VALUE)


def _construct_without_tag(loader: Any, node: Any) -> Any:
    if isinstance(node, yaml.MappingNode):
        return loader.construct_yaml_map(node)
    return loader.construct_yaml_seq(node) if isinstance(node, yaml.SequenceNode) else node.value


class _Loader(SAFE_LOADER):  # type: ignore[misc]
    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text
        self._merged_keys = 0

    def flatten_mapping(self, node: Any) -> None:
        """Count entries as they are merged. PyYAML calls this for each mapping before it copies from it."""
        merges = sum(key.tag == f"{STANDARD_TAG}merge" for key, _ in node.value)
        # Removing a merge key shifts the other entries, which costs as much as copying them.
        self._count(node, merges * len(node.value))
        super().flatten_mapping(node)
        self._count(node, len(node.value) or 1)

    def _count(self, node: Any, keys: int) -> None:
        self._merged_keys += keys
        if self._merged_keys > MAX_MERGED_KEYS:
            excess = f"merge keys copy too many entries (the limit is {MAX_MERGED_KEYS:,})"
            raise make_limit_error(self.text, get_offset(node), excess)


_Loader.add_constructor(None, _construct_without_tag)
for _tag in _CONVERTED_TAGS:
    _Loader.add_constructor(_tag, lambda loader, node: _construct_scalar(loader.text, node))

"""Loads YAML with PyYAML's safe constructor, which is configured to be as tolerant as applications expect.

Custom tags are ignored, so ``!SHARDING {a: 1}`` is a plain dictionary, and no tag ever runs code. An alias
shares the value of its anchor, so nested aliases take no additional memory.
"""

import datetime as dt
from collections.abc import Iterator
from typing import Any, Final

import yaml
from yaml.constructor import BaseConstructor, ConstructorError, SafeConstructor

from rollbook.parsers.findings import MAX_NUMBER_LENGTH, make_limit_error, make_syntax_error
from rollbook.parsers.yaml_events import get_offset, make_yaml_error, prepare_source, read_events

MAX_VALUES: Final = 600_000
"""PyYAML builds a node of several hundred bytes for every value."""
MAX_MERGED_KEYS: Final = 1_000_000
"""Unlike an alias, a merge key copies entries, so nested merges grow exponentially."""
MAX_COLLIDING_KEYS: Final = 16
"""Maximum number of keys in a mapping that can have the same hash.

A dictionary compares all such keys with each other. Python randomizes the hashes of strings but not those of
numbers, so a document can cause collisions on purpose.
"""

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
    constructor: Any = _Constructor(text)
    try:
        return [constructor.construct_document(node) for node in _compose_documents(text)]
    except ConstructorError as error:
        offset = error.problem_mark.index if error.problem_mark is not None else 0
        raise make_syntax_error(text, offset, "YAML", error.problem or "") from None


def convert_scalar(text: str, event: Any) -> Any:
    """Return the value that `load_documents` would produce for a scalar event."""
    node = _make_node(event)
    return _construct_scalar(text, node) if node.tag in _CONVERTED_TAGS else node.value


def _compose_documents(text: str) -> Iterator[Any]:
    """Yield the root node of each document. Unlike PyYAML's composer, this lets an anchor be redefined."""
    opened: list[Any] = [yaml.SequenceNode("", [])]
    anchors: dict[str | None, Any] = {}
    values = 0
    for event in read_events(text, prepare_source(text)):
        values += isinstance(event, yaml.NodeEvent)
        if values > MAX_VALUES:
            raise make_limit_error(text, get_offset(event), f"too many values (the limit is {MAX_VALUES:,})")
        if isinstance(event, yaml.NodeEvent):
            node = anchors[event.anchor] if isinstance(event, yaml.AliasEvent) else _make_node(event)
            anchors[event.anchor] = node
            opened[-1].value.append(node)
            if isinstance(event, yaml.CollectionStartEvent):
                opened.append(node)
        elif isinstance(event, yaml.CollectionEndEvent):
            node = opened.pop()
            if isinstance(node, yaml.MappingNode):
                node.value = list(zip(node.value[::2], node.value[1::2], strict=True))
        elif isinstance(event, yaml.DocumentEndEvent):
            yield opened[0].value.pop()


def _make_node(event: Any) -> Any:
    tag, mark = event.tag or "", event.start_mark
    if isinstance(event, yaml.ScalarEvent):
        return yaml.ScalarNode(_resolve(event.value) if event.implicit[0] else tag, event.value, mark)
    kind = yaml.MappingNode if isinstance(event, yaml.MappingStartEvent) else yaml.SequenceNode
    return kind(tag, [], mark)


def _resolve(value: str) -> str:
    is_short = len(value) <= MAX_NUMBER_LENGTH
    return str(_RESOLVER.resolve(yaml.ScalarNode, value, (is_short, False)))


def _construct_scalar(text: str, node: Any) -> Any:
    """Convert a scalar. A value that only resembles a type, like the date ``2023-02-30``, stays a string."""
    if not isinstance(node, yaml.ScalarNode):
        raise make_yaml_error(text, node, _INVALID_VALUE)
    if len(node.value) > MAX_NUMBER_LENGTH and node.tag != f"{STANDARD_TAG}binary":
        return node.value
    try:
        return _CONSTRUCTOR.yaml_constructors[node.tag](_CONSTRUCTOR, node)
    except ValueError, ArithmeticError, LookupError, AttributeError, yaml.YAMLError:
        if _resolve(node.value) == node.tag:
            return node.value
    raise make_yaml_error(text, node, _INVALID_VALUE)


def _construct_without_tag(loader: Any, node: Any) -> Any:
    if isinstance(node, yaml.MappingNode):
        return loader.construct_yaml_map(node)
    return loader.construct_yaml_seq(node) if isinstance(node, yaml.SequenceNode) else node.value


class CollisionCheckingConstructor(SafeConstructor):
    """The base of every YAML loader. It rejects mappings and sets that would take quadratic time to build."""

    def __init__(self, text: str) -> None:
        SafeConstructor.__init__(self)
        self.text = text

    def construct_mapping(self, node: Any, deep: bool = False) -> Any:  # noqa: FBT001, FBT002  # PyYAML's signature
        if isinstance(node, yaml.MappingNode):
            # Merge first, because the colliding keys can come from several mappings.
            self.flatten_mapping(node)
            if len(node.value) > MAX_COLLIDING_KEYS:
                self._check_collisions(node)
        return BaseConstructor.construct_mapping(self, node, deep)

    def _check_collisions(self, node: Any) -> None:
        # Hashes are stored as strings, so that the document cannot control collisions in this dictionary.
        keys_by_hash: dict[str, set[object]] = {}
        for key_node, _ in node.value:
            key = self.construct_object(key_node)
            if isinstance(key, (int, float, dt.date)):
                keys = keys_by_hash.setdefault(str(hash(key)), set())
                keys.add(key)
                if len(keys) > MAX_COLLIDING_KEYS:
                    excess = f"too many unquoted keys have the same hash (the limit is {MAX_COLLIDING_KEYS})"
                    raise make_limit_error(self.text, get_offset(key_node), excess)


class _Constructor(CollisionCheckingConstructor):
    def __init__(self, text: str) -> None:
        super().__init__(text)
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


_add_constructor: Final[Any] = _Constructor.add_constructor
_add_constructor(None, _construct_without_tag)
for _tag in _CONVERTED_TAGS:
    _add_constructor(_tag, lambda loader, node: _construct_scalar(loader.text, node))

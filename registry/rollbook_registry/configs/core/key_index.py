"""Remembers where the keys and secrets of each configuration are, so that searches parse it only once."""

import zlib
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
lazy import yaml

from rollbook.model.configs import ConfigKey
from rollbook.parsers.findings import ContentError, normalize_content
from rollbook_common.configs.keys.model import MAX_VALUES, Key, KeyedContent, extend_name, relax_name
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES, MAX_KEY_DEPTH
from rollbook_common.configs.secret_masking import find_secrets
from rollbook_registry.configs.core.catalog import StoredConfig
lazy from rollbook.parsers.yaml_events import SAFE_LOADER, prepare_source

MAX_CACHE_BYTES: Final = 32 * 1024 * 1024
"""This limit is enough for 20,000 configurations of 2 KB each."""
_ENTRY_OVERHEAD: Final = 500
_MAX_SIMPLE_NAME: Final = 200

PARSERS: Final = {name: name for name in KEYED_TYPES} | {"text": "yaml"}
"""A data ID often has no extension, and then only the application knows that the content is YAML."""


class KeyIndex(msgspec.Struct, array_like=True, gc=False):
    """The keys of a configuration, as far as it can be parsed.

    Attributes:
        names: The relaxed name of each key, one on each line.
        places: Three columns with a number for each key. The first is the length of its parent's name, which
            is 6 for a key ``port`` that is nested under ``server``. The other two are the character offsets
            at which the key itself starts and ends in the normalized text.
        secrets: The spans of the secrets, in bytes of the normalized text.
    """

    names: str
    places: list[tuple[int, ...]]
    secrets: list[tuple[int, int]]
    is_complete: bool


_DECODER: Final = msgspec.msgpack.Decoder(KeyIndex)


def build_index(content: bytes, config_type: str) -> bytes:
    """Return the compressed index of content whose type is in `PARSERS`."""
    text = normalize_content(content.decode(), PARSERS[config_type])
    keys, is_complete = _scan_simple_yaml(text) if PARSERS[config_type] == "yaml" else [], True
    if not keys:
        parsed = KeyedContent(content, PARSERS[config_type])
        is_complete = not parsed.error
        try:
            for document in parsed.documents:
                keys += _iter_keys(parsed.build_tree([document]), "", 0)
        except ContentError:
            is_complete = False
    names = "\n".join([key[0] for key in keys]).encode(errors="replace").decode()
    places = list(zip(*keys, strict=True))[1:]
    index = KeyIndex(names, places, list(find_secrets(text.encode(), config_type)), is_complete)
    return zlib.compress(msgspec.msgpack.encode(index), level=1)


def _scan_simple_yaml(text: str) -> list[tuple[str, int, int, int]]:
    """Return the keys like `_iter_keys`, but without the cost of building trees.

    Return nothing if the content needs the trees, for example because it has an anchor or an error.
    """
    keys: list[tuple[str, int, int, int]] = []
    opened = [("", False)]  # the name of each open collection, and whether it is a mapping
    name = None  # the name of the key whose value comes next
    try:
        for event in iter(SAFE_LOADER(prepare_source(text)).get_event, None):
            kind, (parent, is_mapping) = type(event), opened[-1]
            if kind is yaml.MappingEndEvent or kind is yaml.SequenceEndEvent:
                opened.pop()
            elif getattr(event, "anchor", None) or len(opened) > MAX_KEY_DEPTH:
                return []
            elif is_mapping and name is None:
                key = event.value if kind is yaml.ScalarEvent else ""
                is_simple = key and key != "<<" and "[" not in key and "\n" not in key
                if not is_simple or len(parent) > _MAX_SIMPLE_NAME or len(keys) > MAX_VALUES:
                    return []
                name = f"{parent}.{relax_name(key)}" if parent else relax_name(key)
                keys.append((name, len(parent), event.start_mark.index, event.end_mark.index))
            else:
                if kind is yaml.MappingStartEvent or kind is yaml.SequenceStartEvent:
                    opened.append((parent if name is None else name, kind is yaml.MappingStartEvent))
                name = None
    except ContentError, ValueError, yaml.YAMLError:
        return []
    return keys


def _iter_keys(key: Key, name: str, parent_length: int) -> Iterator[tuple[str, int, int, int]]:
    if key.node is not None and key.node.key:
        yield name, parent_length, key.node.key_start, key.node.key_end
    if key.collection is not None:
        parent_length = len(name)
    for part, child in key.children.items():
        below = name if isinstance(part, int) else extend_name(name, relax_name(part).replace("\n", " "))
        yield from _iter_keys(child, below, parent_length)


def unpack_index(packed: bytes) -> KeyIndex:
    return _DECODER.decode(zlib.decompress(packed))


class KeyIndexCache:
    """Holds compressed indexes up to `MAX_CACHE_BYTES`, until their configurations change.

    A full cache accepts no further indexes. Every search reads the configurations in the same order, so
    evicting the least recently used index would always remove the one that is needed next.
    """

    def __init__(self) -> None:
        self._indexes: dict[ConfigKey, dict[tuple[str, str], bytes]] = {}
        self.size = 0

    def find(self, config: StoredConfig, config_type: str) -> bytes | None:
        return self._indexes.get(config.key.config, {}).get((config.record.md5, config_type))

    def add(self, config: StoredConfig, config_type: str, packed: bytes) -> None:
        size = len(packed) + _ENTRY_OVERHEAD
        if self.size + size <= MAX_CACHE_BYTES and self.find(config, config_type) is None:
            self._indexes.setdefault(config.key.config, {})[config.record.md5, config_type] = packed
            self.size += size

    def discard(self, keys: Iterable[ConfigKey]) -> None:
        for key in keys:
            for packed in self._indexes.pop(key, {}).values():
                self.size -= len(packed) + _ENTRY_OVERHEAD

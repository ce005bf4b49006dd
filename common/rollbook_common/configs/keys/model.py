"""Arranges the values of a configuration by their Spring property names and profiles.

As in Spring, ``a.b: 1`` and ``a: {b: 1}`` define the same key, ``a[0]=x`` defines a list item, and a later
document overrides an earlier one. Trees contain no references to parents, because the registry relies on
reference counting to free them.
"""

import bisect
import functools
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from rollbook.model.config_content_validation import MASK
from rollbook.parsers.findings import (
    ContentError,
    make_depth_error,
    make_finding,
    make_limit_error,
    normalize_content,
    report_duplicate,
)
from rollbook_common.configs.keys.syntax_tree import (
    LIST,
    MAPPING,
    MAX_KEY_DEPTH,
    SCALAR,
    Node,
    read_json,
    read_properties,
)
from rollbook_common.configs.secret_masking import find_secrets
lazy from rollbook_common.configs.keys.yaml_reader import read_yaml

type Path = tuple[str | int, ...]

DEFAULT_PROFILE: Final = ""
"""Stands for the documents that apply regardless of the active profile."""
PROFILE_KEY: Final = "spring.config.activate.on-profile"
OLD_PROFILE_KEY: Final = "spring.profiles"
"""The key that activates a document before Spring Boot 2.4."""
MAX_VALUES: Final = 35_000
"""Limits a comparison to about 100 MiB of memory. Ordinary content of 1 MiB has about this many values."""
MAX_NAME_CHARACTERS: Final = 8_000_000
"""Limits the combined length of all names. Nesting and aliases can make it far exceed that of the content."""

_PLATFORM_KEY: Final = "spring.config.activate.on-cloud-platform"
_ACTIVATION_CLUE: Final = re.compile("profile|platform", re.IGNORECASE)
_PART: Final = re.compile(r"\[(\d{1,9})\]|\[[^\]]*+\]|[^.\[]++")
_DOT_BEFORE_BRACKET: Final = re.compile(r"(\[[^\]]*+\])|\.(?=\[[^\]])")
_PLAIN_IN_BRACKETS: Final = re.compile(r"\[([a-z][a-z0-9]*)\]")
_INDEX: Final = re.compile(r"\[\d*\]")


@dataclass(slots=True, eq=False, repr=False)
class Key:
    """A key with everything below it.

    ``node`` is the last definition of the key. It is ``None`` for a key that occurs only as part of a dotted
    name. A key can have both a value and children, as in ``log.level=info`` and ``log.level.web=debug``.
    """

    part: str | int = ""
    node: Node | None = None
    children: dict[str | int, Key] = field(default_factory=dict)

    @property
    def scalar(self) -> Node | None:
        node = self.node.resolved if self.node is not None else None
        return node if node is not None and node.kind == SCALAR else None

    @property
    def collection(self) -> Node | None:
        return self.node.resolved if self.node is not None and self.scalar is None else None

    @property
    def has_numeric_keys(self) -> bool:
        """Whether the numbers below this key are map keys, as in ``page[404]``, rather than list indexes.

        List indexes start at 0 and are consecutive, so any gap indicates a map.
        """
        numbers = [part for part in self.children if isinstance(part, int)]
        return max(numbers, default=-1) >= len(numbers)

    @property
    def is_list(self) -> bool:
        if self.collection is not None and self.collection.kind == LIST:
            return True
        return 0 in self.children and not self.has_numeric_keys

    def list_items(self) -> list[Key]:
        return [self.children[index] for index in sorted(p for p in self.children if isinstance(p, int))]

    def find_child(self, part: str | int) -> Key | None:
        """Return a child by any spelling of its name, preferring the exact spelling."""
        if part in self.children or isinstance(part, int):
            return self.children.get(part)
        wanted = relax_part(part)
        names = (name for name in self.children if relax_part(name) == wanted)
        return next((self.children[name] for name in names), None)

    def iter_definitions(self, path: Path = ()) -> Iterator[tuple[Path, Node]]:
        """Yield this key's node, or else the nodes that define its parts, as ``a[0]`` and ``a[1]`` do."""
        if self.node is not None:
            yield path, self.node
        if self.collection is None:
            for part, child in self.children.items():
                yield from child.iter_definitions((*path, part))

    def iter_values(self, path: Path = ()) -> Iterator[tuple[Path, Key]]:
        """Yield this key and the keys below it, if they have a scalar value."""
        if self.scalar is not None:
            yield path, self
        for part, child in self.children.items():
            yield from child.iter_values((*path, part))


def relax_name(name: str) -> str:
    """Normalize a name, so that ``max-active``, ``max_active`` and ``maxActive`` are equal. Drop indexes."""
    name = _INDEX.sub("", name.replace(".[", "[")) if "[" in name else name
    return name.replace("-", "").replace("_", "").lower()


def relax_part(part: str | int) -> str | int:
    """Normalize one part of a name. Spring takes a part in brackets literally, so ``[a]`` equals ``a``."""
    if isinstance(part, int):
        return part
    if plain := _PLAIN_IN_BRACKETS.fullmatch(part):
        return plain[1]
    return part if "[" in part else relax_name(part)


def extend_name(name: str, part: str | int) -> str:
    if isinstance(part, int):
        return f"{name}[{part}]"
    return name + part if not name or part.startswith("[") else f"{name}.{part}"


def format_name(path: Iterable[str | int]) -> str:
    return functools.reduce(extend_name, path, "")


def split_name(name: str) -> list[str | int]:
    """Split a name at its dots and brackets. A malformed name, such as ``a..b``, is a single part.

    As in Spring, a dot before a bracket makes no difference.
    """
    if name.count(".") + name.count("[") > MAX_KEY_DEPTH:
        return [name]
    parts: list[str | int] = [int(found[1]) if found[1] else found[0] for found in _PART.finditer(name)]
    usual = _DOT_BEFORE_BRACKET.sub(r"\1", name) if ".[" in name else name
    return parts if parts and format_name(parts) == usual else [name]


class KeyedContent:
    """Parsed content of one of the `KEYED_TYPES`.

    Attributes:
        text: The content with LF line endings and no byte order mark. All offsets refer to this text.
        error: The reason why only the start of the content could be parsed, if any.
    """

    def __init__(self, content: bytes, config_type: str) -> None:
        self.content = content
        self.type = config_type
        self.text = normalize_content(content.decode(), config_type)
        self.documents: list[Node] = []
        self.error: str = ""
        self.uses_old_profile_key = False
        self._keys = self._name_characters = 0
        try:
            self._read_documents()
        except ContentError as error:
            self.error = str(error)

    def _read_documents(self) -> None:
        read = {"json": read_json, "properties": read_properties, "yaml": read_yaml}[self.type]
        for count, node in enumerate(read(self.text, self.documents), 1):
            if count > MAX_VALUES:
                raise self._make_size_error(node)
        if any(root.kind == SCALAR for root in self.documents):
            raise ContentError(make_finding(self.text, 0, "the content is a single value instead of keys"))

    def _make_size_error(self, node: Node) -> ContentError:
        return make_limit_error(
            self.text, node.start, f"there are too many keys (the limit is {MAX_VALUES:,})"
        )

    def check_duplicates(self) -> None:
        """Raise `ContentError` if a YAML mapping repeats a key, because Spring then rejects the content."""
        nodes = list(self.documents) if self.type == "yaml" else []
        while nodes:
            node, offsets = nodes.pop(), dict[str, int]()
            nodes += node.children
            for child in node.children if node.kind == MAPPING else ():
                start, first = child.key_start, offsets.setdefault(child.key, child.key_start)
                if first != start and not child.is_merge:
                    name = self.mask(start, child.key_end)
                    raise ContentError(report_duplicate(self.text, name, offset=start, first_offset=first))

    def build_tree(self, documents: Iterable[Node]) -> Key:
        """Return the keys of some documents. Raises `ContentError` if all trees together exceed a limit."""
        root = Key()
        for document in documents:
            tree = Key()
            self._add_node(tree, document, depth=0, name_length=0)
            _override(root, tree)
        return root

    def _add_node(self, key: Key, node: Node, *, depth: int, name_length: int) -> None:
        key.node, node = node, node.resolved
        for index, child in enumerate(node.list_entries()):
            parts: list[str | int] = [index] if node.kind == LIST else [child.key]
            if self.type != "json" and ("." in child.key or "[" in child.key):
                parts = split_name(child.key)
            below = key
            for part in parts:
                if part not in below.children:
                    below.children[part] = Key(part)
                    self._keys += 1
                below = below.children[part]
            self._name_characters += name_length + len(child.key)
            if self._keys > 2 * MAX_VALUES or self._name_characters > MAX_NAME_CHARACTERS:
                raise self._make_size_error(child)
            if depth + len(parts) > MAX_KEY_DEPTH:
                raise make_depth_error(self.text, child.start, MAX_KEY_DEPTH)
            self._add_node(below, child, depth=depth + len(parts), name_length=name_length + len(child.key))

    @functools.cached_property
    def uses_unicode_escapes(self) -> bool:
        return re.search(r"\\u[0-9A-Fa-f]{4}", self.text) is not None

    @functools.cached_property
    def profiles(self) -> dict[str, list[Node]]:
        """The documents that each profile activates. ``[dev, prod]`` and ``dev,prod`` name two profiles."""
        found: dict[str, list[Node]] = {DEFAULT_PROFILE: []}
        for document in self.documents:
            for profile in self._read_activation(document):
                found.setdefault(profile, []).append(document)
        return found

    @functools.cached_property
    def definitions(self) -> dict[Node, list[tuple[Path, tuple[str, Node]]]]:
        """The relaxed path, the name and the node of each value, by document."""
        return {
            document: [
                (tuple(map(relax_part, path)), (format_name(path)[:200], key.scalar))
                for path, key in self.build_tree([document]).iter_values()
                if key.scalar
            ]
            for document in self.documents
        }

    def _read_activation(self, document: Node) -> list[str]:
        if self.type == "json" or not _ACTIVATION_CLUE.search(self.text, document.start, document.end):
            return [DEFAULT_PROFILE]
        # This tree is discarded, so it does not count toward the limits.
        counts = self._keys, self._name_characters
        tree = self.build_tree([document])
        self._keys, self._name_characters = counts
        old_profiles = _take_setting(tree, OLD_PROFILE_KEY)
        self.uses_old_profile_key |= bool(old_profiles)
        profiles = _take_setting(tree, PROFILE_KEY) or old_profiles or [DEFAULT_PROFILE]
        platforms = _take_setting(tree, _PLATFORM_KEY)
        return [f"{profile} on {platforms[0]}".strip() for profile in profiles] if platforms else profiles

    def build_profile_tree(self, profile: str) -> Key:
        """Return the keys that a profile's own documents define, without the keys that activate them."""
        tree = self.build_tree(self.profiles.get(profile, ()))
        if profile != DEFAULT_PROFILE:
            for name in (PROFILE_KEY, OLD_PROFILE_KEY, _PLATFORM_KEY):
                _take_setting(tree, name)
        return tree

    @functools.cached_property
    def _secrets(self) -> list[tuple[int, int]]:
        """The spans of the secrets, converted from bytes to characters."""
        data, spans, position, characters = self.text.encode(), [], 0, 0
        for start, end in find_secrets(data, self.type):
            first = characters + len(data[position:start].decode(errors="ignore"))
            position, characters = end, first + len(data[start:end].decode(errors="ignore"))
            spans.append((first, characters))
        return spans

    def mask(self, start: int, end: int) -> str:
        """Return a part of the text with its secrets masked."""
        shown, number = [], bisect.bisect_right(self._secrets, start, key=lambda span: span[1])
        while number < len(self._secrets) and self._secrets[number][0] < end:
            shown += [self.text[start : self._secrets[number][0]], MASK.decode()]
            start, number = self._secrets[number][1], number + 1
        return "".join(shown) + self.text[start:end]

    def has_secret(self, start: int, end: int) -> bool:
        return self.mask(start, end) != self.text[start:end]


def _take_setting(root: Key, name: str) -> list[str]:
    """Remove a setting that is a list or a comma-separated string, and return its items."""
    keys = [root]
    for part in split_name(name):
        if (child := keys[-1].find_child(part)) is None:
            return []
        keys.append(child)
    setting = keys[-1]
    values = [key.scalar.value for key in (setting, *setting.list_items()) if key.scalar is not None]
    if values:
        setting.node = None
        setting.children = {part: key for part, key in setting.children.items() if isinstance(part, str)}
        while len(keys) > 1 and not keys[-1].children and keys[-1].scalar is None:
            empty = keys.pop()
            del keys[-1].children[empty.part]
    return list(dict.fromkeys(item.strip() for value in values for item in value.split(",") if item.strip()))


def _override(key: Key, later: Key) -> None:
    """Merge a later document into a tree. Spring replaces a list as a whole, instead of merging its items."""
    if later.is_list:
        for item in key.list_items():
            del key.children[item.part]
    key.node = later.node or key.node
    for part, child in later.children.items():
        if part in key.children:
            _override(key.children[part], child)
        else:
            key.children[part] = child

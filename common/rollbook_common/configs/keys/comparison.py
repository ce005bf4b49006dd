"""Finds the keys, values and list items in which two configurations differ."""

import itertools
import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from rollbook.model.config_content_validation import MASK
from rollbook.parsers.findings import ContentError
from rollbook_common.configs.keys.model import Key, KeyedContent, extend_name, format_name, relax_part
from rollbook_common.configs.keys.syntax_tree import LIST
from rollbook_common.configs.text_diff import match_lines

ADDED: Final = "added"
"""Only the source has the value, so promoting the difference adds it to the target."""
REMOVED: Final = "removed"
CHANGED: Final = "changed"
REORDERED: Final = "reordered"
"""Both lists have the same items in another order. This difference cannot be promoted."""
RESPELLED: Final = "respelled"
"""``slave_1`` and ``slave1`` are one property, but two keys of a map. This difference cannot be promoted."""

MAX_SHOWN_CHARACTERS: Final = 1000
# These keys identify a list item. Rules such as rate limits rarely have an ID or a name, so they are
# identified by their `resource` or `path`.
_LABEL_KEYS: Final = ("id", "name", "resource", "path")
_SHORTCUT_NAME: Final = re.compile(r"\w*(?:Header|Parameter|Query|Cookie)=[^,]*|[\w.-]+(?==)")
"""Matches the part that identifies a gateway's predicate or filter, such as ``AddRequestHeader=X-Auth``."""


class UnparsableError(ValueError):
    """Raised if the keys of one side cannot be read."""

    def __init__(self, reason: str, *, is_source: bool) -> None:
        super().__init__(reason)
        self.is_source = is_source


@dataclass(slots=True, eq=False, repr=False)
class Pair:
    """A key of the source and its counterpart in the target. It is a difference if ``change`` is set.

    Attributes:
        label: The part of the name that identifies a list item by its content, as in ``[id=orders]``.
        is_whole: Whether the difference includes the keys below this key, as it does for a list item.
        position: For an added list item, the number of the target's items that precede it.
        is_item: Whether the key is a list item, whose index can change.
    """

    source: Key | None
    target: Key | None
    profiles: tuple[str, ...]
    parent: Pair | None = None
    label: str = ""
    change: str = ""
    is_whole: bool = False
    position: int = 0
    is_item: bool = False

    @property
    def part(self) -> str | int:
        # An item that both lists have is named by its index in the source.
        key = self.source or self.target
        return key.part if key is not None else ""

    @property
    def name(self) -> str:
        return format_name(pair.label or pair.part for pair in self.list_ancestry()[1:])

    def list_ancestry(self) -> list[Pair]:
        """Return the pairs from the root down to this pair."""
        return [*self.parent.list_ancestry(), self] if self.parent is not None else [self]

    def make_child(self, source: Key | None, target: Key | None) -> Pair:
        return Pair(source, target, self.profiles, self)

    def make_item(self, source: Key | None, target: Key | None, label: str) -> Pair:
        return Pair(source, target, self.profiles, self, label, is_item=True)


class ShownDifference(NamedTuple):
    """A difference formatted for display. A value is ``None`` if that side does not have the key."""

    name: str
    profiles: str
    change: str
    source: str | None
    target: str | None

    def __repr__(self) -> str:
        return f"ShownDifference({self.change})"  # the values may be revealed secrets


class Comparison:
    """The differences between a source configuration and the target to which they can be promoted.

    Profiles that activate the same documents on both sides are compared together, so that a document for
    ``[dev, prod]`` contributes each difference once.

    Raises:
        UnparsableError: a side has invalid syntax or exceeds a limit.
    """

    def __init__(self, source: KeyedContent, target: KeyedContent) -> None:
        self.source, self.target = source, target
        # Most JSON is read by programs other than Spring, which require the exact spelling of a key.
        self.is_exact = source.type == target.type == "json"
        self._relax = str if self.is_exact else relax_part
        groups: dict[Hashable, list[str]] = {}
        for profile in self._read_profiles(source) | self._read_profiles(target):
            documents = tuple(tuple(side.profiles.get(profile, ())) for side in (source, target))
            groups.setdefault(documents, []).append(profile)
        self.roots = [
            Pair(self._read_tree(source, profiles[0]), self._read_tree(target, profiles[0]), tuple(profiles))
            for profiles in groups.values()
        ]
        self.differences = [difference for root in self.roots for difference in self._compare(root)]

    def _read_profiles(self, side: KeyedContent) -> dict[str, None]:
        try:
            if not side.error:
                side.check_duplicates()
                return dict.fromkeys(side.profiles)
        except ContentError as error:
            side.error = str(error)
        raise UnparsableError(side.error, is_source=side is self.source)

    def _read_tree(self, side: KeyedContent, profile: str) -> Key:
        try:
            return side.build_profile_tree(profile)
        except ContentError as error:
            raise UnparsableError(str(error), is_source=side is self.source) from None

    def _compare(self, pair: Pair) -> Iterator[Pair]:
        source, target = pair.source or Key(), pair.target or Key()
        if pair.source and pair.target and not pair.is_item and source.part != target.part:
            yield Pair(source, target, pair.profiles, pair.parent, change=RESPELLED)
        if pair.parent is not None and _differs_as_a_whole(pair):
            pair.is_whole = True
            pair.change = CHANGED if pair.source and pair.target else ADDED if pair.source else REMOVED
            yield pair
            return
        if self._read_value(source) != self._read_value(target):
            pair.change = CHANGED if source.scalar and target.scalar else ADDED if source.scalar else REMOVED
            yield pair
        for child in self._match_names(pair, source, target):
            yield from self._compare(child)
        if source.has_numeric_keys or target.has_numeric_keys:
            for part in dict.fromkeys(key.part for key in source.list_items() + target.list_items()):
                child = pair.make_child(source.children.get(part), target.children.get(part))
                yield from self._compare(child)
        else:
            yield from self._compare_items(pair, source.list_items(), target.list_items())

    def _read_value(self, key: Key) -> tuple[str, bool] | None:
        node = key.scalar
        return (node.value, node.is_typed and self.source.type == self.target.type) if node else None

    def _match_names(self, pair: Pair, source: Key, target: Key) -> Iterator[Pair]:
        """Pair the children by name. Exact matches come first, because a map can have similar keys."""
        unmatched: dict[str | int, list[Key]] = {}
        for part, key in target.children.items():
            if isinstance(part, str) and part not in source.children:
                unmatched.setdefault(self._relax(part), []).append(key)
        for part, key in source.children.items():
            if isinstance(part, str):
                similar = unmatched.get(self._relax(part))
                yield pair.make_child(key, target.children.get(part) or (similar.pop() if similar else None))
        for key in itertools.chain.from_iterable(unmatched.values()):
            yield pair.make_child(None, key)

    def _compare_items(self, pair: Pair, sources: list[Key], targets: list[Key]) -> Iterator[Pair]:
        if not sources and not targets:
            return
        labels = label_items(sources, targets)
        matches = self._match_items(sources, targets, labels)
        position, differing = 0, set()
        for index, item in enumerate(sources):
            child = pair.make_item(item, targets[matches[index]] if index in matches else None, labels[item])
            position = child.position = matches[index] + 1 if index in matches else position
            for difference in self._compare(child):
                differing.add(index)
                yield difference
        for index in sorted(set(range(len(targets))) - set(matches.values())):
            # If `paths[1]` already refers to a source item that differs, name the target's item
            # `paths[target=1]`.
            label = labels[targets[index]] or (f"[target={index}]" if index in differing else "")
            yield from self._compare(pair.make_item(None, targets[index], label))
        order = [matches[index] for index in sorted(matches)]
        if order != sorted(order):
            yield Pair(pair.source, pair.target, pair.profiles, pair.parent, pair.label, REORDERED)

    def _match_items(self, sources: list[Key], targets: list[Key], labels: dict[Key, str]) -> dict[int, int]:
        """Map the indexes of the source's items to the indexes of their counterparts."""
        # An item is identified by its label, or otherwise by its entire content.
        numbers: dict[Hashable, int] = {}
        old, new = (
            [numbers.setdefault(labels[item] or self.summarize(item), len(numbers)) for item in items]
            for items in (sources, targets)
        )
        # A diff finds the items that are in the same order, even if some of them are repeated.
        blocks = match_lines(*(b"".join(b"%d\n" % number for number in side) for side in (old, new)))
        matches = {block.a + n: block.b + n for block in blocks for n in range(block.size)}
        moved: dict[int, list[int]] = {}
        for index in sorted(set(range(len(new))) - set(matches.values()), reverse=True):
            moved.setdefault(new[index], []).append(index)
        unmatched = [index for index in range(len(old)) if index not in matches]
        matches |= {index: moved[old[index]].pop() for index in unmatched if moved.get(old[index])}
        # The remaining items may have been edited. Match them by label, or else by their first entry or by a
        # prefix such as `Path=`.
        matches |= _match_remaining(sources, targets, matches, lambda item: labels[item] or _find_start(item))
        # If each environment has its own hosts, `{host: test-db}` corresponds to `{host: prod-db}` although
        # nothing has matched. In lists of equal length, match such unlabeled mappings by position. If other
        # items have matched, however, a mapping with a different first entry is a different item.
        taken = set(matches.values())
        for index, items in enumerate(zip(sources, targets, strict=True) if len(old) == len(new) else ()):
            if index in matches or index in taken or any(labels[item] or item.scalar for item in items):
                continue
            if not taken or _find_start(items[0]) == _find_start(items[1]):
                matches[index] = index
        return matches

    def summarize(self, item: Key) -> Hashable:
        """Return a value that is equal for keys whose content is equal."""
        return frozenset(
            (tuple(self._relax(str(part)) for part in path), self._read_value(key))
            for path, key in item.iter_values()
        )

    def show(self, pair: Pair, *, reveal: bool = False) -> ShownDifference:
        """Describe a difference, with secrets masked unless ``reveal`` is set."""
        name = ""
        for step in pair.list_ancestry()[1:]:
            side, key = (self.source, step.source) if step.source else (self.target, step.target or Key())
            is_hidden = not reveal and _has_secret_name(side, key, step.label)
            name = extend_name(name, MASK.decode() if is_hidden else step.label or step.part)
        values = (
            _show_key(side, key, pair, reveal=reveal) if key else None
            for side, key in ((self.source, pair.source), (self.target, pair.target))
        )
        return ShownDifference(_shorten(name), _shorten(", ".join(pair.profiles)), pair.change, *values)


def label_items(*lists: list[Key]) -> dict[Key, str]:
    """Return a label such as ``[id=orders]`` for each item. It is empty if it would not be unique."""
    labels = {item: _find_label(item)[0] for items in lists for item in items}
    counts = [Counter(labels[item] for item in items) for items in lists]
    return {
        item: "" if any(count[label] > 1 for count in counts) else label for item, label in labels.items()
    }


def _match_remaining(
    sources: list[Key], targets: list[Key], matches: dict[int, int], identify: Callable[[Key], Hashable]
) -> dict[int, int]:
    """Match the items that have no counterpart yet, if exactly one on each side has the same identity."""
    groups: dict[Hashable, tuple[list[int], list[int]]] = {}
    for side, (items, taken) in enumerate(((sources, set(matches)), (targets, set(matches.values())))):
        for index, item in enumerate(items):
            # A prefix such as `Path=` identifies a string only if no other string in the list shares it, so
            # also count the strings that are already matched.
            if index not in taken or item.scalar is not None:
                groups.setdefault(identify(item), ([], []))[side].append(index)
    return {old[0]: new[0] for old, new in groups.values() if len(old) == len(new) == 1}


def _find_start(item: Key) -> Hashable:
    """Return the first key and value of a mapping, or the ``Path`` of a string such as ``Path=/orders``."""
    path, first = next(item.iter_values(), ((), item))
    value = first.scalar.value if first.scalar is not None else ""
    shortcut = None if path else _SHORTCUT_NAME.match(value)
    return path, shortcut[0] if shortcut else value


def _find_label(item: Key) -> tuple[str, Key | None]:
    for name in _LABEL_KEYS:
        key = item.children.get(name)
        if key is not None and key.scalar is not None and key.scalar.value:
            return f"[{name}={key.scalar.value}]", key
    return "", None


def _differs_as_a_whole(pair: Pair) -> bool:
    """Return whether a difference must be promoted as a whole rather than key by key."""
    if pair.source is not None and pair.target is not None:
        source, target = pair.source.node, pair.target.node
        return source is not None and target is not None and source.resolved.kind != target.resolved.kind
    key = pair.source or pair.target or Key()
    is_empty = key.collection is not None and not key.children
    return isinstance(key.part, int) or key.is_list or is_empty


def _has_secret_name(side: KeyedContent, key: Key, label: str) -> bool:
    """Return whether a key's name or label contains a secret.

    This happens if part of a secret, such as a line of a pasted private key, is parsed as a key.
    """
    if label and (labeling := _find_label(key)[1]) is not None and labeling.node is not None:
        return side.has_secret(labeling.node.start, labeling.node.end)
    node = key.node
    return node is not None and isinstance(key.part, str) and side.has_secret(node.key_start, node.key_end)


def _show_key(side: KeyedContent, key: Key, pair: Pair, *, reveal: bool) -> str | None:
    if pair.change == RESPELLED:
        return MASK.decode() if not reveal and _has_secret_name(side, key, "") else _shorten(str(key.part))
    is_whole = pair.is_whole
    if is_whole and key.collection is not None and not key.children:
        return "[]" if key.collection.kind == LIST else "{}"
    values = key.iter_values() if is_whole else [((), key)] * (key.scalar is not None)
    lines = []
    for path, each in itertools.islice(values, MAX_SHOWN_CHARACTERS):
        node = each.node
        assert node is not None  # noqa: S101  # every key with a value has a node
        span, name = (node.resolved.start, node.resolved.end), format_name(path)
        text = side.text[slice(*span)] if reveal else side.mask(*span)
        if not reveal and node.anchor is not None and side.has_secret(node.start, node.end):
            # In `password: *shared`, only the alias is recognized as a secret. The text comes from the
            # anchor, whose name looks harmless, so mask it here.
            text = MASK.decode()
        lines.append(_shorten(f"{name}: {text}" if name else text))
    return _shorten("\n".join(lines)) if lines or is_whole else None


def _shorten(text: str) -> str:
    text = text.encode(errors="replace").decode()  # JSON escapes can produce lone surrogates.
    return text if len(text) <= MAX_SHOWN_CHARACTERS else text[:MAX_SHOWN_CHARACTERS] + "…"

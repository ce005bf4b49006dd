"""Carries selected differences over to the target, or sets one key, without changing anything else.

Each change is made twice: to the target's tree of keys, which is simple, and to its text, which is not. The
edited text is then parsed, and it is accepted only if its values equal those of the edited tree. This catches
all edits with side effects, such as a change to a YAML anchor that other keys share.
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from rollbook.errors import Problem
from rollbook.parsers.findings import ContentError
from rollbook.phrases import Phrase
from rollbook_common.configs.keys.comparison import (
    ADDED,
    CHANGED,
    REMOVED,
    RESPELLED,
    Comparison,
    Pair,
    label_items,
)
from rollbook_common.configs.keys.model import (
    DEFAULT_PROFILE,
    OLD_PROFILE_KEY,
    PROFILE_KEY,
    Key,
    KeyedContent,
    Path,
    format_name,
    relax_name,
    relax_part,
    split_name,
)
from rollbook_common.configs.keys.overrides import find_spelling_conflict
from rollbook_common.configs.keys.syntax_tree import LIST, MAPPING, SCALAR, Node
from rollbook_common.configs.keys.text_edits import (
    GARBLED_IN_PROPERTIES,
    NON_ASCII,
    Edits,
    TextEditor,
    escape,
    format_key,
    quote,
)

_JSON_LITERAL: Final = re.compile(r"true|false|null|-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?", re.ASCII)
_NEEDS_BRACKETS: Final = re.compile(r"(?![A-Za-z0-9_][A-Za-z0-9_-]*\Z)[^.\[\]]+")
_MISREAD_KEY: Final = re.compile(r"\A[\s\x00-\x1f]|[\s\x00-\x1f]\Z")
_AFTER_CONTINUED_COMMENT: Final = re.compile(r"^[ \t\f]*+[#!].*\\\n[ \t\f]*+([^#!\s].*)", re.MULTILINE)
_PROPERTY_ESCAPES: Final = str.maketrans({"\\": r"\\", "\n": r"\n", "\r": r"\r", "\t": r"\t", "\f": r"\f"})


def promote(comparison: Comparison, chosen: Sequence[Pair]) -> bytes:
    """Return the target's content with the chosen differences resolved. The comparison cannot be reused.

    Raises:
        Problem: 400 ``bad_value`` if the content cannot be edited safely.
    """
    if comparison.source.type != comparison.target.type:
        raise _make_unsafe_error(Phrase("the two configurations have different formats"))
    # The values below a key can be promoted even if its spelling differs. The target keeps its spelling.
    selected = {pair for pair in chosen if pair.change != RESPELLED}
    if chosen and not selected:
        raise _make_unsafe_error(Phrase("the spelling of a key cannot be promoted"))
    # If the source has only a `test` profile and the target only a `prod` profile, the key would go into a
    # new `test` document that the target's applications never activate. Reject such a promotion.
    used = [name for name, roots in comparison.target.profiles.items() if any(r.children for r in roots)]
    is_unrelated = bool(used) and comparison.source.profiles.keys().isdisjoint(used)
    if is_unrelated and any(pair.profiles[0] not in comparison.target.profiles for pair in selected):
        reason = Phrase(
            "the target only has documents for other profiles (%(profiles)s), so a new document would not "
            "change its effective values",
            profiles=", ".join(used)[:200],
        )
        raise _make_unsafe_error(reason)
    in_order = [difference for difference in comparison.differences if difference in selected]
    return _Promotion(comparison.source, comparison.target, comparison.roots).apply(in_order)


def find_differences(comparison: Comparison, name: str, profile: str) -> list[Pair] | None:
    """Return the differences at or below a key, or ``None`` if neither side has that key.

    Raises:
        Problem: 400 ``bad_value`` if the key differs, but only as part of another difference.
    """
    root = next((root for root in comparison.roots if profile in root.profiles), None)
    if root is None:
        return None
    for pair in comparison.differences:
        if pair.is_item and pair.source is None and profile in pair.profiles and pair.name == name:
            return [pair]  # A name such as ``paths[target=1]`` exists only in the comparison.
    source, target = (
        _find_key(side, name, is_exact=comparison.is_exact) for side in (root.source, root.target)
    )
    if source is None and target is None:
        return None

    def is_named(pair: Pair) -> bool:
        if pair.source is not None:
            return pair.source is source
        # Only the target has this key. If both lists have an item at `routes[1]`, that name refers to the
        # source's item. It also selects the target's item, unless that item has a label such as `[id=orders]`
        # by which it can be named.
        return pair.target is target and (source is None or not pair.label)

    # The logger ``com.shop`` is a value of its own, which does not include ``com.shop.dao``.
    is_value = all(key is None or key.scalar is not None for key in (source, target))
    found = [
        pair
        for pair in comparison.differences
        if any(map(is_named, [pair] if is_value else pair.list_ancestry()))
    ]
    if found:
        return found
    involved = {
        key
        for pair in comparison.differences
        for side in filter(None, (pair.source, pair.target))
        for key in ([key for _, key in side.iter_values()] if pair.is_whole else [side])
    }
    is_equal = comparison.summarize(source or Key()) == comparison.summarize(target or Key())
    if not is_equal or source in involved or target in involved:
        raise Problem(
            "bad_value",
            f"{name} belongs to a list item that only one side has, or that has another index on each side; "
            "list the differences, and name the key as it is listed",
        )
    return []


def _resolve_name(root: Key | None, name: str, *, is_exact: bool) -> str:
    """Return the dotted name for a placeholder, or for the environment variable of an existing key."""
    if placeholder := re.fullmatch(r"\$\{([^:}]+).*", name):
        return placeholder[1]
    is_variable = name.isupper() and "_" in name and "." not in name
    if root is None or is_exact or not is_variable or root.find_child(name) is not None:
        return name
    paths = (path for path, _ in root.iter_values())
    return next((format_name(p) for p in paths if relax_name("".join(map(str, p))) == relax_name(name)), name)


def _find_key(key: Key | None, name: str, *, is_exact: bool) -> Key | None:
    name = _resolve_name(key, name, is_exact=is_exact)
    if key is not None and name in key.children:
        return key.children[name]  # In JSON, a dot can be part of a key.
    for part in split_name(name):
        key = _find_child(key, part, is_exact=is_exact) if key is not None else None
    return key


def _find_child(key: Key, part: str | int, *, is_exact: bool) -> Key | None:
    labels = label_items(key.list_items())
    child = key.children.get(part) if is_exact else key.find_child(_bracket(part)) or key.find_child(part)
    return child or next((item for item, label in labels.items() if label == part), None)


def _bracket(part: str | int) -> str | int:
    """Put a map key such as ``/pay/**`` in brackets, without which Spring drops its special characters."""
    return f"[{part}]" if isinstance(part, str) and _NEEDS_BRACKETS.fullmatch(part) else part


def set_value(target: KeyedContent, name: str, value: str, profile: str = DEFAULT_PROFILE) -> bytes:
    """Return the content with one key set to a value. The key is created if it does not exist.

    Raises:
        UnparsableError: the content cannot be parsed.
        Problem: 400 ``bad_value`` if the key cannot be set safely.
    """
    comparison = Comparison(target, target)
    roots, is_exact = comparison.roots, comparison.is_exact
    if not any(profile in root.profiles for root in roots):
        roots.append(Pair(Key(), Key(), (profile,)))
    pair = next(root for root in roots if profile in root.profiles)
    name = _resolve_name(pair.target, name, is_exact=is_exact)
    is_literal = pair.target is not None and name in pair.target.children
    parts: Sequence[str | int] = [name] if is_literal else split_name(name)
    # Describe the value as a difference from a source that consists of this one key.
    for part in parts:
        parent = pair.target or Key()
        existing = _find_child(parent, part, is_exact=is_exact)
        is_item = not parent.has_numeric_keys if isinstance(part, int) else re.match(r"\[\w+=", part)
        if existing is None and is_item:
            raise Problem("bad_value", f"{pair.name or 'the content'} has no list item {format_name([part])}")
        is_verbatim = is_exact or pair.parent is None or part in parent.children
        written = part if is_verbatim else _bracket(part)
        pair = pair.make_child(Key(written, None if existing else Node(MAPPING, 0, 0)), existing)
    if pair.target is not None and pair.target.is_list and pair.target.scalar is None:
        raise Problem("bad_value", f"{name} is a {LIST}; name one of its values instead")
    if pair.target is not None and pair.target.collection is not None:
        raise Problem(
            "bad_value", f"{name} is a {pair.target.collection.kind}; name one of its values instead"
        )
    old = pair.target.scalar if pair.target is not None else None
    # Reject a new key that Spring would not read as it is written. Spring trims whitespace from keys. In
    # properties, it also expands `a[]` to a list, and reads `\#a` as a comment.
    is_special = target.type == "properties" and (name.startswith(("#", "!")) or name.endswith("[]"))
    if old is None and not is_exact and (is_special or _MISREAD_KEY.search(name)):
        raise Problem(
            "bad_value",
            f"invalid key {quote(name)}: must not start or end with whitespace, and in properties must not "
            "start with # or ! or end with []",
        )
    source = _write_entry(target, pair.name, value, old)
    pair.source, pair.change = Key(pair.part, source.documents[0].children[0]), CHANGED if old else ADDED
    return _Promotion(source, target, roots).apply([pair])


def _write_entry(target: KeyedContent, name: str, value: str, old: Node | None) -> KeyedContent:
    """Return content that defines one value, with the quotes and type of the value that it replaces."""
    if target.type == "properties":
        escaped_name = re.sub(r"[=: #!]", r"\\\g<0>", name.translate(_PROPERTY_ESCAPES))
        entry = f"{escaped_name}=" + re.sub(r"\A ", r"\\ ", value.translate(_PROPERTY_ESCAPES))
        # Escapes work with every loader, but they are hard to read. Omit them if the file's authors already
        # write non-ASCII text without them.
        is_utf8 = not target.text.isascii() and not target.uses_unicode_escapes
        entry = escape(GARBLED_IN_PROPERTIES if is_utf8 else NON_ASCII, entry)
    elif target.type == "json":
        is_literal = _JSON_LITERAL.fullmatch(value) and (old is None or old.is_typed)
        entry = f'{{"_": {value if is_literal else quote(value)}}}'
    else:
        old_quote = target.text[old.start : old.end][:1] if old is not None else ""
        written = {"'": "'" + value.replace("'", "''") + "'", '"': quote(value)}.get(old_quote, value)
        content = KeyedContent(f"_: {written}".encode(), "yaml")
        node = content.documents[0].children[0] if not content.error else None
        is_exact = node is not None and node.kind == SCALAR and node.value == value and not node.is_typed
        entry = f"_: {written if is_exact and value else quote(value)}"
    return KeyedContent(entry.encode(), target.type)


class _Promotion:
    def __init__(self, source: KeyedContent, target: KeyedContent, roots: list[Pair]) -> None:
        self._source, self._target, self._roots = source, target, roots
        self._edits = Edits()
        self._documents: dict[Pair, Node] = {}
        """The document that receives the new top-level keys of each root."""

    def apply(self, chosen: Sequence[Pair]) -> bytes:
        if any(pair.change not in {ADDED, REMOVED, CHANGED} for pair in chosen):
            raise _make_unsafe_error(Phrase("the order of a list cannot be promoted"))
        for pair in chosen:
            self._plan_edit(pair)
        _change_trees(chosen, keeps_nodes=self._target.type == "properties")
        _check_items_take_effect(chosen)
        editor = TextEditor(self._source.text, self._target, self._edits)
        if self._target.type == "properties":
            trees = {document: root.target or Key() for root, document in self._documents.items()}
            edited = editor.edit_properties(
                trees, {n for root in self._target.documents for n in root.children}
            )
        else:
            edited = editor.edit_tree()
        result = KeyedContent(edited, self._target.type)
        self._verify(result)
        if conflict := find_spelling_conflict(self._target.content, edited, result.type):
            raise _make_unsafe_error(conflict)
        if result.type == "properties":
            self._check_comments(chosen, result.text)
        return edited

    def _check_comments(self, chosen: Sequence[Pair], edited: str) -> None:
        """Reject an edit if a comment hides a promoted key, or would hide another key in the target.

        If a comment ends with a backslash, Spring Boot treats the next line as part of it. Java does not.
        """
        hidden = {found.start(1) for found in _AFTER_CONTINUED_COMMENT.finditer(self._source.text)}
        copied = {node.key_start for p in chosen for _, node in _list_definitions(p, p.source or Key())}
        before, after = (set(_AFTER_CONTINUED_COMMENT.findall(text)) for text in (self._target.text, edited))
        if hidden & copied or after - before:
            raise _make_unsafe_error(Phrase("a comment that ends with a backslash hides a key from Spring"))

    def _plan_edit(self, pair: Pair) -> None:
        edits, ancestry = self._edits, pair.list_ancestry()
        document = self._find_document(ancestry[0])
        source, target = pair.source or Key(), pair.target or Key()
        if pair.change == CHANGED and source.node is not None and target.node is not None:
            # An alias is changed at its anchor, which is correct if all keys that share it were chosen.
            edits.replaced[target.node if pair.is_whole else target.node.resolved] = source.node
        elif pair.change == REMOVED:
            edits.removed.update(node for _, node in _list_definitions(pair, target))
            for step in ancestry:
                if step.source is None and step.target is not None and step.target.node is not None:
                    edits.prunable.add(step.target.node)
        elif self._target.type != "properties":
            self._plan_addition(ancestry, document)

    def _plan_addition(self, ancestry: list[Pair], document: Node) -> None:
        # The entry goes into the innermost collection that the target already has.
        container, steps = document, ancestry[1:]
        for number, step in enumerate(ancestry[1:-1], 2):
            if step.target is not None and step.target.collection is not None:
                container, steps = step.target.collection, ancestry[number:]
        pair, entries = steps[-1], self._edits.added.setdefault(container, {})
        definitions = _list_definitions(pair, pair.source or Key())
        if container.kind == LIST:
            entries[pair.position, str(pair.part)] = definitions[0][1]
            return
        # Missing parents are nested or dotted as they are in the source.
        position, path = len(container.children), list[str | int]()
        for step in steps[:-1]:
            path.append(step.part)
            if step.source is not None and step.source.collection is not None and not step.source.is_list:
                nested = entries.setdefault((position, self._format_key(path, step.source.node)), {})
                entries, path = nested if isinstance(nested, dict) else {}, []
        for below, node in definitions:
            entries[position, self._format_key([*path, pair.part, *below], node)] = node

    def _format_key(self, path: Iterable[str | int], node: Node | None) -> str:
        name, written = format_name(path), self._source.text[node.key_start : node.key_end] if node else ""
        return quote(name) if self._target.type == "json" else format_key(name, written)

    def _find_document(self, root: Pair) -> Node:
        """Return the last document of a profile, or plan to append one."""
        if root in self._documents:
            return self._documents[root]
        target = self._target
        if existing := target.profiles.get(root.profiles[0]):
            # An empty document, as after a final "---", is used only if there is no other.
            return self._documents.setdefault(root, max(reversed(existing), key=lambda d: bool(d.children)))
        end = len(target.text) + (not target.text.endswith("\n") and bool(target.text))
        document, profiles = Node(MAPPING, end, end), ",".join(root.profiles)
        # Older versions of Spring Boot ignore `PROFILE_KEY` and would apply the document to every profile, so
        # use the same key as the existing documents.
        example = target if len(target.profiles) > 1 else self._source
        key = OLD_PROFILE_KEY if example.uses_old_profile_key else PROFILE_KEY
        heading = (
            f"---\n{key}: {format_key(profiles)}\n" if target.type == "yaml" else f"#---\n{key}={profiles}\n"
        )
        if profiles == DEFAULT_PROFILE and target.documents:
            # A document at the end would override the documents of the profiles.
            raise _make_unsafe_error(Phrase("the target has no document that applies to all profiles"))
        self._edits.new_documents[document] = heading if profiles != DEFAULT_PROFILE else ""
        return self._documents.setdefault(root, document)

    def _verify(self, edited: KeyedContent) -> None:
        try:
            edited.check_duplicates()
            is_valid = not edited.error and edited.profiles.keys() <= {
                profile for root in self._roots for profile in root.profiles
            }
            trees = [edited.build_profile_tree(root.profiles[0]) for root in self._roots]
        except ContentError:
            is_valid = False
        if not is_valid:
            raise _make_unsafe_error(Phrase("the result would not be valid, for example because of an alias"))
        for root, tree in zip(self._roots, trees, strict=True):
            intended, actual = _count_values(root.target or Key()), _count_values(tree)
            for path, value, _ in itertools.chain(actual - intended, intended - actual):
                name = _describe_key(path, (root.target or Key(), tree), root.profiles)
                similar = {(path, value + "\n", False), (path, value.removesuffix("\n"), False)}
                if not self._target.text.endswith("\n") and not similar.isdisjoint(intended - actual):
                    reason = Phrase(
                        "the content does not end with a line feed, so the edit would change the final line "
                        "break of the multi-line value of %(key)s; add a line feed at the end first",
                        key=name,
                    )
                    raise _make_unsafe_error(reason)
                raise _make_unsafe_error(
                    Phrase(
                        "the edit would leave %(key)s with an unintended value, for example because it "
                        "shares a YAML anchor or a document with another key, or is defined twice",
                        key=name,
                    )
                )


def _list_definitions(pair: Pair, key: Key) -> list[tuple[Path, Node]]:
    """Return the nodes that make up one side of a difference."""
    return list(itertools.islice(key.iter_definitions(), None if pair.is_whole else 1))


def _change_trees(chosen: Sequence[Pair], *, keeps_nodes: bool) -> None:
    """Apply the differences to the target's trees, which then serve to verify the edited text."""
    new_items: dict[Key, dict[int, list[Key]]] = {}
    removed_items: set[Key] = set()
    for pair in chosen:
        source = pair.source or Key()
        parent = _make_target(pair.parent) if pair.parent is not None else Key()
        if pair.is_item and pair.is_whole and pair.change != CHANGED:
            additions = new_items.setdefault(parent, {}).setdefault(pair.position, [])
            if pair.target is None:
                additions.append(source)
            else:
                removed_items.add(pair.target)
            continue
        target = _make_target(pair)
        if pair.change == CHANGED and keeps_nodes and target.node and source.node:
            target.node.value = source.node.value
        else:
            target.node = source.node if pair.is_whole or source.scalar else None
        if pair.is_whole:
            target.children = source.children
    for parent, additions_by_position in new_items.items():
        old_items, items = parent.list_items(), []
        for position, item in enumerate(old_items):
            items += additions_by_position.get(position, []) + [item] * (item not in removed_items)
            del parent.children[item.part]
        parent.children.update(enumerate(items + additions_by_position.get(len(old_items), [])))


def _check_items_take_effect(chosen: Sequence[Pair]) -> None:
    """Reject a new item such as ``paths[0]`` beside ``paths=/a,/b``, because Spring reads only the latter."""
    for pair in chosen:
        parent = pair.parent.target if pair.parent is not None else None
        if pair.is_item and pair.change == ADDED and parent is not None and parent.scalar is not None:
            reason = Phrase(
                "the target defines this list as a single value, so Spring would ignore the new item; also "
                "promote the removal of that value, or edit it instead"
            )
            raise _make_unsafe_error(reason)


def _make_target(pair: Pair) -> Key:
    """Return the target's key of a pair, and create it if necessary."""
    if pair.target is None:
        pair.target = Key(pair.part)
        if pair.parent is not None:
            _make_target(pair.parent).children[pair.part] = pair.target
    return pair.target


def _count_values(tree: Key) -> Counter[tuple[tuple[str | int, ...], str, bool]]:
    return Counter(
        (tuple(map(relax_part, path)), node.value, node.is_typed)
        for path, key in tree.iter_values()
        if (node := key.scalar) is not None
    )


def _describe_key(path: Sequence[str | int], trees: Iterable[Key], profiles: Sequence[str]) -> str:
    """Return the name of a key as it is written, given its relaxed path."""
    names = []
    for key in trees:
        parts = []
        for part in path:
            key = key.find_child(part) or Key(part)  # noqa: PLW2901
            parts.append(key.part)
        names.append(format_name(parts))
    name = next((name for name in names if name != format_name(path)), names[0])[:200]
    return f"{name} ({', '.join(profiles)})" if profiles[0] != DEFAULT_PROFILE else name


def _make_unsafe_error(reason: Phrase) -> Problem:
    return Problem("bad_value", Phrase("the content cannot be edited safely: %(reason)s", reason=reason))

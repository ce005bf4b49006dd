"""Finds the values that an edit changes indirectly, and the placeholders that it leaves undefined."""

from __future__ import annotations

import itertools
import re
from typing import TYPE_CHECKING, Final

from rollbook.phrases import Phrase
from rollbook_common.configs.keys.model import DEFAULT_PROFILE, format_name, relax_part, split_name
from rollbook_common.configs.secret_masking import MASK

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_common.configs.keys.model import KeyedContent, Path
    from rollbook_common.configs.keys.syntax_tree import Node

    _Values = dict[Path, tuple[str, Node]]
    """The name and the value of each key, by its relaxed path."""

_MAX_PROFILES: Final = 20
_MAX_DOCUMENTS: Final = 100
_MAX_PLACEHOLDERS_PER_VALUE: Final = 100
_PLACEHOLDER: Final = re.compile(r"\$\{([^\s${}:]{1,300})([:}])")
_SELECTS_PROFILES: Final = {
    ("spring", "profiles", name) for name in ("active", "default", "include", "group")
}


def iter_side_effects(after: KeyedContent, before: KeyedContent) -> Iterator[Phrase]:
    """Yield the warnings for each profile. Raises `ContentError` if the content exceeds a limit."""
    old, new = ({id(d): _read_values(side, d) for d in side.documents} for side in (before, after))
    edited_for_all: dict[Path, None] = {}
    defined = {path for values in new.values() for path in values}
    for profile in itertools.islice(after.profiles, _MAX_PROFILES if len(new) <= _MAX_DOCUMENTS else 0):
        old_own, new_own = _merge(before, old, {profile}), _merge(after, new, {profile})
        was = _merge(before, old, {DEFAULT_PROFILE, profile})
        now = _merge(after, new, {DEFAULT_PROFILE, profile})
        edited, changed = _find_changes(old_own, new_own), _find_changes(was, now)
        if profile == DEFAULT_PROFILE:
            edited_for_all = edited
        # A value can change without being edited: a list in a profile's document replaces the whole
        # default list, and an alias shares its anchor's value.
        nodes: dict[Node, Path] = {}
        for path in changed:
            name, node = now.get(path) or was[path]
            if nodes.setdefault(node, path) != path or (path not in edited and path not in edited_for_all):
                yield Phrase("the effective value of %(key)s changes too", key=name)
            if path[:3] in _SELECTS_PROFILES and len(after.profiles) > 1:
                yield Phrase(
                    "%(key)s selects profiles, so the values in their documents change too", key=name
                )
        yield from _follow_placeholders(after, was, now, changed, defined if not profile else set())


def _follow_placeholders(
    content: KeyedContent, was: _Values, now: _Values, changed: dict[Path, None], elsewhere: set[Path]
) -> Iterator[Phrase]:
    """Report the keys that refer to changed keys. Keys in ``elsewhere`` are defined by some profile."""
    # Scan each value only once, because any number of aliases can share it.
    old_nodes = {node for _, node in was.values()}
    known = {found[1] for node in old_nodes for found in _find_placeholders(node)}
    users: dict[Path, list[Path]] = {}
    for node, (path, name) in {node: (path, name) for path, (name, node) in now.items()}.items():
        for found in _find_placeholders(node):
            target = tuple(map(relax_part, split_name(found[1])))
            users.setdefault(target, []).append(path)
            is_missing = target not in now and target not in elsewhere and target[0] != "random"
            if is_missing and (target in was or found[1] not in known):
                yield from _describe_missing_key(content, name, node, found)
    pending, seen = list(changed), set(changed)
    for path in pending:
        for user in users.get(path, ()):
            if user not in seen:
                seen.add(user)
                pending.append(user)
                yield Phrase(
                    "the effective value of %(key)s changes too, because it refers to %(other)s",
                    key=now[user][0],
                    other=(now.get(path) or was[path])[0],
                )


def _describe_missing_key(
    content: KeyedContent, key: str, node: Node, found: re.Match[str]
) -> Iterator[Phrase]:
    is_secret = found[0] not in content.mask(node.start, node.end) and content.has_secret(
        node.start, node.end
    )
    missing = MASK.decode() if is_secret else found[1]
    if found[2] == "}":
        yield Phrase(
            "%(key)s refers to %(missing)s, which this configuration does not define; Spring cannot "
            "start unless it is defined elsewhere",
            key=key,
            missing=missing,
        )
    elif not found[1].isupper():  # An environment variable with a default is meant to be optional.
        yield Phrase(
            "%(key)s uses its default unless %(missing)s is defined elsewhere, because this configuration "
            "does not define it",
            key=key,
            missing=missing,
        )


def _find_placeholders(node: Node) -> Iterator[re.Match[str]]:
    return itertools.islice(_PLACEHOLDER.finditer(node.value), _MAX_PLACEHOLDERS_PER_VALUE)


def _read_values(content: KeyedContent, document: Node) -> _Values:
    keys = content.build_tree([document]).iter_values()
    return {
        tuple(map(relax_part, path)): (format_name(path)[:200], key.scalar)
        for path, key in keys
        if key.scalar
    }


def _merge(content: KeyedContent, values: dict[int, _Values], profiles: set[str]) -> _Values:
    """Return the values that some profiles see together. A later document replaces a list as a whole."""
    active = {id(document) for profile in profiles for document in content.profiles.get(profile, ())}
    merged: _Values = {}
    for later in (each for number, each in values.items() if number in active):
        lists = {path[: path.index(0)] for path in later if 0 in path}
        for path in list(merged) if lists else ():
            if any(path[:n] in lists for n, part in enumerate(path) if isinstance(part, int)):
                del merged[path]
        merged.update(later)
    return merged


def _find_changes(old: _Values, new: _Values) -> dict[Path, None]:
    def read(values: _Values, path: Path) -> int | None:
        # A string caches its hash, so this is quick even if many aliases share a long value.
        return hash(values[path][1].value) if path in values else None

    return {path: None for path in new | old if read(old, path) != read(new, path)}

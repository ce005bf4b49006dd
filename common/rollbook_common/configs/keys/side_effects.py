"""Finds the values that an edit changes indirectly or not at all, and the placeholders that it breaks."""

import graphlib
import itertools
import re
from collections.abc import Iterator
from typing import Final

from rollbook.model.config_content_validation import MASK
from rollbook.phrases import Phrase
from rollbook_common.configs.keys.model import DEFAULT_PROFILE, KeyedContent, Path, relax_part, split_name
from rollbook_common.configs.keys.syntax_tree import Node

type _Values = dict[Path, tuple[str, Node]]
"""The name and the value of each key, by its relaxed path."""

MAX_PROFILES: Final = 20
_MAX_DOCUMENTS: Final = 100
_MAX_PLACEHOLDERS_PER_VALUE: Final = 100
_PLACEHOLDER: Final = re.compile(r"\$\{([^\s${}:]{1,300})([:}])")
_CANONICAL_NAME: Final = re.compile(r"(?:[a-z0-9.-]|\[[^\]]*+\])++")
_USUALLY_EXTERNAL: Final = re.compile(
    r"[A-Z][A-Z0-9_]*|(?:random|java|os|spring\.cloud\.client)\..+|user\.(?:home|dir|name)"
    r"|spring\.(?:application\.name|profiles\.active)"
)
_SELECTS_PROFILES: Final = {("spring", "profiles", "active"), ("spring", "profiles", "default")}
_UNCHECKED_SETTING: Final = re.compile(
    r"(?i)spring\.(?:profiles\.(?:group|include|(?:active|default)(?=\[1\]|=.*,))|config\.import"
    r"|config\.activate\.on.?cloud.?platform|cloud\.nacos\.config\.(?:shared|extension).?configs)\b"
)
"""Matches the ``name=value`` of a setting that combines profiles or loads other configurations."""


def iter_unchecked_features(content: KeyedContent) -> Iterator[str | Phrase]:
    """Yield the features that `iter_side_effects` ignores, because it checks one profile at a time."""
    values = [value for keys in content.definitions.values() for _, value in keys]
    settings = (_UNCHECKED_SETTING.match(f"{name}={node.value[:200]}") for name, node in values)
    yield from (found[0] for found in settings if found)
    if any(re.search("[!&|]", profile) for profile in content.profiles):
        yield Phrase("profile expressions")
    if len(content.profiles) - 1 > MAX_PROFILES or len(content.documents) > _MAX_DOCUMENTS:
        yield Phrase("more than %(n)s profiles or %(m)s documents", n=MAX_PROFILES, m=_MAX_DOCUMENTS)
    if len(content.documents) > 1 and re.search(r":\s+\[ *\]", content.text):
        yield Phrase("empty lists that override other documents")
    for text in {node.value for _, node in values}:
        if text.count("${") > _MAX_PLACEHOLDERS_PER_VALUE or re.search(r"\$\{[^${}:]*+\$\{", text):
            yield Phrase("nested placeholder names or too many placeholders in one value")


def iter_side_effects(after: KeyedContent, before: KeyedContent) -> Iterator[Phrase]:
    """Yield the warnings for each profile. Raises `ContentError` if the content exceeds a limit."""
    if max(len(before.documents), len(after.documents)) > _MAX_DOCUMENTS:
        return
    old_default, new_default = (_merge(side, {DEFAULT_PROFILE}) for side in (before, after))
    edited_for_all = _find_changes(old_default, new_default)
    shared: dict[tuple[str, Node], list[str]] = {}
    for profile in itertools.islice(after.profiles, MAX_PROFILES + 1):
        if profile not in before.profiles:
            yield Phrase(
                "a document for the profile %(profile)s is added; the effective values are unchanged unless "
                "that profile is active",
                profile=profile,
            )
        old_own, new_own = _merge(before, {profile}), _merge(after, {profile})
        was, now = (_merge(side, {DEFAULT_PROFILE, profile}) for side in (before, after))
        edited, changed = _find_changes(old_own, new_own), _find_changes(was, now)
        for path in edited:
            shared.setdefault(new_own.get(path) or old_own[path], []).append(profile)
        by_profile = [new_default.get(p) or old_default[p] for p in edited_for_all if p not in changed]
        yield from (_describe_override(name, profile) for name, _ in by_profile)
        by_default = [new_own[p] for p in edited if p in new_own and now.get(p) != new_own[p]]
        yield from (_describe_override(name, DEFAULT_PROFILE) for name, _ in by_default)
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
        yield from _follow_placeholders(after, was, now, changed, profile)
    for (name, _), profiles in shared.items():
        if len(profiles) > 1:
            yield Phrase(
                "%(key)s changes for all of these profiles, which share a document: %(profiles)s",
                key=name,
                profiles=", ".join(profiles)[:200],
            )


def _describe_override(name: str, profile: str) -> Phrase:
    key = re.split(r"\[\d", name)[0]  # Spring replaces a list as a whole.
    if not profile:
        return Phrase(
            "the effective value of %(key)s is unchanged, because a later document overrides it", key=key
        )
    return Phrase(
        "the effective value of %(key)s is unchanged for the profile %(profile)s, whose document "
        "overrides it",
        key=key,
        profile=profile,
    )


def _follow_placeholders(
    content: KeyedContent, was: _Values, now: _Values, changed: dict[Path, None], profile: str
) -> Iterator[Phrase]:
    """Report broken placeholders, and the keys that refer to changed keys."""
    # The default documents can rely on a key that only the documents of profiles define.
    keys = itertools.chain.from_iterable(content.definitions.values())
    defined = {name: path for path, (name, _) in keys if path in now or profile == DEFAULT_PROFILE}
    paths = set(defined.values())
    # Scan each value only once, because any number of aliases can share it.
    old_nodes = {node for _, node in was.values()}
    known = {found[1] for node in old_nodes for found in _find_placeholders(node)}
    users: dict[Path, list[Path]] = {}
    for node, (path, name) in {node: (path, name) for path, (name, node) in now.items()}.items():
        for found in _find_placeholders(node):
            target = tuple(map(relax_part, split_name(found[1])))
            # Spring accepts any spelling of a key only if the placeholder is in lowercase with hyphens.
            is_relaxed = _CANONICAL_NAME.fullmatch(found[1])
            was_defined = target in was and (is_relaxed or was[target][0] == found[1])
            if found[1] in defined or (is_relaxed and target in paths):
                users.setdefault(target, []).append(path)
            elif was_defined or not (found[1] in known or _USUALLY_EXTERNAL.fullmatch(found[1])):
                yield _describe_missing_key(content, name, node, found)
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
    try:
        graphlib.TopologicalSorter({path: users.get(path, ()) for path in pending}).prepare()
    except graphlib.CycleError as error:
        name = now[error.args[1][0]][0]
        yield Phrase("%(key)s refers to itself, so Spring cannot resolve it, even with a default", key=name)


def _describe_missing_key(content: KeyedContent, key: str, node: Node, found: re.Match[str]) -> Phrase:
    span = node.start, node.end
    missing = MASK.decode() if found[0] not in content.mask(*span) and content.has_secret(*span) else found[1]
    if found[2] == "}":
        return Phrase(
            "%(key)s refers to %(missing)s, which this configuration does not define; Spring cannot "
            "start unless it is defined elsewhere",
            key=key,
            missing=missing,
        )
    return Phrase(
        "%(key)s uses its default unless %(missing)s is defined elsewhere, because this configuration "
        "does not define it",
        key=key,
        missing=missing,
    )


def _find_placeholders(node: Node) -> Iterator[re.Match[str]]:
    return itertools.islice(_PLACEHOLDER.finditer(node.value), _MAX_PLACEHOLDERS_PER_VALUE)


def _merge(content: KeyedContent, profiles: set[str]) -> _Values:
    """Return the values that some profiles see together. A later document replaces a list as a whole."""
    active = {document for profile in profiles for document in content.profiles.get(profile, ())}
    merged: _Values = {}
    for later in (dict(keys) for document, keys in content.definitions.items() if document in active):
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

"""Finds the edits that applications will not see, or that change more than the user has named."""

import contextlib
import itertools
from typing import Final

from rollbook.parsers.findings import ContentError
from rollbook.phrases import Phrase
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.side_effects import MAX_PROFILES, iter_side_effects, iter_unchecked_features
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES

_MAX_WARNINGS: Final = 20


def list_override_warnings(before: bytes, after: bytes, config_type: str) -> list[Phrase]:
    """Explain where the effective values do not follow an edit, or change along with it."""
    if config_type not in KEYED_TYPES or before == after:
        return []
    sides = KeyedContent(after, config_type), KeyedContent(before, config_type)
    if any(side.error for side in sides):
        return [_describe_unchecked(Phrase("content that it cannot parse"))]
    found: dict[str, Phrase] = {}
    try:
        unchecked = (_describe_unchecked(name) for side in sides for name in iter_unchecked_features(side))
        for warning in itertools.chain(unchecked, iter_side_effects(*sides)):
            found[str(warning)] = warning
            if len(found) == _MAX_WARNINGS:
                return [*found.values(), Phrase("further warnings are not shown")]
    except ContentError:
        return [*found.values(), _describe_unchecked(Phrase("content with this many keys"))]
    return list(found.values())


def _describe_unchecked(feature: str | Phrase) -> Phrase:
    return Phrase("other values may change, because the preview does not cover %(feature)s", feature=feature)


def find_spelling_conflict(before: bytes, after: bytes, config_type: str) -> Phrase | None:
    """Report an edited key that has another value under a second spelling in the same profile."""
    if config_type not in {"properties", "yaml"}:
        return None
    old, new = KeyedContent(before, config_type), KeyedContent(after, config_type)
    with contextlib.suppress(ContentError):  # `list_override_warnings` reports an exceeded limit.
        for profile, documents in itertools.islice(new.profiles.items(), MAX_PROFILES + 1):
            old_keys = (key for each in old.profiles.get(profile, ()) for key in old.definitions[each])
            known = {(name, node.value) for _, (name, node) in old_keys}
            keys = [key for each in documents for key in new.definitions[each]]
            last = dict(keys)
            for path, (name, node) in keys:
                other, rival = last[path]
                is_edited = not known >= {(name, node.value), (other, rival.value)}
                if is_edited and name != other and node.value != rival.value:
                    return Phrase(
                        "Spring reads only one of %(key)s on line %(line)s and %(other)s on line "
                        "%(other_line)s; remove one of them first",
                        key=name,
                        line=new.text.count("\n", 0, node.start) + 1,
                        other=other,
                        other_line=new.text.count("\n", 0, rival.start) + 1,
                    )
    return None

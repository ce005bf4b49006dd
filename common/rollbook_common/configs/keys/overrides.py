"""Finds the edits that applications will not see, or that change more than the user has named."""

from __future__ import annotations

import contextlib
import itertools
import re
from typing import TYPE_CHECKING, Final

from rollbook.parsers.findings import ContentError
from rollbook.phrases import Phrase
from rollbook_common.configs.keys.comparison import Comparison, UnparsableError
from rollbook_common.configs.keys.model import Key, KeyedContent, relax_part
from rollbook_common.configs.keys.side_effects import iter_side_effects
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_common.configs.keys.model import Path

_MAX_WARNINGS: Final = 20


def list_override_warnings(before: bytes, after: bytes, config_type: str) -> list[Phrase]:
    """Explain where the effective values do not follow an edit, or change along with it."""
    if config_type not in KEYED_TYPES:
        return []

    def parse() -> tuple[KeyedContent, KeyedContent]:
        # All trees that are built from one `KeyedContent` share a limit, so each check needs its own copy.
        return KeyedContent(after, config_type), KeyedContent(before, config_type)

    found: dict[str, Phrase] = {}
    with contextlib.suppress(UnparsableError, ContentError):
        for warning in itertools.chain(_iter_warnings(Comparison(*parse())), iter_side_effects(*parse())):
            found[str(warning)] = warning
            if len(found) == _MAX_WARNINGS:
                return [*found.values(), Phrase("further warnings are not shown")]
    return list(found.values())


def _iter_warnings(comparison: Comparison) -> Iterator[Phrase]:
    edited = comparison.source
    for profile in sorted(edited.profiles.keys() - comparison.target.profiles.keys()):
        yield Phrase(
            "a document for the profile %(profile)s is added; the effective values are unchanged unless that "
            "profile is active",
            profile=profile,
        )
    # Record the last document of each profile that defines each key.
    definitions: dict[Path, dict[str, int]] = {}
    for profile, documents in edited.profiles.items():
        for document in documents if len(edited.documents) > 1 else ():
            for path in _iter_settings(edited.build_tree([document])):
                definitions.setdefault(path, {})[profile] = document.start
    for pair in comparison.differences:
        if len(pair.profiles) > 1:
            yield Phrase(
                "%(key)s changes for all of these profiles, which share a document: %(profiles)s",
                key=comparison.show(pair).name,
                profiles=", ".join(pair.profiles)[:200],
            )
        steps = list(itertools.takewhile(lambda step: not step.is_item, pair.list_ancestry()))
        path = tuple(relax_part(step.part) for step in steps[1:])
        key = next(step.source for step in reversed(steps) if step.source)
        position = next((node.start for _, node in key.iter_definitions()), len(edited.text))
        for profile, start in definitions.get(path, {}).items():
            # Profiles such as `dev` and `prod` are rarely active together, so assume that neither overrides
            # the other. An expression such as `!dev` can be active along with other profiles.
            is_alternative = all(re.fullmatch(r"[\w.-]+", name) for name in (profile, *pair.profiles))
            if start > position and (profile in pair.profiles or not is_alternative):
                yield _describe_override(comparison.show(steps[-1]).name, profile)


def _iter_settings(key: Key, path: Path = ()) -> Iterator[Path]:
    """Yield the relaxed path of each value. A list is one value, because Spring replaces it as a whole."""
    if key.scalar is not None or key.is_list:
        yield path
    for part, child in key.children.items():
        yield from _iter_settings(child, (*path, relax_part(part)))


def _describe_override(key: str, profile: str) -> Phrase:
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

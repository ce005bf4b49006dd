"""Compares the keys of two stored configurations, and drafts the promotion of selected differences."""

from collections.abc import Collection
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.configs.keys.comparison import (
    ADDED,
    CHANGED,
    Comparison,
    Pair,
    ShownDifference,
    UnparsableError,
)
from rollbook_common.configs.keys.model import KeyedContent
from rollbook_common.configs.keys.promotion import promote
from rollbook_common.configs.keys.syntax_tree import KEYED_TYPES
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.parse_and_diff_queue import run_by_size

type _Sides = list[tuple[bytes, str]]

MAX_DIFFERENCES: Final = 500
"""Maximum number of differences that a page lists. Their numbers must fit in the URL of the editor."""


class KeyComparison(NamedTuple):
    """The first differences between two configurations, and their total number.

    Attributes:
        versions: Identifies both versions, because differences are selected by their position in the list.
        error: The reason why the keys cannot be compared, if any.
        is_source_invalid: Whether the error is in the source, as opposed to the target.
        changed: The number of keys that both sides have, but with different values.
    """

    rows: list[ShownDifference]
    total: int
    versions: str
    error: str = ""
    is_source_invalid: bool = False
    changed: int = 0

    @property
    def needs_attention(self) -> bool:
        """Whether anything other than values differs. Values are expected to vary by environment."""
        return bool(self.error) or self.total > self.changed


async def compare_keys(
    center: ConfigCenter,
    source: StoredConfig,
    target: StoredConfig,
    *,
    limit: int,
    reveal: bool = False,
    is_summary: bool = False,
) -> KeyComparison | None:
    """Return ``None`` if either side is encrypted or has a format without keys."""
    if (sides := _read_sides(center, source, target)) is None:
        return None
    versions = _identify_versions(source, target)

    def compare() -> KeyComparison:
        try:
            comparison = _parse(sides)
        except UnparsableError as error:
            return KeyComparison([], 0, versions, str(error), error.is_source)
        pairs = comparison.differences
        structural = [pair for pair in pairs if pair.change != CHANGED]
        # In a summary, the keys that the target lacks come first. Scalar list items come last, because they
        # are often host names, which are expected to differ between environments.
        structural.sort(key=lambda pair: (_is_plain_item(pair), pair.change != ADDED))
        listed = structural if is_summary and structural else pairs
        rows = [comparison.show(pair, reveal=reveal) for pair in listed[:limit]]
        return KeyComparison(rows, len(pairs), versions, changed=len(pairs) - len(structural))

    return await run_by_size(len(source.content) + len(target.content), compare)


async def draft_promotion(
    center: ConfigCenter, source: StoredConfig, target: StoredConfig, versions: str, numbers: Collection[str]
) -> bytes:
    """Return the target's content with some of the differences from `compare_keys` carried over.

    Raises:
        Problem: 409 if a side has changed since the comparison, or 400 if the edit would not be safe.
    """
    sides = _read_sides(center, source, target)
    if sides is None or versions != _identify_versions(source, target):
        detail = Phrase("one of the configurations has changed since you compared them. Compare them again")
        raise Problem("conflict", detail)

    def edit() -> bytes:
        try:
            comparison = _parse(sides)
        except UnparsableError as error:
            raise Problem("bad_value", str(error)) from None
        listed = enumerate(comparison.differences[:MAX_DIFFERENCES])
        return promote(comparison, [pair for number, pair in listed if str(number) in numbers])

    return await run_by_size(len(source.content) + len(target.content), edit)


def _is_plain_item(pair: Pair) -> bool:
    return pair.is_item and any(key and key.scalar for key in (pair.source, pair.target))


def _read_sides(center: ConfigCenter, *configs: StoredConfig) -> _Sides | None:
    sides = [(c.content, select_format(c.key.config.data_id, center.catalog.find_type(c))) for c in configs]
    is_encrypted = any(config.record.encrypted_data_key for config in configs)
    return sides if not is_encrypted and all(type_ in KEYED_TYPES for _, type_ in sides) else None


def _parse(sides: _Sides) -> Comparison:
    return Comparison(*(KeyedContent(*side) for side in sides))


def _identify_versions(source: StoredConfig, target: StoredConfig) -> str:
    return f"{source.record.version}-{target.record.version}"

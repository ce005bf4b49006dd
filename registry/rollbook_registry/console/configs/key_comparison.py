"""Finds the keys that only one of two configurations has."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from rollbook.parsers.findings import ContentError
from rollbook_common.configs.keys import KEYED_TYPES, list_settings
from rollbook_registry.configs.core.secret_masking import MASK, guess_format, mask_secrets
from rollbook_registry.configs.parse_and_diff_queue import run_by_size

if TYPE_CHECKING:
    from rollbook_registry.configs.config_center import ConfigCenter
    from rollbook_registry.configs.core.catalog import StoredConfig


class KeyComparison(NamedTuple):
    """The keys that only one side has.

    ``names`` contains the first few for each side, and ``counts`` contains the totals. ``error`` is set
    instead if a side cannot be parsed.
    """

    names: tuple[list[str], ...] = ()
    counts: tuple[int, ...] = ()
    error: str = ""


async def compare_keys(
    center: ConfigCenter, old: StoredConfig, new: StoredConfig, *, limit: int
) -> KeyComparison | None:
    """Return ``None`` if either side is encrypted or has a format without keys."""
    sides = [
        (each.content, guess_format(each.key.config, center.catalog.find_type(each))) for each in (old, new)
    ]
    is_encrypted = old.record.encrypted_data_key or new.record.encrypted_data_key
    if is_encrypted or not KEYED_TYPES.issuperset(config_type for _, config_type in sides):
        return None
    return await run_by_size(len(old.content) + len(new.content), _compare, sides, limit)


def _compare(sides: list[tuple[bytes, str]], limit: int) -> KeyComparison:
    try:
        old, new = (list_settings(*side) for side in sides)
    except ContentError as error:
        return KeyComparison(error=str(error))
    names, counts = [], []
    for side, own, other in zip(sides, (old, new), (new, old), strict=True):
        extra = [setting for relaxed, setting in own.items() if relaxed not in other]
        # Part of a secret, such as a line of a pasted private key, can be parsed as a key. Show a name only
        # if it is still visible after masking.
        masked = mask_secrets(*side).decode() if extra else ""
        names.append([name if written in masked else MASK.decode() for name, written in extra[:limit]])
        counts.append(len(extra))
    return KeyComparison(tuple(names), tuple(counts))

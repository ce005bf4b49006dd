"""Decides what an import changes, and rejects it if a record differs and overwriting was not requested."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rollbook.errors import Problem
from rollbook_common.program.wording import format_count
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange


class ImportPlan(NamedTuple):
    changes: list[KeyChange]
    unchanged: int

    @property
    def deleted_keys(self) -> set[str]:
        return {key for key, value in self.changes if value is None}

    def summarize(self) -> str:
        gone = len(self.deleted_keys)
        text = f"{format_count(len(self.changes) - gone, 'record')} written, {self.unchanged} unchanged"
        return f"{text}, {gone} deleted" if gone else text


def plan_import(
    wanted: Mapping[str, bytes],
    existing: Mapping[str, bytes],
    *,
    overwrite: bool = False,
    replace: bool = False,
    is_same: Callable[[str, bytes, bytes], bool] = RECORD_CODEC.is_same_record,
) -> ImportPlan:
    """Compute the changes needed to import records into a store. The values can also be digests.

    Args:
        overwrite: Overwrite existing records that have the same key.
        replace: Overwrite existing records, and delete all records that are not in ``wanted``.
        is_same: Returns whether two different values of a key are equivalent.

    Raises:
        Problem: 409 ``conflict`` if a record exists with a different value and neither option is set.
    """
    other = {key for key, value in wanted.items() if existing.get(key) != value}
    if not (overwrite or replace):
        other -= {key for key in other & existing.keys() if is_same(key, existing[key], wanted[key])}
    differing = sorted(other & existing.keys())
    if differing and not (overwrite or replace):
        more = f" and {len(differing) - 1} more already exist" if len(differing) > 1 else " already exists"
        raise Problem(
            "conflict",
            f"{differing[0]}{more} with a different value; use --overwrite to overwrite existing records",
        )
    changes = [KeyChange(key, wanted[key]) for key in sorted(other)]
    if replace:
        changes += [KeyChange(key, None) for key in sorted(existing) if key not in wanted]
    return ImportPlan(changes, len(wanted) - len(other))

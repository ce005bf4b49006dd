"""Decides what a move has to change in etcd, by merging the changes of both sides.

A move leaves its source behind as it was, so the target of the next move contains stale records. Comparing
both sides with their baseline (see `storage.move_state`) distinguishes stale records from new ones. A record
that only one side has changed or deleted takes that side's state. A record that both sides have changed is a
conflict, which only the user can resolve.

All records in this module, including those in a plan, are represented by the digests of their values.
"""

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Final, Literal, NamedTuple

from rollbook.errors import Problem
from rollbook_common.program.wording import format_count
from rollbook_registry.configs.core.records import CONFIG_TEXTS
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.generated_records import are_all_generated, is_generated, is_history
from rollbook_registry.storage.move_state import digest_value
from rollbook_registry.tools.records.write_order import CONFIG_KINDS, name_unit

type Side = Literal["sqlite", "etcd"]

MAX_NAMED_CONFLICTS: Final = 10

_NO_DIGEST: Final = digest_value(None)
_ABSENT: Final = frozenset({_NO_DIGEST})
_TEXT_PREFIX: Final = f"{CONFIG_TEXTS.name}/"


class Ancestry(NamedTuple):
    """The common ancestor of the database and etcd, which serves as the base of a three-way merge."""

    digests: Mapping[str, frozenset[bytes]] | None
    """The baseline. ``None`` means that it is unknown, so every difference is a conflict."""
    started_empty: bool = False
    """Whether the database was created by a registry that started empty while its records were in etcd."""


class MovePlan(NamedTuple):
    changes: list[KeyChange]
    """The changes that turn the records in etcd into the merged records."""
    conflicts: dict[str, Side]
    """The records that both sides changed, and the side that was kept."""


def infer_ancestry(
    *,
    file: Mapping[str, bytes],
    etcd: Mapping[str, bytes],
    moved: Mapping[str, bytes] | None,
    used_etcd: bool,
) -> Ancestry:
    """Infer the ancestry of a database that has no baseline.

    Args:
        moved: The records in the database that an earlier move renamed, if there is one.
        used_etcd: Whether a registry has kept a local copy of etcd in the same directory.
    """
    if moved is None and not used_etcd:
        return Ancestry({})
    if moved == file:
        return Ancestry(make_digests(file))
    # Ignore matching configuration content, because the operator republishes it to an empty registry.
    is_copy = moved is None or any(
        value in (etcd.get(key), moved.get(key))
        for key, value in file.items()
        if not key.startswith(_TEXT_PREFIX)
    )
    if is_copy and not are_all_generated(file):
        return Ancestry(None)
    return Ancestry({}, started_empty=True)


def plan_move(
    *,
    file: Mapping[str, bytes],
    etcd: Mapping[str, bytes],
    ancestry: Ancestry,
    equivalent: Container[str],
    prefer: Side | None,
) -> MovePlan:
    """Merge the records of a database into those of etcd.

    ``equivalent`` contains the keys whose values are different encodings of the same record.

    Raises:
        Problem: 409 ``conflict`` if both sides have changed a record and ``prefer`` is not set.
    """
    baseline = ancestry.digests
    is_etcd_unused = are_all_generated(etcd)
    if is_etcd_unused:
        baseline = {}
    elif baseline is not None and _lacks_most_records(etcd, baseline):
        # A different etcd cluster is more likely than a mass deletion, so treat all differences as conflicts.
        baseline = None

    # The two histories are merged, so they never conflict.
    plan = MovePlan([KeyChange(key, file[key]) for key in file if is_history(key) and key not in etcd], {})
    unresolved = []
    for unit, keys in _group_differences(file=file, etcd=etcd, equivalent=equivalent).items():
        side = None if baseline is None else _find_changed_side(keys, file=file, etcd=etcd, baseline=baseline)
        if side is None:
            if is_etcd_unused:
                side = prefer or "sqlite"
            elif ancestry.started_empty and _was_recreated(keys):
                side = prefer or "etcd"
            else:
                side = prefer
            if side is None:
                unresolved.append(unit)
                continue
            plan.conflicts[unit] = side
        if side == "sqlite":
            plan.changes.extend(KeyChange(key, file.get(key)) for key in keys)
    if unresolved:
        raise _make_conflict_error(unresolved, has_baseline=baseline is not None)
    plan.changes.sort(key=lambda change: (change.value is None, change.key))
    return plan


def make_digests(records: Mapping[str, bytes]) -> dict[str, frozenset[bytes]]:
    return {key: frozenset({digest}) for key, digest in records.items()}


def make_pending_digests(
    *, file: Mapping[str, bytes], etcd: Mapping[str, bytes], plan: MovePlan
) -> dict[str, frozenset[bytes]]:
    """Return the baseline that applies while a plan is being written, in case the move is interrupted.

    Each changed record may still have its old value in etcd, or its new value, or none at all, because a
    history entry can be replaced in two writes. None of these is a change by someone else.
    """
    return make_digests(file) | {
        key: _ABSENT | {etcd.get(key, _NO_DIGEST), digest or _NO_DIGEST} for key, digest in plan.changes
    }


def name_conflicts(units: list[str]) -> str:
    more = len(units) - MAX_NAMED_CONFLICTS
    return ", ".join(units[:MAX_NAMED_CONFLICTS]) + (f", and {more} more" if more > 0 else "")


def _group_differences(
    *, file: Mapping[str, bytes], etcd: Mapping[str, bytes], equivalent: Container[str]
) -> dict[str, list[str]]:
    differences: dict[str, list[str]] = defaultdict(list)
    for key in sorted(file.keys() | etcd.keys()):
        if file.get(key) != etcd.get(key) and key not in equivalent and not is_history(key):
            differences[name_unit(key)].append(key)
    return differences


def _find_changed_side(
    keys: list[str],
    *,
    file: Mapping[str, bytes],
    etcd: Mapping[str, bytes],
    baseline: Mapping[str, frozenset[bytes]],
) -> Side | None:
    """Return the only side that has changed these records, or ``None`` if both have."""
    if all(etcd.get(key, _NO_DIGEST) in baseline.get(key, _ABSENT) for key in keys):
        return "sqlite"
    if all(baseline.get(key, _ABSENT) == {file.get(key, _NO_DIGEST)} for key in keys):
        return "etcd"
    return None


def _lacks_most_records(etcd: Mapping[str, bytes], baseline: Mapping[str, frozenset[bytes]]) -> bool:
    expected = [key for key, digests in baseline.items() if digests.isdisjoint(_ABSENT)]
    return 2 * sum(key not in etcd for key in expected) > len(expected)


def _was_recreated(keys: list[str]) -> bool:
    """Return whether a record was generated again, or a configuration republished with the same content."""
    if keys[0].partition("/")[0] in CONFIG_KINDS:
        return not any(key.startswith(_TEXT_PREFIX) for key in keys)
    return is_generated(keys[0])


def _make_conflict_error(units: list[str], *, has_baseline: bool) -> Problem:
    if not has_baseline:
        cause = f"it is unknown which side is newer for {format_count(len(units), 'record')}: "
        cause += name_conflicts(units)
    elif len(units) == 1:
        cause = f"{units[0]} already exists with a different value, or was deleted on one side"
    else:
        cause = f"both sides have changed {len(units)} records: {name_conflicts(units)}"
    return Problem(
        "conflict",
        f"the SQLite database and etcd have diverged, so nothing was moved; {cause}. Choose the side to keep "
        "for these records with --prefer sqlite or --prefer etcd (with Helm, set store.etcd.prefer). The "
        "other side's records are saved in the data directory",
    )

"""Orders and batches writes so that an interruption leaves every configuration readable.

A store limits the size of a commit, so an import or a move takes many. All records of a configuration go into
one commit if they fit. Otherwise, each version still switches from the old metadata and content to the new in
a single commit, and its history is written around that switch in an order that keeps it valid.
"""

import math
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from rollbook_registry.configs.core.records import (
    CONFIG_HISTORY,
    CONFIG_TEXTS,
    CONFIGS,
    ConfigChange,
    HistoryKey,
    VersionKey,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.codec import UnreadableRecord
from rollbook_registry.storage.core.interface import KeyChange, fits_in_batch, measure_batch

CONFIG_KINDS: Final = frozenset({CONFIGS.name, CONFIG_TEXTS.name, CONFIG_HISTORY.name})


class Boundary(IntEnum):
    """What separates a step from the previous one. A batch ends at the highest boundary that it contains."""

    RECORD = 0
    PHASE = 1
    UNIT = 2


class Step(NamedTuple):
    """Changes that must be committed together, and their preconditions."""

    changes: list[KeyChange]
    expect: Mapping[str, bytes | None]
    boundary: Boundary = Boundary.UNIT


class VersionRecords(NamedTuple):
    """The keys to write for a configuration's regular version, or for one of its gray releases."""

    metadata: str
    """The key of the metadata record, whether or not that record changes."""
    current: list[str]
    """The keys of the metadata and the content, if they change."""
    history: dict[str, int]
    """The keys of the history entries that change, and their version numbers."""


class HistoryOrder(NamedTuple):
    """The history entries to delete and to write, before and after the version switches."""

    delete_before: list[str]
    write_before: list[str]
    write_after: list[str]
    delete_after: list[str]


def name_unit(key: str) -> str:
    """Return a name that all records of a configuration share. Any other record is a unit of its own."""
    kind, *parts = key.split("/")
    return "/".join([CONFIGS.name, *parts[:3]]) if kind in CONFIG_KINDS else key


def group_into_units(keys: Iterable[str], deleted: Container[str]) -> list[list[str]]:
    """Group keys by unit. Deletions come last, so that an interrupted restore never leaves a store empty."""
    units: dict[str, list[str]] = defaultdict(list)
    for key in keys:
        units[name_unit(key)].append(key)
    return sorted(units.values(), key=lambda unit: all(key in deleted for key in unit))


def group_into_versions(unit: Iterable[str]) -> tuple[list[VersionRecords], list[str]]:
    """Return the versions that a unit's keys belong to, and the keys that belong to no version."""
    versions: dict[VersionKey, VersionRecords] = {}
    others = []
    for key in unit:
        found = RECORD_CODEC.decode_record(KeyChange(key, None))
        if isinstance(found, UnreadableRecord) or not isinstance(found[0], VersionKey | HistoryKey):
            others.append(key)
            continue
        version_key = VersionKey(found[0].config, found[0].gray)
        if version_key not in versions:
            metadata = RECORD_CODEC.encode_stored_record(ConfigChange(version_key, None)).key
            versions[version_key] = VersionRecords(metadata, [], {})
        if isinstance(found[0], HistoryKey):
            versions[version_key].history[key] = found[0].version
        else:
            versions[version_key].current.append(key)
    return list(versions.values()), others


def order_history(
    version: VersionRecords,
    *,
    old_metadata: bytes | None,
    new_metadata: bytes | None,
    stored: Container[str],
    deleted: Container[str],
) -> HistoryOrder:
    """Order the changes to a history so that the entries that readers see always fit the current content.

    Each entry is a diff against the next version, and the registry hides the entries whose number is not
    below that of the current version. Hidden entries can therefore be changed freely. Visible entries are
    deleted from the oldest and added from the newest, so that the remaining chain has no gap.
    """
    old_number = _read_version_number(version.metadata, old_metadata)
    new_number = _read_version_number(version.metadata, new_metadata)
    order = HistoryOrder([], [], [], [])
    for key, number in sorted(version.history.items(), key=lambda item: item[1]):
        if key in stored and number < new_number:
            order.delete_before.append(key)
        elif key in deleted:
            order.delete_after.append(key)
        if key not in deleted:
            (order.write_before if number >= old_number else order.write_after).append(key)
    order.write_after.reverse()
    return order


def _read_version_number(key: str, metadata: bytes | None) -> float:
    """Return the number of the current version. Without one, the registry hides no history entry."""
    found = RECORD_CODEC.decode_record(KeyChange(key, metadata))
    return found.record.version if isinstance(found, ConfigChange) and found.record else math.inf


class Batcher:
    """Combines consecutive steps into batches that fit into one commit."""

    def __init__(self) -> None:
        self._steps: list[Step] = []
        self._sizes: list[int] = []
        self._counts: list[int] = []

    def add_step(self, step: Step) -> Iterator[Step]:
        """Add a step, and yield the batches that are now complete."""
        if not fits_in_batch(len(step.changes), measure_batch(step.changes, step.expect)):
            # The step exceeds the size of a commit, which records written by the registry hardly ever do. The
            # old values have just been verified, so dropping the precondition is safer than splitting the
            # step.
            step = step._replace(expect={})
        self._steps.append(step)
        self._sizes.append(measure_batch(step.changes, step.expect))
        self._counts.append(len(step.changes))
        while len(self._steps) > 1 and not fits_in_batch(sum(self._counts), sum(self._sizes)):
            end = max(range(1, len(self._steps)), key=lambda index: (self._steps[index].boundary, index))
            yield self._take_batch(end)

    def finish(self) -> Step:
        return self._take_batch(len(self._steps))

    def _take_batch(self, end: int) -> Step:
        steps = self._steps[:end]
        del self._steps[:end], self._sizes[:end], self._counts[:end]
        return _merge_steps(steps)


def _merge_steps(steps: Sequence[Step]) -> Step:
    """Keep the first precondition and the last value of each key, and omit the changes that cancel out."""
    values: dict[str, bytes | None] = {}
    expect: dict[str, bytes | None] = {}
    for step in steps:
        for key, value in step.expect.items():
            if key not in values:
                expect.setdefault(key, value)
        values.update(step.changes)
    changes = [KeyChange(key, value) for key, value in values.items() if (key, value) not in expect.items()]
    return Step(changes, expect)

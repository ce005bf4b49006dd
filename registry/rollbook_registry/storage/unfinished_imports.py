"""The record that marks an import as unfinished.

An import that needs several commits creates this record with its first commit and deletes it with its last.
The record therefore outlives an import that is killed, and it appears in every snapshot that mixes old and
new records. Its key identifies the input, so repeating the same import removes the record. Importing another
file removes it only with ``--replace``.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from rollbook_registry.storage.core.record_kind import RecordChange, RecordKind


class ImportMarker(msgspec.Struct, frozen=True):
    started_at: float


class ImportMarkerChange(NamedTuple):
    import_id: str
    marker: ImportMarker | None


IMPORT_MARKERS: Final = RecordKind(
    name="unfinished-import",
    key_format="ID",
    change=ImportMarkerChange,
    model=ImportMarker,
    format_key=str,
    parse_key=lambda parts: parts[0],
)

REFILL_PREFIX: Final = "refill-"
"""The ID prefix for an import into an empty store. Until it finishes, replicas treat etcd's data as lost."""


def is_import_marker(key: str) -> bool:
    return key.startswith(f"{IMPORT_MARKERS.name}/")


class UnfinishedImports:
    """Tracks the markers in a running registry.

    Attributes:
        start_times: The Unix time at which each unfinished import began, by its ID.
    """

    def __init__(self) -> None:
        self.start_times: dict[str, float] = {}

    @property
    def is_refilling(self) -> bool:
        """Whether an import into an empty store has not finished, so that records are still missing."""
        return any(id_.startswith(REFILL_PREFIX) for id_ in self.start_times)

    def apply_changes(self, changes: Sequence[RecordChange]) -> None:
        for change in changes:
            if type(change) is ImportMarkerChange:
                self.start_times.pop(change.import_id, None)
                if change.marker is not None:
                    self.start_times[change.import_id] = change.marker.started_at

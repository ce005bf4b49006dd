"""Whether a registry serves clients, and all the reasons why it may not."""

from collections.abc import Callable
from enum import StrEnum
from typing import Final


class OutOfService(StrEnum):
    """The reasons, in order of precedence. The values appear in ``/cluster`` and must not change."""

    STOPPING = "leaving"
    OTHER_STORE = "other_store"
    WRONG_STORE = "wrong_store"
    FORMER_STORE = "former_store"
    EMPTY_STORE = "empty_store"
    NO_RECORDS = "no_records"
    BEHIND_STORE = "behind_store"
    AWAITING_BACKUPS = "awaiting_backups"
    STARTING = "starting"

    @property
    def concerns_store(self) -> bool:
        return self not in {OutOfService.STARTING, OutOfService.STOPPING}


_DESCRIPTIONS: Final = {
    OutOfService.STOPPING: "is stopping",
    OutOfService.OTHER_STORE: "does not use the same store as the other replicas (check --etcd-endpoints and "
    "--etcd-prefix)",
    OutOfService.WRONG_STORE: "has opened the store of another installation (check --data-dir, --backup-dir, "
    "--etcd-endpoints and --etcd-prefix, or confirm the change with `rollbook-records accept-store`)",
    OutOfService.FORMER_STORE: "has opened a store that its records were moved away from (check "
    "--etcd-endpoints and --etcd-prefix, or confirm the change with `rollbook-records accept-store`)",
    OutOfService.EMPTY_STORE: "is missing its records (restore them with `rollbook-records import`, or start "
    "without them with `rollbook-records accept-store`)",
    OutOfService.NO_RECORDS: "cannot reach etcd and has no local copy of the records",
    OutOfService.BEHIND_STORE: "cannot get the records of the other replicas from etcd",
    OutOfService.AWAITING_BACKUPS: "has an empty store and has not read its backups yet",
    OutOfService.STARTING: "has not loaded its data yet",
}


class Availability:
    """The only record of whether the registry is in service. All ports and the replication protocol share it.

    Each reason is set and cleared by the one component that can detect it, so they never overwrite each
    other. A problem with the store takes the whole registry out of service, because service settings,
    persistent instances, and permissions are part of almost every response.

    Attributes:
        reason: The most important reason that applies, or ``None`` if the registry is in service.
        store_reason: The most important reason that concerns the store.
        description: A phrase for ``reason`` that completes "the registry ...", or an empty string.
        listeners: Functions to call after each change.
    """

    def __init__(self) -> None:
        self._reasons: set[OutOfService] = set()
        self.reason: OutOfService | None = None
        self.store_reason: OutOfService | None = None
        self.description = ""
        self.listeners: list[Callable[[], None]] = []

    def __contains__(self, reason: OutOfService) -> bool:
        return reason in self._reasons

    def set_reason(self, reason: OutOfService, *, applies: bool = True) -> None:
        if applies == (reason in self._reasons):
            return
        self._reasons ^= {reason}
        ordered = [each for each in OutOfService if each in self._reasons]
        self.reason = ordered[0] if ordered else None
        self.store_reason = next((each for each in ordered if each.concerns_store), None)
        self.description = _DESCRIPTIONS[self.reason] if self.reason else ""
        for listener in self.listeners:
            listener()

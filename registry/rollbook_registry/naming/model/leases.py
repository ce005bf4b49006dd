"""Leases, which track the liveness of a publisher and hold the entries that it has registered.

Only the replica that owns a lease, its *origin*, can modify it. Each change reaches other replicas and
snapshots as a ``LeaseWrite`` with the version ``(term, n)``. Writes do not include heartbeat times, so a
lease receives a full new timeout after a takeover or a restart.

Health check results for persistent instances are entries of an internal lease, ``checker/ORDINAL``, so
merging, snapshots, and replication handle them like other entries.
"""

import sys
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

import msgspec

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.identifiers import LeaseId, format_url_host
from rollbook_common.kubernetes.pod_report_format import is_pod_report
from rollbook_registry.naming.model.metadata_size import metadata_size
from rollbook_registry.naming.model.registrants import get_registrant_pod, is_unverified

HTTP_LEASE_PREFIX: Final = "http/"
CHECKER_LEASE_PREFIX: Final = "checker/"
CONNECTION_LEASE_PREFIX: Final = "connection/"
CHECK_FAILURE_KEY: Final = "rollbook.io/check-failure"
"""Metadata key under which a check result stores the reason for its failure.

The key never appears in instance lists.
"""
PERSISTENT_LEASE_ID: Final = LeaseId("definitions")
MAX_INTERNED_BYTES: Final = 2 * 1024 * 1024
"""Maximum total size of the interned metadata, which can outlive the instances that it came from."""
MAX_INTERNED_METADATA_BYTES: Final = 16 * 1024
"""Larger metadata is not interned, so it is freed as soon as it is replaced or deregistered."""
NO_REFS: Final[frozenset[EntryRef]] = frozenset()
NO_ENTRIES: Final[Mapping[EntryRef, LeaseEntry]] = frozendict()

YIELDED: Final = "yielded"
SUPERSEDED: Final = "superseded"
ABSENT: Final = "untold"
"""Reason for an entry that is missing from a full write, and so was either removed or superseded."""


class LeaseKind(StrEnum):
    """The kind of publisher that holds a lease.

    Properties of each kind are precomputed as attributes, because every heartbeat reads them.
    """

    SESSION = "session"
    CONNECTION = "connection"
    """A Nacos gRPC connection, whose instances are removed when the client closes it.

    These instances cannot have custom timeouts.
    """
    HTTP = "http"
    """A plain HTTP client, which has a separate lease and separate heartbeats for each instance."""
    OPERATOR = "operator"
    CHECKER = "checker"
    """The results of the health checks run by one replica."""
    PERSISTENT = "definitions"
    """Persistent instances, which each replica loads from the record store."""

    def __init__(self, code: str) -> None:
        self.is_publisher = code in {"session", "connection", "http"}
        self.has_connection = code in {"session", "connection"}
        self.is_nacos_or_http = code in {"connection", "http"}
        self.is_http = code == "http"
        self.is_operator = code == "operator"
        self.is_checker = code == "checker"
        self.replicated = code != "definitions"
        self.expires = code not in {"definitions", "checker"}


def http_lease_id(instance: EntryRef | Entry) -> LeaseId:
    ip, owner = instance.ip, instance.owner
    host = format_url_host(ip) if ":" in ip else ip
    where = (
        f"{HTTP_LEASE_PREFIX}{host}:{instance.port}/{instance.cluster}/"
        f"{instance.namespace}/{instance.group}@@{instance.service}"
    )
    return LeaseId(f"{where}/{owner}" if owner else where)


def is_client_lease_id(id_: LeaseId) -> bool:
    return id_ != PERSISTENT_LEASE_ID and not id_.startswith(
        (HTTP_LEASE_PREFIX, CHECKER_LEASE_PREFIX, CONNECTION_LEASE_PREFIX)
    )


class LeaseEntry(msgspec.Struct, gc=False, kw_only=True, eq=False):
    """An entry together with the state that its lease tracks for it.

    Attributes:
        order: Lamport timestamp of the registration. The newest entry for an endpoint takes precedence.
        first_order: The ``order`` of the entry's first registration under this lease.
        term: The lease's term at registration, used to detect stale heartbeats from plain HTTP clients.
            It is 0 if a heartbeat registered the entry.
        last_heartbeat: Time of the last heartbeat sent specifically for this entry.
        down: Whether the publisher reports that the application is failing, or has not checked it yet.
        failure: The publisher's reason for ``down``, such as "Connection refused".
        proven: Whether the publisher has reported the application's state at least once.
        port_closed: Whether ``proven`` is set only for as long as the publisher reports the port as closed.
        registrant: The client that registered the entry, as described in ``registrants.py``.
        private_to: The addresses of its machine, if it was registered outside the shared networks.
        listed_alone: The resulting instance, if this is the only entry for its pod or endpoint.
    """

    entry: Entry
    ref: EntryRef
    lease: LeaseId
    kind: LeaseKind
    epoch: int
    order: int
    first_order: int
    term: int
    last_heartbeat: float
    unhealthy_after: float
    remove_after: float
    down: bool = False
    failure: str = ""
    proven: bool = True
    port_closed: bool = False
    silent: bool = False
    orphan: bool = False
    registrant: str = ""
    private_to: tuple[str, ...] | None = None
    listed_alone: Instance | None = None

    @property
    def relayed_pod(self) -> str:
        """The UID of the pod that registered this entry through its relay, if any."""
        return "" if self.ref.owner else get_registrant_pod(self.registrant)

    @property
    def is_unverified(self) -> bool:
        return is_unverified(self.registrant, self.ref.ip)

    def can_replace(self, other: LeaseEntry) -> bool:
        return not (self.is_unverified and other.relayed_pod)

    @property
    def alive(self) -> bool:
        return not (self.silent or self.down)

    @property
    def is_pod_report(self) -> bool:
        """Whether the entry describes a pod instead of an instance. Only sessions can publish reports."""
        return is_pod_report(self.ref) and self.kind in {LeaseKind.OPERATOR, LeaseKind.SESSION}

    @property
    def silence_limit(self) -> float:
        return self.remove_after if self.silent else min(self.unhealthy_after, self.remove_after)


class Lease(msgspec.Struct, gc=False, eq=False):
    """The liveness state and the entries of one publisher.

    Attributes:
        origin: Ordinal of the replica that owns the lease and is its only writer.
        n: Sequence number that increases with every write.
        holder: The local session or connection that is attached to the lease, if any.
        attached: Whether a session on another replica is attached to the lease.
        orphan: Whether the lease is frozen in its last known state, because its replica is lost or its client
            was redirected.
        synced: Whether the operator that holds the lease has sent its complete state.
        owner: UID of the pod that the lease belongs to.
        down: The entries that the last heartbeat reported as failing. One comparison with this set shows
            whether a new heartbeat changes anything.
        protected: Whether self-preservation is keeping the lease even though it is overdue.
        has_lost_entries: Whether this replica has removed entries without the publisher's knowledge since it
            attached. The response to each heartbeat then tells it to attach and register again.
    """

    # gc=False is safe because ``holder`` is cleared when the session ends, which breaks the reference cycle.
    id: LeaseId
    kind: LeaseKind
    origin: int
    term: int
    epoch: int
    last_heartbeat: float
    n: int = 0
    holder: object | None = None
    attached: bool = False
    orphan: bool = False
    synced: bool = False
    owner: str = ""
    down: frozenset[EntryRef] = NO_REFS
    silent_count: int = 0
    protected: bool = False
    has_lost_entries: bool = False
    # Store a single entry directly. Most leases have only one, and a dictionary would take more memory than
    # the lease itself.
    _entries: LeaseEntry | dict[EntryRef, LeaseEntry] | None = None

    @property
    def entries(self) -> Mapping[EntryRef, LeaseEntry]:
        entries = self._entries
        if entries is None:
            return NO_ENTRIES
        return {entries.ref: entries} if isinstance(entries, LeaseEntry) else entries

    @property
    def has_entries(self) -> bool:
        return bool(self._entries)

    def find_entry(self, ref: EntryRef) -> LeaseEntry | None:
        entries = self._entries
        if isinstance(entries, LeaseEntry):
            return entries if entries.ref == ref else None
        return entries.get(ref) if entries else None

    def put_entry(self, lease_entry: LeaseEntry) -> None:
        entries = self._entries
        if entries is None or (isinstance(entries, LeaseEntry) and entries.ref == lease_entry.ref):
            self._entries = lease_entry
        elif isinstance(entries, LeaseEntry):
            self._entries = {entries.ref: entries, lease_entry.ref: lease_entry}
        else:
            entries[lease_entry.ref] = lease_entry

    def remove_entry(self, ref: EntryRef) -> None:
        if isinstance(self._entries, dict):
            del self._entries[ref]
        else:
            self._entries = None

    def last_heartbeat_of(self, lease_entry: LeaseEntry) -> float:
        return max(self.last_heartbeat, lease_entry.last_heartbeat)

    def next_deadline(self, entries: Iterable[LeaseEntry], silence_factor: float = 1.0) -> float | None:
        first = None
        for lease_entry in entries:
            at = self.last_heartbeat_of(lease_entry) + lease_entry.silence_limit * silence_factor
            if first is None or at < first:
                first = at
        return first

    def has_overdue_entry(self, now: float, silence_factor: float = 1.0) -> bool:
        if self.orphan or not self.kind.expires:
            return False
        return any(
            now - self.last_heartbeat_of(e) >= e.remove_after * silence_factor for e in self.entries.values()
        )


class EntryInterner:
    """Deduplicates ports, names, and metadata across entries, which saves about a quarter of the memory."""

    def __init__(self) -> None:
        self._metadata: dict[tuple[tuple[str, str], ...], dict[str, str]] = {}
        self._metadata_bytes = 0
        self._ports: dict[int, int] = {}

    def intern_entry(self, entry: Entry) -> Entry:
        metadata = entry.metadata
        if metadata:
            pairs = tuple(metadata.items())
            if (shared := self._metadata.get(pairs)) is not None:
                metadata = shared
            elif (size := metadata_size(metadata)) <= MAX_INTERNED_METADATA_BYTES:
                if self._metadata_bytes + size > MAX_INTERNED_BYTES:
                    self._metadata.clear()
                    self._metadata_bytes = 0
                self._metadata[pairs] = metadata
                self._metadata_bytes += size
        return msgspec.structs.replace(
            entry,
            port=self._ports.setdefault(entry.port, entry.port),
            service=sys.intern(entry.service),
            namespace=sys.intern(entry.namespace),
            group=sys.intern(entry.group),
            cluster=sys.intern(entry.cluster),
            kubernetes=sys.intern(entry.kubernetes),
            metadata=metadata,
        )


class EntryRecord(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The form of a ``LeaseEntry`` used in replication and snapshots. ``since`` is its ``first_order``."""

    entry: Entry
    order: int
    since: int
    term: int = 1
    epoch: int = 0
    down: bool = False
    failure: str = ""
    proven: bool = True
    silent: bool = False
    registrant: str = ""
    private_to: tuple[str, ...] | None = None
    port_closed: bool = False


class LeaseWrite(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """A change to a lease, as it is sent to other replicas and stored in snapshots.

    Attributes:
        n: Sequence number that increases with every write.
        owner: UID of the pod that the lease belongs to.
        synced: Whether the operator that holds the lease has sent its complete state.
        whole: Whether this is a full write, in which ``put`` contains all entries rather than only changes.
        drop: The removed entries. Full writes also include them, because the journal needs them.
        successor: The term under which another replica took over the lease, if that is why it ended.
        reason: The ``EventReason`` for the removal of entries or for the end of the lease.
        deregistered_order: The ``order`` of an HTTP client's entry, if its deregistration ended the lease.
    """

    id: LeaseId
    kind: LeaseKind
    term: int
    n: int
    owner: str = ""
    epoch: int = 0
    synced: bool = False
    attached: bool = False
    whole: bool = False
    put: list[EntryRecord] = []
    drop: list[EntryRef] = []
    ended: bool = False
    successor: int = 0
    reason: str = ""
    deregistered_order: int = 0

    @property
    def yielded(self) -> bool:
        """Whether the client moved to another replica, which will send its own record of the lease."""
        return self.ended and self.reason == YIELDED

    @property
    def may_have_successor(self) -> bool:
        return self.reason in {SUPERSEDED, ABSENT}

    @property
    def version(self) -> tuple[int, int]:
        return (self.term, self.n)


class Registration(msgspec.Struct, frozen=True, gc=False):
    """Identifies an entry of a lease until it is removed. ``since`` is its ``first_order``."""

    lease: LeaseId
    ref: EntryRef
    since: int


class PodRecord(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """A terminating or fenced pod. ``age`` is the number of seconds since it entered that state."""

    uid: str
    fenced: bool = False
    age: float = 0.0
    ips: list[str] = []


def make_entry_record(lease_entry: LeaseEntry) -> EntryRecord:
    # To keep snapshots small, include only the registrants that determine ownership or privacy.
    registrant, is_shared = lease_entry.registrant, lease_entry.private_to is None
    if (
        registrant
        and is_shared
        and not (is_unverified(registrant, lease_entry.ref.ip) or lease_entry.relayed_pod)
    ):
        registrant = ""
    return EntryRecord(
        entry=lease_entry.entry,
        order=lease_entry.order,
        since=lease_entry.first_order,
        term=lease_entry.term,
        epoch=lease_entry.epoch,
        down=lease_entry.down,
        failure=lease_entry.failure,
        proven=lease_entry.proven,
        port_closed=lease_entry.port_closed,
        silent=lease_entry.silent,
        registrant=registrant,
        private_to=lease_entry.private_to,
    )


def make_lease_write(
    lease: Lease,
    *,
    put: list[EntryRecord] | None = None,
    drop: list[EntryRef] | None = None,
    whole: bool = False,
    ended: bool = False,
    reason: str = "",
    deregistered_order: int = 0,
) -> LeaseWrite:
    return LeaseWrite(
        id=lease.id,
        kind=lease.kind,
        term=lease.term,
        n=lease.n,
        owner=lease.owner,
        epoch=lease.epoch,
        synced=lease.synced,
        attached=lease.holder is not None or lease.attached,
        whole=whole,
        put=put or [],
        drop=drop or [],
        ended=ended,
        reason=reason,
        deregistered_order=deregistered_order,
    )

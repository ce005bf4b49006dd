"""Events emitted by catalog commands.

The catalog never calls other components directly. It queues these events, and the registry dispatches them to
subscriptions, expiry, replication, snapshots, logs, and metrics after each command.
"""

from enum import StrEnum
from typing import ClassVar

import msgspec

from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import InstanceKey, LeaseId, ServiceKey
from rollbook_registry.naming.model.leases import LeaseWrite, PodRecord


class EventReason(StrEnum):
    """Why an entry or a lease changed. Add failure reasons to ``outage_detection.LOSS_REASONS``."""

    REGISTERED = "registered"
    UPDATED = "updated"
    DEREGISTERED = "deregistered"
    FORCED = "forced"
    """An administrator removed the instance from every lease that held it."""
    SILENT = "silent"
    RECOVERED = "recovered"
    EXPIRED = "expired"
    PROTECTED = "protected"
    """The instance is overdue, but self-preservation prevented its removal."""
    APPLICATION_DOWN = "application_down"
    APPLICATION_UP = "application_up"
    POD_CLOSED = "pod_closed"
    POD_FENCED = "pod_fenced"
    ADDRESS_FENCED = "address_fenced"
    """The instance was removed because its address belonged to a pod that is confirmed gone."""
    SUPERSEDED = "superseded"
    """A newer publisher has registered the same endpoint."""
    RELEASED = "released"
    ATTACHED = "attached"
    DETACHED = "detached"
    YIELDED = "yielded"
    """The client moved to another replica."""
    TAKEN_UP = "taken_up"
    """The client moved here from another replica."""
    ORPHANED = "orphaned"
    ADOPTED = "reasserted"
    HIDDEN = "hidden"
    """The replica that owned the lease is still lost, and the client did not reconnect in time."""
    RESTORED = "restored"
    OVERRULED = "overruled"
    """The lease was restored from a snapshot, but it appears to have ended during the restart."""
    DEFINED = "defined"
    UNDEFINED = "undefined"
    CHECK_PASSED = "check_passed"
    CHECK_FAILED = "check_failed"
    OVERRIDDEN = "overridden"
    OVERRIDE_LIFTED = "override_lifted"
    SETTINGS_CHANGED = "settings_changed"
    SETTINGS_DELETED = "settings_deleted"


class ServiceChanged(msgspec.Struct, frozen=True, gc=False):
    service: ServiceKey
    base_version: int
    version: int
    put: tuple[Instance, ...]
    drop: tuple[InstanceKey, ...]


class ServiceRemoved(msgspec.Struct, frozen=True, gc=False):
    service: ServiceKey


class LeaseChanged(msgspec.Struct, frozen=True, gc=False):
    lease: LeaseId
    term: int
    reason: EventReason


class EntryEvent(msgspec.Struct, frozen=True, gc=False):
    service: ServiceKey
    ref: EntryRef
    lease: LeaseId
    reason: EventReason

    @property
    def key(self) -> InstanceKey:
        return self.ref.key


class LeaseDeadline(msgspec.Struct, frozen=True, gc=False):
    lease: LeaseId
    at: float


class LeaseWritten(msgspec.Struct, frozen=True, gc=False):
    write: LeaseWrite


class InstanceRegistered(ServiceChanged, frozen=True, gc=False):
    """A combined event for the first registration of a plain HTTP client's instance.

    Clients can register thousands of instances at once, so this single object replaces an
    :class:`EntryEvent`, a :class:`LeaseDeadline`, and a :class:`ServiceChanged`. It has the attributes of all
    three.
    """

    reason: ClassVar[EventReason] = EventReason.REGISTERED

    ref: EntryRef
    lease: LeaseId
    at: float

    @property
    def key(self) -> InstanceKey:
        return self.put[0].key


class PodsEnded(msgspec.Struct, frozen=True, gc=False):
    pods: tuple[PodRecord, ...]


class PodReported(msgspec.Struct, frozen=True, gc=False):
    """Emitted instead of an :class:`EntryEvent` for a pod report, to keep it out of service histories."""

    reason: EventReason


Event = (
    PodReported
    | ServiceChanged
    | ServiceRemoved
    | LeaseChanged
    | EntryEvent
    | LeaseDeadline
    | LeaseWritten
    | PodsEnded
)

"""Decides which replica's write to a lease wins.

Only the replica that owns a lease writes to it, but two replicas can both claim a lease after its client
fails over. The record with the higher term wins. Ties go to a record that is not orphaned, then to one with
an attached session, and finally to the lower ordinal. The losing replica gives up the lease.

For plain HTTP clients, the later registration wins before terms are compared. During a network partition,
heartbeats alone can make replicas take over a lease repeatedly, so a higher term does not imply newer data.
For the same reason, a deregistration identifies the registration that it removed, and applies in every term.
"""

import msgspec

from rollbook_registry.naming.model.leases import EntryRecord, Lease, LeaseEntry, LeaseKind, LeaseWrite


def write_wins(write: LeaseWrite, origin: int, lease: Lease) -> bool:
    """Return whether a write from the replica ``origin`` takes precedence over another replica's record."""
    attached = lease.holder is not None or lease.attached
    own_order = other_order = 0
    if lease.kind is LeaseKind.HTTP:
        own_order = max((h.order for h in lease.entries.values()), default=0)
        other_order = max((record.order for record in write.put), default=0)
    return (other_order, write.term, True, write.attached, -origin) > (
        own_order,
        lease.term,
        not lease.orphan,
        attached,
        -lease.origin,
    )


def end_wins(end: LeaseWrite, lease: Lease) -> bool:
    """Return whether the end of a lease applies even though it does not come from the lease's owner."""
    if end.deregistered_order:
        return all(deregistration_wins(end.deregistered_order, entry) for entry in lease.entries.values())
    # The sender may have taken the lease over in order to end it.
    return end.term > lease.term and not end.yielded


def deregistration_wins(deregistered_order: int, entry: LeaseEntry | EntryRecord) -> bool:
    """Return whether a plain HTTP client's deregistration also removes another replica's entry.

    Only a newer registration survives. A heartbeat can register an instance too, for example at a replica
    that has not received it yet. Such an entry has term 0, and it does not count as a newer registration.
    """
    return entry.order <= deregistered_order or entry.term == 0


def saved_write_wins(write: LeaseWrite, origin: int, lease: Lease) -> bool:
    """Return whether a saved record, which has no session attached, takes precedence over the lease."""
    if lease.origin == origin:
        return write.version > (lease.term, lease.n)
    return write_wins(msgspec.structs.replace(write, attached=False), origin, lease)

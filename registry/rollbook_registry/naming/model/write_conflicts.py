"""Decides which replica's write to a lease wins.

Only the replica that owns a lease writes to it, but two replicas can both claim a lease after its client
fails over. The record with the higher term wins. Ties go to a record that is not orphaned, then to one with
an attached session, and finally to the lower ordinal. The losing replica gives up the lease.

For plain HTTP clients, the later registration wins before terms are compared. During a network partition,
heartbeats alone can make replicas take over a lease repeatedly, so a higher term does not imply newer data.
"""

from __future__ import annotations

import msgspec

from rollbook_registry.naming.model.leases import Lease, LeaseKind, LeaseWrite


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


def saved_write_wins(write: LeaseWrite, origin: int, lease: Lease) -> bool:
    """Return whether a saved record, which has no session attached, takes precedence over the lease."""
    if lease.origin == origin:
        return write.version > (lease.term, lease.n)
    return write_wins(msgspec.structs.replace(write, attached=False), origin, lease)

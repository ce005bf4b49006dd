"""Registers and removes thousands of instances in steps, because one command would block the event loop.

A registration is checked completely, and its share of the quotas is reserved, before its first instance is
added. Other clients therefore cannot make it fail halfway. Subscribers can see it as several changes.

The caller must keep the lease's client from making other changes until the steps have finished.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pausable_computations import Steps, split_into_steps
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.quotas import Demand

MAX_ENTRIES_AT_ONCE: Final = 500
"""Writes up to this size are a single command."""


def register_in_steps(
    registry: Registry,
    lease: LeaseId,
    entries: Sequence[Entry],
    *,
    check_holder: Callable[[], object],
    on_accepted: Callable[[], None] = lambda: None,
    registrant: str = "",
    reported_ip: str | None = None,
) -> Steps[int]:
    """Register entries as :meth:`.RegistrationCommands.register_entries` does, and return the term.

    ``check_holder`` must raise a ``Problem`` if the client no longer holds the lease. Losing the lease is the
    only error that can occur after ``on_accepted`` has been called.
    """
    catalog, parts = registry.catalog, split_into_steps(entries)
    counted: set[object] = set()
    demands: list[Demand] = []
    outstanding: Demand = Counter()
    for part in parts:
        demands.append(catalog.quotas.measure_demand(lease, part, counted))
        outstanding.update(demands[-1])
        yield
    check_holder()
    registry.apply(lambda c, now: c.registrations.check_bulk_registration(lease, entries, outstanding, now))
    on_accepted()
    term = 0
    catalog.quotas.reserve_quotas(outstanding)
    try:
        for part, demand in zip(parts, demands, strict=True):
            yield
            check_holder()
            term = registry.apply(_make_registration(lease, part, registrant, reported_ip))
            catalog.quotas.release_quotas(demand)
            outstanding.subtract(demand)
    finally:
        catalog.quotas.release_quotas(outstanding)
    return term


def deregister_in_steps(
    registry: Registry,
    lease: LeaseId,
    refs: Sequence[EntryRef],
    reason: EventReason = EventReason.DEREGISTERED,
    *,
    check_holder: Callable[[], object],
) -> Steps[None]:
    for part in split_into_steps(refs):
        yield
        check_holder()
        registry.apply(_make_removal(lease, part, reason))


def release_soon(registry: Registry, lease: LeaseId, reason: EventReason) -> None:
    """End a lease whose client has left. A large lease is emptied in the background first."""
    known = registry.catalog.get_lease(lease)
    if known is None or len(known.entries) <= MAX_ENTRIES_AT_ONCE:
        registry.apply(lambda c, now: c.registrations.release_lease(lease, now, reason))
        return
    for part in split_into_steps(list(known.entries)):
        registry.defer_command(_make_removal(lease, part, reason), entries=0)
    registry.defer_command(lambda c, now: c.registrations.release_lease(lease, now, reason), entries=0)


def _make_registration(
    lease: LeaseId, entries: Sequence[Entry], registrant: str, reported_ip: str | None
) -> Callable[[Catalog, float], int]:
    return lambda c, now: c.registrations.register_accepted_entries(
        lease, entries, now, registrant, reported_ip
    )


def _make_removal(
    lease: LeaseId, refs: Sequence[EntryRef], reason: EventReason
) -> Callable[[Catalog, float], None]:
    return lambda c, now: c.registrations.deregister_entries(lease, refs, now, reason)

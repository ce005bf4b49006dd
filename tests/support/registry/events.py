"""Reads a catalog's events in a form that does not depend on whether a fast path produced them."""

from rollbook_registry.naming.model.events import (
    EntryEvent,
    InstanceRegistered,
    LeaseDeadline,
    ServiceChanged,
)


def take_events(catalog):
    """Return and clear the queued events, splitting each `InstanceRegistered` into its parts."""
    events = []
    for event in catalog.take_combined_events():
        if isinstance(event, InstanceRegistered):
            events += (
                EntryEvent(event.service, event.ref, event.lease, event.reason),
                LeaseDeadline(event.lease, event.at),
                ServiceChanged(event.service, event.base_version, event.version, event.put, event.drop),
            )
        else:
            events.append(event)
    return events

"""Events that the client delivers to callbacks registered with :meth:`rollbook.Client.listen`.

Events arrive in the order in which they occurred, and are useful for metrics and logging. The client uses the
same events internally to wake up waiting callers.
"""

from typing import NamedTuple

from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.config_versions import ConfigRef, ConfigVersion
from rollbook.model.identifiers import ServiceKey
from rollbook.patterns import Pattern
from rollbook.protocol import Done
from rollbook.service_view import InstanceChanges


class Connected(NamedTuple):
    """The client has connected to the registry at ``url``."""

    url: str


class Disconnected(NamedTuple):
    """The session has ended. The client reconnects automatically."""

    url: str
    reason: str


class Unreachable(NamedTuple):
    """A connection attempt has failed. The client tries its next address."""

    url: str
    reason: str


class ListChanged(NamedTuple):
    """The instance list of a subscribed service has arrived or changed.

    Attributes:
        service: The affected service.
        change: The added and changed instances (``put``) and the keys of removed instances (``drop``).
        at: Unix time of the change in the registry, or 0 if the event was not caused by a delta.
    """

    service: ServiceKey
    change: InstanceChanges
    at: float


class Answered(NamedTuple):
    """A request has finished. ``done`` is set if it succeeded, and ``problem`` if it failed."""

    id: int
    done: Done | None
    problem: Problem | None


class Confirmed(NamedTuple):
    """The registry has accepted these entries."""

    refs: tuple[EntryRef, ...]


class Rejected(NamedTuple):
    """The registry has rejected an entry. Put the entry again to retry."""

    ref: EntryRef
    problem: Problem


class Withdrawn(NamedTuple):
    """The registry has confirmed that these entries are deregistered."""

    refs: tuple[EntryRef, ...]


class LeaseRefused(NamedTuple):
    """The registry has rejected the lease because of an outdated epoch or a terminating pod (410)."""

    problem: Problem


class Ended(NamedTuple):
    """The lease has expired or lost an entry. The client registers all entries again under a higher term."""

    term: int


class NotListed(NamedTuple):
    """The registry has rejected a subscription, for example because of a limit or an invalid name."""

    service: ServiceKey
    problem: Problem


class Found(NamedTuple):
    """A service that matches a subscribed pattern has appeared.

    The instance list follows in a :class:`ListChanged` event. This event occurs once per service, even if the
    client had already subscribed to the service by name.
    """

    service: ServiceKey


class Lost(NamedTuple):
    """The registry has removed a service that the client subscribed to only through patterns."""

    service: ServiceKey


class PatternAnswered(NamedTuple):
    """The registry has responded to a pattern subscription.

    If ``problem`` is ``None``, the client now has the names of all matching services. Otherwise, the registry
    has rejected the pattern or some of its services. The client retries a rejected pattern when it
    reconnects.
    """

    pattern: Pattern
    problem: Problem | None


class ConfigChanged(NamedTuple):
    """A watched configuration has arrived or changed.

    Attributes:
        config: The affected configuration.
        old: The previous version, or ``None`` if the client did not have a version yet.
        new: The current version. Its ``text`` is ``None`` if the configuration does not exist.
    """

    config: ConfigRef
    old: ConfigVersion | None
    new: ConfigVersion


class ConfigConfirmed(NamedTuple):
    """The registry has confirmed that the client's copy of a configuration is up to date.

    This happens after a reconnection, and when the same content is published again.
    """

    config: ConfigRef


class ConfigRefused(NamedTuple):
    """The registry has rejected a configuration subscription. The client keeps the last known content."""

    config: ConfigRef
    problem: Problem


class Rebooted(NamedTuple):
    """The registry has restarted, or the client has connected to a different replica."""

    boot: str


Event = (
    Connected
    | Disconnected
    | Unreachable
    | ListChanged
    | NotListed
    | Found
    | Lost
    | PatternAnswered
    | ConfigChanged
    | ConfigConfirmed
    | ConfigRefused
    | Answered
    | Confirmed
    | Rejected
    | Withdrawn
    | LeaseRefused
    | Ended
    | Rebooted
)

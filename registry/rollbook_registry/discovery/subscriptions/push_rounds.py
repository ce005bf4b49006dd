"""Decides when the changes of a service are pushed, so that a burst of changes is merged.

A round brings all subscribers of a service to its current version. A change normally starts a round
immediately. After an expensive round, however, the service's pushes pause for a time proportional to that
round's cost, and all changes during the pause are merged into the next round.

If the burst continues, as it does in a rolling update, each further pause is extended as long as no call can
fail because of the delay (see `PushRounds._is_harmless`). Any other change ends the extension immediately.

The cost is estimated from the number and size of the pushes. Measuring it would miss the acknowledgments,
which cost as much as the pushes, and a stalled process would make a small service look expensive.
"""

import dataclasses
from collections.abc import Callable
from functools import partial
from itertools import filterfalse
from typing import Final

import msgspec

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey, ServiceKey
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscription, Topic
from rollbook_registry.naming.model.events import ServiceChanged
from rollbook_registry.naming.model.services import Service

EXPENSIVE_ROUND_SECONDS: Final = 0.02
"""Minimum cost of a round that causes a pause: about 250 Nacos gRPC clients or 1,300 sessions."""

PAUSE_FACTOR: Final = 10
MAX_PAUSE_SECONDS: Final = 0.5
MAX_EXTENDED_SECONDS: Final = 1.25

_SECONDS_PER_BYTE: Final = 2e-9


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class PushRounds:
    """The topics whose changes are waiting for a round, each with the time of its oldest such change.

    Args:
        awaits_callers: Returns whether the pod at an address keeps serving until its callers have dropped it.
        call_later: Arranges for a function to be called after a number of seconds.
        request_flush: Arranges for a call to :meth:`start_round`.
    """

    get_service: Callable[[ServiceKey], Service | None]
    awaits_callers: Callable[[str], bool]
    clock: Callable[[], float]
    call_later: Callable[[float, Callable[[], None]], object]
    request_flush: Callable[[], None]

    def __post_init__(self) -> None:
        self._queued: dict[Topic, float] = {}
        self._paused: dict[Topic, float] = {}

    def __contains__(self, topic: Topic) -> bool:
        return topic in self._queued or topic in self._paused

    @property
    def has_queued_topics(self) -> bool:
        return bool(self._queued)

    def add_change(self, topic: Topic, change: ServiceChanged) -> None:
        if topic not in self:
            self._queued[topic] = self.clock()
        if topic.known_instances is not None and not self._is_harmless(change, topic.known_instances):
            self.forbid_extension(topic)

    def _is_harmless(self, change: ServiceChanged, known: dict[InstanceKey, Instance]) -> bool:
        """Return whether a change only adds pods or drains pods that wait for their callers.

        A harmless change is also recorded in ``known``.
        """
        if not (change.put or change.drop) or not any(i.healthy and i.enabled for i in known.values()):
            return False  # A setting has changed, or the callers have no instance to call.
        for new in change.put:
            old = known.get(new.key)
            if old and old.alive == new.alive and not new.enabled and self.awaits_callers(new.ip):
                continue  # Keep the old instance, so that it counts as a loss if the pod stops too early.
            if old and new != msgspec.structs.replace(old, healthy=True, ready=True, alive=True):
                return False
            known[new.key] = new
        return not any(known[key].enabled for key in change.drop if key in known)

    def forbid_extension(self, topic: Topic) -> None:
        """Start the topic's next round as soon as its normal pause has ended."""
        if topic.known_instances is not None and topic in self._paused:
            remaining = max(0.0, topic.pause_ends_at - self.clock())
            self.call_later(remaining, partial(self._end_pause, topic, self._paused[topic]))
        topic.known_instances = None

    def remove_topic(self, topic: Topic) -> float | None:
        """Forget a topic's waiting changes, and return the time of the oldest one."""
        return self._queued.pop(topic, self._paused.pop(topic, None))

    def start_round(self, is_sending: Callable[[Topic], bool]) -> tuple[Topic, float] | None:
        """Take the next topic that is due, skipping any topic whose previous round is still being sent."""
        while topic := next(filterfalse(is_sending, self._queued), None):
            changed_at = self._queued.pop(topic)
            pause = min(MAX_PAUSE_SECONDS, PAUSE_FACTOR * topic.round_seconds)
            remaining = topic.last_push_at + pause - self.clock()
            if topic.round_seconds < EXPENSIVE_ROUND_SECONDS or remaining <= 0:
                service = self.get_service(topic.key) if topic.pause_ends_at else None
                topic.known_instances = service.instances.copy() if service else None
                topic.round_seconds = topic.pause_ends_at = 0.0
                return topic, changed_at
            self._paused[topic], topic.pause_ends_at = changed_at, topic.last_push_at + pause
            limit = MAX_PAUSE_SECONDS if topic.known_instances is None else MAX_EXTENDED_SECONDS
            extension = pause * (limit / MAX_PAUSE_SECONDS - 1)
            self.call_later(remaining + extension, partial(self._end_pause, topic, changed_at))
        return None

    def _end_pause(self, topic: Topic, changed_at: float) -> None:
        if self._paused.get(topic) == changed_at:  # Otherwise, this timer's pause has ended early.
            topic.round_seconds = 0.0  # A late push to a slow subscriber must not extend the pause.
            self._queued[topic] = self._paused.pop(topic)
            self.request_flush()


def add_push_cost(subscription: Subscription, data: bytes, now: float) -> None:
    topic = subscription.topic
    topic.round_seconds += subscription.subscriber.push_seconds + len(data) * _SECONDS_PER_BYTE
    topic.last_push_at = now

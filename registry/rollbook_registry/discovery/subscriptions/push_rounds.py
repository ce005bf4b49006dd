"""Decides when the changes of a service are pushed, so that a burst of changes is merged.

A round brings all subscribers of a service to its current version. A change normally starts a round
immediately. After an expensive round, however, the service's pushes pause for a time proportional to that
round's cost, and all changes during the pause are merged into the next round.

The cost is estimated from the number and size of the pushes. Measuring it would miss the acknowledgments,
which cost as much as the pushes, and a stalled process would make a small service look expensive.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscription, Topic

EXPENSIVE_ROUND_SECONDS: Final = 0.02
"""Minimum cost of a round that causes a pause: about 250 Nacos gRPC clients or 1,300 sessions."""

PAUSE_FACTOR: Final = 10
MAX_PAUSE_SECONDS: Final = 0.5

_SECONDS_PER_BYTE: Final = 2e-9


class PushRounds:
    """The topics whose changes are waiting for a round, each with the time of its oldest such change.

    Args:
        call_later: Arranges for a function to be called after a number of seconds.
        request_flush: Arranges for a call to :meth:`start_round`.
    """

    def __init__(
        self,
        *,
        clock: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], object],
        request_flush: Callable[[], None],
    ) -> None:
        self._clock = clock
        self._call_later = call_later
        self._request_flush = request_flush
        self._queued: dict[Topic, float] = {}
        self._paused: dict[Topic, float] = {}

    def __contains__(self, topic: Topic) -> bool:
        return topic in self._queued or topic in self._paused

    @property
    def has_queued_topics(self) -> bool:
        return bool(self._queued)

    def add_change(self, topic: Topic) -> None:
        if topic not in self:
            self._queued[topic] = self._clock()

    def remove_topic(self, topic: Topic) -> float | None:
        """Forget a topic's waiting changes, and return the time of the oldest one."""
        return self._queued.pop(topic, self._paused.pop(topic, None))

    def start_round(self) -> tuple[Topic, float] | None:
        """Take the next topic that is due. Call this only after the previous round has been sent."""
        while self._queued:
            topic = next(iter(self._queued))
            changed_at = self._queued.pop(topic)
            pause = min(MAX_PAUSE_SECONDS, PAUSE_FACTOR * topic.round_seconds)
            remaining = topic.last_push_at + pause - self._clock()
            if topic.round_seconds < EXPENSIVE_ROUND_SECONDS or remaining <= 0:
                topic.round_seconds = 0.0
                return topic, changed_at
            self._paused[topic] = changed_at
            self._call_later(remaining, partial(self._end_pause, topic))
        return None

    def _end_pause(self, topic: Topic) -> None:
        if topic in self._paused:
            topic.round_seconds = 0.0  # A late push to a slow subscriber must not extend the pause.
            self._queued[topic] = self._paused.pop(topic)
            self._request_flush()


def add_push_cost(subscription: Subscription, data: bytes, now: float) -> None:
    topic = subscription.topic
    topic.round_seconds += subscription.subscriber.push_seconds + len(data) * _SECONDS_PER_BYTE
    topic.last_push_at = now

"""The queue of subscriptions that need the full list of a large service.

Encoding such a list takes too long for one event loop iteration, so it is done in steps. The subscriptions
that are waiting for the same service and format then receive the same frame, one per step. If the service has
changed in the meantime, they catch up after they have acknowledged the frame, so a service that changes all
the time cannot starve its subscribers.
"""

import dataclasses
from collections.abc import Callable

from rollbook_common.program.pacing import run_slice
from rollbook_common.program.pausable_computations import Steps
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscription, Topic


@dataclasses.dataclass(eq=False, repr=False)
class LargeListQueue:
    """Serves the waiting subscriptions in order, one batch at a time.

    Args:
        encode: Returns the current version of a subscription's service, and the frame of its full list.
        send: Receives a subscription, a version, and a frame.
        abandon: Receives each subscription that has lost its turn because of an unexpected exception.
    """

    _encode: Callable[[Subscription], Steps[tuple[int, bytes]]]
    _send: Callable[[Subscription, int, bytes], None]
    _abandon: Callable[[Subscription], None]

    def __post_init__(self) -> None:
        self._waiting: dict[Subscription, None] = {}
        self._batch: dict[Subscription, None] = {}
        self._steps: Steps[None] | None = None

    @property
    def has_work(self) -> bool:
        return self._steps is not None or bool(self._waiting)

    def is_sending(self, topic: Topic) -> bool:
        """Return whether one of a topic's subscriptions is waiting here for a change."""
        queued = (each for each in topic.subscriptions if each in self._waiting or each in self._batch)
        return self.has_work and any(each.changed_at is not None for each in queued)

    def add_subscription(self, subscription: Subscription) -> None:
        self._waiting[subscription] = None

    def discard_subscription(self, subscription: Subscription) -> None:
        self._waiting.pop(subscription, None)
        self._batch.pop(subscription, None)

    def restart_batch(self) -> None:
        """Discard the frame that is being encoded or sent, because it must not reach any more subscribers."""
        self._waiting, self._batch, self._steps = self._batch | self._waiting, {}, None

    def continue_sending(self) -> None:
        """Work for one time slice."""
        steps, self._steps = self._steps or self._serve_batches(), None
        try:
            if not run_slice(steps):
                self._steps = steps
        except Exception:
            while self._batch:
                self._abandon(self._batch.popitem()[0])
            raise

    def _serve_batches(self) -> Steps[None]:
        while self._waiting:
            first = next(iter(self._waiting))
            key = first.topic.key
            subprotocol = first.subscriber.find_encoding(key).subprotocol
            self._batch = {
                other: self._waiting.pop(other)
                for other in first.topic.subscriptions
                if other in self._waiting
                and other.hides_secrets == first.hides_secrets
                and other.subscriber.find_encoding(key).subprotocol == subprotocol
            }
            version, data = yield from self._encode(first)
            while self._batch:
                self._send(self._batch.popitem()[0], version, data)
                yield

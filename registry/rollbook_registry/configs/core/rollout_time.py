"""Measures rollout time: how long it takes until all listeners have confirmed a change."""

import dataclasses
from collections.abc import Callable

from rollbook.model.configs import ConfigKey
from rollbook_registry.configs.core.listener import ConfigListener


@dataclasses.dataclass(slots=True, eq=False, repr=False)
class _Rollout:
    begun_at: float
    notifying: int = 0
    """The number of notification rounds that are still in progress."""
    notified: bool = False
    waiting: set[ConfigListener] = dataclasses.field(default_factory=set)


class Rollouts:
    """Tracks one rollout per configuration. A change that arrives during a rollout extends that rollout.

    Args:
        observe: Called with the duration of each completed rollout, in seconds.
    """

    def __init__(self, clock: Callable[[], float], observe: Callable[[float], None]) -> None:
        self._clock = clock
        self._observe = observe
        self._rollouts: dict[ConfigKey, _Rollout] = {}

    def begin_notifications(self, key: ConfigKey) -> None:
        rollout = self._rollouts.get(key)
        if rollout is None:
            rollout = self._rollouts[key] = _Rollout(self._clock())
        rollout.notifying += 1

    def end_notifications(self, key: ConfigKey) -> None:
        rollout = self._rollouts[key]
        rollout.notifying -= 1
        self._finish_if_complete(key, rollout)

    def wait_for_listener(self, key: ConfigKey, listener: ConfigListener) -> None:
        rollout = self._rollouts[key]
        rollout.notified = True
        rollout.waiting.add(listener)

    def remove_listener(self, key: ConfigKey, listener: ConfigListener) -> None:
        """Stop waiting for a listener that has confirmed the latest content or has unsubscribed."""
        rollout = self._rollouts.get(key)
        if rollout is not None and listener in rollout.waiting:
            rollout.waiting.remove(listener)
            self._finish_if_complete(key, rollout)

    def _finish_if_complete(self, key: ConfigKey, rollout: _Rollout) -> None:
        if not rollout.notifying and not rollout.waiting:
            del self._rollouts[key]
            if rollout.notified:
                self._observe(max(0.0, self._clock() - rollout.begun_at))

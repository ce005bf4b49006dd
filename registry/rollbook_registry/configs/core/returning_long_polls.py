"""Tracks long-polling clients between a change notification and their next poll.

A long poll ends as soon as it reports a change. Without this module, a client that hangs while applying the
change would disappear from the list of listeners instead of showing up as out of date.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from rollbook.model.configs import ConfigKey
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.listener import ConfigListener, ListenerState

RETURN_TIME: Final = 30.0
"""Seconds after which a client that has not polled again is considered gone."""


class _PollId(NamedTuple):
    key: ConfigKey
    name: str
    client: ConfigClient


def _identify_poll(key: ConfigKey, listener: ConfigListener) -> _PollId:
    # The start time is estimated for each connection, so it differs slightly between polls.
    return _PollId(key, listener.name, listener.client._replace(started_at=0.0))


class AnsweredPolls:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._polls: dict[ConfigKey, dict[_PollId, tuple[ConfigListener, ListenerState]]] = {}
        self._expirations: deque[tuple[float, _PollId, ConfigListener]] = deque()

    def add(self, key: ConfigKey, listener: ConfigListener, state: ListenerState) -> None:
        id_ = _identify_poll(key, listener)
        self._polls.setdefault(key, {})[id_] = (listener, state)
        self._expirations.append((self._clock() + RETURN_TIME, id_, listener))
        self._remove_expired()

    def remove(self, key: ConfigKey, listener: ConfigListener) -> None:
        self._remove(_identify_poll(key, listener))

    def find_clients(self, key: ConfigKey) -> list[tuple[ConfigListener, ListenerState]]:
        """Return the clients that are between polls for a configuration, with their last known state."""
        self._remove_expired()
        return list(self._polls.get(key, {}).values())

    def list_configs(self) -> list[ConfigKey]:
        self._remove_expired()
        return list(self._polls)

    def _remove_expired(self) -> None:
        now = self._clock()
        while self._expirations and self._expirations[0][0] <= now:
            _, id_, listener = self._expirations.popleft()
            # Keep the entry if it belongs to a newer poll by the same client.
            if self._polls.get(id_.key, {}).get(id_, (None,))[0] is listener:
                self._remove(id_)

    def _remove(self, id_: _PollId) -> None:
        polls = self._polls.get(id_.key)
        if polls is not None and polls.pop(id_, None) is not None and not polls:
            del self._polls[id_.key]

"""Extends draining to remote callers.

The bridge defers its acknowledgment of a change until the remote side has accepted it, for at most
:data:`MAX_ACK_DELAY` seconds.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from rollbook.model.identifiers import ServiceKey

MAX_ACK_DELAY: Final = 4.0
"""How long a slow remote side can delay an acknowledgment. The default ``--ack-timeout`` is 10 seconds."""


class HeldAcks:
    """Holds the callbacks that send acknowledgments until the remote side has accepted the change."""

    def __init__(self) -> None:
        self._acks: dict[ServiceKey, dict[Callable[[], None], asyncio.TimerHandle]] = {}

    def hold(self, key: ServiceKey, send: Callable[[], None]) -> None:
        timer = asyncio.get_running_loop().call_later(MAX_ACK_DELAY, self.release, key, send)
        self._acks.setdefault(key, {})[send] = timer

    def list_held(self, key: ServiceKey) -> list[Callable[[], None]]:
        return list(self._acks.get(key, ()))

    def release(self, key: ServiceKey, send: Callable[[], None]) -> None:
        held = self._acks.get(key, {})
        if send in held:
            held.pop(send).cancel()
            send()
            if not held:
                del self._acks[key]

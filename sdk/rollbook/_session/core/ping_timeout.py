"""Decides when a connection is dead: the registry has closed the session or has not responded to a ping."""

from rollbook import protocol, timeouts
from rollbook._session.core.outbox import Outbox


class Liveness:
    """Pings a registry that has been idle, and waits for any message in response."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self.dead = False
        self.death_reason = ""
        """The reason for closing the connection. Valid only while ``dead`` is true."""
        self.silent = False
        """Whether the registry has stopped responding, in which case the closing handshake is skipped."""
        self._last_received = 0.0
        self._ping_sent: float | None = None

    def on_connected(self, now: float) -> None:
        self.dead = self.silent = False
        self.on_frame_received(now)

    def on_frame_received(self, now: float) -> None:
        self._last_received = now
        self._ping_sent = None

    def on_tick(self, now: float, running_now: float) -> None:
        if self._ping_sent is None:
            if now - self._last_received >= timeouts.PING_IDLE_SECONDS:
                self._ping_sent = running_now
                self._outbox.frames.append(protocol.Ping())
        elif running_now - self._ping_sent >= timeouts.PING_TIMEOUT:
            self.silent = True
            self.mark_dead(f"no response to a ping within {timeouts.PING_TIMEOUT:g} s")

    def mark_dead(self, reason: str) -> None:
        self.dead = True
        self.death_reason = reason

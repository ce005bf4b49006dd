"""The interface through which a session sends responses and pushes to its client."""

from collections.abc import Callable
from typing import Protocol

from rollbook import protocol
from rollbook.errors import Problem
from rollbook_common.program.pausable_computations import Steps, finish_steps
from rollbook_registry.api.sessions.core.client_description import UNDESCRIBED, ClientDescription
from rollbook_registry.configs.core.listener import ClientProcess
from rollbook_registry.discovery.subscriptions.subscribers_and_limits import Subscriber


class Timer(Protocol):
    def cancel(self) -> None: ...


class SessionTransport(Subscriber):
    """A subscriber that can also send responses to its client."""

    __slots__ = ()

    @property
    def client_ip(self) -> str:
        return ""

    @property
    def last_message_at(self) -> float:
        return 0.0

    @property
    def description(self) -> ClientDescription:
        return UNDESCRIBED

    def describe_process(self) -> ClientProcess:
        return self.description.process

    def send_response(self, frame: protocol.RegistryFrame) -> None:
        raise NotImplementedError

    def try_send_config(self, frame: bytes) -> bool:
        """Send a frame. If there is no room, return false and resume the delayed configurations later."""
        self.send_frame(frame)
        return True

    def record_rejection(self, problem: Problem) -> None:
        """Report an error that is sent to the client, in case a setting caused it."""

    def pause_reading(self) -> None:
        """Stop reading from the client until :attr:`RegistrySession.can_read_more` is true again."""

    def run_steps(self, steps: Steps[None]) -> None:
        """Run the steps to completion, without reading from the client in the meantime."""
        finish_steps(steps)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Timer:
        raise NotImplementedError

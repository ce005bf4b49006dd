"""Limits the time and memory that partially received gRPC messages can consume.

Credentials are part of the message, so a client can send up to 10 MiB per call before it is authenticated.
Without these limits, anyone could exhaust the registry's memory by leaving many messages unfinished.
"""

from collections import Counter
from typing import Final, NamedTuple, Protocol

lazy from rollbook_common.grpc.framing import GrpcCall


class Sender(Protocol):
    def refuse_message(self, call: GrpcCall, text: str) -> None: ...


MAX_BYTES: Final = 320 * 1024 * 1024

MAX_BYTES_PER_ADDRESS: Final = 80 * 1024 * 1024


class _Message(NamedTuple):
    sender: Sender
    size: int


class IncompleteMessages:
    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._messages: dict[GrpcCall, _Message] = {}
        self._awaited_since: dict[GrpcCall, float] = {}  # oldest first
        self._address_bytes: Counter[str] = Counter()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._messages)

    def add_message(self, call: GrpcCall, sender: Sender, now: float) -> None:
        """Start the timeout for a call's message, unless it is already running."""
        self._messages.setdefault(call, _Message(sender, 0))
        self._awaited_since.setdefault(call, now)

    def stop_timeout(self, call: GrpcCall) -> None:
        """Stop the timeout of a message that the registry is delaying. Its memory is still counted."""
        self._awaited_since.pop(call, None)

    def update_size(self, call: GrpcCall, size: int) -> bool:
        """Record how much of a message has arrived, and return whether the memory limits are still met."""
        message = self._messages[call]
        self._messages[call] = message._replace(size=size)
        address = call.client_ip
        self._count_bytes(address, size - message.size)
        return self._bytes <= MAX_BYTES and self._address_bytes[address] <= MAX_BYTES_PER_ADDRESS

    def remove_message(self, call: GrpcCall) -> None:
        self._awaited_since.pop(call, None)
        message = self._messages.pop(call, None)
        if message is not None and message.size:
            self._count_bytes(call.client_ip, -message.size)

    def _count_bytes(self, address: str, change: int) -> None:
        self._bytes += change
        self._address_bytes[address] += change
        if not self._address_bytes[address]:
            del self._address_bytes[address]

    def refuse_slow_messages(self, now: float) -> int:
        """Reject the messages that have timed out, and return how many were rejected."""
        count = 0
        while self._awaited_since:
            call, since = next(iter(self._awaited_since.items()))
            if now - since < self._timeout:
                break
            message = self._messages[call]
            self.remove_message(call)
            if not call.is_finished:
                count += 1
                message.sender.refuse_message(call, "timed out waiting for the rest of the request")
        return count

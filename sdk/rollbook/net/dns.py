"""Resolves host names in daemon threads, so that a slow lookup cannot delay shutdown.

``getaddrinfo`` cannot be canceled, and it can block for ten seconds or more when the DNS server is down. An
event loop waits for its own lookups when it closes, so using its resolver would prevent the process from
exiting.
"""

import asyncio
import errno
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, Final

type AddressInfo = tuple[int, int, int, str, tuple[Any, ...]]
"""One item in the list that ``getaddrinfo`` returns."""

type _LookupArguments = tuple[str, int | None, int]


class _LookupThread(threading.Thread):
    def __init__(self, arguments: _LookupArguments) -> None:
        super().__init__(name="rollbook-resolver", daemon=True)
        self._arguments = arguments
        self.result: Future[Sequence[AddressInfo]] = Future()
        # Mark the future as running, so that a canceled caller cannot cancel it for the other waiters.
        self.result.set_running_or_notify_cancel()

    def run(self) -> None:
        host, port, kind = self._arguments
        try:
            found = socket.getaddrinfo(host, port, type=kind)
        except Exception as error:  # noqa: BLE001  # re-raised in each caller
            _running_lookups.pop(self._arguments, None)
            self.result.set_exception(error)
        else:
            _running_lookups.pop(self._arguments, None)
            self.result.set_result(found)


_running_lookups: Final[dict[_LookupArguments, _LookupThread]] = {}


async def lookup_host(
    host: str, port: int | None, *, socket_type: int = socket.SOCK_STREAM
) -> list[AddressInfo]:
    """Resolve a host name. Concurrent calls with the same arguments share one lookup.

    Raises:
        OSError: the name has no addresses, or the lookup failed.
    """
    query = (host, port, socket_type)
    lookup = _running_lookups.get(query)
    # A lookup thread that was started before a fork does not exist in the child process.
    if lookup is None or not lookup.is_alive():
        lookup = _running_lookups[query] = _LookupThread(query)
        try:
            lookup.start()
        except RuntimeError as error:
            raise OSError(errno.EAGAIN, str(error)) from None
    found = await asyncio.wrap_future(lookup.result)
    return list(found)

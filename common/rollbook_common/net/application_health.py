"""TCP and HTTP health checks of a local application, used by the sidecar and the CLI.

Each check function returns an empty string on success and the reason on failure. It returns ``None`` if the
check could not run because this machine is out of file descriptors or ports, which says nothing about the
application. The caller is responsible for the timeout.

:class:`HealthState` turns these results into a health state. By default, one success makes the application
healthy and two consecutive failures make it unhealthy. A healthy application is checked every 5 seconds.
After a failure it is checked every second, so that both an outage and a recovery are detected quickly.
"""

import asyncio
import contextlib
import math
import os
from typing import Final
from urllib.parse import quote

from rollbook.model.identifiers import format_url_host
from rollbook_common.net import http_probe
from rollbook_common.program.system_resources import is_local_shortage

RETRY_CHECK_INTERVAL: Final = 1.0
"""Maximum number of seconds between a failed check and the next check."""

_RESPONSE_READ_TIMEOUT: Final = 0.1

_UNQUOTED_CHARACTERS: Final = "/?&=%:;,+@!$'()*~[]"


class HealthState:
    """Tracks whether an application is healthy, and when it should be checked next."""

    def __init__(self, *, failures: int = 2, successes: int = 1, interval: float = 5.0) -> None:
        self.alive = False
        self._failures = failures
        self._successes = successes
        self._interval = interval
        self._contradicting_results = 0
        self._ignored_successes = 0
        self._is_draining = False

    def begin_drain(self) -> None:
        """Keep the application unhealthy until :meth:`expect_restart`, regardless of any check results."""
        self.alive = False
        self._is_draining = True

    def expect_restart(self, seconds: float) -> None:
        """Mark the application unhealthy because it is about to be terminated.

        The old process may keep passing checks while it shuts down, so successes are ignored until a check
        fails. If checks keep passing for ``seconds``, assume that it was not terminated after all.
        """
        self._is_draining = False
        self.alive = False
        self._contradicting_results = 0
        self._ignored_successes = math.ceil(seconds / self.next_check_delay)

    def record_result(self, *, healthy: bool) -> bool:
        """Record the result of a check, and return whether the state changed."""
        if self._is_draining:
            return False
        self._ignored_successes = max(0, self._ignored_successes - 1) if healthy else 0
        if self._ignored_successes:
            return False
        self._contradicting_results = 0 if healthy is self.alive else self._contradicting_results + 1
        if self._contradicting_results < (self._failures if self.alive else self._successes):
            return False
        self._contradicting_results = 0
        self.alive = healthy
        return True

    @property
    def awaiting_restart(self) -> bool:
        return self._ignored_successes > 0

    @property
    def next_check_delay(self) -> float:
        is_stable = self.alive and not self._contradicting_results
        return self._interval if is_stable else min(RETRY_CHECK_INTERVAL, self._interval)


async def check_tcp_health(ip: str, port: int) -> str | None:
    """Check that the port accepts a connection."""
    try:
        _, writer = await asyncio.open_connection(ip, port)
    except OSError as error:
        return _describe_error(error)
    # If nothing is listening, the kernel may pick the destination port as the source port, and the socket
    # then connects to itself.
    is_self_connection = writer.get_extra_info("sockname") == writer.get_extra_info("peername")
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()
    return "nothing is listening on this port" if is_self_connection else ""


async def check_http_health(ip: str, port: int, path: str) -> str | None:
    """Check that a GET request returns a status between 200 and 399.

    Every check opens a new connection, because an existing connection can keep working after the application
    has stopped accepting new ones.
    """
    request = http_probe.encode_request(
        "GET",
        quote(path, safe=_UNQUOTED_CHARACTERS),
        authority=f"{format_url_host(ip)}:{port}",
        user_agent="rollbook-sidecar",
    )
    writer = None
    try:
        reader, writer = await asyncio.open_connection(ip, port)
        writer.write(request)
        status = await http_probe.read_final_status(reader, lenient=True)
        await http_probe.discard_response(reader, timeout=_RESPONSE_READ_TIMEOUT)
    except http_probe.InvalidResponseError as error:
        return f"{error}: {error.line[:80].decode('latin-1').rstrip()!r}" if error.line else str(error)
    except (OSError, ValueError) as error:
        return _describe_error(error)
    finally:
        if writer is not None:
            writer.close()
    return "" if status in http_probe.HEALTHY_STATUSES else f"status {status}"


def _describe_error(error: OSError | ValueError) -> str | None:
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)  # asyncio replaces this text with "Connect call failed"
    return None if is_local_shortage(error) else str(error) or type(error).__name__

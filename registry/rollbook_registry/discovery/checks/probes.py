"""Run a single TCP, HTTP or HTTPS health check.

Clients choose the addresses that the registry probes, so a check could be abused to reach hosts that the
client cannot reach itself. To prevent this, the prober resolves a host name once, passes the addresses
through the address filter, and connects only to those that are allowed. Because there is no second lookup,
DNS rebinding cannot bypass the filter.

A failure of the registry itself or of its DNS server is reported as an inconclusive outcome, so that it does
not count against the instance.
"""

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Final, Self

import aiohappyeyeballs

from rollbook.model.identifiers import format_url_host, strip_zone
from rollbook_common.net import http_probe
from rollbook_common.net.address_filter import AddressFilter
from rollbook_common.net.lag_tolerant_timeout import EventLoopLagError, lag_tolerant_timeout
from rollbook_common.program.system_resources import is_local_shortage
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeResult, ProbeTarget

MAX_LINE: Final = 8192
"""Maximum length of a response line, in bytes. The reader pauses once it has buffered twice this much."""

MAX_ADDRESSES: Final = 8

HAPPY_EYEBALLS_DELAY: Final = 0.25
"""Seconds to wait for a connection before trying the next address in parallel (RFC 8305, section 5)."""

LOOKUP_THREADS: Final = 4
"""Maximum number of concurrent DNS lookups. Each one blocks a thread and cannot be canceled."""

MAX_DETAIL: Final = 200

_UNKNOWN_HOST_ERRNOS: Final = frozenset(
    getattr(socket, name) for name in ("EAI_NONAME", "EAI_NODATA") if hasattr(socket, name)
)


class _ProbeFailedError(Exception):
    def __init__(self, finding: ProbeOutcome, detail: str) -> None:
        super().__init__(detail)
        self.result = ProbeResult(finding, detail[:MAX_DETAIL])


class Prober:
    """Runs health checks. Use it as a context manager to shut down its DNS threads.

    An HTTP check passes if the status is between 200 and 399. Redirects are not followed.

    Args:
        resolve: Returns the addresses of a host name. Defaults to the system resolver.
        tls_context: Returns the TLS context for HTTPS checks. By default, any certificate is accepted.
    """

    def __init__(
        self,
        address_filter: AddressFilter,
        *,
        resolve: Callable[[str], Awaitable[Sequence[str]]] | None = None,
        tls_context: Callable[[], ssl.SSLContext] | None = None,
    ) -> None:
        self._address_filter = address_filter
        self._tls_context = tls_context or cache(_unverified_tls_context)
        self._resolve = resolve or self._resolve_with_system
        # A dedicated pool keeps an unresponsive DNS server from blocking the loop's default executor.
        self._threads = ThreadPoolExecutor(LOOKUP_THREADS, thread_name_prefix="check-lookup")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def probe_target(self, target: ProbeTarget, *, timeout: float) -> ProbeResult:
        found_host = False
        try:
            async with lag_tolerant_timeout(timeout):
                addresses = _parse_ip_literal(target.host) or await self._resolve_target_host(target.host)
                found_host = True
                connection = await _open_probe_socket(self._filter_addresses(target, addresses), target.port)
                if target.type in {"http", "https"}:
                    return await _probe_http(
                        connection, target, self._tls_context() if target.type == "https" else None
                    )
                connection.close()
                return ProbeResult(ProbeOutcome.PASSED)
        except _ProbeFailedError as found:
            return found.result
        except EventLoopLagError:
            return ProbeResult(ProbeOutcome.OWN_LAG, "the registry was too busy to read the response in time")
        except TimeoutError:
            if not found_host:
                return ProbeResult(
                    ProbeOutcome.NO_NAME_SERVER, f"DNS lookup of {target.host} timed out after {timeout:g} s"
                )
            return ProbeResult(ProbeOutcome.TIMED_OUT, f"no response within {timeout:g} s")

    async def _resolve_target_host(self, host: str) -> Sequence[str]:
        try:
            return await self._resolve(host)
        except (OSError, UnicodeError) as error:
            absent = isinstance(error, UnicodeError) or error.errno in _UNKNOWN_HOST_ERRNOS
            outcome = ProbeOutcome.UNRESOLVED if absent else ProbeOutcome.NO_NAME_SERVER
            raise _ProbeFailedError(outcome, f"{host}: {_describe_probe_error(error)}") from None

    async def _resolve_with_system(self, host: str) -> Sequence[str]:
        def resolve() -> list[str]:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            return list(dict.fromkeys(str(info[4][0]) for info in found))

        return await asyncio.get_running_loop().run_in_executor(self._threads, resolve)

    def _filter_addresses(self, target: ProbeTarget, addresses: Sequence[str]) -> list[str]:
        if not addresses:
            raise _ProbeFailedError(
                ProbeOutcome.UNRESOLVED, f"DNS lookup of {target.host} returned no addresses"
            )
        refusals = {address: self._address_filter.find_blocking_network(address) for address in addresses}
        allowed = [address for address, refusal in refusals.items() if not refusal]
        if not allowed:
            why = ", ".join(f"{address} is in {refusal}" for address, refusal in refusals.items())
            raise _ProbeFailedError(
                ProbeOutcome.FORBIDDEN,
                f"health checks of {target.host} are denied because {why}; use --check-allow to permit them",
            )
        return allowed[:MAX_ADDRESSES]


def _parse_ip_literal(host: str) -> Sequence[str]:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return ()
    return (host,)


def _find_scope_id(address: str) -> int:
    """Return the index of the local interface that the zone of a link-local address names, or 0."""
    zone = address.partition("%")[2]
    if not zone or not ipaddress.ip_address(address).is_link_local:
        return 0
    with contextlib.suppress(OSError):
        return next((index for index, name in socket.if_nameindex() if zone in {name, str(index)}), 0)
    return 0


async def _open_probe_socket(addresses: Sequence[str], port: int) -> socket.socket:
    infos = [
        (
            socket.AF_INET6 if ":" in address else socket.AF_INET,
            socket.SOCK_STREAM,
            socket.IPPROTO_TCP,
            "",
            (strip_zone(address), port, 0, _find_scope_id(address)) if ":" in address else (address, port),
        )
        for address in addresses
    ]
    try:
        connection = await aiohappyeyeballs.start_connection(infos, happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY)
        if is_self_connection(connection):
            connection.close()
            raise ConnectionRefusedError(errno.ECONNREFUSED, "not listening")
    except TimeoutError as error:
        # This is the kernel's connect timeout. The check's own timeout arrives as a cancellation instead.
        raise _ProbeFailedError(ProbeOutcome.TIMED_OUT, _describe_probe_error(error)) from None
    except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError for an unusable address.
        raise _ProbeFailedError(_classify_connect_error(error), _describe_probe_error(error)) from None
    return connection


def is_self_connection(connection: socket.socket) -> bool:
    """Return whether a socket is connected to itself.

    When connecting to a local address, the kernel may pick the destination port as the source port. If
    nothing is listening on that port, the attempt succeeds as a simultaneous open (RFC 9293, section 3.5).
    """
    try:
        return bool(connection.getsockname() == connection.getpeername())
    except OSError:  # The socket was disconnected, so it had a real peer.
        return False


def _classify_connect_error(error: OSError | RuntimeError) -> ProbeOutcome:
    if is_local_shortage(error):
        return ProbeOutcome.OWN_FAULT
    is_refused = getattr(error, "errno", None) == errno.ECONNREFUSED
    return ProbeOutcome.REFUSED if is_refused else ProbeOutcome.UNREACHABLE


def _unverified_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def _probe_http(
    connection: socket.socket, target: ProbeTarget, tls: ssl.SSLContext | None
) -> ProbeResult:
    try:
        reader, writer = await asyncio.open_connection(
            sock=connection,
            limit=MAX_LINE,
            ssl=tls,
            server_hostname=strip_zone(target.host).removesuffix(".") if tls else None,
        )
    except OSError as error:
        connection.close()
        return ProbeResult(ProbeOutcome.BAD_ANSWER, _describe_probe_error(error))
    except BaseException:
        connection.close()
        raise
    try:
        writer.write(
            http_probe.encode_request(
                "GET",
                target.path,
                authority=f"{format_url_host(strip_zone(target.host))}:{target.port}",
                user_agent="rollbook-registry",
            )
        )
        status = await http_probe.read_final_status(reader, limit=MAX_LINE)
    except (OSError, http_probe.InvalidResponseError) as error:
        error.__traceback__ = None  # The reader stores the error, so its traceback forms a reference cycle.
        return ProbeResult(ProbeOutcome.BAD_ANSWER, _describe_probe_error(error))
    finally:
        # Abort the connection, because a graceful close would wait for the rest of the response.
        writer.transport.abort()
    if status in http_probe.HEALTHY_STATUSES:
        return ProbeResult(ProbeOutcome.PASSED)
    return ProbeResult(ProbeOutcome.BAD_STATUS, f"status {status}")


def _describe_probe_error(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):  # Its errno is an OpenSSL code, which os.strerror would misread.
        return f"TLS: {getattr(error, 'verify_message', '') or error.reason or error}"[:MAX_DETAIL]
    number = getattr(error, "errno", None) or 0
    if number > 0:  # Negative numbers are getaddrinfo error codes.
        return os.strerror(number)
    text = (error.strerror if isinstance(error, OSError) else "") or str(error) or type(error).__name__
    return text[:MAX_DETAIL]

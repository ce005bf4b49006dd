"""Runs the application's health checks periodically and reports changes to the registrar."""

import asyncio
import contextlib
import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from rollbook.model import Entry, EntryRef
from rollbook.model.identifiers import format_url_host, strip_zone
from rollbook.protocol import describe_closed_port
from rollbook_common.net.application_health import HealthState, check_http_health, check_tcp_health
from rollbook_common.net.lag_tolerant_timeout import EventLoopLagError, lag_tolerant_timeout
from rollbook_common.program.waiting import wait_for_event
from rollbook_sidecar import settings_formats
from rollbook_sidecar.settings import SidecarSettings

log = structlog.get_logger("rollbook.sidecar")

_REFUSED: Final = os.strerror(errno.ECONNREFUSED)
_UDP_SOCKET_TABLES: Final = (Path("/proc/net/udp"), Path("/proc/net/udp6"))


class ClosedPortFailure(str):
    """The reason for a failed check of a port that nothing in the pod uses."""

    __slots__ = ("port",)
    port: int


class HealthCheckTarget(NamedTuple):
    # Returns a failure reason, an empty string on success, or None if the check could not run.
    check: Callable[[], Awaitable[str | None]]
    refs: tuple[EntryRef, ...]
    description: str


def list_check_targets(settings: SidecarSettings, entries: Sequence[Entry]) -> list[HealthCheckTarget]:
    # Check the registered address rather than loopback, because that is the address that callers use.
    kind, path = settings_formats.parse_health_check(settings.health_check)
    if kind == "none":
        return [HealthCheckTarget(_pass_check, tuple(e.ref for e in entries), "none")]
    # Each port is checked once, however many services share it. An HTTP check covers all the ports of the
    # main service, but not the ports of extra services.
    main_ports = settings_formats.parse_ports(settings.ports)
    http_ports = {port for _, port in main_ports} if kind == "http" else set()
    targets = [
        HealthCheckTarget(
            partial(_check_port, check_tcp_health, _get_host(entry), port),
            tuple(e.ref for e in entries if e.port == port),
            f"tcp {entry.ip} port {port}",
        )
        for port, entry in {e.port: e for e in entries if e.port not in http_ports}.items()
    ]
    if kind == "tcp":
        return targets
    named = [port for name, port in main_ports if name == "http"]
    entry = next((e for e in entries if e.port in named), entries[0])
    http_target = HealthCheckTarget(
        partial(_check_port, partial(check_http_health, path=path), _get_host(entry), entry.port),
        tuple(e.ref for e in entries if e.port in http_ports),
        f"http://{format_url_host(entry.ip)}:{entry.port}{path}",
    )
    return [http_target, *targets]


def _get_host(entry: Entry) -> str:
    # The resolver accepts an interface name only as the zone of a link-local address.
    return entry.ip if entry.ip.startswith("fe80:") else strip_zone(entry.ip)


async def _check_port(check: Callable[[str, int], Awaitable[str | None]], host: str, port: int) -> str | None:
    """Run a check, and report the port as closed if nothing in the pod uses it.

    A closed port overrides the pod's readiness probe, so a refused connection is not enough evidence. Callers
    can still reach a UDP port, and a mesh proxy can forward their connections to a loopback address.
    """
    failure = await check(host, port)
    if failure != _REFUSED or _is_udp_port_bound(port):
        return failure
    for loopback in ("127.0.0.1", "::1"):
        if not await check_tcp_health(loopback, port):
            return failure
    closed = ClosedPortFailure(describe_closed_port(port))
    closed.port = port
    return closed


def _is_udp_port_bound(port: int) -> bool:
    for table in _UDP_SOCKET_TABLES:
        # The tables exist only on Linux, and the second one only if IPv6 is enabled.
        with contextlib.suppress(OSError), table.open() as rows:
            if any(row.split()[1].endswith(f":{port:04X}") for row in rows):
                return True
    return False


async def _pass_check() -> str:
    return ""


class HealthMonitor:
    def __init__(
        self,
        target: HealthCheckTarget,
        health_state: HealthState,
        on_health_change: Callable[[tuple[EntryRef, ...], bool], None],
        *,
        timeout: float,
        on_result: Callable[[tuple[EntryRef, ...], str], None] = lambda _refs, _failure: None,
    ) -> None:
        self._target = target
        self._health_state = health_state
        self._on_health_change = on_health_change
        self._on_result = on_result
        self._timeout = timeout
        self._check_now = asyncio.Event()
        self._logged_reason = ""

    def mark_draining(self) -> None:
        self._health_state.begin_drain()
        self._on_health_change(self._target.refs, False)  # noqa: FBT003

    def mark_restarting(self, seconds: float) -> None:
        self._health_state.expect_restart(seconds)
        self._on_health_change(self._target.refs, False)  # noqa: FBT003
        self._check_now.set()

    # Tests pass ``sleep`` to control the timing of checks.
    async def monitor_health(self, sleep: Callable[[float], Awaitable[None]] | None = None) -> None:
        failure = await self._run_health_check()
        if failure:
            log.info("waiting_for_application", check=self._target.description, reason=failure)
        while True:
            if failure and self._health_state.awaiting_restart:
                log.info("application_ended", check=self._target.description, reason=failure)
            if failure is not None:
                self._on_result(self._target.refs, failure)
            if failure is not None and self._health_state.record_result(healthy=not failure):
                if failure:
                    log.warning("application_down", check=self._target.description, reason=failure)
                else:
                    log.info("application_up", check=self._target.description)
                self._on_health_change(self._target.refs, self._health_state.alive)
            await (sleep or self._wait_for_check_time)(self._health_state.next_check_delay)
            failure = await self._run_health_check()

    async def _run_health_check(self) -> str | None:
        """Return the failure reason, an empty string on success, or ``None`` if inconclusive."""
        try:
            async with lag_tolerant_timeout(self._timeout):
                failure = await self._target.check()
        except EventLoopLagError:
            self._log_missing_result("the sidecar is not getting enough CPU time")
            return None
        except TimeoutError:
            failure = f"no response within {self._timeout:g} s"
        except Exception as error:  # noqa: BLE001
            failure = repr(error)
        self._log_missing_result("the sidecar is out of file descriptors or ports" if failure is None else "")
        return failure

    def _log_missing_result(self, reason: str) -> None:
        if reason and reason != self._logged_reason:
            log.warning(
                "application_not_checked",
                check=self._target.description,
                reason=reason,
                effect="the health state is unchanged",
            )
        self._logged_reason = reason

    async def _wait_for_check_time(self, seconds: float) -> None:
        self._check_now.clear()
        await wait_for_event(self._check_now, seconds)

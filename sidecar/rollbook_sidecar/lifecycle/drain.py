"""Drains the application, so that no requests fail when its container or pod terminates.

A drain first marks the application's instances unhealthy. It then uses a registry barrier to wait until all
subscribers have acknowledged the change. Finally, it lingers for callers that had just looked up the address.
For a service that is published as EndpointSlices, the barrier also allows time for Ingress controllers.

If the registry is unreachable, the drain waits for it, because it may be restarting. In that case, the
subscribers have been disconnected too. A barrier only covers connected subscribers, so the drain gives them
:data:`RECONNECT_WINDOW` seconds to reconnect.

A container's preStop hook does not reveal whether the whole pod is terminating. The kubelet also runs the
hook when it restarts a container after a failed liveness probe, and the instances must then become healthy
again. They are therefore deregistered only when the sidecar's own hook or the registry reports that the pod
is terminating.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final, Literal

import msgspec
import structlog

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.events import Connected, Disconnected, Event
from rollbook.model.identifiers import ServiceKey
from rollbook.timeouts import MAX_BACKOFF
from rollbook_sidecar.lifecycle.registration import Registrar
from rollbook_sidecar.metrics import SidecarMetrics
lazy from rollbook_sidecar.lifecycle.nacos_instances import NacosInstances

log = structlog.get_logger("rollbook.sidecar")

DrainOutcome = Literal["acknowledged", "timeout", "unreachable", "refused", "nothing"]
"""The result of waiting for subscribers. ``nothing`` means that the sidecar has no service to drain."""

_COMPLETE_OUTCOMES: Final = ("acknowledged", "nothing")

OWN_HOOK_DELAY: Final = 1.0
"""Seconds to wait for the sidecar's own preStop hook, which shows that the whole pod is terminating."""

ATTACH_TIMEOUT: Final = 1.0
"""Seconds to wait for a new session to attach to the lease.

Without this wait, the barrier could reach the registry before the deregistration that it must cover.
"""

RECONNECT_WINDOW: Final = MAX_BACKOFF + 1.0
"""Seconds within which all clients are expected to reconnect after an outage."""

BARRIER_REQUEST_TIMEOUT: Final = 30.0
"""Maximum seconds per barrier request. The registry limits their duration, so long drains send several."""

_POLL_INTERVAL: Final = 0.02
_POD_POLL_INTERVAL: Final = 0.1


class DrainResult(msgspec.Struct, frozen=True, kw_only=True):
    outcome: DrainOutcome
    waited: float
    lingered: float


class Drain:
    """Runs a single drain on behalf of all containers and hooks that request one."""

    def __init__(
        self,
        client: Client,
        registrar: Registrar,
        *,
        services: tuple[ServiceKey, ...],
        timeout: float,
        linger: float,
        metrics: SidecarMetrics,
        nacos_instances: NacosInstances | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._registrar = registrar
        self._services = services
        self._timeout = timeout
        self._linger = linger
        self._metrics = metrics
        self._nacos_instances = nacos_instances
        self._sleep = sleep
        self._clock = clock
        self._task: asyncio.Task[DrainResult] | None = None
        self._pod_terminating = False
        self._deregistration_pending = False
        self._disconnected = False
        self._reconnected_at = -math.inf
        self._completed_at_pod_end = False
        self.on_drain_start: Callable[[], None] = lambda: None
        self.on_drain_end: Callable[[], None] = lambda: None

    def handle_client_event(self, event: Event) -> None:
        match event:
            case Disconnected():
                self._disconnected = True
                if self._nacos_instances is not None:
                    # Withdraw the restart report. The client would otherwise resend it after reconnecting,
                    # which would drain the new process too.
                    self._nacos_instances.forget_restart()
            case Connected() if self._disconnected:
                self._disconnected = False
                self._reconnected_at = self._clock()

    def deregister_application(self) -> None:
        # After a registry restart, subscribers keep instances that are merely missing from the list. The
        # instances must therefore stay registered as unhealthy until every subscriber has had time to
        # reconnect.
        self._pod_terminating = True
        if self._services and not (self._client.connected and self._reconnect_time_left <= 0):
            self._deregistration_pending = True
            self._start_drain()
        else:
            self._registrar.remove_application()
            if self._nacos_instances is not None:
                # Start the drain here, because a container that has its own preStop hook never requests it.
                self._start_drain()

    async def wait_until_drained(self) -> DrainResult:
        # Shield the drain so that it continues if the caller disconnects.
        return await asyncio.shield(self._start_drain())

    async def wait_if_pod_terminates(self) -> DrainResult:
        """Handle the hook of an auxiliary container, which can restart without draining the application."""
        if not self._pod_terminating:
            await self._sleep(OWN_HOOK_DELAY)
        if self._pod_terminating:
            return await self.wait_until_drained()
        return DrainResult(outcome="nothing", waited=OWN_HOOK_DELAY, lingered=0)

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    @property
    def _reconnect_time_left(self) -> float:
        return self._reconnected_at + RECONNECT_WINDOW - self._clock()

    def _start_drain(self) -> asyncio.Task[DrainResult]:
        if self._task is None or (self._task.done() and not self._completed_at_pod_end):
            self.on_drain_start()
            self._task = asyncio.create_task(self._run_drain(), name="rollbook-drain")
        return self._task

    async def _run_drain(self) -> DrainResult:
        started = self._clock()
        deadline = started + self._timeout
        already_removed = self._pod_terminating and not self._deregistration_pending
        outcome = await self._wait_for_subscribers(deadline)
        self._complete_deregistration()
        if self._pod_terminating and not already_removed:
            # Pod termination began during the drain, so subscribers must also acknowledge the removal.
            outcome = await self._wait_for_subscribers(deadline)
        waited = self._clock() - started
        if self._nacos_instances is not None and outcome not in _COMPLETE_OUTCOMES:
            self._nacos_instances.report_drain()  # the registry may still return during the linger time
        await self._sleep(self._linger)
        self._complete_deregistration()
        total = self._clock() - started
        self._metrics.drain_seconds.labels(outcome).observe(total)
        result = DrainResult(outcome=outcome, waited=round(waited, 3), lingered=round(total - waited, 3))
        log.info("drained", outcome=outcome, waited=result.waited, lingered=result.lingered)
        self._completed_at_pod_end = self._pod_terminating
        if not self._pod_terminating:
            # The drain has finished, so the application is about to receive SIGTERM. Start timing its grace
            # period now.
            self.on_drain_end()
            if self._nacos_instances is not None:
                self._nacos_instances.expect_restart()
        return result

    def _complete_deregistration(self) -> None:
        if self._deregistration_pending:
            self._deregistration_pending = False
            self._registrar.remove_application()

    async def _wait_for_subscribers(self, deadline: float) -> DrainOutcome:
        if not self._services and self._nacos_instances is None:
            return "nothing"
        try:
            async with asyncio.timeout(deadline - self._clock()):
                while True:
                    if not self._client.connected:
                        self._client.hurry()
                        await self._client.wait_connected()
                    await self._wait_until_attached()
                    outcome = await self._request_barrier(deadline)
                    if outcome == "unreachable":
                        await asyncio.sleep(_POLL_INTERVAL)
                        continue
                    if outcome not in _COMPLETE_OUTCOMES or self._reconnect_time_left <= 0:
                        return outcome
                    await self._sleep(self._reconnect_time_left)
        except TimeoutError:
            return "timeout" if self._client.connected else "unreachable"

    async def _request_barrier(self, deadline: float) -> DrainOutcome:
        while True:
            is_last_request = self._limit_request(deadline) < BARRIER_REQUEST_TIMEOUT
            try:
                outcome = await self._wait_for_nacos_instances(deadline)
                if self._services and outcome != "timeout":
                    is_complete = await self._client.barrier(
                        *self._services, timeout=self._limit_request(deadline)
                    )
                    outcome = "acknowledged" if is_complete else "timeout"
            except Problem as problem:
                log.warning("barrier_refused", code=problem.code, reason=problem.detail)
                return "unreachable" if problem.code == "registry_unreachable" else "refused"
            if outcome != "timeout" or is_last_request:
                return outcome

    def _limit_request(self, deadline: float) -> float:
        return max(0.0, min(BARRIER_REQUEST_TIMEOUT, deadline - self._clock()))

    async def _wait_for_nacos_instances(self, deadline: float) -> DrainOutcome:
        """Repeat the barrier until the registry has drained the instances that the application registered."""
        instances = self._nacos_instances
        if instances is None:
            return "nothing"
        while True:
            done = await instances.request_barrier(self._limit_request(deadline))
            if not done.pod_state:
                return "acknowledged" if done.complete else "timeout"
            if instances.are_absent(done):
                return "nothing"
            waited = self._timeout - (deadline - self._clock())
            instances.report_drain_if_due(
                waited, is_restart=waited >= OWN_HOOK_DELAY and not self._pod_terminating
            )
            await asyncio.sleep(_POD_POLL_INTERVAL)

    async def _wait_until_attached(self) -> None:
        if not self._registrar.has_entries:
            return
        deadline = self._clock() + ATTACH_TIMEOUT
        while self._client.connected and not self._client.session.attached and self._clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL)

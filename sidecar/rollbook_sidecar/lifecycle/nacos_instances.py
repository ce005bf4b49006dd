"""Drains the instances that the application has registered itself through a Nacos client."""

import asyncio
import contextlib

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook.protocol import Done
from rollbook_common.kubernetes.pod_report_format import (
    READINESS_TTL,
    InstancesState,
    ReportedState,
    make_pod_report,
)


class NacosInstances:
    """Ensures that the registry learns of a drain, by publishing a pod report if the operator does not.

    When the pod terminates, the sidecar gives the operator time to report it. The operator reports the
    replacement pod as ready first, so the service is never left without an instance. If the operator is down,
    the sidecar waits until the last reported readiness has expired, which also puts the replacement in
    service.

    When the kubelet restarts a single container, the operator gets no advance notice, so only the sidecar can
    report the drain.
    """

    def __init__(
        self, client: Client, *, pod: str, ip: str, drain_timeout: float, grace_period: float
    ) -> None:
        self._client = client
        self._pod = pod
        self._draining = make_pod_report(pod, ip, ReportedState.DRAINING)
        self._stopped = make_pod_report(pod, ip, ReportedState.STOPPED)
        # Leave a fifth of the drain timeout for subscribers to acknowledge the change.
        self._operator_delay = min(READINESS_TTL + 1, 0.8 * drain_timeout)
        self._grace_period = grace_period
        self._removal: asyncio.TimerHandle | None = None

    async def request_barrier(self, timeout: float) -> Done:
        return await self._client.pod_barrier(self._pod, InstancesState.DRAINED.value, timeout=timeout)

    @staticmethod
    def are_absent(response: Done) -> bool:
        return response.pod_state == InstancesState.NONE

    def report_drain_if_due(self, waited: float, *, is_restart: bool) -> None:
        if is_restart or waited >= self._operator_delay:
            self.report_drain()

    def report_drain(self) -> None:
        if not self._is_reporting_drain:
            self._cancel_removal()
            self._client.put(self._draining)

    def expect_restart(self) -> None:
        """Keep the old process out of service until it exits, but let the next process serve."""
        if self._is_reporting_drain:
            self._client.put(self._stopped)
            self._removal = asyncio.get_running_loop().call_later(self._grace_period, self.forget_restart)

    async def leave_report_behind(self) -> None:
        """Close the client without releasing its lease if the drain depends on the sidecar's report.

        An HTTP client that exits without deregistering leaves its instance behind. If the report were
        removed, that instance would receive calls again until it expired.
        """
        if self._is_reporting_drain:
            self._client.put(self._stopped)
            with contextlib.suppress(Problem, TimeoutError):
                await asyncio.wait_for(self.request_barrier(0), 1)  # the response confirms the report
            await self._client.aclose(release=False)

    def forget_restart(self) -> None:
        if self._removal is not None:
            self._cancel_removal()
            self._client.remove(self._stopped.ref)

    @property
    def _is_reporting_drain(self) -> bool:
        return self._client.session.entries.get(self._draining.ref) == self._draining

    def _cancel_removal(self) -> None:
        if self._removal is not None:
            self._removal.cancel()
            self._removal = None

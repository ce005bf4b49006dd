"""Replaces the pods of a running fleet as a rolling update does."""

import asyncio
import time
from typing import Final

from benchmarks.fleet import load
from benchmarks.fleet.installation import Installation
from rollbook_common.kubernetes.pod_report_format import ReportedState

STEP_SECONDS: Final = 0.5
"""The pause between a step of an application and the operator's next report, or the other way around.

Real pauses last several seconds. This pause is long enough for the registry to handle each step by itself.
"""

DRAIN_SECONDS: Final = 2.0
"""The shortest drain with the default settings. A real drain first waits for callers to acknowledge it."""

STARTUP_SECONDS: Final = 2.0
"""A real application starts so slowly that its pod's report has reached every replica when it registers."""


class PodReplacer:
    """Replaces pods, oldest first. A new pod never reuses an address, a UID, or a token.

    Without an operator, the new pod registers, and then the old pod deregisters and disconnects. With an
    operator, the steps are as follows:

    1. The new pod is reported as starting, its application registers, and it is reported as ready.
    2. The old pod is reported as draining. After the drain, its application deregisters and disconnects.
    3. The old pod is reported as stopped, and its report is removed.

    The sidecar's own drain report and the barriers of drains and readiness gates are not simulated.

    Attributes:
        popular: The pods of the popular service that are not being replaced.
        ordinary: The other pods that are not being replaced.
    """

    def __init__(self, installation: Installation, fleet: load.Generator, *, patience: float) -> None:
        self.fleet = fleet
        self.popular: asyncio.Queue[load.Pod] = asyncio.Queue()
        self.ordinary: asyncio.Queue[load.Pod] = asyncio.Queue()
        self._installation = installation
        self._patience = patience
        self._next_number = len(fleet.pods)
        for number, pod in enumerate(fleet.pods):
            (self.popular if number < fleet.popular_pods else self.ordinary).put_nowait(pod)

    async def replace_oldest(self, pods: asyncio.Queue[load.Pod], *, overlap: float) -> str:
        """Start a pod, and retire the oldest pod ``overlap`` seconds later. Return the old pod's UID."""
        old = await pods.get()
        new = await self._start_pod(old)
        await asyncio.sleep(overlap)
        await self._stop_pod(old)
        pods.put_nowait(new)
        return old.uid

    async def replace_steadily(self, pods: asyncio.Queue[load.Pod], count: int, interval: float) -> list[str]:
        """Begin a replacement at each interval, even if earlier replacements are still in progress.

        Starts and stops alternate at equal distances, but a pod is retired after one second at most.
        """
        began, overlap = time.monotonic(), min(interval / 2, 1.0)
        replacements = []
        async with asyncio.TaskGroup() as tasks:
            for number in range(count):
                await asyncio.sleep(began + number * interval - time.monotonic())
                replacements.append(tasks.create_task(self.replace_oldest(pods, overlap=overlap)))
        return [replacement.result() for replacement in replacements]

    async def _start_pod(self, old: load.Pod) -> load.Pod:
        installation, operator = self._installation, self._installation.operator
        pod = load.make_pod(self._next_number)._replace(workload=old.workload, zone=old.zone)
        self._next_number += 1
        async with asyncio.timeout(self._patience):
            if operator is not None:
                pod = pod._replace(token=installation.issue_token(pod.uid))
                report = installation.make_report(pod, ReportedState.STARTING)
                operator.put(report)
                await operator.confirmed(report.ref)
                if len(installation.session_ports) > 1:
                    await asyncio.sleep(STARTUP_SECONDS)
            await self.fleet.add_pod(pod, like=old)
        if operator is not None:
            await asyncio.sleep(STEP_SECONDS)
            operator.put(installation.make_report(pod, ReportedState.READY))
        await self.fleet.send_command(f"ready {pod.uid}")
        return pod

    async def _stop_pod(self, pod: load.Pod) -> None:
        installation, operator = self._installation, self._installation.operator
        await self.fleet.send_command(f"retire {pod.uid}")
        if operator is not None:
            operator.put(installation.make_report(pod, ReportedState.DRAINING))
            await asyncio.sleep(DRAIN_SECONDS)
        await self.fleet.send_command(f"stop {pod.uid}")
        if operator is not None:
            await asyncio.sleep(STEP_SECONDS)
            report = installation.make_report(pod, ReportedState.STOPPED)
            operator.put(report)
            await asyncio.sleep(STEP_SECONDS)
            operator.remove(report.ref)

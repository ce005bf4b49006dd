"""Records a Warning Event on ready pods whose sidecars are not sending heartbeats.

Such a pod receives no traffic through Rollbook, but it would otherwise look healthy in Kubernetes.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_operator.kube_clients.event_recorder import NO_HEARTBEAT, EventRecorder
from rollbook_operator.pods.controller import TrackedPod
from rollbook_operator.registry_client import RegistryClient

log = structlog.get_logger("rollbook.operator")

MIN_SILENCE: Final = 60.0
"""Seconds without a heartbeat before a pod is reported. Allows sidecars to reconnect to a restarted registry.
"""

MAX_SILENT_PODS: Final = 20
"""Maximum number of pods to report. If more are affected, the cause is unlikely to be in the individual pods.
"""

NO_HEARTBEAT_NOTE: Final = (
    "the pod is ready but receives no traffic, because its sidecar's heartbeats are not reaching the "
    f"registry. Check the logs of the {SIDECAR_CONTAINER} container. Common causes are DNS settings "
    "(dnsPolicy) that cannot resolve the registry's name, or a NetworkPolicy that blocks the connection"
)


async def report_silent_sidecars(
    registry: RegistryClient,
    pods: Mapping[str, TrackedPod],
    event_recorder: EventRecorder,
    *,
    interval: float,
) -> None:
    while True:
        await asyncio.sleep(interval)
        try:
            silent = await registry.read_silent_pods()
        except Problem as problem:
            log.info("silent_sidecars_unknown", detail=problem.detail)
            continue
        warn_silent_pods(silent, pods, event_recorder)


def warn_silent_pods(
    silent: Mapping[str, float], pods: Mapping[str, TrackedPod], event_recorder: EventRecorder
) -> None:
    """Record an Event on each pod that has been silent for too long.

    Args:
        silent: Seconds since the last heartbeat, keyed by pod UID.
    """
    late = [uid for uid, seconds in silent.items() if seconds >= MIN_SILENCE and uid in pods]
    if len(late) > MAX_SILENT_PODS:
        log.error("sidecars_silent", pods=len(late))
    for uid in late[:MAX_SILENT_PODS]:
        event_recorder.record_pod_warning(
            namespace=pods[uid].namespace,
            name=pods[uid].name,
            uid=uid,
            reason=NO_HEARTBEAT,
            note=NO_HEARTBEAT_NOTE,
        )

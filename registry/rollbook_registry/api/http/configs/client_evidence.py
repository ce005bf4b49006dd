"""Adds to a list of clients what is known about the health of their applications."""

import time
from collections.abc import Awaitable, Callable, Sequence

from rollbook.model.config_responses import (
    ADDRESS_EVIDENCE,
    HEALTH_EVIDENCE,
    HEALTHY,
    TERMINATING,
    UNHEALTHY,
    ListeningClient,
)
from rollbook.model.configs import POD_ID_PREFIX, PROCESS_ID_PREFIX
from rollbook.model.identifiers import LeaseId
from rollbook_common.program.pacing import run_paced
from rollbook_registry.configs.core.listener_reports import ConfigClientState, PodHealthReport
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.reports.client_health import ClientOrigin, InstanceHealth, describe_clients


async def add_evidence(
    clients: Sequence[tuple[ListeningClient, ConfigClientState]],
    targets: Sequence[str],
    registry: Registry,
    collect_pod_health: Callable[[list[str]], Awaitable[list[PodHealthReport]]],
) -> dict[str, float]:
    """Fill in the health of the clients, and return the value of `ConfigClients.terminated_ago`.

    ``targets`` are the addresses and client IDs of the ``beta`` release, whose clients may have left.
    """
    origins = [
        ClientOrigin(state.application_ip or state.ip, _find_pod(state, registry), state.lease)
        for _, state in clients
    ]
    uids = {origin.pod for origin in origins} | {_get_uid(target) for target in targets}
    uids.discard("")
    pods = _merge_reports(await collect_pod_health(list(uids))) if uids else PodHealthReport()
    instances, trouble = await run_paced(describe_clients(registry.catalog, registry.history, origins))
    # Report ages rather than times, so that callers do not depend on the clocks of the replicas.
    now = time.time()
    terminated_pods = {uid: now - at for uid, at in trouble.terminated_pods.items()} | pods.terminated_ago
    for (client, state), origin, health in zip(clients, origins, instances, strict=True):
        _add_instances(client, health, now, is_checked=state.checks)
        _add_pod(client, origin.pod, pods)
        client.is_private = not client.health and origin.ip in registry.catalog.services.private_addresses
        # A pod is considered new if its sidecar started after the gray release began. That test is
        # unreliable once any container has restarted, because the sidecar may have restarted while the
        # application kept running.
        client.is_new = client.is_new and not client.restarts
        client.may_be_unread = client.may_be_unread and not client.is_new
    # The address of a process that has left is unknown here, so any of the addresses may be relevant.
    has_processes = any(target.startswith(PROCESS_ID_PREFIX) for target in targets)
    addresses = {*targets, *(client.ip for client, _ in clients)}
    terminated_ago = {
        ip: now - at for ip, at in trouble.terminated_addresses.items() if has_processes or ip in addresses
    }
    return terminated_ago | {POD_ID_PREFIX + uid: ago for uid, ago in terminated_pods.items() if uid in uids}


def _get_uid(client_id: str) -> str:
    return client_id.removeprefix(POD_ID_PREFIX) if client_id.startswith(POD_ID_PREFIX) else ""


def _find_pod(state: ConfigClientState, registry: Registry) -> str:
    lease = registry.catalog.get_lease(LeaseId(state.lease)) if state.lease else None
    return _get_uid(state.id) or (lease.owner if lease is not None else "")


def _merge_reports(reports: list[PodHealthReport]) -> PodHealthReport:
    """Combine the replicas' reports. Two of them can know a pod just after the operator has reconnected."""
    merged = PodHealthReport()
    for report in reports:
        merged.failed_ago.update(report.failed_ago)
        merged.terminated_ago.update(report.terminated_ago)
        for uid, pod in report.pods.items():
            known = merged.pods.get(uid, pod)
            merged.pods[uid] = max(known, pod, key=lambda each: (each.restarts, not each.ready))
    return merged


def _add_instances(client: ListeningClient, health: InstanceHealth, now: float, *, is_checked: bool) -> None:
    client.healthy_instances = health.healthy
    client.failed_ago = None if health.failed_at is None else now - health.failed_at
    if not health.healthy and not health.unhealthy:
        client.health = "" if health.terminated_at is None else TERMINATING
        return
    client.health = UNHEALTHY if health.unhealthy else HEALTHY
    if health.are_own and is_checked:
        client.evidence = HEALTH_EVIDENCE
    elif not health.are_own and not client.id:
        # A client with an ID could have registered for itself, so other instances can only count against it.
        client.evidence = ADDRESS_EVIDENCE


def _add_pod(client: ListeningClient, uid: str, report: PodHealthReport) -> None:
    if uid in report.failed_ago:
        client.failed_ago = min(report.failed_ago[uid], client.failed_ago or report.failed_ago[uid])
    if (pod := report.pods.get(uid)) is not None:
        client.evidence, client.restarts = HEALTH_EVIDENCE, pod.restarts
        if client.health != TERMINATING:
            client.health = (client.health or HEALTHY) if pod.ready else UNHEALTHY
    if uid in report.terminated_ago:
        client.health = TERMINATING

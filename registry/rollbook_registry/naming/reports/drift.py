"""Detects drift: pods whose behavior contradicts their state in Kubernetes."""

from collections.abc import Iterator
from enum import StrEnum
from typing import Final

from rollbook.phrases import gettext_noop
from rollbook_common.api.responses import DriftingPod
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service


class DriftKind(StrEnum):
    SILENT = "silent"
    ZOMBIE = "zombie"
    STUCK = "stuck"


_DRIFT_EXPLANATIONS: Final = {
    DriftKind.SILENT: gettext_noop("the pod is ready but is not sending heartbeats"),
    DriftKind.ZOMBIE: gettext_noop(
        "the pod is confirmed gone, but requests are still being made on its behalf"
    ),
    DriftKind.STUCK: gettext_noop("the pod has been terminating for too long"),
}


def count_drifting_pods(catalog: Catalog, now: float, *, stuck_after: float) -> dict[DriftKind, int]:
    counts = dict.fromkeys(DriftKind, 0)
    for kind, _, _ in _iterate_drift(catalog, now, stuck_after):
        counts[kind] += 1
    return counts


def find_drifting_pods(
    catalog: Catalog, now: float, *, stuck_after: float, can_read: ServiceFilter = any_service
) -> Iterator[DriftingPod]:
    """Yield the pods that are drifting when iteration starts. The catalog can change in the meantime."""
    for kind, uid, seconds in list(_iterate_drift(catalog, now, stuck_after)):
        entries = [e.entry for e in catalog.groups.get_entries(uid) if can_read(e.ref.service_key)]
        if not entries and can_read is not any_service:
            continue
        yield DriftingPod(
            kind=kind.value,
            owner=uid,
            seconds=round(seconds, 3),
            services=sorted({str(e.service_key) for e in entries}),
            addresses=sorted({*(e.ip for e in entries), *catalog.pods.fenced_addresses(uid)}),
            because=_DRIFT_EXPLANATIONS[kind],
        )


def _iterate_drift(
    catalog: Catalog, now: float, stuck_after: float
) -> Iterator[tuple[DriftKind, str, float]]:
    for uid, since in catalog.groups.silent_pods.items():
        if now - since >= catalog.timings.unhealthy_after:  # give a new sidecar time to connect
            yield DriftKind.SILENT, uid, now - since
    for uid, ago in catalog.pods.active_fenced_pods(now, within=catalog.timings.remove_after):
        yield DriftKind.ZOMBIE, uid, ago
    for uid, since in catalog.pods.long_terminating_pods(now, longer_than=stuck_after):
        yield DriftKind.STUCK, uid, since

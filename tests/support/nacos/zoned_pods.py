"""Builds pod reports with a workload, a zone, and a ready time, as the operator does."""

import datetime as dt

from rollbook_common.kubernetes.pod_report_format import ReportedState
from rollbook_operator.core.pod_report_builder import create_pod_reports

LONG_AGO = 1_000_000_000


def make_pod(ip, workload, ready_at=LONG_AGO):
    """Return a ready pod of a Deployment. Its UID is derived from its address."""
    time = dt.datetime.fromtimestamp(ready_at, dt.UTC).isoformat()
    owner = {"controller": True, "kind": "ReplicaSet", "name": f"{workload}-abc"}
    return {
        "metadata": {
            "uid": find_uid(ip),
            "name": f"{workload}-{find_uid(ip)}",
            "namespace": "shop",
            "labels": {"pod-template-hash": "abc"},
            "ownerReferences": [owner],
        },
        "spec": {"containers": [{"name": "app"}]},
        "status": {
            "podIPs": [{"ip": ip}],
            "conditions": [{"type": "ContainersReady", "status": "True", "lastTransitionTime": time}],
        },
    }


def find_uid(ip):
    return ip.replace(".", "-")


def make_report(ip, workload, zone, *, ready_at=LONG_AGO, state=ReportedState.READY):
    (report,) = create_pod_reports(make_pod(ip, workload, ready_at), state, zone)
    return report


async def report(operator, *reports):
    operator.put(*reports)
    await operator.confirmed(*(each.ref for each in reports))

"""Builds pods as the kubelet reports them, and sends them to a registry as the operator does."""

from __future__ import annotations

import contextlib
import datetime as dt
import time

from tests.support.timeouts import until

from rollbook import Client
from rollbook.model import Entry
from rollbook.protocol import PodHealth
from rollbook_common.kubernetes.pods import count_restarts, is_pod_ready
from rollbook_operator.core.pod_details import read_pod_details


def format_age(seconds):
    return dt.datetime.fromtimestamp(time.time() - seconds, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def make_pod(workload, revision="aaa", *, image="app:1", state="ready", age=0, number=0, stateful=False):
    """Return a pod of a workload. ``state`` is `ready`, `starting`, or the reason for which it waits."""
    name, created, is_ready = f"{workload}-{revision}-p{number}", format_age(age), state == "ready"
    owner = {"kind": "ReplicaSet", "name": f"{workload}-{revision}"}
    labels = {"pod-template-hash": revision}
    if stateful:
        name, labels = f"{workload}-{number}", {"controller-revision-hash": owner["name"]}
        owner = {"kind": "StatefulSet", "name": workload}
    status = {"name": "app", "ready": is_ready, "restartCount": 0, "imageID": f"digest-of-{image}"}
    if state in {"ready", "starting"}:
        status |= {"started": True, "state": {"running": {"startedAt": created}}}
    else:
        status["state"] = {"waiting": {"reason": state}}
    if state == "CrashLoopBackOff":
        ended = {"exitCode": 1, "reason": "Error", "finishedAt": format_age(0)}
        status |= {"restartCount": 3, "lastState": {"terminated": ended}}
    return {
        "metadata": {
            "uid": name,
            "name": name,
            "namespace": "shop",
            "creationTimestamp": created,
            "labels": labels,
            "ownerReferences": [owner | {"controller": True}],
        },
        "spec": {
            "containers": [{"name": "app", "image": image}],
            "volumes": [{"name": f"kube-api-access-{revision}{number}"}],
        },
        "status": {
            "startTime": created,
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": created}],
            "containerStatuses": [status],
        },
    }


def read_health(pod):
    return PodHealth(
        uid=pod["metadata"]["uid"],
        ready=is_pod_ready(pod),
        restarts=count_restarts(pod),
        terminating="deletionTimestamp" in pod["metadata"],
        details=read_pod_details(pod, "prod"),
    )


class FakeCluster:
    """Each method returns after the registry has scanned the change."""

    def __init__(self, registry, client):
        self._registry, self._client = registry, client
        self._entries = {}
        self._scanned = {}
        workloads = registry.server.usage.workloads
        scan_pods = workloads.scan_pods

        def scan_and_record(pods, now):
            yield from scan_pods(pods, now)
            self._scanned = {pod.uid: pod for pod in pods or ()}

        workloads.scan_pods = scan_and_record

    async def run_pod(self, workload, revision="aaa", *, services=(), **options):
        """Add or update a pod from `make_pod`, which is an instance of ``services``, and return its UID."""
        health = read_health(make_pod(workload, revision, **options))
        self._client.remove(*(entry.ref for entry in self._entries.get(health.uid, ())))
        ip = f"10.1.0.{len(self._entries) + 1}"
        entries = self._entries[health.uid] = [
            Entry(service=name, namespace="prod", ip=ip, port=80, owner=health.uid, ready=health.ready)
            for name in services
        ]
        self._client.put(*entries)
        self._client.report_pod_health({health.uid: health})
        await until(lambda: self._scanned.get(health.uid) == health)
        return health.uid

    async def delete_pod(self, uid):
        self._client.remove(*(entry.ref for entry in self._entries[uid]))
        self._client.report_pod_health({uid: None})
        await until(lambda: uid not in self._scanned)


@contextlib.asynccontextmanager
async def report_pods(registry):
    async with Client(registry.address, kind="operator") as client:
        yield FakeCluster(registry, client)

"""Builds pods from those that `tests/cluster/record_pods.py` has recorded, and reports them to a registry."""

import contextlib
import datetime as dt
import json
import re
import time
from pathlib import Path

import msgspec
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model import Entry
from rollbook_operator.core.pod_details import read_pod_health

RECORDED = Path(__file__).with_name("recorded_pods")
RECORDINGS = {"CrashLoopBackOff": "crashing", "ImagePullBackOff": "bad-image"}


def format_age(seconds):
    return dt.datetime.fromtimestamp(time.time() - seconds, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def load_pod(state, *, age=None):
    """Return a recorded pod. If ``age`` is given, all of its timestamps are that many seconds ago."""
    text = (RECORDED / f"{RECORDINGS.get(state, state)}.json").read_text()
    return json.loads(text if age is None else re.sub(r"\d{4}-[\d-]+T[\d:]+Z", format_age(age), text))


def make_pod(workload, revision="aaa", *, image="app:1", state="ready", age=0, number=0, stateful=False):
    """Return a pod of a workload, with the status of the recording that ``state`` names."""
    pod = load_pod("ready", age=age) | {"status": load_pod(state, age=age)["status"]}
    name, metadata = f"{workload}-{revision}-p{number}", pod["metadata"]
    owner, labels = {"name": f"{workload}-{revision}"}, {"pod-template-hash": revision}
    if stateful:
        name, labels = f"{workload}-{number}", {"controller-revision-hash": owner["name"]}
        owner = {"kind": "StatefulSet", "name": workload}
    metadata |= {"uid": name, "name": name, "labels": labels}
    metadata["ownerReferences"][0] |= owner
    pod["spec"]["containers"][0]["image"] = image
    for status in pod["status"].get("containerStatuses", ()):
        status["imageID"] = status["imageID"] and f"digest-of-{image}"
        if ended := status["lastState"].get("terminated"):
            ended["finishedAt"] = format_age(0)
    return pod


def read_health(pod, previous=None):
    return read_pod_health(pod, "prod", previous, time.time())


class FakeCluster:
    """Each method returns after the registry has scanned the change."""

    def __init__(self, registry, client):
        self._registry, self._client = registry, client
        self._entries = {}
        self._scanned = {}
        self._details = {}
        workloads = registry.server.usage.workloads
        scan_pods = workloads.scan_pods

        def scan_and_record(pods, now):
            yield from scan_pods(pods, now)
            self._scanned = {pod.uid: pod for pod in pods or ()}

        workloads.scan_pods = scan_and_record

    async def run_pod(self, workload, revision="aaa", *, services=(), **options):
        """Add or replace a pod from `make_pod`, which is an instance of ``services``, and return its UID."""
        pod = make_pod(workload, revision, **options)
        self._details.pop(pod["metadata"]["uid"], None)
        return await self.report_pod(pod, services=services)

    async def report_pod(self, pod, *, services=(), **manager):
        """Add or update a pod. ``manager`` is the result of the operator's lookup of its workload."""
        health = read_health(pod, self._details.get(pod["metadata"]["uid"]))
        if health.details is not None:
            health = msgspec.structs.replace(
                health, details=msgspec.structs.replace(health.details, **manager or {"can_undo": True})
            )
        self._details[health.uid] = health.details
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

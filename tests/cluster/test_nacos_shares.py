"""No call fails when providers and callers are updated with a weight override, slow start, and zones in use.

The Kubernetes cluster has only one node, so the test simulates a topology spread constraint by assigning each
new pod to a zone with `rollbook.io/cluster`.
"""

import contextlib
import json
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from scenes.java_pods import (
    CALLER_PORT,
    PROVIDER,
    Call,
    Load,
    deploy,
    dubbo_consumers,
    dubbo_provider,
    java_files,
    post,
    spring_gateway,
    spring_provider,
)
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1500)]

ZONE = "rollbook.io/cluster"


class ZonedLoad(Load):
    """Places the pods in two zones, and calls every ready pod of one calling Deployment."""

    def __init__(self, stage, caller):
        super().__init__(stage, [caller])
        self.zones, self.ready_callers = {}, {}
        self.stopped = threading.Event()

    def follow_pods(self):
        while not self.stopped.wait(0.5):
            pods = self._kubectl.json("get", "pods")["items"]
            running = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
            for pod in running:
                name, labels = pod["metadata"]["name"], pod["metadata"]["labels"]
                if name not in self.zones:
                    peers = (each["metadata"] for each in running if each["metadata"]["labels"] == labels)
                    counts = Counter(self.zones.get(peer["name"]) for peer in peers)
                    self.zones[name] = min("ab", key=counts.__getitem__)
                    self._kubectl("annotate", "pod", name, f"{ZONE}={self.zones[name]}", check=False)
            self.ready_callers = {
                pod["metadata"]["name"]: pod["status"]["podIP"]
                for pod in running
                if pod["metadata"]["labels"]["app"] != PROVIDER
                and any(
                    (c["type"], c["status"]) == ("Ready", "True") for c in pod["status"].get("conditions", ())
                )
            }

    def keep_calling(self):
        while not self.stopped.wait(0.02):
            for name, ip in self.ready_callers.items():
                self.calls.append(Call(name, time.time(), *post(ip, CALLER_PORT, "/who")))

    def wait_for_calls(self, *_):
        """Wait until nine in ten calls stay in their zone, and the calls reach every provider."""
        providers = set(self.providers())

        def is_settled():
            calls = self.calls[-400:]
            local = sum(self.zones[call.caller] == self.zones.get(call.response) for call in calls)
            return local >= 360 and {call.response for call in calls} == providers

        start = len(self.calls)
        wait_until(lambda: len(self.calls) >= start + 400 and is_settled(), what="calls stay in their zone")

    def roll_callers(self):
        (caller,), old = self.callers, set(self.ready_callers)
        self._kubectl("rollout", "restart", f"deployment/{caller}")
        self.stage.wait_for_rollout(caller)
        wait_until(lambda: old.isdisjoint(self.ready_callers), what="the old callers terminate")
        self.wait_for_calls()


@contextlib.contextmanager
def zoned_load(stage, provider, caller):
    load = ZonedLoad(stage, caller["metadata"]["name"])
    with ThreadPoolExecutor() as threads:
        workers = [threads.submit(work) for work in (load.follow_pods, load.keep_calling)]
        try:
            deploy(stage, provider, caller)
            stage.wait_for_rollout(load.callers[0])
            yield load
        finally:
            load.stopped.set()
            for worker in workers:
                worker.result()
            load.print_summary()


@pytest.mark.parametrize("framework", ["spring", "dubbo"])
def test_no_call_fails_during_rolling_updates_of_providers_and_callers(cluster, stage, tmp_path, framework):
    def rollbook(*words):
        command = ("rollbook", *words, f"--namespace={stage.namespace}")
        return stage.kubectl.within(RELEASE_NAMESPACE)("exec", "deployment/rollbook-operator", "--", *command)

    annotations = {"rollbook.io/nacos-client": framework}
    builds = ("spring-pod", "gateway") if framework == "spring" else ("dubbo-pod",)
    with java_files(cluster, tmp_path, *builds) as files:
        if framework == "spring":
            provider = spring_provider(files, annotations, PROVIDER, replicas=4)
            caller = spring_gateway(files, annotations, PROVIDER)
        else:
            provider = dubbo_provider(
                files, annotations, replicas=4, properties={"dubbo.provider.warmup": 20_000}
            )
            caller, _ = dubbo_consumers(files, annotations)
        caller["spec"]["replicas"] = 2
        caller["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["cpu"] = "120m"
        rollbook("settings", "set", PROVIDER, "--slow-start=20s", "--prefer-zone=1")
        with zoned_load(stage, provider, caller) as load:
            for roll in (load.roll, load.roll_callers):
                instances = json.loads(rollbook("describe", PROVIDER, "--output=json"))[0]["instances"]
                serving = next(each for each in instances if each["healthy"])
                rollbook("override", "set", PROVIDER, f"{serving['ip']}:{serving['port']}", "--weight=0.8")
                load.wait_for_calls()
                roll()
            described = rollbook("describe", PROVIDER)
    assert f"{stage.namespace}/deployment/{load.callers[0]}: 9" in described
    assert not load.problems()

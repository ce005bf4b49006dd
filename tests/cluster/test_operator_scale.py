"""Tests a burst of 500 pods on nodes simulated by kwok. `benchmarks/cluster/pods.py` measures 5,000."""

import asyncio
import contextlib
import time

import pytest
from benchmarks.cluster import kwok_nodes
from benchmarks.harness.machine import cpu_seconds
from tests.support.timeouts import LONG_TIMEOUT

from scenes.local_processes.control_plane import ControlPlane, Pods, until

PODS = 500
NODES = 5


class Progress:
    """Prints the elapsed time at each step to help diagnose failures."""

    def __init__(self):
        self._began = time.monotonic()

    def reached(self, what):
        print(f"after {time.monotonic() - self._began:.1f} s: {what}")


@pytest.fixture
def progress():
    return Progress()


@pytest.fixture
async def plane(kwok, tmp_path):
    # Use long timeouts so that instances do not expire while an operator is starting.
    timeouts = (f"--unhealthy-after={LONG_TIMEOUT:g}", f"--remove-after={LONG_TIMEOUT:g}")
    async with ControlPlane(tmp_path, kwok.kubeconfig, *timeouts) as plane:
        yield plane


@pytest.fixture
async def nodes(plane, namespace, progress):
    """Simulated nodes for this test."""
    names = [f"{namespace}-{n}" for n in range(NODES)]
    async with kwok_nodes.nodes(plane.kube, names):
        progress.reached("the nodes are simulated")
        yield names


def addresses(seen):
    return {(i.owner, i.ip) for i in seen.instances}


async def all_ready(pods):
    """Wait until Kubernetes reports that all pods are ready."""
    ready = set()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LONG_TIMEOUT):
            while len(ready) < PODS:
                # A watch without a resource version starts by sending all existing pods, so it is safe to
                # reopen.
                async for event in pods.kube.watch(pods.path()):
                    if event["type"] != "BOOKMARK" and kwok_nodes.is_ready(event["object"]):
                        ready.add(event["object"]["metadata"]["name"])
                    if len(ready) == PODS:
                        break
    assert len(ready) == PODS, "not all pods became ready"


@pytest.mark.thorough
@pytest.mark.timeout(1800)
async def test_500_pods_are_registered_and_unaffected_by_an_operator_restart(
    plane, nodes, namespace, progress
):
    async with Pods(plane.kube, namespace) as pods, plane.watch(namespace) as seen:
        async with plane.operator("--log-level", "warning") as operator:
            for start in range(0, PODS, 20):
                await asyncio.gather(
                    *(
                        pods.create(
                            f"p-{n}", nodeName=nodes[n % NODES], tolerations=kwok_nodes.TOLERATE_ALL_TAINTS
                        )
                        for n in range(start, start + 20)
                    )
                )
            progress.reached("all pods are created")
            await all_ready(pods)
            progress.reached("all are ready")
            await until(
                lambda: sum(i.healthy for i in seen.instances) == PODS, "all are listed", LONG_TIMEOUT
            )
            progress.reached("all are listed")
            print(f"the operator used {cpu_seconds(operator.process.pid):.1f} s of CPU time")
            assert operator.process.returncode is None
        before, listed = seen.changes, addresses(seen)
        async with plane.operator() as successor:
            first = await successor.wait_for_log_event("reconciled", LONG_TIMEOUT)
            progress.reached("the new operator has reconciled")
            assert first["pods"] == first["entries"] == PODS
            # Changes arrive in order, so this one confirms that all earlier changes have been delivered.
            await pods.edit("p-0", annotations={"rollbook.io/register": "false"})
            await until(lambda: len(seen.instances) == PODS - 1, "the newest change", LONG_TIMEOUT)
            await until(lambda: seen.changes > before, "the subscriber is notified")
            # kwok may act on a stale copy of a pod and assign it a new address, which causes two changes.
            moved = len(addresses(seen) - listed)
            assert seen.changes - before <= 1 + 2 * moved, "nothing else has changed"
        writers = {
            field["manager"]
            for pod in (await plane.kube.get(pods.path()))["items"]
            for field in pod["metadata"]["managedFields"]
        }
        assert writers == {"the-test", "kwok"}, "the operator must not write to pods"

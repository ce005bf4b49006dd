"""500 pods at once on nodes that kwok simulates. `benchmarks/cluster/pods.py` measures 5,000.

The machine may be busy, so the time limits only catch hangs.
"""

import asyncio
import contextlib
import time

import pytest
from benchmarks.cluster import kwok_nodes
from benchmarks.harness.machine import cpu_seconds

from scenes.control_plane import ControlPlane, Pods, until

PODS = 500
NODES = 5
WORK = 20.0
"""Seconds of processor time that the operator may need for the storm; it needs about 3."""

HANGS = 300.0
"""Seconds until something counts as hanging."""


class Progress:
    """Records the steps and their times, for the message of a failure."""

    def __init__(self):
        self._began = time.monotonic()

    def reached(self, what):
        print(f"after {time.monotonic() - self._began:.1f} s: {what}")


@pytest.fixture
def progress():
    return Progress()


@pytest.fixture
async def plane(kwok, tmp_path):
    # An operator that starts slowly must not count as missing.
    patience = (f"--unhealthy-after={HANGS:g}", f"--remove-after={HANGS:g}")
    async with ControlPlane(tmp_path, kwok.kubeconfig, *patience) as plane:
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
    """Wait until Kubernetes reports all of them ready."""
    ready = set()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(HANGS):
            while len(ready) < PODS:
                # Without a version, a watch sends all existing pods first and then the changes, until the
                # server ends it.
                async for event in pods.kube.watch(pods.path()):
                    if event["type"] != "BOOKMARK" and kwok_nodes.is_ready(event["object"]):
                        ready.add(event["object"]["metadata"]["name"])
                    if len(ready) == PODS:
                        break
    assert len(ready) == PODS, "so many have become ready"


@pytest.mark.thorough
@pytest.mark.timeout(1800)
async def test_500_pods_are_listed_and_an_operator_restart_changes_nothing(plane, nodes, namespace, progress):
    async with Pods(plane.kube, namespace) as pods, plane.watch(namespace) as seen:
        async with plane.operator("--log-level", "warning") as operator:
            for start in range(0, PODS, 20):
                await asyncio.gather(
                    *(
                        pods.make(f"p-{n}", nodeName=nodes[n % NODES], tolerations=kwok_nodes.ANYWHERE)
                        for n in range(start, start + 20)
                    )
                )
            progress.reached("all pods are made")
            await all_ready(pods)
            progress.reached("all are ready")
            await until(lambda: sum(i.healthy for i in seen.instances) == PODS, "all are listed", HANGS)
            progress.reached("all are listed")
            assert cpu_seconds(operator.process.pid) <= WORK
            assert operator.process.returncode is None
        before, listed = seen.changes, addresses(seen)
        async with plane.operator() as successor:
            first = await successor.says("reconciled", HANGS)
            progress.reached("the next operator has compared them")
            assert first["pods"] == first["entries"] == PODS
            # All subscribers receive earlier changes before this last one.
            await pods.edit("p-0", annotations={"rollbook.io/register": "false"})
            await until(lambda: len(seen.instances) == PODS - 1, "the newest change", HANGS)
            await until(lambda: seen.changes > before, "it gets a change")
            # From an old copy of a pod, kwok may give it another address at any time: one instance is added,
            # one removed.
            moved = len(addresses(seen) - listed)
            assert seen.changes - before <= 1 + 2 * moved, "nothing else has changed"
        writers = {
            field["manager"]
            for pod in (await plane.kube.get(pods.path()))["items"]
            for field in pod["metadata"]["managedFields"]
        }
        assert writers == {"the-test", "kwok"}, "only these have written to pods"

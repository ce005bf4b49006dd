"""Tests for setting the pod condition that opens the readiness gate."""

import asyncio

import pytest
from tests.support.timeouts import TIMEOUT

from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH, KubeError
from rollbook_operator import retry
from rollbook_operator.core.desired_state import compute_desired_state
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods.readiness_gates import ReadinessGates

GATES = [{"conditionType": "rollbook.io/registered"}, {"conditionType": "example.com/warm"}]


class FlakyKubeApi:
    """Raises the given failures, then accepts every request."""

    def __init__(self, *failures):
        self.failures = list(failures)
        self.requests = []
        self.done = asyncio.Event()

    async def request(self, method, path, *, body, content_type):
        self.requests.append((method, path, body["metadata"]["uid"], content_type))
        if self.failures:
            raise self.failures.pop(0)
        self.done.set()


@pytest.fixture
async def patch_pods(monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)

    async def patch_pods(kube, *names):
        gates = ReadinessGates(kube, OperatorMetrics())
        for name in names:
            gates.mark_registered(namespace="shop", name=name, uid=f"uid-{name}")
        task = asyncio.create_task(gates.patch_queued_pods())
        async with asyncio.timeout(TIMEOUT):
            await kube.done.wait()
        task.cancel()

    return patch_pods


async def test_condition_patch_is_retried_after_api_errors(patch_pods):
    kube = FlakyKubeApi(KubeError(500, "", ""), KubeError(403, "Forbidden", ""), TimeoutError())
    await patch_pods(kube, "a")
    path = "/api/v1/namespaces/shop/pods/a/status"
    assert kube.requests == [("PATCH", path, "uid-a", STRATEGIC_MERGE_PATCH)] * 4


async def test_deleted_or_replaced_pod_is_not_retried(patch_pods):
    kube = FlakyKubeApi(KubeError(404, "NotFound", ""), KubeError(409, "Conflict", ""))
    await patch_pods(kube, "a", "b", "c")
    assert sorted(uid for _, _, uid, _ in kube.requests) == ["uid-a", "uid-b", "uid-c"]


async def test_rejected_patches_do_not_block_other_pods(patch_pods):
    class RejectingKubeApi(FlakyKubeApi):
        async def request(self, method, path, **more):
            if "/refused-" in path:
                raise KubeError(403, "Forbidden", "admission webhook denied the request")
            await super().request(method, path, **more)

    kube = RejectingKubeApi()
    await patch_pods(kube, *(f"refused-{n}" for n in range(8)), "a")
    assert [uid for _, _, uid, _ in kube.requests] == ["uid-a"]


@pytest.mark.parametrize(
    ("conditions", "ready", "gated"),
    [
        ({"ContainersReady": "True", "example.com/warm": "True", "Ready": "False"}, True, True),
        ({"ContainersReady": "True", "Ready": "False"}, False, True),
        ({"ContainersReady": "False", "example.com/warm": "True", "Ready": "False"}, False, True),
        # After registration, the Ready condition applies as usual, because it is the only condition that
        # changes when a node is lost.
        (
            {
                "ContainersReady": "True",
                "example.com/warm": "True",
                "rollbook.io/registered": "True",
                "Ready": "False",
            },
            False,
            False,
        ),
    ],
)
def test_registration_does_not_wait_for_the_gate(pod, conditions, ready, gated):
    listed = [{"type": k, "status": v} for k, v in conditions.items()]
    made = pod(spec__readinessGates=GATES, status__conditions=listed)
    wanted = compute_desired_state(made, "")
    assert ([e.ready for e in wanted.entries], wanted.awaits_gate) == ([ready], gated)


@pytest.mark.parametrize(
    "change", [{"status__podIPs": [], "status__podIP": ""}, {"metadata__deletionTimestamp": "now"}]
)
def test_gate_stays_closed_without_address_or_while_terminating(pod, change):
    assert not compute_desired_state(pod(spec__readinessGates=GATES, **change), "").awaits_gate

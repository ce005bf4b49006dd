"""What the operator tells Kubernetes about a Nacos pod whose start went wrong."""

import asyncio
import types

import pytest
from tests.support.timeouts import until

from rollbook_common.api.nacos_clients import InterruptedStart, NacosClientReport
from rollbook_common.kubernetes.pod_report_format import InstancesState
from rollbook_operator.kube_clients.event_recorder import EventRecorder
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.pods import pod_reporter
from rollbook_operator.pods.readiness_gates import ReadinessGates


@pytest.fixture
async def scene(pod, monkeypatch):
    """A reporter whose clock advances by a minute each time that it asks the registry."""

    async def request(_method, _path, *, body, **_):
        (scene.events if "note" in body else scene.conditions).append(body)

    async def ask_registry(*_, **__):
        scene.now += 60
        return scene.response

    monkeypatch.setattr(pod_reporter, "POLL_INTERVAL", 0)
    scene = types.SimpleNamespace(now=0, events=[], conditions=[])
    kube = types.SimpleNamespace(request=request)
    scene.registry = types.SimpleNamespace(
        connected=True, pod_barrier=ask_registry, read_nacos_clients=ask_registry
    )
    recorder, gates = EventRecorder(kube, instance="operator"), ReadinessGates(kube, OperatorMetrics())
    scene.reporter = pod_reporter.NacosPodReporter(scene.registry, recorder, gates, wall=lambda: scene.now)
    made = pod(
        "a",
        annotations={"rollbook.io/nacos-client": "spring"},
        spec__containers=[{"name": "app"}],
        spec__readinessGates=[{"conditionType": "rollbook.io/registered"}],
        status__conditions=[{"type": "ContainersReady", "status": "True"}],
    )
    scene.reporter.update_pod(made, awaits_gate=True)
    tasks = [asyncio.create_task(each) for each in (recorder.post_queued_events(), gates.patch_queued_pods())]
    scene.run = lambda coroutine: tasks.append(asyncio.create_task(coroutine))
    yield scene
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize(("state", "reason"), [("", "Registered"), (InstancesState.NONE, "TimedOut")])
async def test_the_gate_claims_a_registration_only_if_there_was_one(scene, state, reason):
    scene.response = types.SimpleNamespace(complete=not state, pod_state=state)
    scene.run(scene.reporter.expire_reports_and_open_gates())
    await until(lambda: scene.conditions)
    (condition,) = scene.conditions[0]["status"]["conditions"]
    assert (condition["status"], condition["reason"]) == ("True", reason)
    assert ("acknowledged" in condition["message"]) is (reason == "Registered")


async def test_the_warning_about_an_interrupted_start_is_repeated_before_kubernetes_deletes_it(scene):
    start = InterruptedStart(uid="uid-a", pod="shop/a", started_at=0)
    scene.response = NacosClientReport(interrupted_starts=[start])
    scene.run(scene.reporter.report_client_problems(scene.registry, interval=0))
    await until(lambda: len(scene.events) >= 2)
    assert len(scene.events) <= 1 + scene.now / pod_reporter.REMINDER_INTERVAL
    assert scene.events[1]["reason"] == "StartedWithoutRegistry"
    assert scene.events[1]["note"].endswith("kubectl -n shop delete pod a")

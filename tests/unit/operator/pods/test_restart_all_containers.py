"""Tests the operator's view of a pod whose containers the kubelet restarts in place."""

import pytest

from rollbook_common.kubernetes.pod_report_format import STATE_KEY, is_pod_report
from rollbook_common.kubernetes.pods import REGISTERED_CONDITION


@pytest.mark.parametrize("exit_code", [0, 88])
async def test_pod_is_unready_but_never_terminating_while_its_containers_restart(rig, pod, exit_code):
    entries = {}
    rig.registry.put = lambda *put: entries.update({entry.ref: entry for entry in put})

    async def observe(phase, state, *, restarts, ready=False, restarting=False):
        conditions = {"Ready": ready, "AllContainersRestarting": restarting, REGISTERED_CONDITION: True}
        container = {"name": "app", "state": state, "ready": ready, "restartCount": restarts}
        observed = pod(
            "a",
            spec__restartPolicy="Never",
            spec__readinessGates=[{"conditionType": REGISTERED_CONDITION}],
            status__phase=phase,
            status__conditions=[{"type": kind, "status": str(value)} for kind, value in conditions.items()],
            status__containerStatuses=[container],
        )
        observed["metadata"]["annotations"]["rollbook.io/nacos-client"] = "dubbo"
        rig.controller.observe_pod(observed)
        await rig.controller.wait_until_idle()
        instance, report = sorted(entries.values(), key=is_pod_report)
        assert instance.ready is ready
        assert report.metadata[STATE_KEY] == ("ready" if ready else "unready")
        return rig.registry.health["uid-a"]

    running, exited = {"running": {}}, {"terminated": {"exitCode": exit_code}}
    for phase, state, restarts, ready, restarting in [
        ("Running", running, 0, True, False),
        ("Running", exited, 0, False, True),
        ("Pending", exited, 0, False, False),
        ("Pending", {"waiting": {"reason": "PodInitializing"}}, 1, False, False),
        ("Running", running, 1, False, False),
        ("Running", running, 1, True, False),
    ]:
        health = await observe(phase, state, restarts=restarts, ready=ready, restarting=restarting)
        assert (health.ready, health.restarts, health.terminating) == (ready, restarts, False)
    assert rig.registry.take() == [], "nothing is removed, closed, or fenced"
    assert rig.gates.opened == [], "the gate is still open"

    completed = await observe("Running", {"terminated": {"exitCode": 0}}, restarts=1)
    assert completed.terminating

"""The Event and the gauge for pods that lack the configuration files they request."""

import copy
import dataclasses
import datetime as dt

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply

from rollbook_operator.webhook.core.injection import inject_sidecar

APP = {"name": "app"}
OCCUPIED = {"name": "proxy", "volumeMounts": [{"name": "own", "mountPath": "/etc/rollbook/configs/"}]}
OWN_SIDECAR = {"name": "rollbook-sidecar"}
REGISTER = {"register": "true", "service": "orders", "port": "8080"}


def annotate(pod, **annotations):
    pod["metadata"]["annotations"] |= {
        f"rollbook.io/{k.replace('_', '-')}": v for k, v in annotations.items()
    }
    return pod


def bypassed(spec=None, **annotations):
    """Return a pod that requests configurations and that the webhook has not seen."""
    pod = make_pod(annotations={}, labels={"app": "x"})
    pod["spec"] |= spec or {}
    return annotate(pod, **{"configs": "app.yaml, db.yaml?"} | annotations)


def admit(pod, **settings):
    return apply(pod, inject_sidecar(pod, dataclasses.replace(SETTINGS, **settings), "secret").patch)


def admitted(spec=None, **annotations):
    return admit(bypassed(spec, **annotations))


def with_container(pod, container):
    pod["spec"]["containers"].append(container)
    return pod


async def observe(rig, pod):
    """Return the gauge and the notes of the NoConfigurations Events after the pod has been evaluated."""
    rig.controller.observe_pod(pod)
    await rig.controller.wait_until_idle()
    assert pod["metadata"]["uid"] in rig.controller.pods
    return read_gauge(rig), [note for _, reason, note in rig.events.notes if reason == "NoConfigurations"]


def read_gauge(rig):
    return rig.metrics.collector.get_sample_value("rollbook_operator_pods_without_configs")


MISSING = {
    "webhook bypassed": (bypassed(), "It was unavailable"),
    "webhook bypassed by a registered pod": (bypassed(**REGISTER), "does not select this pod"),
    "invalid list": (admitted(configs="a.yaml=../b"), "rollbook.io/configs is invalid"),
    "other invalid annotation": (admitted(weight="heavy"), "rollbook.io/weight is invalid"),
    "disabled in the chart": (admit(bypassed(), configs=False), "configs.enabled"),
    "disabled for a registered pod": (admit(bypassed(**REGISTER), configs=False), "configs.enabled"),
    "injection disabled": (admitted(inject="false"), 'rollbook.io/inject is "false"'),
    "host network": (admitted({"hostNetwork": True}), "host network"),
    "host network, webhook bypassed": (bypassed({"hostNetwork": True}), "host network"),
    "own sidecar without files": (admitted({"initContainers": [OWN_SIDECAR]}), "already has a container"),
    "annotation added": (annotate(admit(make_pod()), configs="a.yaml"), "was added after the webhook"),
    "file added": (annotate(admitted(), configs="app.yaml,new.yaml"), "new.yaml was added"),
    "unknown container": (admitted(configs_containers="app,ap"), "lists ap, but"),
    "occupied path": (admitted({"containers": [APP, OCCUPIED]}), "container proxy mounts volume own"),
    "container added": (with_container(admitted(), {"name": "late"}), "not mounted in container late"),
}

COMPLETE = {
    "injected": admitted(),
    "registered": admitted(**REGISTER),
    "registration only": make_pod(),
    "empty list": admitted(configs=" "),
    "renamed file": admitted(configs="prod/DB/main.yaml=db.yaml?,", configs_path="/config/"),
    "init container": admitted({"initContainers": [{"name": "migrate"}]}),
    "selected container": admitted({"containers": [APP, OCCUPIED]}, configs_containers="app"),
    "signal for the main container": admitted({"containers": [APP, OCCUPIED]}, configs_reload="signal:HUP"),
    "file removed": annotate(admitted(), configs="db.yaml"),
    "invalid annotation added": annotate(admitted(), weight="heavy"),
    "own sidecar": admitted({"initContainers": [OWN_SIDECAR | {"args": ["--configs=app.yaml"]}]}),
}


@pytest.mark.parametrize(("pod", "cause"), MISSING.values(), ids=MISSING)
async def test_a_pod_without_its_files_is_reported_with_the_cause(rig, pod, cause):
    gauge, (note,) = await observe(rig, pod)
    assert gauge == 1
    assert cause in note
    assert "recreate the pod" in note


@pytest.mark.parametrize("pod", COMPLETE.values(), ids=COMPLETE)
async def test_a_pod_with_all_requested_files_is_not_reported(rig, pod):
    assert await observe(rig, pod) == (0, [])


@pytest.mark.parametrize(
    "change",
    [
        lambda pod: pod["status"].update(phase="Succeeded"),
        lambda pod: pod["metadata"].update(deletionTimestamp="now"),
        lambda pod: pod["metadata"].update(annotations={}),
    ],
    ids=["finished", "terminating", "annotation removed"],
)
async def test_the_gauge_falls_when_the_pod_no_longer_needs_files(rig, change):
    pod = bypassed()
    assert (await observe(rig, pod))[0] == 1
    change(pod)
    rig.controller.observe_pod(pod)
    await rig.controller.wait_until_idle()
    assert read_gauge(rig) == 0


async def test_a_pod_that_can_read_configurations_is_starting_until_it_is_ready(rig):
    pod = admitted()
    pod["metadata"]["creationTimestamp"] = dt.datetime.now(dt.UTC).isoformat()
    for version, ready in ((1001, "False"), (1002, "True")):
        pod["metadata"]["resourceVersion"] = str(version)
        pod["status"]["conditions"] = [{"type": "Ready", "status": ready}]
        await observe(rig, copy.deepcopy(pod))
        assert rig.controller.has_starting_pod(pod["metadata"]["namespace"]) == (ready == "False")
        assert not rig.controller.has_starting_pod("elsewhere")

"""Tests for storing a record's owner in the status of a custom resource."""

import datetime as dt
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator.core.resource_kinds import ResourceKind, ResourceName
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.custom_resources.controller import ResourceController, StatusUpdate
from rollbook_operator.custom_resources.core import conditions
from rollbook_operator.metrics import OperatorMetrics

OWNER = conditions.RecordOwner("public/DEFAULT_GROUP@@db", ResourceName("shop", "db"))
RESOURCE = {"metadata": {"name": "copy", "namespace": "preview", "uid": "1"}}


def make_status():
    return conditions.make_resource_status(
        RESOURCE, [conditions.owner_condition(OWNER)], dt.datetime.now(dt.UTC)
    )


def test_the_owner_does_not_depend_on_the_message():
    status = make_status()
    status["conditions"][0]["message"] = "reworded"
    assert conditions.read_owner_condition({"status": status}) == OWNER


def test_the_owner_is_read_from_the_status_of_an_older_operator():
    status = make_status()
    del status["recordOwner"]
    assert status["conditions"][0]["message"] == "public/DEFAULT_GROUP@@db belongs to shop/db"
    assert conditions.read_owner_condition({"status": status}) == OWNER


@pytest.mark.parametrize("kind", [ResourceKind.EXTERNAL, ResourceKind.POLICY])
def test_the_crds_declare_the_field(kind):
    path = Path(__file__).parents[4] / f"charts/rollbook/files/crds/{kind.value}.yaml"
    schema = yaml.safe_load(path.read_text())["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    declared = schema["properties"]["status"]["properties"]["recordOwner"]["properties"]
    assert declared.keys() == make_status()["recordOwner"].keys()


async def test_the_owner_is_remembered_with_an_older_crd():
    written = []

    async def request(*_, body, **__):
        if "recordOwner" in body["status"]:
            raise KubeError(500, "", ".status.recordOwner: field not declared in schema")
        written.append(body)

    controller = ResourceController(
        SimpleNamespace(request=request),
        client=None,
        registry_client=SimpleNamespace(discard_persistent_instance=None, save_service_settings=None),
        event_recorder=SimpleNamespace(record_event=lambda *_, **__: None),
        metrics=OperatorMetrics(),
        registrations=ServiceRegistrations(),
        pod_controller=None,
        interval=60.0,
        pods_counted=lambda: True,
    )
    update = StatusUpdate(ResourceKind.POLICY, RESOURCE, [conditions.owner_condition(OWNER)], {})
    await controller._write_changed_statuses([update])
    assert list(map(conditions.read_owner_condition, written)) == [OWNER]

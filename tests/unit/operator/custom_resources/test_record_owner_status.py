"""Tests for storing a record's owner in the status of a custom resource."""

import datetime as dt
from pathlib import Path

import pytest
import yaml

from rollbook_operator.core.resource_kinds import ResourceKind, ResourceName
from rollbook_operator.custom_resources.core import conditions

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


@pytest.mark.parametrize("kind", [ResourceKind.EXTERNAL, ResourceKind.POLICY])
def test_the_crds_declare_the_field(kind):
    path = Path(__file__).parents[4] / f"charts/rollbook/files/crds/{kind.value}.yaml"
    schema = yaml.safe_load(path.read_text())["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    declared = schema["properties"]["status"]["properties"]["recordOwner"]["properties"]
    assert declared.keys() == make_status()["recordOwner"].keys()

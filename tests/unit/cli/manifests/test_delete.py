"""``rollbook delete -f`` with a real registry."""

import json

import pytest
from tests.support.configs.manifests import Cli, config, manifest

from rollbook.model.records import RESOURCE_METADATA_KEY

pytestmark = pytest.mark.slow

MANIFESTS = [
    manifest("Namespace", "shop", title="Shop"),
    manifest("ServicePolicy", service="db", protectThreshold=0.5),
    manifest("ExternalInstance", service="db", ip="10.0.0.1", port=1, check={"type": "none"}),
    manifest("InstanceOverride", service="db", instance="10.0.0.1:1", weight=2),
    config("app.txt"),
    manifest("GrayRelease", dataId="app.txt", tag="canary", text="new"),
]


@pytest.fixture
async def applied(cli, registry):
    client = Cli(registry)
    await client.apply([*MANIFESTS, config("kept.txt")])
    return client


async def delete(client, manifests, *options, status=0):
    text = json.dumps({"kind": "List", "items": manifests})
    return await client.run("delete", "-f", "-", *options, input=text, status=status)


async def test_only_the_listed_records_are_deleted(applied):
    assert "6 records deleted" in (await delete(applied, MANIFESTS)).stdout
    assert [each["spec"]["dataId"] for each in await applied.export()] == ["kept.txt"]
    assert "not found" in (await delete(applied, MANIFESTS, status=1)).stderr
    await delete(applied, MANIFESTS, "--ignore-not-found")


async def test_dry_run_and_invalid_manifests_delete_nothing(applied):
    before = await applied.export()
    assert "6 records would be deleted" in (await delete(applied, MANIFESTS, "--dry-run")).stdout
    await delete(applied, [*MANIFESTS, manifest("ExternalInstance", service="db")], status=1)
    await applied.run("delete", "db", status=2)
    assert await applied.export() == before


async def test_one_rejected_deletion_prevents_the_others(applied):
    await applied.run("settings", "set", "db", "-m", f"{RESOURCE_METADATA_KEY}=shop/db")
    before = await applied.export()
    assert "nothing was deleted" in (await delete(applied, MANIFESTS, status=1)).stderr
    assert await applied.export() == before

"""Every list of namespaces includes those without services, if the client can see their contents."""

import re

import pytest
from tests.support.configs.manifests import Cli, config, login, manifest
from tests.support.registry.logins import SECRET, start_with_users

pytestmark = pytest.mark.slow

RECORDS = [
    config("a", namespace="configs"),
    manifest("GrayRelease", namespace="grays", dataId="a", tag="t", text="x"),
    manifest(
        "ExternalInstance", namespace="instances", service="s", ip="127.0.0.1", port=1, check={"type": "none"}
    ),
    manifest("InstanceOverride", namespace="overrides", service="s", instance="10.0.0.1:1", weight=0.5),
    manifest("ServicePolicy", namespace="policies", service="s", protectThreshold=0.5),
]
NAMES = [each["spec"]["namespace"] for each in RECORDS]


async def list_names(registry, **options):
    found = (await registry.request("GET", "/namespaces", **options))[1]
    return [each["namespace"] for each in found["namespaces"]]


async def test_a_namespace_with_any_kind_of_record_is_listed_everywhere(registry):
    cli = Cli(registry)
    await cli.apply(RECORDS)
    assert await list_names(registry) == NAMES
    assert (await cli.run("namespace", "get", "-o", "name")).stdout.split() == NAMES
    nacos = (await registry.request("GET", "/nacos/v1/console/namespaces"))[1]["data"]
    assert [each["namespace"] for each in nacos] == ["", *NAMES]
    assert (
        re.findall(r'href="/console/namespaces/(\w+)"', await registry.text("/console/namespaces")) == NAMES
    )
    switcher_choices = re.findall(r'\?namespace=(\w+)"', await registry.text("/console/services"))
    assert set(NAMES) <= set(switcher_choices)
    assert "<dt>Namespaces</dt><dd>5</dd>" in await registry.text("/console")


async def test_deleting_a_namespace_keeps_its_configurations(registry):
    cli = Cli(registry)
    await cli.apply([config("a", namespace="shop"), manifest("Namespace", "shop", title="Shop")])
    assert "because it contains 1 configuration." in await registry.text("/console/namespaces/shop/delete")
    assert "Namespace shop still exists" in (await cli.run("namespace", "delete", "shop")).stderr
    assert (await cli.run("config", "get", "a", "-n", "shop")).stdout == "content"
    await registry.request("DELETE", "/configs/a?namespace=shop")
    assert await list_names(registry) == []


@pytest.mark.parametrize(
    ("grant", "expected"),
    [
        ({"access": "write-only", "namespace": "*"}, []),
        ({"access": "read", "namespace": "shop"}, ["shop"]),
        ({"access": "write", "namespace": "s*"}, ["secret", "shop"]),
        ({"access": "read", "namespace": "*", "data_id": "orders*"}, ["shop"]),
    ],
)
async def test_a_user_sees_only_namespaces_with_readable_configurations(start, tmp_path, grant, expected):
    registry = await start_with_users(start)
    root = Cli.as_user(registry, "root", tmp_path)
    await root.apply([config("orders", namespace="shop"), config("keys", namespace="secret")])
    assert await list_names(registry, headers=login("ann")) == []
    await registry.request(
        "PUT", "/roles/a", json={"users": ["ann"], "grants": [grant]}, headers=login("root")
    )
    assert await list_names(registry, headers=login("ann")) == expected
    path = f"/nacos/v3/admin/core/namespace/list?username=ann&password={SECRET}"
    assert [each["namespace"] for each in (await registry.request("GET", path))[1]["data"]] == [
        "public",
        *expected,
    ]
    assert await list_names(registry, headers=login("root")) == ["secret", "shop"]


async def test_configurations_are_scanned_only_for_partial_grants_after_a_change(
    start, tmp_path, monkeypatch
):
    registry = await start_with_users(start)
    root, catalog, scans = Cli.as_user(registry, "root", tmp_path), registry.server.configs.catalog, []
    role = manifest("Role", "a", users=["ann"], grants=[{"access": "read", "namespace": "*", "dataId": "a"}])
    await root.apply([role])
    iterate = catalog.list_keys
    monkeypatch.setattr(catalog, "list_keys", lambda: scans.append(1) or iterate())
    for expected in (["one"], ["one", "two"]):
        await root.apply([config("a", namespace=expected[-1])])
        scans.clear()
        assert await list_names(registry, headers=login("root")) == expected
        assert scans == []
        for _ in range(3):
            assert await list_names(registry, headers=login("ann")) == expected
        assert scans == [1]

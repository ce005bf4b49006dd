"""The bridge works only in namespaces that exist on the remote side."""

import re

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import until

from rollbook import Entry
from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.remote_namespace_check import check_remote_namespaces
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.nacos.messages import GrpcInstance


async def check(address, *namespaces, **settings):
    """Return the error message, or an empty string if the namespaces are accepted."""
    settings = BridgeSettings(
        registry=("127.0.0.1",), remote=(address,), name="east", namespaces=namespaces, **settings
    )
    try:
        await check_remote_namespaces(settings)
    except Problem as problem:
        return problem.detail
    return ""


@pytest.mark.slow
async def test_nothing_is_exported_until_the_namespace_exists(nacos, make_sides):
    name = f"shop-{nacos.namespace}"
    id_ = await nacos.create_namespace(name)
    service, config = nacos.service()._replace(namespace=name), nacos.config()._replace(namespace=name)
    async with make_sides(with_remote=False) as sides:
        client = await sides.client(sides.local)
        client.put(Entry(service=service.name, ip="127.0.0.9", port=80))
        await client.publish_config(config.data_id, "a: 1")
        flags = (f"--remote={nacos.address}", f"--namespaces=public={name}", "--configs=public=export")

        status, _, errors = await sides.dry_run(*flags)
        assert status == 2
        assert f"did you mean public={id_}?" in errors

        bridge = await sides.bridge(*flags, ready=False)
        assert f"did you mean public={id_}?" in (await bridge.wait_for_log_event("link_down"))["error"]
        assert (await bridge.get("/readyz"))[0] == 503
        assert (await nacos.instances(service), await nacos.content(config)) == ([], None)

        names = dict.fromkeys(("customNamespaceId", "namespaceId", "namespaceName"), name)
        await nacos.call("POST", "/v1/console/namespaces", **names)
        await bridge.wait_ready()
        await until(lambda: nacos.instances(service), bool, "the instance is exported")
        await until(lambda: nacos.content(config), bool, "the configuration is exported")
        assert all(link["connected"] for link in (await bridge.status())["links"].values())


async def test_an_unknown_id_is_rejected_with_the_alternatives(nacos):
    assert await check(nacos.address, "public", nacos.namespace) == ""
    assert "create it there, or use one of these IDs: " in await check(nacos.address, "public", "unknown")
    assert f"did you mean a={nacos.namespace}?" in await check(nacos.address, f"a={nacos.namespace.upper()}")
    name = f"shared-{nacos.namespace}"
    ids = [await nacos.create_namespace(name) for _ in range(2)]
    message = await check(nacos.address, f"a={name}")
    assert all(f"a={id_}" in message for id_ in ids)


async def test_an_id_that_was_never_created_is_accepted_if_applications_use_it(nacos):
    first, second = f"services-{nacos.namespace}", f"configs-{nacos.namespace}"
    await nacos.register(nacos.service()._replace(namespace=first), [GrpcInstance(ip="127.0.0.9", port=1)])
    await nacos.publish(nacos.config()._replace(namespace=second), "a: 1")
    assert await check(nacos.address, first, second) == ""

    # Services alone do not show that a display name is meant as an ID.
    id_ = await nacos.create_namespace(first)
    assert f"did you mean a={id_}?" in await check(nacos.address, f"a={first}")


async def test_a_display_name_is_accepted_if_applications_keep_configurations_under_it(nacos):
    name = f"shop-{nacos.namespace}"
    await nacos.create_namespace(name)
    await nacos.publish(nacos.config()._replace(namespace=name), "a: 1")
    assert await check(nacos.address, name) == ""


async def test_an_id_takes_precedence_over_a_display_name(nacos):
    await nacos.create_namespace(nacos.namespace)
    assert await check(nacos.address, nacos.namespace) == ""


async def test_a_user_who_cannot_list_namespaces_needs_a_permission_in_them(fake_nacos, tmp_path):
    (file := tmp_path / "credentials").write_text("nacos:any")
    fake_nacos.version = 3
    for path in ("/v3/admin/core/namespace/list", "/v3/admin/cs/history/configs"):
        fake_nacos.denied.add(path)
        assert await check(fake_nacos.address, "shop", remote_credentials_file=file) == ""
    for denied in ("/v3/admin/ns/service/list", "ServiceListRequest"):
        fake_nacos.denied.add(denied)
        assert "cannot verify that shop" in await check(
            fake_nacos.address, "shop", remote_credentials_file=file
        )


async def test_nacos_3_without_a_login_needs_a_service_in_the_namespace(fake_nacos):
    fake_nacos.version = 3
    assert "set --remote-credentials-file" in await check(fake_nacos.address, "shop")
    fake_nacos.register(ServiceKey("shop", "DEFAULT_GROUP", "orders"), [GrpcInstance(ip="127.0.0.9", port=1)])
    assert await check(fake_nacos.address, "shop") == ""


async def test_an_outage_does_not_pass_the_check(fake_nacos):
    fake_nacos.is_failing = True
    assert "status 500" in await check(fake_nacos.address, "shop")


async def test_rollbook_accepts_a_new_namespace_but_not_a_display_name(start):
    registry = await start()
    names = {"customNamespaceId": "id-1", "namespaceName": "Shop"}
    async with aiohttp.request("POST", f"{registry.url}/nacos/v1/console/namespaces", data=names) as response:
        assert response.status == 200
    assert await check(registry.url, "new", "id-1") == ""
    assert "did you mean shop=id-1?" in await check(registry.url, "shop")


@pytest.mark.slow
@pytest.mark.parametrize("real_nacos_address", [None])  # only the fake can deny a namespace
@pytest.mark.parametrize("can_list_namespaces", [True, False])
async def test_a_denied_namespace_does_not_stop_the_others(
    nacos, fake_nacos, local_only, can_list_namespaces
):
    allowed, denied = nacos.namespace, await nacos.create_namespace("denied")
    client = await local_only.client(local_only.local)
    for namespace in (allowed, denied):
        await nacos.register(ServiceKey(namespace, "G", "theirs"), [GrpcInstance(ip="127.0.0.9", port=1)])
        await nacos.publish(nacos.config()._replace(namespace=namespace), "a: 1")
        client.put(Entry(namespace=namespace, service="ours", ip="127.0.0.8", port=80))
    fake_nacos.denied |= {denied} if can_list_namespaces else {denied, "/v1/console/namespaces"}
    flags = (
        f"--remote={nacos.address}",
        f"--namespaces={denied},{allowed}",
        f"--configs={denied}=import,{allowed}=import",
    )
    status, _, errors = await local_only.dry_run(*flags)
    assert status != 0
    assert re.search(rf"completely: missing read permission for [\w ]+ namespace {denied}:", errors)

    bridge = await local_only.bridge(*flags, ready=False)

    def wait_for_copies(count):
        expected = {
            "instances": {"import": count, "export": count},
            "configs": {"import": count, "export": 0},
        }
        return until(bridge.status, lambda status: status["copies"] == expected, "the copies exist")

    await wait_for_copies(1)
    status = await bridge.status()
    summary = status["links"]["remote"]["error"].partition(":")[0]
    assert summary.startswith("missing read permission")
    assert summary.endswith(denied)
    assert not status["ready"]

    fake_nacos.denied.remove(denied)
    await wait_for_copies(2)
    await bridge.wait_ready()

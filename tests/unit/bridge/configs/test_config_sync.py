"""Tests configuration synchronization between two registries."""

import asyncio
import json
import shutil

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.driver import NacosDriver
from tests.support.nacos.fake_server import FakeNacos

from rollbook.model.configs import ConfigKey
from rollbook_cli.migration.comparison import NacosSettings
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_common.nacos_client.remote_settings import parse_remote_address

pytestmark = pytest.mark.slow

SOURCE = "remote registry west"
IMPORT = ("--direction=none", "--configs=public=import")
EXPORT = ("--direction=none", "--configs=public=export")
DIRECTIONS = [IMPORT, pytest.param(EXPORT, marks=pytest.mark.thorough)]


async def send(registry, method, path, text=None, headers=None, **query):
    url = f"{registry.url}/configs/{path}"
    async with aiohttp.request(method, url, data=text, params=query, headers=headers) as response:
        return response.status, await response.text(), response.headers


async def put(registry, name, text, headers=None, **query):
    return (await send(registry, "PUT", name, text, headers, **query))[0]


async def read(registry, name, **query):
    status, text, _ = await send(registry, "GET", name, **query)
    return text if status == 200 else None


async def history(registry, name, **query):
    async with aiohttp.request("GET", f"{registry.url}/configs/{name}/history", params=query) as response:
        return (await response.json())["versions"]


async def wait_for_text(registry, name, text, **query):
    await until(lambda: read(registry, name, **query), lambda seen: seen == text, f"{name} is {text}")


async def wait_for_skipped(bridge, **expected):
    async def look():
        return {
            item["name"].rpartition("/")[2]: item["reason"] for item in (await bridge.status())["skipped"]
        }

    await until(look, lambda seen: seen == expected, f"skipped: {expected}")


@pytest.fixture
async def sides(make_sides):
    async with make_sides() as started:
        yield started


async def test_imported_copies_are_exact_and_read_only_and_conflicts_are_left_alone(sides):
    local, remote = sides.local, sides.remote
    text, data_key = "\ufeffa: é\r\n", {"Encrypted-Data-Key": "key"}
    await put(remote, "app", text, data_key, type="yaml", description="Orders", tags="a,b", namespace="dev")
    for name in ("same", "differs", "managed"):
        await put(remote, name, "remote", namespace="dev")
    await put(local, "same", "remote")
    await put(local, "differs", "local")
    await put(local, "managed", "local", {"Rollbook-Source": "configmap shop/orders"})
    await put(local, "own", "local")
    flags = (*IMPORT, "--namespaces=public=dev")

    _, planned, _ = await sides.dry_run(*flags)
    for name, action in {"app": "create", "same": "adopt", "differs": "skip"}.items():
        assert any(f"/{name}" in line and action in line for line in planned.splitlines()), planned
    assert await read(local, "app") is None

    bridge = await sides.bridge(*flags)
    _, copied, headers = await send(local, "GET", "app")
    assert (copied, headers["Encrypted-Data-Key"]) == (text, "key")
    [info] = await history(local, "app")
    assert [info[name] for name in ("type", "description", "tags")] == ["yaml", "Orders", ["a", "b"]]
    assert info["source"] == SOURCE
    assert [await put(local, name, "edit") for name in ("app", "same")] == [403, 403]
    assert [await read(local, name) for name in ("differs", "managed", "own")] == ["local"] * 3
    await wait_for_skipped(bridge, differs="conflict", managed="conflict")

    await send(local, "DELETE", "differs")
    await wait_for_text(local, "differs", "remote")
    await put(remote, "new", "1", namespace="dev")
    await wait_for_text(local, "new", "1")
    for name in ("new", "managed"):
        await send(remote, "DELETE", name, namespace="dev")
    await wait_for_text(local, "new", None)
    await wait_for_skipped(bridge)
    assert await read(local, "managed") == "local"


@pytest.mark.parametrize("flags", DIRECTIONS, ids=["import", "export"])
async def test_two_replicas_write_each_pushed_change_once_and_in_order(sides, flags):
    source, destination = (sides.remote, sides.local) if flags == IMPORT else (sides.local, sides.remote)
    await put(source, "app", "0")
    for _ in range(2):
        await sides.bridge(*flags, "--poll-interval=1h")
    for number in range(1, 41):
        await put(source, "app", str(number))
    await wait_for_text(destination, "app", "40")

    numbers = {version["md5"]: version["version"] for version in await history(source, "app")}
    copied = [numbers[version["md5"]] for version in await history(destination, "app")]
    assert copied == sorted(set(copied), reverse=True)
    await send(source, "DELETE", "app")
    await wait_for_text(destination, "app", None)


async def test_export_tags_its_copies_and_modifies_nothing_else(sides):
    local, remote = sides.local, sides.remote
    await put(local, "app", "1", type="yaml", tags="a", description="Orders")
    for name in ("same", "differs", "managed"):
        await put(local, name, "local")
    await put(remote, "same", "local")
    await put(remote, "differs", "remote")
    await put(remote, "managed", "remote", {"Rollbook-Source": "configmap a/b"}, tags="rollbook:east")
    await put(remote, "own", "remote")
    bridge = await sides.bridge(*EXPORT)

    [info] = await history(remote, "app")
    assert (info["type"], info["description"], info["tags"]) == ("yaml", "Orders", ["a", "rollbook:east"])
    await wait_for_skipped(bridge, differs="conflict", managed="conflict", own="remote_only")
    await put(remote, "app", "edited")
    await wait_for_skipped(bridge, app="conflict", differs="conflict", managed="conflict", own="remote_only")
    await send(remote, "DELETE", "app")
    await wait_for_text(remote, "app", "1")

    for name in ("same", "differs", "app"):
        await send(local, "DELETE", name)
    await wait_for_text(remote, "app", None)
    assert [await read(remote, name) for name in ("same", "differs", "own")] == ["local", "remote", "remote"]


@pytest.mark.parametrize("flags", DIRECTIONS, ids=["import", "export"])
async def test_a_source_that_comes_back_empty_does_not_wipe_the_copies(sides, flags):
    side, destination = ("remote", sides.local) if flags == IMPORT else ("local", sides.remote)
    source = getattr(sides, side)
    # Once the source has any configuration again, up to 10 missing originals count as ordinary deletions.
    names = [f"app-{number}" for number in range(11)]
    for name in names:
        await put(source, name, "1")
    bridge = await sides.bridge(*flags)

    await source.end()
    shutil.rmtree(source.directory)
    source = await sides.start_registry(side)
    await put(source, "new", "1")

    await wait_for_text(destination, "new", "1")
    await wait_for_skipped(bridge, **dict.fromkeys(names, "source_missing"))
    assert {await read(destination, name) for name in names} == {"1"}


@pytest.mark.thorough
async def test_a_restarted_bridge_catches_up_without_rewriting_anything(sides):
    for name in ("kept", "changed", "deleted"):
        await put(sides.remote, name, "1")
    await (await sides.bridge(*IMPORT)).end()
    await put(sides.remote, "changed", "2")
    await send(sides.remote, "DELETE", "deleted")

    await sides.bridge(*IMPORT)

    assert [await read(sides.local, name) for name in ("kept", "changed", "deleted")] == ["1", "2", None]
    assert len(await history(sides.local, "kept")) == 1


@pytest.mark.thorough
async def test_the_direction_can_be_reversed_twice_while_old_and_new_replicas_overlap(sides):
    local, remote = sides.local, sides.remote
    for name in ("app", "obsolete"):
        await put(remote, name, "1", description="Orders")
    importer = await sides.bridge(*IMPORT)
    exporter = await sides.bridge(*EXPORT)

    await wait_for_skipped(importer, app="handover", obsolete="handover")
    assert await put(local, "app", "2") == 200
    await send(local, "DELETE", "obsolete")
    await wait_for_text(remote, "app", "2")
    await wait_for_text(remote, "obsolete", None)
    await importer.end()

    await sides.bridge(*IMPORT)
    await wait_for_skipped(exporter, app="handover")
    await put(remote, "app", "3")
    await wait_for_text(local, "app", "3")

    versions = await history(local, "app")
    assert [version["source"] for version in reversed(versions)] == [SOURCE, "", "", SOURCE, SOURCE]
    assert (versions[0]["description"], versions[0]["tags"]) == ("Orders", [])
    assert len(await history(remote, "app")) == 3
    assert await read(local, "obsolete") is None


@pytest.mark.parametrize(
    "flags", [(), pytest.param(IMPORT, marks=pytest.mark.thorough)], ids=["services", "configs"]
)
async def test_dubbo_mappings_are_merged_and_stay_writable(sides, flags):
    local, remote, name = sides.local, sides.remote, "shop.Greeter"
    await put(local, name, "east", group="mapping")
    await put(remote, name, "west", group="mapping")
    await put(remote, "app", "1")
    for _ in range(2):
        await sides.bridge(*flags)

    assert await read(local, name, group="mapping") == "east,west"
    assert await read(remote, name, group="mapping") == "west,east"
    assert await put(local, name, "east,west,north", group="mapping") == 200
    await wait_for_text(remote, name, "west,east,north", group="mapping")
    assert len(await history(remote, name, group="mapping")) == 3
    assert await read(local, "app") == ("1" if flags else None)


@pytest.mark.parametrize("side", [pytest.param("local", marks=pytest.mark.thorough), "remote"])
async def test_a_side_without_configurations_does_not_disturb_a_bridge_for_services(sides, side):
    await getattr(sides, side).end()
    await sides.start_registry(side, "--configs=false")

    bridge = await sides.bridge()

    status = await bridge.status()
    assert all(link["connected"] for link in status["links"].values()), status["links"]
    assert not status["skipped"]


async def test_each_manager_can_replace_only_its_own_configurations(cli):
    registry = cli.registry
    bridge, config_map = {"Rollbook-Source": SOURCE}, {"Rollbook-Source": "configmap shop/orders"}
    await put(registry, "copy", "1", bridge, description="Orders")
    await put(registry, "copy", "1", bridge, group="SHOP")
    await put(registry, "managed", "1", config_map)

    for name, headers in [
        ("copy", config_map),
        ("copy", {"Rollbook-Source": "remote registry north"}),
        ("managed", bridge),
    ]:
        assert await put(registry, name, "2", headers) == 403
        assert (await send(registry, "DELETE", name, headers=headers))[0] == 403
    await put(registry, "plain", "1")
    assert await put(registry, "plain", "2", {"If-Config-Version": "2"}) == 412
    assert await put(registry, "managed", "2", detach="true") == 403
    assert await put(registry, "copy", "2", bridge | {"If-Config-Version": "2"}) == 412

    result = await cli.run("config", "detach", "*", "--yes")
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[-1] == "2 configurations detached"
    assert (await history(registry, "copy"))[0]["description"] == "Orders"
    assert [await put(registry, name, "2") for name in ("copy", "managed")] == [200, 403]


def make_key(name, group="DEFAULT_GROUP"):
    return ConfigKey("public", group, name)


@pytest.mark.parametrize("version", [2, pytest.param(3, marks=pytest.mark.thorough)])
async def test_unusable_configurations_are_skipped_and_a_denial_keeps_the_copies(
    local_only, tmp_path, version
):
    (tmp_path / "login").write_text("nacos:secret")
    async with FakeNacos(version, "secret") as nacos:
        for name, text in {"app": "1", "large": "x" * (2**20 + 1), "blank": " ", "a/b": "1"}.items():
            nacos.publish(make_key(name), text)
        login = f"--remote-credentials-file={tmp_path / 'login'}"
        bridge = await local_only.bridge(*IMPORT, f"--remote={nacos.address}", login)

        await wait_for_skipped(bridge, large="rejected", blank="rejected", b="rejected")
        nacos.publish(make_key("app"), "2")
        await wait_for_text(local_only.local, "app", "2")

        nacos.password = "changed"
        nacos.expire_tokens()
        nacos.publish(make_key("app"), None)
        await bridge.wait_for_metric("rollbook_bridge_connected", 0, link="remote-configs")
        assert await read(local_only.local, "app") == "2"


@pytest.mark.parametrize("version", [pytest.param(2, marks=pytest.mark.thorough), 3])
async def test_an_edit_of_only_the_description_and_tags_is_imported(local_only, real_nacos_address, version):
    async with FakeNacos(version) as fake:
        fake.admin_api_needs_login = False
        async with NacosDriver(real_nacos_address or fake.address) as nacos:
            key = nacos.config("app")
            await nacos.publish(key, "1", desc="before", config_tags="a")
            await local_only.bridge(
                *IMPORT, f"--remote={nacos.address}", f"--namespaces=public={key.namespace}"
            )
            await wait_for_text(local_only.local, "app", "1")
            server = RemoteServer(NacosSettings([parse_remote_address(nacos.address)], None, None))
            async with server:
                before = await server.list_configs(key.namespace)
                await nacos.publish(key, "1", desc="after", config_tags="b")
                # Nacos pushes only changes to the content, so the bridge depends on the listing.
                assert await server.list_configs(key.namespace) != before

            async def read_attributes():
                _, body = await local_only.local.get("/configs/app/history")
                latest = json.loads(body)["versions"][0]
                return latest["description"], latest["tags"]

            await until(read_attributes, lambda seen: seen == ("after", ["b"]), "the edit is imported")


@pytest.mark.thorough
async def test_two_replicas_export_to_nacos_once_and_an_idle_bridge_reads_nothing(local_only):
    await put(local_only.local, "app", "1", type="yaml")
    async with FakeNacos() as nacos:
        flags = (*EXPORT, f"--remote={nacos.address}")
        for bridge in await asyncio.gather(local_only.bridge(*flags), local_only.bridge(*flags)):
            await bridge.wait_for_metric("rollbook_bridge_copies", 1, kind="configs", direction="export")
        assert nacos.configs == {make_key("app"): "1"}
        assert nacos.details[make_key("app")]["config_tags"] == "rollbook:east"

        async def observe_several_polls():
            nacos.requests.clear()
            await asyncio.sleep(1)
            return [name for name in nacos.requests if name.startswith("Config")]

        await until(observe_several_polls, lambda seen: not seen, "no configuration is read")


@pytest.mark.thorough
async def test_known_mappings_are_merged_with_a_nacos_that_does_not_list_them(local_only):
    key = make_key("shop.Greeter", "mapping")
    await put(local_only.local, key.data_id, "east", group=key.group)
    async with FakeNacos(3) as nacos:
        nacos.publish(key, "west")

        bridge = await local_only.bridge(f"--remote={nacos.address}")

        assert nacos.configs[key] == "west,east"
        assert await read(local_only.local, key.data_id, group=key.group) == "east,west"
        assert (await bridge.status())["links"]["remote-configs"]["connected"]


@pytest.mark.thorough
async def test_an_administrator_can_run_the_bridge_on_a_registry_with_users(sides, tmp_path):
    (tmp_path / "password").write_text("a-long-password")
    (tmp_path / "token").write_text("nacos:a-long-password")
    await sides.local.end()
    await sides.start_registry(
        "local", "--auth=users", f"--nacos-admin-password-file={tmp_path / 'password'}"
    )
    await put(sides.remote, "app", "1")
    login = {"Authorization": aiohttp.encode_basic_auth("nacos", "a-long-password")}

    for flags, expected in ((IMPORT, 403), (EXPORT, 200)):
        await (await sides.bridge(*flags, f"--token-file={tmp_path / 'token'}")).end()
        assert await put(sides.local, "app", "2", login) == expected


async def test_a_type_that_is_reset_to_text_reaches_another_rollbook(sides):
    await put(sides.local, "app", "a: 1", type="yaml")
    await sides.bridge(*EXPORT)
    await wait_for_text(sides.remote, "app", "a: 1")
    await put(sides.local, "app", "a: 1", type="text")
    await until(lambda: history(sides.remote, "app"), lambda seen: seen[0]["type"] == "text", "it is text")

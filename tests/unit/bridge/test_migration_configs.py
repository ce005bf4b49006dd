"""Tests how ``rollbook migration status`` compares configurations and gray releases."""

import base64
import json

import aiohttp
import pytest
from tests.support.nacos.fake_routes import ROUTES
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.migration_cli import Cli
from tests.support.network.ports import free_port

from rollbook.model.configs import SOURCE_HEADER, ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook.net.http_client import config_url_path

pytestmark = pytest.mark.slow

KEY = ConfigKey("public", "SHOP", "orders.yaml")
NAME = "SHOP/orders.yaml"


@pytest.fixture(params=[2, 3])
async def fake(request, tmp_path, cli):
    """A Nacos server that requires a login, and has one configuration that Rollbook also has."""
    (tmp_path / "login").write_text("nacos:secret")
    async with FakeNacos(request.param, "secret") as fake:
        fake.remote = fake.address, f"--remote-credentials-file={tmp_path / 'login'}"
        fake.publish(KEY, "a")
        await cli.publish(KEY, "a")
        yield fake


async def read_details(cli, fake, section="findings"):
    report = json.loads((await cli.status(*fake.remote, "-o", "json")).stdout)
    return [each["detail"] for each in report[section]]


async def test_gray_releases_of_an_imported_configuration_can_be_recreated(nacos, make_sides):
    key, mapping = nacos.config(KEY.data_id, KEY.group), f"--namespaces=public={nacos.namespace}"
    await nacos.publish(key, "a: 1", type="yaml", desc="订单", config_tags="x,y", appName="orders")
    await nacos.publish(key, "a: 订单", betaIps="127.0.0.9,127.0.0.8")
    await nacos.publish(key, "a: 蓝", tag="blue")
    async with make_sides(with_remote=False) as sides:
        await sides.bridge(f"--remote={nacos.address}", mapping, "--configs=public=import")
        cli = Cli(sides.local)
        missing = {
            ("gray-release", f"{NAME}/beta", "missing", "127.0.0.8", "127.0.0.9"),
            ("gray-release", f"{NAME}/tag_blue", "missing"),
        }
        await cli.wait_for(nacos, missing, mapping)
        await cli.apply_manifests(nacos.address, mapping)
        await cli.wait_for(nacos, set(), mapping)


async def test_gray_releases_on_both_sides_must_be_identical(cli, fake):
    fake.publish_release(KEY, "beta", "b", "127.0.0.9, 127.0.0.8")
    fake.publish_release(KEY, "tag_blue", "c")
    await cli.apply_manifests(*fake.remote)
    assert await cli.findings(*fake.remote) == (0, set())

    fake.publish_release(KEY, "beta", "b", "127.0.0.9")
    fake.publish_release(KEY, "tag_blue", "changed")
    fake.release_history.clear()  # Rollbook's own tags are always looked for
    assert await read_details(cli, fake) == ["differs in ips", "differs in content"]

    for name in ("beta", "tag_blue"):
        fake.publish_release(KEY, name, None)
    assert await cli.findings(*fake.remote) == (0, set())


async def test_a_release_can_be_recreated_before_its_configuration_is_copied(cli, fake):
    new = KEY._replace(data_id="new")
    fake.publish(new, "a")
    fake.publish_release(new, "tag_blue", "b")
    await cli.apply_manifests(*fake.remote)
    assert await cli.findings(*fake.remote) == (1, {("config", "SHOP/new", "missing")})


async def test_a_tag_is_found_on_any_page_of_the_history_or_in_the_flag(cli, fake):
    fake.publish_release(KEY, "tag_blue", "c")
    for content in ("1", "2", None):
        fake.publish_release(KEY, "tag_green", content)
    fake.max_page_size = 2
    missing = 1, {("gray-release", f"{NAME}/tag_blue", "missing")}
    assert await cli.findings(*fake.remote) == missing
    fake.release_history.clear()
    assert await cli.findings(*fake.remote, "--gray-tags=red,blue") == missing


async def test_a_release_that_cannot_be_read_is_unchecked(cli, fake):
    unchecked = ("gray-release", NAME, "unchecked")
    fake.publish_release(KEY, "canary", "b")  # a plugin's rule
    assert await cli.findings(*fake.remote) == (2, {unchecked})
    fake.publish_release(KEY, "canary", None)

    fake.publish_release(KEY, "tag_blue", "c")
    fake.publish_release(KEY, "beta", "c", "127.0.0.1")  # hides the tag release from this machine
    assert unchecked in (await cli.findings(*fake.remote))[1]
    fake.publish_release(KEY, "beta", None)

    if fake.version > 2:
        result = await cli.status(*fake.remote, f"--remote-grpc-port={free_port()}")
        assert (result.exit_code, "check --remote and --remote-grpc-port" in result.stdout) == (2, True)


async def test_namespaces_that_nobody_created_are_compared(cli, fake):
    hidden = KEY._replace(namespace="hidden")
    fake.publish(hidden, "a")
    assert await cli.findings(*fake.remote) == (1, {("config", NAME, "missing")})
    await cli.publish(hidden, "a")
    result = await cli.status(*fake.remote)
    assert (result.exit_code, "Checked namespaces: hidden, public." in result.stdout) == (0, True)

    service = ServiceKey("address", "SHOP", "db")
    fake.batches[service], fake.thresholds[service] = {}, 0.5
    if fake.version == 2:
        assert await cli.findings(*fake.remote) == (1, {("service-settings", "SHOP@@db", "missing")})
    else:
        assert "Services without instances in namespaces that" in (await cli.status(*fake.remote)).stdout


async def test_the_bridge_and_the_check_agree_on_a_namespace_that_nobody_created(nacos, make_sides):
    nacos.namespace = f"hidden-{nacos.namespace}"
    await nacos.publish(nacos.config(KEY.data_id, KEY.group), "a")
    async with make_sides(with_remote=False) as sides:
        await Cli(sides.local).wait_for(nacos, {("config", NAME, "missing")})
        flags = f"--namespaces={nacos.namespace}", f"--configs={nacos.namespace}=import"
        await sides.bridge(f"--remote={nacos.address}", *flags)
        await Cli(sides.local).wait_for(nacos, set())


async def test_the_literal_tenant_public_of_nacos_2_is_unchecked(cli, fake_nacos, monkeypatch):
    page = {"totalCount": 1, "pageItems": [{"tenant": "public", "group": KEY.group, "dataId": KEY.data_id}]}
    monkeypatch.setitem(ROUTES, "GET /v1/cs/configs", lambda *_: page)
    assert await cli.findings(fake_nacos.address) == (2, {("config", NAME, "unchecked")})


async def test_an_identical_encrypted_copy_is_noted_and_any_other_is_reported(cli, fake):
    secret, fake.encrypts = KEY._replace(data_id="cipher-aes-db"), True
    ciphertext = f"key:{base64.b64encode(b'password').decode()}"
    fake.publish(secret, ciphertext, encryptedDataKey="key")
    await cli.publish(secret, ciphertext, encryptedDataKey="key")
    assert await cli.findings(*fake.remote) == (0, set())
    (note,) = await read_details(cli, fake, "notes")
    assert "Nacos decrypts it for HTTP readers" in note
    assert note in (await cli.status(*fake.remote)).stdout

    for content, data_key, status, detail in (
        (ciphertext, "other", 1, "differs in encryptedDataKey"),
        ("outdated", "key", 1, "differs in content"),
        ("encrypted again", "other", 2, "cannot compare"),
    ):
        await cli.publish(secret, content, encryptedDataKey=data_key)
        result = await cli.status(*fake.remote)
        assert (result.exit_code, detail in result.stdout) == (status, True)


async def test_an_encrypted_release_is_never_printed_as_plaintext(cli, fake):
    secret, fake.encrypts = KEY._replace(data_id="cipher-aes-db"), True
    ciphertext = f"key:{base64.b64encode(b'hunter2').decode()}"
    fake.publish(secret, ciphertext, encryptedDataKey="key")
    for name in ("beta", "tag_blue"):
        fake.publish_release(secret, name, ciphertext, "127.0.0.9", "key")
    result = await cli.status(*fake.remote, "--manifests")
    assert (result.exit_code, "hunter2" in result.output) == (1, False)
    # gRPC returns the stored ciphertext of a tag release, which can be copied as it is.
    uses_grpc = fake.version > 2
    assert (ciphertext in result.stdout, result.stderr.count("it is encrypted")) == (uses_grpc, 2 - uses_grpc)


async def test_attributes_that_only_nacos_has_are_reported(cli, fake):
    fake.publish(KEY, "a", type="json", desc="Orders", config_tags="x,rollbook:east", appName="shop")
    assert await read_details(cli, fake) == ["differs in type, description, tags"]
    await cli.publish(KEY, "a", type="json", desc="Orders, in more words", config_tags="x,y")
    assert await cli.findings(*fake.remote) == (0, set())
    assert await read_details(cli, fake, "notes") == ["differs in appName, which clients do not receive"]


async def test_an_mcp_server_is_unsupported_even_if_its_configuration_was_copied(cli, fake):
    server = ConfigKey("public", "mcp-server-versions", "1-mcp-versions.json")
    fake.publish(server, "{}")
    await cli.publish(server, "{}")
    assert await cli.findings(*fake.remote) == (
        1,
        {("config", f"{server.group}/{server.data_id}", "unsupported")},
    )


async def test_agents_prompts_and_skills_are_unsupported_only_in_nacos_3(cli, fake):
    groups = ["agent", "agent-version", "nacos-ai-prompt", "skill_pdf__v1", "agentspec__helpdesk"]
    for group in (*groups, "agents", "skills"):
        fake.publish(ConfigKey("public", group, "helpdesk"), "{}")
        await cli.publish(ConfigKey("public", group, "helpdesk"), "{}")
    fake.publish(KEY._replace(group="agent"), "a")  # an ordinary YAML file
    await cli.publish(KEY._replace(group="agent"), "a")
    unsupported = {("config", f"{group}/helpdesk", "unsupported") for group in groups}
    assert await cli.findings(*fake.remote) == ((1, unsupported) if fake.version > 2 else (0, set()))


@pytest.mark.parametrize("fake", [3], indirect=True)
async def test_the_tables_of_nacos_3_2_are_checked(cli, fake):
    fake.ai_resources = {
        ("public", "prompt"): [{"promptKey": "greeting"}],
        ("public", "skills"): [{"name": f"skill-{number}"} for number in range(150)],
        ("public", "agentspecs"): [{"name": "helpdesk"}],
    }
    expected = {("prompt", "greeting", "unsupported"), ("agent-spec", "helpdesk", "unsupported")}
    expected |= {("skill", f"skill-{number}", "unsupported") for number in range(150)}
    assert await cli.findings(*fake.remote) == (1, expected)
    fake.ai_resources, fake.denied = {}, {"/v3/admin/ai/skills/list"}
    assert await cli.findings(*fake.remote) == (2, {("skill", "", "unchecked")})


@pytest.mark.parametrize("fake", [3], indirect=True)
async def test_a_version_that_the_check_does_not_know_is_noted(cli, fake):
    for fake.release, expected in (("3.2.9", 0), ("3.10.0-BETA", 1), ("4.0.0", 1), ("", 1)):
        notes = await read_details(cli, fake, "notes")
        assert ["only knows the features of Nacos 3.2" in note for note in notes] == [True] * expected
    assert 'Review the items with the state "note" first' in (await cli.status(*fake.remote)).stdout


@pytest.mark.parametrize("fake", [3], indirect=True)
async def test_an_unreadable_copy_under_the_empty_namespace_id_is_only_noted(cli, fake, monkeypatch):
    route = "GET /v3/admin/cs/config/list"
    search = ROUTES[route]

    def add_twins(server, query):
        items = search(server, query)["pageItems"]
        if query["namespaceId"] == "*":
            items += [items[0] | {"namespaceId": "", "dataId": name} for name in (KEY.data_id, "deleted")]
        return {"totalCount": len(items), "pageItems": items}

    monkeypatch.setitem(ROUTES, route, add_twins)
    assert await cli.findings(*fake.remote) == (0, set())
    (note,) = await read_details(cli, fake, "notes")
    assert "under the empty namespace ID" in note


async def test_a_listener_of_a_configuration_that_only_rollbook_has_is_reported(cli, nacos):
    await cli.publish(nacos.config("new"), "a")
    await (await nacos.connect("config")).listen(nacos.config("new"))
    listener = ("config", "DEFAULT_GROUP/new", "listeners", "unknown")
    await cli.wait_for(nacos, {listener, ("namespace", nacos.namespace, "missing")})


@pytest.mark.parametrize(("changed", "content"), [("new", "a"), (KEY.data_id, None)])
async def test_a_configuration_that_appears_or_disappears_during_the_check_is_unchecked(
    cli, fake_nacos, monkeypatch, changed, content
):
    fake_nacos.publish(KEY, "a")
    await cli.publish(KEY, "a")
    route = "GET /v1/cs/communication/configWatchers"
    respond = ROUTES[route]

    def change_and_respond(server, query):
        server.publish(KEY._replace(data_id=changed), content)
        return respond(server, query)

    monkeypatch.setitem(ROUTES, route, change_and_respond)
    assert await cli.findings(fake_nacos.address) == (2, {("config", f"SHOP/{changed}", "unchecked")})


@pytest.mark.parametrize("fake", [3], indirect=True)
async def test_a_missing_ai_listing_is_unchecked_unless_the_module_is_disabled(cli, fake, monkeypatch):
    monkeypatch.delitem(ROUTES, "GET /v3/admin/ai/skills/list")
    for fake.release in ("", "3.2.0"):
        assert await cli.findings(*fake.remote) == (2, {("skill", "", "unchecked")})
    assert await cli.findings(*fake.remote, "--remote-ai-disabled") == (0, set())
    fake.denied = {"/v3/admin/ai/prompt/list"}
    assert await cli.findings(*fake.remote, "--remote-ai-disabled") == (2, {("prompt", "", "unchecked")})


async def test_a_release_without_regular_content_is_found_if_rollbook_knows_its_name(cli, fake):
    fake.publish(KEY, None)
    fake.publish_release(KEY, "tag_blue", "b")
    fake.release_history.clear()
    missing = ("gray-release", f"{NAME}/tag_blue", "missing")
    assert await cli.findings(*fake.remote, "--gray-tags=blue") == (1, {missing})


@pytest.mark.parametrize("was_imported", [False, True])
async def test_attributes_that_were_cleared_in_nacos_are_reported(cli, fake, was_imported):
    await cli.publish(KEY, "a", type="yaml", desc="Orders")
    assert await cli.findings(*fake.remote) == (0, set())  # no bridge has copied it
    if was_imported:
        url, headers = (
            f"{cli.registry.url}{config_url_path(KEY.data_id)}",
            {SOURCE_HEADER: "remote registry west"},
        )
        async with aiohttp.request("PUT", url, params={"group": KEY.group}, data="a", headers=headers) as put:
            assert put.ok
    else:
        fake.publish(KEY, "a", config_tags="rollbook:east")
    assert await read_details(cli, fake) == ["differs in type, description"]


@pytest.mark.parametrize("fake", [2], indirect=True)
async def test_tags_must_be_named_if_nacos_does_not_record_them(cli, fake):
    fake.release = "2.4.3"
    assert await cli.findings(*fake.remote, "--gray-tags=") == (0, set())
    fake.publish_release(KEY, "tag_blue", "b")
    fake.release_history.clear()
    assert await cli.findings(*fake.remote) == (2, {("gray-release", "", "unchecked")})
    missing = ("gray-release", f"{NAME}/tag_blue", "missing")
    assert await cli.findings(*fake.remote, "--gray-tags=blue") == (1, {missing})


async def test_the_verdict_excludes_releases_that_nacos_cannot_list(cli, fake):
    fake.publish_release(KEY._replace(data_id="unlisted"), "tag_blue", "b")
    result = await cli.status(*fake.remote)
    assert "Gray releases of configurations without regular" in result.stdout.partition("Not checked:")[2]

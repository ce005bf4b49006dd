"""Tests ``rollbook migration status`` against a registry and Nacos."""

import json
import shlex
import sys

import pytest
import yaml
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from tests.support.nacos.bridged_registries import run_to_completion
from tests.support.nacos.driver import NacosDriver
from tests.support.nacos.fake_routes import ROUTES
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.http_client import Nacos
from tests.support.network.ports import free_port

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_cli.commands import main
from rollbook_cli.migration.report import NOT_CHECKED
from rollbook_common.nacos.messages import GrpcInstance

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
SETTINGS = ConfigKey("public", "DEFAULT_GROUP", "orders.yaml")


@pytest.fixture
def login(tmp_path):
    (tmp_path / "login").write_text("nacos:secret\r\n")
    return f"--remote-credentials-file={tmp_path / 'login'}"


async def test_clients_and_configurations_are_reported_until_they_have_moved(cli, nacos):
    mapping = f"--namespaces=public={nacos.namespace}"
    service, app, listener = nacos.service(), await nacos.connect(), await nacos.connect("config")
    instances = [
        GrpcInstance(ip="127.0.0.2", port=80, enabled=False, cluster_name="zone-a"),
        GrpcInstance(ip="127.0.0.3", port=80, metadata={"sourceClusterId": "east"}),  # left by an edit
    ]
    await app.register(service, instances)
    await app.subscribe(nacos.service("never-registered"))
    for name, remote, local in (("same", "a", "a"), ("changed", "a", "b"), ("new", "a", None)):
        await nacos.publish(nacos.config(name), remote)
        if local:
            await cli.publish(SETTINGS._replace(data_id=name), local)
    await nacos.publish(nacos.config("com.example.Orders", "mapping"), "a,b")
    await cli.publish(ConfigKey("public", "mapping", "com.example.Orders"), "b,c,a")
    await listener.listen(nacos.config("same"))

    configs = {("config", "DEFAULT_GROUP/changed", "different"), ("config", "DEFAULT_GROUP/new", "missing")}
    clients = {
        ("service", "DEFAULT_GROUP@@orders", "instances", "127.0.0.2:80", "127.0.0.3:80"),
        ("offline-instance", "DEFAULT_GROUP@@orders", "missing", "127.0.0.2:80"),
        ("service", "DEFAULT_GROUP@@never-registered", "subscribers", "unknown"),
        ("config", "DEFAULT_GROUP/same", "listeners", "unknown"),
    }
    await cli.wait_for(nacos, configs | clients, mapping)
    table = await cli.status(nacos.address, mapping)
    assert table.exit_code != 0
    assert "127.0.0.2:80, 127.0.0.3:80" in table.stdout

    await app.close()
    await listener.close()
    for name in ("changed", "new"):
        await cli.publish(SETTINGS._replace(data_id=name), "a")
    await cli.wait_for(nacos, set(), mapping)


async def test_manifests_add_missing_records_and_preserve_rollbook_settings(cli, nacos):
    service, port = nacos.service("db", "storage"), free_port()
    await nacos.create_service(service, 0.5, metadata={"namespaceId": "kept as it is"})
    fields = {"clusterName": "address", "weight": 2, "enabled": False, "metadata": {"role": "primary"}}
    await nacos.register_persistent(service, "127.0.0.1", port, **fields)
    check = {"healthChecker": {"type": "HTTP", "path": "health"}, "useInstancePort4Check": False}
    path = "/v3/admin/ns/cluster" if nacos.version > 2 else "/v1/ns/cluster"
    await nacos.call("PUT", path, service, clusterName="address", checkPort=port, **check)
    place = {"namespace": nacos.namespace, "group": "storage", "service": "db"}
    own = {"balancing": {"slowStart": "30s"}}
    policy = {"apiVersion": "rollbook.io/v1alpha1", "kind": "ServicePolicy", "metadata": {"name": "db"}}
    applied = await cli.run("apply", "-f", "-", input=json.dumps(policy | {"spec": place | own}))
    assert applied.exit_code == 0, applied.output
    missing = {
        ("namespace", nacos.namespace, "missing"),
        ("service-settings", "storage@@db", "missing"),
        ("persistent-instance", "storage@@db", "missing", f"127.0.0.1:{port}"),
    }
    await cli.wait_for(nacos, missing)

    printed = yaml.safe_load_all((await cli.status(nacos.address, "--manifests")).stdout)
    manifests = [m for m in printed if m["spec"].get("namespace", m["metadata"]["name"]) == nacos.namespace]
    assert [manifest["spec"] for manifest in manifests] == [
        {"title": f"name-{nacos.namespace}"},
        place
        | own
        | {
            "protectThreshold": 0.5,
            "metadata": {"namespaceId": "kept as it is"},
            "clusters": {"address": {"check": {"type": "http", "path": "/health", "port": port}}},
        },
        place
        | {"ip": "127.0.0.1", "port": port, "cluster": "address", "weight": 2, "enabled": False}
        | {"metadata": {"role": "primary"}},
    ]
    applied = await cli.run("apply", "-f", "-", input=yaml.safe_dump_all(manifests))
    assert applied.exit_code == 0, applied.output
    await cli.wait_for(nacos, set())

    await nacos.update_service(service, 0.25)
    await cli.wait_for(nacos, {("service-settings", "storage@@db", "different")})
    printed = await cli.status(nacos.address, "--manifests")
    assert "differs in protectThreshold" in printed.stderr


@pytest.mark.parametrize("version", [2, 3])
async def test_any_endpoint_that_is_denied_or_missing_makes_the_result_incomplete(cli, login, version):
    async with FakeNacos(version, "secret") as fake:
        fake.register(ORDERS, [GrpcInstance(ip="127.0.0.2", port=80)])
        fake.publish(SETTINGS, "a")
        await cli.publish(SETTINGS, "a")
        native = ("service", "DEFAULT_GROUP@@orders", "instances", "127.0.0.2:80")
        assert await cli.findings(fake.address, login) == (1, {native})
        paths = [path for path in fake.requests if path.startswith("/v3") == (version > 2)]
        assert all(path.startswith("/") for path in fake.requests), "gRPC could subscribe or listen"
        for path in {*paths} - {"/v1/auth/users/login"}:
            fake.denied = {path}
            assert (await cli.findings(fake.address, login))[0] == 2, path

    async with FakeNacos(version, "secret") as fake:
        assert await cli.findings(fake.address, login) == (0, set())
        assert await cli.findings(f"http://{fake.address}/x", login) == (
            2,
            {("everything", "", "unchecked")},
        )


async def test_every_node_of_a_cluster_must_respond(cli):
    async with FakeNacos() as first, FakeNacos() as second:
        first.other_nodes, second.other_nodes = [second.address], [first.address]
        both = f"{first.address},{second.address}"
        assert await cli.findings(both) == (0, set())
        assert await cli.findings(first.address) == (2, {("nodes", second.address, "unchecked")})

        async with NacosDriver(second.address) as driver:
            second.namespaces.clear()
            await driver.application.subscribe(ORDERS._replace(namespace="undeclared"))
            assert await cli.findings(both) == (
                1,
                {
                    ("clients", "", "connected", "127.0.0.1"),
                    ("service", "DEFAULT_GROUP@@orders", "subscribers", "unknown"),
                },
            )
        second.is_failing = True
        assert (await cli.findings(both))[0] == 2


async def test_the_addresses_must_be_distinct_nodes_of_one_cluster(cli):
    async with FakeNacos() as first, FakeNacos() as second:
        for other in (second, first):
            status, findings = await cli.findings(f"{first.address},{other.address}")
            assert (status, [finding[0] for finding in findings]) == (2, ["nodes"])


async def test_a_registered_service_is_reported_even_if_the_listing_omits_it(cli, fake_nacos, monkeypatch):
    fake_nacos.register(ORDERS, [GrpcInstance(ip="127.0.0.2", port=80)])
    monkeypatch.setitem(ROUTES, "GET /v1/ns/catalog/services", lambda *_: {"count": 0, "serviceList": []})
    native = ("service", "DEFAULT_GROUP@@orders", "instances", "127.0.0.2:80")
    assert await cli.findings(fake_nacos.address) == (1, {native})


async def test_manifests_with_unusual_text_and_a_shared_namespace_can_be_applied(cli, fake_nacos):
    metadata = {"on": "no", "1": "0x1F", "empty": "", "text": "a\n---\n\x1b[31m\u2028订单 ", "<<": "${HOME}"}
    async with NacosDriver(fake_nacos.address) as driver:
        fake_nacos.namespaces = {"007": "yes: #1", "shop": "商店"}
        for name in ("null", "providers:com.example.Orders:1.0:", "Orders", "orders", "订单"):
            service = ServiceKey("007", "true", name)
            await driver.create_service(service, 0.5, metadata=metadata)
            await driver.register_persistent(service, "127.0.0.1", free_port(), metadata=metadata)
    printed = await cli.status(fake_nacos.address, "--namespaces=shop=007", "--manifests")
    assert printed.exit_code == 1
    assert "Nacos is still needed.\n" in printed.stderr
    assert "unsupported" not in printed.stderr
    applied = await cli.run("apply", "-f", "-", input=printed.stdout_bytes)
    assert applied.exit_code == 0, applied.output
    assert await cli.findings(fake_nacos.address, "--namespaces=shop=007") == (0, set())


async def test_users_must_exist_in_rollbook_or_be_ignored(cli, fake_nacos, login):
    fake_nacos.users = ["nacos", "alice", "bridge"]
    assert await cli.findings(fake_nacos.address, login, "--ignore-users=bridge") == (
        1,
        {("user", "alice", "missing")},
    )
    assert await cli.findings(fake_nacos.address, login, "--ignore-users=bridge,alice") == (0, set())
    fake_nacos.max_page_size = 1
    assert await cli.findings(fake_nacos.address, login, "--ignore-users=alice") == (
        1,
        {("user", "bridge", "missing")},
    )
    fake_nacos.max_page_size = 0
    assert await cli.findings(fake_nacos.address, login) == (2, {("users", "", "unchecked")})


async def test_an_unknown_namespace_is_unchecked(cli, fake_nacos):
    found = await cli.findings(fake_nacos.address, "--namespaces=shop=Shop")
    assert found == (2, {("namespace", "Shop", "unchecked")})


async def test_what_cannot_be_checked_is_printed_beside_the_verdict(cli, fake_nacos, login):
    fake_nacos.users = ["nacos", "bridge"]
    flags = fake_nacos.address, login, "--ignore-users=bridge"
    report = json.loads((await cli.status(*flags, "-o", "json")).stdout)
    assert (report["can_switch_off"], report["complete"], report["findings"]) == (True, True, [])
    assert [(note["kind"], note["name"]) for note in report["notes"]] == [("user", "nacos")]
    assert report["not_checked"] == [*NOT_CHECKED, "The users in --ignore-users: bridge."]
    for text in (await cli.status(*flags)).stdout, (await cli.status(*flags, "--manifests")).stderr:
        assert "create it if applications use it" in text
        assert all(item in text.partition("Nacos can be switched off.")[2] for item in report["not_checked"])


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--remote=127.0.0.1:9848", "--remote"),
        ("--namespaces=a=b,c=b", "remote namespace b is listed twice"),
        ("--remote-credentials-file=missing", "NAME:PASSWORD"),
    ],
)
def test_invalid_flags_are_rejected(flag, message):
    address = f"127.0.0.1:{free_port()}"
    result = CliRunner().invoke(main, ["--at", address, "migration", "status", "--remote", address, flag])
    assert result.exit_code == 2
    assert message in result.stderr


async def test_the_command_needs_no_extra(cli, fake_nacos):
    code = (
        "import sys; sys.modules.update(h2=None, google=None); from rollbook_cli.__main__ import main; main()"
    )
    words = ("--at", cli.registry.url, "migration", "status", "--remote", fake_nacos.address)
    status, output, errors = await run_to_completion(sys.executable, "-c", code, *words)
    assert (status, errors) == (0, "")
    assert output.startswith("Nacos can be switched off. Checked namespaces: public.\nNot checked:\n")


@pytest.mark.parametrize("logs_in", [True, False])
async def test_the_port_of_the_nacos_3_console_is_named_as_the_cause(cli, login, logs_in):
    async def respond_like_the_console(request):
        if "/v3/admin/" in request.path:
            return web.Response(
                status=403, text="User not found! Please check user exist or password is right!"
            )
        return web.Response(status=500, text=f"caused: No static resource {request.path[1:]}.;")

    async with RawTestServer(respond_like_the_console, host="127.0.0.1") as console:
        result = await cli.status(f"127.0.0.1:{console.port}", *([login] if logs_in else []))
    assert (result.exit_code, "seems to be the Nacos 3 console" in result.stdout) == (2, True)
    assert "--remote-credentials-file" not in result.stdout


async def test_health_that_is_set_by_hand_must_be_the_same_on_both_sides(cli, fake_nacos):
    def set_health(healthy):
        fake_nacos.register(ORDERS, [GrpcInstance(ip="127.0.0.2", port=80, healthy=healthy)])
        fake_nacos.batches[ORDERS][None][0]["ephemeral"] = False

    unchecked = {"healthChecker": {"type": "NONE"}, "healthyCheckPort": 80, "useInstancePortForCheck": True}
    fake_nacos.clusters[ORDERS, "DEFAULT"] = unchecked
    set_health(False)
    await cli.apply_manifests(fake_nacos.address)
    assert await cli.findings(fake_nacos.address) == (0, set())
    set_health(True)
    result = await cli.status(fake_nacos.address)
    assert (result.exit_code, "differs in alive" in result.stdout) == (1, True)
    assert "make both sides equal" in result.stdout


async def test_manifests_omit_the_services_of_mcp_servers(cli, nacos):
    service = nacos.service("weather", "mcp-endpoints")
    await nacos.create_service(service, 0.5)
    await nacos.register_persistent(service, "127.0.0.1", free_port())
    printed = await cli.status(nacos.address, "--manifests")
    assert "weather" not in printed.stdout
    assert "Rollbook has no MCP server API" in printed.stderr


async def follow_advice(cli, fake, kind):
    """Run the command that a finding suggests."""
    result = await cli.status(fake.address, "-o", "json")
    assert result.exit_code == 1
    (finding,) = (each for each in json.loads(result.stdout)["findings"] if each["kind"] == kind)
    command = finding["detail"].split("`")[1].replace("INSTANCE", finding["addresses"][0])
    applied = await cli.run(*shlex.split(command)[1:])
    assert applied.exit_code == 0, applied.output


@pytest.mark.parametrize(
    ("kind", "edit"),
    [
        ("offline-instance", {"enabled": False}),
        ("instance-weight", {"weight": 0}),
        ("instance-weight", {"weight": 0.1234567}),
    ],
)
@pytest.mark.parametrize("has_moved", [False, True])
async def test_the_suggested_command_preserves_an_edited_instance(
    cli, fake_nacos, monkeypatch, kind, edit, has_moved
):
    address = {"ip": "127.0.0.2", "port": 80}
    fake_nacos.register(ORDERS, [GrpcInstance(**address, cluster_name="a")])
    fake_nacos.edits[ORDERS, *address.values(), "a"] = edit
    if not has_moved:
        await follow_advice(cli, fake_nacos, kind)
        assert kind not in (await cli.status(fake_nacos.address)).stdout

    # Only the bridge's copy remains, and it inherits the edit.
    monkeypatch.setitem(ROUTES, "GET /v2/ns/client/list", lambda *_: {"code": 0, "data": []})
    fake_nacos.register(ORDERS, [GrpcInstance(**address, cluster_name="a", instance_id="1#copy-from:east")])
    assert await cli.findings(fake_nacos.address) == (0, set())  # it could be another registry's instance
    timeouts = {"preserved.heart.beat.timeout": "600000", "preserved.ip.delete.timeout": "600000"}
    form = address | {"serviceName": "orders", "clusterName": "a", "metadata": json.dumps(timeouts)}
    await Nacos(cli.registry).ok("POST", "/ns/instance", form=form)
    if has_moved:
        await follow_advice(cli, fake_nacos, "exported-instance")
    assert await cli.findings(fake_nacos.address) == (0, set())


async def test_a_persistent_instance_that_is_offline_only_in_nacos_is_reported(cli, fake_nacos):
    port = free_port()
    fake_nacos.register(ORDERS, [GrpcInstance(ip="127.0.0.1", port=port, ephemeral=False)])
    await cli.apply_manifests(fake_nacos.address)
    fake_nacos.offline.add(("127.0.0.1", port))
    different = ("persistent-instance", "DEFAULT_GROUP@@orders", "different", f"127.0.0.1:{port}")
    assert await cli.findings(fake_nacos.address) == (1, {different})
    await follow_advice(cli, fake_nacos, "persistent-instance")
    assert await cli.findings(fake_nacos.address) == (0, set())
    fake_nacos.offline.clear()
    assert await cli.findings(fake_nacos.address) == (1, {different})


@pytest.mark.parametrize(
    ("change", "detail"),
    [({"enabled": "false"}, "offline in Rollbook"), ({"weight": 0}, "0.0 in Rollbook and 1.0 in Nacos")],
)
async def test_a_change_that_has_not_reached_the_copy_is_reported(cli, fake_nacos, change, detail):
    address = {"ip": "127.0.0.1", "port": free_port()}
    form = address | change | {"serviceName": "orders", "ephemeral": "false"}
    await Nacos(cli.registry).ok("POST", "/ns/instance", form=form)
    without_copy = await cli.status(fake_nacos.address)
    assert "Edits of instances that Nacos does not list" in without_copy.stdout.partition("Not checked:")[2]

    fake_nacos.register(ORDERS, [GrpcInstance(**address, instance_id="1#copy-from:east")])
    findings = json.loads((await cli.status(fake_nacos.address, "-o", "json")).stdout)["findings"]
    (finding,) = (each for each in findings if each["kind"] == "exported-instance")
    assert detail in finding["detail"]

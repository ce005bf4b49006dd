"""A sidecar relays its application's Nacos connections, and the registry treats them as the pod's."""

import asyncio
import contextlib
import json
import random
import socket
import struct
import time

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from structlog.testing import capture_logs
from tests.support.nacos.grpc_client import connected, encode_nacos_message
from tests.support.nacos.relay_scene import (
    POD_IP,
    POD_NAME,
    UID,
    Scene,
    connect_from,
    register,
)
from tests.support.network.ports import free_port
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook.model.configs import ConfigKey
from rollbook.protocol import GonePod, PodHealth
from rollbook_common.api.nacos_clients import ConnectionProblem
from rollbook_common.kubernetes.pod_report_format import (
    RELAY_DOWN,
    ReportedState,
    make_servers_report,
)
from rollbook_common.net import nacos_relay
from rollbook_registry.auth import revocation
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow

ROOT = make_user_identity("root", admin=True)


@pytest.fixture
async def scene(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Scene(launcher, stack, tmp_path)


async def ask_about_config(client, kind, data_id="app.yaml", group="DEFAULT_GROUP", tenant="shop", **fields):
    return (await client.ask(kind, dataId=data_id, group=group, tenant=tenant, **fields))[1]


async def test_grpc_client_registers_only_its_own_address_in_its_own_namespace(scene):
    await scene.start(variables={"IP": "127.0.0.7"})
    client = await scene.connect()
    for kind in ("InstanceRequest", "BatchInstanceRequest"):
        assert await register(client, kind=kind, ip="127.0.0.8") == 403
        assert await register(client, kind=kind, ip="127.0.0.7", namespace="bank") == 403
        assert await register(client, kind=kind, ip="127.0.0.7") == 0
    assert await register(client, kind="PersistentInstanceRequest", ip="127.0.0.7") == 403
    assert scene.instances() == [("127.0.0.7", True)]


async def test_sidecar_cannot_claim_the_address_of_another_pod(scene, monkeypatch):
    connect_from(POD_IP, monkeypatch)
    await scene.start(variables={"IP": "127.0.0.8"}, is_reported=False)
    await scene.report_pod("127.0.0.8", uid="other")
    client = await scene.connect()
    assert await register(client, ip="127.0.0.8") == 403
    # Without a report from the operator, the source of the connection is the pod's address.
    assert await register(client) == 0


async def test_http_client_changes_only_the_instances_at_its_own_address(scene):
    async def call(method, path="/nacos/v1/ns/instance", **parameters):
        own = {"serviceName": "orders", "namespaceId": "shop", "ip": POD_IP, "port": "8080"}
        return (await scene.http(method, path, **own | parameters))[0]

    await scene.start()
    beat = "/nacos/v1/ns/instance/beat"
    for method in ("POST", "PUT", "PATCH", "DELETE"):
        assert await call(method, ip="127.0.0.8") == 403
        assert await call(method, namespaceId="bank") == 403
        assert await call(method, ephemeral="false") == 403
    assert await call("PUT", beat, beat=json.dumps({"ip": "127.0.0.8", "port": 8080})) == 403
    assert (
        await call("PUT", "/nacos/v1/ns/instance/metadata/batch", metadata="a=b", namespaceId="bank") == 403
    )
    assert await call("POST", "/nacos/v1/ns/service") == 403
    assert scene.instances() == []
    assert await call("POST") == 200
    assert await call("PUT", beat, beat=json.dumps({"ip": POD_IP, "port": 8080})) == 200
    assert await call("PUT", weight="2") == 200
    assert scene.instances() == [(POD_IP, True)]
    assert await call("DELETE") == 200
    assert scene.instances() == []
    # The relay does not expose the console or the native API.
    assert [(await scene.http("GET", path))[0] for path in ("/console", "/metrics")] == [404, 404]
    assert [(await scene.http("GET", path))[0] for path in ("/nacos", "/nacos/", "/nacos/index.html")] == [
        200
    ] * 3


async def test_pod_reads_its_namespace_and_what_roles_grant_and_is_named_in_the_audit_trail(scene):
    await scene.start()
    large = "x" * 900_000
    await scene.publish("shop", large, "large.txt")
    await scene.publish("bank", "secret: 1")
    client = await scene.connect()
    assert (await ask_about_config(client, "ConfigQueryRequest", "large.txt"))["content"] == large
    path, query = "/nacos/v1/cs/configs", {"group": "DEFAULT_GROUP", "dataId": "large.txt"}
    assert await scene.http("GET", path, tenant="shop", **query) == (200, large)
    assert (await ask_about_config(client, "ConfigQueryRequest", tenant="bank"))["errorCode"] == 403
    assert (await scene.http("POST", path, tenant="bank", content=large, **query))[0] == 403

    role = RoleRecord(service_accounts=("shop/default",), grants=(Grant(access="write", namespace="bank"),))
    await scene.registry.server.roles.update_role("bank", lambda _: role, by=ROOT)
    with capture_logs() as logs:
        assert await scene.http("POST", path, tenant="bank", content=large, **query) == (200, "true")
        await ask_about_config(client, "ConfigPublishRequest", tenant="bank", content=f"a: {large}")
    assert [event["identity"] for event in logs if event["event"] == "audit"] == [POD_NAME] * 2
    assert (await ask_about_config(client, "ConfigQueryRequest", tenant="bank"))["content"] == f"a: {large}"


async def test_credentials_are_accepted_but_neither_add_permissions_nor_appear_in_a_log(scene):
    password_file = scene.directory / "password"
    password_file.write_text("real-password")
    await scene.start(as_process=True, nacos_admin_password_file=password_file)
    await scene.publish("bank", "secret: 1")
    token = (await scene.registry.server.logins.log_in("nacos", "real-password", peer="")).access_token
    query = {"group": "DEFAULT_GROUP", "dataId": "app.yaml", "tenant": "bank"}
    with capture_logs() as logs:
        for path in ("/nacos/v1/auth/users/login", "/nacos/v1/auth/login", "/nacos/v3/auth/user/login"):
            for login in ({"username": "old-user", "password": "old-password"}, {"username": "nacos"}):
                login = {"password": "real-password"} | login  # noqa: PLW2901
                status, text = await scene.http("POST", path, **login)
                assert (status, json.loads(text)["accessToken"]) == (200, "AUTH_DISABLED")
                assert (await scene.http("GET", "/nacos/v1/cs/configs", **query | login))[0] == 403
        assert (await scene.http("GET", "/nacos/v1/cs/configs", accessToken=token, **query))[0] == 403
    await scene.sidecar.end()
    assert not any(text in repr((logs, scene.sidecar.log)) for text in ("old-user", "-password"))


@pytest.mark.parametrize("is_dubbo", [True, False])
async def test_only_dubbo_publishes_metadata_and_nothing_else(scene, is_dubbo):
    async def can_publish(data_id, group, tenant="shop"):
        body = await ask_about_config(client, "ConfigPublishRequest", data_id, group, tenant, content="a")
        return body["errorCode"] == 0

    await scene.start(variables={"NACOS_DUBBO": str(is_dubbo).lower()})
    client = await scene.connect()
    for data_id, group in (
        ("shop.Greeter", "mapping"),
        ("shop.Greeter:::provider:greeter", "dubbo"),
        ("shop.Greeter:1.0:blue:consumer:web", "dubbo"),
        ("greeter", "0123456789abcdef" * 2),
        (f"greeter:{'0123456789abcdef' * 2}", "DEFAULT_GROUP"),
        # dubbo-go 3.3.1 uses a decimal revision, and can omit the application from a definition.
        ("greeter", "5417296301"),
        ("greeter:5417296301", "DEFAULT_GROUP"),
        ("shop.Greeter:::provider", "dubbo"),
    ):
        assert await can_publish(data_id, group) is is_dubbo
        assert not await can_publish(data_id, group, "bank")
    for data_id in ("dubbo.properties", "shop.Greeter:provider:a.configurators", "greeter.tag-router"):
        assert not await can_publish(data_id, "dubbo")
    for data_id, group in (("app.yaml", "DEFAULT_GROUP"), ("app.yaml", "20270104"), ("app", "2027")):
        assert not await can_publish(data_id, group)


async def test_dubbo_changes_only_its_own_records_and_existing_metadata(scene):
    await scene.start(variables={"NACOS_DUBBO": "true"}, bridge_account="rollbook/bridge")
    client, server = await scene.connect(), scene.registry.server
    grant = Grant(access="write", namespace="shop", group="100002")
    role = RoleRecord(service_accounts=("shop/publisher",), grants=(grant,))
    await server.roles.update_role("publisher", lambda _: role, by=ROOT)
    for creator, group, data_id, content, is_writable in (
        ("administrator:root", "100001", "pricing.lua", "return 1", False),
        ("ann", "mapping", "routes", "orders", False),
        ("ann", "a" * 32, "settings", "{}", False),
        ("ann", "DEFAULT_GROUP", "prices:202701", "1", False),
        ("ann", "dubbo", "shop.Notes:::provider", "text", False),
        ("shop/publisher (publisher-0)", "100002", "pricing.lua", "return 1", False),
        ("rollbook/bridge", "100003", "pricing.lua", "return 1", False),
        ("rollbook/bridge", "100003", "greeter", "a", True),
        ("shop/greeter (greeter-0)", "100004", "pricing.lua", "return 1", True),
        # Metadata that was imported, or published by a provider outside Kubernetes.
        ("administrator:root", "mapping", "shop.Greeter", "greeter,web", True),
        ("ann", "b" * 32, "greeter", '{"app":"greeter","services":{}}', True),
        ("", "dubbo", "shop.Greeter:::provider:greeter", '{"parameters":{}}', True),
    ):
        key = ConfigKey("shop", group, data_id)
        await server.configs.writer.publish(key, content.encode(), author=Author(creator))
        for kind, more in (("Publish", {"additionMap": {"tag": "a"}}), ("Publish", {}), ("Remove", {})):
            body = await ask_about_config(
                client, f"Config{kind}Request", data_id, group, content=f"{content} ", **more
            )
            assert body["errorCode"] == (0 if is_writable else 403), (key, kind)


async def test_the_pods_role_withdraws_access_to_dubbo_metadata(scene):
    await scene.start(variables={"NACOS_DUBBO": "true"})
    client = await scene.connect()
    await ask_about_config(client, "ConfigPublishRequest", "shop.Greeter", "mapping", content="a")
    role = RoleRecord(grants=(Grant(access="read", namespace=".", group="DEFAULT_GROUP"),))
    await scene.registry.server.roles.update_role("pods", lambda _: role, by=ROOT)
    for kind in ("ConfigQueryRequest", "ConfigPublishRequest", "ConfigRemoveRequest"):
        body = await ask_about_config(client, kind, "shop.Greeter", "mapping", content="b")
        assert body["errorCode"] == 403, kind


@pytest.mark.parametrize(
    ("limit", "names"),
    [({"max_configs": 10}, range(12)), ({"max_config_bytes": 4 * 2**20}, [0] * 50)],
    ids=["configurations", "history"],
)
async def test_dubbo_metadata_cannot_fill_the_quota(scene, limit, names):
    await scene.start(variables={"NACOS_DUBBO": "true"}, **limit)
    client, rng = await scene.connect(), random.Random(1)
    for name in names:
        content = rng.randbytes(100_000).hex()
        body = await ask_about_config(client, "ConfigPublishRequest", f"a{name}", "mapping", content=content)
    assert "half of" in body["message"]
    if "max_configs" in limit:
        for kind, name in (("Publish", "a1"), ("Remove", "a1"), ("Publish", "new")):
            body = await ask_about_config(client, f"Config{kind}Request", name, "mapping", content="b")
            assert body["errorCode"] == 0, (kind, name)
    await scene.publish("shop", "a" * 900_000)
    assert (await ask_about_config(client, "ConfigQueryRequest", "a0", "mapping"))["errorCode"] == 0


async def test_relay_works_through_the_http_port(scene):
    await scene.start()
    await scene.sidecar.end()
    await scene.start_sidecar(REGISTRY=scene.registry.url.replace("https", "rollbooks"))
    assert await register(await scene.connect()) == 0
    assert (await scene.http("GET", "/nacos/v1/ns/instance/list", serviceName="orders"))[0] == 200


async def test_instances_outlive_the_sidecar(scene):
    await scene.start(as_process=True, heartbeat_interval=0.2, unhealthy_after=1, remove_after=2)
    for stop in ("kill", "terminate"):
        client = await scene.connect()
        await register(client)
        getattr(scene.sidecar.process, stop)()
        await client.over()
        await asyncio.sleep(2.5)  # longer than the instance would last without heartbeats
        assert scene.instances() == [(POD_IP, True)]
        if stop == "kill":
            await scene.start_sidecar(as_process=True)


async def test_instances_that_outlived_a_sidecar_are_removed_when_the_application_disconnects(scene):
    await scene.start(unhealthy_after=NEVER / 2, remove_after=NEVER)
    await register(await scene.connect())
    await scene.sidecar.end()
    await scene.start_sidecar()
    client = await scene.connect()
    await register(client)
    assert scene.instances() == [(POD_IP, True)]
    await client.close()
    await until(lambda: not scene.instances())


async def test_instances_stay_while_the_operator_reports_a_ready_pod_without_its_sidecar(scene):
    await scene.start(
        as_process=True, heartbeat_interval=1, unhealthy_after=3, remove_after=4, nacos_reconnection=0
    )
    scene.operator.session.heartbeat_interval = 1
    await register(await scene.connect())
    instance = {"serviceName": "orders", "namespaceId": "shop", "ip": POD_IP, "port": "8081"}
    await scene.http("POST", "/nacos/v1/ns/instance", **instance)
    scene.sidecar.process.kill()
    await scene.report_pod(relay=RELAY_DOWN)
    await asyncio.sleep(5)  # longer than the instances would last without heartbeats
    assert scene.instances() == [(POD_IP, True)] * 2
    await scene.report_pod()
    await until(lambda: not scene.instances())


@pytest.mark.parametrize("state", [ReportedState.UNREADY, ReportedState.DRAINING])
async def test_the_operator_withdraws_a_pod_whose_sidecar_is_down(scene, state):
    await scene.start(as_process=True, unhealthy_after=600, remove_after=1200)
    await scene.report_pod()
    await register(await scene.connect())
    scene.sidecar.process.kill()
    await scene.report_pod(relay=RELAY_DOWN, state=state)
    await until(lambda: scene.instances() == [(POD_IP, False)])


async def test_instances_expire_if_both_the_sidecar_and_the_operator_are_down(scene):
    await scene.start(
        as_process=True, heartbeat_interval=1, unhealthy_after=3, remove_after=4, nacos_reconnection=0
    )
    await register(await scene.connect())
    scene.sidecar.process.kill()
    await scene.report_pod(relay=RELAY_DOWN)
    await scene.operator.aclose(release=False)
    await until(lambda: not scene.instances())


async def test_application_deregisters_what_it_registered_before_the_sidecar_restarted(scene):
    await scene.start()
    await register(await scene.connect())
    await scene.sidecar.end()
    await scene.start_sidecar()
    client, instance = await scene.connect(), {"ip": POD_IP, "port": 8080}
    assert scene.instances() == [(POD_IP, True)]
    await client.about("InstanceRequest", namespace="shop", type="deregisterInstance", instance=instance)
    assert scene.instances() == []


async def test_instances_of_a_killed_application_are_removed(scene):
    await scene.start(unhealthy_after=NEVER / 2, remove_after=NEVER)
    # A proxy between the client and the relay resets the connection, as the kernel does after a kill.
    writers = []

    async def forward(reader, writer):
        relay_reader, relay_writer = await asyncio.open_connection("127.0.0.1", scene.port + 1000)
        writers.append(relay_writer)

        async def copy(source, sink):
            while data := await source.read(65536):
                sink.write(data)

        with contextlib.closing(writer), contextlib.suppress(OSError):
            await asyncio.gather(copy(reader, relay_writer), copy(relay_reader, writer))

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    scene.stack.callback(server.close)
    async with connected(server.sockets[0].getsockname()[1]) as client:
        assert await register(client) == 0
        (writer,) = writers
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
        writer.transport.abort()
        await until(lambda: not scene.instances())


async def test_access_survives_a_renewed_token_and_ends_with_the_pod(scene, monkeypatch):
    monkeypatch.setattr(revocation, "EXPIRY_GRACE", 0.0)
    await scene.start()
    scene.token_file.write_text(scene.key.token(uid=UID, expires=9))
    expires = time.time() + 9
    client = await scene.connect()
    await register(client)
    scene.token_file.write_text(scene.key.token(uid=UID))
    while time.time() < expires + 1:
        assert (await client.ask("HealthCheckRequest"))[0] == "HealthCheckResponse"
        await asyncio.sleep(0.5)
    scene.operator.close_pods(UID)
    await until(lambda: scene.registry.catalog.pods.pod_state(UID))
    assert await register(client) == 0, "a terminating application still needs the registry"
    scene.operator.fence_pods(GonePod(uid=UID))
    await client.over()
    assert scene.instances() == []
    status, text = await scene.http("GET", "/nacos/v1/ns/service/list")
    assert (status, "no longer exists" in text) == (503, True)


async def test_token_of_another_pod_does_not_renew_a_connection(scene, monkeypatch):
    monkeypatch.setattr(revocation, "EXPIRY_GRACE", 0.0)
    # The test sends no request, so the registry would otherwise close the connection for that reason.
    await scene.start(request_timeout=NEVER)
    url = scene.registry.address.replace("rollbooks", "wss") + nacos_relay.RELAY_PATH
    options = {"protocols": [nacos_relay.GRPC_SUBPROTOCOL], "ssl": scene.registry.tls}
    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
        await scene.launcher.http.ws_connect(url, headers={"Rollbook-Client": f"pod={UID}"}, **options)
    headers = {"Authorization": f"Bearer {scene.key.token(uid=UID, expires=2)}"}
    async with (
        scene.launcher.http.ws_connect(url, headers=headers, **options) as relay,
        asyncio.timeout(TIMEOUT),
    ):
        await relay.send_str(f"Bearer {scene.key.token(uid='other')}")
        assert {message.type async for message in relay} <= {aiohttp.WSMsgType.BINARY}


async def test_relay_adds_no_permissions_if_the_registry_cannot_identify_pods(scene):
    await scene.start(auth="none", kubernetes_namespaces=(), service_roles=False)
    assert await register(await scene.connect()) == 403
    assert (await scene.http("GET", "/nacos/v1/ns/service/list", pageNo="1", pageSize="1"))[0] == 403


async def test_rollouts_see_the_pod_and_gray_releases_select_it_by_id_or_address(scene):
    await scene.start(variables={"IP": "127.0.0.7"})
    await scene.report_pod("127.0.0.7")
    scene.operator.report_pod_health({UID: PodHealth(uid=UID, ready=True)})
    await scene.publish("shop", "a: 1")
    client = await scene.connect()
    context = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": "shop", "md5": ""}
    await client.send(encode_nacos_message("ConfigBatchListenRequest", configListenContexts=[context]))
    (listed,) = (await scene.as_operator("GET", "/configs/app.yaml/clients?namespace=shop"))["clients"]
    assert [listed[field] for field in ("name", "ip", "evidence")] == [POD_NAME, "127.0.0.7", "health"]
    assert listed["id"].endswith(UID)
    for n, target in enumerate((f"clients={listed['id']}", "ips=127.0.0.7")):
        await scene.as_operator(
            "PUT", f"/configs/app.yaml/gray/beta?namespace=shop&{target}", b"a: %d" % (n + 2)
        )
        assert (await ask_about_config(client, "ConfigQueryRequest"))["content"] == f"a: {n + 2}"
        query = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": "shop"}
        assert await scene.http("GET", "/nacos/v1/cs/configs", **query) == (200, f"a: {n + 2}")


async def test_registry_reports_a_pod_that_has_not_connected_or_was_denied(scene):
    await scene.start()
    await scene.report_pod("127.0.0.9", uid="young")
    await scene.report_pod(age=61)
    assert await scene.problems() == [], "the pod may have connected before the registry started"
    scene.registry.server.nacos_context.relayed_pods.recorded_since -= 120
    assert await scene.problems() == [{"uid": UID, "pod": "shop/orders-1", "denial": "", "remedy": ""}]
    client = await scene.connect()
    assert await scene.problems() == []
    await ask_about_config(client, "ConfigQueryRequest", tenant="bank")
    assert "is not allowed to read bank/" in (await scene.problems())[0]["denial"]
    await scene.http("POST", "/nacos/v1/ns/instance", serviceName="orders", ip=POD_IP, port="80")
    assert "public" in (await scene.problems())[0]["denial"]
    _, report, _ = await scene.registry.request("GET", "/client-problems", token=scene.key.token(uid="x"))
    assert report["connection_problems"] == []


async def test_the_wait_for_a_connection_begins_when_the_application_starts(scene):
    await scene.start()
    scene.registry.server.nacos_context.relayed_pods.recorded_since -= 1200
    await scene.report_pod("127.0.0.8", uid="initializing", age=600, started="")
    await scene.report_pod("127.0.0.9", uid="just-started", age=600, started=str(int(time.time())))
    await scene.report_pod(age=600, started=str(int(time.time() - 61)))
    assert [problem["uid"] for problem in await scene.problems()] == [UID]


async def test_a_denial_names_what_would_grant_access(scene):
    async def remedy():
        return (await scene.problems())[0]["remedy"]

    await scene.start(kubernetes_namespaces=())
    await scene.report_pod()
    client = await scene.connect()
    await ask_about_config(client, "ConfigQueryRequest", tenant="bank")
    assert (await remedy()).endswith("--service-account shop/default --read 'bank/*/*'")
    await scene.http("POST", "/nacos/v1/cs/configs", tenant="bank", group="G", dataId="a", content="a")
    assert "--read 'bank/*/*'\nTo grant access" in await remedy()
    assert (await remedy()).endswith("--write 'bank/G/*'")
    denial = (await scene.problems())[0]["denial"]
    assert all(text in denial for text in ("read bank/", "write bank/G/a"))
    await ask_about_config(client, "ConfigPublishRequest", "greeter", "0a" * 16, content="a")
    assert (await remedy()).endswith("--write 'shop/*/greeter'")


@pytest.mark.parametrize("is_dubbo", [True, False])
async def test_a_denial_suggests_only_a_namespace_rule_if_no_role_is_needed(scene, is_dubbo):
    await scene.start(variables={"NACOS_DUBBO": str(is_dubbo).lower()})
    client = await scene.connect()
    await ask_about_config(client, "ConfigQueryRequest", "dubbo.properties", "dubbo", "")
    (first,) = await scene.problems()
    assert 'append "shop=public/*" to the chart value kubernetesNamespaces' in first["remedy"]
    if is_dubbo:
        await ask_about_config(client, "ConfigPublishRequest", "shop.Greeter", "mapping", "", content="a")
    await register(client, namespace="public")
    (last,) = await scene.problems()
    assert (last["remedy"], "role" in last["remedy"]) == (first["remedy"], False)


async def test_a_missing_rule_is_named_before_a_role_that_is_also_needed(scene):
    await scene.start()
    client = await scene.connect()
    await ask_about_config(client, "ConfigPublishRequest", tenant="bank", content="a: 1")
    await register(client, namespace="bank")
    rule, role = (await scene.problems())[0]["remedy"].splitlines()
    assert '"shop=bank/*"' in rule
    assert role.endswith("--write 'bank/DEFAULT_GROUP/*'")


async def test_without_rules_the_first_role_for_dubbo_also_covers_its_metadata(scene):
    await scene.start(variables={"NACOS_DUBBO": "true"}, kubernetes_namespaces=())
    await ask_about_config(await scene.connect(), "ConfigQueryRequest", "dubbo.properties", "dubbo", "dev")
    remedy = (await scene.problems())[0]["remedy"]
    assert remedy.endswith("--read 'dev/*/*' --write 'dev/dubbo/*' --write 'dev/mapping/*'")


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"ip": "orders-1.orders"}, "spring.cloud.nacos.discovery.ip"),
        ({"kind": "PersistentInstanceRequest"}, "correct the application's settings"),
    ],
)
async def test_no_role_is_suggested_for_a_registration_that_no_role_allows(scene, fields, advice):
    await scene.start()
    assert await register(await scene.connect(), **fields) == 403
    (problem,) = msgspec.convert(await scene.problems(), list[ConnectionProblem])
    assert (advice in problem.advice, "role" in problem.advice) == (True, False)


async def test_disabled_configurations_are_explained_with_the_chart_value(scene):
    await scene.start(configs=False)
    await scene.report_pod()
    await ask_about_config(await scene.connect(), "ConfigQueryRequest")
    assert "chart value configs.enabled" in (await scene.problems())[0]["remedy"]


async def test_the_relay_serves_the_other_ports_of_the_replaced_servers(scene):
    port = free_port(1000)
    await scene.start(variables={"ALIASED_PORTS": str(port)})
    async with connected(port + 1000) as client:
        assert await register(client) == 0


async def test_other_servers_are_reported_until_the_sidecar_withdraws_them(scene):
    async def others(token=scene.operator_token):
        return (await scene.registry.request("GET", "/client-problems", token=token))[1]["other_servers"]

    await scene.start()
    await scene.report_pod()
    await register(await scene.connect())
    sidecar = await scene.registry.client(token=scene.token_file.read_text)
    report = make_servers_report(UID, POD_IP, "10.0.0.1:9848\x1b")
    sidecar.put(report)
    await until(lambda: scene.registry.catalog.groups.nacos_pods.find_pod(UID).other_servers)
    assert await others() == [{"uid": UID, "pod": "shop/orders-1", "servers": "10.0.0.1:9848"}]
    assert await others(scene.key.token(uid="x")) == []
    assert scene.instances() == [(POD_IP, True)]
    sidecar.remove(report.ref)
    await until(lambda: not scene.registry.catalog.groups.nacos_pods.find_pod(UID).other_servers)


async def test_disabled_api_is_named_in_the_error(scene):
    await scene.start(nacos_http=False)
    status, text = await scene.http("GET", "/nacos/v1/ns/service/list")
    assert (status, "--nacos-http" in text) == (503, True)


async def test_relay_makes_one_attempt_for_each_attempt_of_the_application(scene, launcher):
    async def turn_away(reader, writer):
        attempts.append(await reader.readline())
        writer.close()

    attempts = []
    async with await asyncio.start_server(turn_away, "127.0.0.1", 0) as overloaded:
        address = f"127.0.0.1:{overloaded.sockets[0].getsockname()[1]}"
        sidecar = await launcher.sidecar_at(address, NACOS_PORT=str(scene.port))
        await sidecar.wait_for_log_event("serving")
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", scene.port + 1000)
            assert await reader.read() == b""
            writer.close()
        await sidecar.end()
    assert sum(line.startswith(b"GET /relay ") for line in attempts) == 3


async def test_a_server_without_a_relay_and_a_client_with_tls_are_explained(scene, launcher):
    async with TestServer(web.Application()) as server:
        sidecar = await launcher.sidecar_at(f"127.0.0.1:{server.port}", NACOS_PORT=str(scene.port))
        await sidecar.wait_for_log_event("serving")
        status, text = await scene.http("GET", "/nacos/v1/ns/service/list")
        assert (status, "404" in text) == (503, True)
        assert "404" in (await sidecar.wait_for_log_event("nacos_relay_failed"))["reason"]
        await sidecar.end()
    await scene.start(as_process=True)
    with pytest.raises(OSError):  # the type depends on how far the handshake gets
        await asyncio.open_connection("127.0.0.1", scene.port, ssl=True)
    assert (
        "remove its TLS options" in (await scene.sidecar.wait_for_log_event("nacos_relay_failed"))["reason"]
    )


async def test_a_rollout_sees_a_new_pod_that_reads_the_content_and_crashes_before_it_watches(scene):
    async def read():
        return await scene.http(
            "GET", "/nacos/v1/cs/configs", tenant="shop", group="DEFAULT_GROUP", dataId="app.yaml"
        )

    async def list_clients(**health):
        pods = {UID: PodHealth(uid=UID, **health)}
        scene.operator.report_pod_health(pods)
        await until(lambda: scene.registry.server.usage.pod_health.describe_pods([UID]).pods == pods)
        found = await scene.as_operator("GET", "/configs/app.yaml/clients?namespace=shop")
        return [(c["protocol"], c["gray"], c["is_new"], c["health"]) for c in found["clients"]]

    await scene.start()
    await scene.report_pod()
    await scene.publish("shop", "old")
    await scene.as_operator("PUT", "/configs/app.yaml/gray/beta?namespace=shop&clients=pod:new", b"new")
    assert await read() == (200, "old")
    assert await list_clients(ready=True) == []
    assert await list_clients(restarts=1) == [("read", "formal", False, "unhealthy")]

    await scene.sidecar.end()
    await scene.start_sidecar()
    assert await read() == (200, "new")
    assert await list_clients() == [("read", "beta", True, "unhealthy")]


async def test_a_long_poll_replaces_the_previous_one_even_on_a_new_connection(scene):
    await scene.start()
    for _ in range(3):
        form = {"Listening-Configs": "app.yaml\x02DEFAULT_GROUP\x02\x02shop\x01"}
        headers = {"Long-Pulling-Timeout": "30000", "Connection": "close"}
        poll = asyncio.create_task(
            scene.http("POST", "/nacos/v1/cs/configs/listener", headers=headers, **form)
        )
        await until(lambda: scene.registry.server.configs.subscriptions.count)
        await scene.publish("shop", "a: 1")
        await poll
        await scene.as_operator("DELETE", "/configs/app.yaml?namespace=shop")
    assert (await scene.as_operator("GET", "/configs/app.yaml/clients?namespace=shop"))["total"] == 1


@pytest.mark.parametrize("uses_grpc", [True, False])
async def test_a_relayed_response_counts_as_unsent_until_the_sidecar_has_read_it(scene, uses_grpc):
    await scene.start()
    content, unsent = "a" * 1_000_000, scene.registry.server.connection_monitor.unsent
    await scene.publish("shop", content)
    key, counted = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": "shop"}, []
    client = await scene.connect()
    monitor = scene.registry.server.connection_monitor
    note_blocked = monitor.limiter.note_writing_blocked

    def record_blocked(connection, now):
        counted.append(unsent.total_bytes)
        note_blocked(connection, now)

    monitor.limiter.note_writing_blocked = record_blocked
    hold = unsent.hold

    def hold_behind_small_buffer(connection, *arguments):
        outer = connection.transport._socket._transport
        outer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32768)
        hold(connection, *arguments)

    unsent.hold = hold_behind_small_buffer
    if uses_grpc:
        assert (await client.ask("ConfigQueryRequest", **key))[1]["content"] == content
    else:
        assert await scene.http("GET", "/nacos/v1/cs/configs", **key) == (200, content)
    assert counted
    assert len(content) <= min(counted) <= max(counted) < 1.1 * len(content)
    await until(lambda: not unsent.total_bytes)

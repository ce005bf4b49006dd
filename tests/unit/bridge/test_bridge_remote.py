"""The bridge's client for the remote side, against a real Rollbook registry and against Nacos."""

import asyncio
import contextlib
import math
import time
from types import SimpleNamespace

import pytest
from tests.support.kubernetes.rollbook_processes import until as poll
from tests.support.nacos.fake_routes import ROUTES
from tests.support.nacos.fake_server import FakeNacos
from tests.support.network.ports import free_port
from tests.support.registry.fixtures import start, tls  # noqa: F401
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.services.session_limits import SessionLimits, is_rejection
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos_client import grpc_channel as channel
from rollbook_common.nacos_client import grpc_requests as connection
from rollbook_common.nacos_client import http_and_login as http_api
from rollbook_common.nacos_client.instance_catalog import list_all_instances
from rollbook_common.nacos_client.listings import RemoteServer
from rollbook_registry.api.nacos.grpc import request_dispatch
from rollbook_registry.api.nacos.grpc.errors import make_error_response

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
STOCK = ServiceKey("public", "SHOP", "stock")
CONFIG = ConfigKey("public", "SHOP", "orders.yaml")
LOGIN = "/v1/auth/users/login"


def instances(*ports, **fields):
    return [GrpcInstance(ip="127.0.0.9", port=port, **fields) for port in ports]


def ports_of(found):
    return sorted(instance.port for instance in found)


async def failure_of(call):
    with pytest.raises(Problem) as caught:
        await call
    return caught.value


@pytest.fixture
async def stack():
    async with contextlib.AsyncExitStack() as stack:
        yield stack


@pytest.fixture
def open_remote(stack, tmp_path):
    async def open_remote(*addresses, credentials="", **settings):
        if credentials:
            settings["remote_credentials_file"] = tmp_path / "credentials"
            settings["remote_credentials_file"].write_text(credentials)
        settings = BridgeSettings(registry=("127.0.0.1",), remote=addresses, name="east", **settings)
        return await stack.enter_async_context(RemoteServer(settings))

    return open_remote


@pytest.fixture
def open_rollbook(start, open_remote):  # noqa: F811
    async def open_rollbook(registry=None, **settings):
        registry = registry or await start(nacos_grpc=True, grpc_port=free_port())
        return await open_remote(registry.url, remote_grpc_port=registry.server.grpc_port, **settings)

    return open_rollbook


@pytest.fixture
async def remote(fake_nacos, open_remote):
    return await open_remote(fake_nacos.address)


# --- against Rollbook --------------------------------------------------------------------------------------


async def test_batches_replace_instances_and_reach_subscribers(open_rollbook, monkeypatch):
    # After a stall, the registry would keep the instances of a closed connection until they expire.
    monkeypatch.setattr("rollbook_registry.api.nacos.grpc.silent_clients.STALL_THRESHOLD", math.inf)
    remote, pushes = await open_rollbook(), []
    writer, reader = await remote.connect("naming"), await remote.connect("naming", on_service=pushes.append)
    await writer.set_instances(STOCK, instances(1, 2))
    assert ports_of((await reader.subscribe(STOCK)).instances) == [1, 2]
    assert await remote.list_services("public") == [STOCK]
    await writer.set_instances(STOCK, instances(3, weight=2.5, healthy=False, metadata={"zone": "é"}))
    await until(lambda: pushes and ports_of(pushes[-1].instances) == [3])
    (found,) = pushes[-1].instances
    assert (found.weight, found.healthy, found.metadata) == (2.5, False, {"zone": "é"})
    await writer.aclose()
    await until(lambda: not pushes[-1].instances)


async def test_bridge_distinguishes_per_connection_limits_from_quotas(
    start,  # noqa: F811
    open_rollbook,
    monkeypatch,
):
    monkeypatch.setattr(request_dispatch, "make_error_response", make_reworded_response)
    monkeypatch.setattr(connection, "RATE_LIMIT_DELAYS", (3600,))  # a fixed limit must not be retried
    registry = await start(nacos_grpc=True, grpc_port=free_port(), max_entries=3, max_instances=2)
    link, limits = await (await open_rollbook(registry)).connect("naming"), SessionLimits()
    async with asyncio.timeout(TIMEOUT):
        per_connection = await failure_of(link.set_instances(ORDERS, instances(1, 2, 3, 4)))
        quota = await failure_of(link.set_instances(ORDERS, instances(1, 2, 3)))
    assert (limits.learn_from(per_connection), is_rejection(per_connection)) == (True, False)
    assert (limits.learn_from(quota), is_rejection(quota)) == (False, True)
    assert limits.entries == 3


def make_reworded_response(problem, *arguments):
    return make_error_response(problem.replace(detail="no"), *arguments)


async def test_a_push_is_attributed_to_the_right_namespace(open_rollbook):
    remote, lists, other = await open_rollbook(), {}, ORDERS._replace(namespace="staging")
    link = await remote.connect("naming", on_service=lambda s: lists.update({s.key: ports_of(s.instances)}))
    await asyncio.gather(link.subscribe(ORDERS), link.subscribe(other))
    await link.set_instances(ORDERS, instances(1))
    await link.set_instances(other, instances(2))
    await until(lambda: lists == {ORDERS: [1], other: [2]})


async def test_requests_beyond_the_stream_and_flow_control_limits_succeed(open_rollbook):
    remote = await open_rollbook()
    link = await remote.connect("naming")
    keys = [ORDERS._replace(name=f"service-{n}") for n in range(1100)]
    large = instances(*range(1, 400), metadata={"padding": "x" * 4000})
    await asyncio.gather(
        link.set_instances(STOCK, large), *(link.set_instances(k, instances(1)) for k in keys)
    )
    assert len((await link.subscribe(STOCK)).instances) == len(large)
    assert set(await remote.list_services("public")) == {STOCK, *keys}


async def test_configurations_are_written_listed_and_watched(open_rollbook):
    remote, changes = await open_rollbook(), []
    link = await remote.connect("config", on_config=changes.append)
    assert await link.read_config(CONFIG) is None
    assert await link.listen_configs({CONFIG: ""}) == []
    await link.publish_config(CONFIG, "a: é\r\n".encode(), type="yaml", details={"config_tags": "copy"})
    await until(lambda: set(changes) == {CONFIG})  # the push is repeated until the client listens again
    found = await link.read_config(CONFIG)
    assert (found.content, found.type) == ("a: é\r\n".encode(), "yaml")
    assert "é" not in repr(found)
    assert await link.listen_configs({CONFIG: "0"}) == [CONFIG]
    assert (await remote.read_config_details(CONFIG))["config_tags"] == "copy"
    assert list(await remote.list_configs("public")) == [CONFIG]
    assert list(await remote.list_configs("public", group="SHOP")) == [CONFIG]
    assert not await remote.list_configs("public", group="mapping")
    assert (await failure_of(link.publish_config(CONFIG, b"b: 1", cas_md5="0"))).code == "precondition_failed"
    await link.delete_config(CONFIG)
    assert not await remote.list_configs("public")


async def test_logging_in_to_rollbook(start, open_rollbook):  # noqa: F811
    registry = await start_with_users(lambda **given: start(nacos_grpc=True, grpc_port=free_port(), **given))
    denial = await failure_of((await open_rollbook(registry)).list_services("public"))
    assert "set --remote-credentials-file" in denial.detail
    remote = await open_rollbook(registry, credentials=f"root:{SECRET}\r\n")
    link = await remote.connect("naming")
    await link.set_instances(ORDERS, instances(1))
    assert await remote.list_services("public") == [ORDERS]


@pytest.mark.parametrize("tls", [True], indirect=True)
async def test_tls_verifies_both_ports(start, open_rollbook, open_remote, tls):  # noqa: F811
    registry = await start(nacos_grpc=True, grpc_port=free_port())
    remote = await open_rollbook(registry, remote_ca_file=tls.file)
    link = await remote.connect("naming")
    await link.set_instances(ORDERS, instances(1))
    assert await remote.list_services("public") == [ORDERS]
    untrusting = await open_rollbook(registry)
    for call in (untrusting.connect("naming"), untrusting.list_services("public")):
        assert "check --remote-ca-file" in (await failure_of(call)).detail


# --- against Nacos -----------------------------------------------------------------------------------------


async def test_unreachable_addresses_are_skipped_and_explained(nacos, open_remote):
    unused = f"127.0.0.1:{free_port(1000)}"
    remote = await open_remote(unused, nacos.address)
    for _ in range(2):
        await remote.connect("naming")
        assert await remote.list_services(nacos.namespace) == []
    problem = await failure_of((await open_remote(unused)).connect("naming"))
    assert problem.code == "registry_unreachable"
    assert "Connection refused; check --remote and --remote-grpc-port" in problem.detail


async def test_nacos_rejects_oversized_metadata_and_persistent_services(nacos, open_remote):
    link = await (await open_remote(nacos.address)).connect("naming")
    service, persistent = nacos.service(), nacos.service("database")
    await nacos.register_persistent(persistent, "127.0.0.9", 1)
    for key, size, text in ((service, 1024, "should not exceed 1024"), (persistent, 1, "persistent service")):
        problem = await failure_of(link.set_instances(key, instances(1, metadata={"a": "x" * size})))
        assert problem.code == "bad_value"
        assert text in problem.detail
    await link.set_instances(service, instances(2, metadata={"a": "x" * 1023}))
    await poll(lambda: nacos.instances(service), lambda found: ports_of(found) == [2], "it is registered")


@pytest.mark.parametrize("is_public", [True, False])
async def test_nacos_configurations_are_written_listed_and_watched(nacos, open_remote, is_public):
    remote, changes = await open_remote(nacos.address), []
    key = ConfigKey("public" if is_public else nacos.namespace, nacos.namespace, "orders.yaml")
    link = await remote.connect("config", on_config=changes.append)
    assert await link.listen_configs({key: ""}) == []
    await link.publish_config(key, "a: é".encode(), type="yaml", details={"config_tags": "copy"})
    await until(lambda: key in changes)
    assert await nacos.content(key) == "a: é"
    assert (await remote.read_config_details(key))["config_tags"] == "copy"
    assert key in await remote.list_configs(key.namespace)
    assert list(await remote.list_configs(key.namespace, group=key.group)) == [key]
    assert (await failure_of(link.publish_config(key, b"b: 1", cas_md5="0"))).code == "precondition_failed"
    await asyncio.gather(link.delete_config(key), link.delete_config(key))
    assert not await remote.list_configs(key.namespace, group=key.group)


async def test_an_underscore_in_a_namespace_is_not_a_wildcard(nacos, open_remote):
    own, other = (nacos.config()._replace(namespace=nacos.namespace + suffix) for suffix in ("_a", "-a"))
    for key in (own, other, other._replace(data_id="other.yaml")):
        await nacos.publish(key, "text")
    remote = await open_remote(nacos.address)
    for group in ("", own.group):
        assert list(await remote.list_configs(own.namespace, group=group)) == [own]


async def test_listings_include_all_groups_and_empty_services(nacos, open_remote):
    remote = await open_remote(nacos.address)
    assert await remote.list_services(nacos.namespace) == []
    empty, *others = (nacos.service(group=f"group-{n}") for n in range(3))
    await nacos.create_service(empty)
    for service in others:
        await nacos.register(service, instances(1))
    await poll(
        lambda: remote.list_services(nacos.namespace),
        lambda found: set(found) == {empty, *others},
        "all services are listed",
    )


@pytest.mark.thorough
async def test_listings_exceed_the_page_size_of_the_nacos_console(nacos, open_remote):
    names = [f"item-{n}" for n in range(520)]
    for name in names:
        await asyncio.gather(
            nacos.register(nacos.service(name), instances(1)), nacos.publish(nacos.config(name), "text")
        )
    remote = await open_remote(nacos.address)
    assert set(await remote.list_services(nacos.namespace)) == set(map(nacos.service, names))
    for group in ("", "DEFAULT_GROUP"):
        assert set(await remote.list_configs(nacos.namespace, group=group)) == set(map(nacos.config, names))


# --- connections -------------------------------------------------------------------------------------------


async def test_listing_and_reconnecting_move_to_another_server(stack, fake_nacos, open_remote):
    other = await stack.enter_async_context(FakeNacos())
    remote = await open_remote(fake_nacos.address, other.address)
    for _ in range(2):
        await remote.connect("naming")
    assert len(fake_nacos.connections) == len(other.connections) == 1
    for failing in (fake_nacos, other):
        fake_nacos.is_failing, other.is_failing = failing is fake_nacos, failing is other
        assert await remote.list_services("public") == []


async def test_wrong_ports_and_paths_name_the_flag(fake_nacos, open_remote):
    http_port = fake_nacos.grpc_port - 1000
    calls = {
        "--remote-grpc-port": (await open_remote(fake_nacos.address, remote_grpc_port=http_port)).connect(
            "naming"
        ),
        "path in --remote": (await open_remote(f"http://{fake_nacos.address}/other")).list_services("public"),
        "should use https://": (await open_remote(f"https://{fake_nacos.address}")).list_services("public"),
    }
    for hint, call in calls.items():
        assert hint in (await failure_of(call)).detail


async def test_health_checks_detect_a_silent_server(fake_nacos, remote, monkeypatch):
    monkeypatch.setattr(connection, "HEALTH_CHECK_INTERVAL", 0.01)
    link = await remote.connect("naming")
    await until(lambda: fake_nacos.requests["HealthCheckRequest"] > 3)
    monkeypatch.setattr(connection, "HEALTH_CHECK_TIMEOUT", 0.1)
    await asyncio.sleep(0.02)
    fake_nacos.is_silent = True
    problem = await failure_of(link.subscribe(ORDERS))
    assert problem.code == "registry_unreachable"
    assert "no response to a HealthCheckRequest" in await link.wait_closed()


async def test_client_detection_is_answered_and_an_invalid_push_is_ignored(fake_nacos, remote):
    link = await remote.connect("naming")
    fake_nacos.connections[0].push("NotifySubscriberRequest", serviceInfo="invalid")
    fake_nacos.connections[0].push("ClientDetectionRequest")
    await until(lambda: fake_nacos.requests["ClientDetectionResponse"])
    await link.subscribe(ORDERS)


@pytest.mark.parametrize("signal", ["ConnectReset", "GOAWAY"])
async def test_instances_outlast_a_request_to_reconnect(fake_nacos, remote, signal, monkeypatch):
    monkeypatch.setattr(channel, "HANDOVER_TIME", 1.0)
    link = await remote.connect("naming")
    await link.set_instances(ORDERS, instances(1))
    asked_at = time.monotonic()
    if signal == "GOAWAY":
        fake_nacos.connections[0].framing.close_connection()
    else:
        fake_nacos.connections[0].push("ConnectResetRequest")
    await link.wait_closed()
    await link.aclose()
    await remote.connect("naming")
    await until(lambda: not fake_nacos.instances(ORDERS))
    assert time.monotonic() - asked_at >= channel.HANDOVER_TIME


async def test_an_older_list_never_follows_a_newer_one(fake_nacos, remote):
    pushes = []
    link = await remote.connect("naming", on_service=pushes.append)

    def push(stamp):
        hosts = [{"ip": "127.0.0.9", "port": stamp}]
        info = {"name": ORDERS.name, "groupName": ORDERS.group, "hosts": hosts, "lastRefTime": stamp}
        fake_nacos.connections[0].push("NotifySubscriberRequest", serviceInfo=info)

    push(50)  # overtakes the response
    assert ports_of((await link.subscribe(ORDERS)).instances) == [50]
    push(40)
    push(60)
    await until(lambda: len(pushes) > 1)
    assert [ports_of(found.instances) for found in pushes] == [[50], [60]]


async def test_rejected_requests_leave_the_connection_usable(fake_nacos, remote, monkeypatch):
    monkeypatch.setattr(connection, "RATE_LIMIT_DELAYS", (0.001, 0.001))
    link = await remote.connect("naming")
    problem = await failure_of(link.set_instances(ORDERS, instances(1, metadata={"a": "x" * 11 * 2**20})))
    assert problem.code == "bad_value"
    assert "at most 10485760 bytes" in problem.detail
    fake_nacos.publish(CONFIG, "x" * 11 * 2**20)
    assert (await failure_of(link.read_config(CONFIG))).code == "bad_value"
    fake_nacos.throttled = 5
    assert (await failure_of(link.set_instances(ORDERS, instances(1)))).code == "limit_reached"
    await link.set_instances(ORDERS, instances(2))
    assert ports_of(fake_nacos.instances(ORDERS)) == [2]


async def test_both_replicas_can_delete_a_configuration_in_nacos_3(fake_nacos, remote):
    fake_nacos.version = 3
    fake_nacos.publish(CONFIG, "text")
    link = await remote.connect("config")
    await asyncio.gather(link.delete_config(CONFIG), link.delete_config(CONFIG))
    assert not fake_nacos.configs


async def test_instances_are_deregistered_if_batches_only_add(fake_nacos, remote):
    fake_nacos.only_adds = True
    link = await remote.connect("naming")
    for batch in (instances(1, 2, weight=2), instances(2, 3, weight=1), []):
        await link.set_instances(ORDERS, batch)
        assert ports_of(fake_nacos.instances(ORDERS)) == ports_of(batch)


# --- logging in --------------------------------------------------------------------------------------------


async def test_a_revoked_token_is_replaced_with_a_single_login(fake_nacos, open_remote):
    fake_nacos.password = "first"
    remote = await open_remote(fake_nacos.address, credentials="nacos:first")
    link = await remote.connect("naming")
    for logins in (2, 3):
        fake_nacos.expire_tokens()
        await asyncio.gather(remote.list_services("public"), *(link.subscribe(ORDERS) for _ in range(100)))
        assert fake_nacos.requests[LOGIN] == logins


async def test_a_token_is_renewed_before_it_expires(fake_nacos, open_remote):
    fake_nacos.token_ttl = 1
    remote = await open_remote(fake_nacos.address, credentials="nacos:any")
    async with asyncio.timeout(TIMEOUT):
        while fake_nacos.requests[LOGIN] < 2:
            await remote.list_services("public")
            await asyncio.sleep(0.05)


async def test_a_wrong_password_is_not_shown_or_retried_soon(fake_nacos, open_remote, tmp_path, monkeypatch):
    now = 0.0
    monkeypatch.setattr(http_api, "time", SimpleNamespace(monotonic=lambda: now))
    fake_nacos.password = "rotated"
    remote = await open_remote(fake_nacos.address, credentials="nacos:outdated")
    for problem in await asyncio.gather(*(failure_of(remote.connect("naming")) for _ in range(5))):
        assert problem.code == "unauthenticated"
        assert "--remote-credentials-file" in problem.detail
        assert "outdated" not in problem.detail
    assert fake_nacos.requests[LOGIN] == 1
    (tmp_path / "credentials").write_text("nacos:rotated")
    now += http_api.LOGIN_RETRY_DELAY
    await remote.connect("naming")


# --- listing -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("page_size", [2, 100])
async def test_listings_are_complete(fake_nacos, open_remote, version, page_size):
    fake_nacos.version, fake_nacos.max_page_size = version, page_size
    services = [ServiceKey("public", f"group-{n}", "orders") for n in range(5)]
    configs = [CONFIG._replace(data_id=f"file-{n}") for n in range(5)]
    for service, config in zip(services, configs, strict=True):
        fake_nacos.register(service, instances(1))
        fake_nacos.publish(config, "text", desc="described")
    remote = await open_remote(fake_nacos.address, credentials="nacos:any")
    assert await remote.list_services("public") == services
    assert list(await remote.list_configs("public")) == configs
    assert (await remote.read_config_details(configs[0]))["desc"] == "described"
    assert not remote.warnings


async def test_a_change_between_pages_does_not_hide_an_item(fake_nacos, remote, monkeypatch):
    fake_nacos.max_page_size = 2
    configs = [CONFIG._replace(data_id=f"file-{n}") for n in range(5)]
    for config in configs[:4]:
        fake_nacos.publish(config, "text")
    respond = fake_nacos.paginate

    def respond_and_change(items, query):
        page = respond(items, query)
        fake_nacos.publish(configs[0], None)
        fake_nacos.publish(configs[4], "text")
        return page

    monkeypatch.setattr(fake_nacos, "paginate", respond_and_change)
    assert list(await remote.list_configs("public", group="SHOP")) == configs[1:]


@pytest.mark.parametrize("version", [2.2, 2.5, 3])
async def test_every_version_lists_all_instances(fake_nacos, open_remote, monkeypatch, version):
    fake_nacos.version = int(version)
    if version == 2.2:
        monkeypatch.delitem(ROUTES, "GET /v2/ns/catalog/instances")
    hosts = [GrpcInstance(ip="127.0.0.2", port=80, cluster_name=name, enabled=False) for name in "ab"]
    fake_nacos.register(ORDERS, hosts)
    remote = await open_remote(fake_nacos.address, credentials="nacos:any")
    assert sorted(i.cluster_name for i in await list_all_instances(remote.api, ORDERS)) == ["a", "b"]


async def test_a_truncated_listing_is_an_error(fake_nacos, remote):
    fake_nacos.max_page_size = 0
    fake_nacos.register(ORDERS, instances(1))
    assert "incomplete" in (await failure_of(remote.list_services("public"))).detail


async def test_nacos_3_without_a_login_lists_the_known_groups_with_a_warning(fake_nacos, open_remote):
    fake_nacos.version = 3
    for service in (ORDERS, STOCK, STOCK._replace(group="UNKNOWN")):
        fake_nacos.register(service, instances(1))
    remote = await open_remote(fake_nacos.address, services=("*", "SHOP@@*"))
    for _ in range(2):
        assert await remote.list_services("public") == [ORDERS, STOCK]
    assert fake_nacos.requests["/v1/ns/catalog/services"] == 1
    (warning,) = remote.warnings.values()
    assert "DEFAULT_GROUP, SHOP" in warning
    assert "--remote-credentials-file" in warning
    assert (await failure_of(remote.list_configs("public"))).code == "forbidden"

"""Tests for the Nacos gRPC API: requests, pushes, and the connection lifecycle."""

import asyncio

import grpc
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.nacos.grpc_client import RawGrpcClient, connected, encode_nacos_message, ports
from tests.support.nacos.http_client import AccessCountingDict
from tests.support.registry.catalog import ORDERS
from tests.support.registry.servers import ignore_stalls
from tests.support.registry.tables import for_each
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.api.nacos.grpc.list_pushes import PushId

pytestmark = pytest.mark.slow

OK = {"resultCode": 200, "errorCode": 0, "success": True}


@pytest.fixture
async def registry(start):
    # Health checks are disabled because the instances have fictitious addresses.
    return await start(nacos_grpc=True, grpc_port=0, check_type="none")


@pytest.fixture
async def connect(registry):
    """Return a factory for clients that are closed when the test ends."""
    made = []

    async def connect(*, set_up=True):
        raw = RawGrpcClient(registry.server.grpc_port)
        made.append(raw)
        if set_up:
            await raw.set_up()
        return raw

    yield connect
    for raw in made:
        await raw.close()


def registered_ports(registry, key=ORDERS):
    service = registry.catalog.get_service(key)
    return sorted(i.port for i in service.instances.values()) if service else []


def without(body, *names):
    return {k: v for k, v in body.items() if k not in names}


# --- connection setup -------------------------------------------------------------------------------------


async def test_server_check_needs_no_connection_setup(connect):
    raw = await connect(set_up=False)
    kind, body = await raw.ask("ServerCheckRequest")
    assert kind == "ServerCheckResponse"
    assert body.pop("connectionId").split("_")[1] == "127.0.0.1"
    assert body == OK | {"supportAbilityNegotiation": True}


async def test_a_stream_receives_its_headers_before_any_message(start):
    registry = await start(nacos_grpc=True, grpc_port=0, nacos_detect_after=NEVER)
    raw = RawGrpcClient(registry.server.grpc_port)
    try:
        # Like the Rust SDK, this client sends no ability table, so its setup is not acknowledged.
        raw.call = await raw.stream()
        await raw.say("ConnectionSetupRequest")
        async with asyncio.timeout(TIMEOUT):
            await raw.call.initial_metadata()
        assert (await raw.ask("HealthCheckRequest"))[0] == "HealthCheckResponse"
    finally:
        await raw.close()


async def test_request_without_connection_setup_is_rejected(connect):
    raw = await connect(set_up=False)
    kind, body = await raw.ask("HealthCheckRequest")
    assert kind == "ErrorResponse"
    assert body == {
        "resultCode": 500,
        "errorCode": 301,
        "message": "Connection is unregistered.",
        "success": False,
    }


async def test_client_that_sends_an_ability_table_receives_the_server_abilities(connect):
    raw = await connect(set_up=False)
    kind, body = await raw.set_up(clientVersion="Nacos-Java-Client:v2.5.1")
    assert kind == "SetupAckRequest"
    assert body == {
        "headers": {},
        "abilityTable": {"supportPersistentInstanceByGrpc": True, "fuzzyWatch": True},
        "module": "internal",
    }


async def test_client_without_an_ability_table_receives_no_setup_ack(registry, connect):
    raw = await connect(set_up=False)
    raw.call = await raw.stream()
    # The Go SDK sends this form of the request.
    await raw.say("ConnectionSetupRequest", clientVersion="Nacos-Go-Client:v2.2.7", clientAbilities={})
    await until(lambda: len(registry.server.nacos_grpc))
    await raw.subscribe()
    await raw.register(1)
    assert ports(await raw.pushed()) == [1]


async def test_requests_may_follow_the_setup_immediately(connect):
    raw = await connect(set_up=False)
    raw.call = await raw.stream()
    await raw.say("ConnectionSetupRequest", abilityTable={})
    await raw.hear("SetupAckRequest")
    assert await raw.ask("HealthCheckRequest") == ("HealthCheckResponse", OK)


async def test_request_waits_for_a_pending_setup(registry, connect):
    raw = await connect(set_up=False)
    raw.call = await raw.stream()
    await until(lambda: registry.server.nacos_grpc._streams.pending_setups)
    asking = asyncio.create_task(raw.ask("HealthCheckRequest"))
    await raw.say("ConnectionSetupRequest", clientAbilities={})
    assert await asking == ("HealthCheckResponse", OK)
    assert not registry.server.nacos_grpc._streams.pending_setups


@pytest.mark.parametrize(
    "first",
    [
        encode_nacos_message("HealthCheckRequest"),
        b"\xff\xff",
        encode_nacos_message("ConnectionSetupRequest", labels=5),
    ],
)
async def test_stream_without_setup_request_is_terminated(registry, connect, first):
    raw = await connect(set_up=False)
    raw.call = await raw.stream()
    await raw.call.write(first)
    await raw.over()
    assert len(registry.server.nacos_grpc) == 0


async def test_silent_stream_is_terminated(registry, connect):
    registry.server.nacos_grpc._streams._setup_timeout = 0.05
    raw = await connect(set_up=False)
    raw.call = await raw.stream()
    assert await raw.over() is grpc.StatusCode.OK


async def test_secondary_stream_gets_the_same_messages(registry, connect):
    """Two nacos-sdk-python clients in one process share an HTTP/2 connection in this way."""
    raw, other = await connect(), await connect()
    await raw.register(1)
    first, second = raw.call, await raw.stream()
    raw.call = second
    await raw.say("ConnectionSetupRequest", abilityTable={})
    await raw.hear("SetupAckRequest")
    assert len(registry.server.nacos_grpc) == 2, "connections"
    raw.call = first
    await raw.subscribe("carts")
    await other.register(2, service="carts")
    assert ports(await raw.pushed()) == [2]
    raw.call = second
    while ports(await raw.pushed()) != [2]:
        pass
    second.cancel()
    raw.call = first
    await raw.register(3, service="more")
    assert registered_ports(registry) == [1]
    assert await raw.ask("HealthCheckRequest") == ("HealthCheckResponse", OK)


async def test_secondary_stream_ends_with_the_first(registry, connect):
    raw = await connect()
    await raw.register(1)
    first, raw.call = raw.call, await raw.stream()
    await raw.say("ConnectionSetupRequest", abilityTable={})
    await raw.hear("SetupAckRequest")
    first.cancel()
    assert await raw.over() is grpc.StatusCode.UNAVAILABLE
    await until(lambda: len(registry.server.nacos_grpc) == 0)
    assert registered_ports(registry) == []


async def test_connection_limit_rejects_clients(start):
    registry = await start(nacos_grpc=True, grpc_port=0, max_nacos_connections=1)
    async with connected(registry.server.grpc_port) as raw:
        other = RawGrpcClient(registry.server.grpc_port)
        with pytest.raises(grpc.aio.AioRpcError, match="--max-nacos-connections"):
            await other.ask("ServerCheckRequest")
        await other.close()
        raw.call = await raw.stream()
        await raw.say("ConnectionSetupRequest", abilityTable={})
        assert await raw.over() is grpc.StatusCode.OK
        assert len(registry.server.nacos_grpc) == 1


# --- requests ---------------------------------------------------------------------------------------------


async def test_register_and_deregister(registry, connect):
    raw = await connect()
    answer = await raw.about(
        "InstanceRequest",
        type="registerInstance",
        requestId="7",
        instance={
            "ip": "10.0.0.1",
            "port": 8080,
            "weight": 2.5,
            "healthy": True,
            "enabled": True,
            "ephemeral": True,
            "clusterName": "CL-A",
            "metadata": {"zone": "a"},
            "instanceId": "",
            "serviceName": "orders",
            "instanceHeartBeatInterval": 0,
            "noSuchField": [1],
        },
    )
    assert answer == ("InstanceResponse", OK | {"type": "registerInstance", "requestId": "7"})
    _, body = await raw.about("ServiceQueryRequest", cluster="")
    (host,) = body["serviceInfo"]["hosts"]
    assert host == {
        "instanceId": "10.0.0.1#8080#CL-A#DEFAULT_GROUP@@orders",
        "ip": "10.0.0.1",
        "port": 8080,
        "weight": 2.5,
        "healthy": True,
        "enabled": True,
        "ephemeral": True,
        "clusterName": "CL-A",
        "serviceName": "DEFAULT_GROUP@@orders",
        "metadata": {"zone": "a"},
        "instanceHeartBeatInterval": 5000,
        "instanceHeartBeatTimeOut": 15000,
        "ipDeleteTimeout": 30000,
    }
    assert without(body["serviceInfo"], "hosts", "lastRefTime") == {
        "name": "orders",
        "groupName": "DEFAULT_GROUP",
        "clusters": "",
        "cacheMillis": 10000,
        "checksum": "",
        "allIPs": False,
        "reachProtectionThreshold": False,
        "valid": True,
    }
    # The address in the request does not matter.
    assert await raw.deregister(9999) == ("InstanceResponse", OK | {"type": "deregisterInstance"})
    assert registered_ports(registry) == []


async def test_registration_replaces_the_previous_instances_of_the_client(registry, connect):
    raw = await connect()
    await raw.register(1)
    await raw.register(2)
    assert registered_ports(registry) == [2]
    assert await raw.batch(3, 4, 5) == (
        "BatchInstanceResponse",
        OK | {"type": "batchRegisterInstance"},
    )
    assert registered_ports(registry) == [3, 4, 5]
    await raw.batch(5)
    assert registered_ports(registry) == [5]
    await raw.batch()
    assert registered_ports(registry) == []


async def test_two_clients_at_one_address_are_merged_only_if_identical(registry, connect):
    one, other = await connect(), await connect()
    await one.register(1)
    await other.register(1)
    assert registered_ports(registry) == [1]
    await other.register(1, metadata={"v": "2"})
    assert registered_ports(registry) == [1, 1]
    await one.close()
    await until(lambda: registered_ports(registry) == [1])


async def test_persistent_instance_outlives_its_client_and_any_client_deletes_it(registry, connect):
    one, other = await connect(), await connect()
    persistent = {"instance": {"ip": "10.0.0.1", "port": 1, "ephemeral": False}}
    answer = await one.about("PersistentInstanceRequest", type="registerInstance", **persistent)
    assert answer == ("InstanceResponse", OK | {"type": "registerInstance"})
    await one.close()
    await until(lambda: len(registry.server.nacos_grpc) == 1)
    assert registered_ports(registry) == [1]
    await other.about("PersistentInstanceRequest", type="deregisterInstance", **persistent)
    assert registered_ports(registry) == []
    answer = await other.about("PersistentInstanceRequest", type="deregisterInstance", **persistent)
    assert answer == ("InstanceResponse", OK | {"type": "deregisterInstance"})


async def test_registering_a_persistent_instance_again_keeps_its_health_check(registry, connect):
    instance = {"ip": "127.0.0.1", "port": 1, "ephemeral": False}
    check = {"type": "http", "path": "/up"}
    await registry.request("POST", "/services/orders/instances", json=instance | {"check": check})
    raw = await connect()
    await raw.about("PersistentInstanceRequest", type="registerInstance", instance=instance | {"weight": 2})
    (stored,) = registry.catalog.durable_records.persistent_instances.values()
    assert stored.check is not None
    assert (stored.entry.weight, stored.check.path) == (2, "/up")


async def test_service_is_either_ephemeral_or_persistent(connect):
    raw = await connect()
    await raw.register(1)
    kind, body = await raw.about(
        "PersistentInstanceRequest", type="registerInstance", instance={"ip": "10.0.0.1", "port": 2}
    )
    assert (kind, body["resultCode"], body["errorCode"]) == ("ErrorResponse", 400, 400)
    assert body["message"] == (
        "errCode: 400, errMsg: Current service DEFAULT_GROUP@@orders is ephemeral service, "
        "can't register persistent instance. "
    )


async def test_query_omits_disabled_instances_and_optionally_unhealthy_ones(connect):
    raw = await connect()
    await raw.register(1, enabled=False)
    other = await connect()
    await other.register(2, healthy=False)
    third = await connect()
    await third.register(3)

    async def query(**fields):
        _, body = await raw.about("ServiceQueryRequest", **fields)
        return ports(body["serviceInfo"])

    assert await query() == [2, 3]
    assert await query(healthyOnly=True) == [3]
    assert await query(healthOnly=True) == [3], "the Python SDK uses this spelling"
    await other.ask("HealthCheckRequest")
    assert await query(healthyOnly=True) == [3], "a keepalive must not change the registered health"


async def test_cluster_filter_is_applied_and_echoed(connect):
    raw = await connect()
    await raw.register(1, clusterName="A")
    other = await connect()
    await other.register(2, clusterName="B")
    for clusters, expected in [("", [1, 2]), ("A", [1]), ("B,A", [1, 2]), ("C", [])]:
        _, body = await raw.about("ServiceQueryRequest", cluster=clusters)
        assert ports(body["serviceInfo"]) == expected
        assert body["serviceInfo"]["clusters"] == clusters


async def test_services_are_listed_by_namespace_group_and_page(connect):
    raw = await connect()
    for n in range(5):
        await raw.register(1, service=f"s{n}")
    await raw.about(
        "InstanceRequest", type="registerInstance", groupName="G", instance={"ip": "10.0.0.1", "port": 1}
    )

    async def names(**fields):
        kind, body = await raw.ask("ServiceListRequest", **fields)
        assert kind == "ServiceListResponse"
        return body["count"], body["serviceNames"]

    assert await names(namespace="public", groupName="DEFAULT_GROUP", pageNo=2, pageSize=2) == (
        5,
        ["s2", "s3"],
    )
    assert await names(namespace="", groupName="G", pageNo=1, pageSize=10, selector=None) == (1, ["orders"])
    # Spring Cloud uses this page size to request all services.
    count, found = await names(namespace="public", groupName="DEFAULT_GROUP", pageNo=1, pageSize=2**31 - 1)
    assert count == len(found) == 5
    assert await names(namespace="public", groupName="NONE", pageNo=1, pageSize=10) == (0, [])


async def test_unknown_service_has_an_empty_list(connect):
    raw = await connect()
    kind, body = await raw.about("ServiceQueryRequest", "nobody")
    assert (kind, body["serviceInfo"]["hosts"]) == ("QueryServiceResponse", [])


@for_each(
    ("kind", "body", "code", "message"),
    [
        ("NoSuchRequest", {}, 302, "RequestHandler Not Found"),
        ("LockOperationRequest", {}, 302, "not supported"),
        ("QueryMcpServerRequest", {}, 302, "not supported"),
        ("InstanceRequest", {"type": "registerInstance"}, 400, "serviceName is required"),
    ],
)
async def test_errors_are_protocol_responses_that_name_the_field(connect, kind, body, code, message):
    raw = await connect()
    answer, problem = await raw.ask(kind, requestId="9", **body)
    assert (answer, problem["errorCode"], problem["success"]) == ("ErrorResponse", code, False)
    assert message in problem["message"]
    assert await raw.ask("HealthCheckRequest") == ("HealthCheckResponse", OK), "the connection should survive"


ILLEGAL = "is illegal, illegal characters should not appear in the param."


async def test_invalid_parameter_does_not_make_clients_reconnect(connect):
    raw = await connect()
    for kind, body, message in (
        (
            "Instance",
            {"instance": {"ip": "1.1.1.1", "port": 1, "clusterName": "a.b"}},
            f"'cluster' {ILLEGAL}",
        ),
        ("Instance", {}, "instance is required"),
        ("Instance", {"instance": {"ip": "", "port": 1}}, "instance.ip is required"),
        ("Instance", {"instance": {"ip": "not an address", "port": 1}}, "invalid ip 'not an address'"),
        ("Instance", {"instance": {"ip": "1.1.1.1", "port": 70000}}, "invalid port 70000"),
        ("Instance", {"instance": {"ip": "1.1.1.1", "metadata": {"a": "b" * 33_000}}}, "invalid metadata"),
        ("PersistentInstance", {"instance": {"ip": "1.1.1.1", "port": -1}}, "invalid port -1"),
        ("Instance", {"instance": {"ip": "1.1.1.1"}, "type": "x"}, "type"),
        ("BatchInstance", {}, "type"),
        ("ServiceQuery", {"namespace": "a b"}, f"'namespaceId/tenant' {ILLEGAL}"),
        ("ServiceQuery", {"cluster": {}}, "cluster"),
        ("SubscribeService", {"groupName": "a b"}, f"'group' {ILLEGAL}"),
        ("SubscribeService", {"subscribe": True, "clusters": "x" * 2000}, "clusters"),
        ("ServiceList", {"groupName": "a b"}, f"'group' {ILLEGAL}"),
    ):
        request = {"serviceName": "a", "type": "registerInstance", **body}
        response_type, problem = await raw.ask(f"{kind}Request", requestId="9", **request)
        answer = {"PersistentInstance": "Instance", "ServiceQuery": "QueryService"}.get(kind, kind)
        assert response_type == f"{answer}Response", message
        assert (problem["resultCode"], problem["errorCode"]) == (500, 400), message
        assert problem["message"].startswith("Param check invalid:")
        assert message in problem["message"]


async def test_instance_fields_are_converted_like_nacos(connect):
    raw = await connect()
    instance = {
        "ip": "1.1.1.1",
        "port": "8080",
        "weight": "2",
        "healthy": "true",
        "enabled": 1,
        "clusterName": 5,
        "metadata": {"version": 2, "ratio": 1.5, "canary": True, "none": None},
    }
    for kind, fields in [
        ("InstanceRequest", {"type": "registerInstance", "instance": instance}),
        (
            "BatchInstanceRequest",
            {"type": "batchRegisterInstance", "instances": [instance | {"port": 8080.0}]},
        ),
    ]:
        answer, body = await raw.about(kind, "a", **fields)
        assert body["success"], answer
        _, body = await raw.about("ServiceQueryRequest", "a", healthyOnly="true", cluster=5)
        (host,) = body["serviceInfo"]["hosts"]
        assert (host["port"], host["weight"], host["clusterName"]) == (8080, 2.0, "5")
        assert host["metadata"] == {"version": "2", "ratio": "1.5", "canary": "true"}


async def test_registration_cost_does_not_depend_on_other_services(registry, connect):
    raw = await connect()
    (connection,) = registry.server.nacos_grpc
    scan_counts = []
    for count in (2, 40):
        for number in range(count):
            await raw.register(1, service=f"s{number}")
        connection.published_entries = AccessCountingDict(connection.published_entries)
        await raw.register(1, service="s0")
        scan_counts.append(connection.published_entries.steps)
    assert scan_counts[0] == scan_counts[1]


async def test_unconvertible_field_is_named(connect):
    raw = await connect()
    instances = [{"ip": "1.1.1.1", "port": 1}, {"ip": "1.1.1.1", "port": "http"}]
    _, body = await raw.about("BatchInstanceRequest", type="batchRegisterInstance", instances=instances)
    assert not body["success"]
    assert "invalid instances[1].port 'http': must be an integer" in body["message"]


@pytest.mark.parametrize(("weight", "kept"), [(-1, 0), (0.25, 0.25), (10_001, 10_000)])
async def test_any_weight_is_accepted(connect, weight, kept):
    raw = await connect()
    await raw.ask(
        "InstanceRequest",
        serviceName="a",
        type="registerInstance",
        instance={"ip": "1.1.1.1", "port": 1, "weight": weight},
    )
    _, body = await raw.about("ServiceQueryRequest", "a")
    assert [host["weight"] for host in body["serviceInfo"]["hosts"]] == [kept]


async def test_any_page_is_accepted(connect):
    raw = await connect()
    for page, size in ((-1, 10), (1, -1), (2**31 - 1, 2**31 - 1)):
        kind, body = await raw.ask("ServiceListRequest", pageNo=page, pageSize=size)
        assert (kind, body["serviceNames"]) == ("ServiceListResponse", [])


@given(
    kind=st.sampled_from(
        ["InstanceRequest", "PersistentInstanceRequest", "BatchInstanceRequest", "ServiceQueryRequest",
         "ServiceListRequest", "SubscribeServiceRequest", "ServerCheckRequest", "Other"]
    ),
    body=st.recursive(
        st.none() | st.booleans() | st.integers(-5, 70_000) | st.text(max_size=5),
        lambda inner: st.dictionaries(
            st.sampled_from(
                ["serviceName", "groupName", "namespace", "type", "instance", "instances", "ip", "port",
                 "metadata", "clusters", "subscribe", "pageNo", "pageSize", "requestId", "weight"]
            ),
            inner,
            max_size=6,
        )
        | st.lists(inner, max_size=3),
        max_leaves=12,
    ),
)  # fmt: skip
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
async def test_random_requests_get_a_response(registry, kind, body):
    async with connected(registry.server.grpc_port) as raw:
        fields = body if isinstance(body, dict) else {"serviceName": body}
        answer, reply = await raw.ask(kind, **fields)
        assert answer.endswith("Response")
        assert reply.get("errorCode") != 500


async def test_login_is_required_with_nacos_auth(start):
    registry = await start(nacos_grpc=True, grpc_port=0, nacos_auth=True)
    async with connected(registry.server.grpc_port) as raw:
        assert (await raw.ask("HealthCheckRequest"))[0] == "HealthCheckResponse"
        kind, body = await raw.register(1)
        # An ErrorResponse would keep the Java client from logging in again.
        assert (kind, body["resultCode"], body["errorCode"]) == ("InstanceResponse", 500, 403)
        assert registered_ports(registry) == []


# --- pushes -----------------------------------------------------------------------------------------------


async def test_subscriber_gets_the_list_and_every_change(connect):
    raw, other = await connect(), await connect()
    await other.register(1)
    kind, body = await raw.subscribe()
    assert (kind, body["message"], ports(body["serviceInfo"])) == ("SubscribeServiceResponse", "success", [1])
    times = [body["serviceInfo"]["lastRefTime"]]
    for port in (2, 3):
        await other.register(port)
        info = await raw.pushed()
        assert ports(info) == [port]
        times.append(info["lastRefTime"])
    await other.deregister()
    info = await raw.pushed()
    assert ports(info) == [], "an empty list should also be pushed"
    times.append(info["lastRefTime"])
    assert times == sorted(set(times)), "lastRefTime should increase with every change"


async def test_each_subscribe_request_causes_a_push(
    connect,
):
    raw, other = await connect(), await connect()
    await other.register(1)
    for _ in range(2):
        _, body = await raw.subscribe(first=False)
        assert await raw.pushed() == body["serviceInfo"]


async def test_changes_during_an_unacknowledged_push_are_coalesced(connect):
    raw, other = await connect(), await connect()
    await raw.subscribe()
    await other.register(1)
    _, first = await raw.hear("NotifySubscriberRequest")
    for port in (2, 3, 4):
        await other.register(port)
    await raw.acknowledge(first["requestId"])
    assert ports(await raw.pushed()) == [4]
    await other.register(5)
    assert ports(await raw.pushed()) == [5]


@pytest.mark.slow
async def test_changing_only_the_traffic_split_causes_a_push(registry, connect):
    raw, other = await connect(), await connect()
    await raw.register(1)
    await other.register(2, metadata={"version": "v2"})
    await raw.subscribe()
    for percent, weights in [(20, [4, 1]), (0, [1]), (None, [1, 1])]:
        split = [] if percent is None else [{"selector": "version=v2", "percent": percent}]
        await registry.request("PUT", "/services/orders/settings", json={"balancing": {"split": split}})
        assert [host["weight"] for host in (await raw.pushed())["hosts"]] == weights


async def test_subset_at_zero_percent_follows_changes_in_another_cluster(registry, connect):
    raw, stable, canary = await connect(), await connect(), await connect()
    split = [{"selector": "version=v2", "percent": 0}]
    await registry.request("PUT", "/services/orders/settings", json={"balancing": {"split": split}})
    await canary.register(2, clusterName="B", metadata={"version": "v2"})
    await raw.subscribe(clusters="B")
    for healthy, weight in [(True, 0), (False, 1), (True, 0)]:
        await stable.register(1, clusterName="A", healthy=healthy)
        assert [(host["port"], host["weight"]) for host in (await raw.pushed())["hosts"]] == [(2, weight)]


async def test_subscribers_get_lists_of_their_clusters(connect):
    raw, other = await connect(), await connect()
    await raw.subscribe(clusters="B")
    await other.register(1, clusterName="B")
    info = await raw.pushed()
    assert (info["clusters"], ports(info)) == ("B", [1])


async def test_unsubscribed_client_gets_no_pushes(registry, connect):
    raw, other = await connect(), await connect()
    await raw.subscribe()
    await raw.subscribe("carts")
    kind, body = await raw.subscribe(subscribe=False)
    assert (kind, body["serviceInfo"]["hosts"]) == ("SubscribeServiceResponse", [])
    await other.register(1)
    await other.register(2, service="carts")
    assert (await raw.pushed())["name"] == "carts"
    assert registry.core.subscriptions.subscription_count == 1


async def test_barrier_waits_for_acknowledgments(registry, connect):
    raw, other = await connect(), await connect()
    await raw.subscribe()
    await other.register(1)
    _, push = await raw.hear("NotifySubscriberRequest")
    passed = asyncio.Event()
    registry.core.subscriptions.add_subscriber_barrier([ORDERS], passed.set)
    await raw.ask("HealthCheckRequest")
    assert not passed.is_set()
    await raw.acknowledge(push["requestId"])
    async with asyncio.timeout(TIMEOUT):
        await passed.wait()
    assert len(registry.server.nacos_grpc) == 2, "the barrier passed only because a client was disconnected"


async def test_ack_timeout_ends_the_connection_and_keeps_instances(start):
    registry = await start(nacos_grpc=True, grpc_port=0, ack_timeout=0.1)
    async with connected(registry.server.grpc_port) as raw, connected(registry.server.grpc_port) as other:
        await raw.register(9, service="carts")
        await raw.subscribe()
        await other.register(1)
        await raw.hear("NotifySubscriberRequest")
        await raw.over()
        assert registered_ports(registry, ServiceKey("public", "DEFAULT_GROUP", "carts")) == [9]


async def test_unexpected_responses_are_ignored(connect):
    raw, other = await connect(), await connect()
    await raw.subscribe()
    for request_id in ("", "x", "1/2/3/4/5/6", "a.1/public/G/s/", None):
        await raw.say("NotifySubscriberResponse", requestId=request_id)
    await raw.call.write(b"\xff\xff")
    await raw.say("NoSuchResponse")
    await other.register(1)
    assert ports(await raw.pushed()) == [1]


@given(st.text(max_size=30), st.text(alphabet="abc.-_", min_size=1, max_size=5))
def test_push_id_is_parsed_with_any_cluster_filter(clusters, name):
    push = PushId("boot.7", ServiceKey("public", "G", name), clusters)
    assert PushId.parse_push_id(str(push)) == push


async def test_subscription_limit_is_reported(start):
    registry = await start(nacos_grpc=True, grpc_port=0, max_subscriptions=2)
    async with connected(registry.server.grpc_port) as raw:
        await raw.subscribe("a")
        await raw.subscribe("a", "B")
        kind, body = await raw.subscribe("b")
        assert (kind, body["errorCode"]) == ("ErrorResponse", 503)
        assert "--max-subscriptions" in body["message"]
        assert (await raw.subscribe("a"))[0] == "SubscribeServiceResponse"


async def test_server_lists_subscriptions(registry, connect):
    raw = await connect(set_up=False)
    await raw.set_up(clientVersion="Nacos-Java-Client:v2.5.1", labels={"AppName": "shop", "module": "naming"})
    await raw.subscribe(clusters="B")
    (watcher,) = registry.server.nacos_grpc.iter_subscriptions()
    assert (watcher.service, watcher.clusters) == (ORDERS, "B")
    assert (watcher.ip, watcher.user_agent, watcher.app) == ("127.0.0.1", "Nacos-Java-Client:v2.5.1", "shop")


async def test_connections_subscriptions_and_requests_are_counted(registry, connect):
    def counted(name, **labels):
        return registry.server.metrics.get_sample_value(name, labels)

    raw = await connect()
    await raw.subscribe()
    await raw.ask("SubscribeServiceRequest")
    await raw.ask("Nonsense")
    requests = "rollbook_nacos_requests_total"
    assert counted(requests, type="SubscribeServiceRequest", result="ok") == 1
    assert counted(requests, type="SubscribeServiceRequest", result="refused") == 1
    assert counted(requests, type="other", result="refused") == 1
    assert counted("rollbook_subscribers", transport="grpc") == 1
    assert counted("rollbook_subscribers", transport="session") == 0
    assert counted("rollbook_nacos_connections") == 1
    await raw.close()
    await until(lambda: counted("rollbook_nacos_connections") == 0)
    assert counted("rollbook_subscribers", transport="grpc") == 0


# --- disconnects ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["channel", "cancel", "half"])
async def test_closing_client_deregisters_and_notifies_subscribers(registry, connect, how):
    raw, other = await connect(), await connect()
    await raw.register(1)
    await other.subscribe()
    if how == "channel":
        await raw.close()
    elif how == "cancel":
        raw.call.cancel()
    else:
        await raw.call.done_writing()
    assert ports(await other.pushed()) == []
    await until(lambda: len(registry.server.nacos_grpc) == 1)
    assert registry.core.subscriptions.subscription_count == 1


async def test_instances_survive_a_registry_restart(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port) as stays, connected(registry.server.grpc_port) as leaves:
        await stays.register(1)
        await leaves.register(2)
        await registry.server.nacos_grpc.drain_connections()
        await leaves.close()
        kind, body = await stays.ask("ServerCheckRequest")
        assert (kind, body["errorCode"]) == ("ErrorResponse", 300)
        await registry.server.__aexit__(None, None, None)
        assert await stays.over() is grpc.StatusCode.UNAVAILABLE
    assert registered_ports(registry) == [1, 2]
    again = await start(nacos_grpc=True, grpc_port=0)
    assert registered_ports(again) == [1, 2]
    async with connected(again.server.grpc_port) as raw:
        number = again.catalog.get_service(ORDERS).version
        await raw.register(1)
        assert again.catalog.get_service(ORDERS).version == number, "re-registering should change nothing"


@pytest.fixture
async def clocked_registry(start):
    """A registry whose gRPC server reads the time from ``registry.now``."""
    registry = await start(nacos_grpc=True, grpc_port=0)
    registry.now = 1000.0
    streams = registry.server.nacos_grpc._streams
    streams._clock = streams.silence._clock = lambda: registry.now
    # Reset the timestamps that were taken from the real clock.
    streams.silence._last_check_at, streams.silence._stall_ended_at = registry.now, 0.0
    return registry


async def test_client_that_left_during_a_stall_keeps_its_instances(clocked_registry):
    server = clocked_registry.server.nacos_grpc
    async with (
        connected(clocked_registry.server.grpc_port) as first,
        connected(clocked_registry.server.grpc_port) as second,
    ):
        async with connected(clocked_registry.server.grpc_port) as third:
            for number, raw in enumerate((first, second, third), start=1):
                await raw.register(number)
            server.check_silent_clients()
            clocked_registry.now += 13.0
            await first.close()
            await until(lambda: len(server) == 2)
            server.check_silent_clients()
            await second.close()
            await until(lambda: len(server) == 1)
            assert registered_ports(clocked_registry) == [1, 2, 3]
            left = [
                lease
                for lease in map(
                    clocked_registry.catalog.get_lease, clocked_registry.catalog.leases.own_lease_ids()
                )
                if not lease.holder
            ]
            assert [lease.last_heartbeat > clocked_registry.core.now() for lease in left] == [True, True], (
                "the detached leases should be extended"
            )
            for _ in range(3):
                clocked_registry.now += 1.0
                server.check_silent_clients()
            await third.ask("HealthCheckRequest")
        await until(lambda: not len(server))
        assert registered_ports(clocked_registry) == [1, 2], (
            "a disconnect well after the stall should deregister"
        )


async def test_silent_client_is_detected_and_disconnected_but_keeps_its_instances(clocked_registry):
    server = clocked_registry.server.nacos_grpc
    async with connected(clocked_registry.server.grpc_port) as raw:
        await raw.register(1)
        for clocked_registry.now in (1009.9, 1010.1, 1014.0):
            server.check_silent_clients()
        kind, body = await raw.hear()
        assert (kind, body["module"]) == ("ClientDetectionRequest", "internal")
        assert body["requestId"]
        assert len(server) == 1
        clocked_registry.now = 1015.2
        server.check_silent_clients()
        # nacos-sdk-python does not notice when a stream closes with status OK.
        assert await raw.over() is grpc.StatusCode.UNAVAILABLE
        await until(lambda: len(server) == 0)
        assert registered_ports(clocked_registry) == [1]


@pytest.mark.parametrize("answers", [False, True], ids=["silent", "answers"])
async def test_disconnect_keeps_instances_only_if_the_client_was_unresponsive(clocked_registry, answers):
    server = clocked_registry.server.nacos_grpc
    async with connected(clocked_registry.server.grpc_port) as raw:
        await raw.register(1)
        for clocked_registry.now in (1002.0, 1004.0, 1006.0, 1008.0, 1010.1):
            server.check_silent_clients()
        await raw.hear("ClientDetectionRequest")
        if answers:
            clocked_registry.now += 0.1
            await raw.ask("HealthCheckRequest")
    await until(lambda: len(server) == 0)
    assert registered_ports(clocked_registry) == ([] if answers else [1])


async def test_client_that_responds_to_detection_stays_connected(clocked_registry):
    server = clocked_registry.server.nacos_grpc
    async with connected(clocked_registry.server.grpc_port) as raw:
        await raw.register(1)
        clocked_registry.now = 1010.1
        server.check_silent_clients()
        _, body = await raw.hear("ClientDetectionRequest")
        clocked_registry.now = 1012.0
        await raw.say("ClientDetectionResponse", requestId=body["requestId"], resultCode=200)
        (connection,) = server
        await until(lambda: connection.last_active_at == clocked_registry.now)
        for clocked_registry.now in (1015.2, 1021.9):
            server.check_silent_clients()
        assert await raw.ask("HealthCheckRequest") == ("HealthCheckResponse", OK)


async def test_client_is_registered_again_after_its_lease_expired(registry, connect):
    raw = await connect()
    await raw.register(1)
    (connection,) = registry.server.nacos_grpc
    lease = connection.lease_id
    registry.core.apply(lambda c, now: c.registrations.release_lease(lease, now))
    assert registered_ports(registry) == []
    connection._last_renewed_at -= 5
    await raw.ask("HealthCheckRequest")
    assert registered_ports(registry) == [1]


async def test_rejected_registration_after_expiry_is_retried(start):
    registry = await start(nacos_grpc=True, grpc_port=0, max_instances=2)
    async with connected(registry.server.grpc_port) as raw:
        await raw.register(1)
        await raw.register(2, service="carts")
        (connection,) = registry.server.nacos_grpc
        lease = connection.lease_id
        registry.core.apply(lambda c, now: c.registrations.release_lease(lease, now))
        async with connected(registry.server.grpc_port) as other:
            await other.register(3, service="more")
            connection._last_renewed_at -= 5
            assert await raw.ask("HealthCheckRequest") == ("HealthCheckResponse", OK)
            assert registered_ports(registry) == [1]
        await until(lambda: len(registry.server.nacos_grpc) == 1)
        connection._last_renewed_at -= 5
        await raw.ask("HealthCheckRequest")
        carts = registry.catalog.get_service(ServiceKey("public", "DEFAULT_GROUP", "carts"))
        assert [i.port for i in carts.instances.values()] == [2]


async def test_instances_and_cluster_filters_of_a_client_are_limited(start):
    registry = await start(nacos_grpc=True, grpc_port=0, max_entries=2)
    async with connected(registry.server.grpc_port) as raw:
        for answer in (
            await raw.batch(1, 2, 3),
            (await raw.batch(1, 2), await raw.register(3, service="b"))[1],
        ):
            assert (answer[0], answer[1]["errorCode"]) == ("ErrorResponse", 503)
            assert "--max-entries" in answer[1]["message"]
        assert registered_ports(registry) == [1, 2]
        for n in range(32):
            await raw.subscribe(clusters=f"c{n}")
        assert (await raw.subscribe(clusters="more"))[1]["errorCode"] == 503
        for body in ({"cluster": "x" * 2000}, {"groupName": "g" * 2000}):
            assert (await raw.about("ServiceQueryRequest", "G@@s", **body))[1]["errorCode"] == 400


async def test_loosely_typed_requests_are_accepted(registry, connect):
    raw = await connect()
    await raw.register(1)
    fields = {"ip": "10.0.0.1", "port": "2", "metadata": {"n": 1, "yes": True, "none": None, "x": 1.5}}
    await raw.about("InstanceRequest", type="registerInstance", instance=fields)
    (instance,) = registry.catalog.get_service(ORDERS).instances.values()
    assert (instance.port, instance.metadata) == (2, {"n": "1", "yes": "true", "x": "1.5"})
    persistent = {"instance": {"ip": "10.0.0.1", "port": 1, "clusterName": "A"}}
    await raw.about("PersistentInstanceRequest", "persistent", type="registerInstance", **persistent)
    persistent["instance"]["clusterName"] = ""
    await raw.about("PersistentInstanceRequest", "persistent", type="deregisterInstance", **persistent)
    assert not registry.catalog.durable_records.persistent_instances
    await raw.subscribe(clusters="A,B")
    await raw.subscribe(clusters="", subscribe=False)
    assert registry.core.subscriptions.subscription_count == 0


async def test_closed_connections_leak_nothing(start):
    registry = await start(
        nacos_grpc=True,
        grpc_port=0,
        check_type="none",
        nacos_reconnection=NEVER,
        unhealthy_after=NEVER,
        remove_after=NEVER,
    )
    ignore_stalls(registry)
    for _ in range(20):
        async with connected(registry.server.grpc_port) as raw:
            await raw.register(1)
            await raw.subscribe()
    await until(lambda: len(registry.server.nacos_grpc) == 0 and registered_ports(registry) == [])
    assert registry.core.subscriptions.subscription_count == 0
    assert registry.catalog.lease_count == 0

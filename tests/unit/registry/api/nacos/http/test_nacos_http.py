"""Tests for the endpoints and errors of the Nacos HTTP API, with query and form parameters."""

import asyncio
import json

import aiohttp
import pytest
from tests.support.nacos.http_client import JAVA, TEXT, AccessCountingDict, Nacos
from tests.support.network.raw_clients import HEALTH
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.registry.tables import for_each
from tests.support.timeouts import until

from rollbook import protocol
from rollbook_common.net.http_fast_path import FastPathHead, FastPathRequest
from rollbook_registry.api.nacos.http import instance_overrides, namespaces
from rollbook_registry.api.nacos.http import instances as instance_handlers
from rollbook_registry.naming.model.leases import LeaseKind, http_lease_id
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.runtime.essential_tasks import TaskFailure

pytestmark = pytest.mark.slow

INSTANCE = {"serviceName": "orders", "ip": "10.0.0.1", "port": 8080}
HOST = {
    "instanceId": "10.0.0.1#8080#DEFAULT#DEFAULT_GROUP@@orders",
    "ip": "10.0.0.1",
    "port": 8080,
    "weight": 1.0,
    "healthy": True,
    "enabled": True,
    "ephemeral": True,
    "clusterName": "DEFAULT",
    "serviceName": "DEFAULT_GROUP@@orders",
    "metadata": {"a": "1"},
    "instanceHeartBeatInterval": 5000,
    "instanceHeartBeatTimeOut": 15000,
    "ipDeleteTimeout": 30000,
}


@pytest.fixture
async def registry(start):
    """A registry with health checks disabled, because the instances have fictitious addresses."""
    return await start(check_type="none")


@pytest.fixture
def nacos(registry):
    return Nacos(registry)


@pytest.fixture
def nacos2(registry):
    return Nacos(registry, "v2")


def register_pod(registry, **fields):
    """Register a pod's instance as the operator."""

    def register(catalog, now):
        catalog.registrations.attach_lease(
            "o", kind=LeaseKind.OPERATOR, term=0, holder=object(), now=now, epoch=1
        )
        catalog.registrations.register_entries("o", [an_entry(owner="pod-1", ready=True, **fields)], now)

    registry.core.apply(register)


# --- v1: instances -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["query", "form", "both"])
async def test_instance_is_registered_by_query_form_or_both(nacos, way):
    more = {"weight": "2", "metadata": '{"a":"1"}', "ephemeral": "true", "enable": "true"}
    options = {
        "query": {**INSTANCE, **more},
        "form": {"form": {**INSTANCE, **more}},
        "both": {"form": more, **INSTANCE},
    }[way]
    assert await nacos.ask("POST", "/ns/instance", **options) == (200, "ok", TEXT)
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed.pop("lastRefTime") > 1_700_000_000_000
    assert listed == {
        "name": "DEFAULT_GROUP@@orders",
        "groupName": "DEFAULT_GROUP",
        "clusters": "",
        "cacheMillis": 10000,
        "hosts": [HOST | {"weight": 2.0}],
        "checksum": "",
        "allIPs": False,
        "reachProtectionThreshold": False,
        "valid": True,
    }


@pytest.mark.parametrize("version", ["v1", "v2"])
async def test_instance_is_registered_with_a_multipart_form(registry, version):
    form = aiohttp.FormData({name: str(value) for name, value in INSTANCE.items()}, default_to_multipart=True)
    async with (
        aiohttp.ClientSession() as session,
        session.post(f"{registry.url}/nacos/{version}/ns/instance", data=form) as response,
    ):
        assert response.status == 200
    listed = await Nacos(registry).ok("GET", "/ns/instance/list", serviceName="orders")
    assert [host["ip"] for host in listed["hosts"]] == ["10.0.0.1"]


async def test_missing_parameter_is_named(nacos):
    for left_out, text in [
        ("serviceName", "Param 'serviceName' is required."),
        ("ip", "Param 'ip' is required."),
        ("port", "Param 'port' is required."),
    ]:
        given = {name: value for name, value in INSTANCE.items() if name != left_out}
        assert await nacos.ask("POST", "/ns/instance", **given) == (400, text, TEXT)


async def test_invalid_parameter_is_named_and_nothing_registered(registry, nacos):
    for wrong, status, text in [
        ({"serviceName": "a b"}, 400, "Param 'serviceName' is illegal, illegal characters"),
        ({"serviceName": "@@a"}, 400, "Param 'serviceName' is illegal"),
        ({"groupName": "a/b"}, 400, "Param 'group' is illegal"),
        ({"namespaceId": "a b"}, 400, "Param 'namespaceId/tenant' is illegal"),
        ({"clusterName": "a.b"}, 400, "Param 'cluster' is illegal"),
        ({"clusterName": "a_b"}, 400, "Instance 'clusterName' should be characters with only 0-9a-zA-Z-."),
        ({"port": "x"}, 400, "Param 'port' is illegal, the value should be between 0 and 65535."),
        ({"port": "-1"}, 400, "Param 'port' is illegal"),
        ({"port": "65536"}, 400, "Param 'port' is illegal"),
        ({"ip": "a b"}, 400, "invalid ip 'a b': must be an IPv4"),
        ({"weight": "-1"}, 400, "instance format invalid: The weights range from 0.0 to 10000.0"),
        ({"weight": "x"}, 400, 'For input string: "x"'),
        ({"weight": "nan"}, 400, 'For input string: "nan"'),
        ({"metadata": "nothing"}, 400, "metadata format incorrect:nothing"),
        ({"metadata": '{"a":{}}'}, 400, "metadata format incorrect:"),
    ]:
        answer = await nacos.ask("POST", "/ns/instance", **(INSTANCE | wrong))
        assert (answer.status, answer.media) == (status, TEXT)
        assert answer.body.startswith(text)
        assert not len(registry.catalog.services)


async def test_instance_with_port_0_is_listed(registry, nacos):
    # Dubbo consumers register with port 0 only to make themselves visible.
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 0}))
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert [h["port"] for h in listed["hosts"]] == [0]
    (shown,) = (await registry.request("GET", "/services/orders"))[1]["instances"]
    assert shown["port"] == 0
    await nacos.ok("DELETE", "/ns/instance", **(INSTANCE | {"port": 0}))
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []


@pytest.mark.parametrize("ip", ["[2001:db8:0:0:0:0:0:1]", "2001:DB8::0001", "[2001:db8::1]"])
async def test_lists_show_the_address_as_the_client_wrote_it(registry, nacos, ip):
    # Spring Cloud Alibaba registers IPv6 addresses in brackets. It uses that exact string to find its own
    # instance and to build URLs.
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"ip": ip}))
    (host,) = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert (host["ip"], host["instanceId"]) == (ip, f"{ip}#8080#DEFAULT#DEFAULT_GROUP@@orders")
    (shown,) = (await registry.request("GET", "/services/orders"))[1]["instances"]
    assert shown["ip"] == "2001:db8::1"
    assert (await nacos.ok("PUT", "/ns/instance/beat", **(INSTANCE | {"ip": ip})))["code"] == 10200
    await nacos.ok("DELETE", "/ns/instance", **(INSTANCE | {"ip": ip}))
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []


async def test_snowflake_ids_are_numbers(nacos):
    ids = set()
    for port in (8080, 8081, 8080):
        metadata = json.dumps({"preserved.instance.id.generator": "snowflake"})
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}), metadata=metadata)
        for host in (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]:
            assert host["instanceIdGenerator"] == "snowflake"
            number, cluster, service = host["instanceId"].split("#")
            assert (int(number) < 2**63, cluster, service) == (True, "DEFAULT", "DEFAULT_GROUP@@orders")
            ids.add(number)
    assert len(ids) == 2


async def test_invalid_timeouts_in_metadata_are_ignored(nacos):
    metadata = {"preserved.heart.beat.interval": "x", "preserved.ip.delete.timeout": "31536000000", "a": "1"}
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata=json.dumps(metadata))
    (host,) = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert host["metadata"] == {"a": "1", "preserved.ip.delete.timeout": "86400000"}
    assert (host["instanceHeartBeatInterval"], host["ipDeleteTimeout"]) == (5000, 86_400_000)


async def test_invalid_percent_encoding_is_rejected(nacos):
    for query, text in [
        ("serviceName=%zz", "invalid percent-encoding in a parameter"),
        ("serviceName=%ff", "a parameter is not valid UTF-8"),
        ("serviceName=%", "invalid percent-encoding in a parameter"),
    ]:
        answer = await nacos.ask("GET", "/ns/instance/list", raw=query)
        assert answer.status == 400
        assert answer.body.startswith(text)


async def test_unknown_parameters_are_ignored_and_the_first_duplicate_wins(nacos):
    raw = "serviceName=orders&ip=10.0.0.1&port=8080&port=81&app=x&nonsense=1&&=&x"
    assert (await nacos.ask("POST", "/ns/instance", raw=raw)).status == 200
    answer = await nacos.ask("POST", "/ns/instance", raw=raw, form={"ip": "10.0.0.2", "port": "82"})
    assert answer.status == 200
    json_body = {"Content-Type": "application/json"}
    answer = await nacos.ask("POST", "/ns/instance", form=INSTANCE, headers=json_body)
    assert answer.body == "Param 'serviceName' is required."
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert [(h["ip"], h["port"]) for h in listed["hosts"]] == [("10.0.0.1", 8080)]


async def test_grouped_names_are_resolved_and_namespaces_are_isolated(nacos):
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"serviceName": "G@@orders"}))
    await nacos.ok("POST", "/ns/instance", **INSTANCE, namespaceId="dev")
    for query in ({"serviceName": "G@@orders"}, {"serviceName": "orders", "groupName": "G"}):
        listed = await nacos.ok("GET", "/ns/instance/list", **query)
        assert (listed["name"], listed["groupName"], len(listed["hosts"])) == ("G@@orders", "G", 1)
    for namespace, hosts in (("", 0), ("public", 0), ("dev", 1)):
        listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders", namespaceId=namespace)
        assert len(listed["hosts"]) == hosts


async def test_list_is_filtered_by_clusters_and_health(nacos):
    for port, cluster, healthy in ((1, "", True), (2, "eu", True), (3, "eu", False), (4, "us", True)):
        here = INSTANCE | {"port": port, "clusterName": cluster}
        await nacos.ok("POST", "/ns/instance", **here, healthy=str(healthy).lower())

    async def ports(**query):
        listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders", **query)
        assert listed["clusters"] == query.get("clusters", "")
        return [h["port"] for h in listed["hosts"]]

    assert await ports() == [1, 2, 3, 4]
    assert await ports(clusters="eu") == [2, 3]
    assert await ports(clusters="eu,us", healthyOnly="true") == [2, 4]
    assert await ports(clusters="none") == []
    assert await ports(clusters="DEFAULT") == [1]


async def test_disabled_instance_is_described(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, enabled="false", metadata="a=1")
    shown = {
        "service": "DEFAULT_GROUP@@orders",
        "ip": "10.0.0.1",
        "port": 8080,
        "clusterName": "DEFAULT",
        "weight": 1.0,
        "healthy": True,
        "instanceId": "10.0.0.1#8080#DEFAULT#DEFAULT_GROUP@@orders",
        "metadata": {"a": "1"},
    }
    assert await nacos.ok("GET", "/ns/instance", **INSTANCE) == shown
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"] == []
    assert await nacos.ask("GET", "/ns/instance", **(INSTANCE | {"port": 1})) == (
        404,
        "no matched ip found!",
        TEXT,
    )
    other = await nacos.ask("GET", "/ns/instance", **(INSTANCE | {"serviceName": "other"}))
    assert other.body == "no ips found for cluster DEFAULT in service DEFAULT_GROUP@@other"
    assert await nacos.ok("GET", "/ns/instance/statuses", key="DEFAULT_GROUP@@orders") == {
        "ips": ["10.0.0.1:8080_true"]
    }


async def test_instance_is_deregistered_in_any_cluster(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, clusterName="eu")
    for _ in range(2):
        assert await nacos.ok("DELETE", "/ns/instance", **INSTANCE) == "ok"
        listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
        assert listed["hosts"] == []


# --- v1: heartbeats ----------------------------------------------------------------------------------------


def heartbeat_response(code, interval=5000):
    return {"clientBeatInterval": interval, "code": code, "lightBeatEnabled": True}


def full_heartbeat(**fields):
    info = {"serviceName": "DEFAULT_GROUP@@orders", "ip": "10.0.0.1", "port": 8080, "cluster": "DEFAULT"}
    return json.dumps({**info, "weight": 2.0, "metadata": {}, "scheduled": False, **fields})


async def test_light_heartbeat_renews_known_instances_only(registry, nacos):
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(20404)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(10200)
    counts = registry.server.api.metrics.heartbeats.counts
    assert (counts["nacos", "unknown"], counts["nacos", "heard"]) == (1, 1)


@pytest.mark.parametrize("way", ["query", "form"])
async def test_full_heartbeat_registers_an_unknown_instance(nacos, way):
    options = {"beat": full_heartbeat()} if way == "query" else {"form": {"beat": full_heartbeat()}}
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE, **options) == heartbeat_response(10200)
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert [h["weight"] for h in listed["hosts"]] == [2.0]


async def test_full_heartbeat_right_after_deregistration_is_ignored(start):
    registry = await start(heartbeat_interval=0.2)
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE)
    assert await nacos.ok(
        "PUT", "/ns/instance/beat", **INSTANCE, beat=full_heartbeat()
    ) == heartbeat_response(10200, 200)
    assert not registry.catalog.get_service(ORDERS).instances
    assert registry.server.api.metrics.heartbeats.counts["nacos", "late"] == 1
    later = registry.core.now() + 1
    registry.core._stall_free_clock.read_clock = lambda _: later
    assert await nacos.ok(
        "PUT", "/ns/instance/beat", **INSTANCE, beat=full_heartbeat()
    ) == heartbeat_response(10200, 200)
    assert registry.catalog.get_service(ORDERS).instances


async def test_only_a_full_heartbeat_restores_an_expired_instance(registry, nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    lease = http_lease_id(a_ref())
    registry.core.apply(lambda c, now: c.expiry.expire_leases([lease], now + 31))
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(20404)
    assert await nacos.ok(
        "PUT", "/ns/instance/beat", **INSTANCE, beat=full_heartbeat()
    ) == heartbeat_response(10200)
    assert registry.catalog.get_service(ORDERS).instances


async def test_heartbeat_interval_from_metadata(nacos):
    metadata = '{"preserved.heart.beat.interval":"1000"}'
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata=metadata)
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(10200, 1000)
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"][0]["instanceHeartBeatInterval"] == 1000
    await nacos.ok("PUT", "/ns/instance", **INSTANCE, metadata='{"preserved.heart.beat.interval":"2000"}')
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(10200, 2000)


# Heartbeats as the official clients send them. Their fields need the same type coercion as in Nacos.
HEARTBEATS = {
    "C++": {
        "port": "8080",
        "ip": "10.0.0.1",
        "weight": "2.000000",
        "serviceName": "DEFAULT_GROUP@@orders",
        "cluster": "DEFAULT",
        "scheduled": "0",
        "metadata": {"a": "1"},
    },
    "Node, whose port is process.env.PORT": {
        "serviceName": "DEFAULT_GROUP@@orders",
        "ip": "10.0.0.1",
        "port": "8080",
        "cluster": "DEFAULT",
        "weight": 2,
        "metadata": {"a": "1"},
        "scheduled": False,
    },
    "Python 1.0, with a number in its metadata": {
        "serviceName": "orders",
        "ip": "10.0.0.1",
        "port": 8080,
        "weight": 2.0,
        "metadata": {"a": 1},
    },
    "Go 1.x": {
        "ip": "10.0.0.1",
        "port": 8080,
        "weight": 2,
        "serviceName": "DEFAULT_GROUP@@orders",
        "cluster": "",
        "metadata": {"a": "1"},
        "scheduled": False,
        "period": 5_000_000_000,
        "state": 0,
    },
    "Java 1.x": {
        "port": 8080,
        "ip": "10.0.0.1",
        "weight": 2.0,
        "serviceName": "DEFAULT_GROUP@@orders",
        "cluster": "DEFAULT",
        "metadata": {"a": "1"},
        "scheduled": False,
        "period": 5000,
        "stopped": False,
    },
    "floats": {"ip": "10.0.0.1", "port": 8080.0, "weight": 2, "metadata": {"a": 1, "b": None}},
}


@pytest.mark.parametrize("beat", HEARTBEATS.values(), ids=HEARTBEATS)
async def test_heartbeat_fields_are_converted_like_nacos(nacos, beat):
    service = {"serviceName": "DEFAULT_GROUP@@orders"}
    for _ in ("it registers", "it is renewed"):
        assert await nacos.ok(
            "PUT", "/ns/instance/beat", **service, beat=json.dumps(beat)
        ) == heartbeat_response(10200)
        assert (await nacos.ok("GET", "/ns/instance/list", **service))["hosts"] == [HOST | {"weight": 2.0}]


@pytest.mark.parametrize(("weight", "kept"), [(None, 1.0), ("", 1.0), (-1, 0.0), ("20000", 10_000.0)])
async def test_heartbeat_accepts_any_weight(nacos, weight, kept):
    beat = json.dumps({"ip": "10.0.0.1", "port": 8080, "weight": weight})
    await nacos.ok("PUT", "/ns/instance/beat", serviceName="orders", beat=beat)
    assert (await nacos.ok("GET", "/ns/instance", **INSTANCE))["weight"] == kept


async def test_json_metadata_is_converted_like_nacos(nacos):
    metadata = '{"version":1.50,"canary":true,"build":7,"none":null}'
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata=metadata)
    found = await nacos.ok("GET", "/ns/instance", **INSTANCE)
    assert found["metadata"] == {"version": "1.50", "canary": "true", "build": "7"}


@for_each(
    ("beat", "message"),
    [
        ("{", "invalid JSON"),
        ('{"port":1}', "ip is required and must be a string"),
        ('{"ip":"10.0.0.1","port":"x"}', "invalid port 'x': must be an integer"),
        ('{"ip":"10.0.0.1","metadata":{"a":[]}}', "invalid metadata.a []: must be a string"),
    ],
)
async def test_unreadable_heartbeat_is_rejected_and_names_the_field(nacos, beat, message):
    answer = await nacos.ask("PUT", "/ns/instance/beat", **INSTANCE, beat=beat)
    assert (answer.status, answer.media) == (400, TEXT)
    assert answer.body.startswith(f"Param 'beat' is illegal: {message}")


# --- v1: changes -------------------------------------------------------------------------------------------


async def test_update_overrides_later_registrations(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata="a=1,b=1", weight=2)
    assert await nacos.ok("PUT", "/ns/instance", **INSTANCE, metadata="b=2", weight=5) == "ok"

    async def shown():
        found = await nacos.ok("GET", "/ns/instance", **INSTANCE)
        return found["weight"], found["metadata"]

    assert await shown() == (5.0, {"a": "1", "b": "2"})
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata="a=3,c=3", weight=7)
    assert await shown() == (5.0, {"a": "3", "b": "2", "c": "3"})
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    assert await shown() == (5.0, {"b": "2"})


async def test_update_of_an_unknown_instance_applies_when_it_registers(nacos):
    answer = await nacos.ask("PUT", "/ns/instance", **INSTANCE, weight=5)
    assert answer.status == 400
    assert answer.body.startswith("service not found")
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 1}))
    await nacos.ok("PUT", "/ns/instance", **INSTANCE, weight=5)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    assert (await nacos.ok("GET", "/ns/instance", **INSTANCE))["weight"] == 5.0


async def test_endpoint_is_found_in_any_cluster(registry, nacos):
    """Nacos identifies a client by its IP address and port, regardless of the instance cluster."""
    there = INSTANCE | {"clusterName": "C1"}
    await nacos.ok("POST", "/ns/instance", **there)
    assert (await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE))["code"] == 10200
    beat = json.dumps({"ip": "10.0.0.1", "port": 8080, "serviceName": "DEFAULT_GROUP@@orders"})
    assert (await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE, beat=beat))["code"] == 10200
    await nacos.ok("PUT", "/ns/instance", **INSTANCE, weight=7)
    (host,) = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert (host["clusterName"], host["weight"]) == ("C1", 7.0)
    persistent = there | {"serviceName": "persistent", "ephemeral": "false"}
    await nacos.ok("POST", "/ns/instance", **persistent)
    await nacos.ok(
        "DELETE", "/ns/instance", **(INSTANCE | {"serviceName": "persistent", "ephemeral": "false"})
    )
    assert not registry.catalog.durable_records.persistent_instances


async def test_heartbeat_cost_does_not_depend_on_the_services_size(start):
    """Otherwise, re-registration of a fleet by heartbeats would take quadratic time."""
    # On a busy machine the first instances would expire before the last ones register.
    registry = await start(check_type="none", unhealthy_after=1800.0, remove_after=3600.0)
    nacos = Nacos(registry)
    scan_counts = []
    for count in (10, 80):
        for port in range(1, count + 1):
            await nacos.ok("PUT", "/ns/instance/beat", serviceName="orders", beat=full_heartbeat(port=port))
        service = registry.catalog.get_service(ORDERS)
        service.instances = counted = AccessCountingDict(service.instances)
        await nacos.ok(
            "PUT", "/ns/instance/beat", serviceName="orders", beat=full_heartbeat(port=1000 + count)
        )
        assert len(service.instances) > count
        scan_counts.append(counted.steps)
    assert scan_counts[0] == scan_counts[1]


async def test_service_tracks_its_clusters(registry, nacos):
    for cluster in ("C1", "C2"):
        await nacos.ok("POST", "/ns/instance", **INSTANCE, clusterName=cluster)
    service = registry.catalog.get_service(ORDERS)
    assert set(service.clusters) == {"C1", "C2"}
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE, clusterName="C1")
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 1}), clusterName="C3")
    assert set(service.clusters) == {"C2", "C3"}


async def test_override_of_an_administrator_survives_the_cleanup(registry, nacos):
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}))
        await nacos.ok("PUT", "/ns/instance", **(INSTANCE | {"port": port}), weight=2)
        await nacos.ok("DELETE", "/ns/instance", **(INSTANCE | {"port": port}))
    nacos_overrides, record_writer = (
        registry.server.nacos_http.instance_overrides,
        registry.server.record_writer,
    )
    await nacos_overrides.remove_stale_overrides()
    later = registry.core.now() + instance_overrides.ABSENT_OVERRIDE_TTL
    registry.core._stall_free_clock.read_clock = lambda _: later
    delete_override_if = record_writer.overrides.delete_override_if

    async def delete_after_race(ref, **options):
        # Both overrides stop being stale just before the cleanup deletes the first one.
        await record_writer.overrides.write_override(a_ref(1), Override(enabled=False, reason="disk swap"))
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 2}))
        return await delete_override_if(ref, **options)

    record_writer.overrides.delete_override_if = delete_after_race
    await nacos_overrides.remove_stale_overrides()
    overrides = registry.catalog.durable_records.overrides
    assert overrides[a_ref(1)].reason == "disk swap"
    assert overrides[a_ref(2)].weight == 2.0


async def test_service_is_persistent_while_its_first_instance_is_written(registry, nacos):
    record_writer = registry.server.record_writer
    define = record_writer.write_persistent_instance

    async def write_after_race(definition, **options):
        answer = await nacos.ask("POST", "/ns/instance", **(INSTANCE | {"port": 1}))
        assert answer.status == 400
        assert "is persistent service" in answer.body
        return await define(definition, **options)

    record_writer.write_persistent_instance = write_after_race
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral="false")
    assert len(registry.catalog.get_service(ORDERS).instances) == 1


async def test_patch_changes_single_fields(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata="a=1")
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, weight=4)
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, metadata="b=2")
    found = await nacos.ok("GET", "/ns/instance", **INSTANCE)
    assert (found["weight"], found["metadata"]) == (4.0, {"a": "1", "b": "2"})
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, enabled="false")
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []
    assert (await nacos.ask("PATCH", "/ns/instance", **(INSTANCE | {"port": 1}))).status == 404


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_update_without_weight_and_enabled_leaves_them_to_the_registration(nacos, method):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, weight=3, enabled="false")
    await nacos.ok(method, "/ns/instance", **INSTANCE, metadata="a=1")
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []
    await nacos.ok("POST", "/ns/instance", **INSTANCE, weight=5)
    (host,) = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert (host["weight"], host["metadata"]) == (5.0, {"a": "1"})


async def test_patch_keeps_fields_of_earlier_patches(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, enabled="false")
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, weight=4)
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []
    await nacos.ok("PATCH", "/ns/instance", **INSTANCE, enabled="true")
    (host,) = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert host["weight"] == 4.0


BATCH = "/ns/instance/metadata/batch"


async def test_metadata_batch_changes_persistent_instances(nacos):
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}), ephemeral="false", weight=3)
    named = json.dumps([{"ip": "10.0.0.1", "port": "1", "ephemeral": "false"}])
    batch = {"serviceName": "orders", "consistencyType": "persist"}
    answer = await nacos.ok("PUT", BATCH, **batch, instances=named, metadata="a=1")
    assert answer == {"updated": ["10.0.0.1:1:unknown:DEFAULT:persist"]}
    assert len((await nacos.ok("PUT", BATCH, **batch, metadata="b=2"))["updated"]) == 2
    hosts = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
    assert {h["port"]: h["metadata"] for h in hosts} == {1: {"a": "1", "b": "2"}, 2: {"b": "2"}}
    assert {h["weight"] for h in hosts} == {3.0}


async def test_metadata_batch_is_committed_together(registry, nacos):
    for port in range(1, 41):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}))
    before = registry.server.record_store._database.commits
    assert len((await nacos.ok("PUT", BATCH, serviceName="orders", metadata="a=1"))["updated"]) == 40
    assert registry.server.record_store._database.commits - before <= 10


@pytest.mark.parametrize("instances", ["", "[]", "null"])
async def test_metadata_batch_without_instances_changes_the_whole_service(nacos, instances):
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}))
    answer = await nacos.ok("PUT", BATCH, serviceName="orders", instances=instances, metadata="a=1")
    assert len(answer["updated"]) == 2


async def test_metadata_batch_names_instances_with_cluster(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, clusterName="C1")
    for fields, count in [({}, 0), ({"clusterName": "C1"}, 1)]:
        named = json.dumps([{"ip": "10.0.0.1", "port": 8080, **fields}])
        answer = await nacos.ok("PUT", BATCH, serviceName="orders", instances=named, metadata="a=1")
        assert len(answer["updated"]) == count


async def test_metadata_batch_with_an_administrators_override_changes_nothing(registry, nacos):
    for port in (1, 8080):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}))
    await registry.server.record_writer.overrides.write_override(a_ref(), Override(enabled=False))
    answer = await nacos.ask("PUT", BATCH, serviceName="orders", metadata="a=1")
    assert answer.status == 403
    assert list(registry.catalog.durable_records.overrides) == [a_ref()]


async def test_unreadable_metadata_batch_changes_nothing(registry, nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    for instances, message in [
        ("[", "invalid JSON"),
        ('[{"ip":"10.0.0.1","port":8080},{"ip":"10.0.0.1","port":"x"}]', "invalid [1].port 'x'"),
    ]:
        answer = await nacos.ask("PUT", BATCH, serviceName="orders", instances=instances, metadata="a=1")
        assert answer.status == 400
        assert answer.body.startswith(f"Param 'instances' is illegal: {message}")
    assert not registry.catalog.durable_records.overrides


async def test_metadata_batch_over_the_limit_is_rejected_early(registry, nacos, monkeypatch):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    monkeypatch.setattr(instance_handlers, "_make_ref", None)
    named = json.dumps([{"ip": "10.0.0.1", "port": 8080}] * 10_000)
    answer = await nacos.ask(
        "PUT", BATCH, form={"serviceName": "orders", "instances": named, "metadata": "a=1"}
    )
    assert (answer.status, answer.body) == (
        400,
        "cannot update 10000 instances in one request: the limit is 1000",
    )


async def test_metadata_batch_cost_does_not_depend_on_the_services_size(registry, nacos):
    named = json.dumps([{"ip": "10.0.0.1", "port": port} for port in range(1, 21)])
    scan_counts = []
    for count in (20, 400):
        for port in range(1, count + 1):
            entry = an_entry(port)
            registry.core.apply(
                lambda c, now, e=entry: c.http_instances.register_http_instance(
                    http_lease_id(e), e, term=0, now=now
                )
            )
        service = registry.catalog.get_service(ORDERS)
        service.instances = counted = AccessCountingDict(service.instances)
        answer = await nacos.ok("PUT", BATCH, serviceName="orders", instances=named, metadata=f"n={count}")
        assert len(answer["updated"]) == 20
        scan_counts.append(counted.steps)
    assert scan_counts[0] == scan_counts[1]


async def test_metadata_batches_put_and_delete(registry, nacos):
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}), metadata="a=1")
    register_pod(registry, port=3)
    named = json.dumps([{"ip": "10.0.0.1", "port": port} for port in (1, 9)])
    path = "/ns/instance/metadata/batch"
    answer = await nacos.ok("PUT", path, serviceName="orders", instances=named, metadata='{"c":"5"}')
    assert answer == {"updated": ["10.0.0.1:1:unknown:DEFAULT:ephemeral"]}
    answer = await nacos.ok("PUT", path, serviceName="orders", metadata='{"d":"6"}')
    assert len(answer["updated"]) == 2

    async def metadata(port):
        return (await nacos.ok("GET", "/ns/instance", **(INSTANCE | {"port": port})))["metadata"]

    assert [await metadata(p) for p in (1, 2, 3)] == [
        {"a": "1", "c": "5", "d": "6"},
        {"a": "1", "d": "6"},
        {},
    ]
    await nacos.ok("DELETE", path, serviceName="orders", instances=named, metadata='{"c":"","d":""}')
    assert await metadata(1) == {"a": "1"}
    assert (await nacos.ask("PUT", path, serviceName="orders")).body == "Param 'metadata' is required."
    many = {"serviceName": "orders", "metadata": json.dumps({"a": "x" * 33_000})}
    wrong = await nacos.ask("PUT", path, form=many)
    assert wrong.status == 400


async def test_number_of_updates_is_limited_and_stale_ones_are_removed(start):
    registry = await start(max_nacos_updates=1)
    nacos = Nacos(registry)
    for port in (1, 2):
        await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": port}))
    await nacos.ok("PUT", "/ns/instance", **(INSTANCE | {"port": 1}), weight=2)
    await nacos.ok("PUT", "/ns/instance", **(INSTANCE | {"port": 1}), weight=3)
    answer = await nacos.ask("PUT", "/ns/instance", **(INSTANCE | {"port": 2}), weight=2)
    assert answer.status == 429
    assert "--max-nacos-updates" in answer.body
    await nacos.ok("DELETE", "/ns/instance", **(INSTANCE | {"port": 1}))
    nacos_overrides = registry.server.nacos_http.instance_overrides
    await nacos_overrides.remove_stale_overrides()
    assert registry.catalog.durable_records.overrides
    later = registry.core.now() + instance_overrides.ABSENT_OVERRIDE_TTL
    registry.core._stall_free_clock.read_clock = lambda _: later
    await nacos_overrides.remove_stale_overrides()
    assert not registry.catalog.durable_records.overrides
    assert (await nacos.ask("PUT", "/ns/instance", **(INSTANCE | {"port": 2}), weight=2)).status == 200


async def test_override_of_an_administrator_is_not_changed(registry, nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    await registry.server.record_writer.overrides.write_override(a_ref(), Override(enabled=False))
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []
    answer = await nacos.ask("PUT", "/ns/instance", **INSTANCE, enabled="true")
    assert answer.status == 403
    assert "10.0.0.1:8080 of DEFAULT_GROUP@@orders has an administrator's override" in answer.body
    await nacos.ok("POST", "/ns/instance", **INSTANCE, enabled="true")
    assert (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"] == []


# --- v1: pod instances -------------------------------------------------------------------------------------


async def test_instance_of_a_pod_is_listed_but_not_changed(registry, nacos):
    register_pod(registry, metadata={"a": "1"}, instance_id="orders-0")
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"] == [HOST | {"instanceId": "orders-0"}]
    assert (await nacos.ok("GET", "/ns/instance", **INSTANCE))["instanceId"] == "orders-0"
    for method in ("DELETE", "PUT", "PATCH"):
        answer = await nacos.ask(method, "/ns/instance", **INSTANCE, weight=2)
        assert answer.status == 403
        assert answer.body.startswith("instance 10.0.0.1:8080 of DEFAULT_GROUP@@orders belongs to pod pod-1")
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(20404)
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"] == [HOST | {"instanceId": "orders-0"}]


async def test_client_in_a_pod_deregisters_only_its_own_instance(registry, nacos):
    register_pod(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE, metadata="by=sdk")
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert sorted(h["metadata"].get("by", "") for h in listed["hosts"]) == ["", "sdk"]
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE)
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert [h["metadata"] for h in listed["hosts"]] == [{}]


async def test_fencing_a_pod_removes_client_instances_at_its_address(registry, nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    registry.core.apply(
        lambda c, now: c.pod_removal.fence_pods([protocol.GonePod(uid="pod-1", ips=["10.0.0.1"])], now)
    )
    assert await nacos.ok(
        "PUT", "/ns/instance/beat", **INSTANCE, beat=full_heartbeat()
    ) == heartbeat_response(10200)
    assert not registry.catalog.get_service(ORDERS).instances


async def test_native_and_nacos_clients_see_each_other(registry, nacos):
    body = {"ip": "10.0.0.1", "port": 8080, "metadata": {"a": "1"}}
    await registry.request("POST", "/services/orders/instances", json=body)
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 81}), metadata="a=2")
    _, listed, _ = await registry.request("GET", "/services/orders")
    assert [i["port"] for i in listed["instances"]] == [8080, 81]
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"][0] == HOST
    # The native and Nacos HTTP APIs share leases, so either API can renew or remove the instance.
    assert await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE) == heartbeat_response(10200)
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE)
    _, listed, _ = await registry.request("GET", "/services/orders")
    assert [i["port"] for i in listed["instances"]] == [81]


# --- v1: persistent instances and services -----------------------------------------------------------------


async def test_persistent_instance_stays_until_a_client_deletes_it(registry, nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral="false", metadata="a=1")
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"] == [HOST | {"ephemeral": False}]
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE)
    assert registry.catalog.durable_records.persistent_instances
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE, ephemeral="false")
    await nacos.ok("DELETE", "/ns/instance", **INSTANCE, ephemeral="false")
    assert not registry.catalog.durable_records.persistent_instances


@pytest.mark.parametrize("ephemeral", [True, False])
async def test_service_is_either_ephemeral_or_persistent(nacos, ephemeral):
    kinds = ["persistent", "ephemeral"]
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral=str(ephemeral).lower())
    answer = await nacos.ask("POST", "/ns/instance", **INSTANCE, ephemeral=str(not ephemeral).lower())
    there, wanted = kinds[ephemeral], kinds[not ephemeral]
    message = f"Current service DEFAULT_GROUP@@orders is {there} service, can't register {wanted} instance. "
    assert answer == (400, f"errCode: 400, errMsg: {message}", TEXT)


async def test_service_is_created_updated_described_and_deleted(start):
    nacos = Nacos(await start())
    service = {"serviceName": "orders"}
    assert await nacos.ask("GET", "/ns/service", **service) == (
        400,
        "service not found, namespace: public, serviceName: DEFAULT_GROUP@@orders",
        TEXT,
    )
    for method in ("PUT", "DELETE"):
        answer = await nacos.ask(method, "/ns/service", **service, protectThreshold=0.1)
        assert answer == (400, "service DEFAULT_GROUP@@orders not found!", TEXT)
    selector = '{"type":"none"}'
    made = {**service, "protectThreshold": 0.5, "metadata": "a=1", "selector": selector}
    assert await nacos.ok("POST", "/ns/service", **made) == "ok"
    again = await nacos.ask("POST", "/ns/service", **service)
    assert again == (400, "specified service DEFAULT_GROUP@@orders already exists!", TEXT)
    shown = {
        "namespaceId": "public",
        "groupName": "DEFAULT_GROUP",
        "name": "orders",
        "protectThreshold": 0.5,
        "metadata": {"a": "1"},
        "selector": {"type": "none", "contextType": "NONE"},
        "clusters": [],
    }
    assert await nacos.ok("GET", "/ns/service", **service) == shown
    await nacos.ok("PUT", "/ns/service", **service, protectThreshold=0.2)
    assert await nacos.ok("GET", "/ns/service", **service) == shown | {
        "protectThreshold": 0.2,
        "metadata": {},
    }
    refused = await nacos.ask("POST", "/ns/instance", **INSTANCE)
    assert "is persistent service" in refused.body
    await nacos.ok("DELETE", "/ns/service", **service)
    assert await nacos.ok("GET", "/ns/service/list", pageNo=1, pageSize=9) == {"count": 0, "doms": []}
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    not_empty = await nacos.ask("DELETE", "/ns/service", **service)
    assert not_empty.body.startswith("Service DEFAULT_GROUP@@orders is not empty, can't be delete.")
    assert (await nacos.ok("GET", "/ns/service", **service))["clusters"] == [
        {"name": "DEFAULT", "healthChecker": {"type": "TCP"}, "metadata": {}}
    ]


CLUSTER = {
    "serviceName": "orders",
    "clusterName": "DEFAULT",
    "checkPort": 80,
    "useInstancePort4Check": "true",
    "healthChecker": '{"type":"TCP"}',
}


async def test_cluster_has_its_own_check_and_metadata(registry, nacos, nacos2):
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1") as listener:
        port = listener.sockets[0].getsockname()[1]
        there = {"serviceName": "orders", "ip": "127.0.0.1", "port": 1, "ephemeral": "false"}
        for cluster in ("C1", "C2"):
            await nacos.ok("POST", "/ns/instance", **there, clusterName=cluster)

        async def healthy():
            hosts = (await nacos.ok("GET", "/ns/instance/list", serviceName="orders"))["hosts"]
            return {h["clusterName"]: h["healthy"] for h in hosts}

        # The listener does not support HTTP, so the check fails.
        http = {
            "clusterName": "C1",
            "healthChecker": '{"type":"HTTP","path":"up","expectedResponseCode":200}',
        }
        other_port = {"useInstancePort4Check": "false", "checkPort": port, "metadata": '{"zone":1}'}
        assert await nacos.ok("PUT", "/ns/cluster", **(CLUSTER | http | other_port)) == "ok"
        definitions = registry.catalog.durable_records.persistent_instances
        (ref,) = (ref for ref in definitions if ref.cluster == "C1")
        target = registry.server.checker._instances[ref].target
        assert (target.type, target.host, target.port, target.path) == ("http", "127.0.0.1", port, "/up")
        await until(lambda: registry.server.instance_checks.find_last_verdict(ref) is False)
        assert await healthy() == {"C1": False, "C2": True}
    shown = await nacos.ok("GET", "/ns/service", serviceName="orders")
    checker = {"type": "HTTP", "path": "/up", "headers": "", "expectedResponseCode": 200}
    assert shown["clusters"] == [
        {"name": "C1", "healthChecker": checker, "metadata": {"zone": "1"}},
        {"name": "C2", "healthChecker": {"type": "NONE"}, "metadata": {}},
    ]
    found = (await nacos2.ok("GET", "/ns/service", serviceName="orders"))["clusterMap"]["C1"]
    assert (found["healthChecker"], found["metadata"]) == (checker, {"zone": "1"})
    await nacos.ok("PUT", "/ns/service", serviceName="orders", protectThreshold=0.5)
    assert (await nacos.ok("GET", "/ns/service", serviceName="orders"))["clusters"] == shown["clusters"]


async def test_health_can_be_set_in_a_cluster_without_checks(start):
    nacos = Nacos(await start(check_deny=("10.0.0.0/8",)))
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral="false")
    assert (await nacos.ask("PUT", "/ns/health/instance", **INSTANCE, healthy="false")).status == 400
    await nacos.ok("PUT", "/ns/cluster", **(CLUSTER | {"healthChecker": "{}"}))
    await nacos.ok("PUT", "/ns/health/instance", **INSTANCE, healthy="false")


@for_each(
    ("wrong", "message"),
    [
        ({"clusterName": ""}, "Param 'clusterName' is required."),
        ({"checkPort": ""}, "Param 'checkPort' is required."),
        ({"useInstancePort4Check": ""}, "Param 'useInstancePort4Check' is required."),
        ({"healthChecker": ""}, "Param 'healthChecker' is required."),
        ({"healthChecker": "TCP"}, "Param 'healthChecker' is illegal: invalid JSON"),
        (
            {"healthChecker": '{"type":"MYSQL"}'},
            "invalid healthChecker.type 'MYSQL': must be one of TCP, HTTP, NONE",
        ),
        (
            {"healthChecker": '{"type":"HTTP","path":"a b"}'},
            "invalid healthChecker.path '/a b': must be a path",
        ),
        (
            {"healthChecker": '{"type":"HTTP","headers":"a:b"}'},
            "invalid healthChecker.headers: must be empty",
        ),
        ({"useInstancePort4Check": "false", "checkPort": 0}, "invalid healthChecker.port 0: must be"),
        ({"serviceName": "other"}, "service not found:other"),
    ],
)
async def test_invalid_cluster_settings_are_rejected(registry, nacos, wrong, message):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    answer = await nacos.ask("PUT", "/ns/cluster", **(CLUSTER | wrong))
    assert answer.status == 400
    assert answer.body.startswith(message)
    assert not registry.catalog.durable_records.service_settings


async def test_invalid_service_settings_are_rejected(nacos):
    for method, given, text in [
        ("POST", {}, "Parameter 'serviceName' is missing"),
        ("DELETE", {}, "Parameter 'serviceName' is missing"),
        ("PUT", {}, "Param 'serviceName' is required."),
        ("PUT", {"serviceName": "orders"}, "Param 'protectThreshold' is required."),
        ("POST", {"serviceName": "orders", "protectThreshold": "2"}, "Param 'protectThreshold' is illegal"),
        ("POST", {"serviceName": "orders", "protectThreshold": "x"}, 'For input string: "x"'),
        ("POST", {"serviceName": "orders", "selector": '{"type":"x"}'}, "not match any type of selector!"),
        ("POST", {"serviceName": "orders", "selector": "{"}, "not match any type of selector!"),
    ]:
        answer = await nacos.ask(method, "/ns/service", **given)
        assert (answer.status, answer.media) == (400, TEXT)
        assert answer.body.startswith(text)


@pytest.mark.parametrize("selector", ['{"type":[]}', '{"type":{}}'])
async def test_selector_type_that_is_not_a_string_is_rejected(nacos, selector):
    await nacos.ok("POST", "/ns/service", serviceName="orders")
    for method, name in ("POST", "stock"), ("PUT", "orders"):
        answer = await nacos.ask(
            method, "/ns/service", serviceName=name, protectThreshold=0.5, selector=selector
        )
        assert answer == (400, "not match any type of selector!", TEXT)
    assert (await nacos.ok("GET", "/ns/service/list", pageNo=1, pageSize=2))["doms"] == ["orders"]
    assert (await nacos.ok("GET", "/ns/service", serviceName="orders"))["protectThreshold"] == 0


async def test_services_are_listed_by_group_and_page(nacos):
    for name in ("a", "b", "c", "G@@d"):
        await nacos.ok("POST", "/ns/service", serviceName=name)
    pages = [await nacos.ok("GET", "/ns/service/list", pageNo=n, pageSize=2) for n in (1, 2, 3, 0)]
    assert pages == [{"count": 3, "doms": doms} for doms in (["a", "b"], ["c"], [], ["a", "b"])]
    in_group = await nacos.ok("GET", "/ns/service/list", pageNo=1, pageSize=2, groupName="G")
    assert in_group == {"count": 1, "doms": ["d"]}
    for left_out in ("pageNo", "pageSize"):
        given = {name: 1 for name in ("pageNo", "pageSize") if name != left_out}
        answer = await nacos.ask("GET", "/ns/service/list", **given)
        assert answer == (400, f"Param '{left_out}' is required.", TEXT)


async def test_protect_threshold_shows_all_instances_as_healthy(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    await nacos.ok("POST", "/ns/instance", **(INSTANCE | {"port": 81}), healthy="false")

    async def listed():
        found = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
        return [h["healthy"] for h in found["hosts"]], found["reachProtectionThreshold"]

    assert await listed() == ([True, False], False)
    await nacos.ok("PUT", "/ns/service", serviceName="orders", protectThreshold=0.6)
    assert await listed() == ([True, True], True)
    await nacos.ok("PUT", "/ns/service", serviceName="orders", protectThreshold=0.1)
    assert await listed() == ([True, False], False)


async def test_catalog_counts_and_lists_disabled_instances(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE, enabled="false", metadata="a=1")
    await nacos.ok("POST", "/ns/service", serviceName="empty")
    page = {"pageNo": 1, "pageSize": 10}
    found = await nacos.ok("GET", "/ns/catalog/services", **page, hasIpCount="true", namespaceId="")
    assert found == {
        "count": 1,
        "serviceList": [
            {
                "name": "orders",
                "groupName": "DEFAULT_GROUP",
                "clusterCount": 1,
                "ipCount": 1,
                "healthyInstanceCount": 1,
                "triggerFlag": "false",
            }
        ],
    }
    assert (await nacos.ok("GET", "/ns/catalog/services", **page))["count"] == 2
    assert (await nacos.ok("GET", "/ns/catalog/services", **page, serviceNameParam="ord"))["count"] == 1
    assert (await nacos.ok("GET", "/ns/catalog/services", **page, groupNameParam="none"))["count"] == 0
    details = await nacos.ok("GET", "/ns/catalog/services", **page, withInstances="true")
    assert [d["serviceName"] for d in details] == ["empty", "orders"]
    assert details[1]["clusterMap"]["DEFAULT"]["hosts"][0]["ip"] == "10.0.0.1"
    query = {"serviceName": "orders", "clusterName": "DEFAULT", **page}
    assert await nacos.ok("GET", "/ns/catalog/instances", **query) == {
        "list": [HOST | {"enabled": False}],
        "count": 1,
    }
    described = await nacos.ok("GET", "/ns/catalog/service", serviceName="orders")
    assert [cluster["name"] for cluster in described["clusters"]] == ["DEFAULT"]
    assert (await nacos.ask("GET", "/ns/catalog/service", serviceName="x")).status == 404
    assert (await nacos.ask("GET", "/ns/catalog/instances", **(query | {"clusterName": "x"}))).status == 404
    assert (await nacos.ask("GET", "/ns/catalog/instances", **(query | {"serviceName": "x"}))).status == 404


async def test_health_can_be_set_without_checks(start):
    registry = await start(check_type="none")
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE, ephemeral="false")
    assert await nacos.ok("PUT", "/ns/health/instance", **INSTANCE, healthy="false") == "ok"
    listed = await nacos.ok("GET", "/ns/instance/list", serviceName="orders")
    assert [h["healthy"] for h in listed["hosts"]] == [False]
    assert (
        await nacos.ask("PUT", "/ns/health/instance", **(INSTANCE | {"port": 1}), healthy="1")
    ).status == 404


async def test_health_cannot_be_set_with_checks(start):
    nacos = Nacos(await start())
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    answer = await nacos.ask("PUT", "/ns/health/instance", **INSTANCE, healthy="false")
    text = "health check is still working, service: DEFAULT_GROUP@@orders, cluster: DEFAULT"
    assert answer == (400, text, TEXT)
    assert (await nacos.ask("PUT", "/ns/health", **INSTANCE)).body == "Param 'healthy' is required."


# --- v1: the server ----------------------------------------------------------------------------------------


async def test_server_state_and_metrics(registry, nacos):
    assert await nacos.ok("GET", "/ns/operator/metrics") == {"status": "UP"}
    metrics = await nacos.ok("GET", "/ns/operator/metrics", onlyStatus="false")
    assert metrics["serviceCount"] == 0
    assert (await nacos.ok("GET", "/ns/operator/switches"))["lightBeatEnabled"] is True
    assert (await nacos.ok("GET", "/console/server/state"))["version"] == "2.5.1"
    for health in ("liveness", "readiness"):
        assert await nacos.ask("GET", f"/console/health/{health}") == (200, "OK", TEXT)
    await nacos.ok("POST", "/ns/instance", **INSTANCE, namespaceId="dev")
    shown = await nacos.ok("GET", "/console/namespaces")
    assert shown["code"] == 200
    assert [n["namespace"] for n in shown["data"]] == ["", "dev"]
    registry.server.supervisor.report_failure(TaskFailure("expiry", "a defect"))
    for health in ("liveness", "readiness"):
        assert (await nacos.ask("GET", f"/console/health/{health}")).status == 500


async def test_switch_can_be_set_to_its_current_value(nacos, nacos2):
    for name, value in [
        ("overriddenServerStatus", "UP"), ("autoChangeHealthCheckEnabled", "false"), ("check", "true"),
        ("clientBeatInterval", "5000"),
    ]:  # fmt: skip
        assert (await nacos.ask("PUT", "/ns/operator/switches", entry=name, value=value)).body == "ok"
        assert await nacos2.ok("PUT", "/ns/operator/switches", entry=name, value=value) == "ok"
    assert (await nacos.ok("GET", "/ns/operator/switches"))["autoChangeHealthCheckEnabled"] is False
    for name, value in [("overriddenServerStatus", "DOWN"), ("clientBeatInterval", "1"), ("nonsense", "1")]:
        answer = await nacos.ask("PUT", "/ns/operator/switches", entry=name, value=value)
        assert (answer.status, f"'{name}'" in answer.body) == (400, True)


async def test_light_beat_switch_is_sent_to_clients(nacos):
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    for light in (False, True):
        await nacos.ok("PUT", "/ns/operator/switches", entry="lightBeatEnabled", value=str(light).lower())
        assert (await nacos.ok("PUT", "/ns/instance/beat", **INSTANCE))["lightBeatEnabled"] is light


async def test_serverlist_returns_the_address_that_the_client_used(registry):
    answer = await Nacos(registry, "serverlist").ask("GET", "", namespace="dev")
    assert answer == (200, f"127.0.0.1:{registry.server.http_port}\n", TEXT)


async def test_prometheus_targets(registry):
    v1, root = Nacos(registry), Nacos(registry, "prometheus")
    assert (await root.ask("GET", "")).status == 503, "an error makes Prometheus keep its current targets"
    registry.core.subscriptions.end_initial_sync()
    assert await root.ask("GET", "") == (200, [], "application/json")
    metadata = {"app.kubernetes.io/part-of": "shop", "2nd": "x"}
    await v1.ok("POST", "/ns/instance", **INSTANCE, clusterName="C1", metadata=json.dumps(metadata))
    for fields in (
        {"port": 0},
        {"ip": "2001:db8::1", "serviceName": "G@@orders"},
        {"port": 2, "serviceName": "carts"},
        {"port": 3, "namespaceId": "test"},
    ):
        await v1.ok("POST", "/ns/instance", **(INSTANCE | fields))
    labels = {"__meta_clusterName": "C1", "app_kubernetes_io_part_of": "shop", "_2nd": "x"}
    assert {"targets": ["10.0.0.1:8080"], "labels": labels} in await root.ok("GET", "")

    async def targets(path):
        return sorted(target for group in await root.ok("GET", path) for target in group["targets"])

    assert await targets("") == ["10.0.0.1:2", "10.0.0.1:3", "10.0.0.1:8080", "[2001:db8::1]:8080"]
    assert await targets("/namespaceId/test") == ["10.0.0.1:3"]
    assert await targets("/namespaceId/public/service/orders") == ["10.0.0.1:8080", "[2001:db8::1]:8080"]
    assert await targets("/namespaceId/nobodys") == await targets("/namespaceId/public/service/x") == []
    assert await targets("/namespaceId/%7BnamespaceId%7D") == []
    assert (await root.ask("GET", "/namespaceId")).status == 404


async def test_health_endpoints(registry):
    assert (await Nacos(registry, "actuator").ask("GET", "/health")).body == {"status": "UP"}
    for health in ("liveness", "readiness"):
        assert await Nacos(registry, "v3").ok("GET", f"/admin/core/state/{health}") == "ok"


async def test_namespaces_are_created_updated_and_deleted(registry, nacos, nacos2):
    namespace = {"customNamespaceId": "dev", "namespaceName": "Development", "namespaceDesc": "for all"}
    assert await nacos.ok("POST", "/console/namespaces", **namespace) is True
    assert await nacos.ok("POST", "/console/namespaces", **namespace) is False
    shown = await nacos.ok("GET", "/console/namespaces", show="all", namespaceId="dev")
    assert (shown["namespaceShowName"], shown["namespaceDesc"], shown["type"]) == (
        "Development",
        "for all",
        2,
    )
    assert await nacos.ok("GET", "/console/namespaces", checkNamespaceIdExist="true", customNamespaceId="dev")
    assert await nacos.ok("PUT", "/console/namespaces", namespace="dev", namespaceShowName="D") is True
    assert await nacos.ok("PUT", "/console/namespaces", namespace="no", namespaceShowName="D") is False
    assert (await nacos2.ok("GET", "/console/namespace", namespaceId="dev"))["namespaceShowName"] == "D"
    again = await nacos2.ask("POST", "/console/namespace", namespaceId="dev", namespaceName="x")
    assert (again.status, again.body["code"]) == (400, 22000)
    assert await nacos2.ok("PUT", "/console/namespace", namespaceId="dev", namespaceName="E") is True
    for _ in range(2):
        assert await nacos2.ok("DELETE", "/console/namespace", namespaceId="dev") is True
    assert (await nacos2.ask("GET", "/console/namespace", namespaceId="dev")).status == 404
    assert await nacos2.ok("POST", "/console/namespace", namespaceName="random") is True
    assert len(await nacos2.ok("GET", "/console/namespace/list")) == 2


async def test_v3_names_the_default_namespace(registry):
    nacos3 = Nacos(registry, "v3")
    dev = {"namespaceId": "dev", "namespaceName": "Development"}
    assert await nacos3.ok("POST", "/admin/core/namespace", form=dev) is True
    shown = await nacos3.ok("GET", "/admin/core/namespace/list")
    assert [one["namespace"] for one in shown] == ["public", "dev"]
    assert (await nacos3.ok("GET", "/admin/core/namespace", namespaceId="public")) == shown[0]


async def test_naming_a_namespace_keeps_its_quotas(registry, nacos):
    assert (await registry.request("PUT", "/namespaces/dev", json={"max_instances": 5}))[0] == 200
    assert await nacos.ok("PUT", "/console/namespaces", namespace="dev", namespaceShowName="D") is True
    assert registry.catalog.durable_records.namespaces["dev"].max_instances == 5
    assert (await nacos.ask("DELETE", "/console/namespaces", namespaceId="dev")).status == 403


async def test_number_of_named_namespaces_is_limited(nacos, monkeypatch):
    monkeypatch.setattr(namespaces, "MAX_NAMED_NAMESPACES", 1)
    assert await nacos.ok("POST", "/console/namespaces", customNamespaceId="a", namespaceName="a") is True
    answer = await nacos.ask("POST", "/console/namespaces", customNamespaceId="b", namespaceName="b")
    assert answer.status == 429


async def test_page_size_may_be_javas_largest_integer(nacos, nacos2):
    # Spring Cloud uses this page size to request all services.
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    most = {"pageNo": 1, "pageSize": 2**31 - 1}
    assert await nacos.ok("GET", "/ns/service/list", **most) == {"count": 1, "doms": ["orders"]}
    assert (await nacos2.ok("GET", "/ns/service/list", **most))["services"] == ["orders"]


async def test_unknown_paths_get_nacos_errors(registry):
    for version, method, path, status, text in [
        ("v1", "GET", "/ns/nosuch", 501, "no such api:GET:/nacos/v1/ns/nosuch"),
        ("v1", "PATCH", "/ns/instance/list", 501, "no such api:PATCH:/nacos/v1/ns/instance/list"),
        ("v1", "POST", "/ns/raft", 501, "no such api:POST:/nacos/v1/ns/raft"),
        ("v2", "GET", "/ns/nosuch", 404, "No message available"),
        ("v3", "GET", "/console/ns/instance", 404, "No message available"),
        ("v9", "GET", "/x", 404, "No message available"),
    ]:
        answer = await Nacos(registry, version).ask(method, path)
        assert (answer.status, answer.body["message"]) == (status, text)
        assert answer.body["path"] == f"/nacos/{version}{path}"
        assert answer.body["timestamp"].endswith("+00:00")


async def test_paths_may_end_with_a_slash(nacos, nacos2):
    assert await nacos.ok("POST", "/ns/instance/", **INSTANCE) == "ok"
    assert len((await nacos2.ok("GET", "/ns/instance/list/", serviceName="orders"))["hosts"]) == 1


@pytest.mark.parametrize("path", ["/nacos", "/nacos/", "/nacos/index.html"])
async def test_nacos_console_url_redirects_to_the_console(registry, path):
    async with aiohttp.ClientSession() as session, session.get(registry.url + path) as response:
        assert (response.status, response.url.path) == (200, "/console")


async def test_unsupported_method_in_v2_gets_500(nacos2):
    answer = await nacos2.ask("PATCH", "/ns/instance/list")
    assert (answer.status, answer.body["code"]) == (500, 10002)


async def test_nacos_api_can_be_disabled(start):
    registry = await start(nacos_http=False)
    problem = await registry.problem("GET", "/nacos/v1/ns/instance/list?serviceName=orders")
    assert problem["code"] == "not_found"
    assert not registry.server.udp_port


# --- errors common to all endpoints ------------------------------------------------------------------------


async def test_too_large_body_gets_nacos_error(registry, nacos):
    answer = await nacos.ask("POST", "/ns/instance", form={"metadata": "x" * 2_000_000})
    assert (answer.status, answer.media) == (413, TEXT)
    answer = await Nacos(registry, "v2").ask("POST", "/ns/instance", form={"metadata": "x" * 2_000_000})
    assert answer.body["code"] == 30000


async def test_missing_body_gets_nacos_error(start, connect):
    registry = await start(request_timeout=0.1)
    raw = await connect(registry.server.http_port)
    await raw.say(
        b"POST /nacos/v1/ns/instance HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n"
        b"Content-Type: application/x-www-form-urlencoded\r\n\r\n"
    )
    status, body, last = await raw.answer()
    assert (status, last) == (408, True)
    assert body.startswith(b"the request body was not received")


async def test_connection_limit_gets_nacos_error(start, connect):
    registry = await start(max_connections=2, max_sessions=1)
    held = await connect(registry.server.http_port)
    await held.say(HEALTH)
    await held.answer()
    answer = await Nacos(registry).ask("GET", "/ns/instance/list", serviceName="orders")
    assert (answer.status, answer.media) == (503, TEXT)


async def test_instance_limit_gets_nacos_error(start):
    registry = await start(max_instances=1)
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/instance", **INSTANCE)
    answer = await nacos.ask("POST", "/ns/instance", **(INSTANCE | {"port": 81}))
    assert answer.status == 429
    assert "--max-instances" in answer.body


async def test_internal_error_gets_nacos_error(registry, nacos, monkeypatch):
    monkeypatch.setattr(registry.server.registry.catalog.services, "services_in", lambda *_: 1 / 0)
    answer = await nacos.ask("GET", "/ns/service/list", pageNo=1, pageSize=1)
    assert answer == (500, "internal error; see the registry's log for details", TEXT)


# --- v2 ----------------------------------------------------------------------------------------------------


async def test_v2_instances(nacos2):
    assert await nacos2.ok("POST", "/ns/instance", form={**INSTANCE, "metadata": '{"a":"1"}'}) == "ok"
    listed = await nacos2.ok("GET", "/ns/instance/list", serviceName="orders")
    assert listed["hosts"] == [HOST]
    shown = await nacos2.ok("GET", "/ns/instance", **INSTANCE)
    assert shown["serviceName"] == "DEFAULT_GROUP@@orders"
    assert "service" not in shown
    assert await nacos2.ok("PUT", "/ns/instance", form={**INSTANCE, "weight": 3}) == "ok"
    assert (await nacos2.ok("GET", "/ns/instance", **INSTANCE))["weight"] == 3.0
    assert await nacos2.ask("PATCH", "/ns/instance", **INSTANCE, weight=4) == (200, "ok", TEXT)
    batch = {"serviceName": "orders", "metadata": '{"c":"5"}'}
    updated = {"updated": ["10.0.0.1:8080:unknown:DEFAULT:ephemeral"]}
    assert await nacos2.ok("PUT", "/ns/instance/metadata/batch", form=batch) == updated
    assert await nacos2.ok("DELETE", "/ns/instance/metadata/batch", **batch) == updated
    found = await nacos2.ok("GET", "/ns/catalog/instances", serviceName="orders", pageNo=1, pageSize=9)
    assert found["count"] == 1
    none = await nacos2.ok("GET", "/ns/catalog/instances", serviceName="orders", healthyOnly="false")
    assert none == {"instances": [], "count": 0}
    assert await nacos2.ok("DELETE", "/ns/instance", **INSTANCE) == "ok"
    answer = await nacos2.ask("GET", "/ns/instance", **INSTANCE)
    assert (answer.status, answer.body["code"], answer.body["message"]) == (404, 20004, "resource not found")


async def test_1_is_true_in_v2_but_not_in_v1(nacos, nacos2):
    for one, listed in ((nacos2, 1), (nacos, 0)):
        for options in ({}, {"form": {"enabled": "1"}}):
            await one.ok("POST", "/ns/instance", **INSTANCE, **(options or {"enabled": "1"}))
            hosts = (await nacos2.ok("GET", "/ns/instance/list", serviceName="orders", healthyOnly="1"))[
                "hosts"
            ]
            assert len(hosts) == listed


async def test_v2_rejects_unknown_booleans(registry, nacos2):
    for options in ({"enabled": "maybe"}, {"form": {"enabled": "maybe"}}):
        answer = await nacos2.ask("POST", "/ns/instance", **INSTANCE, **options)
        assert (answer.status, answer.body["code"]) == (400, 20002)
        assert answer.body["data"] == "invalid enabled 'maybe': must be true or false"
    assert not registry.core.catalog.services


async def test_v2_names_missing_parameters(nacos2):
    for left_out, kind in [("serviceName", "String"), ("ip", "String"), ("port", "Integer")]:
        for method in ["POST", "PUT", "DELETE", "GET"]:
            given = {name: value for name, value in INSTANCE.items() if name != left_out}
            answer = await nacos2.ask(method, "/ns/instance", **given)
            text = f"Required parameter '{left_out}' type {kind} is not present"
            assert answer.status == 400
            assert answer.body == {"code": 10000, "message": "parameter missing", "data": text}


async def test_v2_error_codes(nacos2):
    for wrong, code in [
        ({"weight": "-1"}, 21001),
        ({"metadata": "x"}, 21002),
        ({"weight": "x"}, 20002),
        ({"ip": "a b"}, 20002),
    ]:
        answer = await nacos2.ask("POST", "/ns/instance", form={**INSTANCE, **wrong})
        assert (answer.status, answer.body["code"]) == (400, code)


async def test_parameter_filter_errors_are_the_same_in_v1_and_v2(nacos2):
    answer = await nacos2.ask("POST", "/ns/instance", form={**INSTANCE, "port": "70000"})
    assert answer == (
        400,
        "Param 'port' is illegal, the value should be between 0 and 65535.\r\n",
        TEXT,
    )


async def test_v2_heartbeat_needs_a_grouped_name(nacos2):
    grouped = INSTANCE | {"serviceName": "DEFAULT_GROUP@@orders"}
    await nacos2.ok("POST", "/ns/instance", **INSTANCE)
    assert await nacos2.ok("PUT", "/ns/instance/beat", **grouped) == heartbeat_response(10200)
    answer = await nacos2.ask("PUT", "/ns/instance/beat", **INSTANCE)
    assert (answer.status, answer.body["code"]) == (400, 20002)


async def test_v2_services(nacos2):
    service = {"serviceName": "orders"}
    missing = await nacos2.ask("GET", "/ns/service", **service)
    assert (missing.status, missing.body["code"]) == (400, 21008)
    assert await nacos2.ok("POST", "/ns/service", form={**service, "protectThreshold": 0.3}) == "ok"
    again = await nacos2.ask("POST", "/ns/service", form=service)
    assert (again.status, again.body["code"]) == (400, 21007)
    assert await nacos2.ok("GET", "/ns/service", **service) == {
        "namespace": "public",
        "serviceName": "orders",
        "groupName": "DEFAULT_GROUP",
        "clusterMap": {},
        "metadata": {},
        "protectThreshold": 0.3,
        "selector": {"type": "none", "contextType": "NONE"},
        "ephemeral": False,
    }
    assert await nacos2.ok("PUT", "/ns/service", form={**service, "metadata": "a=1"}) == "ok"
    assert await nacos2.ok("GET", "/ns/service/list") == {"count": 1, "services": ["orders"]}
    assert await nacos2.ok("DELETE", "/ns/service", **service) == "ok"
    await nacos2.ok("POST", "/ns/service", form={**service, "ephemeral": "true"})
    await nacos2.ok("POST", "/ns/instance", form=INSTANCE)
    not_empty = await nacos2.ask("DELETE", "/ns/service", **service)
    assert (not_empty.status, not_empty.body["code"]) == (400, 21009)
    assert (await nacos2.ok("GET", "/ns/service", **service))["ephemeral"] is True


async def test_v2_persistent_instances(start):
    registry = await start(check_deny=("10.0.0.0/8",))
    nacos2 = Nacos(registry, "v2")
    await nacos2.ok("POST", "/ns/instance", form={**INSTANCE, "ephemeral": "false"})
    assert registry.catalog.durable_records.persistent_instances
    kind = await nacos2.ask("POST", "/ns/instance", form=INSTANCE)
    assert (kind.status, kind.body["code"]) == (400, 30000)
    health = await nacos2.ask("PUT", "/ns/health/instance", form={**INSTANCE, "healthy": "false"})
    assert (health.status, health.body["code"]) == (400, 30000)
    missing = await nacos2.ask("PUT", "/ns/health/instance", form=INSTANCE)
    assert missing.body["data"] == "Required parameter 'healthy' type Boolean is not present"
    await nacos2.ok("DELETE", "/ns/instance", **INSTANCE, ephemeral="false")
    assert not registry.catalog.durable_records.persistent_instances


async def test_v2_server(nacos2):
    assert await nacos2.ok("GET", "/ns/operator/metrics") == {"status": "UP"}
    assert (await nacos2.ok("GET", "/ns/ops/metrics", onlyStatus="false"))["clientCount"] == 0
    assert (await nacos2.ok("GET", "/ns/operator/switches"))["clientBeatInterval"] == 5000
    assert (await nacos2.ok("GET", "/console/namespace/list"))[0]["namespaceShowName"] == "public"
    assert await nacos2.ok("GET", "/console/health/readiness") == "ok"


async def test_v2_clients(registry, nacos2):
    await nacos2.ok("POST", "/ns/instance", form=INSTANCE)
    await nacos2.ok("POST", "/ns/instance", form={**INSTANCE, "serviceName": "other", "ephemeral": "false"})
    headers = {"User-Agent": JAVA}
    query = {"serviceName": "orders", "udpPort": 50000, "app": "shop"}
    await Nacos(registry).ok("GET", "/ns/instance/list", **query, headers=headers)
    id_, other, watcher = "10.0.0.1:8080#true", "10.0.0.1:8080#false", "127.0.0.1:50000#true"
    assert await nacos2.ok("GET", "/ns/client/list") == [id_, other, watcher]
    for one, ephemeral in ((id_, True), (other, False), (watcher, True)):
        shown = await nacos2.ok("GET", "/ns/client", clientId=one)
        assert shown.pop("lastUpdatedTime") > 1_700_000_000_000
        ip, port = one.partition("#")[0].split(":")
        assert shown == {
            "clientId": one,
            "ephemeral": ephemeral,
            "clientType": "ipPort",
            "clientIp": ip,
            "clientPort": port,
        }
    published = await nacos2.ok("GET", "/ns/client/publish/list", clientId=id_)
    assert published == [
        {
            "namespace": "public",
            "group": "DEFAULT_GROUP",
            "serviceName": "orders",
            "registeredInstance": {"ip": "10.0.0.1", "port": 8080, "cluster": "DEFAULT"},
        }
    ]
    assert [p["serviceName"] for p in await nacos2.ok("GET", "/ns/client/publish/list", clientId=other)] == [
        "other"
    ]
    assert await nacos2.ok("GET", "/ns/client/publish/list", clientId=watcher) == []
    assert await nacos2.ok("GET", "/ns/client/subscribe/list", clientId=watcher) == [
        {
            "namespace": "public",
            "group": "DEFAULT_GROUP",
            "serviceName": "orders",
            "subscriberInfo": {"app": "shop", "agent": JAVA, "addr": "127.0.0.1:50000"},
        }
    ]
    assert await nacos2.ok("GET", "/ns/client/subscribe/list", clientId=id_) == []
    service = "/ns/client/service"
    assert await nacos2.ok("GET", f"{service}/publisher/list", serviceName="orders") == []
    at = {"ip": "10.0.0.1", "port": 8080}
    assert await nacos2.ok("GET", f"{service}/publisher/list", serviceName="orders", **at) == [
        {"ip": "10.0.0.1", "port": 8080, "cluster": "DEFAULT", "clientId": id_}
    ]
    found = await nacos2.ok("GET", f"{service}/publisher/list", serviceName="other", **at, ephemeral="false")
    assert [f["clientId"] for f in found] == [other]
    assert await nacos2.ok("GET", f"{service}/subscriber/list", serviceName="orders") == [
        {"clientId": watcher, "ip": "127.0.0.1", "port": 50000}
    ]
    assert await nacos2.ok("GET", f"{service}/subscriber/list", serviceName="orders", port=1) == []
    subscribers = await Nacos(registry).ok("GET", "/ns/service/subscribers", serviceName="orders")
    assert subscribers == {
        "subscribers": [
            {
                "addrStr": "127.0.0.1:50000",
                "agent": JAVA,
                "app": "shop",
                "ip": "127.0.0.1",
                "port": 50000,
                "namespaceId": "public",
                "serviceName": "DEFAULT_GROUP@@orders",
                "cluster": "",
            }
        ],
        "count": 1,
    }
    for path in ("", "/publish/list", "/subscribe/list"):
        answer = await nacos2.ask("GET", f"/ns/client{path}", clientId="10.9.9.9:1#true")
        assert (answer.status, answer.body["code"]) == (404, 20004)
        assert answer.body["data"] == "clientId [ 10.9.9.9:1#true ] not exist"


# --- v3 ----------------------------------------------------------------------------------------------------


async def test_v3_client_api(registry):
    nacos = Nacos(registry, "v3")
    path = "/client/ns/instance"
    answer = await nacos.ask("POST", path, **INSTANCE, heartBeat="true")
    assert answer.body == {"code": 21003, "message": "instance not found", "data": None}
    assert await nacos.ok("POST", path, form={**INSTANCE, "metadata": "a=1"}) == "ok"
    assert await nacos.ok("POST", path, **INSTANCE, heartBeat="true") == "ok"
    assert await nacos.ok("GET", f"{path}/list", serviceName="orders") == [HOST]
    assert await nacos.ok("DELETE", path, **INSTANCE) == "ok"
    assert await nacos.ok("GET", f"{path}/list", serviceName="orders") == []
    await nacos.ok("POST", path, **(INSTANCE | {"serviceName": "other"}), ephemeral="false")
    assert registry.catalog.durable_records.persistent_instances
    missing = await nacos.ask("POST", path, heartBeat="true")
    assert (missing.status, missing.body["code"]) == (400, 10000)


async def test_persistent_registration_leaves_the_fast_path(registry):
    query = "serviceName=orders&ip=10.0.0.1&port=8080&ephemeral=false"
    answer = registry.server.nacos_http.find_fast_path_handler("POST /nacos/v1/ns/instance", query)
    assert answer(FastPathRequest(b"", FastPathHead(0), b"", 0)) is None
    assert not len(registry.catalog.services)

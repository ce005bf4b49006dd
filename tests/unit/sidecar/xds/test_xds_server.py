"""The xDS server in a running sidecar, called by grpcio's xDS client and by a scripted one."""

import asyncio
import contextlib
import json
import socket

import grpc
import pytest
from structlog.testing import capture_logs
from tests.support.sidecar.xds_client import CDS, LDS, AdsStream, Backend, XdsChannel
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.api.sessions.core.message_handlers import MAX_BARRIER_TIMEOUT
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.transport.http_server import ListenError
from rollbook_sidecar.xds import server, watches

pytestmark = pytest.mark.slow


@pytest.fixture
def port(free_port):
    return free_port()


@pytest.fixture
def xds(run, registry, port):
    return lambda **settings: run(registry.address, xds_port=port, **settings)


@pytest.fixture
def backends():
    started = [Backend() for _ in range(3)]
    yield started
    for backend in started:
        backend.stop()


@pytest.fixture
def local(instance):
    return lambda backend, **fields: instance(backend.port, ip="127.0.0.1", **fields)


@pytest.fixture
def acknowledged(registry, service):
    """Return whether the sidecar has acknowledged the current revision of ``orders``."""
    return lambda: any(
        (ack.service, ack.revision) == ("orders", registry.revision(service("orders")))
        for ack in registry.received(protocol.Ack)
    )


@pytest.fixture
def no_ack_timeout(monkeypatch):
    monkeypatch.setattr(watches, "ACK_TIMEOUT", 3600.0)


def read_metric(caller, name):
    return caller.sidecar.metrics.collector_registry.get_sample_value(f"rollbook_sidecar_xds_{name}")


def find_logged(logs, event):
    return [entry for entry in logs if entry["event"] == event]


async def test_calls_follow_weights_and_health(xds, registry, port, backends, local):
    a, b, c = backends
    await registry.push("orders", local(a, weight=0.1), local(b, weight=0.1), local(c, weight=0.6))
    async with xds() as caller:
        with XdsChannel(port, "orders") as channel:
            await channel.reaches(a, b, c)
            assert 0.6 < (await channel.call(500))[c.port] / 500 < 0.9
            await registry.push("orders", local(a), local(b, weight=0), local(c, healthy=False))
            await channel.reaches(a)
        assert read_metric(caller, "rejections_total") == 0


async def test_unusable_instances_do_not_fail_calls(xds, registry, port, backends, local, instance):
    a, b, _ = backends
    await registry.push(
        "orders",
        local(a),
        local(a, cluster="other"),
        instance(a.port, ip="::ffff:7f00:1", cluster="mapped"),
        instance(1, ip="localhost"),
        instance(0, ip="127.0.0.1"),
        instance(2, ip="127.0.0.1", metadata={"gRPC_port": "-1"}),
        instance(3, ip="127.0.0.1", metadata={"gRPC.port": str(b.port)}),
    )
    with capture_logs() as logs:
        async with xds() as caller:
            with XdsChannel(port, "orders.rollbook") as channel:
                await channel.reaches(a, b)
                assert read_metric(caller, "skipped_instances") == 2
                assert read_metric(caller, "rejections_total") == 0
    assert [entry["count"] for entry in find_logged(logs, "xds_instances_skipped")] == [2]


async def test_calls_stay_in_the_zone_until_it_is_unreachable(xds, registry, port, backends, local):
    a, b, _ = backends
    await registry.push("orders", local(a, cluster="east"), local(b, cluster="west", weight=10_000))
    async with xds(cluster="east", prefer_zone=0.5):
        with XdsChannel(port, "orders") as channel:
            await channel.reaches(a)
            a.stop()
            with contextlib.suppress(grpc.RpcError):  # a call can race with the end of the connection
                await channel.call(10)
            await channel.reaches(b)


async def test_zone_preference_applies_once_the_operator_reports_the_zone(xds, registry, port, instance):
    registry.balancing = Balancing(prefer_zone=1.0)
    await registry.push("orders", instance(1, cluster="east"), instance(2, cluster="west"))
    async with xds(service="web", ports="80", ip="127.0.0.1", owner="uid"):
        with AdsStream(port) as stream:
            stream.request("orders")
            assert b"east" not in (await stream.receive()).SerializeToString()
            await registry.push("web", instance(80, cluster="east", owner="uid"))
            assert b"east" in (await stream.receive()).SerializeToString()


async def test_calls_to_an_unknown_service_fail_until_it_is_registered(xds, registry, port, backends, local):
    async def succeeds():
        with contextlib.suppress(grpc.RpcError):
            return await channel.call()

    async with xds():
        with XdsChannel(port, "orders") as channel:
            with pytest.raises(grpc.RpcError, match="no localities") as failed:
                await channel.call()
            assert failed.value.code() == grpc.StatusCode.UNAVAILABLE
            await registry.push("orders", local(backends[0]))
            await until(succeeds)


@pytest.mark.parametrize("name", ["shop@@orders", "a b", "", "a/b", "orders.b@d.ns", "x" * 600])
async def test_malformed_target_does_not_affect_the_others(xds, registry, port, instance, name):
    await registry.push("~orders", instance(1))
    with capture_logs() as logs:
        async with xds():
            with AdsStream(port) as stream:
                stream.request(name, "~orders")
                assert await stream.receive_endpoints() == (name, [])
                assert await stream.receive_endpoints() == ("~orders", [1])
    assert [entry["code"] for entry in find_logged(logs, "xds_target_failed")] == ["bad_value"]


async def test_targets_use_the_host_names_of_the_proxy(xds, registry, port, instance):
    registry.lists[ServiceKey("home", "DEFAULT_GROUP", "orders")] = [instance(1)]
    registry.lists[ServiceKey("eu", "shop", "orders")] = [instance(2)]
    expected = {"orders": [1], "orders.ROLLBOOK": [1], "orders.shop.group.eu.ns.rollbook": [2]}
    async with xds(namespace="home"):
        with AdsStream(port) as stream:
            stream.request(*expected)
            assert dict([await stream.receive_endpoints() for _ in expected]) == expected


@pytest.mark.parametrize("type_url", [LDS, CDS])
async def test_response_has_all_subscribed_resources(xds, port, type_url):
    async with xds():
        with AdsStream(port) as stream:
            stream.request("a", type_url=type_url)
            assert len((await stream.receive()).resources) == 1
            stream.acknowledge("a", type_url=type_url)
            stream.request("a", type_url="an unknown type")
            stream.acknowledge("a", "b", type_url=type_url)
            assert len((await stream.receive()).resources) == 2


async def test_denied_subscription_fails_calls_until_it_is_allowed(xds, registry, port, instance):
    await registry.push("orders", instance(1))
    registry.refusals[protocol.Subscribe] = Problem("forbidden", "no permission to read orders")
    with capture_logs() as logs:
        async with xds() as caller:
            with AdsStream(port) as stream:
                stream.request("orders")
                assert await stream.receive_endpoints() == ("orders", [])
                registry.refusals.clear()
                caller.sidecar.cache.refresh_lists()
                assert await stream.receive_endpoints() == ("orders", [1])
    assert find_logged(logs, "xds_target_failed")[0]["reason"] == "no permission to read orders"


@pytest.mark.usefixtures("no_ack_timeout")
@pytest.mark.parametrize("answer", ["acknowledge", "reject", "unsubscribe", "disconnect"])
async def test_registry_is_acknowledged_after_every_client_has_answered(
    xds, registry, port, instance, acknowledged, answer
):
    await registry.push("orders", instance(1), instance(2))
    with capture_logs() as logs:
        async with xds() as caller:
            with AdsStream(port) as fast, AdsStream(port) as slow:
                for stream, name in ((fast, "orders"), (slow, "orders.rollbook")):
                    stream.request(name)
                    await stream.receive()
                await registry.push("orders", instance(1))
                assert await fast.receive_endpoints() == ("orders", [1])
                fast.acknowledge("orders")
                slow.acknowledge("orders.rollbook")  # acknowledges only the first update
                await slow.receive()
                await fast.synchronize()
                await slow.synchronize()
                await caller.sidecar.client.barrier(
                    timeout=MAX_BARRIER_TIMEOUT
                )  # a round trip to the registry
                assert not acknowledged()
                if answer == "acknowledge":
                    slow.acknowledge("orders.rollbook")
                elif answer == "reject":
                    slow.acknowledge("orders.rollbook", error_detail={"code": 3, "message": "bad list"})
                elif answer == "unsubscribe":
                    slow.request()
                else:
                    slow.__exit__()
                await until(acknowledged)
                if answer == "reject":
                    await slow.synchronize()  # the rejected update is not sent again
                    assert read_metric(caller, "rejections_total") == 1
                    assert find_logged(logs, "xds_update_rejected")[0]["reason"] == "bad list"


@pytest.mark.usefixtures("no_ack_timeout")
async def test_change_that_does_not_affect_the_endpoints_is_not_sent(
    xds, registry, port, instance, acknowledged
):
    await registry.push("orders", instance(1))
    async with xds():
        with AdsStream(port) as stream:
            stream.request("orders")
            await stream.receive()
            stream.acknowledge("orders")
            await registry.push("orders", instance(1, metadata={"v": "2"}), instance(2, healthy=False))
            await until(acknowledged)
            await stream.synchronize()


async def test_stuck_client_delays_only_one_update(xds, registry, port, instance, acknowledged, monkeypatch):
    monkeypatch.setattr(watches, "ACK_TIMEOUT", 0.05)
    await registry.push("orders", instance(1))
    async with xds() as caller:
        with AdsStream(port) as stream:
            stream.request("orders")
            await until(acknowledged)
            monkeypatch.setattr(watches, "ACK_TIMEOUT", 3600.0)
            await registry.push("orders", instance(2))
            await until(acknowledged)
            assert read_metric(caller, "ack_timeouts_total") == 1
            assert [await stream.receive_endpoints() for _ in range(2)] == [("orders", [1]), ("orders", [2])]

            stream.acknowledge("orders")
            await stream.synchronize()
            await registry.push("orders", instance(3))
            await stream.receive()
            await caller.sidecar.client.barrier(timeout=MAX_BARRIER_TIMEOUT)
            assert not acknowledged()


async def test_updates_are_coalesced_for_a_client_that_is_not_reading(
    xds, registry, port, instance, acknowledged, monkeypatch
):
    monkeypatch.setattr(watches, "ACK_TIMEOUT", 0.05)
    many = [instance(number) for number in range(100, 2100)]
    await registry.push("orders", *many)
    async with xds() as caller:
        with AdsStream(port, window=1024) as stream:
            stream.request("orders")
            await until(acknowledged)
            for number in range(1, 11):
                await registry.push("orders", instance(number), *many)
                await until(acknowledged)
            while (await stream.receive_endpoints())[1][0] != 10:
                pass
            assert read_metric(caller, "updates_total") < 6


async def test_cached_endpoints_outlast_the_registry_and_a_restart(
    xds, registry, port, backends, local, tmp_path
):
    a, b, _ = backends
    await registry.push("orders", local(a), local(b))
    with XdsChannel(port, "orders") as running:
        async with xds(cache_dir=tmp_path):
            await running.reaches(a, b)
            await registry.stop()
            with XdsChannel(port, "orders") as new:
                await new.reaches(a, b)
        await running.reaches(a, b)
        async with xds(cache_dir=tmp_path):
            with XdsChannel(port, "orders") as new:
                await new.reaches(a, b)


async def test_no_empty_list_is_sent_while_the_instances_are_unknown(xds, registry, port, instance):
    registry.settled = False
    async with xds(first_lookup_timeout=0):
        with AdsStream(port) as stream:
            stream.request("orders")
            await until(lambda: registry.received(protocol.Ack))
            await stream.synchronize()
            await registry.push("orders", instance(1))
            assert await stream.receive_endpoints() == ("orders", [1])


async def test_service_stays_in_the_cache_only_while_a_stream_uses_it(
    xds, registry, port, instance, monkeypatch
):
    monkeypatch.setattr(watches, "RETRY_INTERVAL", 0.01)
    await registry.push("orders", instance(1))
    await registry.push("users", instance(2))
    async with xds(max_services=1) as caller:
        with AdsStream(port) as second:
            with AdsStream(port) as first:
                first.request("orders")
                await first.receive()
                assert (await caller.get("/services/users"))[1]["code"] == "limit_reached"
                second.request("users")
                assert await second.receive_endpoints() == ("users", [])
            assert await second.receive_endpoints() == ("users", [2])
        await until(lambda: read_metric(caller, "streams") == 0)
        assert caller.sidecar.cache.open_service(ServiceKey("public", "DEFAULT_GROUP", "other"))


@pytest.mark.parametrize(
    ("send", "message"),
    [
        (lambda s: s.request(*map(str, range(1001))), "1001 exceeds the limit of 1000"),
        (lambda s: s.send_bytes(bytes(1_000_000)), "1000000 bytes exceeds the limit of 131072"),
        (lambda s: s.send_bytes(b"\x1a\x05a"), "invalid DiscoveryRequest: a field is truncated"),
    ],
)
async def test_bad_request_ends_only_its_stream(xds, port, send, message):
    async with xds():
        with AdsStream(port) as bad, AdsStream(port) as good:
            send(bad)
            with pytest.raises(grpc.RpcError, match=message):
                await bad.receive()
            await good.synchronize()


async def test_other_methods_are_unimplemented(xds, port):
    async with xds():
        with AdsStream(port, "/other.Service/Delta") as stream, pytest.raises(grpc.RpcError, match="UNIMPL"):
            await stream.receive()


async def test_streams_and_connections_are_limited(xds, port, monkeypatch):
    monkeypatch.setattr(server, "MAX_STREAMS", 1)
    async with xds():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert await reader.read(1)
        with AdsStream(port) as first:
            await first.synchronize()
            await reader.read()  # the idle connection was closed to make room
            writer.close()
            # grpcio uses one connection for both streams.
            with AdsStream(port) as second, pytest.raises(grpc.RpcError, match="streams: the limit is 1"):
                await second.receive()
            await first.synchronize()


async def test_connection_with_another_protocol_is_closed(xds, port):
    async with xds():
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b"HTTP/1.1" not in await reader.read()
        writer.close()


async def test_updates_continue_after_the_pod_has_drained(xds, registry, port, instance):
    async with xds(service="web", ports="80", ip="127.0.0.1") as caller:
        with AdsStream(port) as stream:
            stream.request("orders")
            await stream.receive()
            caller.sidecar.drain.deregister_application()
            await caller.sidecar.drain.wait_until_drained()
            await registry.push("orders", instance(1))
            assert await stream.receive_endpoints() == ("orders", [1])


async def test_bootstrap_is_served_only_if_xds_is_enabled(xds, run, registry, port):
    async with xds() as caller:
        _, bootstrap = await caller.get("/xds/bootstrap")
        assert bootstrap["xds_servers"][0]["server_uri"] == f"127.0.0.1:{port}"
        assert bootstrap["node"] == {"id": "rollbook", "locality": {}}  # Node.js requires both fields
    async with run(registry.address) as caller:
        response, problem = await caller.get("/xds/bootstrap")
        assert response.status == 404
        assert "--xds-port" in json.dumps(problem)


async def test_port_conflicts_name_the_flag(xds, port):
    with pytest.raises(Problem, match="--xds-port"):
        SidecarSettings(registry=("127.0.0.1",), xds_port=8849)
    with socket.create_server(("127.0.0.1", port)), pytest.raises(ListenError, match="--xds-port"):
        async with xds():
            pass

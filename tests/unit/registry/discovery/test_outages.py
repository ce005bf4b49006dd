"""A service that is down stays visible until it recovers or is dismissed, and nothing else is reported."""

import asyncio
import json
import socket
import time

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.nacos.grpc_client import connected
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry, key_of
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.replicas import replicas
from tests.support.timeouts import NEVER, until

from rollbook import protocol
from rollbook.model.records import PersistentInstance, ServiceSettings
from rollbook_cli.commands import main
from rollbook_cli.diagnose.doctor import command as doctor
from rollbook_common.api.bridge_report import ORIGIN_KEY
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.discovery import outage_detection, outage_subscriber_counts
from rollbook_registry.discovery.outage_detection import OutageRecord, OutageState
from rollbook_registry.naming.model.leases import http_lease_id

pytestmark = pytest.mark.slow

ORDERS = key_of("orders")
FAST = {"expiry_tick": 0.02}
SHORT_LIVED = {"preserved.heart.beat.timeout": "100", "preserved.ip.delete.timeout": "200"}


@pytest.fixture(autouse=True)
def logs():
    with structlog.testing.capture_logs() as captured:
        yield captured


@pytest.fixture
async def registry(start):
    registry = await start(**FAST, check_type="none")
    registry.core.complete_initial_sync()
    return registry


def list_down(registry):
    return {o.service: (o.reason, o.subscribers) for o in registry.core.outages.list_outages()}


async def wait_for_down(registry, **expected):
    await until(lambda: list_down(registry) == expected)


async def wait_for_check(registry):
    """Wait until the registry has counted its current subscribers."""
    for _ in range(2):
        counts = registry.core.outages._own_subscribers
        await until(lambda counts=counts: registry.core.outages._own_subscribers is not counts)


def register(registry, port=8080, **fields):
    entry = an_entry(port, **fields)
    registry.core.register_http_instance(http_lease_id(entry), entry)
    return entry


def deregister(registry, entry):
    registry.core.apply(
        lambda c, now: c.registrations.deregister_entries(http_lease_id(entry), [entry.ref], now)
    )


def expire(registry, entry, *, remove=True):
    registry.core.apply(
        lambda c, now: c.expiry.expire_leases([http_lease_id(entry)], now + 1000, remove=remove)
    )


async def subscribe(registry, service="orders"):
    session = await registry.open_raw_session()
    await session.ask(protocol.Subscribe(id=1, service=service), protocol.Snapshot)
    return session


async def run_command(*arguments):
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    return result.exit_code, result.output


async def test_a_service_whose_heartbeats_stop_is_down_even_after_it_leaves_the_catalog(start, logs):
    registry = await start(**FAST, empty_service_after=0.0)
    body = {"ip": "10.0.0.1", "port": 80, "metadata": SHORT_LIVED}
    await registry.request("POST", "/services/payments/instances", json=body)
    await wait_for_down(registry, payments=("expired", 0))
    registry.core.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 1)))
    await wait_for_check(registry)
    assert not len(registry.catalog.services)

    (outage,) = (await registry.request("GET", "/outages"))[1]["outages"]
    assert (outage["service"], outage["instances"]) == ("payments", ["10.0.0.1:80:DEFAULT"])
    assert (await registry.request("GET", "/outages?namespace=other"))[1]["outages"] == []
    assert 'rollbook_services_down{service_namespace="public"} 1.0' in await registry.text("/metrics")
    assert [e["service"] for e in logs if e["event"] == "service_down"] == [str(key_of("payments"))]
    at, port = ("--at", registry.url), str(registry.server.session_port)
    for command in (["top"], ["doctor", "--session-port", port, "--grpc-port", port]):
        status, output = await run_command(*at, *command)
        assert status == 0, output
        assert "payments" in output
        assert "down: its last instance stopped sending heartbeats" in output
    (row,) = (await run_command(*at, "top", "--no-headers"))[1].splitlines()
    assert row.split()[:5] == ["public", "payments", "0", "0", "down:"]
    _, output = await run_command(*at, "explain", "payments", "10.0.0.1:80")
    assert "it was removed because its heartbeats stopped" in output

    await registry.request("POST", "/services/payments/instances", json={"ip": "10.0.0.2", "port": 80})
    assert list_down(registry) == {}
    assert 'rollbook_services_down{service_namespace="public"} 0.0' in await registry.text("/metrics")


async def test_scaling_to_zero_is_an_outage_only_while_there_are_subscribers(registry):
    crashed, last = register(registry, 1), register(registry, 2)
    expire(registry, crashed)
    deregister(registry, last)
    async with (await registry.client()).register(an_entry(service="sdk")):
        pass
    await wait_for_check(registry)
    assert list_down(registry) == {}
    registry.core.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 1000)))
    session = await subscribe(registry)
    await wait_for_down(registry, orders=("no_instances", 1))
    await session.ws.close()
    await wait_for_down(registry)


async def test_a_pod_that_ends_without_being_drained_is_an_outage(registry):
    operator, sidecar = await registry.open_raw_session(), await registry.open_raw_session()
    await operator.attach("operator", kind="operator", epoch=1)
    await operator.register(
        *(an_entry(service=name, owner=name, ready=True) for name in ("drained", "evicted")),
        an_entry(service="job", owner="job", ready=True, beats_required=True),
    )
    await sidecar.attach("sidecar")
    await sidecar.register(an_entry(service="job", owner="job"))
    await sidecar.ask(protocol.Release(id=2), protocol.Done)
    await operator.ask(protocol.Close(id=2, uids=["drained"]), protocol.Done)
    pods = [protocol.GonePod(uid=uid) for uid in ("drained", "evicted", "job")]
    await operator.ask(protocol.Fence(id=3, pods=pods), protocol.Done)
    assert list_down(registry) == {"evicted": ("pod_gone", 0)}


@pytest.mark.parametrize(
    ("fields", "reason"),
    [({"alive": False}, "unhealthy"), ({"enabled": False}, "disabled"), ({"weight": 0}, "zero_weight")],
)
@pytest.mark.parametrize("ephemeral", [True, False])
async def test_instances_that_cannot_receive_traffic_do_not_count(registry, fields, reason, ephemeral):
    writer = registry.server.record_writer
    await writer.write_service_settings(ORDERS, ServiceSettings(protect_threshold=1.0))
    if ephemeral:
        register(registry, **fields)
    else:
        await writer.write_persistent_instance(PersistentInstance(entry=an_entry(ephemeral=False, **fields)))
    await wait_for_check(registry)
    assert list_down(registry) == {}
    await subscribe(registry)
    await wait_for_down(registry, orders=(reason, 1))
    register(registry, 2)
    assert list_down(registry) == {}


async def test_self_preservation_does_not_hide_an_outage(registry):
    expire(registry, register(registry), remove=False)
    assert registry.catalog.get_service(ORDERS).instances
    assert list_down(registry) == {"orders": ("expired", 0)}


async def test_an_unhealthy_replacement_is_not_a_recovery(registry):
    expire(registry, register(registry))
    register(registry, 2, alive=False)
    await wait_for_check(registry)
    assert list_down(registry) == {"orders": ("expired", 0)}


async def test_observers_and_unknown_names_are_not_outages(registry):
    entry, observer = register(registry), await registry.open_raw_session()
    await observer.ask(protocol.Follow(id=1, pattern="*"), protocol.Followed)
    await subscribe(registry, "typo")
    deregister(registry, entry)
    await wait_for_check(registry)
    _, report, _ = await registry.request("GET", "/outages")
    assert report["outages"] == []
    assert [(s["service"], s["subscribers"]) for s in report["unregistered"]] == [("typo", 1)]


DUBBO_NAMES = [
    ("providers:shop.Greeter::", "providers:shop.Greeter"),
    ("providers:shop.Greeter:1.0:", "providers:shop.Greeter:1.0"),
    ("providers:shop.Greeter::eu", "providers:shop.Greeter:eu"),
]


async def subscribe_to_all(registry, *services):
    session = await registry.open_raw_session()
    for number, service in enumerate(services, 1):
        await session.ask(protocol.Subscribe(id=number, service=service), protocol.Snapshot)


async def list_unregistered(registry):
    await wait_for_check(registry)
    return {found.service: found.subscribers for found in registry.core.outages.list_unregistered()}


@pytest.mark.parametrize(("current", "legacy"), DUBBO_NAMES)
async def test_a_missing_dubbo_interface_is_reported_once_under_its_current_name(registry, current, legacy):
    await subscribe_to_all(registry, current, legacy)
    assert await list_unregistered(registry) == {current: 1}


@pytest.mark.parametrize("names", [*DUBBO_NAMES, *(pair[::-1] for pair in DUBBO_NAMES)], ids=" ".join)
async def test_a_dubbo_consumer_needs_only_one_of_its_two_names(registry, names):
    first, second = names
    provider = register(registry, service=first)
    await subscribe_to_all(registry, *names)
    assert (await list_unregistered(registry), list_down(registry)) == ({}, {})

    deregister(registry, provider)
    assert await list_unregistered(registry) == {}
    assert list_down(registry) == {first: ("no_instances", 1)}

    register(registry, service=second)
    assert (await list_unregistered(registry), list_down(registry)) == ({}, {})


@pytest.mark.parametrize("names", [DUBBO_NAMES[0], DUBBO_NAMES[0][::-1]], ids=" ".join)
async def test_a_dubbo_consumer_that_subscribes_to_only_the_missing_name_is_reported(registry, names):
    registered, missing = names
    register(registry, service=registered)
    await subscribe_to_all(registry, *names)
    await subscribe(registry, missing)
    assert await list_unregistered(registry) == {missing: 1}


async def test_other_versions_and_groups_do_not_hide_a_missing_dubbo_interface(registry):
    register(registry, service="providers:shop.Greeter:1.0:")
    missing = ["providers:shop.Greeter:1.0:eu", "providers:shop.Greeter:2.0:", "providers:", "orders:1.0"]
    await subscribe_to_all(registry, "providers:shop.Greeter:1.0:", "providers:shop.Greeter:1.0", *missing)
    assert await list_unregistered(registry) == dict.fromkeys(missing, 1)


async def test_legacy_dubbo_names_do_not_use_up_the_limit_of_unregistered_names(registry, monkeypatch):
    monkeypatch.setattr(outage_subscriber_counts, "MAX_UNREGISTERED", 1)
    current, legacy = DUBBO_NAMES[0]
    register(registry, service=current)
    await subscribe_to_all(registry, current, legacy, "typo")
    assert await list_unregistered(registry) == {"typo": 1}


async def test_nacos_udp_subscribers_count(registry):
    deregister(registry, register(registry))
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        query = f"serviceName=orders&clientIP=127.0.0.1&udpPort={receiver.getsockname()[1]}"
        headers = {"User-Agent": "Nacos-Java-Client:v1.4.8"}
        await registry.exchange("GET", f"/nacos/v1/ns/instance/list?{query}", headers=headers)
        await wait_for_down(registry, orders=("no_instances", 1))


async def test_a_grpc_client_that_closes_its_channel_is_not_an_outage(start):
    registry = await start(
        nacos_grpc=True, grpc_port=0, nacos_reconnection=NEVER, unhealthy_after=NEVER, remove_after=NEVER
    )
    # After a stall, which a busy machine can cause, the registry would keep the client's instance.
    registry.server.nacos_grpc._streams.silence.has_recently_stalled = lambda: False
    async with connected(registry.server.grpc_port) as client:
        await client.register(8080)
    await until(lambda: not registry.catalog.get_service(ORDERS).instances)
    assert list_down(registry) == {}


async def test_missing_instances_are_not_an_outage_during_the_initial_sync(start):
    registry = await start(**FAST, remove_after=600.0)
    await registry.server.record_writer.write_service_settings(ORDERS, ServiceSettings())
    await subscribe(registry)
    await wait_for_check(registry)
    assert (await registry.request("GET", "/outages"))[1] == {
        "outages": [],
        "unregistered": [],
        "settled": False,
    }
    registry.core.complete_initial_sync()
    await wait_for_down(registry, orders=("no_instances", 1))


async def test_a_dismissal_lasts_until_the_next_outage(registry):
    await subscribe(registry)
    expire(registry, register(registry))
    for _ in range(2):
        assert (await registry.request("DELETE", "/outages/orders"))[0] == 204
    await wait_for_check(registry)
    assert list_down(registry) == {}
    delayed = registry.core.outages.export_state()
    expire(registry, register(registry))
    registry.core.outages.merge_state(1, delayed)
    assert list(list_down(registry)) == ["orders"]


async def test_a_dismissal_survives_the_reconnection_of_the_only_subscriber(registry):
    deregister(registry, register(registry))
    session = await subscribe(registry)
    await wait_for_down(registry, orders=("no_instances", 1))
    await registry.request("DELETE", "/outages/orders")
    await session.ws.close()
    await wait_for_check(registry)
    await subscribe(registry)
    await wait_for_check(registry)
    assert list_down(registry) == {}


async def test_a_delayed_report_does_not_bring_back_an_outage_that_has_ended(registry):
    expire(registry, register(registry))
    delayed = registry.core.outages.export_state()
    deregister(registry, register(registry))
    registry.core.outages.merge_state(1, delayed)
    assert list_down(registry) == {}


def test_records_merge_in_any_order():
    lost, dismissed = OutageRecord(ORDERS, 1, ("a",), "expired", 5), OutageRecord(ORDERS, 2, dismissed_at=3)
    assert lost.merge(dismissed) == dismissed.merge(lost) == OutageRecord(ORDERS, 2, ("a",), "expired", 5, 3)


async def test_retention_ends_an_outage_unless_there_are_subscribers(start):
    registry = await start(**FAST, outage_retention=600.0)
    registry.core.complete_initial_sync()
    await subscribe(registry)
    for service in ("orders", "forgotten"):
        expire(registry, register(registry, service=service))
    assert len(list_down(registry)) == 2
    registry.core.outages.wall = lambda: time.time() + 600.0
    await wait_for_down(registry, orders=("expired", 1))


async def test_memory_and_metric_labels_are_bounded(registry):
    count = outage_detection.MAX_OUTAGES + 50
    for n in range(count):
        expire(registry, register(registry, service=f"s{n}", namespace=f"n{n}"))
    registry.core.outages.merge_state(1, OutageState([OutageRecord(ORDERS, 2e9, (), "expired", 2e9)]))
    assert len(list_down(registry)) == outage_detection.MAX_OUTAGES
    assert f"s{count - 1}" in list_down(registry)
    lines = (await registry.text("/metrics")).splitlines()
    values = [float(line.split()[1]) for line in lines if line.startswith("rollbook_services_down")]
    assert (len(values), sum(values)) == (102, outage_detection.MAX_OUTAGES)


async def test_roles_decide_who_sees_and_dismisses_an_outage(start):
    registry = await start_with_users(lambda **more: start(service_roles=True, **more))
    logins = registry.server.logins
    root, ann = [(await logins.log_in(n, SECRET, peer="127.0.0.1")).access_token for n in ("root", "ann")]
    expire(registry, register(registry))
    assert (await registry.request("GET", "/outages"))[0] == 401
    assert (await registry.request("GET", "/outages", token=ann))[1]["outages"] == []
    for access, status in (("read", 403), ("write", 204)):
        role = {"users": ["ann"], "service_grants": [{"access": access, "namespace": "public"}]}
        await registry.request("PUT", "/roles/team", json=role, token=root)
        assert len((await registry.request("GET", "/outages", token=ann))[1]["outages"]) == 1
        assert (await registry.request("DELETE", "/outages/orders", token=ann))[0] == status
    assert list_down(registry) == {}


async def test_replicas_share_outages_subscribers_and_dismissals(tmp_path):
    async with replicas(tmp_path, expiry_tick=0.05) as cluster:
        first, second, third = three = await cluster.ready()
        for replica in three:
            replica.core.complete_initial_sync()
        lost, scaled = register(first, service="lost"), register(first)
        await until(lambda: all(r.ports() and r.ports("lost") for r in three))
        await subscribe(second)
        expire(first, lost)
        deregister(first, scaled)
        for replica in three:
            await wait_for_down(replica, lost=("expired", 0), orders=("no_instances", 1))
        await until(lambda: len({repr(r.core.outages.list_outages()) for r in three}) == 1)

        await third.request("DELETE", "/outages/orders")
        for replica in three:
            await wait_for_down(replica, lost=("expired", 0))
        await third.stop()
        (third,) = await cluster.ready(2)
        await until(lambda: third.core.outages.list_outages() == first.core.outages.list_outages())
        register(second, service="lost")
        for replica in (first, second, third):
            await wait_for_down(replica)


async def test_removed_instances_can_be_found_by_address(registry):
    gone, back = register(registry, 1), register(registry, 2)
    for entry in (gone, back):
        expire(registry, entry)
    register(registry, 2)
    steps = registry.core.history.find_removed_instances(
        registry.catalog.services, lambda event: event.key.startswith(gone.ip)
    )
    assert [(event.key, event.reason) for event in finish_steps(steps)] == [(gone.ref.key, "expired")]


async def test_explanation_attributes_imported_instance_health_to_its_origin(registry):
    entry = register(registry, alive=False, metadata={ORIGIN_KEY: "old"})
    text = await registry.text(f"/services/orders/instances/{entry.ref.key}/explain")
    assert text.count("the registry that it was imported from reports it as unhealthy") == 2
    assert "health check" not in text


async def test_drift_is_ruled_out_only_while_an_operator_is_connected(registry):
    assert "Drift cannot be detected" in (await run_command("--at", registry.url, "drift"))[1]
    operator = await registry.open_raw_session()
    await operator.attach("operator", kind="operator")
    await operator.register(an_entry(owner="pod", ready=True))
    assert "No drift detected" in (await run_command("--at", registry.url, "drift"))[1]
    await operator.ws.close()
    await until(lambda: not registry.catalog.operators.has_operator)
    assert (await registry.request("GET", "/drift"))[1] == {"disagreements": [], "operator_connected": False}


async def test_doctor_needs_only_one_local_server(registry, monkeypatch):
    port = str(registry.server.session_port)
    command = ("doctor", "-o", "json", "--session-port", port, "--grpc-port", port)
    monkeypatch.setattr(doctor, "LOCAL_SIDECAR", f"127.0.0.1:{free_port()}")
    monkeypatch.setattr(doctor, "LOCAL_REGISTRY", registry.url)
    status, output = await run_command(*command)
    assert status == 0, output
    monkeypatch.setattr(doctor, "LOCAL_REGISTRY", f"127.0.0.1:{free_port()}")
    status, output = await run_command(*command)
    assert (status, [finding["level"] for finding in json.loads(output)]) == (1, ["error", "error"])

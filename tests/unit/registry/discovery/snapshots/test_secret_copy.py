"""Tests for a registry pod that takes over the instances of its predecessor through a Secret."""

import asyncio
import base64
import lzma
import random
import uuid

import pytest
from click.testing import CliRunner
from tests.support.nacos.grpc_client import connected, ports
from tests.support.registry.replaceable_registry import replaceable_registry
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import ServiceKey
from rollbook.protocol import GonePod
from rollbook_cli.commands import main
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.snapshots import secret_copy
from rollbook_registry.naming.model.leases import LeaseKind

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")
MISSING = ServiceKey("public", "DEFAULT_GROUP", "missing")


@pytest.fixture
async def pods(tmp_path, monkeypatch):
    for name in ("SAVE_INTERVAL", "RETRY_PAUSE"):
        monkeypatch.setattr(secret_copy, name, 0.01)
    monkeypatch.setattr(secret_copy, "API_TIMEOUT", 600)
    async with replaceable_registry(tmp_path, monkeypatch, "orders") as pods:
        yield pods


def registered_ports(registry):
    service = registry.catalog.get_service(ORDERS)
    return {instance.port for instance in service.instances.values()} if service else set()


def read_copy(pods):
    return lzma.decompress(base64.b64decode(pods.secret["snapshot.xz"])) if pods.secret else b""


async def crash(pods):
    """Replace the registry with one that loads a recent periodic copy instead of the final copy."""
    for service in ("first-marker", "second-marker"):
        await pods.register(1, service=service)
        await until(lambda: service.encode() in read_copy(pods))  # noqa: B023
    before_crash = pods.secret
    await pods.stop()
    pods.secret = before_crash
    return await pods.replace()


async def run_doctor(registry):
    return (await asyncio.to_thread(CliRunner().invoke, main, ["--at", registry.url, "doctor"])).stdout


async def test_lookups_return_the_stable_version_before_it_registers_again(pods):
    await pods.register(1)
    for _ in range(2):
        await pods.stop()
        pods.failures = [429, 503]
        registry = await pods.replace()
        await pods.register(2, "v2")
        async with connected(registry.server.grpc_port) as caller:
            assert ports((await caller.subscribe())[1]["serviceInfo"]) == [1]


async def test_the_copy_is_updated_while_the_registry_runs(pods):
    async with connected(pods.registry.server.grpc_port) as provider:
        await provider.register(1, ip="127.0.0.1")
        await until(lambda: b"orders" in read_copy(pods))
    await until(lambda: b"orders" not in read_copy(pods))


async def test_an_unchanged_copy_is_refreshed(pods, monkeypatch):
    monkeypatch.setattr(secret_copy, "REFRESH_INTERVAL", 0.02)
    await pods.register(1)
    for _ in range(3):
        pods.secret = {}
        await until(lambda: pods.secret)


async def test_a_restarted_container_prefers_its_own_snapshot(pods):
    await pods.register(1)
    directory = pods.registry.server.settings.data_dir
    await pods.replace()
    await pods.register(2)
    assert registered_ports(await pods.replace(data_dir=directory)) == {1}


@pytest.mark.parametrize("fault", ["empty", "forbidden", "outdated", "truncated", "garbage", "unavailable"])
async def test_a_pod_without_a_usable_copy_starts_empty(pods, monkeypatch, fault):
    await pods.register(1)
    await pods.stop()
    if fault == "empty":
        pods.secret = {}
    elif fault == "forbidden":
        pods.is_read_only = True
    elif fault == "outdated":
        monkeypatch.setattr(secret_copy, "MAX_AGE", -1)
    elif fault == "unavailable":
        monkeypatch.setattr(secret_copy, "API_TIMEOUT", 0.1)
        pods.failures = [503] * 100_000
    else:
        pods.secret["snapshot.xz"] = pods.secret["snapshot.xz"][:80] if fault == "truncated" else "QUFB" * 20
    assert registered_ports(await pods.replace()) == set()


async def test_doctor_warns_until_the_copy_can_be_saved(pods):
    copy = pods.registry.server.snapshot_copy
    pods.failures = [404] * 100_000
    await pods.register(1)
    await until(lambda: copy.failure)
    assert "cannot write the Secret rollbook/snapshot" in await run_doctor(pods.registry)
    assert 'rollbook_snapshots_total{outcome="copy_failed"}' in await pods.registry.text("/metrics")
    pods.failures = []
    await until(lambda: not copy.failure)
    assert "snapshot copy" not in await run_doctor(pods.registry)


@pytest.mark.parametrize("limit", ["MAX_SECRET_BYTES", "MAX_SNAPSHOT_BYTES"])
async def test_a_snapshot_that_does_not_fit_removes_the_outdated_copy(pods, monkeypatch, limit):
    await until(lambda: pods.secret)
    monkeypatch.setattr(secret_copy, limit, 100)
    await pods.register(1)
    await until(lambda: "do not fit" in pods.registry.server.snapshot_copy.failure)
    assert not pods.secret


@pytest.mark.parametrize("count", [200, pytest.param(5000, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("is_relayed", [False, True])
async def test_up_to_five_thousand_pods_fit_into_the_secret(pods, is_relayed, count):
    """Pods compress poorly, because both the operator and a sidecar register them under random IDs."""
    rng, commands, now = random.Random(1), pods.registry.catalog.registrations, pods.registry.core.now()
    commands.attach_lease("operator", kind=LeaseKind.OPERATOR, term=0, epoch=1, holder=object(), now=now)
    for _ in range(count):
        uid, lease = (str(uuid.UUID(int=rng.getrandbits(128))) for _ in range(2))
        service, ip = f"service-{rng.randrange(500)}", f"127.1.{rng.randrange(256)}.{rng.randrange(256)}"
        metadata = {"pod": f"{service}-{rng.getrandbits(24):x}", "node": f"node-{rng.randrange(200)}"}
        entry = Entry(service=service, ip=ip, port=8080, owner="" if is_relayed else uid, metadata=metadata)
        commands.attach_lease(lease, kind=LeaseKind.SESSION, term=0, holder=object(), now=now)
        commands.register_entries(lease, [entry], now, registrant=f"pod:{uid} {ip}")
        reported = make_pod_report(uid, ip, ReportedState.READY) if is_relayed else entry
        commands.register_entries("operator", [reported], now)
    catalog = (await pods.replace()).catalog
    assert (catalog.lease_count, len(catalog.get_lease("operator").entries)) == (count + 1, count)


async def test_a_client_can_deregister_an_instance_before_it_has_registered_it_again(pods):
    async def deregister(port=1):
        async with connected(pods.registry.server.grpc_port) as other:
            instance = {"ip": "127.0.0.1", "port": port}
            _, response = await other.about("InstanceRequest", type="deregisterInstance", instance=instance)
            assert response["success"]
        return registered_ports(pods.registry)

    async with connected(pods.registry.server.grpc_port) as provider:
        await provider.register(1, ip="127.0.0.1")
        assert await deregister() == {1}  # The instance still belongs to an open connection.
        assert registered_ports(await pods.replace()) == {1}
    assert await deregister(-1) == {1}
    assert await deregister() == set()


async def test_a_restored_instance_stays_until_its_timeout_although_its_peers_have_returned(pods):
    async with connected(pods.registry.server.grpc_port) as provider:
        await provider.register(1, ip="127.0.0.1")
        registry = await pods.replace(
            heartbeat_interval=0.5, unhealthy_after=2, remove_after=3, nacos_reconnection=1
        )
    restored_at = registry.catalog.leases.by_id[next(iter(registry.catalog.leases.by_id))].last_heartbeat
    async with connected(registry.server.grpc_port) as peer:
        await peer.register(2, ip="127.0.0.1")
        await until(lambda: 1 not in registered_ports(registry))
    assert registry.core.now() >= restored_at + 3


async def test_after_a_crash_a_stopped_provider_stays_until_the_operator_reports_its_pod_gone(pods):
    await pods.register(1)
    await pods.register(2, ip="127.0.0.2")
    registry = await crash(pods)
    assert registered_ports(registry) == {1, 2}
    operator = await registry.client(kind="operator", epoch=1)
    operator.fence_pods(GonePod(uid="pod", ips=["127.0.0.2"]))
    await until(lambda: registered_ports(registry) == {1})


async def test_changes_between_two_periodic_saves_are_saved_only_at_shutdown(pods, monkeypatch):
    await pods.register(1)
    await pods.stop()
    monkeypatch.setattr(secret_copy, "SAVE_INTERVAL", 600)
    final_copy = pods.secret["snapshot.xz"]
    registry = await pods.replace()
    await until(lambda: pods.secret["snapshot.xz"] != final_copy)
    first_copy = dict(pods.secret)
    async with connected(registry.server.grpc_port) as provider:
        await provider.register(2, ip="127.0.0.1")
        await provider.deregister(2)
    assert (await registry.request("DELETE", "/services/orders/instances/127.0.0.1:1"))[0] == 204
    await pods.register(3)
    assert pods.secret == first_copy
    assert registered_ports(await pods.replace()) == {3}


@pytest.mark.parametrize("has_volume", [True, False])
async def test_an_http_client_has_extra_time_only_until_it_returns(pods, has_volume):
    for service in ("orders", "missing"):
        await pods.register(1, service=service)
    settings = {"heartbeat_interval": 0.5, "unhealthy_after": 2, "nacos_reconnection": 600}
    if has_volume:
        settings |= {"data_dir": pods.registry.server.settings.data_dir, "snapshot_secret": ""}
    catalog = (await pods.replace(**settings)).catalog
    await pods.register(1, service="missing")
    await until(lambda: not catalog.get_service(MISSING).healthy)
    assert catalog.get_service(ORDERS).healthy == 1


@pytest.mark.parametrize("name", ["snapshot", "a/b/c", "a/..", "A/b", "a/b?c"])
def test_the_name_of_the_secret_is_validated(name):
    with pytest.raises(Problem, match="NAMESPACE/NAME"):
        RegistrySettings(snapshot_secret=name)

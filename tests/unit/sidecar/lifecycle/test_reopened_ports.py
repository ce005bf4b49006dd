"""An application that a real sidecar cannot check follows its readiness probe whenever its port is in use."""

import contextlib
import math
import socket

import pytest
from tests.support.network.ports import free_port
from tests.support.platforms.markers import requires_proc
from tests.support.registry.catalog import ORDERS
from tests.support.registry.replicas import replicas
from tests.support.timeouts import until

from rollbook import Client, Entry
from rollbook_registry.naming.model import merge
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = [pytest.mark.slow, requires_proc]

POD_IP, UID = "127.0.0.2", "uid-1"


def listen_for_udp(port):
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((POD_IP, port))
    return server


def listen_on_loopback(port):
    return socket.create_server(("127.0.0.1", port), backlog=4096)


@pytest.fixture(autouse=True)
def _settle_immediately(monkeypatch):
    monkeypatch.setattr(merge, "_READINESS_SETTLING_TIME", 0)


@contextlib.asynccontextmanager
async def run_ready_pod(registry, port):
    """Run a sidecar, and report its pod as ready in place of the operator."""
    settings = SidecarSettings(
        registry=(registry.address,),
        service="orders",
        ip=POD_IP,
        owner=UID,
        ports=str(port),
        lookup_port=0,
        hooks_port=free_port(),
        check_interval=0.1,
        linger=0.0,
        grace_period=0.1,
    )
    entry = Entry(
        service="orders", ip=POD_IP, port=port, owner=UID, ready=True, probed=True, beats_required=True
    )
    sidecar = Sidecar(settings)
    async with (
        Client(registry.address, kind="operator") as operator,
        operator.register(entry),
        sidecar.running(),
    ):
        yield sidecar


def list_health(*registries):
    services = [each.catalog.get_service(ORDERS) for each in registries]
    return [instance.healthy for service in services if service for instance in service.instances.values()]


@pytest.mark.parametrize("listen", [listen_for_udp, listen_on_loopback])
async def test_every_replica_follows_a_port_that_closes_for_a_while(tmp_path, listen):
    port = free_port()
    async with replicas(tmp_path, 2, heartbeat_interval=0.2) as cluster:
        both = await cluster.ready()
        async with run_ready_pod(both[0], port):
            for _ in range(2):
                await until(lambda: list_health(*both) == [False, False])
                with listen(port):
                    await until(lambda: list_health(*both) == [True, True])


async def test_a_closed_port_is_remembered_across_a_restart_of_the_registry(tmp_path, monkeypatch):
    port = free_port()
    async with replicas(tmp_path, 1, heartbeat_interval=0.2) as cluster:
        (registry,) = await cluster.ready()
        async with run_ready_pod(registry, port) as sidecar:
            await until(lambda: list_health(registry) == [False])
            # From now on, only the saved state can overrule the readiness probe.
            monkeypatch.setattr(merge, "_READINESS_SETTLING_TIME", math.inf)
            await registry.stop()
            await until(lambda: sidecar.registrar.state == "registering")
            (registry,) = await cluster.ready()
            await until(lambda: sidecar.registrar.state == "registered")
            assert list_health(registry) == [False]
            with listen_for_udp(port):
                await until(lambda: list_health(registry) == [True])


async def test_a_udp_application_recovers_after_the_drain_for_a_container_restart(tmp_path):
    port = free_port()
    async with replicas(tmp_path, 1, heartbeat_interval=0.2) as cluster:
        (registry,) = await cluster.ready()
        with listen_for_udp(port):
            async with run_ready_pod(registry, port) as sidecar:
                await until(lambda: list_health(registry) == [True])
                await sidecar.drain.wait_until_drained()
                assert list_health(registry) == [False]
                await until(lambda: list_health(registry) == [True])

"""Official clients reach a registry with production settings through a sidecar's relay."""

import contextlib

import pytest
import pytest_asyncio
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.kubernetes.rollbook_processes import Sidecar
from tests.support.network.certificates import Authority
from tests.support.registry.servers import starter
from tests.support.timeouts import LONG_TIMEOUT, until

from rollbook import Entry
from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.leases import LeaseKind
from sdks import GRPC, KINDS, entry
from sdks.registry_process import free_port_pair

POD_IP, UID = "127.0.0.1", "11111111-2222-3333-4444-555555555555"
PORT, NEIGHBOR_PORT = 8080, 8081
INSTANCE = entry(PORT, ip=POD_IP)
NEIGHBOR = Entry(namespace="shop", service="orders", ip=POD_IP, port=NEIGHBOR_PORT, owner="neighbor")
OLD_LOGIN = {"username": "old-user", "password": "old-password"}
PRODUCTION = {
    "auth": "kubernetes",
    "nacos_auth": True,
    "nacos_context_path": "/",
    "service_roles": True,
    "tls_required": True,
    "kubernetes_namespaces": ("*=./*",),
    "operator_account": "rollbook/operator",
    "nacos_grpc": True,
    "grpc_port": 0,
}
ORDERS = ServiceKey("shop", "DEFAULT_GROUP", "orders")


class Pod:
    """A pod in the namespace ``shop``, with its registry and the session of a neighboring pod."""

    def __init__(self, stack, directory):
        self._stack, self._directory = stack, directory
        self._key, self._authority = Key("k1"), Authority(directory)
        self.port = free_port_pair()

    async def start(self):
        kube = ApiServer(self._key)
        await self._stack.enter_async_context(kube.server)
        start = await self._stack.enter_async_context(starter(self._directory / "data", self._authority))
        self.registry = await start(ApiServerClient(kube.url, ssl_context=None, token="own"), **PRODUCTION)
        self.neighbor = await self.registry.client(token=lambda: self._key.token(uid=NEIGHBOR.owner))
        operator = await self.registry.client(kind="operator", epoch=1, token=self._issue_operator_token)
        operator.put(make_pod_report(UID, POD_IP, ReportedState.READY))
        await until(lambda: self.registry.catalog.groups.nacos_pods.find_pod(UID))
        await self.start_sidecar()

    def _issue_operator_token(self):
        return self._key.token(account="rollbook/operator", uid="operator")

    async def start_sidecar(self):
        token_file = self._directory / "token"
        token_file.write_text(self._key.token(uid=UID))
        sidecar = Sidecar(
            self.registry.address, None, NACOS_PORT=str(self.port), TOKEN_FILE=str(token_file),
            REGISTRY_CA=self._authority.pem, OWNER=UID, IP=POD_IP,
        )  # fmt: skip
        self.sidecar = await self._stack.enter_async_context(sidecar)
        await sidecar.wait_for_log_event("serving")

    async def publish(self, content):
        token = self._issue_operator_token()
        path = "/configs/app.yaml?namespace=shop"
        status, body, _ = await self.registry.request("PUT", path, data=content, token=token)
        assert status < 300, body

    async def register_neighbor(self):
        self.neighbor.put(NEIGHBOR)
        await self.neighbor.confirmed(NEIGHBOR.ref)

    def get_service(self):
        return self.registry.catalog.get_service(ORDERS)

    def healthy_ports(self):
        return sorted(each.port for each in self.get_service().instances.values() if each.healthy)

    def has_missed_heartbeats(self):
        """Return whether any instance became unhealthy or was removed because its heartbeats stopped."""
        events = self.registry.core.history.service_events(ORDERS)
        return any(event.reason in {EventReason.SILENT, EventReason.EXPIRED} for event in events)

    def has_connected_publisher(self):
        leases = self.registry.catalog.leases.by_id.values()
        return any(each.kind is LeaseKind.CONNECTION and each.holder and each.entries for each in leases)


@pytest_asyncio.fixture(loop_scope="session")
async def pod(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        pod = Pod(stack, tmp_path)
        await pod.start()
        await pod.publish("a: 1")
        yield pod


@pytest_asyncio.fixture(loop_scope="session")
async def client(pod, kind, own_clients):
    """The pod's application. It has registered an instance, and watches its service and a configuration."""
    client = await own_clients.start_client(
        kind, server=f"127.0.0.1:{pod.port}", namespace="shop", request_timeout_ms=30_000, **OLD_LOGIN
    )
    await client.subscribe("orders")
    await client.register("orders", INSTANCE)
    await client.sees_ports("orders", PORT)
    assert await client.get_config("app.yaml") == "a: 1"
    await client.listen_config("app.yaml")
    return client


def list_kinds(kinds, *, quick):
    return [kind if kind in quick else pytest.param(kind, marks=pytest.mark.thorough) for kind in kinds]


@pytest.mark.parametrize("kind", list_kinds([*KINDS, "python1"], quick={"java", "node"}))
async def test_client_with_an_old_password_uses_discovery_and_configurations(pod, client):
    await pod.register_neighbor()
    await pod.publish("a: 2")
    await client.sees_ports("orders", PORT, NEIGHBOR_PORT)
    await client.sees_text("app.yaml", "a: 2")
    await client.deregister("orders", INSTANCE)
    await client.sees_ports("orders", NEIGHBOR_PORT)
    assert pod.sidecar.find_log_events("nacos_relay_failed") == []


@pytest.mark.parametrize("kind", list_kinds(GRPC, quick={"go"}))
async def test_instance_outlives_a_killed_sidecar_but_not_a_killed_client(pod, client):
    version = pod.get_service().version
    pod.sidecar.process.kill()
    await until(lambda: not pod.has_connected_publisher())
    await pod.publish("a: 2")
    await pod.start_sidecar()
    # nacos-sdk-python checks only every 30 seconds whether it must register again.
    await until(pod.has_connected_publisher, LONG_TIMEOUT)
    # Even a brief removal would have changed the version.
    assert (pod.healthy_ports(), pod.get_service().version) == ([PORT], version)

    await client.sees_text("app.yaml", "a: 2")
    await pod.register_neighbor()
    await client.sees_ports("orders", PORT, NEIGHBOR_PORT)

    await client.kill()
    await until(lambda: pod.healthy_ports() == [NEIGHBOR_PORT])
    assert not pod.has_missed_heartbeats()


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["go", "java"])
async def test_moving_a_relayed_client_removes_no_instance(pod, client):
    version = pod.get_service().version
    server = pod.registry.server.nacos_grpc
    (old,) = [stream for stream in server.list_streams() if stream.connection.published_entries]
    assert old.is_movable
    old.ask_to_move()
    await until(lambda: old.connection is None and pod.has_connected_publisher(), LONG_TIMEOUT)
    assert (pod.healthy_ports(), pod.get_service().version) == ([PORT], version)

    await client.kill()
    await until(lambda: pod.get_service() is None or not pod.healthy_ports())
    assert not pod.has_missed_heartbeats()


async def test_the_relay_serves_another_context_path(pod, own_clients):
    client = await own_clients.start_client(
        "java1", server=f"127.0.0.1:{pod.port}", namespace="shop", contextPath="/", **OLD_LOGIN
    )
    await client.register("orders", INSTANCE)
    assert await client.get_config("app.yaml") == "a: 1"

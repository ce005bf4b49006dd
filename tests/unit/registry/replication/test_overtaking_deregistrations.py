"""A client's requests take effect in order, even if they reach different replicas faster than writes do."""

import asyncio
import json

import pytest
from tests.support.nacos.http_client import Nacos
from tests.support.registry.replicas import replicas
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT, until

from rollbook_registry.replication.core.messages import NotifierAnswer, NotifierRequest, decode_peer_message

pytestmark = pytest.mark.slow

ENDPOINT = {"ip": "127.0.0.1", "port": 8080}
INSTANCE = "/services/orders/instances/127.0.0.1:8080"


class SlowLink:
    """Holds the messages from one replica to another, and delivers them in order when ``until`` is sent."""

    def __init__(self, sender, receiver, *, until=(NotifierRequest, NotifierAnswer)):
        self._replication, self._ordinal, self._until = sender.replication, receiver.ordinal, until
        self._send, self._held = sender.replication._send_to_peer, []
        self._replication._send_to_peer = self._hold

    def _hold(self, ordinal, data):
        if ordinal != self._ordinal:
            self._send(ordinal, data)
            return
        self._held.append(data)
        if isinstance(decode_peer_message(data), self._until):
            self._deliver()

    def _deliver(self):
        while self._held:
            self._send(self._ordinal, self._held.pop(0))

    def restore(self):
        self._deliver()
        self._replication._send_to_peer = self._send


class NacosClient:
    async def register(self, replica, **fields):
        await Nacos(replica).ok("POST", "/ns/instance", serviceName="orders", **ENDPOINT, **fields)

    async def update(self, replica):
        await self.register(replica, weight=2)

    async def send_heartbeat(self, replica):
        await Nacos(replica).ok("PUT", "/ns/instance/beat", serviceName="orders", beat=json.dumps(ENDPOINT))

    async def deregister(self, replica, **fields):
        await Nacos(replica).ok("DELETE", "/ns/instance", serviceName="orders", **ENDPOINT, **fields)


class NativeClient:
    def __init__(self, query=""):
        self._query = query

    async def register(self, replica, **fields):
        assert (await replica.request("POST", "/services/orders/instances", json=ENDPOINT | fields))[0] == 201

    async def update(self, replica):
        assert (await replica.request("PATCH", INSTANCE, json={"weight": 2}))[0] == 200

    async def send_heartbeat(self, replica):
        await replica.request("PUT", f"{INSTANCE}/beat", json=ENDPOINT)

    async def deregister(self, replica, **_):
        assert (await replica.exchange("DELETE", INSTANCE + self._query))[0] == 204


@pytest.fixture(
    params=[NacosClient(), NativeClient(), NativeClient("?force=true")], ids=["nacos", "native", "forced"]
)
def client(request):
    return request.param


@pytest.fixture
async def cluster(tmp_path):
    """Three replicas that do not consider each other lost while a link holds their pings."""
    async with (
        serve_scripted_etcd() as (etcd, url),
        replicas(tmp_path, etcd_endpoints=(url,), peer_timeout=TIMEOUT, check_type="none") as cluster,
    ):
        cluster.etcd = etcd
        await cluster.ready()
        yield cluster


async def list_ports_after_delivery(cluster, *links):
    for link in links:
        link.restore()
    await cluster.wait_for_convergence()
    return [replica.ports() for replica in cluster.running.values()]


@pytest.mark.parametrize("earlier", ["register", "send_heartbeat"])
async def test_a_deregistration_wins_over_a_registration_that_it_overtakes(cluster, client, earlier):
    first, second, _ = cluster.running.values()
    links = [SlowLink(first, second), SlowLink(cluster.running[2], second)]
    await getattr(client, earlier)(first)
    await until(first.ports)
    await client.deregister(second)
    assert await list_ports_after_delivery(cluster, *links) == [[]] * 3


async def test_a_deregistration_wins_over_an_update_that_it_overtakes(cluster, client):
    first, second, third = cluster.running.values()
    await client.register(second)
    await cluster.wait_for_convergence()
    links = [SlowLink(first, second), SlowLink(third, second)]
    await client.update(first)
    await client.deregister(second)
    assert await list_ports_after_delivery(cluster, *links) == [[]] * 3


async def test_a_heartbeat_that_overtakes_a_deregistration_does_not_undo_it(cluster, client):
    first, second, third = cluster.running.values()
    links = [SlowLink(first, third), SlowLink(second, third)]
    await client.register(first)
    await client.deregister(second)
    await client.send_heartbeat(third)
    assert third.ports() == []
    assert await list_ports_after_delivery(cluster, *links) == [[]] * 3


async def test_a_later_registration_survives_on_a_replica_that_missed_the_first_one(cluster, client):
    first, second, third = cluster.running.values()
    links = [SlowLink(first, third), SlowLink(second, third)]
    await client.register(first)
    await until(second.ports)
    await client.deregister(second)
    await client.register(third)
    assert await list_ports_after_delivery(cluster, *links) == [[8080]] * 3


async def test_a_deregistration_deletes_a_persistent_instance_that_it_overtakes(cluster, client):
    first, second, _ = cluster.running.values()
    etcd = cluster.etcd
    # Write the record back while the watches are stalled, as if a third replica had just registered it.
    before = etcd.at().keys()
    await client.register(first, ephemeral=False)
    records = {key: one.value for key, one in etcd.at().items() if key not in before and b"8080" in key}
    await client.deregister(first, ephemeral=False)
    await cluster.wait_for_convergence()
    etcd.watches_stalled = True
    etcd.commit(records)
    etcd.asked.clear()
    deregistration = asyncio.create_task(client.deregister(second, ephemeral=False))
    await until(lambda: deregistration.done() or any(path.endswith("range") for _, path in etcd.asked))
    etcd.watches_stalled = False
    etcd.wake_watches()
    await deregistration
    assert records
    assert not records.keys() & etcd.at().keys()


async def test_a_replica_that_does_not_respond_does_not_prevent_a_deregistration(tmp_path):
    async with replicas(tmp_path) as cluster:
        first, second, third = await cluster.ready()
        await NacosClient().register(first)
        await until(second.ports)
        SlowLink(third, second, until=())
        await NacosClient().deregister(second)
        assert first.ports() == second.ports() == []

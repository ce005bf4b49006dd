"""An address changes hands between the two sides. These tests also run against a real Nacos server."""

import asyncio
import json
import time

import aiohttp
import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.fake_naming import EDIT_LIFETIME, UNHEALTHY_AFTER
from tests.support.nacos.migration_cli import Cli

from rollbook import Entry, ServiceKey
from rollbook_common.nacos.messages import GrpcInstance

pytestmark = pytest.mark.slow

IP = "127.0.0.1"
ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


def entry(port, **fields):
    return Entry(service="orders", ip=IP, port=port, **fields)


class Scene:
    """A registry and a Nacos server. With the fake server, waiting for a timeout takes no time."""

    def __init__(self, sides, east, nacos, fake):
        self.sides, self.east, self.nacos, self.fake = sides, east, nacos, fake
        self.service = nacos.service()

    async def start_bridge(self, *, as_process=False):
        nacos = self.nacos
        start = self.sides.bridge_process if as_process else self.sides.bridge
        return await start(f"--remote={nacos.address}", f"--namespaces=public={nacos.namespace}")

    async def wait_in_nacos(self, *expected):
        """Wait until callers receive these ports, each with its origin and health."""

        async def read():
            found = await self.nacos.instances(self.service)
            return sorted((i.port, i.metadata.get("sourceClusterId", ""), i.healthy) for i in found)

        await until(read, lambda seen: seen == list(expected), expected)

    async def wait_in_rollbook(self, is_expected):
        async def read():
            return self.east.follow(ORDERS).view.instances

        await until(read, is_expected, "Rollbook lists the expected instances")
        return await read()

    async def register_over_http(self, port):
        """Register as a 1.x client that is killed before its first heartbeat."""
        await self.nacos.call("POST", "/v1/ns/instance", self.service, ip=IP, port=port)

    async def take_offline(self, port):
        await self.nacos.edit_instance(self.service, IP, port, enabled=False)

    async def wait_for_timer(self, port, *, after=0):
        """Wait until the edit at this port has begun to expire. A real server does not reveal this."""
        if self.fake is None:
            return await asyncio.sleep(5)

        async def read():
            return self.fake.edit_timers.get((self.service, IP, port, "DEFAULT"), 0)

        await until(read, lambda started_at: started_at > after, "the edit's timer is running")
        return None

    async def pass_time(self, seconds):
        if self.fake is None:
            await asyncio.sleep(seconds)
        else:
            self.fake.pass_time(seconds)


@pytest.fixture
async def scene(make_sides, nacos, fake_nacos, real_nacos_address):
    async with make_sides(with_remote=False) as sides:
        yield Scene(sides, await sides.client(sides.local), nacos, None if real_nacos_address else fake_nacos)


@pytest.mark.parametrize(
    "request_line",
    [
        "PUT /v1/ns/instance",
        pytest.param("PUT /v2/ns/instance", marks=pytest.mark.thorough),
        pytest.param("PATCH /v1/ns/instance", marks=pytest.mark.thorough),
        pytest.param("PUT /v1/ns/instance/metadata/batch", marks=pytest.mark.thorough),
    ],
)
async def test_an_instance_is_exported_after_its_imported_copy_was_edited(scene, request_line):
    await scene.nacos.register(scene.service, [GrpcInstance(ip=IP, port=1)])
    await scene.start_bridge()
    (copy,) = await scene.wait_in_rollbook(bool)
    method, path = request_line.split()
    metadata = json.dumps(copy.metadata | {"edited": "yes"})
    query = {"serviceName": "DEFAULT_GROUP@@orders", "ip": IP, "port": 1, "weight": 5, "metadata": metadata}
    url = f"http://127.0.0.1:{scene.sides.local.http_port}/nacos{path}"
    async with aiohttp.request(method, url, params=query) as response:
        assert response.status == 200, await response.text()
    await scene.wait_in_rollbook(lambda found: "edited" in found[0].metadata)

    await scene.nacos.register(scene.service, [])
    await scene.wait_in_rollbook(lambda found: not found)
    scene.east.put(entry(1))
    await scene.wait_in_nacos((1, "east", True))
    (exported,) = await scene.nacos.instances(scene.service)
    assert exported.metadata == {"edited": "yes", "sourceClusterId": "east", "rollbook.copy": "1"}

    scene.east.remove(entry(1).ref)
    await scene.wait_in_nacos()
    await scene.wait_in_rollbook(lambda found: not found)


async def test_the_edits_of_copies_expire_after_the_bridge_is_killed(scene):
    """Port 1 leaves right after its edit, port 2 outlives the bridge, and port 3 is also native in Nacos."""
    await scene.nacos.register(scene.service, [GrpcInstance(ip=IP, port=3), GrpcInstance(ip=IP, port=4)])
    await scene.take_offline(3)
    scene.east.put(entry(1), entry(2), entry(3))
    bridge = await scene.start_bridge(as_process=True)
    await scene.wait_in_nacos((1, "east", True), (2, "east", True), (4, "", True))
    await scene.take_offline(2)
    scene.east.remove(entry(3).ref)
    await scene.wait_for_timer(2)
    await scene.take_offline(1)
    scene.east.remove(entry(1).ref)
    await scene.wait_for_timer(1)
    bridge.process.kill()
    await bridge.process.wait()

    await scene.pass_time(EDIT_LIFETIME + 10)
    for port in 1, 2:
        await scene.register_over_http(port)
    await scene.wait_in_nacos((1, "", True), (2, "", True), (4, "", True))


@pytest.mark.thorough
async def test_an_edit_lasts_while_another_replica_exports_the_copy(scene):
    scene.east.put(entry(1))
    first = await scene.start_bridge()
    await scene.wait_in_nacos((1, "east", True))
    await scene.take_offline(1)
    await scene.wait_for_timer(1)
    await first.end()
    await scene.pass_time(EDIT_LIFETIME / 2)
    started_at = time.monotonic() + EDIT_LIFETIME / 2
    await scene.start_bridge()
    await scene.wait_for_timer(1, after=started_at)
    await scene.pass_time(EDIT_LIFETIME * 2 / 3)
    scene.east.put(entry(2))
    await scene.wait_in_nacos((2, "east", True))


@pytest.mark.parametrize("threshold", [pytest.param(None, marks=pytest.mark.thorough), 0.6])
async def test_a_killed_client_that_restarts_in_rollbook_stays_available_in_nacos(scene, threshold):
    await scene.start_bridge()
    await scene.register_over_http(1)
    if threshold:
        await scene.nacos.update_service(scene.service, threshold)
    await scene.wait_in_rollbook(bool)
    scene.east.put(entry(1))
    await scene.wait_in_rollbook(lambda found: [i.metadata for i in found] == [{}])

    # The old registration is now unhealthy, but Nacos hides that at the protection threshold.
    await scene.pass_time(UNHEALTHY_AFTER + 1)
    both = (1, "", bool(threshold)), (1, "east", True)
    await scene.wait_in_nacos(*both)
    scene.east.put(entry(1, weight=2.0))

    async def read_weights():
        return sorted(i.weight for i in await scene.nacos.instances(scene.service))

    await until(read_weights, lambda seen: seen == [1, 2], "the copy is updated")
    if scene.fake:
        assert scene.fake.requests["BatchInstanceRequest"] == 2  # the copy was never withdrawn

    scene.east.remove(entry(1).ref)
    await scene.wait_in_rollbook(lambda found: not any(i.healthy for i in found))


async def test_manifests_keep_an_offline_instance_offline_after_it_moves(scene):
    await scene.nacos.register(scene.service, [GrpcInstance(ip=IP, port=1), GrpcInstance(ip=IP, port=2)])
    await scene.take_offline(1)
    await scene.wait_in_nacos((2, "", True))
    cli, remote = (
        Cli(scene.sides.local),
        (scene.nacos.address, f"--namespaces=public={scene.nacos.namespace}"),
    )
    await cli.apply_manifests(*remote)
    assert "offline-instance" not in (await cli.status(*remote)).stdout

    await scene.nacos.register(scene.service, [])
    scene.east.put(entry(1), entry(2))
    moved = await scene.wait_in_rollbook(lambda found: len(found) == 2)
    assert {i.port: i.enabled for i in moved} == {1: False, 2: True}


async def test_an_instance_that_goes_offline_leaves_nacos_although_its_copy_was_edited(scene):
    scene.east.put(entry(1), entry(2))
    await scene.start_bridge()
    both = (1, "east", True), (2, "east", True)
    await scene.wait_in_nacos(*both)
    await scene.nacos.edit_instance(scene.service, IP, 1, enabled=True)

    for command, expected in ("offline", both[1:]), ("online", both):
        result = await Cli(scene.sides.local).run(command, "orders", f"{IP}:1")
        assert result.exit_code == 0, result.output
        await scene.wait_in_nacos(*expected)

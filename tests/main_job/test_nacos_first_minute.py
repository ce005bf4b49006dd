"""A sidecar holds its Nacos application back until the registry is up, and reports an interrupted start."""

import asyncio
import contextlib
import sys
import time

import pytest
from tests.support.nacos.bridged_registries import run_to_completion
from tests.support.nacos.relay_scene import INSTANCE_PATH, POD_IP, UID, Scene, register
from tests.support.network.ports import free_port
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook_common.kubernetes.pod_report_format import STARTED_KEY
from rollbook_operator.webhook.core.startup_order import make_loopback_probe
from rollbook_sidecar import nacos_relay
from rollbook_sidecar.lifecycle import nacos_traffic
from rollbook_sidecar.lifecycle.nacos_traffic import SLOW_RESPONSE_TIME

pytestmark = pytest.mark.slow


class StartingPod(Scene):
    """A scene whose sidecar reaches the registry through a proxy that can turn connections away."""

    async def start_with_proxy(self, **settings):
        await self.start(is_reported=False, **settings)
        await self.sidecar.end()
        self.is_open, self.delay, self._writers = True, 0, []
        self.is_responsive = asyncio.Event()
        self.is_responsive.set()
        proxy = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        self.stack.callback(proxy.close)
        self.stack.callback(self.cut_connections)
        address, _, self._target = self.registry.address.rpartition(":")
        self.hooks_port = free_port()
        self._variables = {
            "REGISTRY": f"{address}:{proxy.sockets[0].getsockname()[1]}",
            "CACHE_DIR": str(self.directory / "cache"),
            "HOOKS_PORT": str(self.hooks_port),
        }

    async def _forward(self, reader, writer):
        async def copy(source, sink):
            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(65536):
                    await self.is_responsive.wait()
                    sink.write(data)

        if not self.is_open:
            writer.close()
            return
        await asyncio.sleep(self.delay)
        registry_reader, registry_writer = await asyncio.open_connection("127.0.0.1", self._target)
        self._writers.append(writer)
        await asyncio.gather(copy(reader, registry_writer), copy(registry_reader, writer))

    def cut_connections(self):
        for writer in self._writers:
            writer.close()

    async def restart_sidecar(self, **variables):
        await self.sidecar.end()
        await self.start_sidecar(**self._variables | variables)

    async def run_probe(self, *, waits=True):
        """Run the sidecar's startup probe, and return its output, which is empty if it has passed."""
        *options, program, target = make_loopback_probe(waits_for_registry=waits)["exec"]["command"][1:]
        program = program.replace("8850", str(self.hooks_port))
        status, _, errors = await run_to_completion(
            "env", f"ROLLBOOK_IP={POD_IP}", sys.executable, *options, program, target
        )
        assert bool(status) is bool(errors)
        return errors

    async def start_container(self, started_at):
        await self.report_pod(**{STARTED_KEY: str(started_at)})
        pods = self.registry.catalog.groups.nacos_pods
        await until(lambda: pods.find_pod(UID).report.entry.metadata[STARTED_KEY] == str(started_at))

    async def turn_application_away(self):
        # Periods have a resolution of one second, so let the previous step fall into an earlier one.
        await asyncio.sleep(1)
        self.is_open = False
        assert (await self.http("GET", "/nacos/v1/cs/configs"))[0] == 503
        self.is_open = True

    async def is_reported(self):
        await self.connect()
        return bool((await self.as_operator("GET", "/client-problems"))["interrupted_starts"])


@pytest.fixture
async def pod(launcher, tmp_path, monkeypatch):
    # On a busy machine, any response could be slow enough to count as an interruption.
    for module in (nacos_relay, nacos_traffic):
        monkeypatch.setattr(module, "SLOW_RESPONSE_TIME", NEVER)
    async with contextlib.AsyncExitStack() as stack:
        yield StartingPod(launcher, stack, tmp_path)


async def start_application(pod, variables=(), **settings):
    await pod.start_with_proxy(**settings)
    await pod.restart_sidecar(**dict(variables))
    await read_config(await pod.connect())
    await asyncio.sleep(1)
    await pod.start_container(int(time.time()))


async def read_config(client):
    await client.ask("ConfigQueryRequest", dataId="app.yaml", group="DEFAULT_GROUP", tenant="shop")


async def test_only_the_first_start_of_a_pod_waits_for_the_registry(pod):
    await pod.start_with_proxy()
    pod.is_open = False
    for _ in range(2):
        await pod.restart_sidecar()
        assert (await pod.run_probe()).startswith("waiting for the Rollbook registry: ")
    assert await pod.run_probe(waits=False) == ""
    pod.is_open = True
    async with asyncio.timeout(TIMEOUT):
        while await pod.run_probe():
            await asyncio.sleep(0.5)
    pod.is_open = False
    await pod.restart_sidecar()
    assert await pod.run_probe() == ""


async def test_an_application_that_was_turned_away_is_reported_until_it_restarts(pod):
    await start_application(pod)
    assert not await pod.is_reported()
    await pod.turn_application_away()
    assert await register(await pod.connect()) == 0
    assert await pod.is_reported()
    _, report, _ = await pod.registry.request("GET", "/client-problems", token=pod.key.token(uid="x"))
    assert report["interrupted_starts"] == []

    await pod.restart_sidecar()
    pod.registry.server.nacos_context.relayed_pods._interrupted_periods.clear()
    assert await pod.is_reported()
    await pod.start_container(int(time.time()) + 1)
    assert not await pod.is_reported()


@pytest.mark.parametrize("step", ["register", "subscribe", "register over HTTP"])
async def test_an_application_that_had_finished_starting_is_not_reported(pod, step):
    await start_application(pod)
    if step == "register":
        assert await register(await pod.connect()) == 0
    elif step == "subscribe":
        await (await pod.connect()).subscribe()
    else:
        instance = {"serviceName": "orders", "namespaceId": "shop", "ip": POD_IP, "port": "8080"}
        assert (await pod.http("POST", INSTANCE_PATH, headers={"Connection": "close"}, **instance))[0] == 200
    await pod.turn_application_away()
    await pod.restart_sidecar()
    assert not await pod.is_reported()
    # An earlier registration does not prevent a restarted container from being reported.
    await asyncio.sleep(1)
    await pod.start_container(int(time.time()))
    await pod.turn_application_away()
    assert await pod.is_reported()


async def test_a_connection_that_breaks_before_the_registration_is_an_interruption(pod):
    await start_application(pod)
    closed, broken = await pod.connect(), await pod.connect()
    await closed.close()
    assert not await pod.is_reported()
    pod.cut_connections()
    await broken.over()
    assert await pod.is_reported()


async def test_a_read_that_stalls_on_an_open_connection_is_an_interruption(pod, monkeypatch):
    await start_application(pod)
    client = await pod.connect()
    monkeypatch.setattr(nacos_traffic, "SLOW_RESPONSE_TIME", SLOW_RESPONSE_TIME)
    await read_config(client)
    await asyncio.sleep(SLOW_RESPONSE_TIME + 0.5)
    assert not await pod.is_reported()
    pod.is_responsive.clear()
    asyncio.get_running_loop().call_later(SLOW_RESPONSE_TIME + 1, pod.is_responsive.set)
    await read_config(client)
    assert await pod.is_reported()


@pytest.mark.parametrize("runs_spring", [True, False])
async def test_listening_to_a_configuration_completes_the_start_only_for_spring(pod, runs_spring):
    await start_application(pod, {"NACOS_SPRING": str(runs_spring).lower()})
    await (await pod.connect()).ask("ConfigBatchListenRequest", configListenContexts=[])
    await pod.turn_application_away()
    assert await pod.is_reported() is not runs_spring


@pytest.mark.parametrize("is_connection_cut", [True, False])
async def test_a_container_that_restarts_while_the_application_is_connected_is_not_reported(
    pod, is_connection_cut
):
    await start_application(pod)
    client = await pod.connect()
    assert await register(client) == 0
    await asyncio.sleep(1)
    await pod.start_container(int(time.time()))
    await asyncio.sleep(1)
    if is_connection_cut:
        pod.cut_connections()
        await client.over()
    await pod.turn_application_away()
    assert not await pod.is_reported()


async def test_a_slow_connection_is_an_interruption(pod, monkeypatch):
    await start_application(pod)
    monkeypatch.setattr(nacos_relay, "SLOW_RESPONSE_TIME", SLOW_RESPONSE_TIME)
    pod.delay = SLOW_RESPONSE_TIME + 0.5
    await pod.connect()
    pod.delay = 0
    assert await pod.is_reported()


async def test_a_sidecar_restart_before_the_registration_is_an_interruption(pod):
    await start_application(pod)
    await asyncio.sleep(1)
    await pod.restart_sidecar(as_process=True)
    assert await pod.is_reported()


async def test_nothing_is_reported_if_configurations_are_disabled(pod):
    await start_application(pod, configs=False)
    await pod.turn_application_away()
    assert not await pod.is_reported()

"""Time during which the registry itself is stalled does not count toward instance timeouts."""

import asyncio
import contextlib
import socket
import sys
import threading
import time
from pathlib import Path

import aiohttp
import msgspec
from tests.support.programs.processes import LoggedProcess
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import TIMEOUT

from rollbook.client import Client
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings

STALL = 10.0
HEARTBEAT_INTERVAL = 1.0
FLAGS = {"heartbeat-interval": "1s", "unhealthy-after": "4s", "remove-after": "8s", "expiry-tick": "100ms"}
SESSIONS, INSTANCES_PER_SESSION = 20, 15
HTTP_INSTANCES = 60


def entry_of(session, n):
    return an_entry(1000 + n, ip=f"10.1.0.{session + 1}", service=f"kept-{n % 5}")


async def heartbeat_over_http(url, n, heartbeat_counts):
    """Register an instance over HTTP, and then send a heartbeat every second."""
    path = f"/services/plain/instances/10.2.0.{n + 1}:80"
    async with aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as http:
        async with http.post(
            "/services/plain/instances", json={"ip": f"10.2.0.{n + 1}", "port": 80}
        ) as answer:
            assert answer.status == 201
        while True:
            async with http.put(f"{path}/beat") as answer:
                heartbeat_counts[n] = heartbeat_counts.get(n, 0) + (answer.status == 202)
                assert answer.status == 202, await answer.text()
            await asyncio.sleep(HEARTBEAT_INTERVAL)


async def watch(url, seen):
    """Poll every service, and record its total and healthy instance counts."""
    async with aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as http:
        while True:
            counts = []
            for service in [*(f"kept-{n}" for n in range(5)), "plain"]:
                async with http.get(f"/services/{service}") as answer:
                    instances = msgspec.json.decode(await answer.read())["instances"]
                counts.append((len(instances), sum(i["healthy"] for i in instances)))
            seen.append(tuple(counts))
            await asyncio.sleep(0.1)


async def observe_during_stall(url, address, stall):
    """Send heartbeats for hundreds of instances across a stall, and return the observed instance counts."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(address)) for _ in range(SESSIONS)]
        for s, client in enumerate(clients):
            client.put(*(entry_of(s, n) for n in range(INSTANCES_PER_SESSION)))
        for s, client in enumerate(clients):
            for n in range(INSTANCES_PER_SESSION):
                await client.confirmed(entry_of(s, n).ref)
        heartbeat_counts = {}
        beating = [
            asyncio.create_task(heartbeat_over_http(url, n, heartbeat_counts)) for n in range(HTTP_INSTANCES)
        ]
        async with asyncio.timeout(TIMEOUT):
            while len(heartbeat_counts) < HTTP_INSTANCES:
                await asyncio.sleep(0.05)
        seen = []
        watching = asyncio.create_task(watch(url, seen))
        try:
            await asyncio.sleep(2 * HEARTBEAT_INTERVAL)
            before = dict(heartbeat_counts)
            await stall()
            # Keep polling for longer than the removal timeout.
            await asyncio.sleep(10.0)
            assert all(heartbeat_counts[n] > before[n] for n in range(HTTP_INSTANCES))
            assert not any(task.done() for task in (*beating, watching))
        finally:
            for task in (*beating, watching):
                task.cancel()
            await asyncio.gather(*beating, watching, return_exceptions=True)
        assert all(client.connected for client in clients)
    return seen


EXPECTED_COUNTS = (*[(SESSIONS * INSTANCES_PER_SESSION // 5,) * 2] * 5, (HTTP_INSTANCES,) * 2)


async def test_no_instance_expires_while_the_registry_is_suspended(launch):
    """SIGSTOP and SIGCONT simulate a virtual machine migration or a frozen container."""
    registry = await launch(*(f"--{flag}={value}" for flag, value in FLAGS.items()))

    async def stall():
        registry.stop()
        await asyncio.sleep(STALL)
        registry.resume_process()

    seen = await observe_during_stall(registry.url, registry.address, stall)
    assert len(seen) > 20
    assert set(seen) == {EXPECTED_COUNTS}
    for stage in ("unhealthy", "removed"):
        assert await registry.metric("rollbook_expirations_total", stage=stage) == 0
    assert await registry.metric("rollbook_loop_lag_forgiven_seconds_total") > STALL - 3
    assert registry.logged_errors() == []


class ThreadedRegistry:
    """A registry with an event loop of its own, which a test can block."""

    def __init__(self, directory):
        self._settings = RegistrySettings(
            data_dir=directory, http_port=0, session_port=0, auth="none", nacos_grpc=False,
            heartbeat_interval=1.0, unhealthy_after=4.0, remove_after=8.0, expiry_tick=0.1,
        )  # fmt: skip
        self._started, self._end = threading.Event(), asyncio.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    async def _run(self):
        self.loop = asyncio.get_running_loop()
        async with RegistryServer(self._settings) as self.server:
            self._started.set()
            await self._end.wait()

    def __enter__(self):
        self._thread.start()
        assert self._started.wait(TIMEOUT)
        return self

    def __exit__(self, *exc):
        self.loop.call_soon_threadsafe(self._end.set)
        self._thread.join(TIMEOUT)


async def test_no_instance_expires_while_the_event_loop_is_blocked(tmp_path):
    """One callback takes ten seconds, as a garbage collection or a bug might."""
    with ThreadedRegistry(tmp_path) as registry:

        async def stall():
            done = asyncio.Event()
            loop = asyncio.get_running_loop()

            def block():
                time.sleep(STALL)
                loop.call_soon_threadsafe(done.set)

            registry.loop.call_soon_threadsafe(block)
            await done.wait()

        server = registry.server
        seen = await observe_during_stall(
            f"http://127.0.0.1:{server.http_port}", f"127.0.0.1:{server.session_port}", stall
        )
        sample = server.metrics.get_sample_value
        assert set(seen) == {EXPECTED_COUNTS}
        for stage in ("unhealthy", "removed"):
            assert not sample("rollbook_expirations_total", {"stage": stage})
        assert sample("rollbook_loop_lag_forgiven_seconds_total") > STALL - 3


async def test_instance_without_heartbeats_still_expires_after_a_stall(launch):
    registry = await launch(*(f"--{flag}={value}" for flag, value in FLAGS.items()))
    status, _ = await registry.request("POST", "/services/plain/instances", {"ip": "10.2.0.1", "port": 80})
    assert status == 201
    registry.stop()
    await asyncio.sleep(3.0)
    registry.resume_process()
    async with asyncio.timeout(TIMEOUT):
        while await registry.metric("rollbook_expirations_total", stage="removed") == 0:
            await asyncio.sleep(0.1)
    assert await registry.metric("rollbook_expirations_total", stage="unhealthy") == 1


async def test_a_stall_is_counted_and_logged(launch):
    registry = await launch("--slow-callback=100ms")
    async with asyncio.timeout(TIMEOUT):
        # The registry starts monitoring its event loop only after it opens its ports.
        while not await registry.metric("rollbook_loop_lateness_seconds_count"):
            await asyncio.sleep(0.01)
    registry.stop()
    await asyncio.sleep(1.0)
    registry.resume_process()
    async with asyncio.timeout(TIMEOUT):
        while await registry.metric("rollbook_loop_held_total") == 0:
            await asyncio.sleep(0.1)
        # At most one stall is logged per minute, so on a busy machine this entry may be for an earlier stall.
        while not (entries := [e for e in registry.log if e.get("event") == "loop_held"]):
            await asyncio.sleep(0.1)
    assert entries[0]["seconds"] > 0.1
    assert {"cpu", "collector", "step", "untold"} <= set(entries[0])
    assert await registry.metric("rollbook_loop_lateness_seconds_count") > 0
    assert await registry.metric("rollbook_collector_pause_seconds_count", generation="0") > 0


async def test_sigterm_interrupts_startup_while_waiting_for_etcd(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        registry = LoggedProcess(
            str(Path(sys.executable).with_name("rollbook-registry")), "--data-dir", str(tmp_path),
            "--http-port", "0", "--session-port", "0", "--nacos-grpc", "false",
            "--etcd-endpoints", f"http://127.0.0.1:{silent.getsockname()[1]}",
        )  # fmt: skip
        async with registry:
            await asyncio.to_thread(silent.accept)
            registry.process.terminate()
            assert await registry.process.wait() == 0
    assert [line["event"] for line in registry.log] == ["stopped"]

"""SDK tests that kill, suspend, and restart real registry and application processes."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import textwrap

import pytest
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT, until

from rollbook import Client, protocol, timeouts

pytestmark = pytest.mark.slow

SERVICES = 1000


def with_timeout(work):
    return asyncio.wait_for(work, TIMEOUT)


@contextlib.asynccontextmanager
async def restarted_registry(directory, between, *, keep_data):
    """Run a registry, and after ``between`` kill it and start another on its ports."""
    ports = "--http-port", str(free_port()), "--session-port", str(free_port())
    async with RegistryProcess(directory / "a", *ports, "--snapshot-interval", "1s") as first:
        await between(first)
        os.kill(first.pid, signal.SIGKILL)
        await until(lambda: not first.alive, timeout=TIMEOUT)
    another = directory / ("a" if keep_data else "b")
    async with RegistryProcess(another, *ports) as second:
        yield second


def count_frames(client):
    """Return a live count of the frames that the client receives, keyed by frame type."""
    counted = {}
    received = client.session.on_frame_received

    def count(frame, now):
        counted[type(frame).__name__] = counted.get(type(frame).__name__, 0) + 1
        received(frame, now)

    client.session.on_frame_received = count
    return counted


@pytest.mark.thorough
@pytest.mark.parametrize("keep_data", [True, pytest.param(False, marks=pytest.mark.thorough)])
async def test_client_registers_again_after_the_registry_is_killed(tmp_path, keep_data):
    async with contextlib.AsyncExitStack() as stack:
        updates = []

        async def follow():
            async for update in orders.changes():
                updates.append([[i.port for i in part] for part in update])  # noqa: PERF401  # read live

        async def work(first):
            nonlocal writer, reader, orders, boot
            writer = await stack.enter_async_context(Client(first.address))
            reader = await stack.enter_async_context(Client(first.address))
            await stack.enter_async_context(writer.register(an_entry(1), an_entry(2)))
            orders = await with_timeout(reader.subscribe("orders"))
            await with_timeout(orders.wait_for(lambda instances: len(instances) == 2))
            if keep_data:
                saved = first.directory / "book" / "snapshot"
                await until(saved.exists, timeout=TIMEOUT)
            following = asyncio.create_task(follow())
            stack.callback(following.cancel)
            boot = writer.session.boot

        writer = reader = orders = boot = None
        async with restarted_registry(tmp_path, work, keep_data=keep_data) as second:
            await until(lambda: writer.session.boot != boot, timeout=TIMEOUT)
            await with_timeout(writer.confirmed(a_ref(1), a_ref(2)))
            status, body = await second.get("/services/orders")
            assert (status, sorted(i["port"] for i in json.loads(body)["instances"])) == (200, [1, 2])
            assert {orders.pick().port for _ in range(4)} == {1, 2}
            # The restart is invisible to subscribers, and they continue to receive changes.
            writer.put(an_entry(3))
            await with_timeout(orders.wait_for(lambda instances: len(instances) == 3))
            await until(lambda: len(updates) > 1)
            assert updates == [[[1, 2], [], []], [[3], [], []]]
            await writer.aclose()
            await with_timeout(orders.wait_for(lambda instances: not [i for i in instances if i.port == 3]))


@pytest.mark.thorough
async def test_thousand_known_lists_are_not_sent_again(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        names = [f"s{n}" for n in range(SERVICES)]

        async def work(first):
            nonlocal reader, counted
            writer = Client(first.address)
            await writer.__aenter__()
            stack.push_async_callback(writer.aclose)
            entries = [an_entry(1, service=name) for name in names]
            writer.put(*entries)
            await with_timeout(writer.confirmed(*(e.ref for e in entries)))
            reader = await stack.enter_async_context(Client(first.address))
            lists = await with_timeout(asyncio.gather(*(reader.subscribe(name) for name in names)))
            await until(lambda: all(len(s.instances) == 1 for s in lists), timeout=TIMEOUT)
            saved = first.directory / "book" / "snapshot"
            await until(saved.exists, timeout=TIMEOUT)
            # Wait for two more snapshots, because the first may have started before the last registration.
            for port in (1, 2):
                before = saved.stat().st_mtime_ns
                writer.put(an_entry(port, service="last"))
                await until(lambda before=before: saved.stat().st_mtime_ns != before, timeout=TIMEOUT)
            counted = count_frames(reader)

        reader, counted = None, {}
        async with restarted_registry(tmp_path, work, keep_data=True):
            await until(
                lambda: counted.get("Current", 0) + counted.get("Snapshot", 0) >= SERVICES, timeout=TIMEOUT
            )
            assert "Snapshot" not in counted
            assert all(reader.session.views[key].known for key in reader.session.views)


@pytest.mark.thorough
async def test_stopped_registry_is_replaced_by_another(tmp_path, monkeypatch):
    monkeypatch.setattr(timeouts, "PING_IDLE_SECONDS", 0.5)
    monkeypatch.setattr(timeouts, "PING_TIMEOUT", 2.5)
    async with (
        RegistryProcess(tmp_path / "a") as a,
        RegistryProcess(tmp_path / "b") as b,
        Client(a.address, b.address) as client,
        client.register(an_entry()),
    ):
        used, other = (a, b) if a.address in client.peer else (b, a)
        used.stop()
        await until(lambda: other.address in client.peer and client.connected, timeout=TIMEOUT)
        await until(lambda: client.session.is_confirmed(a_ref()), timeout=TIMEOUT)


# --- application shutdown -------------------------------------------------------------------------------

PROGRAM = """
import asyncio, signal, sys
from rollbook import Client, Entry

async def main():
    async with Client(sys.argv[1]) as client:
        async with client.register(Entry(service="orders", ip="10.0.0.1", port=8080)):
            print("registered", flush=True)
            {body}

# Restore the default handler, because background jobs and their children inherit an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
asyncio.run(main())
"""


async def run(registry, body):
    """Start a program that registers an entry, and return its process once the entry is registered."""
    indented = textwrap.indent(textwrap.dedent(body), " " * 12).strip()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PROGRAM.format(body=indented), registry.address,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert await with_timeout(process.stdout.readline()) == b"registered\n"
    return process


async def reasons(registry):
    _, body, _ = await registry.request("GET", "/services/orders/events")
    return [event["reason"] for event in body["events"]]


@pytest.mark.parametrize(
    ("body", "number", "status"),
    [
        ("sys.stdin.read()", None, 0),
        ("sys.stdin.read(); raise ValueError('its own')", None, 1),
        pytest.param("sys.stdin.read(); sys.exit(3)", None, 3, marks=pytest.mark.thorough),
        (
            """
            stop = asyncio.Event()
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
            print("ready", flush=True)
            await stop.wait()
            """,
            signal.SIGTERM,
            0,
        ),
        ("print('ready', flush=True); await asyncio.Event().wait()", signal.SIGINT, -2),
    ],
    ids=["end", "exception", "exit", "own handler of TERM", "interrupt"],
)
async def test_entries_are_removed_however_the_program_ends(tmp_path, body, number, status):
    async with starter(tmp_path) as start:
        registry = await start()
        other = await registry.client()
        orders = await with_timeout(other.subscribe("orders"))
        process = await run(registry, body)
        await with_timeout(orders.wait_for(lambda instances: len(instances) == 1))
        # Now that the entry is visible, close stdin to let the program continue.
        process.stdin.close()
        if number is not None:
            assert await with_timeout(process.stdout.readline()) == b"ready\n"
            process.send_signal(number)
        await with_timeout(orders.wait_for(lambda instances: not instances))
        _, errors = await with_timeout(process.communicate())
        assert process.returncode == status, errors.decode()
        # The entry was deregistered rather than left to expire.
        assert (await reasons(registry))[0] in {"deregistered", "released"}


async def test_sdk_installs_no_signal_handlers(tmp_path):
    """Without a handler, SIGTERM terminates the program immediately, and its entry expires."""
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    async with starter(tmp_path) as start:
        registry = await start(unhealthy_after=1.0, remove_after=2.0, heartbeat_interval=0.5)
        other = await registry.client()
        orders = await with_timeout(other.subscribe("orders"))
        assert {number: signal.getsignal(number) for number in before} == before
        process = await run(registry, "await asyncio.Event().wait()")
        await with_timeout(orders.wait_for(lambda instances: len(instances) == 1))
        process.terminate()
        assert await with_timeout(process.wait()) == -signal.SIGTERM
        await with_timeout(orders.wait_for(lambda instances: not instances))
        assert (await reasons(registry))[0] == "expired"


def test_counted_frame_names_match_the_protocol():
    assert {protocol.Current.__name__, protocol.Snapshot.__name__} == {"Current", "Snapshot"}

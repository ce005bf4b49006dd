"""Tests that run ``rollbook-sidecar`` as a real process."""

import asyncio
import collections
import contextlib
import os
import signal
import socket
import sys
from pathlib import Path

import aiohttp
import pytest
from tests.support.network.certificates import Authority
from tests.support.timeouts import TIMEOUT

pytestmark = pytest.mark.slow

BIN = Path(sys.executable).parent
ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "balancer"


@pytest.fixture
async def start():
    """Yield a function that starts a command. Any remaining processes are killed after the test."""
    started = []

    async def spawn(
        name: str,
        *arguments: object,
        env: dict[str, str] | None = None,
        stdout: int = asyncio.subprocess.DEVNULL,
    ):
        clean = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        process = await asyncio.create_subprocess_exec(
            BIN / name,
            *map(str, arguments),
            env={**clean, **(env or {})},
            stdout=stdout,
            stderr=asyncio.subprocess.PIPE,
        )
        started.append(process)
        return process

    yield spawn
    for process in started:
        if process.returncode is None:
            process.kill()
        # communicate() also reads the output; a full pipe would block the process.
        await process.communicate()


@pytest.fixture
async def get(eventually):
    async with aiohttp.ClientSession() as http:

        async def ask(port: int, path: str, accept=lambda _response, _body: True, **options):
            """Retry a request until its response satisfies `accept`."""

            async def once():
                with contextlib.suppress(aiohttp.ClientError):
                    async with http.get(f"http://127.0.0.1:{port}{path}", **options) as response:
                        body = await response.json(content_type=None)
                        return (response, body) if accept(response, body) else None

            return await eventually(once)

        yield ask


async def test_sidecar_serves_without_a_registry_and_exits_cleanly_on_sigterm(
    start, get, free_port, absent_registry, tmp_path, monkeypatch
):
    port = free_port()
    monkeypatch.chdir(tmp_path)  # The absolute path can be too long for a Unix socket.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("notify")
        sidecar = await start(
            "rollbook-sidecar",
            *("--lookup-port", port, "--hooks-port", 0, "--first-lookup-timeout", "50ms"),
            env={"ROLLBOOK_REGISTRY": absent_registry, "NOTIFY_SOCKET": "notify"},
        )
        assert await asyncio.to_thread(systemd.recv, 100) == b"READY=1"
    response, _ = await get(port, "/healthz")
    assert response.status == 200
    response, problem = await get(port, "/services/orders")
    assert (response.status, problem["code"]) == (503, "registry_unreachable")
    sidecar.send_signal(signal.SIGTERM)
    _, logged = await sidecar.communicate()
    assert sidecar.returncode == 0
    assert b"Traceback" not in logged


async def test_sigterm_stops_the_sidecar_while_dns_hangs(start, free_port):
    code = """
import os, socket, threading
from rollbook_sidecar.cli import main

def hang(*_, **__):
    # Two threads call this concurrently, and print() would write the newline separately.
    os.write(1, b"asked\\n")
    threading.Event().wait()

socket.getaddrinfo = hang
main()
"""
    sidecar = await start(
        *("python", "-c", code, "--registry", "rollbook.example", "--service", "orders"),
        *("--ports", 8080, "--lookup-port", free_port(), "--hooks-port", 0),
        stdout=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(TIMEOUT):
        assert await sidecar.stdout.readline() == b"asked\n"
        sidecar.send_signal(signal.SIGTERM)
        await sidecar.communicate()
    assert sidecar.returncode == 0


async def test_sidecar_works_when_no_more_threads_can_be_started(start, get, free_port):
    code = """
import threading
from rollbook_sidecar.cli import main

start, started = threading.Thread.start, []

def start_one(thread):
    if started:
        raise RuntimeError("can't start new thread")
    started.append(thread)
    start(thread)

threading.Thread.start = start_one
main()
"""
    port = free_port()
    flags = ("--registry", f"localhost:{free_port()}", "--first-lookup-timeout", "50ms")
    await start("python", "-c", code, *flags, "--lookup-port", port, "--hooks-port", 0)
    # The first request loads aiohttp in a thread.
    response, problem = await get(port, "/proxy/orders")
    assert (response.status, problem["code"]) == (503, "registry_unreachable")


async def test_port_conflict_exits_with_an_error_that_names_the_flag(start, absent_registry):
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        sidecar = await start(
            "rollbook-sidecar", "--registry", absent_registry, "--lookup-port", port, "--hooks-port", 0
        )
        _, logged = await sidecar.communicate()
    assert sidecar.returncode == 1
    assert b"--lookup-port" in logged
    assert b"Traceback" not in logged


@pytest.mark.thorough
async def test_registration_and_lookup_with_a_real_registry(start, get, free_port, tmp_path, eventually):
    http_port, session_port, provider, hooks, caller = (free_port() for _ in range(5))
    registry_flags = ("--data-dir", tmp_path, "--http-port", http_port, "--session-port", session_port)
    registry_flags += ("--grpc-port", 0)
    registry = await start("rollbook-registry", *registry_flags)
    application = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = application.sockets[0].getsockname()[1]
    address = f"127.0.0.1:{session_port}"
    await start(
        "rollbook-sidecar",
        *("--registry", address, "--lookup-port", provider, "--hooks-port", hooks),
        *("--service", "orders", "--ports", port, "--linger", "0s", "--drain-secret", "0123abcd"),
        *("--hooks-host", "127.0.0.1"),
    )
    asker = await start("rollbook-sidecar", "--registry", address, "--lookup-port", caller, "--hooks-port", 0)

    def lists(*healthy: bool):
        return lambda r, body: r.status == 200 and [i["healthy"] for i in body["instances"]] == [*healthy]

    async with application:
        response, found = await get(caller, "/services/orders", lists(True))
        assert found["instances"][0]["port"] == port
        assert response.headers["X-Rollbook-Stale"] == "false"
        _, chosen = await get(caller, "/services/orders/pick")
        assert (chosen["ip"], chosen["port"]) == ("127.0.0.1", port)

        # Lookups keep working while the registry is down, but they are marked as stale.
        registry.terminate()
        await registry.communicate()
        response, same = await get(
            caller, "/services/orders", lambda r, _: r.headers.get("X-Rollbook-Stale") == "true"
        )
        assert [i["key"] for i in same["instances"]] == [i["key"] for i in found["instances"]]

        # All instances register again after the registry restarts.
        await start("rollbook-registry", *registry_flags)
        await get(caller, "/services/orders", lambda r, _: r.headers.get("X-Rollbook-Stale") == "false")
        await get(http_port, "/services/orders", lists(True))

        await get(provider, "/services/orders", lambda r, _: r.headers.get("X-Rollbook-Stale") == "false")

        # After the drain hooks have responded, the other sidecar no longer lists the instance.
        key = {"X-Rollbook-Drain": "0123abcd"}
        await get(hooks, "/drain/self", headers=key)
        _, drained = await get(hooks, "/drain/wait", headers=key)
        assert drained["outcome"] == "acknowledged"
        _, after = await get(caller, "/services/orders", lambda *_: True)
        assert after["instances"] == []

    asker.send_signal(signal.SIGINT)
    await asker.communicate()
    assert asker.returncode == 0


@pytest.mark.thorough
async def test_expired_instance_registers_again(start, get, free_port, tmp_path):
    """A sidecar that hangs until its lease expires recovers without a restart."""
    http_port, session_port, lookup_port = (free_port() for _ in range(3))
    await start(
        "rollbook-registry",
        *("--data-dir", tmp_path, "--http-port", http_port, "--session-port", session_port),
        *("--nacos-grpc", "false"),
    )
    sidecar = await start(
        "rollbook-sidecar",
        *("--registry", f"127.0.0.1:{session_port}", "--lookup-port", lookup_port, "--hooks-port", 0),
        *("--service", "orders", "--ports", "http=8080,grpc=9090", "--health-check", "none"),
        *("--unhealthy-after", "1s", "--remove-after", "2s"),
    )

    def both(_, body):
        return sorted(i["port"] for i in body["instances"]) == [8080, 9090]

    await get(http_port, "/services/orders", both)
    sidecar.send_signal(signal.SIGSTOP)
    await get(http_port, "/services/orders", lambda _, body: body["instances"] == [])
    sidecar.send_signal(signal.SIGCONT)
    await get(http_port, "/services/orders", both)


@pytest.mark.thorough
async def test_restart_without_a_registry_uses_the_cache_file(start, get, free_port, tmp_path, eventually):
    http_port, session_port, lookup_port = (free_port() for _ in range(3))
    registry = await start(
        "rollbook-registry",
        *("--data-dir", tmp_path / "book", "--http-port", http_port, "--session-port", session_port),
        *("--nacos-grpc", "false"),
    )
    flags = ("--registry", f"127.0.0.1:{session_port}", "--lookup-port", lookup_port, "--hooks-port", 0)
    flags += ("--cache-dir", tmp_path / "copy", "--save-interval", "100ms")
    sidecar = await start(
        "rollbook-sidecar", *flags, "--service", "orders", "--ports", 8080, "--health-check", "none"
    )
    _, known = await get(
        lookup_port, "/services/orders", lambda r, body: r.status == 200 and body["instances"]
    )
    copy = tmp_path / "copy" / f"lists-{lookup_port}"
    await eventually(lambda: copy.exists() and b"orders" in copy.read_bytes())
    registry.kill()
    sidecar.kill()
    await asyncio.gather(registry.wait(), sidecar.wait())
    # Backdate the cache file by an hour.
    os.utime(copy, (copy.stat().st_mtime - 3600,) * 2)
    await start("rollbook-sidecar", *flags)
    response, found = await get(lookup_port, "/services/orders")
    assert response.status == 200
    assert found["instances"] == known["instances"]
    assert response.headers["X-Rollbook-Stale"] == "true"
    assert 3600 <= int(response.headers["Age"]) < 3700


@pytest.mark.thorough
async def test_service_settings_apply_to_the_next_picks(start, get, free_port, tmp_path, eventually):
    http_port, session_port, lookup_port = (free_port() for _ in range(3))
    await start(
        "rollbook-registry",
        *("--data-dir", tmp_path, "--http-port", http_port, "--session-port", session_port),
        *("--nacos-grpc", "false"),
        # These instances send no heartbeats, and the machine may be slow.
        *("--unhealthy-after", "1h", "--remove-after", "2h"),
    )
    await get(http_port, "/services")
    await start(
        "rollbook-sidecar",
        *("--registry", f"127.0.0.1:{session_port}", "--lookup-port", lookup_port, "--hooks-port", 0),
    )
    orders = f"http://127.0.0.1:{http_port}/services/orders"
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        for port, weight in ((80, 9.0), (81, 1.0)):
            await http.post(f"{orders}/instances", json={"ip": "10.0.0.1", "port": port, "weight": weight})
        await get(lookup_port, "/services/orders", lambda _, body: len(body.get("instances", ())) == 2)

        async def shares():
            chosen = [await get(lookup_port, "/services/orders/pick") for _ in range(10)]
            return sorted(collections.Counter(body["port"] for _, body in chosen).values())

        assert await shares() == [1, 9]
        await http.put(f"{orders}/settings", json={"balancing": {"strategy": "round-robin"}})

        async def alike():
            return await shares() == [5, 5]

        await eventually(alike)


@pytest.mark.thorough
async def test_registration_and_lookup_over_tls(start, get, free_port, tmp_path):
    """The sidecar and the CLI both read the CA from the variable that injected sidecars use."""
    authority = Authority(tmp_path)
    certificate_file, key_file = authority.issue()
    http_port, session_port, lookup_port = (free_port() for _ in range(3))
    await start(
        "rollbook-registry",
        *("--data-dir", tmp_path / "book", "--http-port", http_port, "--session-port", session_port),
        *("--nacos-grpc", "false", "--tls-certificate-file", certificate_file, "--tls-key-file", key_file),
    )
    environment = {"ROLLBOOK_REGISTRY_CA": authority.pem}
    await start(
        "rollbook-sidecar",
        *("--registry", f"rollbooks://127.0.0.1:{session_port}", "--lookup-port", lookup_port),
        *("--hooks-port", 0, "--service", "orders", "--ports", 8080, "--health-check", "none"),
        env=environment,
    )
    await get(lookup_port, "/services/orders", lambda r, body: r.status == 200 and body["instances"])
    url = f"https://127.0.0.1:{http_port}"
    for env, expected in ((environment, b"orders"), ({}, b"certificate cannot be verified")):
        command = await start("rollbook", "--at", url, "get", env=env, stdout=asyncio.subprocess.PIPE)
        output = b"".join(await command.communicate())
        assert expected in output
        assert command.returncode == (0 if env else 1)


async def test_unusable_certificate_names_the_setting(start, tmp_path):
    certificate_file, key_file = Authority(tmp_path).issue()
    key_file.write_text("hello")
    registry = await start(
        "rollbook-registry",
        *("--data-dir", tmp_path / "book", "--http-port", 0, "--session-port", 0, "--nacos-grpc", "false"),
        *("--tls-certificate-file", certificate_file, "--tls-key-file", key_file),
    )
    _, logged = await registry.communicate()
    assert registry.returncode == 2
    assert f"invalid --tls-key-file {key_file} (key is missing".encode() in logged
    assert b"Traceback" not in logged


@pytest.mark.thorough
async def test_custom_strategy_is_installed_and_used(
    start, get, free_port, registry, instance, service, tmp_path
):
    """Install the example package from docs/guides/python-sdk.md with pip."""
    pip = await start(
        "pip", "install", "--no-deps", "--no-build-isolation", "--no-index", "--quiet",
        "--target", tmp_path, EXAMPLE,
    )  # fmt: skip
    _, errors = await pip.communicate()
    assert pip.returncode == 0, errors.decode()
    registry.lists[service("orders")] = [
        instance(80, metadata={"cpu": "0.9"}),
        instance(81, metadata={"cpu": "0.2"}),
        instance(82, metadata={"cpu": "much"}),
    ]
    port = free_port()
    arguments = ("--registry", registry.address, "--lookup-port", port, "--hooks-port", 0)
    await start("rollbook-sidecar", *arguments, "--strategy", "cpu", env={"PYTHONPATH": str(tmp_path)})
    chosen = collections.Counter()
    for _ in range(28):
        _, body = await get(port, "/services/orders/pick", lambda response, _: response.status == 200)
        chosen[body["port"]] += 1
    assert chosen == {80: 2, 81: 16, 82: 10}
    _, problem = await get(port, "/services/orders/pick?strategy=ram")
    assert "consistent-hash, cpu" in problem["accepted"]

    without = await start("rollbook-sidecar", *arguments, "--strategy", "cpu")
    _, errors = await without.communicate()
    assert without.returncode == 2
    assert "--strategy" in errors.decode()
    assert "consistent-hash" in errors.decode()

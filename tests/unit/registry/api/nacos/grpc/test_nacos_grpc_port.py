"""Tests for opening and closing the Nacos gRPC port, and for loading its libraries on demand."""

import asyncio
import errno
import importlib
import json
import os
import signal
import struct
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.nacos.grpc_client import RawGrpcClient, connected
from tests.support.platforms.markers import requires_proc
from tests.support.timeouts import TIMEOUT

from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.transport.grpc import port

BIN = Path(sys.executable).parent


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0)


async def test_port_is_not_shared_with_another_registry(registry, tmp_path):
    port = registry.server.grpc_port
    settings = RegistrySettings(
        data_dir=tmp_path / "another", http_port=0, session_port=0, grpc_port=port, auth="none"
    )
    server = RegistryServer(settings)
    with pytest.raises(OSError, match=rf"127\.0\.0\.1 port {port} \(--grpc-port\): Address already in use"):
        await server.__aenter__()
    # The ports that were opened before the failure have been closed.
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", server.session_port)


async def test_port_is_closed_with_the_registry(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    await registry.server.__aexit__(None, None, None)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", registry.server.grpc_port)


async def test_first_frame_contains_only_standard_http2_settings(registry):
    """The Nacos module for nginx disconnects if it receives an unknown setting."""
    reader, writer = await asyncio.open_connection("127.0.0.1", registry.server.grpc_port)
    no_settings = bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + no_settings)
    head = await reader.readexactly(9)
    settings = await reader.readexactly(int.from_bytes(head[:3]))
    writer.close()
    # RFC 9113, section 6.5.2.
    assert {number for number, _ in struct.iter_unpack(">HI", settings)} <= set(range(1, 7))


async def test_listens_on_ipv6(start):
    try:
        registry = await start(nacos_grpc=True, grpc_port=0, host="::1")
    except OSError as error:
        pytest.skip(f"no IPv6 on loopback here: {error}")
    raw = RawGrpcClient(registry.server.grpc_port, "[::1]")
    await raw.set_up()
    (connection,) = registry.server.nacos_grpc
    assert connection.peer.ip == "::1"
    await raw.close()


@pytest.fixture
async def run(tmp_path):
    """Return a function that starts a registry process and returns it with its first log event."""
    processes = []

    async def run(*flags):
        clean = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
        process = await asyncio.create_subprocess_exec(
            BIN / "rollbook-registry",
            *("--data-dir", str(tmp_path), "--http-port", "0", "--session-port", "0", "--auth", "none"),
            *flags,
            env=clean,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
        )
        processes.append(process)
        async with asyncio.timeout(TIMEOUT):
            return process, json.loads(await process.stderr.readline())

    yield run
    for process in processes:
        if process.returncode is None:
            process.kill()
        await process.communicate()


def is_protobuf_loaded(process):
    return "_upb" in Path(f"/proc/{process.pid}/maps").read_text()


def frame(kind, payload):
    """Build a connection-level HTTP/2 frame (stream 0)."""
    return len(payload).to_bytes(3, "big") + bytes([kind]) + bytes(5) + payload


def logged_events(lines):
    """Return the logged event names, except for ``stalled``, which depends on the machine's load."""
    return [event for event in (json.loads(line)["event"] for line in lines) if event != "stalled"]


@pytest.mark.thorough
@requires_proc
async def test_first_clients_are_all_served_while_libraries_load_on_demand(run):
    process, serving = await run("--grpc-port", "0")
    assert (serving["event"], is_protobuf_loaded(process)) == ("serving", False)
    clients = [RawGrpcClient(serving["grpc"]) for _ in range(20)]
    await asyncio.gather(*(raw.set_up() for raw in clients))
    assert is_protobuf_loaded(process)
    await asyncio.gather(*(raw.close() for raw in clients))


async def test_first_client_waits_while_the_libraries_cannot_be_loaded(start, monkeypatch):
    failures, import_module = [OSError(errno.EMFILE, "Too many open files")] * 2, importlib.import_module

    def fail_twice(name):
        if failures:
            raise failures.pop()
        return import_module(name)

    monkeypatch.setattr(port, "importlib", SimpleNamespace(import_module=fail_twice))
    monkeypatch.setattr(port, "ACCEPT_RETRY_DELAY", 0.01)
    registry = await start(nacos_grpc=True, grpc_port=0)
    async with connected(registry.server.grpc_port):
        assert (len(registry.server.nacos_grpc), failures) == (1, [])


async def test_unused_port_is_released_at_shutdown(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    await registry.server._stack.aclose()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", registry.server.grpc_port)


@pytest.mark.slow
async def test_command_logs_no_goaway_text_and_disconnects_clients_when_it_stops(run):
    process, serving = await run("--grpc-port", "0")
    _, writer = await asyncio.open_connection("127.0.0.1", serving["grpc"])
    payload = b"I am not a line of a log"
    writer.write(
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, b"") + frame(7, bytes(4) + b"\0\0\0\2" + payload)
    )
    await writer.drain()
    writer.write_eof()
    # By the time the server responds to another client, it has read the GOAWAY frame.
    async with connected(serving["grpc"]) as raw:
        silent = await raw.stream()
        process.send_signal(signal.SIGTERM)
        await raw.over()
        await raw.close()
        async with asyncio.timeout(TIMEOUT):
            logged = (await process.stderr.read()).splitlines()
            assert await process.wait() == 0
        silent.cancel()
    writer.close()
    assert logged_events(logged) == ["stopped"]


@pytest.mark.thorough
async def test_taken_port_is_reported_with_its_flag(run):
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        process, output = await run("--grpc-port", str(port))
        async with asyncio.timeout(TIMEOUT):
            rest = await process.stderr.read()
            assert await process.wait() == 1
    assert output["event"] == "cannot_start"
    assert f"port {port} (--grpc-port)" in output["error"]
    assert rest == b""

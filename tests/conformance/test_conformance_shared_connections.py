"""Official clients behind HAProxy, which either shares HTTP/2 connections or forwards TCP."""

import asyncio
import contextlib
import socket

import aiohttp
import pytest
from tests.support.programs.debian_packages import unpacked

from sdks import entry
from sdks.registry_process import GRPC_PORT_OFFSET, free_port_pair, until

LIBRARIES = ("liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1")

CONFIGURATION = """
global
    nbthread 1
defaults
    mode {mode}
    timeout connect 5s
    timeout client 1h
    timeout server 1h
listen grpc
    bind fd@{listener} {protocol}
    {reuse}
    server registry 127.0.0.1:{port} {protocol}
"""
HTTP_2 = {"mode": "http", "protocol": "proto h2", "reuse": "http-reuse always"}
HTTP_1 = {"mode": "http", "protocol": "", "reuse": "http-reuse always\n    option forwardfor"}
TCP = {"mode": "tcp", "protocol": "", "reuse": ""}


@contextlib.asynccontextmanager
async def haproxy(registry, directory, options, offset=GRPC_PORT_OFFSET):
    """Run HAProxy in front of a port, by default the gRPC port, and yield the server address for clients."""
    port = free_port_pair()
    libraries = {str(path.parent) for name in LIBRARIES for path in unpacked(name).rglob("*.so.*")}
    with socket.create_server(("127.0.0.1", port + offset)) as listener:
        file = directory / "haproxy.cfg"
        file.write_text(
            CONFIGURATION.format(listener=listener.fileno(), port=registry.http_port + offset, **options)
        )
        process = await asyncio.create_subprocess_exec(
            unpacked("haproxy") / "usr/sbin/haproxy", "-f", file,
            env={"LD_LIBRARY_PATH": ":".join(libraries)}, pass_fds=[listener.fileno()],
        )  # fmt: skip
    try:
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


def list_ports(instances):
    return sorted(instance["port"] for instance in instances)


@pytest.mark.parametrize(
    "sdk", ["go", *(pytest.param(name, marks=pytest.mark.thorough) for name in ("python", "java", "java3"))]
)
async def test_a_second_client_on_the_same_host_cannot_replace_the_first(start_registry, tmp_path, sdk):
    registry, clients = await start_registry()
    async with haproxy(registry, tmp_path, HTTP_2) as server:
        first = await clients.start_client(sdk, server=server)
        await first.register("orders", entry(1))

        async def register_second():
            second = await clients.start_client(sdk, server=server)
            await second.register("orders", entry(2))

        # Depending on the SDK, the client fails at startup, fails to register, or keeps retrying.
        attempt = asyncio.create_task(register_second())
        try:
            _, report = await until(lambda: registry.ask("GET", "/rejections"), lambda r: r[1]["rejections"])
            await asyncio.wait([attempt], timeout=5)
        finally:
            attempt.cancel()
            (outcome,) = await asyncio.gather(attempt, return_exceptions=True)
        assert outcome is not None, "the second client must not be able to register"
        assert "needs TCP forwarding" in report["rejections"][0]["error"]
        assert list_ports(await registry.native_instances("orders")) == [1]
        await first.subscribe("carts")
        await first.register("carts", entry(3))
        await first.sees_ports("carts", 3)


@pytest.mark.thorough
async def test_clients_stay_separate_with_tcp_forwarding(start_registry, tmp_path):
    registry, clients = await start_registry()
    async with haproxy(registry, tmp_path, TCP) as server:
        first, second = [await clients.start_client("go", server=server) for _ in range(2)]
        await first.register("orders", entry(1))
        await second.register("orders", entry(2))
        assert list_ports(await registry.native_instances("orders")) == [1, 2]
        await second.kill()
        await registry.wait_for_native_instances("orders", lambda instances: list_ports(instances) == [1])
    assert (await registry.ask("GET", "/rejections"))[1]["rejections"] == []


async def test_a_visitor_cannot_lock_out_the_administrator_through_the_proxy(start_registry, tmp_path):
    password, file = "correct horse", tmp_path / "password"
    file.write_text(password)
    registry, _ = await start_registry(
        "--auth", "users", "--nacos-admin-password-file", str(file), "--trusted-proxies", "127.0.0.1"
    )

    async def log_in(source, password, claimed):
        connector = aiohttp.TCPConnector(local_addr=(source, 0))
        async with aiohttp.ClientSession(connector=connector, headers={"X-Forwarded-For": claimed}) as http:
            form = {"username": "nacos", "password": password}
            async with http.post(f"http://{server}/nacos/v1/auth/login", data=form) as response:
                return response.status == 200

    async with haproxy(registry, tmp_path, HTTP_1, offset=0) as server:
        for number in range(10):
            assert not await log_in("127.0.0.2", f"wrong {number}", claimed="127.0.0.3")
        assert not await log_in("127.0.0.2", password, claimed="127.0.0.4")
        assert await log_in("127.0.0.3", password, claimed="127.0.0.2")

    async def list_logins():
        events = registry.find_log_events("audit")
        return {(e["address"], e["result"] == "success") for e in events if e["action"] == "login"}

    await until(list_logins, lambda logins: logins == {("127.0.0.2", False), ("127.0.0.3", True)})

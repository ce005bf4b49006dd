"""Runs the gRPC libraries' xDS clients, and the servers that they call, as processes."""

import asyncio
import contextlib
import os
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import grpc

from sdks.builds import CLIENTS, GRPC_BUILDS
from sdks.registry_process import until

PYTHON_SOURCES = CLIENTS / "grpc-python"


@contextlib.asynccontextmanager
async def _running(*command: str, **variables: str) -> AsyncIterator[asyncio.subprocess.Process]:
    # gRPC would prefer an inherited bootstrap file, and would send its calls through an HTTP proxy.
    inherited = {k: v for k, v in os.environ.items() if not re.fullmatch(r"(?i)grpc_xds_.*|.*_proxy", k)}
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, env=inherited | variables
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@contextlib.asynccontextmanager
async def grpc_servers(count: int) -> AsyncIterator[list[int]]:
    """Start gRPC servers on loopback, and yield their ports."""
    command = (sys.executable, str(PYTHON_SOURCES / "server.py"), "127.0.0.1", "0", *["0"] * count)
    async with _running(*command) as process:
        yield [int((await process.stdout.readline()).split(b":")[1]) for _ in range(count)]


@contextlib.asynccontextmanager
async def scripted_server(before_response: Callable[..., Awaitable[object]]) -> AsyncIterator[int]:
    """Start a server in this process, and yield its port. The callback receives each call's context."""

    async def get_name(_request, context):
        await before_response(context)
        address = f"127.0.0.1:{port}".encode()
        return bytes([0x0A, len(address)]) + address  # a google.protobuf.StringValue

    methods = {"GetName": grpc.unary_unary_rpc_method_handler(get_name)}
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("shop.Orders", methods)],
        # By default, the server cancels some calls when more than 1,000 arrive at once.
        options=[("grpc.so_reuseport", 0), ("grpc.server.max_pending_requests", 3000)],
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


class GrpcClient:
    """A client process that keeps one channel for each target."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def try_calls(self, host: str, count: int) -> list[str]:
        """Call ``xds:///HOST`` repeatedly, and return ``ok ADDRESS`` or ``error MESSAGE`` for each call."""
        self._process.stdin.write(f"xds:///{host}\n".encode() * count)
        return await self._read_results(count)

    async def try_concurrent_calls(self, target: str, count: int) -> list[str]:
        """Start all calls at once. The target is complete, so it can also be a server's address."""
        self._process.stdin.write(f"{target} {count}\n".encode())
        return await self._read_results(count)

    async def _read_results(self, count: int) -> list[str]:
        return [(await self._process.stdout.readline()).decode().strip() for _ in range(count)]

    async def call(self, host: str, count: int) -> Counter[int]:
        """Make calls that must all succeed, and return how many of them each port served."""
        results = await self.try_calls(host, count)
        failures = Counter(result for result in results if not result.startswith("ok "))
        assert not failures, failures
        return Counter(int(result.rpartition(":")[2]) for result in results)

    async def reaches(self, host: str, *ports: int) -> None:
        """Keep calling, without any failure, until exactly these ports serve the calls."""
        await until(lambda: self.call(host, 50), lambda served: served.keys() == set(ports))


@contextlib.asynccontextmanager
async def grpc_client(library: str, bootstrap: str, directory: Path) -> AsyncIterator[GrpcClient]:
    """Start the client for ``grpcio`` or for one of ``GRPC_BUILDS``."""
    if build := GRPC_BUILDS.get(library):
        command = build.command(build.ready(), directory)
    else:
        command = [sys.executable, str(PYTHON_SOURCES / "driver.py")]
    async with _running(*command, GRPC_XDS_BOOTSTRAP_CONFIG=bootstrap) as process:
        yield GrpcClient(process)

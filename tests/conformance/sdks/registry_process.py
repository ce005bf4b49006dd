"""Registry processes for Nacos clients, which compute the gRPC port from the HTTP port."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import aiohttp
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from tests.support.network.certificates import Authority

OFFSET = 1000
"""The difference between Nacos' gRPC port and the HTTP port."""


def free_pair() -> int:
    """Return a free port of loopback whose gRPC port is also free."""
    return free_port(OFFSET)


class Registry:
    """A registry process that can be restarted at the same address.

    Args:
        directory: for its files.
        flags: in addition to its ports.
        authority: issues its certificate; without one it has no TLS.
        session_port: the port for sessions; 0: any free one.
    """

    def __init__(
        self, directory: Path, *flags: str, authority: Authority | None = None, session_port: int = 0
    ) -> None:
        self.http_port = free_pair()
        self.server = f"127.0.0.1:{self.http_port}"
        self.url = f"{'https' if authority else 'http'}://{self.server}"
        self._tls = authority.trusted() if authority is not None else True
        session_port = session_port or free_port()
        self.address = f"127.0.0.1:{session_port}"
        """The address for sessions."""
        self._make = lambda *more: RegistryProcess(
            directory, "--http-port", str(self.http_port), "--grpc-port", str(self.http_port + OFFSET),
            "--session-port", str(session_port), "--nacos-grpc", "true", *flags, *more,
            authority=authority,
        )  # fmt: skip
        self._process: RegistryProcess | None = None
        self._complaints: list[dict[str, Any]] = []

    async def __aenter__(self):
        self._http = aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=30), connector=aiohttp.TCPConnector(ssl=self._tls)
        )
        await self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._http.close()
        if self._process is not None:
            await self.stop()

    async def start(self, *more_flags: str) -> None:
        """Start it, with the data that the last run left."""
        process = self._make(*more_flags)
        await process.__aenter__()
        self._process = process

    async def stop(self, *, kill: bool = False) -> None:
        """Stop it by SIGTERM, or by SIGKILL."""
        process, self._process = self._process, None
        if kill:
            process.kill()
        await process.__aexit__(None, None, None)
        self._complaints += process.complaints()

    @property
    def alive(self) -> bool:
        return self._process is not None

    def complaints(self) -> list[dict[str, Any]]:
        """Return the errors that it has logged since the first start."""
        return self._complaints + (self._process.complaints() if self._process else [])

    # --- HTTP requests ---

    async def ask(self, method: str, path: str, *, body: Any = None, **query: Any) -> tuple[int, Any]:
        """Send a request. Returns the status and the body, which is JSON or text."""
        url = self.url + path + (f"?{urlencode(query)}" if query else "")
        async with self._http.request(method, url, json=body) as response:
            text = await response.text()
        with contextlib.suppress(ValueError):
            return response.status, json.loads(text)
        return response.status, text

    async def native(self, service: str, **query: Any) -> list[dict[str, Any]]:
        """Return a service's instances from Rollbook's own API."""
        status, body = await self.ask("GET", f"/services/{service}", **query)
        assert status == 200, body
        return body["instances"]

    async def native_sees(
        self, service: str, condition: Callable[[list[dict[str, Any]]], object], timeout: float = 60.0
    ) -> list[dict[str, Any]]:
        """Wait until the list of Rollbook's own API is as expected."""
        return await until(lambda: self.native(service), condition, timeout)

    async def v1(self, method: str, path: str, **query: Any) -> Any:
        """Send a request of Nacos' API v1 that must succeed, and return the response."""
        status, body = await self.ask(method, f"/nacos/v1/ns/{path}", **query)
        assert status == 200, body
        return body


class Replicas:
    """Three replicas of one registry."""

    def __init__(self, directory: Path, *flags: str) -> None:
        secret = directory / "secret"
        secret.write_text("nobody else knows this\n")
        ports = [free_port() for _ in range(3)]
        peers = ",".join(f"{ordinal}=127.0.0.1:{port}" for ordinal, port in enumerate(ports))
        self.all = [
            Registry(
                directory / f"replica-{ordinal}", "--peers", peers, "--ordinal", str(ordinal),
                "--peer-secret-file", str(secret), *flags, session_port=port,
            )
            for ordinal, port in enumerate(ports)
        ]  # fmt: skip
        self.server = ",".join(one.server for one in self.all)
        """All addresses in the clients' format."""

    async def __aenter__(self):
        self._stack = contextlib.AsyncExitStack()
        try:
            # Each waits for the others before it is ready.
            await asyncio.gather(*map(self._stack.enter_async_context, self.all))
            await asyncio.gather(*map(self.ready, self.all))
        except BaseException:
            await self._stack.aclose()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._stack.aclose()

    @staticmethod
    async def ready(one: Registry) -> None:
        """Wait until a started replica answers."""

        async def status() -> int:
            return (await one.ask("GET", "/readyz"))[0]

        await until(status, lambda answer: answer == 200)  # HTTP's

    async def see(self, service: str, condition: Callable[[list[dict[str, Any]]], object]) -> None:
        """Wait until the list is as expected at each running replica."""
        await asyncio.gather(*(one.native_sees(service, condition) for one in self.all if one.alive))


async def until(
    look: Callable[[], Awaitable[Any]], condition: Callable[[Any], object], timeout: float = 60.0
) -> Any:
    """Poll until a value is as expected, and return it."""
    deadline = time.monotonic() + timeout
    while not condition(seen := await look()):
        assert time.monotonic() < deadline, f"not after {timeout:g} s; the last that was seen: {seen}"
        await asyncio.sleep(0.05)
    return seen

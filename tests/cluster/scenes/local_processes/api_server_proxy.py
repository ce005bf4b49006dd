"""A TCP proxy in front of the API server, used to simulate outages."""

import asyncio
import contextlib
import functools
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import yaml
from tests.support.network.ports import free_port


class ApiServerProxy:
    """An async context manager that forwards connections to the API server named in `kubeconfig`."""

    def __init__(self, kubeconfig: Path) -> None:
        self._config: dict[str, Any] = yaml.safe_load(kubeconfig.read_text())
        self._cluster = self._config["clusters"][0]["cluster"]
        self._upstream = urlsplit(self._cluster["server"])
        self._open: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        # The port stays reserved while the proxy is closed.
        self._port = free_port()
        self._interruptions = 0

    async def __aenter__(self) -> Self:
        await self.resume()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.interrupt()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def kubeconfig(self, path: Path, user: dict[str, Any] | None = None) -> Path:
        """Write a kubeconfig for this proxy, optionally with another user."""
        cluster = {**self._cluster, "server": f"https://127.0.0.1:{self._port}"}
        config = {**self._config, "clusters": [{**self._config["clusters"][0], "cluster": cluster}]}
        if user is not None:
            config["users"] = [{**self._config["users"][0], "user": user}]
        path.write_text(yaml.safe_dump(config))
        return path

    async def interrupt(self) -> None:
        """Drop all connections and stop listening, as if the API server were restarting."""
        self._interruptions += 1
        if self._server is not None:
            self._server.close()
        for writer in list(self._open):
            writer.transport.abort()

    async def resume(self) -> None:
        """Start or resume accepting connections."""
        accept = functools.partial(self._accept, self._interruptions)
        self._server = await asyncio.start_server(accept, "127.0.0.1", self._port)

    async def _accept(
        self, interruptions: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection(
            self._upstream.hostname, self._upstream.port
        )
        if (
            interruptions != self._interruptions
        ):  # The outage began while this connection was being established.
            writer.transport.abort()
            upstream_writer.transport.abort()
            return
        self._open |= {writer, upstream_writer}
        for source, target in ((reader, upstream_writer), (upstream_reader, writer)):
            task = asyncio.create_task(self._forward(source, target))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _forward(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(1 << 16):
                target.write(data)
                await target.drain()
        self._open.discard(target)
        target.close()

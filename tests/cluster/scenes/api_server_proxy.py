"""A TCP proxy before the API server that a test can interrupt."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import urlsplit

import yaml
from tests.support.network.ports import free_port

if TYPE_CHECKING:
    from pathlib import Path


class ApiServerProxy:
    """Forwards bytes to the API server until the ``async with`` block ends.

    Args:
        kubeconfig: of the cluster.
    """

    def __init__(self, kubeconfig: Path) -> None:
        self._config: dict[str, Any] = yaml.safe_load(kubeconfig.read_text())
        self._cluster = self._config["clusters"][0]["cluster"]
        self._where = urlsplit(self._cluster["server"])
        self._open: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._server: asyncio.Server | None = None
        # The port stays reserved while the proxy is closed.
        self._port = free_port()
        self._cuts = 0

    async def __aenter__(self) -> Self:
        await self.mend()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.cut()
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

    async def cut(self) -> None:
        """Close all connections and accept none, as when the API server restarts."""
        self._cuts += 1
        if self._server is not None:
            self._server.close()
        for writer in list(self._open):
            writer.transport.abort()

    async def mend(self) -> None:
        """Accept connections again."""
        accept = functools.partial(self._accept, self._cuts)
        self._server = await asyncio.start_server(accept, "127.0.0.1", self._port)

    async def _accept(self, cuts: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        away, back = await asyncio.open_connection(self._where.hostname, self._where.port)
        if cuts != self._cuts:  # a connection that was being opened is closed too
            writer.transport.abort()
            back.transport.abort()
            return
        self._open |= {writer, back}
        for source, target in ((reader, back), (away, writer)):
            task = asyncio.create_task(self._carry(source, target))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(1 << 16):
                target.write(data)
                await target.drain()
        self._open.discard(target)
        target.close()

"""Lets ``rollbook-records`` access the SQLite database of a running registry.

The registry holds an exclusive lock on the database, so it serves a Unix socket next to the file for online
backups and imports. The socket has the same restrictive permissions as the database.

Messages are length-prefixed MessagePack. The registry first sends the protocol version, and then one response
for each request. The client requests records one page at a time, so neither process has to hold all of them.

If the store is etcd, the command reads it directly, but cannot distinguish a new etcd cluster from one that
has lost its data. The registry therefore listens on a different socket, which returns a summary of the
records that the registry has loaded.
"""

import asyncio
import contextlib
import functools
import os
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Literal

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook_common.files.durable_files import PRIVATE_FILE_MODE
from rollbook_registry.storage.core.interface import (
    KeyChange,
    KnownRecords,
    RecordStore,
    StoreOpenError,
    StoreOutcome,
    check_batch,
)
from rollbook_registry.storage.sqlite.store import SqliteStore

log = structlog.get_logger("rollbook.registry")

SOCKET_SUFFIX: Final = ".sock"
SUMMARY_SOCKET: Final = "etcd-summary.sock"
SUMMARY_TIMEOUT: Final = 10.0

PROTOCOL_VERSION: Final = 2
"""Version 1 had no greeting. It began with a single message that contained all records."""

_LENGTH_SIZE: Final = 8

_MAX_ADDRESS_BYTES: Final = 103
"""The longest path that fits in a Unix socket address on macOS. Linux allows 107 bytes."""

_ATTACH_SCRIPT: Final = """
import socket, sys
descriptor, operation, name = sys.argv[1:]
try:
    getattr(socket.socket(fileno=int(descriptor)), operation)(name)
except OSError as error:
    sys.exit(error.strerror or str(error))
"""


class _WriteRequest(msgspec.Struct, array_like=True, tag="write"):
    changes: list[tuple[str, bytes | None]]
    expect: dict[str, bytes | None]


class _ReadRequest(msgspec.Struct, array_like=True, tag="read"):
    key: str


class _PageRequest(msgspec.Struct, array_like=True, tag="page"):
    """Requests the next page of the connection's snapshot. An empty page marks the end."""


class _ReplaceRequest(msgspec.Struct, array_like=True, tag="replace"):
    key: str
    old: bytes
    new: bytes


class _EraseRequest(msgspec.Struct, array_like=True, tag="erase"): ...


_Request = _WriteRequest | _ReadRequest | _PageRequest | _ReplaceRequest | _EraseRequest


class _Response(msgspec.Struct, array_like=True):
    code: str = ""
    detail: str = ""
    records: list[KeyChange] = []


def store_socket_path(file: Path) -> Path:
    return file.with_name(file.name + SOCKET_SUFFIX)


async def _send_message(writer: asyncio.StreamWriter, message: object) -> None:
    data = msgspec.msgpack.encode(message)
    writer.write(len(data).to_bytes(_LENGTH_SIZE, "big"))
    writer.write(data)
    await writer.drain()


async def _receive_message(reader: asyncio.StreamReader, type_: Any) -> Any:
    size = int.from_bytes(await reader.readexactly(_LENGTH_SIZE), "big")
    return msgspec.msgpack.decode(await reader.readexactly(size), type=type_)


def serve_store_socket(store: RecordStore) -> contextlib.AbstractAsyncContextManager[None]:
    """Serve the socket for the duration of a block. This does nothing unless the store is SQLite."""
    if not isinstance(store, SqliteStore):
        return contextlib.nullcontext()
    effect = "exports and imports work only while the registry is stopped"
    return _serve_socket(store_socket_path(store.path), functools.partial(_serve_store_client, store), effect)


def serve_summary_socket(store: RecordStore, directory: Path) -> contextlib.AbstractAsyncContextManager[None]:
    """Serve the summary for the duration of a block. This does nothing unless the store is etcd."""
    if not store.is_etcd:
        return contextlib.nullcontext()
    return _serve_socket(
        directory / SUMMARY_SOCKET,
        lambda _, writer: _send_message(writer, store.summarize_known_records()),
        "an export of an empty etcd needs --force",
    )


async def fetch_summary(directory: Path) -> KnownRecords | None:
    """Return the summary of the registry that is running in a data directory, if there is one."""
    with contextlib.suppress(OSError, EOFError, msgspec.MsgspecError):
        unix_socket = await asyncio.to_thread(_open_unix_socket, "connect", directory / SUMMARY_SOCKET)
        reader, writer = await asyncio.open_unix_connection(sock=unix_socket)
        with contextlib.closing(writer):
            async with asyncio.timeout(SUMMARY_TIMEOUT):
                summary: KnownRecords = await _receive_message(reader, KnownRecords)
                return summary
    return None


@contextlib.asynccontextmanager
async def _serve_socket(
    path: Path,
    serve_client: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]],
    effect_of_failure: str,
) -> AsyncIterator[None]:
    clients: set[asyncio.Task[None]] = set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Connection errors are reported on the client side.
        with contextlib.suppress(OSError, EOFError, msgspec.MsgspecError), contextlib.closing(writer):
            await serve_client(reader, writer)

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(serve(reader, writer), name="records")
        clients.add(task)
        task.add_done_callback(clients.discard)

    try:
        listener = await asyncio.to_thread(_make_private_listener, path)
        server = await asyncio.start_unix_server(accept, sock=listener)
    except OSError as error:
        log.warning("store_socket_failed", file=str(path), error=str(error), effect=effect_of_failure)
        yield
        return
    try:
        yield
    finally:
        server.close()
        for task in clients:
            task.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        path.unlink(missing_ok=True)  # noqa: ASYNC240  # the registry is stopping


def _make_private_listener(path: Path) -> socket.socket:
    path.unlink(missing_ok=True)
    listener = _open_unix_socket("bind", path)
    try:
        # The socket is not listening yet, so nobody can connect before the permissions are restricted.
        path.chmod(PRIVATE_FILE_MODE)
    except OSError:
        listener.close()
        raise
    return listener


def _open_unix_socket(operation: Literal["bind", "connect"], path: Path) -> socket.socket:
    """Return a socket that is bound or connected to ``path``, even if the path is too long for an address.

    A long path has to be given relative to its directory. Changing the working directory would affect every
    thread, and macOS has no ``/proc/self/fd``, so a child process inherits the socket and makes the call.
    """
    unix_socket = socket.socket(socket.AF_UNIX)
    try:
        if len(os.fsencode(path)) <= _MAX_ADDRESS_BYTES:
            getattr(unix_socket, operation)(str(path))
            return unix_socket
        descriptor = unix_socket.fileno()
        child = subprocess.run(  # noqa: S603  # runs a fixed script without a shell
            [sys.executable, "-I", "-S", "-c", _ATTACH_SCRIPT, str(descriptor), operation, path.name],
            cwd=path.parent,
            pass_fds=[descriptor],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
    except OSError:
        unix_socket.close()
        raise
    if child.returncode:
        unix_socket.close()
        raise OSError(f"cannot {operation} to {path}: {child.stderr.strip()}")
    return unix_socket


async def _serve_store_client(
    store: SqliteStore, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    await _send_message(writer, PROTOCOL_VERSION)
    async with contextlib.aclosing(store.read_pages()) as pages:
        while True:
            request: _Request = await _receive_message(reader, _Request)
            response = _Response()
            try:
                if isinstance(request, _PageRequest):
                    response.records = await anext(pages, [])
                elif isinstance(request, _ReadRequest):
                    response.records = [KeyChange(request.key, await store.read_value(request.key))]
                elif isinstance(request, _ReplaceRequest):
                    await store.replace_large_value(request.key, old=request.old, new=request.new)
                elif isinstance(request, _EraseRequest):
                    await store.erase_history()
                else:
                    changes = [KeyChange(*change) for change in request.changes]
                    await store.write_batch(changes, expect=request.expect)
            except Problem as problem:
                response = _Response(problem.code, problem.detail)
            await _send_message(writer, response)


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._lock = asyncio.Lock()

    @classmethod
    async def connect(cls, file: Path) -> _Connection:
        unix_socket = await asyncio.to_thread(_open_unix_socket, "connect", store_socket_path(file))
        reader, writer = await asyncio.open_unix_connection(sock=unix_socket)
        expected = msgspec.msgpack.encode(PROTOCOL_VERSION)
        with contextlib.ExitStack() as stack:
            stack.callback(writer.close)
            size = int.from_bytes(await reader.readexactly(_LENGTH_SIZE), "big")
            if size != len(expected) or await reader.readexactly(size) != expected:
                raise Problem(
                    "not_supported",
                    f"the registry that serves {file} runs a different version; use the rollbook-records "
                    "command of that version, or stop the registry first",
                )
            stack.pop_all()
        return cls(reader, writer)

    async def request(self, request: _Request) -> list[KeyChange]:
        async with self._lock:
            try:
                await _send_message(self._writer, request)
                response: _Response = await _receive_message(self._reader, _Response)
            except (OSError, EOFError) as error:
                text = f"lost the connection to the registry ({error})"
                if isinstance(request, _WriteRequest):
                    text = f"not acknowledged (uncertain): {text}; the write may have been committed"
                raise Problem("store_unavailable", text) from None
            except asyncio.CancelledError:
                # Otherwise, the next request would receive the response to this one.
                self.close()
                raise
        if response.code:
            raise Problem(response.code, response.detail)
        return response.records

    def close(self) -> None:
        self._writer.close()


class SocketStore(RecordStore):
    """A client for the store of a running registry. The sink receives a snapshot, but no later changes."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self._file = file
        self._connection: _Connection | None = None

    async def open_store(self, sink: Callable[[Sequence[KeyChange]], None] | None) -> None:
        try:
            self._connection = await _Connection.connect(self._file)
        except (OSError, EOFError) as error:
            raise StoreOpenError(StoreOutcome.CLOSED, self._describe_connect_error(error)) from None
        if sink is None:
            return
        # A failure from here on is not a StoreOpenError, because callers respond to that by opening the file
        # with the same sink, which already contains part of this snapshot.
        try:
            async with contextlib.aclosing(self.read_pages()) as pages:
                async for page in pages:
                    sink(page)
        except BaseException:
            await self.close()
            raise

    async def _read_snapshot(self) -> AsyncGenerator[list[KeyChange]]:
        # Each snapshot has its own connection, and the registry releases the snapshot when it closes.
        try:
            connection = await _Connection.connect(self._file)
        except (OSError, EOFError) as error:
            raise Problem("store_unavailable", self._describe_connect_error(error)) from None
        with contextlib.closing(connection):
            while page := await connection.request(_PageRequest()):
                yield page

    async def read_value(self, key: str) -> bytes | None:
        (record,) = await self._request(_ReadRequest(key), "read")
        return record.value

    async def write_batch(
        self, changes: Sequence[KeyChange], *, expect: Mapping[str, bytes | None] | None = None
    ) -> None:
        check_batch(changes, expect or {})
        request = _WriteRequest([(change.key, change.value) for change in changes], dict(expect or {}))
        await self._request(request, "written")

    async def replace_large_value(self, key: str, *, old: bytes, new: bytes) -> None:
        await self._request(_ReplaceRequest(key, old, new), "written")

    async def erase_history(self) -> str:
        await self._request(_EraseRequest(), "erased")
        return ""

    async def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    async def _request(self, request: _Request, action: str) -> list[KeyChange]:
        if self._connection is None:
            raise Problem("store_unavailable", f"nothing was {action} (closed): {self._file} is not open")
        return await self._connection.request(request)

    def _describe_connect_error(self, error: Exception) -> str:
        return f"cannot connect to a registry that serves {self._file}: {error}"

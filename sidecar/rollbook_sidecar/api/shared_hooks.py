"""Completes the preStop hooks if the pod's drain guard dies or hangs.

The kubelet connects to the guard (see `drain_guard_program`), and sends SIGTERM as soon as that connection
closes. The guard therefore passes a copy of the connection's file descriptor to the sidecar. The connection
then stays open unless both processes die, and either of them can respond. The guard also shares its listening
socket, from which the sidecar accepts the connections that the guard leaves waiting.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
from typing import TYPE_CHECKING

import structlog

from rollbook_common.kubernetes.drain_guard_program import HOOK_COMPLETED, SHARING_ADDRESS
from rollbook_sidecar.transport.http_responses import SidecarResponse
from rollbook_sidecar.transport.http_server import SidecarConnection, SidecarHttpServer

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_sidecar.api.kubelet_hooks import HookApi

log = structlog.get_logger("rollbook.sidecar")


@contextlib.contextmanager
def receive_shared_hooks(hook_api: HookApi, server: SidecarHttpServer) -> Iterator[None]:
    """Accept the guard's datagrams, each of which has a request target, the drain secret and sockets."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    def receive() -> None:
        message, descriptors, _, _ = socket.recv_fds(inbox, 1024, 2)
        target, _, secret = message.decode(errors="replace").partition(" ")
        match [socket.socket(fileno=descriptor) for descriptor in descriptors]:
            case [connection]:
                task = loop.create_task(_respond(connection, hook_api, target, secret))
            case [listener, guard]:
                task = loop.create_task(_accept_neglected(listener, guard, server))
            case _:
                return
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox:
        try:
            inbox.bind(SHARING_ADDRESS % server.port)
        except OSError as error:  # Only Linux has abstract addresses.
            log.warning("hooks_not_shared", reason=str(error))
        loop.add_reader(inbox.fileno(), receive)
        try:
            yield
        finally:
            loop.remove_reader(inbox.fileno())
            for task in tasks:
                task.cancel()


async def _respond(connection: socket.socket, hook_api: HookApi, target: str, secret: str) -> None:
    with connection:
        drained = hook_api.handle_hook("GET", target, secret=secret)
        if isinstance(drained, SidecarResponse):
            return  # The request does not wait for a drain, so the guard's response is enough.
        await drained
        # A working guard forwards the complete response, so let it respond first.
        await asyncio.sleep(0.2)
        with contextlib.suppress(OSError):
            connection.send(HOOK_COMPLETED, socket.MSG_DONTWAIT)
            connection.shutdown(socket.SHUT_WR)


async def _accept_neglected(listener: socket.socket, guard: socket.socket, server: SidecarHttpServer) -> None:
    """Serve the connections that the guard does not accept. ``guard`` becomes readable when it exits."""
    with listener, guard:
        listener.setblocking(False)  # noqa: FBT003
        has_exited = False
        while not has_exited:
            was_waiting = _is_readable(listener)
            await asyncio.sleep(0.3)
            has_exited = _is_readable(guard)
            with contextlib.suppress(OSError):  # This ends the loop when no connection is left.
                while was_waiting or has_exited:
                    await asyncio.get_running_loop().connect_accepted_socket(
                        lambda: SidecarConnection(server), listener.accept()[0]
                    )


def _is_readable(source: socket.socket) -> bool:
    poller = select.poll()
    poller.register(source, select.POLLIN)
    return bool(poller.poll(0))

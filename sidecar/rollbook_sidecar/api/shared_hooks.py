"""Keeps a preStop hook waiting if the pod's drain guard dies during the drain.

The kubelet connects to the guard (see `drain_guard_program`), and sends SIGTERM as soon as that connection
closes. The guard therefore passes a copy of the connection's file descriptor to the sidecar. The connection
then stays open unless both processes die, and either of them can respond.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING

import structlog

from rollbook_common.kubernetes.drain_guard_program import HOOK_COMPLETED, SHARING_ADDRESS
from rollbook_sidecar.transport.http_responses import SidecarResponse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rollbook_sidecar.api.kubelet_hooks import HookApi

log = structlog.get_logger("rollbook.sidecar")


@contextlib.contextmanager
def receive_shared_hooks(hook_api: HookApi, hooks_port: int) -> Iterator[None]:
    """Accept the guard's datagrams, each of which has a request target, the drain secret and a connection."""
    loop = asyncio.get_running_loop()
    tasks: set[asyncio.Task[None]] = set()

    def receive() -> None:
        message, descriptors, _, _ = socket.recv_fds(inbox, 1024, 1)
        target, _, secret = message.decode(errors="replace").partition(" ")
        for descriptor in descriptors:
            task = loop.create_task(_respond(socket.socket(fileno=descriptor), hook_api, target, secret))
            tasks.add(task)
            task.add_done_callback(tasks.discard)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as inbox:
        try:
            inbox.bind(SHARING_ADDRESS % hooks_port)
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

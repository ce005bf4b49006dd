"""How long a terminating pod must wait until clients stop sending it requests.

Pods terminate one at a time, as in a rolling update. Like the kubelet, the benchmark calls both drain hooks.
The second hook returns when all subscribers have acknowledged the removal. The baseline is the time until the
last subscriber receives the removal. The additional ``--linger`` delay is disabled.
"""

import asyncio
import json
import time
from typing import Final

import msgspec

from benchmarks.clients.http_load import get
from benchmarks.clients.web_socket import WebSocket, connect, masked
from benchmarks.harness.comparison import Options
from benchmarks.harness.process import Registry, Sidecar, free_port
from benchmarks.harness.report import Result, Row, Spread
from rollbook import protocol

PODS: Final = 20
SUBSCRIBERS: Final = 200
SERVICE: Final = "orders"
TIMEOUT: Final = 60.0

_encode = msgspec.msgpack.Encoder().encode
_codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)


class _Subscribers:
    """Subscribers that acknowledge each change immediately."""

    def __init__(self) -> None:
        self.listed: dict[WebSocket, set[str]] = {}
        self.last = 0.0
        """When the last subscriber received the last change."""
        self._changed = asyncio.Event()

    async def connect(self, port: int) -> None:
        for _ in range(SUBSCRIBERS):
            socket = await connect(port, self._on_message)
            self.listed[socket] = set()
            socket.write(masked(_encode(protocol.Subscribe(id=1, service=SERVICE))))

    async def until_listed(self, count: int) -> None:
        """Wait until every subscriber sees exactly ``count`` instances."""
        async with asyncio.timeout(TIMEOUT):
            while any(len(known) != count for known in self.listed.values()):
                self._changed.clear()
                await self._changed.wait()

    def disconnect(self) -> None:
        for socket in self.listed:
            socket.close()

    def _on_message(self, socket: WebSocket, payload: bytes) -> None:
        answer = _codec.decode_registry_frame(payload)
        if isinstance(answer, protocol.Snapshot):
            self.listed[socket] = {instance.key for instance in answer.instances}
        elif isinstance(answer, protocol.Delta):
            self.listed[socket] |= {instance.key for instance in answer.put}
            self.listed[socket] -= set(answer.drop)
        else:
            return
        socket.write(masked(_encode(protocol.Ack(service=SERVICE, revision=answer.revision))))
        self.last = time.perf_counter()
        self._changed.set()


def _pod(registry: Registry, hooks: int) -> Sidecar:
    return Sidecar(
        registry.session_port,
        {
            "ROLLBOOK_SERVICE": SERVICE,
            "ROLLBOOK_PORTS": str(hooks),
            "ROLLBOOK_HEALTH_CHECK": "none",
            "ROLLBOOK_HOOKS_PORT": str(hooks),
            "ROLLBOOK_LINGER": "0s",
        },
    )


async def run(options: Options) -> Result:
    del options  # each pod can terminate only once
    waited, received = [], []
    subscribers = _Subscribers()
    with Registry() as registry:
        pods = {port: _pod(registry, port) for port in (free_port() for _ in range(PODS))}
        try:
            for pod in pods.values():
                await asyncio.to_thread(pod.__enter__)
            await subscribers.connect(registry.session_port)
            for gone, port in enumerate(pods):
                await subscribers.until_listed(PODS - gone)
                began = time.perf_counter()
                _, drained = await asyncio.gather(
                    *(asyncio.to_thread(get, port, f"/drain/{hook}") for hook in ("self", "wait"))
                )
                waited.append(1000 * (time.perf_counter() - began))
                if (outcome := json.loads(drained)["outcome"]) != "acknowledged":
                    raise RuntimeError(f"unexpected drain outcome: {outcome}")
                await subscribers.until_listed(PODS - gone - 1)
                received.append(1000 * (subscribers.last - began))
        finally:
            subscribers.disconnect()
            for pod in pods.values():
                pod.stop()
    return Result(
        rows=[
            Row(
                name=f"from the hooks' call until {SUBSCRIBERS} subscribers have acknowledged",
                unit="ms",
                ours=Spread(tuple(waited)),
                limit=Spread(tuple(received)),
            )
        ],
        limit="the time until the last subscriber receives the removal",
        notes=[f"{PODS} pods terminate sequentially, with --linger disabled"],
        steady=False,
    )

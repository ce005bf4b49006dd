"""Nacos connections that reach the registry through the relay, as if a pod's sidecar carried them."""

import asyncio
import contextlib
import json
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple, cast
from urllib.parse import urlencode

import h11

from benchmarks.clients import web_socket
from benchmarks.clients.grpc_client import GrpcClient
from benchmarks.nacos.nacos_grpc import encode_request
from rollbook.protocol import CLIENT_HEADER
from rollbook_common.nacos.payload import decode_payload
from rollbook_common.net import nacos_relay

_SETUP: Final = encode_request("ConnectionSetupRequest", clientVersion="Nacos-Java-Client:v2.5.1")


async def connect_with_retries[T](connect: Callable[[], Awaitable[T]]) -> T:
    """Retry as real clients do, because an overloaded registry resets new connections."""
    while True:
        with contextlib.suppress(ConnectionResetError):
            return await connect()
        await asyncio.sleep(0.2)


class RelayedPod(NamedTuple):
    """What a sidecar needs in order to open a relayed connection."""

    port: int
    tls: ssl.SSLContext
    ip: str
    token: str


class Relay:
    """The sidecar's end of one relayed connection."""

    _socket: web_socket.WebSocket

    async def _open(self, pod: RelayedPod, subprotocol: str, on_data: Callable[[bytes], None]) -> None:
        headers = {
            "Authorization": f"Bearer {pod.token}",
            "Sec-WebSocket-Protocol": subprotocol,
            CLIENT_HEADER: urlencode({"ip": pod.ip, "spring": "true"}),
        }
        self._socket = await connect_with_retries(
            lambda: web_socket.connect(
                pod.port, lambda _, data: on_data(data), pod.tls, path=nacos_relay.RELAY_PATH, headers=headers
            )
        )

    def write(self, data: bytes) -> None:
        if not self._socket.failure:
            self._socket.write(web_socket.masked(data))

    def renew_token(self, token: str) -> None:
        self._socket.write(web_socket.masked(f"Bearer {token}".encode(), is_text=True))

    async def close(self) -> None:
        """Report that the application has closed its connection, and wait for the registry to close too."""
        self.write(nacos_relay.APPLICATION_CLOSED)
        while not self._socket.failure:
            await asyncio.sleep(0.01)
        self.abort()

    def abort(self) -> None:
        self._socket.close()


class GrpcRelay(Relay):
    """A relayed gRPC connection that acknowledges every push."""

    def __init__(self) -> None:
        self.client = GrpcClient()
        self.client.on_message = self._acknowledge_push

    async def connect(self, pod: RelayedPod) -> None:
        early: list[bytes] = []
        await self._open(pod, nacos_relay.GRPC_SUBPROTOCOL, early.append)
        self.client.connection_made(cast("asyncio.Transport", self))
        # The registry sends its settings right after the handshake, before the client can respond to them.
        self._socket.on_message = lambda _, data: self.client.data_received(data)
        self.client.data_received(b"".join(early))
        self.client.write(_SETUP)
        # Like the Nacos SDKs, retry until the registry has processed the setup message.
        while b"unregistered" in await self.client.request(encode_request("HealthCheckRequest")):
            await asyncio.sleep(0.01)

    def _acknowledge_push(self, data: bytes) -> None:
        push = decode_payload(data)
        request_id = json.loads(push.body)["requestId"]
        kind = push.type.replace("Request", "Response")
        self.client.write(encode_request(kind, requestId=request_id, resultCode=200))


class HttpRelay(Relay):
    """A relayed HTTP connection, which sends one request at a time."""

    def __init__(self) -> None:
        self._parser = h11.Connection(h11.CLIENT)
        self._received: asyncio.Queue[bytes] = asyncio.Queue()

    async def connect(self, pod: RelayedPod) -> None:
        await self._open(pod, nacos_relay.HTTP_SUBPROTOCOL, self._received.put_nowait)

    async def call(self, method: str, path: str, parameters: Mapping[str, str]) -> None:
        """Send a request, and raise `RuntimeError` unless it succeeds."""
        parser = self._parser
        request = h11.Request(
            method=method, target=f"{path}?{urlencode(parameters)}", headers=[("Host", "x")]
        )
        self.write(parser.send(request) + parser.send(h11.EndOfMessage()))
        status, body = 0, b""
        while not isinstance(event := parser.next_event(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                body += event.data
            else:
                parser.receive_data(await self._received.get())
        if status != 200:
            raise RuntimeError(f"{method} {path} returned {status} through the relay: {body!r}")
        parser.start_next_cycle()

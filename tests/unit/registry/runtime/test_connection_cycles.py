"""No kind of client connection leaves a reference cycle behind, however it ends.

The registry freezes the objects of long-lived connections, so such a cycle would leak memory.
"""

import asyncio
import dataclasses
import functools
import json
import socket
import uuid
from typing import NamedTuple

import hpack
import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.relay_scene import PRODUCTION, connect_from
from tests.support.network.certificates import Authority
from tests.support.network.websocket_frames import encode_client_frame
from tests.support.programs.reference_cycles import BlockingClient, assert_no_cycles, find_cycles
from tests.support.registry.catalog import an_entry
from tests.support.timeouts import NEVER, until

from rollbook import protocol
from rollbook.model import REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_common.net import nacos_relay
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.revocation import AccessEnd
from rollbook_registry.console import live_updates
from rollbook_registry.transport import websocket

pytestmark = pytest.mark.slow

# The registry runs on uvloop. The transports of asyncio's own event loop contain cycles.
LOOPS = ("uvloop",)

TEXT, BINARY, CLOSE = 1, 2, 8
OPERATOR = PRODUCTION["operator_account"]
LONG_TIMEOUTS = {UNHEALTHY_AFTER_KEY: "3600000", REMOVE_AFTER_KEY: "3600000"}
GARBAGE = b"\xff\xfe is not part of any protocol\r\n\r\n"


class Client(BlockingClient):
    """A client that can send its data directly, or through the relay as a sidecar does."""

    is_relayed = False
    is_websocket = False

    async def write(self, data):
        await self.send(encode_client_frame(BINARY, data) if self.is_relayed else data)


def encode_http(line, token, body="", **headers):
    headers |= {"Host": "127.0.0.1", "Content-Length": len(body)}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    if body:
        headers["Content-Type"] = "application/x-www-form-urlencoded"
    lines = [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([f"{line} HTTP/1.1", *lines, "", body]).encode()


def encode_upgrade(path, token, subprotocol):
    return encode_http(
        f"GET {path}",
        token,
        Upgrade="websocket",
        Connection="Upgrade",
        Sec_WebSocket_Version="13",
        Sec_WebSocket_Key="AAAAAAAAAAAAAAAAAAAAAA==",
        Sec_WebSocket_Protocol=subprotocol,
    )


def encode_http2_frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def encode_grpc_call(stream, token, kind, **body):
    """Encode a call. Stream 1 is the bidirectional stream, and the other streams are unary calls."""
    path = "/BiRequestStream/requestBiStream" if stream == 1 else "/Request/request"
    fields = {":method": "POST", ":scheme": "http", ":path": path, "content-type": "application/grpc"}
    headers = hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*field) for field in fields.items()])
    message = encode_payload(Payload(kind, json.dumps(body).encode(), {"accessToken": token}))
    data = b"\0" + len(message).to_bytes(4) + message
    return encode_http2_frame(1, 4, stream, headers) + encode_http2_frame(0, stream != 1, stream, data)


def encode_grpc_start(token):
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + encode_http2_frame(4, 0, 0)
    return preface + encode_grpc_call(1, token, "ConnectionSetupRequest", abilityTable={})


def encode_grpc_requests(token):
    instance = {"ip": "127.0.0.1", "port": 8080}
    listened = [{"dataId": "app.yaml", "group": "DEFAULT_GROUP", "md5": ""}]
    return (
        encode_grpc_call(
            3, token, "InstanceRequest", type="registerInstance", serviceName="a", instance=instance
        )
        + encode_grpc_call(5, token, "ConfigBatchListenRequest", listen=True, configListenContexts=listened)
        + encode_grpc_call(7, token, "SubscribeServiceRequest", serviceName="a", subscribe=True)
    )


# --- kinds of connections --------------------------------------------------------------------------------


class Kind(NamedTuple):
    """A kind of connection.

    Attributes:
        port: The attribute of the server that contains the port number.
        encode_start: Returns the first request, given the scene and a token.
        response: A part of the response to that request, or empty bytes if the request is a long poll.
        relay: The relay's subprotocol, if the connection is relayed.
    """

    port: str
    encode_start: object
    response: bytes
    relay: str = ""


def encode_instance_poll(scene, token):
    revision = scene.revision
    return encode_http(f"GET /services/orders?wait=30s&revision={revision}", token)


def encode_config_poll(_, token):
    body = "Listening-Configs=app.yaml%02DEFAULT_GROUP%02%01"
    return encode_http("POST /nacos/v1/cs/configs/listener", token, body, Long_Pulling_Timeout=30_000)


def encode_chunked_request(_, token):
    request = encode_http("POST /configs", token, Expect="100-continue")
    return request.replace(b"Content-Length: 0", b"Transfer-Encoding: chunked")


def encode_get(path):
    return lambda _, token: encode_http(f"GET {path}", token)


def encode_nacos_registration(_, token):
    return encode_http("POST /nacos/v1/ns/instance", token, "serviceName=b&ip=127.0.0.1&port=80")


OK = b"HTTP/1.1 200"
GRPC = Kind("grpc_port", lambda _, token: encode_grpc_start(token), b"SetupAckRequest")
KINDS = {
    "relayed gRPC": GRPC._replace(port="session_port", relay=nacos_relay.GRPC_SUBPROTOCOL),
    "relayed HTTP": Kind("session_port", encode_nacos_registration, OK, nacos_relay.HTTP_SUBPROTOCOL),
    "relayed long poll": Kind("session_port", encode_config_poll, b"", nacos_relay.HTTP_SUBPROTOCOL),
    "session": Kind(
        "session_port",
        lambda _, token: encode_upgrade("/session", token, protocol.MSGPACK_SUBPROTOCOL),
        b"HTTP/1.1 101",
    ),
    "gRPC": GRPC,
    "fast path": Kind("http_port", encode_get("/services/orders"), OK),
    "aiohttp": Kind("http_port", encode_get("/services/orders/events"), OK),
    "Nacos HTTP": Kind("http_port", encode_nacos_registration, OK),
    "incomplete body": Kind(
        "http_port",
        lambda _, token: encode_http("POST /configs", token, "{}", Expect="100-continue")[:-1],
        b"HTTP/1.1 100",
    ),
    "chunked body": Kind("http_port", encode_chunked_request, b"HTTP/1.1 100"),
    "instance long poll": Kind("http_port", encode_instance_poll, b""),
    "configuration long poll": Kind("http_port", encode_config_poll, b""),
    "console stream": Kind("http_port", encode_get("/console/live?of=overview"), b"retry: 1000"),
}


@functools.cache
def make_signing_key():
    return Key("k1")


class Scene:
    """A registry that verifies tokens, and the means to open one kind of connection to it."""

    def __init__(self, registry, kind, directory):
        self.registry, self.server, self.kind = registry, registry.server, kind
        self.monitor = registry.server.connection_monitor
        self.distrusting_context = Authority(directory, "other").trusted()
        self.pod = self.revision = ""

    def issue_token(self, **claims):
        account = "public/default" if self.kind.relay or self.kind is KINDS["session"] else OPERATOR
        return make_signing_key().token(uid=self.pod, account=account, **claims)

    async def connect(self):
        self.pod = str(uuid.uuid4())
        client = Client(getattr(self.server, self.kind.port))
        if self.registry.tls:
            await client.start_tls(self.registry.tls)
        return client

    async def send_first_request(self, client, token):
        """Send the first request. Return false if the registry does not accept a relayed connection."""
        if self.kind.relay:
            await client.send(encode_upgrade(nacos_relay.RELAY_PATH, token, self.kind.relay))
            if b"HTTP/1.1 101" not in await client.receive():
                return False
            client.is_relayed = client.is_websocket = True
        await client.write(self.kind.encode_start(self, "" if self.kind.relay else token))
        return True

    async def open(self):
        """Open a connection and put it to use."""
        client = await self.connect()
        token = self.issue_token()
        assert await self.send_first_request(client, token)
        if self.kind.response:
            await client.expect(self.kind.response)
        else:
            await until(lambda: self.server.long_polls.count)
        if self.kind.response == GRPC.response:
            await client.write(encode_grpc_requests(token))
            await client.expect(b"SubscribeServiceResponse")
        elif self.kind is KINDS["session"]:
            await self._use_session(client)
        return client

    async def _use_session(self, client):
        client.is_websocket = True
        codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)
        for frame in (
            protocol.Attach(lease=self.pod),
            protocol.Register(id=1, entries=[an_entry(service="c", owner=self.pod)]),
            protocol.Subscribe(id=2, service="orders"),
        ):
            await client.send(encode_client_frame(BINARY, codec.encode_frame(frame)))
        await client.expect(b"orders")

    def expire_timeouts(self):
        now = self.monitor.now
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.monitor, "_update_now", lambda: now + NEVER)
            self.monitor.end_timed_out_connections()


# --- ways to end a connection ----------------------------------------------------------------------------


async def close_gracefully(scene):
    client = await scene.open()
    if client.is_relayed:
        await client.write(nacos_relay.APPLICATION_CLOSED)
    if client.is_websocket:
        await client.send(encode_client_frame(CLOSE, (1000).to_bytes(2)))
        await client.wait_until_closed()
    client.close()


async def disconnect(scene):
    (await scene.open()).close()


async def reset(scene):
    (await scene.open()).reset()


async def send_garbage(scene):
    for send in (Client.write, Client.send):
        client = await scene.open()
        await send(client, GARBAGE)
        client.close()
        # After malformed HTTP, the registry stops reading. It would not notice the disconnect until the
        # current request has timed out, so close such a connection on the server.
        await until(lambda: all(getattr(each, "_input_ignored", False) for each in scene.monitor.limiter))
        for connection in scene.monitor.limiter:
            connection.transport.abort()
        await until(lambda: not len(scene.monitor.limiter) and not scene.server.long_polls.count)


async def start_with_garbage(scene):
    client = await scene.connect()
    await client.send(GARBAGE)
    await client.wait_until_closed()
    client.close()


async def corrupt_the_tls_stream(scene):
    client = await scene.open()
    with socket.fromfd(client.socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as tcp:
        tcp.sendall(b"\x17\x03\x03\x00\x20" + bytes(32))
    await client.wait_until_closed()
    client.close()


async def fail_the_tls_handshake(scene):
    client = Client(getattr(scene.server, scene.kind.port))
    await client.start_tls(scene.distrusting_context)
    client.close()


async def stall_in_the_tls_handshake(scene):
    for is_patient in (True, False):
        client = Client(getattr(scene.server, scene.kind.port))
        await client.send(b"\x16\x03\x01")
        await until(lambda: len(scene.monitor.limiter))
        if is_patient:
            scene.expire_timeouts()
        client.reset()
        await until(lambda: not len(scene.monitor.limiter))


async def omit_tls(scene):
    client = Client(getattr(scene.server, scene.kind.port))
    await scene.send_first_request(client, scene.issue_token())
    await client.receive()
    client.close()


async def time_out_in_the_first_request(scene):
    client = await scene.connect()
    await client.send(scene.kind.encode_start(scene, "")[:10])
    await until(lambda: len(scene.monitor.limiter))
    scene.expire_timeouts()
    await client.wait_until_closed()
    client.close()


async def stop_reading(scene):
    client = await scene.open()
    limiter = scene.monitor.limiter
    while not limiter._not_reading:
        for connection in limiter:
            connection.transport.write(bytes(1024 * 1024))
        await asyncio.sleep(0)
    scene.expire_timeouts()
    await until(lambda: not len(limiter))
    client.close()


async def close_on_the_server(scene):
    for method in ("close", "abort"):
        client = await scene.open()
        for connection in scene.monitor.limiter:
            getattr(connection.transport, method)()
        await client.wait_until_closed()
        client.close()
        await until(lambda: not len(scene.monitor.limiter) and not scene.server.long_polls.count)


async def exceed_limits(scene):
    limiter = scene.monitor.limiter
    usual = limiter.limits
    # With these limits, the registry accepts a relay's WebSocket but rejects the connection inside it.
    full = dataclasses.replace(usual, max_grpc_connections=0, reserved_for_sessions=usual.max_connections)
    all_full = dataclasses.replace(full, max_connections=0)
    for limits in (full, all_full, dataclasses.replace(full, max_refused=0)):
        limiter.limits = limits
        client = await scene.connect()
        if await scene.send_first_request(client, scene.issue_token()):
            await client.receive()
        client.close()
    limiter.limits = usual


async def fail_authentication(scene):
    # A Nacos long poll with a rejected token would wait until its timeout.
    scene.server.long_polls.end_all()
    for token in ("nonsense", scene.issue_token(expires=-NEVER), scene.issue_token(audience="other")):
        client = await scene.connect()
        if await scene.send_first_request(client, token):
            await client.receive()
        if scene.kind is GRPC:
            await client.write(encode_grpc_requests(token))
            await client.expect(b"403")
        client.close()
    scene.server.long_polls.resume_waiting()


async def lose_access(scene, reason):
    client = await scene.open()
    revocations = scene.server.revocations
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(revocations, "find_access_end", lambda _: reason)
        patch.setattr(revocations, "is_revoked", lambda _: reason is AccessEnd.REVOKED)
        await until(lambda: revocations._records_changed.set() or not len(revocations))
    client.close()


async def let_the_token_expire(scene):
    await lose_access(scene, AccessEnd.EXPIRED)


async def revoke_the_token(scene):
    await lose_access(scene, AccessEnd.REVOKED)


async def fence_the_pod(scene):
    client = await scene.open()
    gone = [protocol.GonePod(uid=scene.pod)]
    scene.registry.core.apply(lambda catalog, now: catalog.pod_removal.fence_pods(gone, now))
    if client.is_relayed:
        await client.wait_until_closed()
    client.close()


async def renew_the_token(scene):
    client = await scene.open()
    watches = scene.server.revocations._watches
    token = scene.issue_token(expires=2 * NEVER)
    previous = max(watch.identity.expires for watch in watches)
    await client.send(encode_client_frame(TEXT, f"Bearer {token}".encode()))
    await until(lambda: any(watch.identity.expires > previous for watch in watches))
    client.reset()


async def fail_to_renew_the_token(scene):
    """End one connection after its new token was rejected, and another while it is being verified."""
    for is_verified in (True, False):
        client = await scene.open()
        started = asyncio.Event()
        authenticate = Authenticator.authenticate

        async def observe(*arguments, started=started, is_verified=is_verified, authenticate=authenticate):
            started.set()
            if not is_verified:
                await asyncio.Event().wait()
            return await authenticate(*arguments)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Authenticator, "authenticate", observe)
            await client.send(encode_client_frame(TEXT, b"Bearer nonsense"))
            await started.wait()
        client.reset()
        await until(lambda: not scene.server.long_polls.count)


ENDINGS = (
    close_gracefully,
    disconnect,
    reset,
    send_garbage,
    start_with_garbage,
    time_out_in_the_first_request,
    stop_reading,
    close_on_the_server,
    exceed_limits,
    fail_authentication,
    let_the_token_expire,
    revoke_the_token,
    fence_the_pod,
)
TLS_ENDINGS = (corrupt_the_tls_stream, fail_the_tls_handshake, stall_in_the_tls_handshake, omit_tls)
RELAY_ENDINGS = (renew_the_token, fail_to_renew_the_token)


@pytest.fixture
async def scene(request, start, tmp_path, monkeypatch):
    # The timer for this timeout refers to the transport, so the test would have to wait for it.
    monkeypatch.setattr(websocket, "CLOSE_HANDSHAKE_TIMEOUT", 0.01)
    # A console stream notices a disconnect only when it next writes.
    monkeypatch.setattr(live_updates, "KEEPALIVE_SECONDS", 0.05)
    connect_from("127.0.0.1", monkeypatch)
    kube = ApiServer(make_signing_key())
    async with kube.server:
        registry = await start(
            ApiServerClient(kube.url, ssl_context=None, token="own"),
            **PRODUCTION,
            request_timeout=NEVER / 100,
        )
        yield Scene(registry, KINDS[request.param], tmp_path)


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"], indirect=True)
@pytest.mark.parametrize("scene", KINDS, indirect=True)
async def test_connections_leave_no_cycles(scene, tls):
    registry, token = scene.registry, make_signing_key().token(account=OPERATOR)
    instance = {"ip": "10.0.0.1", "port": 80, "metadata": LONG_TIMEOUTS}
    close = {"Connection": "close"}
    await registry.request("POST", "/services/orders/instances", json=instance, token=token, headers=close)
    scene.revision = (await registry.request("GET", "/services/orders", token=token, headers=close))[1][
        "revision"
    ]
    await until(lambda: not len(scene.monitor.limiter))
    endings = ENDINGS + (TLS_ENDINGS if tls else ()) + (RELAY_ENDINGS if scene.kind.relay else ())
    await assert_no_cycles({ending.__name__: functools.partial(ending, scene) for ending in endings})


async def test_a_cycle_of_foreign_objects_is_found_even_if_a_timer_still_refers_to_it():
    async def leak():
        protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader())
        protocol.itself = protocol
        asyncio.get_running_loop().call_later(0.02, id, protocol)

    assert "asyncio.streams.StreamReaderProtocol" in await find_cycles(leak)

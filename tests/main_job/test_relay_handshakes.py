"""The registry accepts a sidecar's relay without aiohttp, and responds as aiohttp would."""

import asyncio
import contextlib
import json

import pytest
from tests.support.nacos.relay_scene import POD_IP, UID, Scene, register
from tests.support.timeouts import TIMEOUT

from rollbook_common.net import nacos_relay
from rollbook_registry.api.serving.middleware import AUTHENTICATOR_KEY
from rollbook_registry.runtime.availability import OutOfService
from rollbook_registry.transport.http_connection import RegistryHttpConnection

pytestmark = pytest.mark.slow

HEADERS = {
    "Host": "localhost",
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Protocol": nacos_relay.HTTP_SUBPROTOCOL,
    "X-Rollbook-Client": f"pod={UID}&ip={POD_IP}",
}
UNUSUAL_HEADER = {"Accept": "*/*"}


@pytest.fixture
async def scene(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        yield Scene(launcher, stack, tmp_path)


@pytest.fixture
def handovers(monkeypatch):
    """The relay's handshakes that have been handed over to aiohttp."""
    found, send = [], RegistryHttpConnection.send_to_aiohttp

    def note_handshake(connection, data):
        if data.startswith(b"GET /relay "):
            found.append(data)
        send(connection, data)

    monkeypatch.setattr(RegistryHttpConnection, "send_to_aiohttp", note_handshake)
    return found


@contextlib.asynccontextmanager
async def start_handshake(scene, changes, path="/relay"):
    headers = HEADERS | {"Authorization": f"Bearer {scene.key.token(uid=UID)}"} | changes
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items() if value is not None)
    port = scene.registry.server.session_port
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=scene.authority.trusted())
    try:
        async with asyncio.timeout(TIMEOUT):
            writer.write(f"GET {path} HTTP/1.1\r\n{lines}\r\n".encode())
            yield reader, writer
    finally:
        writer.transport.abort()


async def read_response(scene, changes, path="/relay"):
    async with start_handshake(scene, changes, path) as (reader, _):
        status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        body = await reader.readexactly(int(headers.get("content-length", 0)))
    names = "sec-websocket-accept", "sec-websocket-protocol", "www-authenticate", "retry-after"
    return int(status.split()[1]), [headers.get(name) for name in names], body


async def test_a_real_sidecar_connects_without_aiohttp(scene, handovers):
    await scene.start()
    assert await register(await scene.connect()) == 0
    assert not handovers


@pytest.mark.parametrize("settings", [{}, {"nacos_http": False}])
async def test_both_paths_give_the_same_responses(scene, handovers, settings):
    await scene.start(**settings)
    accepted = 403 if settings else 101
    cases = [
        ({}, accepted, True),
        ({"Sec-WebSocket-Protocol": nacos_relay.GRPC_SUBPROTOCOL}, 101, True),
        ({"Authorization": "Bearer wrong"}, 401, True),
        ({"Authorization": f"Bearer {scene.key.token(uid=UID, audience='other')}"}, 401, True),
        ({"X-Rollbook-Client": "ip=1.2.3.4/8"}, 400, True),
        ({"X-Rollbook-Client": "namespace=a/b"}, 400, True),
        ({"X-Rollbook-Client": None}, accepted, True),
        ({"Authorization": None}, 401, False),
        ({"Sec-WebSocket-Protocol": "other"}, 400, False),
        ({"Sec-WebSocket-Key": "short"}, 400, False),
        ({"Sec-WebSocket-Version": "12"}, 400, False),
        ({"Origin": "https://example.com"}, 403, False),
    ]
    for changes, status, is_fast in cases:
        expected = await read_response(scene, changes | UNUSUAL_HEADER)
        handovers.clear()
        assert await read_response(scene, changes) == expected, changes
        assert (expected[0], not handovers) == (status, is_fast), changes


async def test_other_paths_and_an_unavailable_registry_reject_the_handshake(scene):
    await scene.start()
    assert (await read_response(scene, {}, "/other"))[0] == 404
    scene.registry.server.availability.set_reason(OutOfService.STOPPING)
    status, _, body = await read_response(scene, {})
    assert (status, json.loads(body)["code"]) == (503, "not_ready")


async def test_a_message_that_arrives_during_authentication_is_relayed(scene, monkeypatch):
    await scene.start()
    await scene.sidecar.end()  # Only the test may authenticate.
    has_started, has_received = asyncio.Event(), asyncio.Event()
    authenticator, receive = (
        scene.registry.server.application[AUTHENTICATOR_KEY],
        RegistryHttpConnection.data_received,
    )
    authenticate = authenticator.authenticate

    async def authenticate_slowly(*arguments):
        has_started.set()
        await has_received.wait()
        return await authenticate(*arguments)

    def note_message(connection, data):
        receive(connection, data)
        if data.startswith(b"\x82"):
            has_received.set()

    monkeypatch.setattr(authenticator, "authenticate", authenticate_slowly)
    monkeypatch.setattr(RegistryHttpConnection, "data_received", note_message)
    request = b"GET /nacos/v1/ns/instance/list?serviceName=orders HTTP/1.1\r\nHost: localhost\r\n\r\n"
    message = bytes((0x82, 0x80 | len(request), 0, 0, 0, 0)) + request
    async with start_handshake(scene, {}) as (reader, writer):
        await has_started.wait()
        # The second message shows that the registry has resumed reading.
        for _ in range(2):
            writer.write(message)
            await reader.readuntil(b"HTTP/1.1 200 OK")

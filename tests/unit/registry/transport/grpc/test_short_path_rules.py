"""Calls that take the short path are subject to the same rules as all other calls."""

import asyncio
import json

import pytest
from h2 import events
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes
from tests.support.nacos.grpc_client import connected, decode_nacos_message
from tests.support.network.raw_clients import read_metric_value
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import TIMEOUT

from rollbook_common.grpc import framing, http2
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.transport.core import incomplete_grpc_messages, unsent_responses
from rollbook_registry.transport.grpc import connection

pytestmark = pytest.mark.slow

LOOKUP = "ServiceQueryRequest"
HEADERS = {":method": "POST", ":scheme": "http", ":authority": "x", "content-type": "application/grpc"}


class Client:
    """Sends each call in one write, after the registry has reacted to the previous write."""

    def __init__(self, raw, short_calls):
        self.raw, self.short_calls = raw, short_calls
        self.h2, self.headers = H2Connection(), dict(HEADERS)
        self.h2.initiate_connection()

    async def exchange(self, expected):
        await self.raw.say(self.h2.data_to_send())
        received = []
        while not (found := [event for event in received if isinstance(event, expected)]):
            data = await asyncio.wait_for(self.raw.reader.read(65536), TIMEOUT)
            assert data, "the registry closed the connection"
            received += self.h2.receive_data(data)
        return found[0]

    async def ping(self):
        self.h2.ping(bytes(8))
        await self.exchange(events.PingAckReceived)

    def start_call(self, kind, token="", path="/Request/request"):
        body = json.dumps({"serviceName": "orders", "groupName": "G", "abilityTable": {}}).encode()
        message = encode_payload(Payload(kind, body, headers={"accessToken": token}))
        stream_id = self.h2.get_next_available_stream_id()
        self.h2.send_headers(stream_id, [(":path", path), *self.headers.items()])
        self.h2.send_data(
            stream_id, len(message).to_bytes(5) + message, end_stream=path == "/Request/request"
        )
        return stream_id

    async def call(self, kind, token="", expected=events.ResponseReceived):
        stream_id = self.start_call(kind, token)
        event = await self.exchange(expected)
        assert self.short_calls[-1].stream_id == stream_id
        return event

    async def ask(self, kind, token=""):
        event = await self.call(kind, token, events.DataReceived)
        return decode_nacos_message(event.data[5:])[1]["resultCode"]

    async def stop_reading(self):
        self.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
        await self.ping()


@pytest.fixture
def open_client(connect, monkeypatch):
    short_calls, receive = [], framing.GrpcFraming.receive_whole_call

    def record(self, data):
        if whole := receive(self, data):
            short_calls.append(whole[0])
        return whole

    async def open_client(registry):
        client = Client(await connect(registry.server.grpc_port), short_calls)
        await client.ping()
        client.start_call("ConnectionSetupRequest", path="/BiRequestStream/requestBiStream")
        await client.exchange(events.ResponseReceived)
        await client.ping()
        return client

    monkeypatch.setattr(framing.GrpcFraming, "receive_whole_call", record)
    return open_client


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0)


async def test_calls_are_counted(registry, open_client):
    client = await open_client(registry)
    assert [await client.ask(kind) for kind in (LOOKUP, "HealthCheckRequest", LOOKUP)] == [200] * 3
    assert read_metric_value(registry, "rollbook_nacos_requests_total", type=LOOKUP, result="ok") == 2


async def test_connection_that_was_not_admitted_is_not_served(start, open_client, monkeypatch):
    # A rejected connection is normally closed after a second.
    monkeypatch.setattr(connection.GrpcServerConnection, "close_with_error", lambda *_: None)
    registry = await start(nacos_grpc=True, grpc_port=0, max_nacos_connections=1)
    async with connected(registry.server.grpc_port):
        client = await open_client(registry)
        response = await client.call("ServerCheckRequest")
    assert b"--max-nacos-connections" in dict(response.headers)[b"grpc-message"]


@pytest.mark.parametrize(("proxy", "address"), [("127.0.0.1", "10.1.1.1"), ("127.0.0.2", "127.0.0.1")])
async def test_only_a_trusted_proxy_sets_the_client_address(start, open_client, proxy, address):
    client = await open_client(await start(nacos_grpc=True, grpc_port=0, trusted_proxies=(proxy,)))
    client.headers["x-forwarded-for"] = "10.1.1.1"
    await client.call(LOOKUP)
    assert client.short_calls[-1].client_ip == address


async def test_revocation_ends_the_stream_and_denies_further_calls(start, open_client):
    registry = await start_with_users(
        lambda **auth: start(nacos_grpc=True, grpc_port=0, service_roles=False, **auth)
    )
    logins = registry.server.logins
    identity = await logins.verify_password("ann", SECRET, peer="127.0.0.1")
    token = (await logins.issue_token(identity, ttl=600)).access_token
    client = await open_client(registry)
    assert [await client.ask(LOOKUP), await client.ask(LOOKUP, token)] == [500, 200]
    await logins.users.delete_user("ann", by=make_user_identity("root", admin=True))
    assert (await client.exchange(events.StreamEnded)).stream_id == 1
    assert await client.ask(LOOKUP, token) == 500


async def test_calls_use_the_stream_limit(registry, open_client, monkeypatch):
    client = await open_client(registry)
    monkeypatch.setattr(http2, "MAX_STREAMS", 2)
    await client.stop_reading()
    await client.call(LOOKUP)
    client.start_call(LOOKUP)
    assert (await client.exchange(events.StreamReset)).error_code == ErrorCodes.REFUSED_STREAM


async def test_waiting_calls_use_the_memory_limit(registry, open_client, monkeypatch):
    client = await open_client(registry)
    monkeypatch.setattr(connection, "_MAX_UNCOUNTED_BYTES", 0)
    monkeypatch.setattr(connection, "LARGE_RESPONSE_BYTES", 0)
    monkeypatch.setattr(unsent_responses, "MAX_BYTES_PER_CONNECTION", 1)
    monkeypatch.setattr(incomplete_grpc_messages, "MAX_BYTES_PER_ADDRESS", 1)
    await client.stop_reading()
    await client.call(LOOKUP)
    response = await client.call(LOOKUP)
    assert b"memory limit" in dict(response.headers)[b"grpc-message"]


async def test_flood_of_canceled_calls_closes_the_connection(registry, open_client, monkeypatch):
    client = await open_client(registry)
    monkeypatch.setattr(framing, "MAX_CANCELLED_CALLS", 3)
    await client.stop_reading()
    for _ in range(4):
        await client.ping()
        client.h2.reset_stream((await client.call(LOOKUP)).stream_id)
    assert (await client.exchange(events.ConnectionTerminated)).error_code == ErrorCodes.ENHANCE_YOUR_CALM


async def test_pings_are_a_flood_only_without_calls_in_between(registry, open_client, monkeypatch):
    client = await open_client(registry)
    monkeypatch.setattr(http2, "MAX_CONTROL_FRAMES", 5)
    for _ in range(6):
        await client.ping()
        await client.call(LOOKUP)
    for _ in range(6):
        client.h2.ping(bytes(8))
    assert (await client.exchange(events.ConnectionTerminated)).error_code == ErrorCodes.ENHANCE_YOUR_CALM

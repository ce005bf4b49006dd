"""An invalid frame is rejected or closes its session, and the catalog stays consistent."""

import asyncio
import random

import msgspec
import pytest
import structlog
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from tests.support.registry.catalog import a_ref, an_entry
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.model.digest import compute_list_digest
from rollbook_registry.discovery.subscriptions.list_frames import NO_VERSION

FINAL_PING = 424242
"""Identifies the final ping of a round. Its pong confirms that all earlier frames were processed."""

ORDERS = ("public", "DEFAULT_GROUP", "orders")
VALID = [
    protocol.Attach(lease="fuzz"),
    protocol.Attach(lease="fuzz", kind="operator", epoch=1),
    protocol.Register(id=1, entries=[an_entry(), an_entry(81, owner="u1")]),
    protocol.Deregister(id=2, entries=[a_ref()]),
    protocol.Beat(term=1, down=[a_ref()], entries=[an_entry(82)]),
    protocol.Release(id=3),
    protocol.Subscribe(id=4, service="orders", revision="x.1", digest="0" * 16),
    protocol.Unsubscribe(service="orders"),
    protocol.Ack(service="orders", revision="x.1"),
    protocol.Ping(n=1),
    protocol.Barrier(id=5, services=[ORDERS], timeout=0.01),
    protocol.Close(id=6, uids=["u1"]),
    protocol.Fence(id=7, pods=[protocol.GonePod(uid="u2", ips=["10.0.0.1"])]),
    protocol.Find(id=7, services=[("public", "DEFAULT_GROUP", "Orders")]),
    protocol.PodStatus(id=7, pods=[protocol.PodHealth(uid="u2", restarts=1)], gone=["u3"]),
    protocol.Synced(id=8),
]
TYPES = sorted({msgspec.to_builtins(f)["type"] for f in VALID})
FIELDS = sorted({field for f in VALID for field in f.__struct_fields__})

numbers = st.one_of(
    st.integers(-3, 3),
    st.sampled_from([2**31, 2**53, 2**63 - 1, 2**63, 2**64 - 1, -(2**63)]),
    st.floats(),
)
texts = st.one_of(
    st.text(max_size=20),
    st.sampled_from(
        ["orders", "10.0.0.1", "public", "\x00", "a" * 70_000, "http/10.0.0.1:80", "../..", "u1"]
    ),
)
values = st.recursive(
    st.one_of(st.none(), st.booleans(), numbers, texts, st.binary(max_size=20)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=5),
        st.dictionaries(st.one_of(texts, st.sampled_from(FIELDS)), inner, max_size=5),
    ),
    max_leaves=20,
)


@st.composite
def changed_frames(draw):
    """A valid frame with one field or list item replaced."""
    frame = msgspec.to_builtins(draw(st.sampled_from(VALID)))
    for _ in range(draw(st.integers(1, 3))):
        place = frame
        if draw(st.booleans()):
            inner = [v[0] for v in frame.values() if isinstance(v, list) and v and isinstance(v[0], dict)]
            place = inner[0] if inner else frame
        field = draw(st.sampled_from([*place, *FIELDS]))
        if draw(st.integers(0, 4)) == 0:
            place.pop(field, None)
        else:
            place[field] = draw(values)
    return msgspec.msgpack.encode(frame)


@st.composite
def corrupted_frames(draw):
    """A valid frame with some bytes changed, added or removed."""
    data = bytearray(msgspec.msgpack.encode(draw(st.sampled_from(VALID))))
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, len(data)))
        match draw(st.sampled_from(["put", "cut", "flip"])):
            case "put":
                data[at:at] = draw(st.binary(max_size=8))
            case "cut":
                del data[at : at + draw(st.integers(0, 8))]
            case "flip" if at < len(data):
                data[at] ^= 1 << draw(st.integers(0, 7))
    return bytes(data)


def nested(depth, opening, closing):
    return opening * depth + closing * depth


pathological_frames = st.sampled_from(
    [
        b"",
        b"\xc1",
        nested(100_000, b"\x91", b"\xc0"),
        nested(100_000, b"\x81\xa1a", b"\xc0"),
        b"\x82\xa4type\xa8register\xa7entries" + nested(50_000, b"\x91", b"\xc0"),
        b"\xdd\xff\xff\xff\xff",  # an array of 4 billion items
        b"\xc6\xff\xff\xff\xff",  # a binary value of 4 billion bytes
        b"\xdf\xff\xff\xff\xff\xa4type",
        msgspec.msgpack.encode({"type": "ping", "n": 2**64 - 1}),
        msgspec.msgpack.encode({"type": "register", "id": 2**63, "entries": []}),
        msgspec.msgpack.encode({"type": "barrier", "id": 1, "services": [["a", "b"]] * 2000}),
        msgspec.msgpack.encode({"type": "barrier", "id": 1, "services": [], "timeout": float("nan")}),
        msgspec.msgpack.encode({"type": "beat", "term": 2**63, "down": [], "entries": []}),
        msgspec.msgpack.encode({"type": "attach", "lease": "x", "term": 2**63}),
        msgspec.msgpack.encode({"type": "attach", "lease": "x", "term": -1}),
        msgspec.msgpack.encode({"type": "attach", "lease": "x", "term": 2**64 - 1}),
        msgspec.msgpack.encode({"type": "attach", "lease": "x", "kind": "operator", "epoch": 2**63}),
    ]
)
frames_of_all_kinds = st.lists(
    st.one_of(
        st.binary(max_size=200),
        changed_frames(),
        corrupted_frames(),
        pathological_frames,
        st.sampled_from(VALID).map(msgspec.msgpack.encode),
    ),
    min_size=1,
    max_size=12,
)


def check_catalog(registry):
    """Check the catalog's invariants."""
    catalog = registry.catalog
    counted = 0
    for service in catalog.services:
        listed = service.instances
        counted += len(listed)
        assert service.digest == compute_list_digest(listed.values())
        assert service.healthy == sum(i.healthy for i in listed.values())
        assert all(key == i.key for key, i in listed.items())
        assert all(1 <= i.port <= 65535 for i in listed.values())
    # Everything in the catalog can be encoded.
    for service in list(catalog.services):
        whole = registry.core.subscriptions._frames._make_frame(service.key, service, NO_VERSION, None, 0.0)
        assert protocol.FrameCodec(protocol.JSON_SUBPROTOCOL).encode_frame(whole)
    return counted


async def session_survives(speaker):
    """Wait until the registry has processed all frames. Returns whether the session is still open."""
    try:
        await speaker.say(protocol.Ping(n=FINAL_PING))
        while True:
            frame = await speaker.hear()
            if isinstance(frame, protocol.Pong) and frame.n == FINAL_PING:
                return True
            assert isinstance(frame, protocol.RegistryFrame)
    except ConnectionError, AssertionError:
        assert speaker.ws.closed or speaker.ws._response.connection is None, "received an invalid frame"
        return False


@pytest.fixture
async def logged_registry(registry):
    """A registry with some instances, and its log."""
    with structlog.testing.capture_logs() as logged:
        honest = await registry.open_raw_session()
        await honest.attach("honest")
        await honest.register(an_entry(9000, service="honest"))
        yield registry, logged


def logged_errors(logged):
    return [e for e in logged if e["log_level"] in {"error", "critical"}]


@settings(
    max_examples=400,
    suppress_health_check=[
        HealthCheck.function_scoped_fixture,
        HealthCheck.too_slow,
        HealthCheck.data_too_large,
    ],
)
@given(sent=frames_of_all_kinds)
async def test_arbitrary_binary_frames_affect_only_their_own_session(logged_registry, sent):
    registry, logged = logged_registry
    speaker = await registry.open_raw_session()
    try:
        for data in sent:
            try:
                await speaker.ws.send_bytes(data)
            except ConnectionError:
                break
        await session_survives(speaker)
    finally:
        speaker.ws._response.close()
    check_catalog(registry)
    assert logged_errors(logged) == []
    again = await registry.open_raw_session()
    assert isinstance(await again.ask(protocol.Ping(n=1)), protocol.Pong)
    again.ws._response.close()


def json_frames():
    rng = random.Random(7)
    deep = "[" * 100_000 + "]" * 100_000
    yield from [
        "", "{", "null", "[]", '"ping"', "{}", deep,
        '{"type":' * 10_000, '{"type":"ping","n":' + "9" * 5000 + "}",
        '{"type":"ping","n":1e999}', '{"type":"ping","n":-0}', '{"type":"ping","n":NaN}',
        '{"type":"ping"}trailing',
        '{"type":"register","id":' + "9" * 400 + ',"entries":[]}', '{"type":"ping","type":"ping"}',
        '{"type":"subscribe","id":1,"service":"\\ud800"}', '{"type":"subscribe","id":1,"service":"\\u0000"}',
        '{"type":"attach","lease":"a","term":1' + "0" * 300 + "}",
        '{"type":"register","id":1,"entries":' + deep + "}",
    ]  # fmt: skip
    for frame in VALID:
        text = msgspec.json.encode(frame).decode()
        for _ in range(40):
            at = rng.randrange(len(text))
            yield (
                text[:at]
                + rng.choice(["", "\x00", "{", '"', "9" * 30, "\ufffd", "null"])
                + text[at + rng.randrange(3) :]
            )


async def test_arbitrary_text_frames_leave_the_session_open(logged_registry):
    registry, logged = logged_registry
    speaker = await registry.open_raw_session(protocol.JSON_SUBPROTOCOL)
    lost = 0
    for text in json_frames():
        await speaker.ws.send_str(text)
        if not await session_survives(speaker):
            lost += 1
            speaker = await registry.open_raw_session(protocol.JSON_SUBPROTOCOL)
    assert lost == 0, "an invalid text frame must be rejected without closing the session"
    check_catalog(registry)
    assert logged_errors(logged) == []


async def test_frame_type_that_does_not_match_the_subprotocol_is_rejected(logged_registry):
    registry, logged = logged_registry
    for subprotocol in protocol.SUBPROTOCOLS:
        speaker = await registry.open_raw_session(subprotocol)
        if speaker.codec.is_binary:
            await speaker.ws.send_str('{"type":"ping"}')
        else:
            await speaker.ws.send_bytes(b"\x81\xa4type\xa4ping")
        assert (await speaker.hear(protocol.Refused)).problem.code == "bad_frame"
        assert await session_survives(speaker)
    assert logged_errors(logged) == []


async def test_invalid_websocket_framing_closes_only_its_own_connection(logged_registry, connect):
    registry, logged = logged_registry
    rng = random.Random(3)
    for _ in range(60):
        raw = await connect(registry.server.session_port)
        await raw.say(
            b"GET /session HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
            b"Sec-WebSocket-Protocol: rollbook.v1.json\r\n\r\n"
        )
        await asyncio.wait_for(raw.reader.readuntil(b"\r\n\r\n"), TIMEOUT)
        await raw.say(rng.randbytes(rng.randrange(1, 200)))
        raw.writer.close()
    await until(lambda: len(registry.server.sessions) == 1)
    check_catalog(registry)
    assert logged_errors(logged) == []

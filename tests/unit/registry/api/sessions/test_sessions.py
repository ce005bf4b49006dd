"""Tests for sessions over real sockets: valid messages, invalid messages, and broken connections."""

import asyncio
import contextlib
import gc

import aiohttp
import msgspec
import pytest
from tests.support.network.websocket_frames import UPGRADE
from tests.support.registry.catalog import ORDERS, a_ref, an_entry, key_of
from tests.support.registry.tables import for_each
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.limits import MAX_ENTRIES_PER_FRAME, MAX_FRAME_BYTES, MAX_HELD_PER_FRAME
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.net.aiohttp_internals import WebSocketHandshake
from rollbook_registry.api.sessions import connections
from rollbook_registry.api.sessions.connections import SessionConnection
from rollbook_registry.api.sessions.core import message_handlers
from rollbook_registry.api.sessions.core.message_handlers import RegistrySession

pytestmark = pytest.mark.timeout(300, method="thread")  # uvloop swallows exceptions from signal handlers
TLS_TOO = True
LOOPS = ("uvloop",)

SUBSCRIBE = protocol.Subscribe(id=9, service="orders")


@pytest.fixture(params=protocol.SUBPROTOCOLS)
async def speaker(request, registry):
    return await registry.open_raw_session(request.param)


# --- normal operation -----------------------------------------------------------------------------------


async def test_session_lifecycle_from_attach_to_release(registry, speaker):
    attached = await speaker.attach(term=4)
    assert (attached.term, attached.resumed, attached.settled) == (5, False, False)
    assert attached.boot == registry.core.boot
    assert (attached.beat_interval, attached.unhealthy_after, attached.remove_after) == (5.0, 15.0, 30.0)
    done = await speaker.register(an_entry())
    assert (done.id, done.term) == (1, 5)
    snapshot = await speaker.ask(SUBSCRIBE, protocol.Snapshot)
    assert [i.port for i in snapshot.instances] == [8080]
    await speaker.say(protocol.Ack(service="orders", revision=snapshot.revision))
    await speaker.say(protocol.Beat(term=5, down=[a_ref()]))
    delta = await speaker.hear(protocol.Delta)
    assert (delta.base, [i.healthy for i in delta.put]) == (snapshot.revision, [False])
    assert delta.digest == format_digest(compute_list_digest(delta.put))
    await speaker.say(protocol.Ack(service="orders", revision=delta.revision))
    assert (await speaker.ask(protocol.Ping(n=7))).n == 7
    await speaker.say(protocol.Deregister(id=2, entries=[a_ref(), a_ref(99)]))
    frames = {type(f): f for f in [await speaker.hear(), await speaker.hear()]}
    assert frames[protocol.Done].id == 2
    assert frames[protocol.Delta].drop == ["10.0.0.1:8080:DEFAULT"]
    await speaker.say(protocol.Unsubscribe(service="orders"))
    assert (await speaker.ask(protocol.Release(id=3), protocol.Done)).id == 3
    assert registry.catalog.lease_count == 0
    # The lease has ended; a further heartbeat gets LeaseEnded.
    ended = await speaker.ask(protocol.Beat(term=5), protocol.LeaseEnded)
    assert (ended.lease, ended.term) == ("a", 5)
    again = await speaker.attach(term=ended.term)
    assert again.term > ended.term


async def test_both_ports_accept_sessions(registry):
    for port in (registry.server.http_port, registry.server.session_port):
        speaker = await registry.open_raw_session(port=port)
        assert isinstance(await speaker.ask(protocol.Ping()), protocol.Pong)


async def test_client_with_a_matching_digest_receives_no_snapshot(registry, speaker):
    await speaker.attach()
    await speaker.register(an_entry())
    held = format_digest(registry.catalog.get_service(ORDERS).digest)
    current = await speaker.ask(
        protocol.Subscribe(id=2, service="orders", revision="elsewhere.3", digest=held), protocol.Current
    )
    assert (current.digest, current.settled) == (held, False)


@pytest.mark.slow
async def test_clients_are_notified_when_the_initial_sync_completes(start):
    registry = await start(unhealthy_after=0.2, remove_after=1.0, heartbeat_interval=0.1, expiry_tick=0.02)
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.Ping())
    await speaker.hear(protocol.Settled)
    assert (await speaker.ask(SUBSCRIBE, protocol.Snapshot)).settled


async def test_broadcast_is_spread_over_several_loop_iterations(registry, monkeypatch):
    monkeypatch.setattr(connections, "ITEMS_PER_STEP", 2)
    speakers = [await registry.open_raw_session() for _ in range(5)]
    for speaker in speakers:
        await speaker.ask(protocol.Ping(), protocol.Pong)
    responses = []
    monkeypatch.setattr(
        SessionConnection, "send_response", lambda connection, frame: responses.append((connection, frame))
    )
    registry.server.sessions.announce_initial_sync()
    assert len(responses) == 2
    await until(lambda: len(responses) == 5)
    assert len({connection for connection, _ in responses}) == 5
    assert {type(frame) for _, frame in responses} == {protocol.Settled}


async def test_a_full_heartbeat_registers_missing_instances_after_the_response(registry, speaker):
    attached = await speaker.attach()
    await speaker.register(an_entry(weight=1.0))
    await speaker.say(protocol.Beat(term=attached.term, entries=[an_entry(weight=2.0), an_entry(81)]))
    service = registry.catalog.get_service(ORDERS)
    await until(lambda: len(service.instances) == 2)
    # Known instances are only renewed.
    assert {i.weight for i in service.instances.values()} == {1.0}


async def test_ipv6_addresses_are_normalized(start):
    registry = await start(unhealthy_after=NEVER, remove_after=NEVER)
    speaker = await registry.open_raw_session()
    attached = await speaker.attach()
    await speaker.register(an_entry(ip="2001:DB8::1"))
    service = registry.catalog.get_service(ORDERS)
    await speaker.say(protocol.Beat(term=attached.term, down=[a_ref(ip="2001:DB8::0:1")]))
    await until(lambda: service.healthy == 0)
    await speaker.ask(protocol.Deregister(id=2, entries=[a_ref(ip="2001:DB8::1")]), protocol.Done)
    assert not service.instances


async def test_a_barrier_waits_for_subscribers_and_reports_missing_acknowledgments(registry, speaker):
    await speaker.attach()
    other = await registry.open_raw_session()
    snapshot = await other.ask(SUBSCRIBE, protocol.Snapshot)
    services = [tuple(ORDERS)]
    done = await speaker.ask(protocol.Barrier(id=5, services=services, timeout=0.05), protocol.Done)
    assert (done.id, done.complete) == (5, False)
    await speaker.say(protocol.Barrier(id=6, services=services, timeout=message_handlers.MAX_BARRIER_TIMEOUT))
    assert isinstance(await speaker.ask(protocol.Ping()), protocol.Pong)
    await other.say(protocol.Ack(service="orders", revision=snapshot.revision))
    done = await speaker.hear(protocol.Done)
    assert (done.id, done.complete) == (6, True)


async def test_a_barrier_ends_with_its_session(start, monkeypatch):
    monkeypatch.setattr(message_handlers, "MAX_BARRIER_TIMEOUT", NEVER)
    registry = await start(ack_timeout=NEVER, idle_timeout=NEVER)
    other = await registry.open_raw_session()
    await other.ask(SUBSCRIBE, protocol.Snapshot)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.say(protocol.Barrier(id=6, services=[tuple(ORDERS)], timeout=NEVER))
    await until(lambda: registry.core.subscriptions._barriers)
    await speaker.ws.close()
    await until(lambda: not registry.core.subscriptions._barriers)


async def test_operator_can_sync_close_and_fence_pods(registry, speaker):
    await speaker.attach("op", kind="operator", epoch=2)
    await speaker.register(an_entry(owner="u", ready=False, beats_required=True), an_entry(81, owner="v"))
    assert (await speaker.ask(protocol.Synced(id=2), protocol.Done)).id == 2
    assert (await speaker.ask(protocol.Close(id=3, uids=["u"]), protocol.Done)).id == 3
    fence = protocol.Fence(id=4, pods=[protocol.GonePod(uid="v", ips=["10.0.0.1"])])
    assert (await speaker.ask(fence, protocol.Done)).id == 4
    assert registry.catalog.get_service(ORDERS).instances == {}
    assert (registry.catalog.pods.terminating_count, registry.catalog.pods.fenced_count) == (1, 1)
    problem = await speaker.refused(protocol.Register(id=5, entries=[an_entry(owner="u")]))
    assert (problem.code, problem.status) == ("pod_terminating", 410)


async def test_fence_normalizes_and_validates_addresses(registry, speaker):
    sdk = await registry.open_raw_session()
    await sdk.attach("sdk")
    await sdk.register(an_entry(ip="2001:db8::1"))
    await speaker.attach("op", kind="operator")
    gone = protocol.GonePod(uid="v", ips=["2001:DB8:0::1"])
    await speaker.ask(protocol.Fence(id=4, pods=[gone]), protocol.Done)
    assert registry.catalog.get_service(ORDERS).instances == {}
    problem = await speaker.refused(protocol.Fence(id=5, pods=[protocol.GonePod(uid="w", ips=["x y"])]))
    assert problem.field == "pods[0].ips[0]"
    assert registry.catalog.pods.fenced_count == 1


async def test_an_operator_that_was_replaced_is_rejected(registry):
    old, new = await registry.open_raw_session(), await registry.open_raw_session()
    await old.attach("old", kind="operator", epoch=1)
    await new.attach("new", kind="operator", epoch=2)
    for frame in (
        protocol.Register(id=1, entries=[an_entry(owner="u")]),
        protocol.Close(id=2, uids=["u"]),
        protocol.Fence(id=3, pods=[protocol.GonePod(uid="u")]),
        protocol.Synced(id=4),
        protocol.Attach(lease="old", kind="operator", epoch=1),
    ):
        assert (await old.refused(frame)).code == "epoch_superseded"
    assert registry.catalog.pods.terminating_count == registry.catalog.pods.fenced_count == 0


# --- bad frames -----------------------------------------------------------------------------------------

INVALID_FRAMES = [
    (protocol.Register(id=1, entries=[an_entry(), an_entry(81, ip="x y")]), "bad_value", "entries[1].ip"),
    (protocol.Register(id=1, entries=[an_entry(81, weight=-1.0)]), "bad_value", "entries[0].weight"),
    (protocol.Register(id=1, entries=[an_entry(81, ready=True)]), "forbidden", "entries[0].ready"),
    (protocol.Deregister(id=1, entries=[a_ref(), a_ref(ip="x y")]), "bad_value", "entries[1].ip"),
    (protocol.Deregister(id=1, entries=[a_ref(65536)]), "bad_value", "entries[0].port"),
    (protocol.Beat(term=1, down=[a_ref(ip="x y")]), "bad_value", "down[0].ip"),
    (protocol.Beat(term=1, entries=[an_entry(81, service="a b")]), "bad_value", "entries[0].service"),
    (protocol.Subscribe(id=1, service="a b"), "bad_value", "service"),
    (protocol.Subscribe(id=1, service="a", namespace="a b"), "bad_value", "namespace"),
    (protocol.Unsubscribe(service="a", group=""), "bad_value", "group"),
    (protocol.Ack(service="", revision="x"), "bad_value", "service"),
    (protocol.Attach(lease="another"), "bad_value", "lease"),
    (protocol.Attach(lease="a", term=-1), "bad_value", "term"),
    (protocol.Attach(lease="a", term=2**60), "bad_value", "term"),
    (protocol.Barrier(id=1, services=[], timeout=61.0), "bad_value", "timeout"),
    (protocol.Close(id=1, uids=["u"]), "forbidden", "kind"),
    (protocol.Fence(id=1, pods=[]), "forbidden", "kind"),
    (protocol.Synced(id=1), "forbidden", "kind"),
]


@pytest.mark.slow
async def test_invalid_frames_are_rejected_and_the_session_continues(registry, speaker):
    await speaker.attach()
    await speaker.register(an_entry())
    for frame, code, field in INVALID_FRAMES:
        answer = await speaker.ask(frame, protocol.Refused)
        assert (answer.problem.code, answer.problem.field) == (code, field), frame
        assert answer.problem.accepted
        assert answer.id == getattr(frame, "id", 0)
        assert isinstance(await speaker.ask(protocol.Ping()), protocol.Pong)
        service = registry.catalog.get_service(ORDERS)
        assert [(i.port, i.healthy) for i in service.instances.values()] == [(8080, True)]


@for_each(
    ("lease", "kind"),
    [("", "session"), ("a b", "session"), ("http/10.0.0.1:80", "session"), ("x" * 257, "operator")],
)
async def test_a_bad_lease_is_rejected(registry, speaker, lease, kind):
    problem = await speaker.refused(protocol.Attach(lease=lease, kind=kind))
    assert (problem.code, problem.field) == ("bad_value", "lease")
    assert registry.catalog.lease_count == 0


async def test_nan_timeout_is_rejected(registry):
    speaker = await registry.open_raw_session(protocol.MSGPACK_SUBPROTOCOL)
    await speaker.attach()
    problem = await speaker.refused(protocol.Barrier(id=1, services=[], timeout=float("nan")))
    assert problem.field == "timeout"


@pytest.mark.slow
@for_each(
    "frame",
    [
        protocol.Register(id=1, entries=[an_entry()]),
        protocol.Deregister(id=1, entries=[a_ref()]),
        protocol.Beat(term=1),
        protocol.Release(id=1),
        protocol.Close(id=1, uids=["u"]),
        protocol.Synced(id=1),
    ],
)
async def test_messages_that_need_a_lease_are_rejected_without_one(speaker, frame):
    problem = await speaker.refused(frame)
    assert (problem.code, problem.field, problem.accepted) == ("bad_frame", "type", "an attach message")
    assert isinstance(await speaker.ask(protocol.Ping()), protocol.Pong)


@pytest.mark.parametrize("what", ["bytes", "text"])
@pytest.mark.parametrize("subprotocol", protocol.SUBPROTOCOLS)
async def test_malformed_messages_are_rejected_and_the_session_continues(registry, subprotocol, what):
    speaker = await registry.open_raw_session(subprotocol)
    for garbage in (b"", b"{}", b"[[", b"[" * 50_000, b'{"a":' * 5000, b'{"type":"nonsense"}'):
        if what == "bytes":
            await speaker.ws.send_bytes(garbage)
        else:
            await speaker.ws.send_str(garbage.decode())
        assert (await speaker.hear(protocol.Refused)).problem.code == "bad_frame"
    assert isinstance(await speaker.ask(protocol.Ping()), protocol.Pong)


async def test_an_unknown_field_is_named(registry):
    speaker = await registry.open_raw_session(protocol.JSON_SUBPROTOCOL)
    await speaker.ws.send_str('{"type":"attach","lease":"a","trem":1}')
    problem = (await speaker.hear(protocol.Refused)).problem
    assert (problem.code, problem.field) == ("bad_frame", "trem")


async def test_huge_integers_do_not_break_sessions(registry):
    speaker = await registry.open_raw_session(protocol.JSON_SUBPROTOCOL)
    await speaker.ws.send_str('{"type":"ping","n":123456789012345678901234567890}')
    assert (await speaker.hear(protocol.Pong)).n == 123456789012345678901234567890
    await speaker.ws.send_str('{"type":"attach","lease":"a","term":123456789012345678901234567890}')
    assert (await speaker.hear(protocol.Refused)).problem.field == "term"
    # The oversized term was not stored, so a MessagePack client can still attach.
    assert (await (await registry.open_raw_session()).attach()).term == 1


@for_each(
    ("fields", "field"),
    [
        ({"pattern": ""}, "pattern"),
        ({"pattern": "a b"}, "pattern"),
        ({"pattern": "*", "namespace": "*"}, "namespace"),
        ({"pattern": "*", "group": "a@b"}, "group"),
        ({"pattern": "a*", "held": [protocol.HeldList(service="b")]}, "held[0]"),
        ({"pattern": "a*", "held": [protocol.HeldList(service="a", group="b")]}, "held[0]"),
        (
            {"pattern": "a*", "held": [protocol.HeldList(service="a"), protocol.HeldList(service="a b")]},
            "held[1].service",
        ),
    ],
)
async def test_invalid_pattern_is_rejected_without_subscribing(registry, fields, field):
    speaker = await registry.open_raw_session()
    problem = await speaker.refused(protocol.Follow(id=1, **fields))
    assert (problem.code, problem.field) == ("bad_value", field)
    assert registry.core.subscriptions.pattern_count == 0


async def test_limit_errors_name_the_exceeded_limit(start):
    registry = await start(max_entries=2, max_subscriptions=1, max_patterns=1)
    speaker = await registry.open_raw_session()
    attached = await speaker.attach()
    await speaker.register(an_entry(1), an_entry(2))
    await speaker.register(an_entry(1, weight=2.0))
    problem = await speaker.refused(protocol.Register(id=3, entries=[an_entry(3)]))
    assert (problem.code, problem.status) == ("limit_reached", 429)
    assert "--max-entries" in problem.detail
    await speaker.ask(SUBSCRIBE, protocol.Snapshot)
    problem = await speaker.refused(protocol.Subscribe(id=4, service="more"))
    assert "--max-subscriptions" in problem.detail
    await speaker.ask(protocol.Follow(id=5, pattern="more*"), protocol.Followed)
    problem = await speaker.refused(protocol.Follow(id=6, pattern="*"))
    assert (problem.code, "--max-patterns" in problem.detail) == ("limit_reached", True)
    held = [protocol.HeldList(service="more")] * (MAX_HELD_PER_FRAME + 1)
    problem = await speaker.refused(protocol.Follow(id=7, pattern="more*", held=held))
    assert (problem.code, problem.field) == ("too_large", "held")
    many = [a_ref()] * (MAX_ENTRIES_PER_FRAME + 1)
    problem = await speaker.refused(protocol.Beat(term=attached.term, down=many))
    assert (problem.code, problem.accepted) == (
        "too_large",
        f"a list of at most {MAX_ENTRIES_PER_FRAME} items",
    )


async def test_a_frame_that_is_too_large_ends_the_session(registry, speaker):
    await speaker.ask(protocol.Ping(), protocol.Pong)
    # The registry may close the connection before the client has sent the whole frame.
    with contextlib.suppress(ConnectionError):
        await speaker.say(
            b" " * (MAX_FRAME_BYTES + 1) if speaker.codec.is_binary else " " * (MAX_FRAME_BYTES + 1)
        )
    await until(lambda: len(registry.server.sessions) == 0)
    assert isinstance(await (await registry.open_raw_session()).ask(protocol.Ping()), protocol.Pong)


@pytest.mark.parametrize(
    ("headers", "field"),
    [
        ({}, "Upgrade"),
        ({"Upgrade": "websocket", "Connection": "Upgrade"}, "Sec-WebSocket-Protocol"),
        (
            {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Protocol": "rollbook.v9"},
            "Sec-WebSocket-Protocol",
        ),
    ],
)
async def test_invalid_websocket_handshake_is_rejected(registry, headers, field):
    problem = await registry.problem("GET", "/session", headers=headers)
    assert (problem["status"], problem["field"]) == (400, field)
    assert problem["accepted"]


# --- connections that break -----------------------------------------------------------------------------


def abort(registry):
    """Drop every connection without a close frame, as a network failure would."""
    for connection in list(registry.server.sessions._connections):
        connection._socket._transport.abort()


async def test_a_lease_survives_a_broken_session(registry):
    speaker = await registry.open_raw_session()
    attached = await speaker.attach()
    await speaker.register(an_entry())
    abort(registry)
    await until(lambda: registry.catalog.get_lease("a").holder is None)
    assert registry.catalog.get_service(ORDERS).healthy == 1
    again = await (await registry.open_raw_session()).attach(term=attached.term)
    assert (again.term, again.resumed) == (attached.term + 1, True)


async def test_a_session_that_breaks_leaves_no_subscriptions_behind(registry):
    speaker = await registry.open_raw_session()
    await speaker.ask(SUBSCRIBE, protocol.Snapshot)
    abort(registry)
    await until(lambda: not registry.core.subscriptions.subscription_count)
    assert len(registry.server.sessions) == 0


async def test_messages_on_the_old_connection_are_rejected_after_a_reconnect(registry):
    old, new = await registry.open_raw_session(), await registry.open_raw_session()
    await old.attach("a")
    await new.attach("a", term=1)
    await new.register(an_entry())
    for frame in (
        protocol.Register(id=1, entries=[an_entry(81)]),
        protocol.Deregister(id=2, entries=[a_ref()]),
        protocol.Release(id=3),
    ):
        assert (await old.refused(frame)).code == "lease_ended"
    ended = await old.ask(protocol.Beat(term=1), protocol.LeaseEnded)
    assert ended.term == 2
    assert [i.port for i in registry.catalog.get_service(ORDERS).instances.values()] == [8080]
    await old.ws.close()
    await until(lambda: len(registry.server.sessions) == 1)
    assert registry.catalog.get_lease("a").holder is not None


async def test_session_that_disconnects_under_backpressure_is_cleaned_up(registry):
    """Unread responses fill the socket, so both reading and writing are paused when it disconnects."""
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(*[an_entry(n + 1, metadata={"x": "y" * 4000}) for n in range(500)])
    await speaker.ask(SUBSCRIBE, protocol.Snapshot)
    speaker.ws._response.connection.transport.pause_reading()
    ping = msgspec.msgpack.encode({"type": "ping"})
    again = speaker.codec.encode_frame(SUBSCRIBE)
    (connection,) = registry.server.sessions._connections

    async def flood():
        while True:
            await speaker.ws.send_bytes(again)
            for _ in range(200):
                await speaker.ws.send_bytes(ping)
            # The registry shares this event loop. Yield so that megabytes do not pile up in the socket.
            await asyncio.sleep(0)

    flooding = asyncio.create_task(flood())
    await until(lambda: len(connection._unsent) > 1000)
    flooding.cancel()
    await asyncio.gather(flooding, return_exceptions=True)
    abort(registry)
    await until(lambda: len(registry.server.sessions) == 0)
    assert registry.catalog.get_lease("a").holder is None
    assert registry.core.subscriptions.subscription_count == 0


@pytest.mark.slow
async def test_an_ended_session_is_freed_without_garbage_collection(start, monkeypatch):
    monkeypatch.setattr(message_handlers, "MAX_BARRIER_TIMEOUT", NEVER)
    registry = await start(ack_timeout=NEVER, idle_timeout=NEVER)
    gc.freeze()  # This hides the objects that other tests in this process have left behind.

    def live_session_types():
        return [type(o) for o in gc.get_objects() if isinstance(o, (SessionConnection, RegistrySession))]

    gc.disable()
    try:
        speaker = await registry.open_raw_session()
        await speaker.attach()
        await speaker.register(an_entry())
        await speaker.ask(SUBSCRIBE, protocol.Snapshot)
        await speaker.say(protocol.Barrier(id=6, services=[tuple(ORDERS)], timeout=NEVER))
        await until(lambda: registry.core.subscriptions._barriers)
        await speaker.ask(protocol.Barrier(id=7, services=[tuple(key_of("none"))]), protocol.Done)
        assert live_session_types() == [SessionConnection, RegistrySession]
        abort(registry)
        await until(lambda: not live_session_types())
    finally:
        gc.enable()


async def test_instance_forbidden_by_new_rules_is_removed_on_reregistration(registry):
    operator = await registry.open_raw_session(protocol.SUBPROTOCOLS[0])
    await operator.attach(kind="operator", epoch=1)
    there = an_entry(owner="uid-1", kubernetes="shop")
    elsewhere = an_entry(owner="uid-2", ip="10.0.0.2", kubernetes="pay")
    await operator.register(there, elsewhere)
    vars(registry.server.settings)["namespace_rules"] = NamespaceRules.parse_rules(
        ["pay=public/*"], "--kubernetes-namespaces"
    )
    refused = await operator.ask(protocol.Register(id=5, entries=[there, elsewhere]), protocol.Refused)
    assert refused.problem.code == "forbidden"
    assert [i.owner for i in registry.catalog.get_service(ORDERS).instances.values()] == ["uid-2"]


@pytest.mark.slow
async def test_a_silent_session_is_closed_as_idle(start):
    registry = await start(idle_timeout=1.0)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(an_entry())
    message = await speaker.ws.receive(timeout=TIMEOUT)
    assert (message.type, message.data, message.extra) == (aiohttp.WSMsgType.CLOSE, 4002, "idle")
    await until(lambda: registry.catalog.get_lease("a").holder is None)
    assert len(registry.server.sessions._timers) == 0


async def test_a_registry_that_stops_sends_goodbye(start, tmp_path):
    registry = await start()
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.Ping())
    stopping = asyncio.create_task(registry.server.__aexit__(None, None, None))
    goodbye = await speaker.hear(protocol.Goodbye)
    assert goodbye.reason == "the registry is stopping"
    assert (await speaker.ws.receive(timeout=TIMEOUT)).type is aiohttp.WSMsgType.CLOSE
    await asyncio.wait_for(stopping, TIMEOUT)


@pytest.mark.slow
async def test_client_that_reconnects_during_shutdown_gets_503(start, connect, monkeypatch):
    monkeypatch.setattr("rollbook_registry.api.sessions.connections.GOODBYE_TIMEOUT", NEVER)
    monkeypatch.setattr("rollbook_registry.transport.websocket.CLOSE_HANDSHAKE_TIMEOUT", NEVER)
    registry = await start()
    slow = await connect(registry.server.session_port)
    await slow.say(UPGRADE)
    await asyncio.wait_for(slow.reader.readuntil(b"\r\n\r\n"), TIMEOUT)
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.Ping())
    # Shutdown waits for the slow client, which never responds to the close frame.
    stopping = asyncio.create_task(registry.server.__aexit__(None, None, None))
    await speaker.hear(protocol.Goodbye)
    for port in (registry.server.http_port, registry.server.session_port):
        back = await connect(port)
        await back.say(UPGRADE)
        problem, _ = await back.problem()
        assert (problem["code"], problem["status"]) == ("not_ready", 503)
    slow.writer.close()
    await speaker.ws.close()
    await asyncio.wait_for(stopping, TIMEOUT)
    assert len(registry.server.sessions) == 0


async def test_handshake_that_completes_after_shutdown_creates_no_session(start, connect, monkeypatch):
    registry = await start()
    started, resume = asyncio.Event(), asyncio.Event()
    prepare = WebSocketHandshake.prepare

    async def delayed_prepare(upgrade, request):
        started.set()
        await resume.wait()
        return await prepare(upgrade, request)

    monkeypatch.setattr(WebSocketHandshake, "prepare", delayed_prepare)
    raw = await connect(registry.server.session_port)
    await raw.say(UPGRADE)
    await started.wait()
    await registry.server.sessions.stop_sessions("the registry is stopping")
    resume.set()
    # The connection closes without any WebSocket frames.
    response = await raw.closed()
    assert not response or response.endswith(b"\r\n\r\n")
    assert len(registry.server.sessions) == 0


async def test_open_sessions_are_closed_with_the_ports(registry):
    speaker = await registry.open_raw_session()
    await speaker.ask(protocol.Ping())
    await registry.server.sessions.close()
    assert len(registry.server.sessions) == 0
    await until(lambda: len(registry.server.connection_monitor.limiter) == 0)

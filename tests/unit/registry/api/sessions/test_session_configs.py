"""Tests for configuration subscriptions in sessions, including slow clients and store outages."""

import asyncio
import gc
import time

import pytest
from tests.support.configs.config_center import ALICE, KEY, open_config_center
from tests.support.registry.servers import make_api_context

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.configs import compute_md5, make_config_key
from rollbook_registry.api.sessions.config_read_queue import ConfigRequestQueue
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigServices
from rollbook_registry.api.sessions.core.message_handlers import RegistrySession
from rollbook_registry.api.sessions.core.transport import SessionTransport
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, ClientIdentity, Role
from rollbook_registry.auth.core.role_records import RoleChange, RoleRecord
from rollbook_registry.configs.core.write_request import ConfigDetails
from rollbook_registry.discovery.registry import Registry

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)
SUBSCRIBE = protocol.SubscribeConfig(id=1, data_id="app.yaml")


class CountingEncoding:
    subprotocol = CODEC.subprotocol

    def __init__(self):
        self.encoded_texts = 0

    def encode_frame(self, frame):
        self.encoded_texts += isinstance(frame, protocol.Config) and frame.text is not None
        return CODEC.encode_frame(frame)


class RecordingConfigTransport(SessionTransport):
    """A session transport that records every frame sent to the client."""

    def __init__(self, harness, identity=UNRESTRICTED_CLIENT, *, ip="10.0.0.1", **limits):
        super().__init__(harness.encoding, **limits)
        self.ip = ip
        self.received = []
        self.session = RegistrySession(
            make_api_context(harness.registry),
            identity,
            CODEC,
            self,
            harness.services,
        )

    @property
    def client_ip(self):
        return self.ip

    def send_frame(self, data):
        assert not self.blocked
        self.received.append(CODEC.decode_registry_frame(data))

    def send_response(self, frame):
        self.received.append(frame)

    def send(self, *frames):
        for frame in frames:
            self.session.handle_message(CODEC.encode_frame(frame))

    async def exchange(self, *frames):
        """Send frames, let pending tasks finish, and return the frames received."""
        self.send(*frames)
        await settle()
        return self.take()

    def take(self):
        taken, self.received = self.received, []
        return taken

    def resume(self):
        self.blocked = False
        self.session.resume_configs()
        return self.take()


async def settle():
    for _ in range(20):
        await asyncio.sleep(0)


class Harness:
    def __init__(self, center, directory):
        self.center = center
        self.encoding = CountingEncoding()
        self.services = ConfigServices(center, ConfigRequestQueue(center), None)
        self.registry = Registry(
            RegistrySettings(data_dir=directory, auth="none"), clock=time.monotonic, wall=time.time
        )

    async def publish(self, text, key=KEY):
        await self.center.writer.publish(key, text.encode(), author=ALICE)
        await settle()


@pytest.fixture
async def harness(tmp_path):
    async with open_config_center(tmp_path, auth="none") as center:
        yield Harness(center, tmp_path)


async def test_subscriber_receives_the_initial_state_and_later_changes(harness):
    client = RecordingConfigTransport(harness)
    (absent,) = await client.exchange(SUBSCRIBE)
    assert (absent.md5, absent.text, absent.config_key) == ("", None, KEY)
    await harness.publish("a: 1")
    (change,) = client.take()
    assert (change.text, change.version, change.format) == ("a: 1", 1, "yaml")
    (state,) = [listener.configs[KEY] for listener in harness.center.subscriptions.listeners_of(KEY)]
    assert (state.confirmed, state.notified) == ("", change.md5)
    assert await client.exchange(protocol.AckConfig(data_id="app.yaml", md5=change.md5)) == []
    (listener,) = harness.center.subscriptions.listeners_of(KEY)
    assert listener.configs[KEY].confirmed == change.md5
    assert (listener.client.ip, listener.protocol) == ("10.0.0.1", "session")
    await client.exchange(protocol.UnsubscribeConfig(data_id="app.yaml"))
    await harness.publish("a: 2")
    assert client.take() == []


async def test_content_is_omitted_if_the_client_already_has_it(harness):
    await harness.publish("a: 1")
    client = RecordingConfigTransport(harness)
    (same,) = await client.exchange(
        protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 1"))
    )
    assert (same.text, same.md5) == (None, compute_md5(b"a: 1"))
    (other,) = await client.exchange(protocol.SubscribeConfig(id=2, data_id="app.yaml", md5="0" * 32))
    assert other.text == "a: 1"


async def test_a_change_is_encoded_once_for_a_thousand_subscribers(harness):
    clients = [RecordingConfigTransport(harness) for _ in range(1000)]
    for client in clients:
        client.send(SUBSCRIBE)
    await settle()
    for client in clients:
        client.take()
    await harness.publish("a: 1")
    assert {tuple(frame.text for frame in client.take()) for client in clients} == {("a: 1",)}
    assert harness.encoding.encoded_texts == 1


async def test_blocked_client_receives_only_the_latest_content(harness):
    client = RecordingConfigTransport(harness)
    other_key = make_config_key("other.yaml")
    await client.exchange(SUBSCRIBE, protocol.SubscribeConfig(id=2, data_id="other.yaml"))
    client.blocked = True
    for n in range(5):
        await harness.publish(f"a: {n}")
    await harness.publish("b: 1", other_key)
    assert client.take() == []
    assert [frame.text for frame in client.resume()] == ["a: 4", "b: 1"]
    assert client.resume() == []


async def test_change_reverted_while_the_client_is_blocked_is_not_sent(harness):
    client = RecordingConfigTransport(harness)
    await harness.publish("a: 1")
    await client.exchange(SUBSCRIBE)
    client.blocked = True
    await harness.publish("a: 2")
    await harness.publish("a: 1")
    assert client.resume() == []
    await harness.publish("a: 3")
    assert [frame.text for frame in client.take()] == ["a: 3"]


async def test_last_push_after_rapid_changes_contains_the_current_content(harness):
    client = RecordingConfigTransport(harness)
    await client.exchange(SUBSCRIBE)
    await asyncio.gather(*(harness.center.writer.publish(KEY, b"a: %d" % n, author=ALICE) for n in range(20)))
    await settle()
    texts = [frame.text for frame in client.take()]
    assert texts[-1] == harness.center.catalog.find_config(KEY).content.decode()


async def test_client_blocked_while_subscribing_receives_the_latest_content(harness):
    await harness.publish("a: 1")
    client = RecordingConfigTransport(harness)
    client.blocked = True
    assert await client.exchange(SUBSCRIBE) == []
    await harness.publish("a: 2")
    assert [frame.text for frame in client.resume()] == ["a: 2"]


class Outage:
    """Simulates a store that cannot confirm whether the registry's records are current."""

    def __init__(self, harness, monkeypatch):
        self.gate = asyncio.Event()
        self.gate.set()
        self.result = False
        monkeypatch.setattr(harness.center, "confirm_current", self.confirm)

    async def confirm(self):
        await self.gate.wait()
        if isinstance(self.result, Problem):
            raise self.result
        return self.result


async def test_client_content_is_not_replaced_during_a_store_outage(harness, monkeypatch):
    await harness.publish("a: 1")
    outage = Outage(harness, monkeypatch)
    new, returning = RecordingConfigTransport(harness), RecordingConfigTransport(harness)
    assert [frame.text for frame in await new.exchange(SUBSCRIBE)] == ["a: 1"]
    request = protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 2"))
    assert await returning.exchange(request) == []
    (unknown,) = await new.exchange(protocol.SubscribeConfig(id=2, data_id="other.yaml"))
    assert unknown.problem.code == "store_unavailable"
    # The store recovers and confirms that the registry's content is current.
    outage.result = True
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert [frame.text for frame in returning.take()] == ["a: 1"]
    # The new client may have ignored the unconfirmed content, so it receives that content again.
    assert [(frame.data_id, frame.text, frame.unconfirmed) for frame in new.take()] == [
        ("app.yaml", "a: 1", False),
        ("other.yaml", None, False),
    ]


async def test_nothing_is_sent_before_the_store_has_confirmed(harness, monkeypatch):
    outage = Outage(harness, monkeypatch)
    outage.result = True
    outage.gate.clear()
    client = RecordingConfigTransport(harness)
    request = protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 3"))
    assert await client.exchange(request) == []
    for n in (1, 2, 3):
        await harness.publish(f"a: {n}")
    assert client.take() == []
    outage.gate.set()
    await settle()
    assert [(frame.text, frame.version) for frame in client.take()] == [(None, 3)]


async def test_subscription_gets_503_until_records_are_loaded(harness, monkeypatch):
    outage = Outage(harness, monkeypatch)
    outage.result = Problem("store_unavailable", "the durable records are not known yet")
    client = RecordingConfigTransport(harness)
    (refused,) = await client.exchange(SUBSCRIBE)
    assert (refused.id, refused.problem.status) == (1, 503)
    # Once the records are loaded, the client is notified, even if the configuration does not exist.
    harness.center.subscriptions.notify_all_changes()
    await settle()
    (absent,) = client.take()
    assert (absent.config_key, absent.md5, absent.problem) == (KEY, "", None)
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert client.take() == []


async def test_superseded_and_canceled_subscriptions_get_no_response(harness):
    await harness.publish("a: 1")
    client = RecordingConfigTransport(harness)
    again = protocol.SubscribeConfig(id=2, data_id="app.yaml", md5=compute_md5(b"a: 1"))
    assert [frame.text for frame in await client.exchange(SUBSCRIBE, again)] == [None]
    assert await client.exchange(SUBSCRIBE, protocol.UnsubscribeConfig(data_id="app.yaml")) == []
    assert harness.center.subscriptions.count == 0


async def test_subscription_ends_when_read_access_is_revoked(tmp_path):
    pod = ClientIdentity(Role.POD, "shop/default (orders-1)", "uid")
    async with open_config_center(tmp_path, auth="kubernetes") as center:
        harness = Harness(center, tmp_path)
        client = RecordingConfigTransport(harness, pod)
        (refused,) = await client.exchange(
            protocol.SubscribeConfig(id=1, data_id="app.yaml", namespace="bank")
        )
        assert refused.problem.code == "forbidden"
        for tag in ("blue", "green"):
            await client.exchange(
                protocol.SubscribeConfig(id=1, data_id="app.yaml", namespace="bank", tag=tag)
            )
        assert list(client.session._configs._by_tag) == ["green"]
        await client.exchange(SUBSCRIBE)
        await harness.publish("a: 1")
        assert [frame.text for frame in client.take()] == ["a: 1"]
        # A role named "pods" replaces the default read permissions of pods.
        await center.writer._record_service.write_records(RoleChange("pods", RoleRecord()))
        await settle()
        (ended,) = client.take()
        assert (ended.problem.code, ended.text) == ("forbidden", None)
        assert center.subscriptions.count == 0


async def test_blocked_client_receives_no_content_after_losing_access(tmp_path):
    pod = ClientIdentity(Role.POD, "shop/default (orders-1)", "uid")
    async with open_config_center(tmp_path, auth="kubernetes") as center:
        harness = Harness(center, tmp_path)
        client = RecordingConfigTransport(harness, pod)
        await client.exchange(SUBSCRIBE)
        client.blocked = True
        await harness.publish("a: 1")
        await center.writer._record_service.write_records(RoleChange("pods", RoleRecord()))
        await settle()
        assert not any(getattr(frame, "text", None) for frame in client.resume())


async def test_excess_subscriptions_and_invalid_fields_are_rejected(harness):
    client = RecordingConfigTransport(harness, max_subscriptions=2)
    frames = [protocol.SubscribeConfig(id=n, data_id=f"{n}.yaml") for n in range(3)]
    *_, refused = sorted(await client.exchange(*frames), key=lambda f: isinstance(f, protocol.Refused))
    assert refused.problem.code == "limit_reached"
    assert "--max-subscriptions" in refused.problem.detail
    for field, frame in {
        "dataId": protocol.SubscribeConfig(id=1, data_id="a b"),
        "tag": protocol.SubscribeConfig(id=1, data_id="a", tag="x" * 17),
        "md5": protocol.AckConfig(data_id="0.yaml", md5="x" * 32),
    }.items():
        (refused,) = await client.exchange(frame)
        assert refused.problem.field == field


@pytest.mark.slow
async def test_closed_session_leaves_no_subscriptions_or_reference_cycles(harness):
    gc.freeze()  # This hides the objects of other tests, which would take seconds to scan.
    client = RecordingConfigTransport(harness)
    await client.exchange(SUBSCRIBE, protocol.SubscribeConfig(id=2, data_id="app.yaml", tag="blue"))
    assert harness.center.subscriptions.count == 2
    client.send(protocol.SubscribeConfig(id=3, data_id="late.yaml"))
    gc.collect()
    client.session.end_session()
    assert harness.center.subscriptions.count == 0
    await settle()
    assert client.take() == []
    gc.disable()
    try:
        del client
        assert gc.collect() == 0
    finally:
        gc.enable()


@pytest.mark.slow
async def test_pushes_to_a_slow_websocket_client_are_coalesced(registry):
    speaker = await registry.open_raw_session()
    await speaker.ask(SUBSCRIBE, protocol.Config)
    (connection,) = registry.server.sessions._connections
    published = 0
    while not connection.blocked:
        published += 1
        await registry.server.configs.writer.publish(KEY, b"%d\n" % published * 150_000, author=ALICE)
    for _ in range(5):
        published += 1
        await registry.server.configs.writer.publish(KEY, b"%d\n" % published * 150_000, author=ALICE)
    received = [await speaker.hear(protocol.Config)]
    while received[-1].version < published:
        received.append(await speaker.hear(protocol.Config))
    assert len(received) <= published - 4
    assert received[-1].text.startswith(f"{published}\n")


async def test_format_change_is_pushed_without_the_content(harness):
    client = RecordingConfigTransport(harness)
    await harness.publish("a: 1")
    await client.exchange(SUBSCRIBE)
    await harness.center.writer.publish(KEY, b"a: 1", author=ALICE, details=ConfigDetails(type="text"))
    await settle()
    (change,) = client.take()
    assert (change.text, change.md5, change.format, change.version) == (None, compute_md5(b"a: 1"), "text", 2)
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert client.take() == []
    assert not harness.center.subscriptions._published

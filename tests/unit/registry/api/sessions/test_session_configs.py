"""Configurations in sessions: answers, pushes, slow clients, and a store that is away."""

from __future__ import annotations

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
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigFrames, ConfigServices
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


class Client(SessionTransport):
    """A session with all frames that it has got."""

    def __init__(self, harness, identity=UNRESTRICTED_CLIENT, *, ip="10.0.0.1", **limits):
        super().__init__(harness.encoding, **limits)
        self.ip = ip
        self.received = []
        self.session = RegistrySession(
            make_api_context(harness.registry),
            identity,
            codec=CODEC,
            transport=self,
            config_services=harness.services,
        )

    @property
    def client_ip(self):
        return self.ip

    def send_frame(self, data):
        assert not self.blocked
        self.received.append(CODEC.decode_registry_frame(data))

    def send_response(self, frame):
        self.received.append(frame)

    def say(self, *frames):
        for frame in frames:
            self.session.handle_message(CODEC.encode_frame(frame))

    async def get(self, *frames):
        """Send frames; return what has come when all is done."""
        self.say(*frames)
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
        self.services = ConfigServices(center, ConfigRequestQueue(center), ConfigFrames())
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


async def test_an_answer_and_pushes_with_their_texts(harness):
    client = Client(harness)
    (absent,) = await client.get(SUBSCRIBE)
    assert (absent.md5, absent.text, absent.config_key) == ("", None, KEY)
    await harness.publish("a: 1")
    (change,) = client.take()
    assert (change.text, change.version, change.format) == ("a: 1", 1, "yaml")
    (state,) = [listener.configs[KEY] for listener in harness.center.subscriptions.listeners_of(KEY)]
    assert (state.confirmed, state.notified) == ("", change.md5)
    assert await client.get(protocol.AckConfig(data_id="app.yaml", md5=change.md5)) == []
    (listener,) = harness.center.subscriptions.listeners_of(KEY)
    assert listener.configs[KEY].confirmed == change.md5
    assert (listener.client.ip, listener.protocol) == ("10.0.0.1", "session")
    await client.get(protocol.UnsubscribeConfig(data_id="app.yaml"))
    await harness.publish("a: 2")
    assert client.take() == []


async def test_a_text_that_the_client_has_is_not_sent(harness):
    await harness.publish("a: 1")
    client = Client(harness)
    (same,) = await client.get(protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 1")))
    assert (same.text, same.md5) == (None, compute_md5(b"a: 1"))
    (other,) = await client.get(protocol.SubscribeConfig(id=2, data_id="app.yaml", md5="0" * 32))
    assert other.text == "a: 1"


async def test_a_change_is_encoded_once_for_a_thousand_subscribers(harness):
    clients = [Client(harness) for _ in range(1000)]
    for client in clients:
        client.say(SUBSCRIBE)
    await settle()
    for client in clients:
        client.take()
    await harness.publish("a: 1")
    assert {tuple(frame.text for frame in client.take()) for client in clients} == {("a: 1",)}
    assert harness.encoding.encoded_texts == 1


async def test_a_client_that_does_not_read_gets_only_the_newest_text(harness):
    client = Client(harness)
    other_key = make_config_key("other.yaml")
    await client.get(SUBSCRIBE, protocol.SubscribeConfig(id=2, data_id="other.yaml"))
    client.blocked = True
    for n in range(5):
        await harness.publish(f"a: {n}")
    await harness.publish("b: 1", other_key)
    assert client.take() == []
    assert [frame.text for frame in client.resume()] == ["a: 4", "b: 1"]
    assert client.resume() == []


async def test_a_text_that_has_changed_back_is_not_sent(harness):
    client = Client(harness)
    await harness.publish("a: 1")
    await client.get(SUBSCRIBE)
    client.blocked = True
    await harness.publish("a: 2")
    await harness.publish("a: 1")
    assert client.resume() == []
    await harness.publish("a: 3")
    assert [frame.text for frame in client.take()] == ["a: 3"]


async def test_quick_changes_are_one_push(harness):
    client = Client(harness)
    await client.get(SUBSCRIBE)
    await asyncio.gather(*(harness.center.writer.publish(KEY, b"a: %d" % n, author=ALICE) for n in range(20)))
    await settle()
    texts = [frame.text for frame in client.take()]
    assert texts[-1] == harness.center.catalog.find_config(KEY).content.decode()


async def test_a_client_that_does_not_read_its_answer_gets_the_newest_one(harness):
    await harness.publish("a: 1")
    client = Client(harness)
    client.blocked = True
    assert await client.get(SUBSCRIBE) == []
    await harness.publish("a: 2")
    assert [frame.text for frame in client.resume()] == ["a: 2"]


class Outage:
    """Stands in for a store that can't say whether the registry's records are current."""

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


async def test_without_the_store_no_other_text_replaces_one_that_a_client_has(harness, monkeypatch):
    await harness.publish("a: 1")
    outage = Outage(harness, monkeypatch)
    new, returning = Client(harness), Client(harness)
    assert [frame.text for frame in await new.get(SUBSCRIBE)] == ["a: 1"]
    request = protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 2"))
    assert await returning.get(request) == []
    (unknown,) = await new.get(protocol.SubscribeConfig(id=2, data_id="other.yaml"))
    assert unknown.problem.code == "store_unavailable"
    # The store is back, and the client's text was the older one after all.
    outage.result = True
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert [frame.text for frame in returning.take()] == ["a: 1"]
    assert [(frame.data_id, frame.md5) for frame in new.take()] == [("other.yaml", "")]


async def test_nothing_is_sent_before_the_store_has_confirmed(harness, monkeypatch):
    outage = Outage(harness, monkeypatch)
    outage.result = True
    outage.gate.clear()
    client = Client(harness)
    request = protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=compute_md5(b"a: 3"))
    assert await client.get(request) == []
    for n in (1, 2, 3):
        await harness.publish(f"a: {n}")
    assert client.take() == []
    outage.gate.set()
    await settle()
    assert [(frame.text, frame.version) for frame in client.take()] == [(None, 3)]


async def test_a_registry_that_knows_nothing_does_not_say_not_found(harness, monkeypatch):
    outage = Outage(harness, monkeypatch)
    outage.result = Problem("store_unavailable", "the durable records are not known yet")
    client = Client(harness)
    (refused,) = await client.get(SUBSCRIBE)
    assert (refused.id, refused.problem.status) == (1, 503)
    # As soon as it knows, the client does, too: also that there is none.
    harness.center.subscriptions.notify_all_changes()
    await settle()
    (absent,) = client.take()
    assert (absent.config_key, absent.md5, absent.problem) == (KEY, "", None)
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert client.take() == []


async def test_only_the_newest_request_is_answered_and_none_that_was_taken_back(harness):
    await harness.publish("a: 1")
    client = Client(harness)
    again = protocol.SubscribeConfig(id=2, data_id="app.yaml", md5=compute_md5(b"a: 1"))
    assert [frame.text for frame in await client.get(SUBSCRIBE, again)] == [None]
    assert await client.get(SUBSCRIBE, protocol.UnsubscribeConfig(data_id="app.yaml")) == []
    assert harness.center.subscriptions.count == 0


async def test_a_subscription_ends_when_its_right_does(tmp_path):
    pod = ClientIdentity(Role.POD, "shop/default (orders-1)", "uid")
    async with open_config_center(tmp_path, auth="kubernetes") as center:
        harness = Harness(center, tmp_path)
        client = Client(harness, pod)
        (refused,) = await client.get(protocol.SubscribeConfig(id=1, data_id="app.yaml", namespace="bank"))
        assert refused.problem.code == "forbidden"
        for tag in ("blue", "green"):
            await client.get(protocol.SubscribeConfig(id=1, data_id="app.yaml", namespace="bank", tag=tag))
        assert list(client.session._configs._by_tag) == ["green"]
        await client.get(SUBSCRIBE)
        await harness.publish("a: 1")
        assert [frame.text for frame in client.take()] == ["a: 1"]
        # It replaces what pods may read by default.
        await center.writer._record_service.write_records(RoleChange("pods", RoleRecord()))
        await settle()
        (ended,) = client.take()
        assert (ended.problem.code, ended.text) == ("forbidden", None)
        assert center.subscriptions.count == 0


async def test_a_slow_client_gets_no_text_after_it_has_lost_its_right(tmp_path):
    pod = ClientIdentity(Role.POD, "shop/default (orders-1)", "uid")
    async with open_config_center(tmp_path, auth="kubernetes") as center:
        harness = Harness(center, tmp_path)
        client = Client(harness, pod)
        await client.get(SUBSCRIBE)
        client.blocked = True
        await harness.publish("a: 1")
        await center.writer._record_service.write_records(RoleChange("pods", RoleRecord()))
        await settle()
        client.resume()
        assert [frame.text for frame in client.take()] == []


async def test_limits_and_invalid_fields(harness):
    client = Client(harness, max_subscriptions=2)
    frames = [protocol.SubscribeConfig(id=n, data_id=f"{n}.yaml") for n in range(3)]
    *_, refused = sorted(await client.get(*frames), key=lambda f: isinstance(f, protocol.Refused))
    assert refused.problem.code == "limit_reached"
    assert "--max-subscriptions" in refused.problem.detail
    for field, frame in {
        "dataId": protocol.SubscribeConfig(id=1, data_id="a b"),
        "tag": protocol.SubscribeConfig(id=1, data_id="a", tag="x" * 17),
        "md5": protocol.AckConfig(data_id="0.yaml", md5="x" * 32),
    }.items():
        (refused,) = await client.get(frame)
        assert refused.problem.field == field


async def test_an_ended_session_leaves_nothing(harness):
    client = Client(harness)
    await client.get(SUBSCRIBE, protocol.SubscribeConfig(id=2, data_id="app.yaml", tag="blue"))
    assert harness.center.subscriptions.count == 2
    client.say(protocol.SubscribeConfig(id=3, data_id="late.yaml"))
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


async def test_a_real_client_that_stops_reading_gets_few_texts_and_the_newest_last(registry):
    speaker = await registry.speaker()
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


async def test_another_type_is_sent_without_the_text(harness):
    client = Client(harness)
    await harness.publish("a: 1")
    await client.get(SUBSCRIBE)
    await harness.center.writer.publish(KEY, b"a: 1", author=ALICE, details=ConfigDetails(type="text"))
    await settle()
    (change,) = client.take()
    assert (change.text, change.md5, change.format, change.version) == (None, compute_md5(b"a: 1"), "text", 2)
    harness.center.subscriptions.notify_all_changes()
    await settle()
    assert client.take() == []
    assert not harness.center.subscriptions._published

"""Tests notifications with real registries and a real HTTP receiver on the loopback interface."""

import asyncio
import base64
import hashlib
import hmac
import json
import re
import time
from datetime import datetime
from pathlib import Path

import pytest
import structlog
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tests.support.nacos.grpc_client import connected
from tests.support.network.ports import free_port
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook_registry.notifications import event_queue, sender
from rollbook_registry.notifications.settings import KNOWN_ACTIONS, NotificationSettings

pytestmark = pytest.mark.slow

LOOPS = ("asyncio", "uvloop")

KEY = bytes(range(32))
SIGNING_SECRET = f"whsec_{base64.b64encode(KEY).decode()}"
PATH = "/hooks/hunter2-path?sp=%2Frun&sig=hunter2-query"
CONTENT = "password: hunter2-content"
CONFIG = "public/DEFAULT_GROUP/app.yaml"


class Receiver:
    """Records requests, and responds with the queued statuses and then with 204, once `is_open` is set."""

    def __init__(self):
        self.requests, self.statuses, self.settings = [], [], {}
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def handle(self, request):
        self.requests.append((request.raw_path, request.headers, await request.read()))
        await self.is_open.wait()
        status = self.statuses.pop(0) if self.statuses else 204
        if status != "endless":
            return web.Response(status=status, headers={"Location": "/elsewhere"})
        response = web.StreamResponse()
        await response.prepare(request)
        return await asyncio.Future()

    async def wait_for(self, count):
        await until(lambda: len(self.requests) >= count)
        assert "hunter2" not in str([body for *_, body in self.requests])
        return [json.loads(body) for *_, body in self.requests]


def write_files(directory, url, secret=SIGNING_SECRET):
    (directory / "url").write_text(f"{url}\n")
    (directory / "key").write_text(f"{secret}\n")
    return {"notify_url_file": directory / "url", "notify_secret_file": directory / "key"}


@pytest.fixture
async def receiver(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(sender, "ATTEMPT_DELAYS", (0.0,) * len(sender.ATTEMPT_DELAYS))
    receiver = Receiver()
    async with RawTestServer(receiver.handle, host="127.0.0.1") as server:
        receiver.origin = f"http://127.0.0.1:{server.port}"
        receiver.settings = write_files(tmp_path, receiver.origin + PATH)
        yield receiver
        receiver.is_open.set()


@pytest.fixture
def logged():
    with structlog.testing.capture_logs() as logged:
        yield logged
    assert "hunter2" not in str(logged)


def count(registry, outcome):
    return registry.server.metrics.get_sample_value("rollbook_notifications_total", {"outcome": outcome})


def list_drop_reasons(logged):
    return [entry["reason"] for entry in logged if entry["event"] == "notifications_dropped"]


async def write(registry, line="PUT /configs/app.yaml", content=CONTENT, token="", **headers):
    headers |= {"Authorization": f"Bearer {token}"} if token else {}
    return (await registry.exchange(*line.split(), data=content, headers=headers))[0]


def is_signed(request, key):
    _, headers, body = request
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.{body.decode()}".encode()
    digest = hmac.new(key, signed, hashlib.sha256).digest()
    return headers["webhook-signature"] == f"v1,{base64.b64encode(digest).decode()}"


@pytest.mark.parametrize("tls", [False, True], indirect=True)
async def test_a_publish_is_sent_as_signed_json(receiver, start, logged):
    registry = await start(**receiver.settings)
    assert await write(registry) < 300
    [message] = await receiver.wait_for(1)
    [(path, headers, _)] = receiver.requests
    assert (path, headers["Content-Type"]) == (PATH, "application/json")
    assert is_signed(receiver.requests[0], KEY)
    assert abs(int(headers["webhook-timestamp"]) - time.time()) < 60
    assert abs(datetime.fromisoformat(message.pop("timestamp")).timestamp() - time.time()) < 60
    assert message == {
        "id": headers["webhook-id"],
        "text": f"config.publish `{CONFIG}` by `anonymous` at `127.0.0.1`",
        "identity": "anonymous",
        "address": "127.0.0.1",
        "action": "config.publish",
        "object": CONFIG,
        "result": "success",
        "api": "http",
    }
    await until(lambda: count(registry, "sent") == 1)
    assert count(registry, "dropped") == 0


async def test_changes_on_every_api_are_sent_in_order(receiver, start):
    registry = await start(nacos_grpc=True, grpc_port=0, **receiver.settings)
    await write(registry, "PUT /namespaces/shop", "{}")  # not selected by default
    await write(registry, "POST /nacos/v1/cs/configs?dataId=app.yaml&group=DEFAULT_GROUP&content=hunter2", "")
    async with connected(registry.server.grpc_port) as client:
        await client.ask("ConfigPublishRequest", dataId="app.yaml", group="DEFAULT_GROUP", content=CONTENT)
    await write(registry, "POST /configs/app.yaml/rollback?version=1", None)
    await write(registry, "PUT /configs/app.yaml/gray/beta?ips=127.0.0.1")
    await write(registry, "DELETE /configs/app.yaml/gray/beta", None)
    await write(registry, "PUT /configs/app.yaml/gray/beta?ips=127.0.0.1")
    await write(registry, "POST /configs/app.yaml/gray/beta/promote", None)
    batch = {"configs": [{"data_id": f"{number}.yaml", "text": CONTENT} for number in range(5)]}
    await write(registry, "POST /configs", json.dumps(batch))
    messages = await receiver.wait_for(8)
    assert [(message["api"], message["action"].removeprefix("config.")) for message in messages] == [
        ("nacos-http", "publish"),
        ("nacos-grpc", "publish"),
        *(("http", action) for action in ("rollback", "publish", "delete", "publish", "promote", "batch")),
    ]
    assert messages[4]["text"].startswith(f"config.delete `{CONFIG} (beta)` by")
    assert "2.yaml` and 2 more by" in messages[7]["text"]
    assert len({message["id"] for message in messages}) == 8


async def test_requests_that_change_nothing_are_not_sent(receiver, start, logged):
    registry = await start(nacos_grpc=True, grpc_port=0, notify_actions=("*",), **receiver.settings)
    query = "dataId=app.yaml&group=DEFAULT_GROUP&groupName=DEFAULT_GROUP"
    await write(registry, content="a")
    requests = [
        ("PUT /configs/app.yaml", "a"),
        ("POST /configs/app.yaml/rollback?version=1", None),
        ("POST /configs", json.dumps({"configs": [{"data_id": "app.yaml", "text": "a"}]})),
        (f"POST /nacos/v1/cs/configs?{query}&content=a&type=yaml", None),
        (f"DELETE /nacos/v1/cs/configs?{query}&beta=true", None),
        (f"DELETE /nacos/v1/cs/configs?{query}&tag=missing", None),
        (f"DELETE /nacos/v3/admin/cs/config/beta?{query}", None),
        ("DELETE /nacos/v2/cs/config?dataId=missing&group=DEFAULT_GROUP", None),
        ("DELETE /configs/app.yaml/gray/beta", None),
        ("DELETE /configs/missing", None),
        ("DELETE /services/missing/settings", None),
    ]
    for line, content in requests:
        await write(registry, line, content)
    async with connected(registry.server.grpc_port) as client:
        config = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "content": "a"}
        await client.ask("ConfigPublishRequest", **config)
        await client.ask("ConfigRemoveRequest", dataId="missing", group="DEFAULT_GROUP")
        await client.ask("ConfigPublishRequest", **config, additionMap={"betaIps": "127.0.0.1"})
    await write(registry, f"DELETE /nacos/v1/cs/configs?{query}&beta=true", None)
    assert [message["text"].partition(" by")[0] for message in await receiver.wait_for(3)] == [
        f"config.publish `{CONFIG}`",
        f"config.publish `{CONFIG} (beta)`",
        f"config.delete `{CONFIG} (beta)`",
    ]
    results = [entry["result"] for entry in logged if entry["event"] == "audit"]
    assert (len(results), results.count("success")) == (len(requests) + 5, 3)


async def test_proposals_and_their_outcomes_name_both_people(receiver, start):
    registry = await start_with_users(lambda **auth: start(**receiver.settings, **auth))
    root, ann = [
        (await registry.server.logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
        for name in ("root", "ann")
    ]
    role = {"users": ["ann"], "grants": [{"namespace": "public", "access": "propose"}]}
    assert await write(registry, "PUT /roles/team", json.dumps(role), root) < 300
    path = "/configs/app.yaml/proposal"
    for token in (ann, root):
        assert await write(registry, f"PUT {path}?note=hunter2", token=ann) == 200
        assert await write(registry, f"DELETE {path}", None, token) == 204
    await write(registry, f"PUT {path}", token=ann)
    etag = (await registry.request("GET", path, token=root))[2]["ETag"]
    assert await write(registry, f"POST {path}/publish", None, root, **{"If-Match": etag}) == 200
    assert [message["text"] for message in await receiver.wait_for(6)] == [
        f"config.propose `{CONFIG}` by `ann`",
        f"config.withdraw `{CONFIG}` by `ann` (proposed by `ann`)",
        f"config.propose `{CONFIG}` by `ann`",
        f"config.reject `{CONFIG}` by `root` (proposed by `ann`)",
        f"config.propose `{CONFIG}` by `ann`",
        f"config.publish `{CONFIG}` by `root` (proposed by `ann`)",
    ]


async def test_attempts_and_dry_runs_are_sent_only_on_request(receiver, start):
    actions = ("config.*", "user.delete:denied")
    registry = await start_with_users(
        lambda **auth: start(notify_actions=actions, **receiver.settings, **auth)
    )
    token = (await registry.server.logins.log_in("root", SECRET, peer="127.0.0.1")).access_token
    assert await write(registry) == 401
    assert await write(registry, "POST /configs/app.yaml/rollback?version=7", None, token) == 404
    assert await write(registry, "PUT /configs/app.yaml?dry_run=true", token=token) < 300
    assert await write(registry, "DELETE /users/ann", None, token) < 300
    assert await write(registry, "DELETE /users/%3C!channel%3E%0A@all", None) == 401
    assert await write(registry, token=token) < 300
    assert [message["text"] for message in await receiver.wait_for(2)] == [
        "user.delete `\uff1c!channel\uff1e\\n\uff20all` by `anonymous` at `127.0.0.1` (denied)",
        f"config.publish `{CONFIG}` by `root`",
    ]


@pytest.mark.parametrize(
    "name",
    [
        "<!here>",
        "<@U1>",
        "@channel",
        "`*a*`",
        "[a](b)",
        "https://a.example",
        "&lt;",
        "a\r\n\u2028b",
        "\ud800",
    ],
)
def test_names_cannot_add_markup_to_the_text(name):
    event = {"action": "login", "identity": name, "object": name, "address": "", "result": "success"}
    text = event_queue.summarize_event(event)
    assert re.fullmatch(r"login `[^`<>@&*\[\]]+` by `[^`<>@&*\[\]]+`", text)
    assert text.isprintable()
    assert "://" not in text


@pytest.mark.parametrize(
    ("statuses", "attempts", "outcome"),
    [
        ([500, 429, 408], 4, "sent"),
        ([503] * 9, 4, "dropped"),
        ([404], 1, "dropped"),
        ([307], 1, "dropped"),
        (["endless"], 1, "sent"),
    ],
)
async def test_only_temporary_failures_are_retried(receiver, start, logged, statuses, attempts, outcome):
    receiver.statuses += statuses
    registry = await start(**receiver.settings)
    await write(registry)
    await until(lambda: count(registry, outcome) == 1)
    assert [path for path, *_ in receiver.requests] == [PATH] * attempts
    assert len({(headers["webhook-id"], body) for _, headers, body in receiver.requests}) == 1
    reason = f"the receiver responded with status {statuses[0]}"
    assert list_drop_reasons(logged) == [reason] * (outcome == "dropped")


async def test_sending_resumes_when_the_files_name_a_working_receiver(receiver, start, tmp_path, logged):
    registry = await start(**write_files(tmp_path, f"http://127.0.0.1:{free_port()}{PATH}"))
    await write(registry)
    await until(lambda: count(registry, "dropped") == 1)
    assert list_drop_reasons(logged) == ["the request failed (ClientConnectorError)"]
    write_files(tmp_path, receiver.origin.replace("//", "//ann:hunter2@"), base64.b64encode(KEY * 2).decode())
    await write(registry, content="a: 1")
    await receiver.wait_for(1)
    write_files(tmp_path, "hunter2")  # invalid files leave the previous receiver in place
    await write(registry, content="a: 2")
    await receiver.wait_for(2)
    assert all(is_signed(request, KEY * 2) for request in receiver.requests)
    assert receiver.requests[0][1]["Authorization"].startswith("Basic ")


async def test_a_request_that_hangs_times_out(receiver, start, logged, monkeypatch):
    monkeypatch.setattr(sender, "REQUEST_TIMEOUT", 0.05)
    receiver.is_open.clear()
    registry = await start(**receiver.settings)
    await write(registry)
    await until(lambda: list_drop_reasons(logged) == ["the request failed (TimeoutError)"])


async def test_a_stuck_receiver_delays_no_write_and_the_queue_is_bounded(
    receiver, start, logged, monkeypatch
):
    monkeypatch.setattr(event_queue, "MAX_QUEUED_BYTES", 2000)
    monkeypatch.setattr(sender, "REQUEST_TIMEOUT", 600)
    receiver.is_open.clear()
    registry = await start(**receiver.settings)
    for number in range(20):
        assert await write(registry, content=f"a: {number}") < 300
    queued = 20 - count(registry, "dropped")
    assert 0 < queued < 10
    assert list_drop_reasons(logged) == ["the queue is full"]
    receiver.is_open.set()
    await until(lambda: count(registry, "sent") == queued)
    await write(registry)
    await until(lambda: count(registry, "sent") == queued + 1)


@pytest.mark.parametrize("recovers", [True, False])
async def test_shutdown_flushes_the_queue_without_hanging(receiver, tmp_path, monkeypatch, recovers):
    monkeypatch.setattr(sender, "FLUSH_TIMEOUT", TIMEOUT if recovers else 0.05)
    monkeypatch.setattr(sender, "REQUEST_TIMEOUT", 600)
    receiver.is_open.clear()
    async with starter(tmp_path) as start:
        registry = await start(**receiver.settings)
        for number in range(3):
            await write(registry, content=f"a: {number}")
        if recovers:
            asyncio.get_running_loop().call_later(0.3, receiver.is_open.set)
    assert (count(registry, "sent"), count(registry, "dropped")) == ((3, 0) if recovers else (0, 3))


async def test_only_the_replica_that_served_a_change_sends_it(receiver, tmp_path):
    settings = {"notify_actions": ("*",), **receiver.settings}
    async with replicas(tmp_path, 2, **settings) as group:
        first, second = await group.ready(0, 1)
        await until(lambda: not second.server.availability.reason)
        assert (
            await write(second, "PUT /nacos/v1/ns/operator/switches?entry=lightBeatEnabled&value=false", None)
            < 300
        )
        await group.wait_for_convergence(first, second)
    assert len(receiver.requests) == 1
    assert (count(first, "sent"), count(second, "sent")) == (0, 1)


async def test_registries_in_one_process_send_only_their_own_events(receiver, tmp_path):
    async with starter(tmp_path) as start:
        registries = {"silent": await start(data_dir=tmp_path / "silent")}
        for name in ("a", "b"):
            (tmp_path / name).mkdir()
            files = write_files(tmp_path / name, f"{receiver.origin}/{name}")
            registries[name] = await start(data_dir=tmp_path / name, **files)
        registries["later"] = await start(data_dir=tmp_path / "later")
        for name, registry in registries.items():
            await write(registry, f"PUT /configs/{name}")
    sent = sorted((path, json.loads(body)["object"]) for path, _, body in receiver.requests)
    assert sent == [("/a", "public/DEFAULT_GROUP/a"), ("/b", "public/DEFAULT_GROUP/b")]


def test_every_documented_action_can_be_selected():
    guide = (Path(__file__).parents[4] / "docs/guides/audit-trail.md").read_text()
    table = guide.partition("| Subject | Actions |")[2].partition("\n\n")[0]
    assert set(re.findall(r"`([\w.]+)`", table)) - {"unknown"} == KNOWN_ACTIONS


@pytest.mark.parametrize(
    "item", ["config.publsh", "configs.*", "config", "", "login:", "login:deny", ":denied"]
)
def test_a_pattern_that_selects_nothing_is_an_error(item):
    with pytest.raises(Problem, match=r"--notify-actions.*config\.publish"):
        NotificationSettings(notify_actions=("config.*", item))


@pytest.mark.parametrize(
    ("flag", "content"),
    [
        *(
            ("url", url)
            for url in ("", "hunter2", "ftp://a/hunter2", "https:///hunter2", "https://a:hunter2")
        ),
        *(("url", url) for url in ("https://a/hunter2\nhttps://b", "https://[hunter2", "https://a/hunter2é")),
        *(("secret", secret) for secret in ("", "hunter22", "hunter2-" * 8, "hunter2é")),
    ],
)
def test_invalid_files_are_rejected_without_revealing_them(tmp_path, flag, content):
    files = write_files(tmp_path, **{"url": "https://127.0.0.1/", flag: content})
    with pytest.raises(Problem, match=f"--notify-{flag}-file") as caught:
        NotificationSettings(**files)
    assert "hunter2" not in caught.value.detail


@pytest.mark.parametrize("value", [None, Path("https://127.0.0.1/hunter2")])
@pytest.mark.parametrize("flag", ["url", "secret"])
def test_both_files_are_required(tmp_path, flag, value):
    with pytest.raises(Problem, match=f"--notify-{flag}-file") as caught:
        NotificationSettings(**write_files(tmp_path, "https://127.0.0.1/") | {f"notify_{flag}_file": value})
    assert "hunter2" not in caught.value.detail

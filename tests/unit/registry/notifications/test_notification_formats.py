"""Tests chat formats, rejections, and rate limits against mocks of the services on the loopback interface."""

import asyncio
import base64
import hashlib
import hmac
import itertools
import time
from email.utils import formatdate

import pytest
import structlog
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from tests.support.network.ports import free_port
from tests.support.registry.servers import starter
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook_registry.app import cli
from rollbook_registry.notifications import formats, sender
from rollbook_registry.notifications.settings import NotificationSettings, Receiver
from rollbook_registry.runtime.metrics import MetricsRegistry

pytestmark = pytest.mark.slow

SECRET = "SEC-hunter2-not+base64"
GENERIC_KEY = base64.b64encode(b"hunter2-" * 4).decode()
PATH = "/robot/hunter2-path?access_token=hunter2%2Ftoken"


def compute_signature(key, text):
    return base64.b64encode(hmac.new(key.encode(), text.encode(), hashlib.sha256).digest()).decode()


class ChatService:
    """Checks requests as the services' documentation describes, and collects the texts that it accepts."""

    def __init__(self, directory):
        self.directory, self.origin = directory, ""
        self.name, self.secret = "generic", SECRET
        self.texts, self.times = [], []
        self.responses = []
        """Functions that create the next responses from their requests. Afterward, the service responds."""

    def configure(self, name, secret=SECRET, format_=None):
        self.name, format_ = name, format_ or name
        (self.directory / "url").write_text(self.origin + PATH)
        (self.directory / "secret").write_text(GENERIC_KEY if format_ == "generic" else f"{secret}\n")
        return {
            "notify_url_file": self.directory / "url",
            "notify_secret_file": self.directory / "secret",
            "notify_format": format_,
        }

    async def handle(self, request):
        self.times.append(time.monotonic())
        if self.responses:
            return self.responses.pop(0)(request)
        assert request.query["access_token"] == "hunter2/token"
        response = web.json_response(getattr(self, f"receive_{self.name}")(request, await request.json()))
        response.enable_compression()
        return response

    def receive_generic(self, _, message):
        self.texts.append(message["text"])
        return {}

    def receive_dingtalk(self, request, message):
        timestamp = request.query.get("timestamp", "0")
        is_recent = abs(int(timestamp) / 1000 - time.time()) < 3600
        is_signed = request.query.get("sign") == compute_signature(self.secret, f"{timestamp}\n{self.secret}")
        if self.secret and not (is_recent and is_signed):
            return {"errcode": 310000, "errmsg": "sign not match"}
        return self.receive_wecom(request, message)

    def receive_wecom(self, _, message):
        if message.get("msgtype") != "text" or len(message["text"]["content"].encode()) > 2048:
            return {"errcode": 40008, "errmsg": "invalid message type"}
        assert (message.keys(), message["text"].keys()) == ({"msgtype", "text"}, {"content"})
        self.texts.append(message["text"]["content"])
        return {"errcode": 0, "errmsg": "ok"}

    def receive_feishu(self, _, message):
        if message.get("msg_type") != "text":
            return {"code": 9499, "msg": "Bad Request", "data": {}}
        timestamp = message.get("timestamp", "0")
        is_recent = abs(int(timestamp) - time.time()) < 3600
        is_signed = message.get("sign") == compute_signature(f"{timestamp}\n{self.secret}", "")
        if self.secret and not (is_recent and is_signed):
            return {"code": 19021, "msg": "sign match fail"}
        self.texts.append(message["content"]["text"])
        return {"code": 0, "msg": "success", "data": {}}


@pytest.fixture
async def chat(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(sender, "ATTEMPT_DELAYS", (0.0,) * len(sender.ATTEMPT_DELAYS))
    monkeypatch.setattr(sender, "BURST_DELAY", 0)
    monkeypatch.setattr(sender, "CHAT_MESSAGES_PER_MINUTE", 60_000)
    service = ChatService(tmp_path)
    async with RawTestServer(service.handle, host="127.0.0.1") as server:
        service.origin = f"http://127.0.0.1:{server.port}"
        yield service


def respond(body, status=200, headers=None):
    return lambda _: web.json_response(body, status=status, headers=headers)


async def publish(registry, times=1):
    """Publish configurations, and return how many of their notifications were sent and dropped."""

    def count():
        read = registry.server.metrics.get_sample_value
        return tuple(read("rollbook_notifications_total", {"outcome": name}) for name in ("sent", "dropped"))

    for number in range(times):
        await registry.exchange("PUT", f"/configs/{number}", data="a")
    await until(lambda: sum(count()) == times)
    return count()


@pytest.mark.parametrize("secret", [SECRET, ""])
@pytest.mark.parametrize("name", ["dingtalk", "wecom", "feishu"])
async def test_chat_services_accept_their_formats(chat, start, name, secret):
    chat.secret = secret
    assert await publish(await start(**chat.configure(name, secret))) == (1, 0)
    assert chat.texts == ["Rollbook: config.publish `public/DEFAULT_GROUP/0` by `anonymous` at `127.0.0.1`"]


@pytest.mark.parametrize(
    ("name", "format_", "code"),
    [
        ("dingtalk", "dingtalk", 310000),
        ("feishu", "feishu", 19021),
        ("dingtalk", "generic", 310000),
        ("wecom", "generic", 40008),
        ("feishu", "generic", 9499),
    ],
)
async def test_a_rejection_with_status_200_is_a_failure(chat, start, name, format_, code):
    with structlog.testing.capture_logs() as logged:
        assert await publish(await start(**chat.configure(name, "wrong", format_))) == (0, 1)
    assert len(chat.times) == 1
    assert [entry["reason"] for entry in logged if entry["event"] == "notifications_dropped"] == [
        f"the receiver responded with status 200 and error code {code}"
    ]
    assert "hunter2" not in str(logged)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"ok",
        b"[1]",
        b"\xff",
        pytest.param(b"[" * 8000, id="nested"),
        b'{"code": 200, "msg": "ok"}',
        b'{"code": 10000, "msg": "success"}',
        b'{"errcode": "0"}',
    ],
)
def test_other_bodies_of_a_generic_receiver_are_not_rejections(body):
    receiver = Receiver("", b"", "generic")
    assert formats.find_failure(receiver, status=200, body=body, retry_after=0) is None


@pytest.mark.parametrize("name", ["dingtalk", "wecom", "feishu"])
async def test_long_names_and_mentions_stay_text(chat, start, name):
    registry = await start(notify_actions=("user.delete:failed", "*:denied"), **chat.configure(name))
    await registry.exchange("DELETE", '/users/@all<at user_id="all">' + "\U0001f600" * 500)
    await until(lambda: chat.texts)
    assert chat.texts[0].startswith('Rollbook: user.delete `\uff20all\uff1cat user_id="all"\uff1e\U0001f600')


@pytest.mark.parametrize(
    ("name", "response"),
    [
        ("generic", respond({}, 429, {"Retry-After": "30"})),
        ("generic", respond({}, 503, {"Retry-After": "Fri, 31 Dec 2100 23:59:59 GMT"})),
        ("dingtalk", respond({"errcode": 130101, "errmsg": "send too fast"})),
        ("dingtalk", respond({"errcode": 410100, "errmsg": "send too fast"})),
        ("wecom", respond({"errcode": 45009, "errmsg": "api freq out of limit"})),
        ("feishu", respond({"code": 11232, "msg": "frequency limited"})),
        ("feishu", respond({"code": 9499, "msg": "too many request"}, 400)),
    ],
)
async def test_a_rate_limit_pauses_the_queue_up_to_the_cap(chat, start, monkeypatch, name, response):
    monkeypatch.setattr(formats, "MAX_PAUSE", 0.1)
    chat.responses.append(response)
    assert await publish(await start(**chat.configure(name)), times=6) == (6, 0)
    assert len(chat.times) == len(chat.texts) + 1
    assert chat.times[1] - chat.times[0] > 0.09
    assert chat.texts == sorted(chat.texts)


async def test_a_requested_pause_does_not_use_up_the_retries(chat, start, monkeypatch):
    monkeypatch.setattr(formats, "MAX_PAUSE", 0.01)
    chat.responses += [respond({}, 429, {"Retry-After": "30"})] * 6
    assert await publish(await start(**chat.configure("generic"))) == (1, 0)


@pytest.mark.parametrize("body", [b"", b"<html>Log in</html>", b"{}"])
def test_a_chat_service_must_confirm_the_message(body):
    failure = formats.find_failure(Receiver("", b"", "dingtalk"), status=200, body=body, retry_after=0)
    assert "not in the dingtalk format" in failure.reason


async def test_the_pause_after_a_last_attempt_applies_to_the_next_notification(chat, start, monkeypatch):
    monkeypatch.setattr(sender, "MAX_EXTRA_ATTEMPTS", 0)
    chat.responses += [respond({}, 500)] * 3 + [respond({}, 429, {"Retry-After": "1"})]
    assert await publish(await start(**chat.configure("generic")), times=2) == (1, 1)
    assert chat.times[4] - chat.times[3] > 0.99


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("30", 30),
        (formatdate(784111777, usegmt=True), 77),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 77),
        ("Sun Nov  6 08:49:37 1994", 77),
        (formatdate(0, usegmt=True), 0),
        *((value, 0) for value in ("", "soon", "-5", "nan", "Sun, 06 Nov 99999999999 08:49:37 GMT")),
    ],
)
def test_retry_after_is_a_number_of_seconds_or_a_date(value, seconds):
    assert formats.parse_retry_after(value, now=784111700) == seconds


@pytest.mark.parametrize(
    ("host", "setting", "expected"),
    [
        ("oapi.dingtalk.com", "auto", "dingtalk"),
        ("QYAPI.weixin.qq.com:443", "auto", "wecom"),
        ("open.feishu.cn", "auto", "feishu"),
        ("open.larksuite.com", "auto", "feishu"),
        ("open.feishu.cn.example", "auto", "generic"),
        ("open.feishu.cn", "generic", "generic"),
        ("relay.example", "wecom", "wecom"),
    ],
)
def test_the_host_determines_the_format_unless_it_is_set(tmp_path, host, setting, expected):
    (tmp_path / "url").write_text(f"https://{host}/hook")
    (tmp_path / "key").write_text(GENERIC_KEY)
    settings = NotificationSettings(
        notify_url_file=tmp_path / "url",
        notify_secret_file=tmp_path / "key" if expected == "generic" else None,
        notify_format=setting,
    )
    assert settings.read_notification_receiver().format == expected


async def test_an_invalid_bot_secret_is_rejected_without_revealing_it(chat):
    with pytest.raises(Problem, match=r"--notify-secret-file.*without spaces") as caught:
        NotificationSettings(**chat.configure("feishu", "hunter2\nhunter2"))
    assert "hunter2" not in caught.value.detail


@pytest.fixture
def run_test_command(monkeypatch):
    async def run(settings):
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        result = await asyncio.to_thread(CliRunner().invoke, cli.main, ["--notify-test", *flags])
        assert "hunter2" not in result.output
        return result.exit_code, result.output

    monkeypatch.setattr(cli.logs, "configure_logging", lambda *_: None)
    return run


@pytest.mark.parametrize("name", ["generic", "dingtalk", "wecom", "feishu"])
async def test_the_test_command_sends_one_notification(chat, run_test_command, name):
    status, output = await run_test_command(chat.configure(name))
    assert status == 0
    assert output.startswith(f"Format: {name}\nStatus: 200\nBody:   {{")
    assert [text.removeprefix("Rollbook: ") for text in chat.texts] == ["This is a test notification."]


async def test_the_test_command_explains_failures(chat, run_test_command):
    status, output = await run_test_command(chat.configure("dingtalk", "wrong"))
    assert (status, "sign not match" in output, "error code 310000" in output) == (1, True, True)
    chat.origin = f"http://127.0.0.1:{free_port()}"
    status, output = await run_test_command(chat.configure("wecom"))
    assert (status, "the request failed (ClientConnectorError)" in output) == (1, True)
    status, output = await run_test_command({})
    assert (status, "--notify-url-file" in output) == (2, True)


async def test_the_test_command_shortens_the_response_and_masks_secrets(chat, run_test_command):
    def echo(request):
        text = f"\x1b[2J {request.raw_path} {request.query['access_token']} {SECRET} "
        return web.Response(status=404, text=text * 10_000)

    chat.responses.append(echo)
    status, output = await run_test_command(chat.configure("dingtalk"))
    assert status == 1
    assert "Status: 404\nBody:   \\x1b[2J /***" in output
    assert len(output) < 1000


def make_event(name, action="config.publish", identity="ann"):
    return {"action": action, "object": name, "identity": identity, "address": "", "result": "success"}


@pytest.mark.parametrize(
    "name",
    [
        "dingtalk",
        pytest.param("wecom", marks=pytest.mark.thorough),
        pytest.param("feishu", marks=pytest.mark.thorough),
    ],
)
async def test_a_burst_is_one_message_that_does_not_hide_a_deletion(chat, name):
    notifier = sender.Notifier(NotificationSettings(**chat.configure(name)), MetricsRegistry())
    async with notifier.keep_sending():
        for number in range(5000):
            notifier.queue_event(make_event(str(number)), True)
        notifier.queue_event(make_event("db", "config.delete"), True)
        await until(lambda: chat.texts)
    assert chat.texts == [
        "Rollbook: config.publish `0`, `1`, `2` and 4997 more by `ann`\nconfig.delete `db` by `ann`"
    ]


async def test_messages_and_retries_stay_within_a_replicas_share_of_the_rate(chat, monkeypatch):
    monkeypatch.setattr(sender, "CHAT_MESSAGES_PER_MINUTE", 1800)
    chat.responses.append(respond({}, 500))
    settings = NotificationSettings(**chat.configure("wecom"))
    notifier = sender.Notifier(settings, MetricsRegistry(), replicas=3)
    async with notifier.keep_sending():
        for number in range(150):
            notifier.queue_event(make_event("app", identity=f"user-{number}"), True)
        await until(lambda: "".join(chat.texts).count("`user-") == 150)
    assert len(chat.texts) == 3
    assert all(later - earlier > 0.09 for earlier, later in itertools.pairwise(chat.times))


async def test_a_generic_webhook_receives_every_event_of_a_burst(chat, start):
    await publish(await start(**chat.configure("generic")), times=60)
    assert len(set(chat.texts)) == 60


async def test_a_shutdown_sends_the_chat_message_that_is_waiting(chat, tmp_path, monkeypatch):
    monkeypatch.setattr(sender, "BURST_DELAY", 600)
    monkeypatch.setattr(sender, "FLUSH_TIMEOUT", 60)
    async with starter(tmp_path) as start:
        await (await start(**chat.configure("wecom"))).exchange("PUT", "/configs/app", data="a")
    assert len(chat.texts) == 1


async def test_notifications_are_reported_as_failing_until_one_is_delivered(chat, start):
    chat.responses.append(respond({"errcode": 93000, "errmsg": "invalid webhook url"}))
    registry = await start(**chat.configure("wecom"))
    read = registry.server.metrics.get_sample_value
    await publish(registry)
    assert read("rollbook_notifications_failing") == 1
    await registry.exchange("PUT", "/configs/app", data="a")
    await until(lambda: read("rollbook_notifications_failing") == 0)

"""Posts selected audit events to a URL. `formats` builds the requests."""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import aiohttp
import structlog
from yarl import URL

from rollbook.net.tls_context import get_system_context
from rollbook_common.net.tls import FileReloader
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_common.program.waiting import wait_for_event
from rollbook_registry.auth.audit import clean_text
from rollbook_registry.notifications import formats
from rollbook_registry.notifications.event_queue import NotificationQueue, encode_message
from rollbook_registry.notifications.settings import NotificationSettings, Receiver
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task
from rollbook_registry.runtime.metrics import MetricsRegistry

log = structlog.get_logger("rollbook.notifications")

CHAT_MESSAGES_PER_MINUTE: Final = 15
"""The total for all replicas. DingTalk and WeCom allow 20, Slack allows 60, and Feishu allows 100."""
BURST_DELAY: Final = 1.0
"""Seconds to wait for more events before sending a chat message."""

MAX_RESPONSE_BYTES: Final = 8192
REQUEST_TIMEOUT: Final = 5.0
GENERIC_BODY_TIMEOUT: Final = 1.0
FLUSH_TIMEOUT: Final = 2.0
ATTEMPT_DELAYS: Final = (0.0, 1.0, 2.0, 4.0)
MAX_EXTRA_ATTEMPTS: Final = 10
"""The number of times that a receiver can ask for a pause without using up one of the regular attempts."""


class Attempt(NamedTuple):
    """The outcome of one request. ``status`` is 0 if there was no response, and ``body`` has no secrets."""

    failure: formats.Failure | None
    status: int = 0
    body: str = ""


class Notifier:
    """Queues events without ever blocking a request, and sends them one at a time, in order.

    A receiver's rate limit applies to all notifications, so being throttled pauses the whole queue.

    Attributes:
        failure: Why a notification was dropped, or an empty string if one has been delivered since then.
    """

    def __init__(
        self, settings: NotificationSettings, metrics: MetricsRegistry, *, replicas: int = 1
    ) -> None:
        self._selected = settings.select_notified_events()
        self._receiver = FileReloader(
            *filter(None, (settings.notify_url_file, settings.notify_secret_file)),
            load=settings.read_notification_receiver,
            on_failure=lambda error: log.warning("notification_receiver_not_reloaded", error=str(error)),
        )
        self._receiver.load_current()
        self.failure = ""
        self._queue = NotificationQueue()
        self._unsent_events = 0
        self._has_work, self._is_stopping = asyncio.Event(), asyncio.Event()
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._chat_interval = 60 / max(1, CHAT_MESSAGES_PER_MINUTE // replicas)
        self._next_message_at = 0.0
        self._paused_until = 0.0
        self._throttle = LogThrottle(time.monotonic)
        outcomes = metrics.add_counter(
            "rollbook_notifications_total", "Number of notifications that were sent or dropped", "outcome"
        )
        self._sent, self._dropped = outcomes.labels("sent"), outcomes.labels("dropped")
        metrics.add_gauge(
            "rollbook_notifications_failing",
            "1 if a notification was dropped and none has been delivered since, otherwise 0",
            lambda: bool(self.failure),
        )

    def queue_event(self, event: Mapping[str, Any], has_effect: bool) -> None:  # noqa: FBT001
        """Queue an event if it is selected. A request that changed something before failing is a change."""
        results = (event["result"], "success") if has_effect else (event["result"],)
        if not any((event["action"], result) in self._selected for result in results):
            return
        if self._queue.add(_stamp_event(event), is_chat=self._receiver.load_current().is_chat):
            self._unsent_events += 1
            self._is_idle.clear()
            self._has_work.set()
        else:
            self._drop("the queue is full")

    @contextlib.asynccontextmanager
    async def keep_sending(self) -> AsyncIterator[None]:
        """Send notifications during the block, and for up to `FLUSH_TIMEOUT` afterward."""
        async with _make_http_client() as http:
            task = start_essential_task(self._send_queued(http), "notifications")
            try:
                yield
                self._is_stopping.set()
                await wait_for_event(self._is_idle, FLUSH_TIMEOUT)
            finally:
                await stop_task(task)
                if self._unsent_events:
                    self._drop("the registry is stopping", self._unsent_events)

    async def _send_queued(self, http: aiohttp.ClientSession) -> None:
        while True:
            await self._has_work.wait()
            if self._receiver.load_current().is_chat:
                # The rate limit has enough headroom to send one message early at shutdown, instead of
                # dropping it.
                delay = max(BURST_DELAY, self._next_message_at - time.monotonic())
                await wait_for_event(self._is_stopping, delay)
                self._is_stopping.clear()
                self._next_message_at = 0.0
            body, events = self._queue.take(is_chat=self._receiver.load_current().is_chat)
            if failure := await self._send_with_retries(http, body):
                self._drop(failure, events)
            else:
                self.failure = ""
                self._sent.inc(events)
            self._unsent_events -= events
            if not self._queue:
                self._has_work.clear()
                self._is_idle.set()

    async def _send_with_retries(self, http: aiohttp.ClientSession, body: bytes) -> str:
        """Return the reason for the last failure, or an empty string if the receiver accepted the message."""
        delays, extra_attempts = list(ATTEMPT_DELAYS), MAX_EXTRA_ATTEMPTS
        while delays:
            delay = delays.pop(0)
            await asyncio.sleep(max(delay, max(self._paused_until, self._next_message_at) - time.monotonic()))
            receiver = self._receiver.load_current()
            failure = (await _post(http, receiver, body)).failure
            if receiver.is_chat:
                self._next_message_at = time.monotonic() + self._chat_interval
            if failure is None:
                return ""
            reason = failure.reason
            if not failure.is_temporary:
                break
            if failure.pause:
                self._paused_until = time.monotonic() + failure.pause
                if self._throttle.should_log("paused"):
                    log.warning("notifications_paused", reason=reason, seconds=round(failure.pause))
                if extra_attempts:
                    delays.insert(0, delay)
                    extra_attempts -= 1
        return reason

    def _drop(self, reason: str, count: int = 1) -> None:
        self.failure = reason
        self._dropped.inc(count)
        if self._throttle.should_log(reason):
            log.warning("notifications_dropped", reason=reason, count=count)


async def send_test_notification(receiver: Receiver) -> Attempt:
    """Make one attempt to send a test message."""
    event = dict.fromkeys(("identity", "address", "object"), "") | {"action": "test", "result": "success"}
    async with _make_http_client() as http:
        return await _post(
            http, receiver, encode_message(_stamp_event(event) | {"text": "This is a test notification."})
        )


def _stamp_event(event: Mapping[str, Any]) -> dict[str, Any]:
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    return {**event, "id": f"msg_{secrets.token_hex(16)}", "timestamp": now}


def _make_http_client() -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=get_system_context()),
        timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT),
        cookie_jar=aiohttp.DummyCookieJar(),
        auto_decompress=False,
        trust_env=True,  # many clusters reach the internet only through the proxy in HTTPS_PROXY
    )


async def _post(http: aiohttp.ClientSession, receiver: Receiver, message: bytes) -> Attempt:
    try:
        url, headers, data = formats.build_request(receiver, message, now=time.time())
        # Some receivers sign their URLs, so aiohttp must not normalize the percent-encoding.
        request = http.post(URL(url, encoded=True), data=data, headers=headers, allow_redirects=False)
        async with request as response:
            body = await _read_body(response, is_required=receiver.format != "generic")
    except Exception as error:  # noqa: BLE001  # no receiver may stop the registry
        reason = f"the request failed ({type(error).__name__})"  # its text can contain the URL
        return Attempt(formats.Failure(reason, is_temporary=True))
    retry_after = formats.parse_retry_after(response.headers.get("Retry-After", ""), now=time.time())
    failure = formats.find_failure(receiver, status=response.status, body=body, retry_after=retry_after)
    text = formats.mask_secrets(body.decode(errors="replace"), url=url, key=receiver.signing_key)
    return Attempt(failure, response.status, clean_text(text.rstrip()))


async def _read_body(response: aiohttp.ClientResponse, *, is_required: bool) -> bytes:
    """Read the start of a response. Unless the body is required, a slow or broken one counts as empty."""
    try:
        async with asyncio.timeout(None if is_required else GENERIC_BODY_TIMEOUT):
            return await response.content.readexactly(MAX_RESPONSE_BYTES)
    except asyncio.IncompleteReadError as end:
        return end.partial
    except TimeoutError, aiohttp.ClientError:
        if is_required and response.ok:
            raise
        return b""

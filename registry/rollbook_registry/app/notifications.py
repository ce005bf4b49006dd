"""Posts selected audit events to a URL, with the headers and the signature of Standard Webhooks."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hmac
import json
import re
import secrets
import time
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import aiohttp
import msgspec
import structlog
from yarl import URL

from rollbook_common.net.tls import FileReloader
from rollbook_common.program.log_throttle import LogThrottle
from rollbook_registry.auth.audit import clean_text
from rollbook_registry.runtime.essential_tasks import start_essential_task, stop_task

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from rollbook_registry.app.notification_settings import NotificationSettings
    from rollbook_registry.runtime.metrics import MetricsRegistry

log = structlog.get_logger("rollbook.notifications")

MAX_QUEUED_BYTES: Final = 1024 * 1024
MAX_NAMED_OBJECTS: Final = 3
REQUEST_TIMEOUT: Final = 5.0
FLUSH_TIMEOUT: Final = 2.0
ATTEMPT_DELAYS: Final = (0.0, 1.0, 2.0, 4.0)

_RETRIED_STATUSES: Final = frozenset({408, 429, *range(500, 600)})
_MARKUP: Final = re.compile(r"[`<>&@#*~|\[\]]|:(?=//)")
_FULLWIDTH_OFFSET: Final = 0xFEE0


class Notifier:
    """Queues events without ever blocking a request, and sends them one at a time, in order."""

    def __init__(self, settings: NotificationSettings, metrics: MetricsRegistry) -> None:
        self._selected = settings.select_notified_events()
        self._receiver = FileReloader(
            *filter(None, (settings.notify_url_file, settings.notify_secret_file)),
            load=settings.read_notification_receiver,
            on_failure=lambda error: log.warning("notification_receiver_not_reloaded", error=str(error)),
        )
        self._receiver.load_current()
        self._queue: asyncio.Queue[tuple[str, bytes]] = asyncio.Queue()
        self._queued_bytes = 0
        self._throttle = LogThrottle(time.monotonic)
        outcomes = metrics.add_counter(
            "rollbook_notifications_total", "Number of notifications that were sent or dropped", "outcome"
        )
        self._sent, self._dropped = outcomes.labels("sent"), outcomes.labels("dropped")

    def queue_event(self, event: Mapping[str, Any], has_effect: bool) -> None:  # noqa: FBT001
        """Queue an event if it is selected. A request that changed something before failing is a change."""
        results = (event["result"], "success") if has_effect else (event["result"],)
        if not any((event["action"], result) in self._selected for result in results):
            return
        message_id = f"msg_{secrets.token_hex(16)}"
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        message = {**event, "id": message_id, "timestamp": now, "text": summarize_event(event)}
        body = json.dumps(message, default=msgspec.to_builtins).encode()
        if self._queued_bytes + len(body) > MAX_QUEUED_BYTES:
            self._drop("the queue is full")
        else:
            self._queued_bytes += len(body)
            self._queue.put_nowait((message_id, body))

    @contextlib.asynccontextmanager
    async def keep_sending(self) -> AsyncIterator[None]:
        """Send notifications during the block, and for up to `FLUSH_TIMEOUT` afterward."""
        async with aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            trust_env=True,  # many clusters reach the internet only through the proxy in HTTPS_PROXY
        ) as http:
            task = start_essential_task(self._send_queued(http), "notifications")
            try:
                yield
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._queue.join(), FLUSH_TIMEOUT)
            finally:
                await stop_task(task)
                if self._queued_bytes:
                    self._drop("the registry is stopping", self._queue.qsize() + 1)  # one was in flight

    async def _send_queued(self, http: aiohttp.ClientSession) -> None:
        while True:
            message_id, body = await self._queue.get()
            if failure := await self._send_with_retries(http, message_id, body):
                self._drop(failure)
            else:
                self._sent.inc()
            self._queued_bytes -= len(body)
            self._queue.task_done()

    async def _send_with_retries(self, http: aiohttp.ClientSession, message_id: str, body: bytes) -> str:
        """Return the reason for the last failure, or an empty string if the receiver accepted the message."""
        for delay in ATTEMPT_DELAYS:
            await asyncio.sleep(delay)
            try:
                status = await self._post(http, message_id, body)
            except Exception as error:  # noqa: BLE001  # no receiver may stop the registry
                failure = f"the request failed ({type(error).__name__})"  # its text can contain the URL
                continue
            if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
                return ""
            failure = f"the receiver responded with status {status}"
            if status not in _RETRIED_STATUSES:
                break
        return failure

    async def _post(self, http: aiohttp.ClientSession, message_id: str, body: bytes) -> int:
        """Return the status of one attempt. The body of the response is never read."""
        (url, key), now = self._receiver.load_current(), int(time.time())
        signature = hmac.digest(key, f"{message_id}.{now}.".encode() + body, "sha256")
        headers = {
            "Content-Type": "application/json",
            "webhook-id": message_id,
            "webhook-timestamp": str(now),
            "webhook-signature": f"v1,{base64.b64encode(signature).decode()}",
        }
        # Some receivers sign their URLs, so aiohttp must not normalize the percent-encoding.
        request = http.post(URL(url, encoded=True), data=body, headers=headers, allow_redirects=False)
        async with request as response:
            return response.status

    def _drop(self, reason: str, count: int = 1) -> None:
        self._dropped.inc(count)
        if self._throttle.should_log(reason):
            log.warning("notifications_dropped", reason=reason, count=count)


def summarize_event(event: Mapping[str, Any]) -> str:
    """Describe an event in one line. Unlike ``object``, the names in ``changed`` identify gray releases."""
    names = event.get("changed", [event["object"]])[:MAX_NAMED_OBJECTS]
    words = [event["action"], ", ".join(_quote(name) for name in names if name)]
    if more := event.get("changed_count", 1) - len(names):
        words.append(f"and {more} more")
    words.append(f"by {_quote(event['identity'])}")
    if event["identity"] == "anonymous" and event["address"]:
        words.append(f"at {_quote(event['address'])}")
    if event.get("proposed_by"):
        words.append(f"(proposed by {_quote(event['proposed_by'])})")
    if event["result"] != "success":
        words.append(f"({event['result']})")
    return " ".join(filter(None, words))


def _quote(text: str) -> str:
    """Format client-controlled text as code, so that chat services find no markup or mentions in it.

    These services have no escape syntax in common, and some interpret mentions even in code, so the
    characters in question are replaced with their fullwidth forms.
    """
    return f"`{_MARKUP.sub(lambda found: chr(ord(found[0]) + _FULLWIDTH_OFFSET), clean_text(text))}`"

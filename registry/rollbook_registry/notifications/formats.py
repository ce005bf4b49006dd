"""The requests that receivers of notifications expect, and the errors that they report in their responses."""

import base64
import contextlib
import hmac
import json
import re
from datetime import UTC
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlencode, urlsplit

from rollbook_registry.notifications.settings import Receiver

MAX_CHAT_TEXT_BYTES: Final = 2048
"""WeCom's limit, which is the lowest among the chat services."""

CHAT_PREFIX: Final = "Rollbook: "
"""The prefix of every chat message, so that it can serve as the keyword for bots that require one."""

MAX_PAUSE: Final = 600.0

_RETRIED_STATUSES: Final = frozenset({408, 429, *range(500, 600)})
_FEISHU_BAD_REQUEST: Final = 9499
_FEISHU_RATE_LIMIT: Final = 11232

# The error codes of temporary failures, with the number of seconds to wait before the next request.
_PAUSES_BY_CODE: Final = {
    -1: 0.0,  # DingTalk or WeCom is busy
    130101: 600.0,  # DingTalk blocks a bot for ten minutes after 20 messages in one minute
    410100: 600.0,  # DingTalk's newer code for the same limit
    45009: 60.0,  # WeCom's limit per minute
    45033: 0.0,  # WeCom's limit on concurrent requests
    _FEISHU_RATE_LIMIT: 60.0,
}
_FEISHU_CODE: Final = re.compile(r"9499|1[19]\d{3}")
_MIN_TOKEN_LENGTH: Final = 8


class Request(NamedTuple):
    url: str
    headers: dict[str, str]
    body: bytes


class Failure(NamedTuple):
    """Why an attempt failed. ``reason`` is logged, so it never contains text from the receiver."""

    reason: str
    is_temporary: bool
    pause: float = 0.0


def build_request(receiver: Receiver, message: bytes, *, now: float) -> Request:
    """Convert a message from the generic format to the receiver's format, and sign it."""
    url, key, fields = receiver.url, receiver.signing_key, json.loads(message)
    # A compressed response would hide a rejection.
    headers = {"Content-Type": "application/json", "Accept-Encoding": "identity"}
    timestamp = str(int(now))
    if receiver.format == "generic":
        signature = _sign(key, f"{fields['id']}.{timestamp}.".encode() + message)
        headers["webhook-id"] = fields["id"]
        headers["webhook-timestamp"] = timestamp
        headers["webhook-signature"] = f"v1,{signature}"
        return Request(url, headers, message)

    text = (CHAT_PREFIX + fields["text"]).encode()[:MAX_CHAT_TEXT_BYTES].decode(errors="ignore")
    payload: dict[str, Any] = {"msgtype": "text", "text": {"content": text}}
    if receiver.format == "feishu":
        payload = {"msg_type": "text", "content": {"text": text}}
        if key:
            # Feishu uses the timestamp and the secret as the key, and signs an empty message.
            payload |= {"timestamp": timestamp, "sign": _sign(f"{timestamp}\n".encode() + key, b"")}
    elif receiver.format == "dingtalk" and key:
        milliseconds = int(now * 1000)
        query = urlencode({"timestamp": milliseconds, "sign": _sign(key, f"{milliseconds}\n".encode() + key)})
        url = url.partition("#")[0]
        url += f"&{query}" if "?" in url else f"?{query}"
    headers["Content-Type"] += "; charset=utf-8"
    return Request(url, headers, json.dumps(payload).encode())


def _sign(key: bytes, data: bytes) -> str:
    return base64.b64encode(hmac.digest(key, data, "sha256")).decode()


def find_failure(receiver: Receiver, *, status: int, body: bytes, retry_after: float) -> Failure | None:
    """Interpret a response. Return ``None`` if the receiver accepted the notification."""
    code = _find_error_code(body, is_generic=receiver.format == "generic")
    reason = f"the receiver responded with status {status}"
    if not code and HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        if code is None and receiver.format != "generic":
            # A chat service always confirms a message, so this is something else, such as a login page.
            return Failure(f"{reason}, but not in the {receiver.format} format", is_temporary=False)
        return None
    if code:
        reason += f" and error code {code}"
    if code == _FEISHU_BAD_REQUEST and b"too many request" in body.lower():
        code = _FEISHU_RATE_LIMIT  # only the message distinguishes this error from a malformed request
    if status not in _RETRIED_STATUSES and code not in _PAUSES_BY_CODE:
        return Failure(reason, is_temporary=False)
    pause = retry_after or _PAUSES_BY_CODE.get(code or 0, 0.0)
    return Failure(reason, is_temporary=True, pause=min(pause, MAX_PAUSE))


def _find_error_code(body: bytes, *, is_generic: bool) -> int | None:
    """Return the code of a chat service's rejection, 0 for a success, or ``None`` if there is no code."""
    try:
        fields = json.loads(body)
    except ValueError, RecursionError:
        return None
    if not isinstance(fields, dict):
        return None
    code = str(fields.get("errcode", fields.get("code")))
    if not re.fullmatch(r"-?[0-9]{1,10}", code):
        return None
    if not is_generic:
        return int(code)
    # Other receivers report success in similar bodies, such as {"code": 200, "msg": "ok"}.
    is_dingtalk_or_wecom = "errcode" in fields and int(code) != HTTPStatus.OK
    is_feishu = "msg" in fields and _FEISHU_CODE.fullmatch(code)
    return int(code) if is_dingtalk_or_wecom or is_feishu else 0


def parse_retry_after(value: str, *, now: float) -> float:
    """Return the number of seconds that a ``Retry-After`` header asks for, or 0 if it is invalid."""
    if re.fullmatch("[0-9]+", value):
        return float(value)
    with contextlib.suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(value)
        # HTTP dates are always in UTC, although one of the older formats has no time zone.
        return max(0.0, date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now)
    return 0.0


def mask_secrets(text: str, *, url: str, key: bytes) -> str:
    """Mask the parts of the URL and the key that a receiver has repeated in its response.

    Masking preserves the length of the text. A secret that is cut off at the end of the body cannot be
    recognized, and shortening the text could move it into the part that is displayed.
    """
    parts = urlsplit(url)
    login = unquote(parts.netloc.rpartition("@")[0])
    # Short parts, such as "send", are not tokens, and masking them would garble the error message.
    tokens = [*parts.path.split("/"), *(item.split("=", 1)[-1] for item in parts.query.split("&"))]
    hidden = [token for token in tokens if len(token) >= _MIN_TOKEN_LENGTH]
    hidden += [parts.hostname or "", parts.password or "", parts.path.lstrip("/"), parts.query]
    hidden += [key.decode(errors="replace"), *(base64.b64encode(b).decode() for b in (key, login.encode()))]
    for secret in sorted({*hidden, *map(unquote, hidden)}, key=len, reverse=True):
        text = text.replace(secret, "*" * len(secret))
    return text

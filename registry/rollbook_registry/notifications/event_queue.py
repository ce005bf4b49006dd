"""Holds the events that are waiting to be sent, and summarizes them. This module performs no I/O."""

import json
import re
from collections.abc import Hashable, Mapping
from typing import Any, Final, NamedTuple

import msgspec

from rollbook_registry.auth.audit import clean_text
from rollbook_registry.notifications.formats import CHAT_PREFIX, MAX_CHAT_TEXT_BYTES

MAX_QUEUED_BYTES: Final = 1024 * 1024
MAX_NAMED_OBJECTS: Final = 3

_MARKUP: Final = re.compile(r"[`<>&@#*~|\[\]]|:(?=//)")
_FULLWIDTH_OFFSET: Final = 0xFEE0


class Notification(NamedTuple):
    """A message in the generic format, and the number of audit events that it reports."""

    body: bytes
    events: int


class NotificationQueue:
    """A queue that is limited in bytes.

    For a chat, events with the same action, result and author are merged into one line as they arrive. A
    large import therefore neither fills the queue nor hides another change, such as a deletion.
    """

    def __init__(self) -> None:
        self._waiting: dict[Hashable, Notification] = {}
        self._size = 0

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, event: Mapping[str, Any], *, is_chat: bool) -> bool:
        """Queue an event that has an ``id``. Return false if the queue is full."""
        key = (event["action"], event["result"], _describe_author(event)) if is_chat else event["id"]
        earlier = self._waiting.get(key, Notification(b"", 0))
        if earlier.events:
            event = _merge_events(json.loads(earlier.body), event)
        body = encode_message({**event, "text": summarize_event(event)})
        size = self._size - len(earlier.body) + len(body)
        if size > MAX_QUEUED_BYTES:
            return False
        # A merged line moves to the end, so that the last line always describes the latest change.
        self._waiting.pop(key, None)
        self._waiting[key], self._size = Notification(body, earlier.events + 1), size
        return True

    def take(self, *, is_chat: bool) -> Notification:
        """Remove the next message. For a chat, it combines as many lines as fit."""
        first = self._pop()
        if not is_chat:
            return first
        message, events = json.loads(first.body), first.events
        for waiting in list(self._waiting.values()):
            text = f"{message['text']}\n{json.loads(waiting.body)['text']}"
            if len((CHAT_PREFIX + text).encode()) > MAX_CHAT_TEXT_BYTES:
                break
            message["text"] = text
            events += self._pop().events
        return Notification(encode_message(message), events)

    def _pop(self) -> Notification:
        oldest = self._waiting.pop(next(iter(self._waiting)))
        self._size -= len(oldest.body)
        return oldest


def encode_message(message: Mapping[str, Any]) -> bytes:
    return json.dumps(message, default=msgspec.to_builtins).encode()


def _merge_events(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    names = dict.fromkeys([*_list_names(earlier), *_list_names(later)])
    return {
        **later,
        "changed": list(names)[:MAX_NAMED_OBJECTS],
        "changed_count": earlier.get("changed_count", 1) + later.get("changed_count", 1),
        "detail": later.get("detail") if earlier.get("detail") == later.get("detail") else "",
    }


def _list_names(event: Mapping[str, Any]) -> list[str]:
    """Return the names of an event's objects, preferring ``changed`` because it identifies gray releases."""
    return list(event.get("changed", [event["object"]])[:MAX_NAMED_OBJECTS])


def _describe_author(event: Mapping[str, Any]) -> str:
    words = [f"by {_quote(event['identity'])}"]
    if event["identity"] == "anonymous" and event["address"]:
        words.append(f"at {_quote(event['address'])}")
    if event.get("proposed_by"):
        words.append(f"(proposed by {_quote(event['proposed_by'])})")
    return " ".join(words)


def summarize_event(event: Mapping[str, Any]) -> str:
    """Describe an event in one line."""
    names = _list_names(event)
    words = [event["action"], ", ".join(_quote(name) for name in names if name)]
    if more := event.get("changed_count", 1) - len(names):
        words.append(f"and {more} more")
    words.append(_describe_author(event))
    if event.get("detail"):
        words.append(f"({_quote(event['detail'])})")
    if event["result"] != "success":
        words.append(f"({event['result']})")
    return " ".join(filter(None, words))


def _quote(text: str) -> str:
    """Format client-controlled text as code, so that chat services find no markup or mentions in it.

    These services have no escape syntax in common, and some interpret mentions even in code, so the
    characters in question are replaced with their fullwidth forms.
    """
    return f"`{_MARKUP.sub(lambda found: chr(ord(found[0]) + _FULLWIDTH_OFFSET), clean_text(text))}`"

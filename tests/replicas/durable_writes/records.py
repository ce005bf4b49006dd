"""Requests that read and write durable records, with a model of each request's effect.

A record is modeled as a tuple of the fields that the tests vary, or ``None`` if it does not exist. Every
written value is unique.
"""

import json
import random
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from tests.support.storage.linearizability import IMPOSSIBLE

from rollbook.model.configs import compute_md5
from rollbook_registry.configs.core.records import ConfigTextChange
from rollbook_registry.naming.model.record_kinds import (
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core import codec
from rollbook_registry.storage.core.interface import KeyChange

Record = tuple[Any, ...] | None


class Request(NamedTuple):
    """A request that reads or writes a record.

    Attributes:
        effect: how it changes the record, as in :class:`~linearizability.Operation`.
        shown: reads the record from the response body; ``None`` if the body has none.
        headers: the request headers.
        refused: the effect if the response is 412.
        is_current: whether the response reflects the latest state rather than a possibly stale copy.
    """

    method: str
    path: str
    body: dict[str, Any] | None
    effect: Callable[[Record], Hashable] | None
    shown: Callable[[Any], Record] | None = None
    headers: Mapping[str, str] = {}
    refused: Callable[[Record], Hashable] | None = None
    is_current: bool = False


class Kind(NamedTuple):
    """A type of durable record.

    Attributes:
        change: makes a request that writes a new value to a numbered record.
        fetch: makes a request that reads a replica's copy.
        key: the record's key in the store.
        read: decodes the record from its stored key and value.
    """

    name: str
    change: Callable[[int, int, random.Random], Request]
    fetch: Callable[[int], Request]
    key: Callable[[int], str]
    read: Callable[[str, bytes], Record]


def _read(key: str, value: bytes) -> Any:
    found = RECORD_CODEC.decode_record(KeyChange(key, value))
    assert not isinstance(found, codec.UnreadableRecord), found
    return found


# --- overrides: the requests "offline" and "online" depend on the current override ---


def _override_path(number: int) -> str:
    return f"/services/orders-{number}/instances/10.1.0.1:80:DEFAULT"


def _overridden(override: dict[str, Any]) -> Record:
    return override.get("enabled"), override.get("weight"), override.get("reason", "")


def _change_override(number: int, value: int, rng: random.Random) -> Request:
    path, reason = _override_path(number), str(value)

    def online(known: Record) -> Record:
        if known is None or known[0] is None:
            return known
        # `online` restores the reason of the PUT that set the weight. Both are derived from the same value.
        return None if known[1] is None else (None, known[1], str(round(known[1] * 100)))

    def shown(body: Any) -> Record:
        return _overridden(body["override"])

    return rng.choice(
        [
            Request(
                "PUT",
                f"{path}/override",
                {"weight": value / 100, "reason": reason},
                lambda _: (None, value / 100, reason),
                shown,
            ),
            Request(
                "POST",
                f"{path}/offline",
                {"reason": reason},
                lambda known: (False, known[1] if known else None, reason),
                shown,
            ),
            Request("POST", f"{path}/online", None, online),
            Request("DELETE", f"{path}/override", None, lambda _: None),
        ]
    )


def _fetch_override(number: int) -> Request:
    return Request(
        "GET", f"{_override_path(number)}/override", None, None, lambda body: _overridden(body["override"])
    )


def _read_override(key: str, value: bytes) -> Record:
    found = _read(key, value)
    assert isinstance(found, OverrideChange)
    assert found.override is not None
    return found.override.enabled, found.override.weight, found.override.reason


# --- persistent instances: a PATCH changes one of two fields ---


def _instance(instance: dict[str, Any]) -> Record:
    return instance["weight"], instance["metadata"]["tag"]


def _change_instance(number: int, value: int, rng: random.Random) -> Request:
    path = f"/services/stock-{number}/instances"
    one = f"{path}/10.2.0.1:80:DEFAULT"
    weight, tag = value / 100, str(value)

    def shown(body: Any) -> Record:
        return _instance(body["instance"])

    whole = {"ip": "10.2.0.1", "port": 80, "ephemeral": False, "check": {"type": "none"}}
    return rng.choice(
        [
            Request(
                "POST",
                path,
                whole | {"weight": weight, "metadata": {"tag": tag}},
                lambda _: (weight, tag),
                shown,
            ),
            Request(
                "PATCH",
                one,
                {"weight": weight},
                lambda known: (weight, known[1]) if known else IMPOSSIBLE,
                shown,
            ),
            Request(
                "PATCH",
                one,
                {"metadata": {"tag": tag}},
                lambda known: (known[0], tag) if known else IMPOSSIBLE,
                shown,
            ),
            Request("DELETE", one, None, lambda _: None),
        ]
    )


def _fetch_instance(number: int) -> Request:
    return Request(
        "GET",
        f"/services/stock-{number}",
        None,
        None,
        lambda body: _instance(body["instances"][0]) if body["instances"] else None,
    )


def _read_instance(key: str, value: bytes) -> Record:
    found = _read(key, value)
    assert isinstance(found, PersistentInstanceChange)
    assert found.instance is not None
    return found.instance.entry.weight, found.instance.entry.metadata["tag"]


# --- service settings: always written as a whole ---


def _change_settings(number: int, value: int, rng: random.Random) -> Request:
    path = f"/services/set-{number}/settings"
    threshold = value / 1_000_000
    if rng.random() < 0.2:
        return Request("DELETE", path, None, lambda _: None)
    return Request("PUT", path, {"protect_threshold": threshold}, lambda _: (threshold,))


def _fetch_settings(number: int) -> Request:
    return Request(
        "GET", f"/services/set-{number}/settings", None, None, lambda body: (body["protect_threshold"],)
    )


def _read_settings(key: str, value: bytes) -> Record:
    found = _read(key, value)
    assert isinstance(found, ServiceSettingsChange)
    assert found.settings is not None
    return (found.settings.protect_threshold,)


# --- configurations: some writes are conditional on the most recently sent content ---


_last_texts: dict[int, int] = {}


def _config_path(number: int) -> str:
    return f"/configs/config-{number}.json"


def _change_config(number: int, value: int, rng: random.Random) -> Request:
    path, text = _config_path(number), {"value": value}
    expected, _last_texts[number] = _last_texts.get(number), value
    if rng.random() < 0.2:
        return Request("DELETE", path, None, lambda _: None, is_current=True)
    if expected is None or rng.random() < 0.5:
        return Request("PUT", path, text, lambda _: (value,))
    md5 = compute_md5(json.dumps({"value": expected}).encode())
    return Request(
        "PUT",
        path,
        text,
        lambda known: (value,) if known == (expected,) else IMPOSSIBLE,
        headers={"If-Match": f'"{md5}"'},
        refused=lambda known: known if known != (expected,) else IMPOSSIBLE,
    )


def _fetch_config(number: int) -> Request:
    # When the client sends an MD5, the registry responds with 503 rather than risk returning stale content.
    return Request(
        "GET",
        f"{_config_path(number)}?md5={'0' * 32}",
        None,
        None,
        lambda body: (body["value"],),
        is_current=True,
    )


def _read_config_text(key: str, value: bytes) -> Record:
    found = _read(key, value)
    assert isinstance(found, ConfigTextChange)
    assert found.text is not None
    return (json.loads(found.text.text)["value"],)


KINDS = (
    Kind(
        "override",
        _change_override,
        _fetch_override,
        lambda n: f"override/public/DEFAULT_GROUP/orders-{n}/10.1.0.1:80:DEFAULT",
        _read_override,
    ),
    Kind(
        "instance",
        _change_instance,
        _fetch_instance,
        lambda n: f"instance/public/DEFAULT_GROUP/stock-{n}/10.2.0.1:80:DEFAULT",
        _read_instance,
    ),
    Kind(
        "settings",
        _change_settings,
        _fetch_settings,
        lambda n: f"service/public/DEFAULT_GROUP/set-{n}",
        _read_settings,
    ),
    Kind(
        "config",
        _change_config,
        _fetch_config,
        lambda n: f"config-text/public/DEFAULT_GROUP/config-{n}.json/formal",
        _read_config_text,
    ),
)

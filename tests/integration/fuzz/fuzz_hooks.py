"""Schemathesis hooks for API constraints that JSON Schema cannot express."""

import re
from urllib.parse import unquote, urlencode

import schemathesis

MAX_REQUEST_LINE = 8190
"""The request line limit in bytes. aiohttp rejects longer lines with 400 before they reach the API."""


@schemathesis.hook
def filter_query(context, query):
    return not query or len(urlencode(query, doseq=True)) < MAX_REQUEST_LINE - 2048


@schemathesis.hook
def map_query(context, query):
    # A long poll blocks if its revision is current or its configuration is missing, so shorten the wait.
    is_config = context.operation.path.startswith("/configs")
    if query and query.get("wait") and (query.get("revision") or is_config):
        query["wait"] = "1ms"
    return query


@schemathesis.hook
def map_case(context, case):
    # The Schemathesis coverage phase skips map_body and filter_body.
    if isinstance(case.body, dict):
        case.body = map_objects(without_check, floats_to_ints(map_objects(with_plain_zone, case.body)))
    return case


@schemathesis.hook
def filter_case(context, case):
    return has_valid_timeouts(case.body) and (
        not isinstance(case.body, dict) or (has_valid_check(case.body) and has_simple_split(case.body))
    )


@schemathesis.hook
def filter_path_parameters(context, path_parameters):
    # Schemathesis decodes an IPv6 zone such as %5d as if it were an escape, which makes a valid key invalid.
    key = unquote(str((path_parameters or {}).get("key", "")))
    return not key.startswith("[") or bool(re.match(r"\[[0-9A-Fa-f:.]+(%[^]]+)?\]:", key))


def map_objects(change, value):
    """Apply ``change`` to every object in a JSON value, starting with the innermost objects."""
    if isinstance(value, list):
        return [map_objects(change, item) for item in value]
    if isinstance(value, dict):
        return change({key: map_objects(change, item) for key, item in value.items()})
    return value


def without_check(item):
    """Turn health checks off: they would look up generated names and connect to generated addresses."""
    check = item.get("check")
    if isinstance(check, dict) and check.get("type", "tcp") in ("tcp", "http", "https"):
        return item | {"check": check | {"type": "none"}}
    return item


def with_plain_zone(item):
    """Change IPv6 zones such as ``%12``, which schemathesis would decode when it reuses the key in a path."""
    if isinstance(item.get("ip"), str):
        return item | {"ip": re.sub(r"%[0-9A-Fa-f](?=[0-9A-Fa-f])", "%z", item["ip"])}
    return item


def floats_to_ints(value):
    """Convert floats such as 8080.0, which JSON Schema accepts as integers but the registry rejects."""
    if isinstance(value, dict):
        return {key: floats_to_ints(item) for key, item in value.items()}
    if isinstance(value, list):
        return [floats_to_ints(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def has_valid_timeouts(value):
    """Return whether the body avoids setting both heartbeat timeouts in the same metadata object.

    The unhealthy timeout must not exceed the removal timeout, but JSON Schema cannot compare two fields. The
    search is recursive because instances, services, and clusters all have metadata.
    """
    if isinstance(value, list):
        return all(map(has_valid_timeouts, value))
    pair = {"preserved.heart.beat.timeout", "preserved.ip.delete.timeout"}
    return not isinstance(value, dict) or (
        not pair <= value.keys() and all(map(has_valid_timeouts, value.values()))
    )


def has_valid_check(body):
    """A check's timeout must not exceed its interval (default 5 s). Ephemeral instances have no check."""
    clusters = body.get("clusters")
    if isinstance(clusters, dict) and not all(
        has_valid_check(c) for c in clusters.values() if isinstance(c, dict)
    ):
        return False
    check = body.get("check")
    if not isinstance(check, dict):
        return True
    timeout, interval = check.get("timeout", 1), check.get("interval", 5)
    numbers = isinstance(timeout, int | float) and isinstance(interval, int | float)
    return (not numbers or timeout <= interval) and not ("ip" in body and body.get("ephemeral", True))


def has_simple_split(body):
    """Return whether a split avoids the rules for selector syntax, duplicates, and the total percentage."""
    balancing = body.get("balancing")
    match balancing.get("split") if isinstance(balancing, dict) else None:
        case [{"selector": str(selector)}]:
            return bool(re.fullmatch(r"([a-z0-9]+=[a-z0-9]+)?", selector))
        case [_, _, *_]:
            return False
        case _:
            return True

"""Rules of the API that JSON Schema cannot express, as schemathesis hooks."""

from __future__ import annotations

import re
from urllib.parse import urlencode

import schemathesis

MAX_REQUEST_LINE = 8190
"""Bytes of a request line that aiohttp reads; a longer one is answered 400 before the API sees it."""


@schemathesis.hook
def filter_query(context, query):
    return not query or len(urlencode(query, doseq=True)) < MAX_REQUEST_LINE - 2048


@schemathesis.hook
def map_query(context, query):
    # A long poll with the current revision waits, as one for a missing configuration does, so the fuzzer's
    # timeouts are short.
    is_config = context.operation.path.startswith("/configs")
    if query and query.get("wait") and (query.get("revision") or is_config):
        query["wait"] = "1ms"
    return query


@schemathesis.hook
def map_case(context, case):
    # schemathesis' coverage phase skips map_body and filter_body.
    if isinstance(case.body, dict):
        case.body = map_objects(without_check, whole(map_objects(with_plain_zone, case.body)))
    return case


@schemathesis.hook
def filter_case(context, case):
    return times_fit(case.body) and (not isinstance(case.body, dict) or check_fits(case.body))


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


def whole(value):
    """JSON Schema counts 8080.0 as an integer. The registry refuses it as a port."""
    if isinstance(value, dict):
        return {key: whole(item) for key, item in value.items()}
    if isinstance(value, list):
        return [whole(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


def times_fit(value):
    """JSON Schema cannot compare two fields: the unhealthy timeout must not exceed the removal timeout.

    Metadata may be anywhere in a body: of an instance, a service or a cluster.
    """
    if isinstance(value, list):
        return all(map(times_fit, value))
    pair = {"preserved.heart.beat.timeout", "preserved.ip.delete.timeout"}
    return not isinstance(value, dict) or (not pair <= value.keys() and all(map(times_fit, value.values())))


def check_fits(body):
    """A check's timeout must not exceed its interval (default 5 s). Ephemeral instances have no check."""
    clusters = body.get("clusters")
    if isinstance(clusters, dict) and not all(
        check_fits(c) for c in clusters.values() if isinstance(c, dict)
    ):
        return False
    check = body.get("check")
    if not isinstance(check, dict):
        return True
    timeout, interval = check.get("timeout", 1), check.get("interval", 5)
    numbers = isinstance(timeout, int | float) and isinstance(interval, int | float)
    return (not numbers or timeout <= interval) and not ("ip" in body and body.get("ephemeral", True))

"""Parses and validates the lookup API's query parameters, such as filters, paging and long poll timeouts."""

import contextlib
import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from rollbook.errors import bad_value, missing_value, unknown_query_parameter
from rollbook.filters import InstanceFilter, parse_cluster_names
from rollbook.model import identifiers
from rollbook.model.balancing_settings import MAX_SLOW_START_SECONDS, Balancing, check_balancing
from rollbook.model.identifiers import DEFAULT_GROUP, InstanceKey, ServiceKey
from rollbook.selector import parse_selector
from rollbook_common.settings.parsing import (
    ACCEPTED_BOOLEAN,
    ACCEPTED_DURATION,
    parse_boolean,
    parse_duration,
    parse_integer,
    parse_number,
)

DEFAULT_SERVICES_PER_PAGE: Final = 100
MAX_SERVICES_PER_PAGE: Final = 1000

MAX_POLL_TIMEOUT: Final = 60.0
_ACCEPTED_POLL_TIMEOUT: Final = f"{ACCEPTED_DURATION}, up to {MAX_POLL_TIMEOUT:g}s"
_ACCEPTED_SLOW_START: Final = f"{ACCEPTED_DURATION}, up to {MAX_SLOW_START_SECONDS:g}s"

_LIST_PARAMETERS: Final = ("namespace", "group", "cluster", "healthy", "selector", "wait", "revision")
_PICK_PARAMETERS: Final = (
    "strategy", "key", "prefer_zone", "slow_start", "cluster", "selector", "tried", "report",
    "namespace", "group",
)  # fmt: skip


class ListQuery(NamedTuple):
    """A parsed list request. For a long poll, ``revision`` is the revision that the client already has."""

    service: ServiceKey
    instance_filter: InstanceFilter
    revision: str | None
    wait: float


class PickQuery(NamedTuple):
    service: ServiceKey
    balancing: Balancing
    instance_filter: InstanceFilter
    key: str
    tried: frozenset[InstanceKey]
    expects_report: bool


def parse_list_query(name: str, parameters: Iterable[tuple[str, str]]) -> ListQuery:
    query = check_query_parameters(parameters, _LIST_PARAMETERS)
    wait = parse_poll_timeout(query)
    if "wait" in query and "revision" not in query:
        raise missing_value("revision", "the revision from a previous response when wait is set")
    return ListQuery(
        service=parse_query_service(name, query),
        instance_filter=InstanceFilter(
            parse_cluster_names(query["cluster"]) if "cluster" in query else None,
            _parse_parameter(query, "healthy", parse_boolean, ACCEPTED_BOOLEAN),
            parse_selector(query.get("selector", "")),
        ),
        revision=query.get("revision") if wait else None,
        wait=wait,
    )


def parse_pick_query(name: str, parameters: Iterable[tuple[str, str]]) -> PickQuery:
    query = check_query_parameters(parameters, _PICK_PARAMETERS)
    return PickQuery(
        service=parse_query_service(name, query),
        balancing=check_balancing(
            Balancing(
                strategy=query.get("strategy"),
                prefer_zone=_parse_parameter(query, "prefer_zone", parse_number, "a number between 0 and 1"),
                slow_start=_parse_parameter(
                    query,
                    "slow_start",
                    parse_duration,
                    _ACCEPTED_SLOW_START,
                    maximum=MAX_SLOW_START_SECONDS,
                ),
            )
        ),
        instance_filter=InstanceFilter(
            parse_cluster_names(query["cluster"]) if "cluster" in query else None,
            selector=parse_selector(query.get("selector", "")),
        ),
        key=query.get("key", ""),
        tried=frozenset(InstanceKey(key) for key in query.get("tried", "").split(",") if key),
        expects_report=_parse_parameter(query, "report", parse_boolean, ACCEPTED_BOOLEAN) or False,
    )


def check_query_parameters(
    parameters: Iterable[tuple[str, str]], accepted: tuple[str, ...]
) -> dict[str, str]:
    found: dict[str, str] = {}
    for name, value in parameters:
        if name not in accepted:
            raise unknown_query_parameter(name, accepted)
        if name in found:
            raise bad_value(name, [found[name], value], "a single value")
        found[name] = value
    return found


def parse_query_service(name: str, query: dict[str, str]) -> ServiceKey:
    return identifiers.make_service_key(
        name, namespace=query["namespace"], group=query.get("group", DEFAULT_GROUP)
    )


def parse_poll_timeout(query: dict[str, str]) -> float:
    return (
        _parse_parameter(query, "wait", parse_duration, _ACCEPTED_POLL_TIMEOUT, maximum=MAX_POLL_TIMEOUT)
        or 0.0
    )


def parse_page_parameter(query: dict[str, str], name: str, *, default: int, maximum: int) -> int:
    accepted = f"an integer between 1 and {maximum}"
    number = _parse_parameter(query, name, parse_integer, accepted, minimum=1, maximum=maximum)
    return default if number is None else number


def _parse_parameter[N: (bool, int, float)](
    query: dict[str, str],
    name: str,
    parse: Callable[[str], N],
    accepted: str,
    *,
    minimum: float = -math.inf,
    maximum: float = math.inf,
) -> N | None:
    text = query.get(name)
    if text is None:
        return None
    with contextlib.suppress(ValueError):
        value = parse(text)
        if minimum <= value <= maximum:
            return value
    raise bad_value(name, text, accepted)

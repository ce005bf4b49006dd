"""Reads the JSON endpoints of Nacos 2 and 3, so that a failure never passes for an empty result."""

import itertools
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

import msgspec

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook_common.nacos_client.http_and_login import HttpResponse, RemoteHttpApi, to_tenant

type Endpoints = Mapping[str, Mapping[str, str | int]]
"""The path and query of the same request in each version of the API, in order of preference."""

PAGE_SIZE: Final = 100_000
"""Large enough for a single page, which is the only way to get a consistent list in one pass."""

MAX_LIST_ATTEMPTS: Final = 4

_RESOURCE_NOT_FOUND: Final = 20004

_NACOS_3_NAMES: Final = {
    "namespaceId": "namespace",
    "groupName": "group",
    "address": "addr",
    "healthyCheckPort": "defaultCheckPort",
    "useInstancePortForCheck": "useIPPort4Check",
    "listenersStatus": "lisentersGroupkeyStatus",
}
"""The Nacos 2 name of each field that Nacos 3 has renamed."""


class Response(msgspec.Struct, rename="camel", kw_only=True, frozen=True):
    """Base class for Nacos responses.

    Essential fields have no default, so that an unknown format fails to decode instead of appearing empty.
    """


class Page[T](Response, frozen=True):
    page_items: list[T]
    total_count: int


class _Status(Response, frozen=True):
    code: int


async def read[T](api: RemoteHttpApi, type_: type[T], endpoints: Endpoints) -> T:
    """Read the first endpoint that the server supports. If ``type_`` is ``object``, it can be ``None``."""
    for path in [*api.working_paths & endpoints.keys()] or endpoints:
        response = await api.get(path, endpoints[path])
        if response.status == HTTPStatus.OK:
            value = _decode(response.url, response.body)
            api.working_paths.add(path)
            return convert(value, type_)
        if _is_missing_resource(response):
            if type_ is object:
                return convert(None, type_)
            raise Problem("conflict", f"{response.url} did not find an item that has just been listed")
    api.working_paths -= endpoints.keys()  # the server may have been upgraded
    raise Problem("not_found", f"{response.url} responded with status {response.status}")


async def read_list[T](api: RemoteHttpApi, type_: type[T], endpoints: Endpoints) -> list[T]:
    """Read all pages of a list of distinct items."""

    async def read_page(paging: dict[str, int]) -> tuple[int, dict[T, None]]:
        paged = {path: {**query, **paging} for path, query in endpoints.items()}
        page = await read(api, Page[type_], paged)  # type: ignore[valid-type]
        return page.total_count, dict.fromkeys(page.page_items)

    return [*await read_pages(read_page, " or ".join(endpoints))]


async def read_pages[K, T](
    read_page: Callable[[dict[str, int]], Awaitable[tuple[int, dict[K, T]]]], subject: str
) -> dict[K, T]:
    """Return a complete list. ``read_page`` receives the paging parameters, and returns total and items."""
    previous = None
    for _ in range(MAX_LIST_ATTEMPTS):
        found: dict[K, T] = {}
        for number in itertools.count(1):
            (total, items), size = await read_page({"pageNo": number, "pageSize": PAGE_SIZE}), len(found)
            found.update(items)
            if len(found) >= total or len(found) == size:
                break
        # A change between two pages can hide an item without changing the total, so a list of several
        # pages is accepted only after it has been read twice.
        if len(found) >= total and (number == 1 or found.keys() == previous):
            return found
        previous = set(found)
    detail = f"cannot list {subject}: the server keeps returning incomplete or inconsistent pages"
    raise Problem("registry_unreachable", detail)


def name_config(key: ConfigKey) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the query that names a configuration in Nacos 3, and the query for Nacos 2."""
    return (
        {"namespaceId": key.namespace, "groupName": key.group, "dataId": key.data_id},
        {"tenant": to_tenant(key.namespace), "group": key.group, "dataId": key.data_id},
    )


def _is_missing_resource(response: HttpResponse) -> bool:
    """Distinguish a missing resource from a missing endpoint, which has the same HTTP status."""
    try:
        return msgspec.json.decode(response.body, type=_Status).code == _RESOURCE_NOT_FOUND
    except msgspec.DecodeError, UnicodeError:
        return False


def _decode(url: str, body: bytes) -> object:
    try:
        value = msgspec.json.decode(body)
    except msgspec.DecodeError, UnicodeError:
        raise Problem("internal", f"{url} did not respond with JSON") from None
    if isinstance(value, dict) and "code" in value:
        if value["code"] not in (0, HTTPStatus.OK):
            raise Problem("internal", f"{url} responded with code {value['code']}: {value.get('message')}")
        value = value.get("data")
    return _normalize(value)


def _normalize(value: object) -> object:
    """Drop null fields, and give all fields their Nacos 2 names."""
    if isinstance(value, list):
        return [_normalize(item) for item in value]
    if isinstance(value, dict):
        found = {_NACOS_3_NAMES.get(name, name): item for name, item in value.items() if item is not None}
        for name, item in found.items():
            # The keys of these maps are chosen by users, so they must not be renamed.
            if name == "clusterMap" and isinstance(item, dict):
                found[name] = {cluster: _normalize(each) for cluster, each in item.items()}
            elif name not in {"metadata", "lisentersGroupkeyStatus", "services", "META-INF/services"}:
                found[name] = _normalize(item)
        return found
    return value


def convert[T](value: object, type_: type[T]) -> T:
    try:
        return msgspec.convert(value, type_, strict=False)
    except msgspec.ValidationError as error:
        raise Problem("internal", f"Nacos sent an unexpected response: {error}") from None

"""The SDK calls that use HTTP instead of the session: listing services and writing configurations.

This module is imported on demand because it loads aiohttp.
"""

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Protocol

import aiohttp
import msgspec

from rollbook import timeouts
from rollbook.errors import Problem
from rollbook.model import ServiceCount, ServicePage
from rollbook.model.config_responses import ConfigInfo
from rollbook.model.config_versions import ConfigVersion
from rollbook.model.configs import ConfigKey, make_precondition
from rollbook.model.identifiers import ServiceKey
from rollbook.net.http_client import (
    MAX_PAGE_SIZE,
    HttpClient,
    HttpRequest,
    HttpResponse,
    config_url_path,
    make_scope_query,
)


class HttpSender(Protocol):
    """The part of a session's connection that sends an HTTP request with the session's credentials."""

    peer: str
    peer_boot: str
    """The boot ID of the replica that serves the session."""

    async def http_request(
        self,
        method: str,
        url: str,
        query: dict[str, str],
        timeout: float,
        *,
        headers: dict[str, str] | None = None,
        data: bytes | None = None,
    ) -> tuple[int, bytes, Mapping[str, str]]: ...


class _SessionHttpClient(HttpClient):
    """Sends requests with the credentials and TLS settings of a session."""

    def __init__(self, connection: HttpSender, url: str, timeout: float) -> None:
        self._connection = connection
        self._url = url
        self._timeout = timeout

    @property
    def url(self) -> str:
        return self._url

    async def _exchange(self, request: HttpRequest) -> HttpResponse:
        status, body, headers = await self._connection.http_request(
            request.method,
            request.url,
            request.query,
            self._timeout,
            headers=request.headers,
            data=request.body,
        )
        return HttpResponse(request, status, headers, body)

    def _make_unreachable_error(self, request: HttpRequest, reason: str, cause: Exception, /) -> Problem:
        if request.method != "GET" and not isinstance(cause, aiohttp.ClientConnectorError):
            reason += "; the request may have been applied"
        return self._make_no_registry_problem(reason)

    def _make_decode_error(self, response: HttpResponse) -> Problem:
        return self._make_no_registry_problem(f"unrecognized response with status {response.status}")

    def _make_no_registry_problem(self, reason: str) -> Problem:
        accepted = "the registry's HTTP port as the client's http_port argument"
        return Problem(
            "registry_unreachable", f"cannot reach the registry at {self._url}: {reason}", accepted=accepted
        )


async def fetch_all_services(
    connection: HttpSender, url: str, *, namespace: str, group: str | None
) -> list[ServiceCount]:
    """Fetch all pages and remove duplicates. Services can be missed if the list changes between pages."""
    http = _SessionHttpClient(connection, url, timeouts.SERVICE_PAGE_TIMEOUT)
    query = {"namespace": namespace, "size": str(MAX_PAGE_SIZE)} | ({} if group is None else {"group": group})
    found: dict[ServiceKey, ServiceCount] = {}
    number = 1
    while True:
        page = await http.get("/services", ServicePage, query | {"page": str(number)})
        found.update({ServiceKey(s.namespace, s.group, s.service): s for s in page.services})
        if number * MAX_PAGE_SIZE >= page.total or not page.services:
            return list(found.values())
        number += 1


async def publish_config(
    connection: HttpSender,
    urls: Sequence[str],
    key: ConfigKey,
    content: bytes,
    *,
    details: dict[str, str],
    expected_md5: str | None,
) -> ConfigVersion:
    http = await choose_http_client(connection, urls)
    query, headers = make_scope_query(key) | details, make_precondition(expected_md5)
    response = await http.send("PUT", config_url_path(key.data_id), content, query=query, headers=headers)
    published = http.decode(response, ConfigInfo)
    return ConfigVersion(
        text=content.decode(),
        md5=published.md5,
        version=published.version,
        format=published.type,
        changed_at=published.changed_at,
    )


async def delete_config(
    connection: HttpSender, urls: Sequence[str], key: ConfigKey, *, expected_md5: str | None
) -> bool:
    """Delete a configuration and return whether it existed."""
    http = await choose_http_client(connection, urls)
    query, headers = make_scope_query(key), make_precondition(expected_md5)
    try:
        await http.send("DELETE", config_url_path(key.data_id), query=query, headers=headers)
    except Problem as problem:
        # A 404 without a field means that the server has no configuration API.
        if problem.code != "not_found" or not problem.field:
            raise
        return False
    return True


async def choose_http_client(
    connection: HttpSender, urls: Sequence[str], *, verify: bool = False
) -> HttpClient:
    """Return a client for the first URL that serves the API. Probing first avoids sending a write twice.

    An unrelated registry may be listening on a port that was guessed, so such a port is always verified.
    Set ``verify`` to also verify a port that was given.
    """
    *others, last = (_SessionHttpClient(connection, url, timeouts.CONFIG_REQUEST_TIMEOUT) for url in urls)
    for http in others:
        if (await http.send("GET", "/healthz", check_status=False)).status != HTTPStatus.NOT_FOUND:
            return http
    if others or verify:
        await _check_same_registry(connection, last)
    return last


class _Member(msgspec.Struct):
    boot: str


class _Cluster(_Member):
    members: list[_Member] = []


async def _check_same_registry(connection: HttpSender, http: HttpClient) -> None:
    """Raise ``bad_value`` if the HTTP API does not know the replica that serves the session."""
    response = await http.send("GET", "/cluster", check_status=False)
    if response.status not in {HTTPStatus.OK, HTTPStatus.NOT_FOUND}:
        raise Problem("registry_unreachable", f"{http.url}/cluster responded with status {response.status}")
    cluster = http.decode(response, _Cluster) if response.status == HTTPStatus.OK else _Cluster(boot="")
    if connection.peer_boot not in {replica.boot for replica in (cluster, *cluster.members)}:
        accepted = "the HTTP port of the registry that serves the session"
        detail = f"{http.url} and {connection.peer} belong to different registries"
        raise Problem("bad_value", f"{detail}; set http_port", field="http_port", accepted=accepted)

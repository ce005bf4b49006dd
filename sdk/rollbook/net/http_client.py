"""Base client for the HTTP API, shared by the CLI, the SDK and the operator.

:class:`HttpClient` encodes requests, decodes responses and implements the calls that several programs make.
A subclass supplies what differs between programs: the connection with its credentials and timeout, and the
exceptions that its callers expect.

aiohttp is imported on the first request, which keeps commands such as ``rollbook --help`` fast.
"""

import errno
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote

import msgspec
lazy import aiohttp

from rollbook.errors import ProblemDetails, problem_from_details
from rollbook.model.config_responses import ConfigInfo, ConfigPage
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook.model.unknown_fields import TolerantDecoder
lazy from rollbook.model.records import PersistentInstance, ServiceSettings

MAX_PAGE_SIZE: Final = 1000
"""The largest page of services or configurations that the registry returns."""

_INSTANCE_FIELDS: Final = (
    "ip",
    "port",
    "cluster",
    "weight",
    "enabled",
    "metadata",
    "instance_id",
    "alive",
    "ephemeral",
)


class HttpRequest(NamedTuple):
    method: str
    base_url: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes | None

    @property
    def url(self) -> str:
        return self.base_url + self.path


class HttpResponse(NamedTuple):
    request: HttpRequest
    status: int
    headers: Mapping[str, str]
    body: bytes


class HttpClient(ABC):
    @property
    @abstractmethod
    def url(self) -> str:
        """The server's base URL."""

    @abstractmethod
    async def _exchange(self, request: HttpRequest) -> HttpResponse:
        """Add credentials, send the request and read the whole response."""

    @abstractmethod
    def _make_unreachable_error(self, request: HttpRequest, reason: str, cause: Exception, /) -> Exception:
        """Return the exception for a connection failure or timeout."""

    @abstractmethod
    def _make_decode_error(self, response: HttpResponse) -> Exception:
        """Return the exception for a response that is not in the expected format."""

    def _make_problem_error(self, details: ProblemDetails, status: int) -> Exception:  # noqa: ARG002
        return problem_from_details(details)

    async def send(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        check_status: bool = True,
    ) -> HttpResponse:
        """Send a request. A ``bytes`` body is sent as text, and any other body as JSON."""
        all_headers = dict(headers or {})
        if isinstance(body, bytes):
            all_headers["Content-Type"] = "text/plain; charset=utf-8"
        elif body is not None:
            all_headers["Content-Type"] = "application/json"
        data = body if body is None or isinstance(body, bytes) else msgspec.json.encode(body)
        request = HttpRequest(method, self.url, path, dict(query or {}), all_headers, data)
        try:
            response = await self._exchange(request)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise self._make_unreachable_error(request, _describe_failure(error), error) from None
        if check_status:
            self._check_status(response)
        return response

    def decode[T](self, response: HttpResponse, type_: type[T]) -> T:
        """Decode a JSON body, ignoring unknown fields. An empty body is treated as ``null``."""
        try:
            return TolerantDecoder(type_, "json").decode(response.body or b"null")
        except msgspec.DecodeError:
            raise self._make_decode_error(response) from None

    async def get[T](self, path: str, type_: type[T], query: Mapping[str, str] | None = None) -> T:
        return self.decode(await self.send("GET", path, query=query), type_)

    async def write(
        self,
        method: str,
        path: str,
        body: object,
        query: Mapping[str, str],
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Send a write request and discard the result.

        The response must still be JSON or empty. Anything else means that the server is not a registry.
        """
        self.decode(await self.send(method, path, body, query=query, headers=headers), msgspec.Raw)

    async def delete_if_present(
        self, path: str, query: Mapping[str, str], headers: Mapping[str, str] | None = None
    ) -> None:
        response = await self.send("DELETE", path, query=query, headers=headers, check_status=False)
        self._check_status(response, "not_found", "unknown_instance")
        self.decode(response, msgspec.Raw)

    async def list_configs(self, filters: Mapping[str, str]) -> list[ConfigInfo]:
        """Return the matching configurations from all pages."""
        found: list[ConfigInfo] = []
        query = {"size": str(MAX_PAGE_SIZE), **filters}
        while True:
            page = await self.get("/configs", ConfigPage, query)
            found += page.configs
            if not page.next:
                return found
            query["after"] = page.next

    async def write_instance(
        self, instance: PersistentInstance, headers: Mapping[str, str] | None = None
    ) -> None:
        entry = instance.entry
        body = {name: getattr(entry, name) for name in _INSTANCE_FIELDS}
        if instance.check is not None:
            body["check"] = instance.check
        path = f"{service_url_path(entry.service)}/instances"
        await self.write("POST", path, body, make_scope_query(entry.service_key), headers)

    async def write_settings(
        self, service: ServiceKey, settings: ServiceSettings, headers: Mapping[str, str] | None = None
    ) -> None:
        path = f"{service_url_path(service.name)}/settings"
        await self.write("PUT", path, settings, make_scope_query(service), headers)

    def _check_status(self, response: HttpResponse, *ignored_codes: str) -> None:
        if response.status >= HTTPStatus.BAD_REQUEST:
            details = self.decode(response, ProblemDetails)
            if details.code not in ignored_codes:
                raise self._make_problem_error(details, response.status)


def make_scope_query(key: ServiceKey | ConfigKey) -> dict[str, str]:
    return {"namespace": key.namespace, "group": key.group}


def service_url_path(service: str) -> str:
    return f"/services/{quote(service, safe='')}"


def instance_url_path(service: str, key: str) -> str:
    return f"{service_url_path(service)}/instances/{quote(key, safe=':')}"


def config_url_path(data_id: str) -> str:
    return f"/configs/{quote(data_id, safe='')}"


def _describe_failure(error: Exception) -> str:
    """Describe a failed request. aiohttp's message for a refused connection never says "refused"."""
    if isinstance(error, OSError) and error.errno == errno.ECONNREFUSED:
        return os.strerror(errno.ECONNREFUSED).lower()
    return str(error) or (
        "the request timed out" if isinstance(error, TimeoutError) else type(error).__name__
    )

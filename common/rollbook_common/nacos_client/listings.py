"""The remote side as a whole: opens connections to it, and lists its services and configurations.

The bridge polls these listings over HTTP to discover new services and configurations. An incomplete listing
would look like a deletion, so each listing is checked against the server's total, and fails instead of
returning a partial result.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import ssl
import weakref
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, Self

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook.patterns import WILDCARD
from rollbook_common.nacos_client.http_and_login import (
    CONNECT_TIMEOUT,
    UNSUPPORTED_STATUSES,
    RemoteHttpApi,
    explain_connection_error,
    to_tenant,
)
from rollbook_common.net.lag_tolerant_timeout import lag_tolerant_timeout
from rollbook_common.net.tls import make_tls_context_factory

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from rollbook_common.nacos_client.grpc_requests import RemoteConnection, RemoteService
    from rollbook_common.nacos_client.remote_settings import RemoteAddress, RemoteSettings

log = structlog.get_logger("rollbook.bridge")

PAGE_SIZE: Final = 100_000
"""Large enough for a single page, which is the only way to get a consistent list in one pass."""

MAX_LIST_ATTEMPTS: Final = 4

_GRPC_FLAGS: Final = "--remote and --remote-grpc-port"


class _Endpoint(NamedTuple):
    path: str
    query: dict[str, str]


class _Item(msgspec.Struct, rename="camel", gc=False, frozen=True):
    name: str | None = None
    data_id: str | None = None
    group: str | None = None
    group_name: str | None = None
    md5: str | None = None
    type: str | None = None
    app_name: str | None = None
    desc: str | None = None
    config_tags: str | None = None
    modify_time: int | str | None = None
    last_modified: int | str | None = None
    data: _Item | None = None


class _Details(_Item, frozen=True):
    use: str | None = None
    effect: str | None = None
    schema: str | None = None
    content: str | None = None
    create_user: str | None = None
    """The author of the latest change, despite its name."""
    data: _Details | None = None


_Items = dict[tuple[str, str], _Item]
"""Services or configurations, by group and name."""


class _Page(msgspec.Struct, rename="camel"):
    """A page in any of the formats that the endpoints use."""

    count: int | None = None
    total_count: int | None = None
    service_list: list[_Item] | None = None
    page_items: list[_Item] | None = None
    data: _Page | None = None


class _Namespace(msgspec.Struct, rename="camel"):
    namespace: str | None = None
    namespace_show_name: str | None = None


class _Namespaces(msgspec.Struct):
    data: list[_Namespace]


class RemoteServer:
    """The remote side. Leaving the ``async with`` block closes all connections to it.

    Attributes:
        warnings: Explanations of why the bridge currently works with reduced functionality, by subject.
    """

    def __init__(self, settings: RemoteSettings) -> None:
        self.warnings: dict[str, str] = {}
        self._api = RemoteHttpApi(settings)
        # gRPC needs its own TLS context, because it negotiates a different protocol.
        tls = make_tls_context_factory(str(settings.remote_ca_file or ""), "--remote-ca-file")
        self._tls = tls or functools.cache(ssl.create_default_context)
        self._connections: weakref.WeakSet[RemoteConnection] = weakref.WeakSet()
        self._last_connected: dict[str, RemoteAddress] = {}
        self._listing_connection: RemoteConnection | None = None
        self._listing_lock = asyncio.Lock()
        self._missing_paths: set[str] = set()
        self._groups = {DEFAULT_GROUP, *(g for g, _ in settings.service_patterns if WILDCARD not in g)}

    @property
    def api(self) -> RemoteHttpApi:
        return self._api

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in list(self._connections):
            await connection.aclose()
            connection.channel.abort()
        await self._api.close()

    async def connect(
        self,
        module: Literal["naming", "config"],
        *,
        on_service: Callable[[RemoteService], object] | None = None,
        on_config: Callable[[ConfigKey], object] | None = None,
    ) -> RemoteConnection:
        """Log in and open a gRPC connection, trying each address once."""
        # Import lazily, because the CLI uses this module and may be installed without h2.
        from rollbook_common.nacos_client.grpc_channel import GrpcChannel  # noqa: PLC0415
        from rollbook_common.nacos_client.grpc_requests import RemoteConnection  # noqa: PLC0415

        async def attempt(address: RemoteAddress) -> RemoteConnection:
            channel, tls = GrpcChannel(address), self._tls() if address.tls else None
            if tls is not None:
                tls.set_alpn_protocols(["h2"])
            try:
                async with lag_tolerant_timeout(CONNECT_TIMEOUT):
                    loop = asyncio.get_running_loop()
                    await loop.create_connection(lambda: channel, address.host, address.grpc_port, ssl=tls)
                    connection = RemoteConnection(
                        channel, self._api, on_service=on_service, on_config=on_config
                    )
                    try:
                        await connection.set_up(module)
                    except BaseException:
                        channel.close("it does not respond like a Nacos gRPC port")
                        raise
            except (OSError, Problem) as error:
                if isinstance(error, Problem) and error.code == "not_ready":
                    raise Problem("registry_unreachable", error.detail) from None
                cause = OSError(channel.reason) if isinstance(error, Problem) else error
                raise explain_connection_error(f"the gRPC port {channel.name}", cause, _GRPC_FLAGS) from None
            self._connections.add(connection)
            self._last_connected[module] = address
            return connection

        await self._api.get_token()
        if module in self._last_connected:
            self._api.demote_address(self._last_connected.pop(module))  # it failed or is shutting down
        return await self._api.try_addresses(attempt)

    async def list_namespaces(self) -> dict[str, str]:
        """Return the display name of each namespace, by ID."""
        for path in ("/v1/console/namespaces", "/v3/admin/core/namespace/list"):
            response = await self._api.get(path, {})
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                items = msgspec.json.decode(response.body, type=_Namespaces).data
                return {i.namespace or DEFAULT_NAMESPACE: i.namespace_show_name or "" for i in items}
        raise Problem("not_found", f"{response.url} did not return a list of namespaces")

    async def list_services(self, namespace: str) -> list[ServiceKey]:
        """List the services in all groups. Falling back to only the known groups adds to ``warnings``."""
        subject, query = f"services in {namespace}", {"namespaceId": namespace, "withInstances": "false"}
        endpoints = [
            _Endpoint("/v1/ns/catalog/services", query),
            _Endpoint("/v3/admin/ns/service/list", query),
        ]
        try:
            names = await self._list_items(endpoints, subject)
        except Problem as problem:
            # By default, Nacos 3 requires a login for its admin API, but not for gRPC.
            if problem.code != "forbidden" or problem.subject != endpoints[1].path:
                raise
            services = await self._list_known_groups(namespace)
            if subject not in self.warnings:
                self.warnings[subject] = (
                    f"only services in {', '.join(sorted(self._groups))} are imported from the namespace "
                    f"{namespace}, because listing all groups was denied: {problem.detail}, or name each "
                    "group in --services, as GROUP@@*"
                )
                log.warning("remote_listing_limited", reason=self.warnings[subject])
            return services
        self.warnings.pop(subject, None)
        # Remember the groups, so that a later denial does not make their services disappear.
        self._groups.update(group for group, _ in names)
        return [ServiceKey(namespace, group, name) for group, name in names]

    async def list_configs(self, namespace: str, *, group: str = "") -> dict[ConfigKey, Hashable]:
        """List configurations, each with a value that changes when its listed attributes do."""
        # A "blur" search would include other namespaces, because it treats an underscore as a wildcard.
        tenant, search = to_tenant(namespace), {"search": "accurate", "dataId": ""}
        endpoints = [
            _Endpoint("/v1/cs/configs", {**search, "tenant": tenant, "group": group}),
            _Endpoint("/v3/admin/cs/config/list", {**search, "namespaceId": namespace, "groupName": group}),
        ]
        if not group:
            # Unlike the v1 search, which is all that r-nacos offers, this list does not include the content.
            endpoints.insert(0, _Endpoint("/v1/cs/history/configs", {"tenant": tenant}))
        items = await self._list_items(endpoints, f"configurations in {namespace}")
        return {
            ConfigKey(namespace, *names): hash(item)
            for names, item in items.items()
            if group in {"", names[0]}
        }

    async def read_config_details(self, key: ConfigKey) -> dict[str, str]:
        """Return a configuration's attributes, or an empty result if the server does not provide them."""
        namespace, group, data_id = key
        for path, query in (
            ("/v1/cs/configs", {"show": "all", "tenant": to_tenant(namespace), "group": group}),
            ("/v3/admin/cs/config", {"namespaceId": namespace, "groupName": group}),
        ):
            body = (await self._api.get(path, {**query, "dataId": data_id})).body
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                item = msgspec.json.decode(body, type=_Details)
                if (item := item.data or item).data_id == data_id:
                    details = msgspec.to_builtins(item) | {"config_tags": item.config_tags}
                    return {name: str(value or "") for name, value in details.items()}
        return {}

    async def _list_known_groups(self, namespace: str) -> list[ServiceKey]:
        async with self._listing_lock:
            connection = self._listing_connection
            if connection is None or connection.channel.closed.is_set():
                connection = self._listing_connection = await self.connect("naming")
        return [
            key for group in sorted(self._groups) for key in await connection.list_group(namespace, group)
        ]

    async def _list_items(self, endpoints: list[_Endpoint], subject: str) -> _Items:
        """Return the complete list from the first endpoint that the server supports."""
        for endpoint in sorted(endpoints, key=lambda endpoint: endpoint.path in self._missing_paths):
            items = await self._read_pages(endpoint, subject)
            if items is not None:
                self._missing_paths.discard(endpoint.path)
                return items
            self._missing_paths.add(endpoint.path)
        paths = " or ".join(endpoint.path for endpoint in endpoints)
        detail = f"cannot list the {subject}: the server returned no list for {paths}"
        raise Problem("registry_unreachable", f"{detail}; check the port and path in --remote")

    async def _read_pages(self, endpoint: _Endpoint, subject: str) -> _Items | None:
        previous = None
        for _ in range(MAX_LIST_ATTEMPTS):
            names: _Items = {}
            for number in itertools.count(1):
                response = await self._api.get(
                    endpoint.path, {**endpoint.query, "pageNo": number, "pageSize": PAGE_SIZE}
                )
                page = None if response.status in UNSUPPORTED_STATUSES else _parse_page(response.body)
                if page is None:
                    return None
                (total, items), size = page, len(names)
                names.update(items)
                if len(names) >= total or len(names) == size:
                    break
            # A change between two pages can hide an item without changing the total, so a list of several
            # pages is accepted only after it has been read twice.
            if len(names) >= total and (number == 1 or names.keys() == previous):
                return names
            previous = set(names)
        detail = f"cannot list the {subject}: {response.url} keeps returning incomplete or inconsistent pages"
        raise Problem("registry_unreachable", detail)


def _parse_page(body: bytes) -> tuple[int, _Items] | None:
    """Return the total count and the names on a page, or ``None`` if the body is not a list at all."""
    try:
        page: _Page | list[_Item] = msgspec.json.decode(body, type=_Page | list[_Item])
    except (msgspec.DecodeError, UnicodeError):
        return None
    if isinstance(page, list):
        page = _Page(count=len(page), page_items=page)
    page = page.data or page
    total = page.total_count if page.count is None else page.count
    items = page.service_list or page.page_items or ()
    names = {(i.group_name or i.group or DEFAULT_GROUP, i.data_id or i.name or ""): i for i in items}
    return None if total is None else (total, names)

"""The remote side as a whole: opens connections to it, and lists its services and configurations.

The bridge polls these listings over HTTP to discover new services and configurations. An incomplete listing
would look like a deletion, so each listing is checked against the server's total, and fails instead of
returning a partial result.
"""

import asyncio
import contextlib
import functools
import weakref
from collections.abc import Callable, Hashable
from typing import Final, Literal, NamedTuple, Self

import msgspec
import structlog

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook.net.tls_context import make_verifying_context
from rollbook.patterns import WILDCARD
from rollbook_common.nacos_client.http_and_login import (
    CONNECT_TIMEOUT,
    UNSUPPORTED_STATUSES,
    RemoteHttpApi,
    explain_connection_error,
    to_tenant,
)
from rollbook_common.nacos_client.json_endpoints import Response, read, read_pages
from rollbook_common.nacos_client.remote_settings import RemoteAddress, RemoteSettings
from rollbook_common.net.lag_tolerant_timeout import lag_tolerant_timeout
from rollbook_common.net.tls import make_tls_context_factory
lazy from rollbook_common.nacos_client.grpc_channel import GrpcChannel
lazy from rollbook_common.nacos_client.grpc_requests import RemoteConnection, RemoteService

log = structlog.get_logger("rollbook.bridge")

_GRPC_FLAGS: Final = "--remote and --remote-grpc-port"


class _Endpoint(NamedTuple):
    path: str
    query: dict[str, str]


class _Item(msgspec.Struct, rename="camel", gc=False, frozen=True):
    name: str | None = None
    tenant: str | None = None
    namespace_id: str | None = None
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
    encrypted_data_key: str | None = None
    create_user: str | None = None
    """The author of the latest change, despite its name."""
    data: _Details | None = None


type _Items = dict[tuple[str, str, str], _Item]
"""Services or configurations, by the stored tenant (if the list includes it), group and name."""


class _Page(msgspec.Struct, rename="camel"):
    """A page in any of the formats that the endpoints use."""

    count: int | None = None
    total_count: int | None = None
    service_list: list[_Item] | None = None
    page_items: list[_Item] | None = None
    data: _Page | list[_Item] | None = None


class RemoteNamespace(Response, frozen=True):
    namespace: str = ""
    title: str = msgspec.field(name="namespaceShowName", default="")
    description: str = msgspec.field(name="namespaceDesc", default="")


class FoundConfigs(NamedTuple):
    """The result of searching all namespaces. Nacos 2 and 3 store the default namespace under different IDs.

    Attributes:
        literal: Configurations that Nacos 2 stores under the tenant ``public``. Only clients that send that
            ID can read them.
        unreadable: Configurations that Nacos 3 stores under the empty ID for compatibility with Nacos 2. They
            outlive their originals if ``nacos.config.namespace.compatible.mode`` has been turned off.
    """

    regular: set[ConfigKey]
    literal: set[ConfigKey]
    unreadable: set[ConfigKey]


class _NotAListError(Exception):
    """The server does not support an endpoint."""


class RemoteServer:
    """The remote side. Leaving the ``async with`` block closes all connections to it.

    Attributes:
        warnings: Explanations of why the bridge currently works with reduced functionality, by subject.
    """

    def __init__(self, settings: RemoteSettings) -> None:
        self.warnings: dict[str, str] = {}
        self.api = RemoteHttpApi(settings)
        # gRPC needs its own TLS context, because it negotiates a different protocol.
        tls = make_tls_context_factory(str(settings.remote_ca_file or ""), "--remote-ca-file")
        self._tls = tls or functools.cache(make_verifying_context)
        self._connections: weakref.WeakSet[RemoteConnection] = weakref.WeakSet()
        self._last_connected: dict[str, RemoteAddress] = {}
        self._shared_connections: dict[str, RemoteConnection] = {}
        self._shared_lock = asyncio.Lock()
        self._missing_paths: set[str] = set()
        self._groups = {DEFAULT_GROUP, *(g for g, _ in settings.service_patterns if WILDCARD not in g)}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in list(self._connections):
            await connection.aclose()
            connection.channel.abort()
        await self.api.close()

    async def connect(
        self,
        module: Literal["naming", "config"],
        *,
        on_service: Callable[[RemoteService], object] | None = None,
        on_config: Callable[[ConfigKey], object] | None = None,
    ) -> RemoteConnection:
        """Log in and open a gRPC connection, trying each address once."""

        async def attempt(address: RemoteAddress) -> RemoteConnection:
            channel, tls = GrpcChannel(address), self._tls() if address.tls else None
            if tls is not None:
                tls.set_alpn_protocols(["h2"])
            try:
                async with lag_tolerant_timeout(CONNECT_TIMEOUT):
                    loop = asyncio.get_running_loop()
                    await loop.create_connection(lambda: channel, address.host, address.grpc_port, ssl=tls)
                    connection = RemoteConnection(
                        channel, self.api, on_service=on_service, on_config=on_config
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

        await self.api.get_token()
        if module in self._last_connected:
            self.api.demote_address(self._last_connected.pop(module))  # it failed or is shutting down
        return await self.api.try_addresses(attempt)

    async def list_namespaces(self) -> dict[str, RemoteNamespace]:
        """Return the namespaces that have been created, by ID."""
        paths = "/v1/console/namespaces", "/v3/admin/core/namespace/list"
        found = await read(self.api, list[RemoteNamespace], {path: {} for path in paths})
        return {each.namespace or DEFAULT_NAMESPACE: each for each in found}

    async def search_all_configs(self) -> FoundConfigs:
        """List the configurations in all namespaces, including those that nobody has created."""
        search = {"search": "blur", "dataId": ""}
        endpoints = [
            _Endpoint("/v3/admin/cs/config/list", {**search, "namespaceId": WILDCARD, "groupName": ""}),
            _Endpoint("/v1/cs/configs", {**search, "tenant": WILDCARD, "group": ""}),
        ]
        found = FoundConfigs(set(), set(), set())
        for (tenant, *names), item in (await self._list_items(endpoints, "configurations")).items():
            key = ConfigKey(tenant or DEFAULT_NAMESPACE, *names)
            is_from_nacos_3 = item.group_name is not None
            if item.tenant == DEFAULT_NAMESPACE:
                found.literal.add(key)
            elif is_from_nacos_3 and not tenant:
                found.unreadable.add(key)
            else:
                found.regular.add(key)
        return found

    async def list_services(self, namespace: str, *, allow_partial: bool = True) -> list[ServiceKey]:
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
            if problem.code != "forbidden" or problem.subject != endpoints[1].path or not allow_partial:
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
        self._groups.update(group for _, group, _ in names)
        return [ServiceKey(namespace, group, name) for _, group, name in names]

    async def list_configs(self, namespace: str, *, group: str = "") -> dict[ConfigKey, Hashable]:
        """List configurations, each with a value that changes when its listed attributes do."""
        # A "blur" search would include other namespaces, because it treats an underscore as a wildcard.
        tenant, search = to_tenant(namespace), {"search": "accurate", "dataId": ""}
        endpoints = [
            _Endpoint("/v1/cs/configs", {**search, "tenant": tenant, "group": group}),
            _Endpoint("/v3/admin/cs/config/list", {**search, "namespaceId": namespace, "groupName": group}),
        ]
        # The history endpoint takes "null" and any spelling of "public" for the default namespace.
        if not group and tenant.lower() not in {"null", DEFAULT_NAMESPACE}:
            # Unlike the v1 search, which is all that r-nacos offers, this list does not include the content.
            endpoints.insert(0, _Endpoint("/v1/cs/history/configs", {"tenant": tenant}))
            # The v3 search has no modification time, so it would hide an edit of the description or tags.
            endpoints.insert(2, _Endpoint("/v3/admin/cs/history/configs", {"namespaceId": namespace}))
        items = await self._list_items(endpoints, f"configurations in {namespace}")
        return {
            ConfigKey(namespace, *names): hash(item)
            for (_, *names), item in items.items()
            if group in {"", names[0]}
        }

    async def read_config_details(self, key: ConfigKey) -> dict[str, str]:
        """Return a configuration's attributes, or an empty result if the server does not provide them."""
        namespace, group, data_id = key
        for path, query in (
            ("/v1/cs/configs", {"show": "all", "tenant": to_tenant(namespace), "group": group}),
            ("/v3/admin/cs/config", {"namespaceId": namespace, "groupName": group}),
        ):
            body = (await self.api.get(path, {**query, "dataId": data_id})).body
            with contextlib.suppress(msgspec.DecodeError, UnicodeError):
                item = msgspec.json.decode(body, type=_Details)
                if (item := item.data or item).data_id == data_id:
                    details = msgspec.to_builtins(item) | {"config_tags": item.config_tags}
                    return {name: str(value or "") for name, value in details.items()}
        return {}

    async def get_shared_connection(self, module: Literal["naming", "config"]) -> RemoteConnection:
        """Return a connection for requests that neither register nor subscribe."""
        async with self._shared_lock:
            connection = self._shared_connections.get(module)
            if connection is None or connection.channel.closed.is_set():
                connection = self._shared_connections[module] = await self.connect(module)
        return connection

    async def _list_known_groups(self, namespace: str) -> list[ServiceKey]:
        connection = await self.get_shared_connection("naming")
        return [
            key for group in sorted(self._groups) for key in await connection.list_group(namespace, group)
        ]

    async def _list_items(self, endpoints: list[_Endpoint], subject: str) -> _Items:
        """Return the complete list from the first endpoint that the server supports."""
        for endpoint in sorted(endpoints, key=lambda endpoint: endpoint.path in self._missing_paths):
            with contextlib.suppress(_NotAListError):
                items = await read_pages(functools.partial(self._read_page, endpoint), f"the {subject}")
                self._missing_paths.discard(endpoint.path)
                return items
            self._missing_paths.add(endpoint.path)
        paths = " or ".join(endpoint.path for endpoint in endpoints)
        detail = f"cannot list the {subject}: the server returned no list for {paths}"
        raise Problem("registry_unreachable", f"{detail}; {self.api.address_advice}")

    async def _read_page(self, endpoint: _Endpoint, paging: dict[str, int]) -> tuple[int, _Items]:
        response = await self.api.get(endpoint.path, {**endpoint.query, **paging})
        if response.status in UNSUPPORTED_STATUSES or (page := _parse_page(response.body)) is None:
            raise _NotAListError
        return page


def _parse_page(body: bytes) -> tuple[int, _Items] | None:
    """Return the total count and the names on a page, or ``None`` if the body is not a list at all."""
    try:
        page: _Page | list[_Item] = msgspec.json.decode(body, type=_Page | list[_Item])
    except msgspec.DecodeError, UnicodeError:
        return None
    if isinstance(page, _Page) and page.data is not None:
        page = page.data
    if isinstance(page, list):
        page = _Page(count=len(page), page_items=page)
    total = page.total_count if page.count is None else page.count
    items = page.service_list or page.page_items or ()
    names = {
        (
            i.tenant or i.namespace_id or "",
            i.group_name or i.group or DEFAULT_GROUP,
            i.data_id or i.name or "",
        ): i
        for i in items
    }
    return None if total is None else (total, names)

"""Reads Nacos 2 or 3 over HTTP, without registering, subscribing or listening.

Connections, subscribers and listeners are known only to the node that a client is connected to. The endpoints
that aggregate them silently omit any node that is slow or unreachable, so each node is asked directly.
"""

from __future__ import annotations

import dataclasses
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, NoReturn, Self, TypeVar

import msgspec
from msgspec import field

from rollbook.errors import Problem
from rollbook.model.identifiers import DEFAULT_NAMESPACE, ServiceKey
from rollbook_common.nacos.messages import BRIDGE_USER_AGENT
from rollbook_common.nacos_client.http_and_login import to_tenant
from rollbook_common.nacos_client.listings import PAGE_SIZE, RemoteServer

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from rollbook.model.configs import ConfigKey
    from rollbook_common.nacos_client.remote_settings import RemoteAddress

T = TypeVar("T")

_WHOLE_PAGE: Final[dict[str, Any]] = {"pageNo": 1, "pageSize": PAGE_SIZE}

_NACOS_3_NAMES: Final = {
    "namespaceId": "namespace",
    "groupName": "group",
    "address": "addr",
    "healthyCheckPort": "defaultCheckPort",
    "useInstancePortForCheck": "useIPPort4Check",
    "listenersStatus": "lisentersGroupkeyStatus",
}
"""The Nacos 2 name of each field that Nacos 3 has renamed."""


@dataclasses.dataclass(frozen=True)
class NacosSettings:
    remote_addresses: Sequence[RemoteAddress]
    remote_credentials_file: Path | None
    remote_ca_file: Path | None
    service_patterns: Sequence[tuple[str, str]] = ()


class _Response(msgspec.Struct, rename="camel", kw_only=True):
    """Base class for Nacos responses.

    Essential fields have no default, so that an unknown format fails to decode instead of appearing empty.
    """


class NacosNamespace(_Response):
    namespace: str
    title: str = field(name="namespaceShowName", default="")
    description: str = field(name="namespaceDesc", default="")


class NacosInstance(_Response):
    ip: str
    port: int
    cluster_name: str
    ephemeral: bool
    instance_id: str = ""
    weight: float = 1.0
    enabled: bool = True
    healthy: bool = True
    metadata: dict[str, str] = {}


class HealthChecker(_Response):
    type: str = "TCP"
    path: str = ""
    headers: str = ""


class NacosCluster(_Response):
    health_checker: HealthChecker = field(default_factory=HealthChecker)
    check_port: int = field(name="defaultCheckPort", default=0)
    checks_instance_port: bool = field(name="useIPPort4Check", default=True)
    metadata: dict[str, str] = {}


class NacosService(_Response):
    protect_threshold: float
    clusters: dict[str, NacosCluster] = field(name="clusterMap")
    selector: dict[str, Any] = {}
    metadata: dict[str, str] = {}


class NacosConfig(_Response):
    md5: str
    content: str
    encrypted_data_key: str = ""


class Connection(_Response):
    client_ip: str = ""
    remote_ip: str = ""
    version: str = ""
    app_name: str = ""
    labels: dict[str, str] = {}

    @property
    def is_bridge(self) -> bool:
        return self.version.startswith(BRIDGE_USER_AGENT)


class Usage(NamedTuple):
    """A subscription or a registration of one client."""

    service: ServiceKey
    ip: str
    port: int = 0


class _Node(_Response):
    ip: str
    port: int


class _Connected(_Response):
    meta_info: Connection


class _Peer(_Response):
    ip: str = ""
    port: int = 0
    addr: str = ""
    agent: str = ""


class _ClientService(_Response):
    namespace: str
    group: str
    service_name: str

    @property
    def key(self) -> ServiceKey:
        return ServiceKey(self.namespace or DEFAULT_NAMESPACE, self.group, self.service_name)


class _Subscription(_ClientService):
    subscriber_info: _Peer


class _Registration(_ClientService):
    publisher_info: _Peer | None = None
    registered_instance: _Peer = field(default_factory=_Peer)


class _Listeners(_Response):
    by_ip: dict[str, Any] = field(name="lisentersGroupkeyStatus")


class _User(_Response):
    username: str


class _Page(_Response, Generic[T]):
    page_items: list[T]
    total_count: int


class _InstancePage(_Response):
    items: list[NacosInstance] = field(name="list")
    count: int


class _ServiceV1(_Response):
    service: dict[str, Any]
    clusters: list[dict[str, Any]]


class NacosReader(RemoteServer):
    """Adds the administrative endpoints to the bridge's listings. Every failure is a ``Problem``."""

    def __init__(self, settings: NacosSettings) -> None:
        super().__init__(settings)
        self.url = settings.remote_addresses[0].url
        self._working_paths: set[str] = set()

    @classmethod
    def for_each_address(cls, settings: NacosSettings) -> list[Self]:
        return [cls(dataclasses.replace(settings, remote_addresses=[a])) for a in settings.remote_addresses]

    async def connect(self, *_: object, **__: object) -> NoReturn:
        """Prevent :meth:`list_services` from falling back to gRPC, which would list only some groups."""
        raise self._api.make_denial("Nacos denied listing the services of all groups")

    # --- data that all nodes share -----------------------------------------------------------------------

    async def read_namespaces(self) -> dict[str, NacosNamespace]:
        found = await self._read(list[NacosNamespace], "/core/namespace/list", "/v1/console/namespaces")
        return {each.namespace or DEFAULT_NAMESPACE: each for each in found}

    async def read_nodes(self) -> set[str]:
        found = await self._read(list[_Node], "/core/cluster/node/list", "/v1/core/cluster/nodes")
        return {f"{node.ip}:{node.port}" for node in found}

    async def read_users(self) -> list[str]:
        query = {"search": "accurate", **_WHOLE_PAGE}
        page = await self._read(_Page[_User], "/v3/auth/user/list", "/v1/auth/users", query)
        _check_complete(len(page.page_items), page.total_count)
        return [user.username for user in page.page_items]

    async def read_service(self, key: ServiceKey) -> NacosService:
        found = await self._read(dict[str, Any], "/ns/service", "/v1/ns/catalog/service", *_name_service(key))
        if "service" in found:
            old = _convert(found, _ServiceV1)
            found = old.service | {"clusterMap": {cluster.get("name"): cluster for cluster in old.clusters}}
        return _convert(found, NacosService)

    async def read_instances(self, key: ServiceKey, cluster: str) -> list[NacosInstance]:
        """Return the instances of one cluster, including the disabled instances that subscribers miss."""
        queries = [query | {"clusterName": cluster} | _WHOLE_PAGE for query in _name_service(key)]
        found = await self._read(object, "/ns/instance/list", "/v1/ns/catalog/instances", *queries)
        if isinstance(found, list):
            return _convert(found, list[NacosInstance])
        page = _convert(found, _InstancePage)
        _check_complete(len(page.items), page.count)
        return page.items

    async def read_config(self, key: ConfigKey) -> NacosConfig:
        new, old = _name_config(key)
        return await self._read(NacosConfig, "/cs/config", "/v1/cs/configs", new, old | {"show": "all"})

    # --- data of the node that responds ------------------------------------------------------------------

    async def read_own_address(self) -> str:
        node = await self._read(_Node, "/core/cluster/node/self", "/v1/core/cluster/self")
        return f"{node.ip}:{node.port}"

    async def read_connections(self) -> dict[str, Connection]:
        """Return the gRPC connections by client ID, without those of the other nodes."""
        found = await self._read(dict[str, _Connected], "/core/loader/current", "/v2/core/loader/current")
        return {id_: c.meta_info for id_, c in found.items() if c.meta_info.labels.get("source") != "cluster"}

    async def read_client_ids(self) -> list[str]:
        """Return the IDs of the naming clients, including those whose instances other nodes replicate."""
        return await self._read(list[str], "/ns/client/list", "/v2/ns/client/list")

    async def read_subscriptions(self, client: str) -> list[Usage]:
        paths = "/ns/client/subscribe/list", "/v2/ns/client/subscribe/list"
        found = await self._read(list[_Subscription], *paths, {"clientId": client})
        return [
            Usage(each.key, each.subscriber_info.addr)
            for each in found
            if not each.subscriber_info.agent.startswith(BRIDGE_USER_AGENT)
        ]

    async def read_registrations(self, client: str) -> list[Usage]:
        paths = "/ns/client/publish/list", "/v2/ns/client/publish/list"
        found = await self._read(list[_Registration], *paths, {"clientId": client})
        peers = [(each.key, each.publisher_info or each.registered_instance) for each in found]
        return [Usage(key, peer.ip, peer.port) for key, peer in peers]

    async def read_listeners(self, key: ConfigKey) -> list[str]:
        """Return the IP addresses that the listening clients declare."""
        new, old = _name_config(key)
        paths = "/cs/config/listener", "/v1/cs/communication/configWatchers"
        return [*(await self._read(_Listeners, *paths, new | {"aggregation": "false"}, old)).by_ip]

    async def _read(
        self,
        type_: type[T],
        path: str,
        old_path: str,
        query: Mapping[str, str | int] | None = None,
        old_query: Mapping[str, str | int] | None = None,
    ) -> T:
        """Read a Nacos 3 endpoint, by default under ``/v3/admin``, or else its equivalent in Nacos 2."""
        path = path if path.startswith("/v3/") else f"/v3/admin{path}"
        queries = {path: query or {}, old_path: old_query or query or {}}
        for each in [*self._working_paths & queries.keys()] or queries:
            response = await self._api.get(each, queries[each])
            if response.status == HTTPStatus.OK:
                self._working_paths.add(each)
                return _convert(_decode(response.url, response.body), type_)
        raise Problem("not_found", f"{response.url} responded with status {response.status}")


def _name_service(key: ServiceKey) -> tuple[dict[str, Any], dict[str, Any]]:
    new = {"namespaceId": key.namespace, "groupName": key.group, "serviceName": key.name}
    return new, new | {"serviceName": f"{key.group}@@{key.name}"}


def _name_config(key: ConfigKey) -> tuple[dict[str, str], dict[str, str]]:
    return (
        {"namespaceId": key.namespace, "groupName": key.group, "dataId": key.data_id},
        {"tenant": to_tenant(key.namespace), "group": key.group, "dataId": key.data_id},
    )


def _decode(url: str, body: bytes) -> object:
    try:
        value = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeError):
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
            elif name not in {"metadata", "lisentersGroupkeyStatus"}:
                found[name] = _normalize(item)
        return found
    return value


def _convert(value: object, type_: type[T]) -> T:
    try:
        return msgspec.convert(value, type_, strict=False)
    except msgspec.ValidationError as error:
        raise Problem("internal", f"Nacos sent an unexpected response: {error}") from None


def _check_complete(received: int, total: int) -> None:
    if received < total:
        raise Problem("internal", f"Nacos returned only {received} of {total} items")

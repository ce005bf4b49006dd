"""Reads the nodes of a Nacos cluster and their clients, without registering, subscribing or listening.

Connections, subscribers and listeners are known only to the node that a client is connected to. The endpoints
that aggregate them silently omit any node that is slow or unreachable, so each node is asked directly.
"""

from typing import Any, NamedTuple

from msgspec import field

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import DEFAULT_NAMESPACE, ServiceKey
from rollbook_common.nacos.messages import BRIDGE_USER_AGENT
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.json_endpoints import Response, name_config, read


class Connection(Response, frozen=True):
    client_ip: str = ""
    remote_ip: str = ""
    version: str = ""
    app_name: str = ""
    labels: dict[str, str] = field(default_factory=dict)

    @property
    def is_bridge(self) -> bool:
        return self.version.startswith(BRIDGE_USER_AGENT)


class Usage(NamedTuple):
    """A subscription or a registration of one client."""

    service: ServiceKey
    ip: str
    port: int = 0


class _NodeDetails(Response, frozen=True):
    version: str = ""


class _Node(Response, frozen=True):
    ip: str
    port: int
    extend_info: _NodeDetails = field(default_factory=_NodeDetails)


class _Connected(Response, frozen=True):
    meta_info: Connection


class _Peer(Response, frozen=True):
    ip: str = ""
    port: int = 0
    addr: str = ""
    agent: str = ""


class _ClientService(Response, frozen=True):
    namespace: str
    group: str
    service_name: str

    @property
    def key(self) -> ServiceKey:
        return ServiceKey(self.namespace or DEFAULT_NAMESPACE, self.group, self.service_name)


class _Subscription(_ClientService, frozen=True):
    subscriber_info: _Peer


class _Registration(_ClientService, frozen=True):
    publisher_info: _Peer | None = None
    registered_instance: _Peer = field(default_factory=_Peer)


class _Listeners(Response, frozen=True):
    by_ip: dict[str, Any] = field(name="lisentersGroupkeyStatus")


class NacosNode:
    """One node. ``api`` must have only that node's address, ``url``."""

    def __init__(self, api: RemoteHttpApi, url: str) -> None:
        self._api, self.url = api, url

    async def read_nodes(self) -> set[str]:
        found = await self._read(list[_Node], "/core/cluster/node/list", "/v1/core/cluster/nodes")
        return {f"{node.ip}:{node.port}" for node in found}

    async def read_own_address_and_version(self) -> tuple[str, str]:
        node = await self._read(_Node, "/core/cluster/node/self", "/v1/core/cluster/self")
        return f"{node.ip}:{node.port}", node.extend_info.version

    async def read_connections(self) -> dict[str, Connection]:
        """Return the gRPC connections by client ID, without those of the other nodes."""
        found = await self._read(dict[str, _Connected], "/core/loader/current", "/v2/core/loader/current")
        return {id_: c.meta_info for id_, c in found.items() if c.meta_info.labels.get("source") != "cluster"}

    async def read_client_ids(self) -> list[str]:
        """Return the IDs of the naming clients, including those whose instances other nodes replicate."""
        return await self._read(list[str], "/ns/client/list", "/v2/ns/client/list")

    async def read_subscriptions(self, client: str) -> list[Usage]:
        paths = "/ns/client/subscribe/list", "/v2/ns/client/subscribe/list"
        found = await self._read(list[_Subscription], *paths, clientId=client)
        return [
            Usage(each.key, each.subscriber_info.addr)
            for each in found
            if not each.subscriber_info.agent.startswith(BRIDGE_USER_AGENT)
        ]

    async def read_registrations(self, client: str) -> list[Usage]:
        paths = "/ns/client/publish/list", "/v2/ns/client/publish/list"
        found = await self._read(list[_Registration], *paths, clientId=client)
        peers = [(each.key, each.publisher_info or each.registered_instance) for each in found]
        return [Usage(key, peer.ip, peer.port) for key, peer in peers]

    async def read_listeners(self, key: ConfigKey) -> list[str]:
        """Return the IP addresses that the listening clients declare."""
        new, old = name_config(key)
        endpoints = {
            "/v3/admin/cs/config/listener": new | {"aggregation": "false"},
            "/v1/cs/communication/configWatchers": old,
        }
        return [*(await read(self._api, _Listeners, endpoints)).by_ip]

    async def _read[T](self, type_: type[T], path: str, old_path: str, **query: str) -> T:
        return await read(self._api, type_, {f"/v3/admin{path}": query, old_path: query})

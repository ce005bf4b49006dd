"""Finds the clients that still use Nacos, by asking every node of its cluster."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_cli.manifests.registry_requests import map_in_parallel
from rollbook_cli.migration.report import UNCHECKED, Report
from rollbook_common.nacos_client.node_state import Connection, NacosNode

_UNKNOWN: Final = "unknown"
"""Placeholder for a client that does not report its address."""


class NacosClients:
    """The subscriptions and registrations of all Nacos clients except the bridge.

    Attributes:
        subscribers: The addresses of each service's subscribers.
        registered: The addresses that clients have registered in each service. Unlike an instance's metadata,
            this cannot be changed by an edit in the Nacos console.
    """

    def __init__(self, report: Report) -> None:
        self.subscribers: defaultdict[ServiceKey, set[str]] = defaultdict(set)
        self.registered: defaultdict[ServiceKey, set[tuple[str, int]]] = defaultdict(set)
        self.versions: set[str] = set()
        self._report = report
        self._nodes: dict[str, NacosNode] = {}
        self._bridge_ips: set[str] = set()

    async def read(self, nacos: NacosNode, addresses: Sequence[NacosNode]) -> None:
        await self._find_nodes(nacos, addresses)
        clients: dict[str, list[str]] = {}
        connections: dict[str, Connection] = {}
        for name, node in self._nodes.items():
            # Listing the connections last ensures that they include a bridge that has just reconnected.
            with self._report.checking("", "subscribers", name):
                clients[name] = await node.read_client_ids()
            with self._report.checking("", "clients", name):
                connections |= await node.read_connections()
        for each in connections.values():
            # Such a client may use a configuration that it does not listen to, or that does not exist yet.
            if not each.is_bridge:
                address, app = each.client_ip or each.remote_ip, each.app_name
                self._report.add(
                    "",
                    "clients",
                    app if app not in {"-", _UNKNOWN} else "",
                    "connected",
                    addresses=[address],
                    detail=each.version,
                )
        knows_bridge = not self._report.is_incomplete
        bridge = {id_ for id_, each in connections.items() if each.is_bridge}
        # Nacos identifies a listener only by the address that it declares, which clients can share.
        others = {
            c.client_ip
            for c in connections.values()
            if not c.is_bridge and c.labels.get("module") != "naming"
        }
        self._bridge_ips = {connections[id_].client_ip for id_ in bridge} - others

        async def read_client(item: tuple[str, str]) -> None:
            name, client = item
            with self._report.checking("", "subscribers", name):
                for usage in await self._nodes[name].read_subscriptions(client):
                    self.subscribers[usage.service].add(usage.ip or _UNKNOWN)
                if knows_bridge and client not in seen:
                    seen.add(client)
                    for usage in await self._nodes[name].read_registrations(client):
                        self.registered[usage.service].add((usage.ip, usage.port))

        seen: set[str] = set()
        await map_in_parallel(
            read_client, [(n, c) for n, ids in clients.items() for c in ids if c not in bridge]
        )

    async def read_listeners(self, key: ConfigKey) -> set[str]:
        """Return the addresses that listen to a configuration, on all nodes that respond."""
        found = set()
        for name, node in self._nodes.items():
            with self._report.checking(key.namespace, "listeners", name):
                found |= {*await node.read_listeners(key)}
        return {ip or _UNKNOWN for ip in found - self._bridge_ips}

    async def _find_nodes(self, nacos: NacosNode, addresses: Sequence[NacosNode]) -> None:
        for reader in addresses:
            with self._report.checking("", "nodes", reader.url):
                address, version = await reader.read_own_address_and_version()
                self.versions.add(version)
                first = self._nodes.setdefault(address, reader)
                if first is not reader:
                    detail = f"it reports the same address as {first.url}; list each node once in --remote"
                    self._report.add("", "nodes", reader.url, UNCHECKED, detail=detail)
        with self._report.checking("", "nodes"):
            members = await nacos.read_nodes()
            # Services and configurations are read from one node, which must represent all the others.
            for name in self._nodes.keys() - members:
                detail = "the nodes in --remote are not all in one cluster; check each cluster separately"
                self._report.add("", "nodes", name, UNCHECKED, detail=detail)
            # The addresses that Nacos reports are never contacted, because that would send them the login.
            for name in members - self._nodes.keys():
                detail = "cannot list the clients of this node; check that it is up and listed in --remote"
                self._report.add("", "nodes", name, UNCHECKED, detail=detail)
        self._nodes = self._nodes or {nacos.url: nacos}

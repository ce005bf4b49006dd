"""Handlers for the Nacos endpoints that list and describe clients.

As in Nacos, a gRPC client is identified by its connection, and an HTTP client by the address and port that it
registered or subscribed with.
"""

from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Final

from aiohttp import web

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId, ServiceKey, format_url_host
from rollbook_common.program.pacing import paced
from rollbook_registry.api.declarations.route_types import HttpReply
from rollbook_registry.api.nacos.context import NacosContext, NacosSubscription
from rollbook_registry.api.nacos.http.errors import not_found
from rollbook_registry.api.nacos.http.parameters import Parameters
from rollbook_registry.api.nacos.http.response_formats import TEXT, RequestContext
from rollbook_registry.naming.model.leases import HTTP_LEASE_PREFIX

EPHEMERAL_SUFFIX: Final = "#true"
PERSISTENT_SUFFIX: Final = "#false"


class ClientHandlers:
    def __init__(self, context: NacosContext, *, wall: Callable[[], float]) -> None:
        self._context = context
        self._registry = context.registry
        self._wall = wall

    async def list_client_ids(self, _: RequestContext | None = None) -> list[str]:
        found: dict[str, None] = {}
        async for lease_id in self._iter_http_leases():
            for ref in self._lease_refs(lease_id):
                found[_endpoint_id(ref, EPHEMERAL_SUFFIX)] = None
        async for ref in paced(list(self._registry.catalog.durable_records.persistent_instances)):
            found[_endpoint_id(ref, PERSISTENT_SUFFIX)] = None
        found.update(dict.fromkeys(s.client_id for s in self._context.iter_subscriptions()))
        found.update(dict.fromkeys(c.id for c in self._context.iter_clients()))
        return list(found)

    async def reload_connections(self, request: RequestContext) -> HttpReply:
        """Keep ``count`` gRPC clients on this replica, and ask the others to reconnect.

        ``redirectAddress`` is ignored, because clients would send their credentials to that address.
        """
        request.parameters.require_typed("count", "Integer")
        count = request.parameters.get_integer("count", 0)
        # As in Nacos, a negative count means that there is no limit.
        if count >= 0 and self._context.shed_connections is not None:
            await self._context.shed_connections(count)
        return HttpReply(200, b"success", content_type=TEXT)

    async def count_clients(self) -> dict[str, int]:
        ids = await self.list_client_ids()
        persistent = sum(id_.endswith(PERSISTENT_SUFFIX) for id_ in ids)
        connections = sum(1 for _ in self._context.iter_clients())
        return {
            "subscribeCount": sum(1 for _ in self._context.iter_subscriptions()),
            "clientCount": len(ids),
            "connectionBasedClientCount": connections,
            "ephemeralIpPortClientCount": len(ids) - persistent - connections,
            "persistentIpPortClientCount": persistent,
            "responsibleClientCount": len(ids),
        }

    async def describe_client(self, request: RequestContext) -> dict[str, Any]:
        id_ = request.parameters.require_typed("clientId")
        for client in self._context.iter_clients():
            if client.id == id_:
                return {
                    "clientId": client.id,
                    "ephemeral": True,
                    "lastUpdatedTime": int(client.last_active_at * 1000),
                    "clientType": "connection",
                    "connectType": "GRPC",
                    "appName": client.app,
                    "version": client.version,
                    "clientIp": client.ip,
                    "clientPort": str(client.port),
                }
        registered = await self._find_client_refs(id_)
        if not registered:
            self._check_client_exists(id_)
        endpoint, _, ephemeral = id_.rpartition("#")
        ip, _, port = endpoint.rpartition(":")
        now = self._registry.now()
        silent_for = now - max((heartbeat_at for _, heartbeat_at in registered), default=now)
        return {
            "clientId": id_,
            "ephemeral": ephemeral == "true",
            "lastUpdatedTime": int((self._wall() - silent_for) * 1000),
            "clientType": "ipPort",
            "clientIp": ip,
            "clientPort": port,
        }

    async def list_client_instances(self, request: RequestContext) -> list[dict[str, Any]]:
        id_ = request.parameters.require_typed("clientId")
        registered = await self._find_client_refs(id_)
        if not registered:
            self._check_client_exists(id_)
        return [
            {
                "namespace": ref.namespace,
                "group": ref.group,
                "serviceName": ref.service,
                "registeredInstance": {"ip": ref.ip, "port": ref.port, "cluster": ref.cluster},
            }
            for ref, _ in registered
        ]

    async def list_client_subscriptions(self, request: RequestContext) -> list[dict[str, Any]]:
        id_ = request.parameters.require_typed("clientId")
        found = [s for s in self._context.iter_subscriptions() if s.client_id == id_]
        if not found and not await self._find_client_refs(id_):
            self._check_client_exists(id_)
        return [
            {
                "namespace": s.service.namespace,
                "group": s.service.group,
                "serviceName": s.service.name,
                "subscriberInfo": {
                    "app": s.app or "unknown",
                    "agent": s.user_agent,
                    "addr": s.client_address,
                },
            }
            for s in found
        ]

    async def list_service_publishers(self, request: RequestContext) -> list[dict[str, Any]]:
        """List the clients that registered an endpoint. As in Nacos 2.5.1, both IP and port must match."""
        key, ip, port = _read_endpoint(request.parameters)
        kinds = {request.parameters.get_boolean("ephemeral", default=True)}
        return [
            {"ip": ref.ip, "port": ref.port, "cluster": ref.cluster, "clientId": id_}
            for ref, id_ in (await self._find_publishers(key, ip, port, kinds) if ip and port else ())
        ]

    async def _find_publishers(
        self, key: ServiceKey, ip: str, port: str, ephemeral: set[bool]
    ) -> list[tuple[EntryRef, str]]:
        """Return a service's instances with the IDs of their clients. An empty IP or port matches any."""
        found: list[tuple[EntryRef, str]] = []

        def select(refs: Iterable[EntryRef]) -> list[EntryRef]:
            return [
                r for r in refs if ip in {"", r.ip} and r.service_key == key and port in {"", str(r.port)}
            ]

        if True in ephemeral:
            async for lease_id in self._iter_http_leases():
                found += [(r, _endpoint_id(r, EPHEMERAL_SUFFIX)) for r in select(self._lease_refs(lease_id))]
            async for client in paced(list(self._context.iter_clients())):
                found += [(ref, client.id) for ref in select(self._lease_refs(client.lease_id))]
        if False in ephemeral:
            persistent = self._registry.catalog.durable_records.persistent_instances
            found += [(ref, _endpoint_id(ref, PERSISTENT_SUFFIX)) for ref in select(persistent)]
        return found

    def list_service_subscribers(self, request: RequestContext) -> list[dict[str, Any]]:
        return [
            {"clientId": s.client_id, "ip": s.ip, "port": s.port} for s in self._find_subscribers(request)
        ]

    def _find_subscribers(self, request: RequestContext) -> list[NacosSubscription]:
        key, ip, port = _read_endpoint(request.parameters)
        return [
            s
            for s in self._context.iter_subscriptions()
            if s.service == key and ip in {"", s.ip} and port in {"", str(s.port)}
        ]

    # --- the Nacos 3 formats ---------------------------------------------------------------------------

    async def describe_client_v3(self, request: RequestContext) -> dict[str, Any]:
        shown = await self.describe_client(request)
        return shown | {"clientPort": int(shown["clientPort"])}

    async def list_client_instances_v3(self, request: RequestContext) -> web.Response:
        return await request.codec.encode_large_result(
            _name_service(shown)
            | {"publisherInfo": {"ip": i["ip"], "port": i["port"], "clusterName": i["cluster"]}}
            for shown in await self.list_client_instances(request)
            for i in [shown["registeredInstance"]]
        )

    async def list_client_subscriptions_v3(self, request: RequestContext) -> web.Response:
        return await request.codec.encode_large_result(
            _name_service(shown)
            | {"subscriberInfo": {"appName": s["app"], "agent": s["agent"], "address": s["addr"]}}
            for shown in await self.list_client_subscriptions(request)
            for s in [shown["subscriberInfo"]]
        )

    async def list_service_publishers_v3(self, request: RequestContext) -> web.Response:
        return await request.codec.encode_large_result(
            {"clientId": id_, "ip": ref.ip, "port": ref.port, "clusterName": ref.cluster}
            for ref, id_ in await self._find_publishers(*_read_endpoint(request.parameters), {True, False})
        )

    def list_service_subscribers_v3(self, request: RequestContext) -> list[dict[str, Any]]:
        return [
            {
                "clientId": s.client_id,
                "appName": s.app or "unknown",
                "agent": s.user_agent,
                "address": s.client_address,
            }
            for s in self._find_subscribers(request)
        ]

    # --- finding clients -------------------------------------------------------------------------------

    def _check_client_exists(self, id_: str) -> None:
        if not any(c.id == id_ for c in self._context.iter_clients()) and not any(
            s.client_id == id_ for s in self._context.iter_subscriptions()
        ):
            raise not_found(f"clientId [ {id_} ] not exist")

    async def _find_client_refs(self, id_: str) -> list[tuple[EntryRef, float]]:
        """Return a client's instances, each with the time of its last heartbeat."""
        now = self._registry.now()
        for client in self._context.iter_clients():
            if client.id == id_:
                return [(ref, now) for ref in self._lease_refs(client.lease_id)]
        if id_.endswith(PERSISTENT_SUFFIX):
            persistent = self._registry.catalog.durable_records.persistent_instances
            return [(ref, now) for ref in persistent if _endpoint_id(ref, PERSISTENT_SUFFIX) == id_]
        found: list[tuple[EntryRef, float]] = []
        prefix = f"{HTTP_LEASE_PREFIX}{id_.removesuffix(EPHEMERAL_SUFFIX)}/"
        async for lease_id in self._iter_http_leases():
            lease = self._registry.catalog.get_lease(lease_id) if lease_id.startswith(prefix) else None
            if lease is not None:
                found += [(r, lease.last_heartbeat_of(e)) for r, e in lease.entries.items() if not r.owner]
        return found

    async def _iter_http_leases(self) -> AsyncIterator[LeaseId]:
        """Yield the lease IDs of HTTP clients. A lease may have ended by the time its ID is yielded."""
        async for id_ in paced(list(self._registry.catalog.leases.own_lease_ids())):
            if id_.startswith(HTTP_LEASE_PREFIX):
                yield id_

    def _lease_refs(self, id_: LeaseId | None) -> list[EntryRef]:
        lease = self._registry.catalog.get_lease(id_) if id_ is not None else None
        return [ref for ref in lease.entries if not ref.owner] if lease is not None else []


def _read_endpoint(parameters: Parameters) -> tuple[ServiceKey, str, str]:
    parameters.require_typed("serviceName")
    port = parameters.get_text("port")
    # The Java maintainer client sends an omitted port as "null".
    return parameters.get_target_service(), parameters.get_text("ip"), "" if port == "null" else port


def _name_service(shown: dict[str, Any]) -> dict[str, Any]:
    return {
        "namespaceId": shown["namespace"],
        "groupName": shown["group"],
        "serviceName": shown["serviceName"],
    }


def _endpoint_id(ref: EntryRef, suffix: str) -> str:
    return f"{format_url_host(ref.ip)}:{ref.port}{suffix}"

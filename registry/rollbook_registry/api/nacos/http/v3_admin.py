"""The Nacos 3 management calls for services and instances.

Each call is derived from its v1 or v2 equivalent in the routing table, so that it has the same authorization.
Only reads need their own handlers, because Nacos 3 has changed their response formats.
"""

import functools
import inspect
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, cast

from aiohttp import web

from rollbook.model import Instance
from rollbook.model.identifiers import DEFAULT_CLUSTER, ServiceKey
from rollbook_common.program.pacing import run_paced, select_paced
from rollbook_common.program.pausable_computations import sort_in_steps
from rollbook_registry.api.nacos.client_kinds import find_client_kind
from rollbook_registry.api.nacos.context import NacosContext
from rollbook_registry.api.nacos.http.call_types import Handler, NacosCall
from rollbook_registry.api.nacos.http.configs.pagination import make_page, read_page
from rollbook_registry.api.nacos.http.errors import NacosError, not_found
from rollbook_registry.api.nacos.http.response_formats import JSON_UTF8, V1, RequestContext
from rollbook_registry.api.nacos.http.services import HEALTH_CHECK_TYPES, NO_SELECTOR, ServiceHandlers
from rollbook_registry.api.nacos.instance_normalization import normalize_ip
from rollbook_registry.api.nacos.service_info import HostInfo
from rollbook_registry.naming.model.services import Service

_UNCHANGED_CALLS: Final = (
    "POST /v2/ns/service",
    "PUT /v2/ns/service",
    "DELETE /v2/ns/service",
    "POST /v2/ns/instance",
    "PUT /v2/ns/instance",
    "DELETE /v2/ns/instance",
    "PUT /v2/ns/instance/metadata/batch",
    "DELETE /v2/ns/instance/metadata/batch",
    "PUT /v2/ns/health/instance",
)


def make_admin_calls(context: NacosContext, table: dict[str, NacosCall]) -> dict[str, NacosCall]:
    services = ServiceHandlersV3(context)
    patch = cast("Handler", table["PATCH /v2/ns/instance"].handler)
    list_clients = cast("Handler", table["GET /v2/ns/client/list"].handler)

    async def patch_instance(request: RequestContext) -> None:
        await patch(request)  # its response has no envelope

    def derive(line: str, handler: Handler) -> NacosCall:
        return replace(table[line], handler=handler)

    checkers = {name: {"type": name} for name in map(str.upper, HEALTH_CHECK_TYPES)}
    return {line.replace("/v2/", "/v3/admin/"): table[line] for line in _UNCHANGED_CALLS} | {
        "PUT /v3/admin/ns/cluster": table["PUT /v1/ns/cluster"],
        "PUT /v3/admin/ns/instance/partial": derive("PATCH /v2/ns/instance", patch_instance),
        "GET /v3/admin/ns/instance": derive("GET /v2/ns/instance", services.describe_instance_v3),
        "GET /v3/admin/ns/instance/list": derive("GET /v2/ns/catalog/instances", services.list_instances_v3),
        "GET /v3/admin/ns/service": derive("GET /v2/ns/service", services.describe_service_v3),
        "GET /v3/admin/ns/service/list": derive("GET /v1/ns/catalog/services", services.list_services_v3),
        "GET /v3/admin/ns/service/subscribers": derive(
            "GET /v1/ns/service/subscribers", services.list_subscribers_v3
        ),
        "GET /v3/admin/ns/service/selector/types": NacosCall(
            _unwrap_for_java(lambda _: [NO_SELECTOR["type"]])
        ),
        "GET /v3/admin/ns/health/checkers": NacosCall(_unwrap_for_java(lambda _: checkers)),
        "GET /v3/admin/ns/client/list": derive("GET /v2/ns/client/list", _unwrap_for_java(list_clients)),
    }


def _unwrap_for_java(handler: Handler) -> Handler:
    """Omit the envelope for the Java maintainer client, which cannot decode it in these responses.

    The client does not identify itself. It is recognized by the JDK's default user agent together with two
    headers that the Nacos HTTP library adds to every request, and that are unusual in a GET request.
    """

    async def handle(request: RequestContext) -> object:
        result, headers = handler(request), request.http_request.headers
        if inspect.isawaitable(result):
            result = await result
        is_maintainer = (
            find_client_kind(request.user_agent).may_be_maintainer
            and headers.get("Accept-Charset") == "UTF-8"
            and headers.get("Content-Type") == JSON_UTF8
        )
        return V1.encode_result(result) if is_maintainer else result

    return handle


def make_unsupported_error(method: str, path: str, *, has_configs: bool) -> NacosError:
    """Explain a management call that has no handler. A 404 would suggest that the address is wrong."""
    reason = "Rollbook has no equivalent of this Nacos operation"
    if path.startswith("/v3/admin/ai/"):
        reason = "Rollbook has no MCP or agent registry"
    elif path.startswith("/v3/admin/cs/") and not has_configs:
        reason = "configurations are disabled on this registry (--configs false, chart value configs.enabled)"
    return NacosError(f"{method} {path} is not supported: {reason}", status=501)


class ServiceHandlersV3(ServiceHandlers):
    def describe_service_v3(self, request: RequestContext) -> dict[str, Any]:
        request.parameters.require_typed("serviceName")
        key = request.parameters.get_target_service()
        return self._describe_service(key, dict.fromkeys(self._find_clusters(key)))

    async def list_services_v3(self, request: RequestContext) -> web.Response:
        parameters, page = request.parameters, read_page(request)
        group, name = parameters.get_text("groupNameParam"), parameters.get_text("serviceNameParam")
        keeps_empty = not parameters.get_boolean("ignoreEmptyService", default=False)
        found = await select_paced(
            await self._find_readable_services(request),
            lambda s: group in s.key.group and name in s.key.name and (keeps_empty or s.instances),
            sort_key=lambda s: s.key,
        )
        items = map(self._summarize_service, found[page.items])
        if parameters.get_boolean("withInstances", default=False):
            items = map(functools.partial(self._describe_with_hosts, request), found[page.items])
        return await request.codec.encode_large_result(make_page(len(found), page, items))

    def _describe_with_hosts(self, request: RequestContext, service: Service) -> dict[str, Any]:
        clusters: dict[str, list[Instance]] = {}
        for instance in service.instances.values():
            clusters.setdefault(instance.cluster or DEFAULT_CLUSTER, []).append(instance)
        hosts = {
            name: self._build_hosts(request, service.key, instances) for name, instances in clusters.items()
        }
        return self._describe_service(service.key, hosts)

    def _describe_service(self, key: ServiceKey, hosts: Mapping[str, object]) -> dict[str, Any]:
        settings = self._service_settings(key)
        return {
            "namespaceId": key.namespace,
            "groupName": key.group,
            "serviceName": key.name,
            "clusterMap": {
                name: {
                    "clusterName": name,
                    **self._describe_cluster(settings, name),
                    "healthyCheckPort": port or 80,
                    "useInstancePortForCheck": port is None,
                    "hosts": hosts[name],
                }
                for name in hosts
                for port in [self._find_check(settings, name).port]
            },
            "metadata": settings.metadata,
            "protectThreshold": settings.protect_threshold or 0.0,
            "selector": NO_SELECTOR,
            "ephemeral": self._context.service_persistence.is_ephemeral_service(key) is not False,
        }

    async def list_instances_v3(self, request: RequestContext) -> web.Response:
        """List the instances of one cluster or of all clusters, including disabled instances."""
        key, found = self._find_cluster_instances(request)
        if request.parameters.get_boolean("healthyOnly", default=False):
            found = [instance for instance in found if instance.healthy]
        return await request.codec.encode_large_result(self._build_hosts(request, key, found))

    def describe_instance_v3(self, request: RequestContext) -> HostInfo:
        request.codec.require_endpoint(request.parameters)
        ip, port = normalize_ip(request.parameters.get_text("ip")), request.parameters.get_port()
        key, found = self._find_cluster_instances(request)
        found = [i for i in found if i.port == port and i.ip == ip]
        found.sort(key=lambda i: (i.cluster or DEFAULT_CLUSTER) != DEFAULT_CLUSTER)
        for host in self._build_hosts(request, key, found):
            return host
        raise not_found("no matched ip found!")

    def _find_cluster_instances(self, request: RequestContext) -> tuple[ServiceKey, list[Instance]]:
        request.parameters.require_typed("serviceName")
        key = request.parameters.get_target_service()
        instances = self._find_in_catalog(key).instances.values()
        if not request.parameters.get_text("clusterName").strip():
            return key, list(instances)
        cluster = request.parameters.get_cluster_name() or DEFAULT_CLUSTER
        found = [i for i in instances if (i.cluster or DEFAULT_CLUSTER) == cluster]
        if not found:
            raise not_found(f"cluster {cluster} is not found!")
        return key, found

    async def list_subscribers_v3(self, request: RequestContext) -> web.Response:
        request.parameters.require_typed("serviceName")
        key, page = request.parameters.get_target_service(), read_page(request)
        by_client = {s.client_id: s for s in self._context.iter_subscriptions() if s.service == key}
        found = await run_paced(sort_in_steps(list(by_client.values())))
        service = {"namespaceId": key.namespace, "groupName": key.group, "serviceName": key.name}
        items = (
            service
            | {
                "ip": s.ip,
                "port": s.port,
                "agent": s.user_agent,
                "appName": s.app or "unknown",
                "address": s.client_address,
            }
            for s in found[page.items]
        )
        return await request.codec.encode_large_result(make_page(len(found), page, items))

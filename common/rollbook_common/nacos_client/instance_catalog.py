"""Reads a service's settings and all of its instances, including those that subscribers never receive."""

from typing import Any, Final

from msgspec import field

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos_client.http_and_login import RemoteHttpApi
from rollbook_common.nacos_client.json_endpoints import PAGE_SIZE, Response, convert, read
from rollbook_common.program.problems import suppress_problem

_WHOLE_PAGE: Final[dict[str, Any]] = {"pageNo": 1, "pageSize": PAGE_SIZE}


class NacosInstance(GrpcInstance, kw_only=True):
    ip: str
    port: int
    cluster_name: str
    ephemeral: bool
    instance_id: str = ""
    weight: float = 1.0
    enabled: bool = True
    healthy: bool = True


class HealthChecker(Response, frozen=True):
    type: str = "TCP"
    path: str = ""
    headers: str = ""


class NacosCluster(Response, frozen=True):
    health_checker: HealthChecker = field(default_factory=HealthChecker)
    check_port: int = field(name="defaultCheckPort", default=0)
    checks_instance_port: bool = field(name="useIPPort4Check", default=True)
    metadata: dict[str, str] = field(default_factory=dict)


class NacosService(Response, frozen=True):
    protect_threshold: float
    clusters: dict[str, NacosCluster] = field(name="clusterMap")
    selector: dict[str, Any] = field(default_factory=dict)
    metadata: dict[str, str] = field(default_factory=dict)


class _ServiceV1(Response, frozen=True):
    service: dict[str, Any]
    clusters: list[dict[str, Any]]


class _InstancePage(Response, frozen=True):
    count: int
    instances: list[NacosInstance] = field(default_factory=list)
    in_cluster: list[NacosInstance] = field(name="list", default_factory=list)


async def read_service(api: RemoteHttpApi, service: ServiceKey) -> NacosService:
    new, old = _name_service(service)
    found = await read(api, dict[str, Any], {"/v3/admin/ns/service": new, "/v1/ns/catalog/service": old})
    if "service" in found:
        parts = convert(found, _ServiceV1)
        found = parts.service | {"clusterMap": {cluster.get("name"): cluster for cluster in parts.clusters}}
    return convert(found, NacosService)


async def list_all_instances(api: RemoteHttpApi, service: ServiceKey) -> list[NacosInstance]:
    """List a service's instances. Only Nacos 2.3 to 2.5 can list all instance clusters in one request."""
    new, old = _name_service(service)
    with suppress_problem("not_found"):
        return _unpack(await read(api, _InstancePage, {"/v2/ns/catalog/instances": old | _WHOLE_PAGE}))
    instances = []
    for cluster in (await read_service(api, service)).clusters:
        query = {"clusterName": cluster} | _WHOLE_PAGE
        endpoints = {"/v3/admin/ns/instance/list": new | query, "/v1/ns/catalog/instances": old | query}
        found = await read(api, object, endpoints)
        is_list = isinstance(found, list)
        instances += (
            convert(found, list[NacosInstance]) if is_list else _unpack(convert(found, _InstancePage))
        )
    return instances


async def find_service_namespaces(api: RemoteHttpApi) -> set[str] | None:
    """Return the IDs that contain services, whether created or not, or ``None`` if Nacos cannot list them."""
    with suppress_problem("not_found"):
        found = await read(api, dict[str, Any], {"/v1/ns/service/names": {}})
        by_namespace = convert(found.get("services", found.get("META-INF/services")), dict[str, list[str]])
        return {namespace for namespace, names in by_namespace.items() if names}
    return None


def _unpack(page: _InstancePage) -> list[NacosInstance]:
    instances = page.instances or page.in_cluster
    if len(instances) < page.count:
        raise Problem("internal", f"Nacos returned only {len(instances)} of {page.count} instances")
    return instances


def _name_service(key: ServiceKey) -> tuple[dict[str, Any], dict[str, Any]]:
    new = {"namespaceId": key.namespace, "groupName": key.group, "serviceName": key.name}
    return new, new | {"serviceName": f"{key.group}@@{key.name}"}

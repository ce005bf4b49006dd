"""Lists all instances of a service, including the offline instances that subscribers never receive."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from rollbook.errors import Problem
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos_client.http_and_login import UNSUPPORTED_STATUSES

if TYPE_CHECKING:
    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.nacos_client.http_and_login import HttpResponse, RemoteHttpApi

T = TypeVar("T")

_PAGE: Final = {"pageNo": 1, "pageSize": 100_000}


class _Details(msgspec.Struct, rename="camel"):
    instances: list[GrpcInstance] = []
    cluster_map: dict[str, msgspec.Raw] = {}


class _DetailsResponse(msgspec.Struct):
    data: _Details


class _InstancesResponse(msgspec.Struct):
    data: list[GrpcInstance]


async def list_all_instances(api: RemoteHttpApi, service: ServiceKey) -> list[GrpcInstance]:
    """List a service's instances through the catalog API, which requires Nacos 2.3 or later."""
    query = {"namespaceId": service.namespace, "serviceName": f"{service.group}@@{service.name}"}
    response = await api.get("/v2/ns/catalog/instances", {**query, **_PAGE})
    if response.status not in UNSUPPORTED_STATUSES:
        return _decode(response, _DetailsResponse).data.instances
    query |= {"groupName": service.group, "serviceName": service.name}
    instances = []
    for cluster in _decode(await api.get("/v3/admin/ns/service", query), _DetailsResponse).data.cluster_map:
        response = await api.get("/v3/admin/ns/instance/list", query | {"clusterName": cluster})
        instances += _decode(response, _InstancesResponse).data
    return instances


def _decode(response: HttpResponse, type_: type[T]) -> T:
    try:
        return msgspec.json.decode(response.body, type=type_)
    except (msgspec.DecodeError, UnicodeError):
        raise Problem("not_found", f"{response.url} did not return a list of instances") from None

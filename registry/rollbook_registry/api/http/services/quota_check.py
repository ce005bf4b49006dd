"""The route that checks whether a batch of records would fit within the quotas.

A dry run validates one write at a time, so it cannot detect that several writes together exceed a quota.
"""

from typing import Annotated, Final

import msgspec
from aiohttp import web

from rollbook.model import Entry, check_entry
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    NO_PORT,
    ServiceKey,
    check_namespace,
    make_service_key,
)
from rollbook_common.program.pacing import paced, run_paced
from rollbook_registry.api.declarations import schemas
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    RequestBody,
    ResponseSpec,
    RouteAccess,
    route,
)
from rollbook_registry.api.http.services.instances import ClusterField, IpField, MetadataField, PortField
from rollbook_registry.auth.core import permissions
from rollbook_registry.discovery.record_writer import RecordWriter
from rollbook_registry.naming.model.record_kinds import MAX_QUOTA, Namespace, check_namespace_limits

type _NamespaceField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.NAMESPACE)]
type _GroupField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.GROUP)]
type _ServiceField = Annotated[str, msgspec.Meta(extra_json_schema=schemas.SERVICE)]
type _Quota = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": MAX_QUOTA})]


class PlannedService(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A service whose settings would be written."""

    service: _ServiceField
    namespace: _NamespaceField = DEFAULT_NAMESPACE
    group: _GroupField = DEFAULT_GROUP

    def make_key(self) -> ServiceKey:
        return make_service_key(self.service, namespace=self.namespace, group=self.group)


class PlannedInstance(PlannedService, kw_only=True, forbid_unknown_fields=True):
    """A persistent instance that would be registered."""

    ip: IpField
    port: PortField
    cluster: ClusterField = DEFAULT_CLUSTER
    metadata: MetadataField = {}

    def make_entry(self) -> Entry:
        key = self.make_key()
        return check_entry(
            Entry(
                service=key.name,
                namespace=key.namespace,
                group=key.group,
                ip=self.ip,
                port=self.port,
                cluster=self.cluster,
                metadata=self.metadata,
                ephemeral=False,
            ),
            least_port=NO_PORT,
        )


class PlannedQuota(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The quotas that would be set on a namespace."""

    namespace: _NamespaceField
    max_services: _Quota | None = None
    max_instances: _Quota | None = None

    def make_record(self) -> Namespace:
        record = Namespace(max_services=self.max_services, max_instances=self.max_instances)
        check_namespace_limits(record)
        return record


class PlannedRecords(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A batch of records to check against the quotas."""

    instances: list[PlannedInstance] = []
    services: list[PlannedService] = []
    namespaces: list[PlannedQuota] = []


_EXAMPLE: Final = {"instances": [{"service": "db", "ip": "10.0.0.7", "port": 5432}]}


class QuotaCheckApi:
    def __init__(self, record_writer: RecordWriter) -> None:
        self._record_writer = record_writer

    @route(
        "POST",
        "/quotas/check",
        ResponseSpec(204, "The records fit within the quotas."),
        body=RequestBody(type=PlannedRecords, description="The records to check.", example=_EXAMPLE),
        access=RouteAccess.AUTHENTICATED,
        extra_error_codes=("limit_reached",),
    )
    async def check_quotas(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """Check whether a batch of instances and services would fit within the quotas.

        This request does not write anything. Requires an administrator.
        """
        permissions.check_is_administrator(await request.authenticate(), "check quotas")
        planned = await request.read_json(PlannedRecords)
        check = self._record_writer.check_planned_records(
            [instance.make_entry() async for instance in paced(planned.instances)],
            [service.make_key() async for service in paced(planned.services)],
            {check_namespace(q.namespace): q.make_record() async for q in paced(planned.namespaces)},
        )
        await run_paced(check)
        return web.Response(status=204)

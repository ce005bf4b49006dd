"""Routes for listing namespaces and for setting their descriptions and quotas."""

from typing import Annotated, Any

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.cluster_claim import CLAIM_NAMESPACE, CLUSTER_HEADER
from rollbook_common.api.responses import Namespaces, NamespaceShown, PodAccess
from rollbook_common.program.pacing import run_paced
from rollbook_common.program.pausable_computations import sort_in_steps
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues, RequestBody
from rollbook_registry.api.http.records.record_api import RecordApi
from rollbook_registry.api.http.records.route_builders import Description, read_route, write_route
from rollbook_registry.api.serving.json_stream import make_list_response
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.readable_namespaces import find_readable_namespaces
from rollbook_registry.api.serving.service_access import prepare_filter
from rollbook_registry.auth.audit import can_see_authors, present_record
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT, ClientIdentity
from rollbook_registry.auth.core.permissions import check_can_manage_namespaces
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.discovery.record_writer import RecordWriter
from rollbook_registry.naming.model.record_kinds import MAX_QUOTA, Namespace, check_namespace_limits
from rollbook_registry.naming.model.service_filter import ServiceFilter, any_service
from rollbook_registry.naming.reports.namespaces import count_readable_usage
from rollbook_registry.storage.core.preconditions import Precondition, compute_etag
from rollbook_registry.storage.record_service import RecordService

type _Quota = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": MAX_QUOTA})]


class NamespaceBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The description and quotas of a namespace.

    Omitted fields are reset to their defaults, and `made_by` is ignored.
    """

    title: Description = ""
    description: Description = ""
    max_services: _Quota | None = None
    max_instances: _Quota | None = None
    made_by: str = ""


async def _identify_reader(request: ApiRequest) -> ClientIdentity:
    try:
        return await request.authenticate()
    except Problem:
        # Where reads require credentials, the middleware has already checked them. Elsewhere, an expired
        # token must not hide what anonymous clients can see.
        return ANONYMOUS_CLIENT


class NamespacesApi(RecordApi):
    def __init__(
        self, context: ApiContext, record_service: RecordService, writer: RecordWriter, configs: ConfigCenter
    ) -> None:
        super().__init__(context, record_service, writer)
        self._configs = configs
        self._settings = context.settings
        self._service_access = context.service_access

    @read_route(
        "/namespaces",
        "namespaces",
        Namespaces,
        "The readable namespaces that have a record or are not empty.",
    )
    async def list_namespaces(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """List the namespaces in which the caller is allowed to read services or configurations.

        A namespace that contains only configurations is listed if the caller can read at least one of them.
        """
        identity = await _identify_reader(request)
        self._record_service.check_records_known()
        can_read = await prepare_filter(
            self._service_access.make_filter(identity), self._registry.catalog.services
        )
        found = await find_readable_namespaces(
            self._registry.catalog, self._service_access, self._configs, identity
        )
        if CLUSTER_HEADER in request.headers:
            found.add(CLAIM_NAMESPACE)
        names = await run_paced(sort_in_steps(list(found)))
        return await make_list_response(
            "namespaces",
            (self._describe_namespace(n, can_read, with_author=can_see_authors(identity)) for n in names),
        )

    @read_route(
        "/namespaces/{namespace}/pod-access",
        "pod_access",
        PodAccess,
        "Which pods can use the namespace.",
        is_record=False,
    )
    async def describe_pod_access(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Report whether the namespace rules let pods use a namespace, which does not need to exist."""
        known, name = request.context.known_namespaces, values[parameters.NAMESPACE_IN_PATH]
        if not known.is_on_kubernetes:
            return make_json_response(PodAccess(pods="absent"))
        access = PodAccess(pods=self._settings.namespace_rules.find_pod_access(name))
        identity = await _identify_reader(request)
        if known.is_visible(name, identity):
            problem = await known.find_problem(name, identity)
            access.rejection = problem.detail if problem else ""
            access.is_preferred = await known.is_preferred(name, identity)
        return make_json_response(access)

    @write_route(
        "PUT",
        "/namespaces/{namespace}",
        NamespaceShown,
        "The namespace record was saved.",
        body=RequestBody(
            type=NamespaceBody, description="The new namespace record.", example={"title": "Test"}
        ),
    )
    async def set_namespace(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Set a namespace's description and quotas.

        With `If-Match`, the record is replaced only if its `etag` in the list of namespaces matches. With
        `If-None-Match: *`, an existing record is never replaced.
        """
        check_can_manage_namespaces(await request.authenticate())
        namespace = values[parameters.NAMESPACE_IN_PATH]
        wanted = await request.read_json(NamespaceBody)
        fields: dict[str, Any] = msgspec.structs.asdict(wanted) | {"made_by": ""}
        record = Namespace(**fields)
        check_namespace_limits(record)
        precondition = Precondition.from_headers(request.headers)
        await self._record_writer.write_namespace_record(namespace, record, precondition=precondition)
        return make_json_response(
            self._describe_namespace(namespace, with_author=await request.can_see_authors())
        )

    @write_route(
        "DELETE",
        "/namespaces/{namespace}",
        None,
        "The namespace record was deleted.",
        "not_found",
    )
    async def delete_namespace(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a namespace's description and quotas.

        The services and configurations in the namespace are not affected. With `If-Match`, the record is
        deleted only if its current ETag matches.
        """
        check_can_manage_namespaces(await request.authenticate())
        namespace = values[parameters.NAMESPACE_IN_PATH]
        self._record_service.check_records_known()
        if namespace not in self._records.namespaces:
            raise Problem(
                "not_found", f"namespace {namespace} has no title, description or quotas", field="namespace"
            )
        precondition = Precondition.from_headers(request.headers)
        await self._record_writer.write_namespace_record(namespace, None, precondition=precondition)
        return web.Response(status=204)

    def _describe_namespace(
        self, namespace: str, can_read: ServiceFilter = any_service, *, with_author: bool
    ) -> NamespaceShown:
        usage = count_readable_usage(self._registry.catalog, namespace, can_read)
        record = self._records.namespaces.get(namespace)
        return NamespaceShown(
            namespace=namespace,
            services=usage.services,
            instances=usage.instances,
            record=record and present_record(record, with_author=with_author),
            etag="" if record is None else compute_etag(record),
        )

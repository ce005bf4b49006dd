"""Routes for overriding instances, and for taking them offline and bringing them back online."""

from typing import Annotated, Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem, bad_value
from rollbook.model import EntryRef
from rollbook.model.limits import MAX_BODY_BYTES, check_length
from rollbook.model.records import NACOS_OVERRIDE_REASON, check_override
from rollbook_common.api.memberships import Memberships
from rollbook_common.api.responses import OverrideListed, Overrides, OverrideShown
from rollbook_common.program.pacing import run_paced
from rollbook_registry.api.declarations import parameters, schemas
from rollbook_registry.api.declarations.api_request import ApiRequest, decode_json_body, describe_limits
from rollbook_registry.api.declarations.route_types import ParameterValues, RequestBody, RouteParameter
from rollbook_registry.api.http.records.record_api import RecordApi
from rollbook_registry.api.http.records.route_builders import Description, Metadata, read_route, write_route
from rollbook_registry.api.serving.json_stream import make_list_response
from rollbook_registry.api.serving.middleware import make_json_response
from rollbook_registry.api.serving.service_access import find_service_filter, read_precondition
from rollbook_registry.auth.core.service_roles import Redactor
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.naming.reports.explanations import find_listed_instance
from rollbook_registry.naming.reports.memberships import find_memberships
from rollbook_registry.naming.state.effective_overrides import find_override_to_edit, is_in_effect
from rollbook_registry.naming.state.pod_ownership import get_overridden_pod
from rollbook_registry.storage.core.preconditions import compute_etag

type _Weight = Annotated[float, msgspec.Meta(extra_json_schema=schemas.WEIGHT)]


class OverrideBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """Values that take precedence over an instance's registered values. Omitted fields are not overridden."""

    enabled: bool | None = None
    weight: _Weight | None = None
    metadata: Metadata = {}
    reason: Description = ""


class ReasonBody(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """A human-readable reason for taking an instance offline."""

    reason: Description = ""


ALL_NAMESPACES: Final = parameters.make_boolean_parameter(
    "all_namespaces", "Lists the overrides in all namespaces, ignoring `namespace`."
)
ONLY_PRESENT: Final = parameters.make_boolean_parameter(
    "present", "Filters overrides by whether they apply to a registered instance."
)
MEMBER_NAME: Final = RouteParameter(
    name="name",
    description="A pod's name, `KUBERNETES_NAMESPACE/NAME`, or UID, or an address with an optional port. An "
    "instance key selects the instance's pod or, if the pod is unknown, its address and port.",
    schema={"type": "string", "minLength": 1},
    parse_value=str,
    default="",
    example="10.0.0.7",
    is_required=True,
)

_OVERRIDE_NOT_EMPTY: Final = {
    "anyOf": [
        {"required": ["enabled"], "properties": {"enabled": {"type": "boolean"}}},
        {"required": ["weight"], "properties": {"weight": {"type": "number"}}},
        {"required": ["metadata"], "properties": {"metadata": {"minProperties": 1}}},
    ]
}


class OverridesApi(RecordApi):
    @read_route(
        "/overrides",
        "overrides",
        Overrides,
        "The overrides.",
        parameters.NAMESPACE,
        ALL_NAMESPACES,
        ONLY_PRESENT,
    )
    async def list_overrides(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the overrides in one namespace or in all namespaces."""
        self._record_service.check_records_known()
        namespace = None if values[ALL_NAMESPACES] else values[parameters.NAMESPACE]
        wanted, can_read = values[ONLY_PRESENT], await find_service_filter(request)
        with_author, redact = await request.can_see_authors(), await request.make_redactor()
        overrides, groups = self._records.overrides, self._registry.catalog.groups
        found = (
            OverrideListed(
                namespace=ref.namespace,
                group=ref.group,
                service=ref.service,
                key=ref.key,
                present=present,
                override=_present_override(override, with_author=with_author),
                etag=compute_etag(override),
                pod=get_overridden_pod(ref, override),
            )
            if namespace in {None, ref.namespace}
            and can_read(ref.service_key)
            and wanted in {None, present := is_in_effect(groups, self._records, ref)}
            else None
            for ref, stored in zip(list(overrides), list(overrides.values()), strict=True)
            for override in [redact(ref.service_key, stored)]
        )
        return await make_list_response("overrides", found)

    @read_route(
        "/memberships", "memberships", Memberships, "The instances.", MEMBER_NAME, parameters.NAMESPACE
    )
    async def list_memberships(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List the instances of a pod or an address in all of its services.

        Use this route to take a pod offline, or to bring it back, in every service. The list covers all
        Rollbook namespaces, but it is empty unless one of the instances is in `namespace`.
        """
        self._record_service.check_records_known()
        name, can_read = values[MEMBER_NAME], await find_service_filter(request)
        if not name:
            raise bad_value("name", name, "a pod name, pod UID, address, or instance key")
        steps = find_memberships(self._registry.catalog, name, values[parameters.NAMESPACE], can_read)
        settled = self._registry.subscriptions.initial_sync_complete  # the sync can end during the search
        return make_json_response(msgspec.structs.replace(await run_paced(steps), settled=settled))

    @read_route("/services/{service}/instances/{key}/override", "override", OverrideShown, "The override.")
    async def get_override(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Get an instance's override.

        If several keys of a pod's port share an override, the response contains the values in effect for the
        current key. Values that were set for a previous pod at this address are omitted. To see what is
        stored under each key, use `GET /overrides`.
        """
        self._record_service.check_records_known()
        ref = parameters.build_instance_ref(values)
        with_author, redact = await request.can_see_authors(), await request.make_redactor()
        if ref not in self._records.overrides and self._registry.catalog.find_override(ref) is None:
            raise _make_missing_error(ref)
        return self._make_override_response(ref, redact, with_author=with_author)

    @write_route(
        "PUT",
        "/services/{service}/instances/{key}/override",
        OverrideShown,
        "The override was saved.",
        "pod_gone",
        "unknown_instance",
        "limit_reached",
        body=RequestBody(
            type=OverrideBody,
            description="The new override, which replaces any existing override.",
            example={"weight": 0.5},
            additional_schema=_OVERRIDE_NOT_EMPTY,
        ),
    )
    async def set_override(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Create or replace an instance's override.

        Administrators, and users with an enforced role, can override an instance that is not registered yet.

        The override lasts until you delete it, you force-delete the instance, or the pod is gone. If the pod
        is annotated, its replacement does not inherit the override.

        With `If-Match`, the override is replaced only if the current ETag matches. With `If-None-Match: *`,
        an existing record is never replaced.

        A pod's port can have overrides under several keys, and it stays offline while any of them disables
        it. By default, this request replaces all of them. To check and change only the override under this
        key, send `If-None-Match: *`, or send this key's ETag from `GET /overrides` in `If-Match`. The
        response contains the values in effect, which can then differ from the values that you sent.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorizer.authorize_service(request, "override an instance", ref.service_key, ref.owner)
        wanted = await request.read_json(OverrideBody)
        wanted.reason = _drop_nacos_mark(wanted.reason)
        override = Override(**msgspec.structs.asdict(wanted))
        check_override(override)
        precondition = await read_precondition(request, ref.service_key)
        self._record_writer.overrides.check_native_override(ref, override)
        await self._record_writer.overrides.write_override(ref, override, precondition=precondition)
        return self._make_override_response(ref)

    @write_route(
        "DELETE",
        "/services/{service}/instances/{key}/override",
        None,
        "The override was deleted, and the registered values apply again.",
        "not_found",
    )
    async def delete_override(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete an instance's override.

        If this is the instance's current key, the request also deletes the overrides under the other keys of
        the same pod and port in two cases: this key has no override, or `If-Match` contains the ETag from a
        GET request to this path.

        With `If-Match`, the override is deleted only if the current ETag matches.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorizer.authorize_service(request, "delete an override", ref.service_key, ref.owner)
        self._record_service.check_records_known()
        precondition = await read_precondition(request, ref.service_key)
        if not await self._record_writer.overrides.delete_override(ref, precondition=precondition):
            raise _make_missing_error(ref)
        return web.Response(status=204)

    @write_route(
        "POST",
        "/services/{service}/instances/{key}/offline",
        OverrideShown,
        "The instance is offline.",
        "pod_gone",
        "unknown_instance",
        "limit_reached",
        body=RequestBody(
            type=ReasonBody,
            description="The reason for taking the instance offline.",
            required=False,
            example={"reason": "disk swap"},
        ),
        operation_id="offline",
    )
    async def take_offline(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Take an instance offline.

        Load balancers skip the instance until it is brought back online, even if it restarts or registers
        again. Any client that can deregister the instance can take it offline.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorizer.authorize_offline(request, ref)
        body = await request.read_limited(MAX_BODY_BYTES, describe_limits(ReasonBody))
        reason = _drop_nacos_mark(decode_json_body(body, ReasonBody).reason) if body else ""
        check_length(reason, "reason")
        self._record_writer.overrides.check_native_override(ref, Override(enabled=False))
        await self._record_writer.overrides.update_override(
            ref, lambda known: msgspec.structs.replace(known, enabled=False, reason=reason)
        )
        return self._make_override_response(ref)

    @write_route(
        "POST",
        "/services/{service}/instances/{key}/online",
        None,
        "The instance is no longer marked offline.",
        operation_id="online",
    )
    async def take_online(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Bring an instance back online.

        This undoes `offline` by restoring the instance's previous `enabled` value. Overrides of its
        weight and metadata are kept.
        """
        ref = parameters.build_instance_ref(values)
        await self._authorizer.authorize_offline(request, ref)
        await self._record_writer.overrides.bring_online(ref)
        return web.Response(status=204)

    def _make_override_response(
        self, ref: EntryRef, redact: Redactor = lambda _, value: value, *, with_author: bool = True
    ) -> web.Response:
        stored = self._records.overrides.get(ref)
        effective = find_override_to_edit(self._registry.catalog.groups, self._records, ref, stored)
        source = self._record_writer.overrides.find_etag_source(ref, stored)
        if source is None:
            raise Problem("conflict", "the override was saved, but a concurrent request has since deleted it")
        # Omit values that do not apply to the current pod. Otherwise, a client that edits the override would
        # apply them to that pod.
        shown = _present_override(effective or Override(), with_author=with_author)
        instance = find_listed_instance(self._registry.catalog, ref)
        return make_json_response(
            redact(ref.service_key, OverrideShown(key=ref.key, override=shown, instance=instance)),
            headers={"ETag": compute_etag(redact(ref.service_key, source))},
        )


def _drop_nacos_mark(reason: str) -> str:
    """Keep an override that is written through this API from being mistaken for an expiring Nacos update.

    Clients such as ``rollbook override set`` and the console send back the reason that they have read.
    """
    return "" if reason == NACOS_OVERRIDE_REASON else reason


def _make_missing_error(ref: EntryRef) -> Problem:
    return Problem("not_found", f"service {ref.service} has no override under key {ref.key}", field="key")


def _present_override(override: Override, *, with_author: bool) -> Override:
    author = override.made_by if with_author else ""
    return msgspec.structs.replace(
        override, made_by=author, made_at=0.0, pod="", pod_at=None, online_state=None
    )

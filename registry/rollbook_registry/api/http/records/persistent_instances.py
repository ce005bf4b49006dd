"""Routes for persistent instances, and the forced removal of an instance."""

from collections.abc import Callable

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model import EntryRef, Instance
from rollbook.model.records import PersistentInstance
from rollbook_common.api.responses import PersistentInstanceListed, PersistentInstances
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import ParameterValues
from rollbook_registry.api.http.records.record_api import RecordApi
from rollbook_registry.api.http.records.route_builders import read_route, write_route
from rollbook_registry.api.serving.json_stream import make_list_response
from rollbook_registry.api.serving.service_access import find_service_filter, read_precondition
from rollbook_registry.auth.audit import present_record
from rollbook_registry.auth.core.permissions import check_is_administrator
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.model.record_kinds import OverrideChange, PersistentInstanceChange
from rollbook_registry.naming.state.effective_overrides import find_counterparts_to_delete
from rollbook_registry.storage.core.preconditions import compute_etag
from rollbook_registry.storage.core.record_kind import RecordChange


class PersistentInstancesApi(RecordApi):
    @read_route(
        "/persistent-instances",
        "persistent_instances",
        PersistentInstances,
        "The persistent instances.",
        parameters.NAMESPACE_FILTER,
    )
    async def list_persistent_instances(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """List persistent instances.

        The response contains the stored records. For an instance's current health, look up its service.
        """
        self._record_service.check_records_known()
        namespace = values[parameters.NAMESPACE_FILTER]
        can_read, with_author = await find_service_filter(request), await request.can_see_authors()
        stored, redact = list(self._records.persistent_instances.values()), await request.make_redactor()
        instances = (redact(one.entry.service_key, one) for one in stored)
        return await make_list_response(
            "definitions",
            (
                PersistentInstanceListed(
                    **msgspec.structs.asdict(present_record(one, with_author=with_author)),
                    etag=compute_etag(one),
                )
                if namespace in {None, one.entry.namespace} and can_read(one.entry.service_key)
                else None
                for one in instances
            ),
        )

    @write_route(
        "DELETE",
        "/services/{service}/instances/{key}/definition",
        None,
        "The persistent instance was deleted.",
        "unknown_instance",
    )
    async def delete_instance_record(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Delete a persistent instance.

        Instances that other clients have registered at the same address are not affected. With `If-Match`,
        the instance is deleted only if its current ETag matches.
        """
        ref = parameters.build_instance_ref(values)
        self._record_service.check_records_known()
        if not await self.has_persistent_instance(ref):
            raise Problem(
                "unknown_instance", f"persistent instance {ref.key} not found in service {ref.service}"
            )
        await self.delete_persistent_instance(request, ref)
        return web.Response(status=204)

    # The remaining methods are called by the handlers in `instances.py`.

    async def has_persistent_instance(self, ref: EntryRef) -> bool:
        if ref not in self._records.persistent_instances:
            await self._record_service.confirm_current()  # Another replica may have just written it.
        return ref in self._records.persistent_instances

    async def write_persistent_instance(
        self, request: ApiRequest, definition: PersistentInstance
    ) -> Instance:
        await self._authorizer.authorize_service(
            request, "register a persistent instance", definition.entry.service_key
        )
        self._authorizer.check_namespace_rules(request, definition.entry.service_key)
        precondition = await read_precondition(request, definition.entry.service_key)
        return await self._record_writer.write_persistent_instance(definition, precondition=precondition)

    async def update_persistent_instance(
        self, request: ApiRequest, ref: EntryRef, update: Callable[[PersistentInstance], PersistentInstance]
    ) -> Instance:
        await self._authorizer.authorize_service(request, "change a persistent instance", ref.service_key)
        return await self._record_writer.update_persistent_instance(ref, update)

    async def delete_persistent_instance(self, request: ApiRequest, ref: EntryRef) -> None:
        await self._authorizer.authorize_service(request, "delete a persistent instance", ref.service_key)
        precondition = await read_precondition(request, ref.service_key)
        await self._record_writer.delete_persistent_instance(ref, precondition=precondition)

    async def force_remove_instance(self, request: ApiRequest, ref: EntryRef) -> bool:
        """Remove all entries and durable records of an instance, and return whether any existed."""
        check_is_administrator(await request.authenticate(), "force-remove an instance")
        # Catch up with the store to find records that other replicas wrote. Ignore the result, so that an
        # instance without durable records can be removed even while the store is unavailable.
        await self._record_service.confirm_current()
        counterparts = find_counterparts_to_delete(self._registry.catalog.groups, self._records, ref)
        deleted: list[RecordChange] = [OverrideChange(other, None) for other in counterparts]
        if ref in self._records.persistent_instances:
            deleted.append(PersistentInstanceChange(ref, None))
        if ref in self._records.overrides:
            deleted.append(OverrideChange(ref, None))
        if deleted:
            await self._record_service.write_records(*deleted)
        async with self._registry.order_across_replicas():
            deregistered = await self._registry.deregister_everywhere(
                ref, include_operators=True, reason=EventReason.FORCED
            )
        return deregistered or bool(deleted)

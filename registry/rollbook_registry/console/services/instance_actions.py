"""Instance actions: take offline, bring online, override, remove, register, and edit."""

from functools import partial
from typing import Any

import msgspec

from rollbook.errors import Problem
from rollbook.model import EntryRef, Instance
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    ServiceKey,
    format_url_host,
)
from rollbook.model.records import RESOURCE_METADATA_KEY, Check
from rollbook.phrases import Phrase, gettext_noop
from rollbook_common.program.pacing import run_paced
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.console.framework.action_form import Action, ActionPages, compute_version
from rollbook_registry.console.framework.allowed_actions import Abilities, find_refusal, make_ref
from rollbook_registry.console.framework.api_calls import ApiCall, make_service_call
from rollbook_registry.console.framework.forms import (
    FormField,
    FormValues,
    drop_empty,
    format_number_field,
    format_pairs,
)
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import make_instance_url, make_service_url
from rollbook_registry.console.services.service_settings import (
    make_check_fields,
    make_metadata_field,
    make_service_fields,
    read_check,
    read_service,
    read_service_fields,
)
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.naming.reports.explanations import find_listed_instance
from rollbook_registry.naming.reports.memberships import list_instance_memberships
from rollbook_registry.naming.state.effective_overrides import find_counterparts

INSTANCE_PATH = "/console/services/{namespace}/{group}/{service}/instances/{key}"


def _make_reason_field(reason: str = "") -> FormField:
    return FormField(
        name="reason",
        label=gettext("Reason"),
        value=reason,
        help=gettext("Optional. Shown on the instance page to explain this change to others."),
        placeholder=gettext("Disk replacement"),
    )


def _make_editable_fields(
    weight: str, metadata: dict[str, str], check: Check | None
) -> tuple[FormField, ...]:
    return (
        FormField(name="weight", label=gettext("Weight"), kind="number", value=weight, placeholder="1"),
        make_metadata_field(metadata),
        *make_check_fields(check),
    )


def _read_editable(values: FormValues, check: Check | None) -> dict[str, Any]:
    weight, metadata = values.get_number("weight"), values.get_pairs("metadata")
    return drop_empty({"weight": weight, "metadata": metadata, "check": read_check(values, check)})


class InstanceActions:
    def __init__(self, registry: Registry, access: ServiceAccess) -> None:
        self._access = access
        self._can = Abilities(access, registry.catalog)
        self._registry = registry
        self._records = registry.catalog.durable_records

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            *actions.make_pages(f"{INSTANCE_PATH}/offline", self.open_offline),
            *actions.make_pages(f"{INSTANCE_PATH}/online", self.open_online),
            *actions.make_pages(
                f"{INSTANCE_PATH}/offline/all", partial(self.open_all_services, offline=True)
            ),
            *actions.make_pages(
                f"{INSTANCE_PATH}/online/all", partial(self.open_all_services, offline=False)
            ),
            *actions.make_pages(f"{INSTANCE_PATH}/override", self.open_override),
            *actions.make_pages(f"{INSTANCE_PATH}/override/delete", self.open_override_deletion),
            *actions.make_pages(f"{INSTANCE_PATH}/remove", self.open_removal),
            *actions.make_pages(f"{INSTANCE_PATH}/edit", self.open_edit),
            *actions.make_pages("/console/register", self.open_registration),
        ]

    async def open_offline(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        self._find_instance(ref)
        state = self._get_offline_state(ref)

        def make_call(values: FormValues) -> ApiCall:
            reason = values.get_text("reason")
            return make_service_call(
                "offline", service, {"reason": reason} if reason else None, instance=ref.key
            )

        return Action(
            title=gettext("Take %(address)s offline", address=_format_address(ref)),
            effect=gettext(
                "Clients of %(service)s will stop sending requests to this instance. It will stay "
                "registered but offline, even across restarts, until you bring it back online.",
                service=service.name,
            ),
            button=gettext("Take offline"),
            fields=(_make_reason_field(state.reason),),
            version=compute_version(state),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_offline(viewer, ref),
            result=gettext(
                "%(address)s is now offline in %(service)s and receives no new requests.",
                address=_format_address(ref),
                service=service.name,
            ),
            back=make_instance_url(service, ref.key),
        )

    async def open_online(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        override = self._registry.catalog.find_override(ref)
        if override is None:
            self._find_instance(ref)
        reason = (
            gettext(" Reason for taking it offline: %(reason)s.", reason=override.reason)
            if override and override.reason
            else ""
        )
        return Action(
            title=gettext("Bring %(address)s online", address=_format_address(ref)),
            effect=gettext(
                "Clients of %(service)s will resume sending requests to this instance as soon as it is "
                "healthy.%(reason)s",
                service=service.name,
                reason=reason,
            ),
            button=gettext("Bring online"),
            make_call=lambda _: make_service_call("online", service, instance=ref.key),
            check_permission=lambda viewer: self._can.check_offline(viewer, ref),
            result=lambda: self._describe_online_result(ref),
            back=make_instance_url(service, ref.key),
            version=compute_version(self._get_offline_state(ref)),
        )

    def _get_offline_state(self, ref: EntryRef) -> Override:
        """Return the part of an instance's override that the offline and online forms change."""
        override = self._registry.catalog.find_override(ref)
        if override is None or override.enabled is not False:
            return Override()
        return Override(enabled=False, reason=override.reason)

    def _describe_online_result(self, ref: EntryRef) -> str:
        instance = find_listed_instance(self._registry.catalog, ref)
        names = {"address": _format_address(ref), "service": ref.service}
        # If another replica deleted the override first, this replica may not have been notified yet.
        if instance is None or self._get_offline_state(ref).enabled is False:
            return gettext("%(address)s is no longer marked offline in %(service)s.", **names)
        if not instance.enabled:
            return gettext(
                "%(address)s is still offline in %(service)s, because it registered as disabled.", **names
            )
        return gettext("%(address)s is back online in %(service)s.", **names)

    async def open_all_services(self, request: PageRequest, *, offline: bool) -> Action:
        """Take an instance's pod or address offline, or bring it back, in all of its services."""
        service, ref = read_instance(request)
        is_settled = self._registry.subscriptions.initial_sync_complete
        found = await run_paced(list_instance_memberships(self._registry.catalog, ref, request.can_read))
        refs = [make_ref(each.service_key, each.key) for each in found.select_to_change(offline=offline)]

        def make_calls(values: FormValues) -> list[ApiCall]:
            if offline and not is_settled:
                detail = Phrase("the registry has just started and may not know all services; try again soon")
                raise Problem("conflict", detail)
            reason, operation = values.get_text("reason"), "offline" if offline else "online"
            body = {"reason": reason} if reason and offline else None
            return [make_service_call(operation, each.service_key, body, instance=each.key) for each in refs]

        def check_permission(viewer: ClientIdentity) -> None:
            if found.incomplete:
                detail = Phrase(
                    "%(name)s also has instances in services that you do not have permission to read",
                    name=found.name,
                )
                raise Problem("forbidden", detail)
            for each in refs:
                self._can.check_offline(viewer, each)

        if not found.instances:
            self._find_instance(ref)
        if offline:
            title = gettext("Take %(name)s offline in all services", name=found.name)
            effect = gettext(
                "Clients will stop sending requests to these instances until you bring them back online. If "
                "a service has no other instance, calls to it will fail."
            )
            result = gettext("%(name)s is now offline in all of its services.", name=found.name)
        else:
            title = gettext("Bring %(name)s online in all services", name=found.name)
            effect = gettext(
                "Clients will resume sending requests to these instances as soon as they are healthy."
            )
            result = gettext("%(name)s is no longer marked offline in any service.", name=found.name)
        return Action(
            title=title,
            effect=effect,
            button=gettext("Take offline") if offline else gettext("Bring online"),
            instances=refs,
            version=compute_version([(each, self._get_offline_state(each)) for each in refs]),
            fields=(_make_reason_field(),) if offline else (),
            make_call=make_calls,
            check_permission=check_permission,
            result=result,
            back=make_instance_url(service, ref.key),
        )

    async def open_override(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        instance = self._find_instance(ref)
        stored = self._records.overrides.get(ref) or self._registry.catalog.find_override(ref)
        override = self._registry.catalog.find_override(ref) or Override()
        stored = self._access.redact(request.viewer, service, stored)
        override = self._access.redact(request.viewer, service, override)

        def make_call(values: FormValues) -> ApiCall:
            # The API replaces the entire override, so carry over `enabled`, which is not in the form.
            body = {
                "enabled": override.enabled,
                "weight": values.get_number("weight"),
                "metadata": values.get_pairs("metadata"),
                "reason": values.get_text("reason"),
            }
            call = make_service_call("set_override", service, drop_empty(body), instance=ref.key)
            return call.if_unchanged(stored)

        weight = FormField(
            name="weight",
            label=gettext("Weight"),
            kind="number",
            value=format_number_field(override.weight),
            placeholder=format_number_field(instance.weight),
            help=gettext(
                "Relative share of traffic. With a weighted strategy, weight 2 receives twice as many "
                "requests as weight 1. Weight 0 receives none."
            ),
        )
        metadata = FormField(
            name="metadata",
            label=gettext("Additional metadata"),
            kind="lines",
            value=format_pairs(override.metadata),
            help=gettext("One KEY=VALUE pair per line. Merged with the instance's own metadata."),
        )
        return Action(
            title=gettext("Override %(address)s", address=_format_address(ref)),
            effect=gettext(
                "Clients of %(service)s will see these values instead of the registered values, even if "
                "the instance restarts. Leave a field empty to keep its registered value.",
                service=service.name,
            ),
            button=gettext("Save override"),
            fields=(weight, metadata, _make_reason_field(override.reason)),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_override(
                viewer, ref, gettext_noop("override an instance")
            ),
            result=gettext("Override saved for %(address)s.", address=_format_address(ref)),
            back=make_instance_url(service, ref.key),
            version=compute_version(override),
            deletion=f"{make_instance_url(service, ref.key)}/override/delete" if stored is not None else "",
        )

    async def open_override_deletion(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        stored = self._records.overrides.get(ref) or self._registry.catalog.find_override(ref)
        call = make_service_call("delete_override", service, instance=ref.key).if_unchanged(stored)
        if ref in self._records.overrides and find_counterparts(
            self._registry.catalog.groups, self._records, ref
        ):
            effect = gettext(
                "This instance has several overrides, and only one will be deleted. To restore its "
                "registered values, repeat this action."
            )
        else:
            effect = gettext(
                "Clients of %(service)s will see the instance's registered values again. If the "
                "override took the instance offline, it will come back online unless it registered as "
                "disabled.",
                service=service.name,
            )
        return Action(
            title=gettext("Delete override for %(address)s", address=_format_address(ref)),
            effect=effect,
            button=gettext("Delete override"),
            make_call=lambda _: call,
            check_permission=lambda viewer: self._check_can_delete_override(viewer, ref),
            result=gettext("Override deleted for %(address)s.", address=_format_address(ref)),
            back=make_instance_url(service, ref.key),
            version=compute_version(stored),
            is_destructive=True,
        )

    async def open_removal(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        instance = self._find_instance(ref)
        record = self._records.persistent_instances.get(ref)
        override = self._records.overrides.get(ref)
        if record is None or self._registry.catalog.registrations.find_registrations(
            ref, include_operators=False
        ):
            calls, version = [make_service_call("deregister", service, instance=ref.key)], ""
            effect = gettext(
                "This instance will be removed from %(service)s immediately. If the application is "
                "still running, it will register again on its next heartbeat. To keep it out of "
                "service, take it offline instead.",
                service=service.name,
            )
        else:
            calls = [
                make_service_call("delete_instance_record", service, instance=ref.key).if_unchanged(record)
            ]
            version = compute_version((record, override))
            effect = gettext(
                "This persistent instance will be permanently deleted from %(service)s, and its health "
                "checks will stop. Clients are notified immediately.",
                service=service.name,
            )
            # The API keeps the override when it deletes an instance, so that the instance stays offline if a
            # program recreates it. The console also keeps the override if a custom resource manages the
            # instance, because the operator is about to recreate it.
            is_managed = RESOURCE_METADATA_KEY in record.entry.metadata
            if override is not None and (
                is_managed or find_refusal(lambda: self._check_can_delete_override(request.viewer, ref))
            ):
                effect += gettext(
                    " Its override will remain, and will apply to a new instance at this address."
                )
            elif override is not None:
                # Delete the override last, so that an offline instance never receives requests in between.
                calls.append(
                    make_service_call("delete_override", service, instance=ref.key).if_unchanged(override)
                )
                effect += gettext(" Its override will also be deleted.")
        return Action(
            title=gettext("Remove %(address)s", address=_format_address(ref)),
            effect=effect,
            button=gettext("Remove instance"),
            is_destructive=True,
            make_call=lambda _: calls,
            version=version,
            check_permission=lambda viewer: self._can.check_remove(viewer, service, instance),
            result=gettext(
                "Removed %(address)s from %(service)s.", address=_format_address(ref), service=service.name
            ),
            back=make_service_url(service),
        )

    async def open_registration(self, request: PageRequest) -> Action:
        def check_new(values: FormValues) -> None:
            service = read_service_fields(values)
            ref = EntryRef(
                service=service.name,
                namespace=service.namespace,
                group=service.group,
                ip=values.get_text("ip"),
                port=values.get_integer("port") or 0,
                cluster=values.get_text("cluster") or DEFAULT_CLUSTER,
            )
            listed = find_listed_instance(self._registry.catalog, ref)
            if request.can_read(service) and listed is not None and listed.cluster == ref.cluster:
                detail = Phrase(
                    "an instance is already registered at %(address)s", address=_format_address(ref)
                )
                raise Problem("conflict", detail, field="ip")

        def make_call(values: FormValues) -> ApiCall:
            service = read_service_fields(values)
            body: dict[str, Any] = {
                "ip": values.get_text("ip"),
                "port": values.get_integer("port"),
                "cluster": values.get_text("cluster"),
                **_read_editable(values, None),
            }
            return make_service_call(
                "register", service, {**drop_empty(body), "ephemeral": False}
            ).if_unchanged(None)

        return Action(
            title=gettext("Register a persistent instance"),
            effect=gettext(
                "Use a persistent instance for a server that cannot register itself, such as a database "
                "outside Kubernetes. It sends no heartbeats and stays registered until you remove it. "
                "The registry checks its health."
            ),
            button=gettext("Register instance"),
            fields=(
                *make_service_fields(request, "orders-db"),
                FormField(
                    name="ip",
                    label=gettext("Address"),
                    help=gettext("IP address or hostname."),
                    required=True,
                    placeholder="10.0.0.7",
                ),
                FormField(
                    name="port", label=gettext("Port"), kind="number", required=True, placeholder="5432"
                ),
                FormField(name="cluster", label=gettext("Instance cluster"), placeholder=DEFAULT_CLUSTER),
                *_make_editable_fields("", {}, None),
            ),
            make_call=make_call,
            check_permission=self._can.check_register,
            check_new=check_new,
            result=gettext("Instance registered. The first health check may take a few seconds."),
            back=lambda values: make_service_url(read_service_fields(values)),
        )

    async def open_edit(self, request: PageRequest) -> Action:
        service, ref = read_instance(request)
        # The ETag of a redacted record does not match, so saving the form cannot drop hidden metadata.
        record = self._access.redact(request.viewer, service, self._records.persistent_instances.get(ref))
        if record is None:
            detail = Phrase(
                "%(key)s is not a persistent instance of %(service)s", key=ref.key, service=ref.service
            )
            raise Problem("unknown_instance", detail)
        entry = record.entry

        def make_call(values: FormValues) -> ApiCall:
            # Only a replacement can remove a health check, so carry over the fields that are not in the form.
            kept = ("ip", "port", "cluster", "enabled", "alive", "instance_id", "ephemeral")
            body = {name: value for name, value in msgspec.to_builtins(entry).items() if name in kept}
            body |= _read_editable(values, record.check)
            return make_service_call("register", service, body).if_unchanged(record)

        effect = gettext("Clients of %(service)s are notified immediately.", service=service.name)
        if self._registry.catalog.find_override(ref) is not None:
            effect += gettext(" This instance also has an override, whose values take precedence.")
        if RESOURCE_METADATA_KEY in entry.metadata:
            effect += gettext(" A custom resource manages it, so the operator will undo your change.")
        return Action(
            title=gettext("Edit %(address)s", address=_format_address(ref)),
            effect=effect,
            button=gettext("Save instance"),
            fields=_make_editable_fields(format_number_field(entry.weight), entry.metadata, record.check),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_edit(viewer, ref),
            result=gettext("Saved %(address)s.", address=_format_address(ref)),
            back=make_instance_url(service, ref.key),
            version=compute_version(record),
        )

    def _check_can_delete_override(self, viewer: ClientIdentity, ref: EntryRef) -> None:
        self._can.check_override(viewer, ref, gettext_noop("delete an override"))

    def _find_instance(self, ref: EntryRef) -> Instance:
        instance = find_listed_instance(self._registry.catalog, ref)
        if instance is None:
            raise Problem(
                "unknown_instance",
                Phrase("instance %(key)s is not registered in %(service)s", key=ref.key, service=ref.service),
            )
        return instance


def read_instance(request: PageRequest) -> tuple[ServiceKey, EntryRef]:
    service = read_service(request)
    return service, make_ref(service, request.path["key"])


def _format_address(ref: EntryRef) -> str:
    return f"{format_url_host(ref.ip)}:{ref.port}"

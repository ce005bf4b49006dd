"""Forms for creating a service, and for editing its settings and those of its instance clusters."""

import dataclasses
from typing import Any, Final

import msgspec

from rollbook.balance.strategies import DEFAULT_STRATEGY, STRATEGIES
from rollbook.errors import Problem, bad_value
from rollbook.model.balancing_settings import Balancing
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    ServiceKey,
    check_cluster,
    make_service_key,
)
from rollbook.model.proxy_settings import ProxySettings
from rollbook.model.records import (
    CHECK_TYPES,
    RESOURCE_METADATA_KEY,
    Check,
    ClusterSettings,
    ServiceSettings,
    replace_split,
)
from rollbook.model.traffic_split import Subset, check_split
from rollbook.phrases import Phrase
from rollbook_common.api.split_callers import BALANCING_SCOPE
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.console.framework.action_form import (
    Action,
    ActionPages,
    compute_version,
    make_exists_error,
)
from rollbook_registry.console.framework.allowed_actions import Abilities
from rollbook_registry.console.framework.api_calls import ApiCall, make_service_call
from rollbook_registry.console.framework.forms import (
    FormField,
    FormValues,
    drop_empty,
    format_number_field,
    format_pairs,
)
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import SWITCHER, make_service_url
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.discovery.registry import Registry

SETTINGS_PATH: Final = "/console/services/{namespace}/{group}/{service}/settings"


def _make_split_field() -> FormField:
    return FormField(
        name="split",
        label=gettext("Subset"),
        kind="rows",
        columns=(
            FormField(name="selector", label=gettext("Selector")),
            FormField(name="percent", label=gettext("Percent"), value="0"),
        ),
        help=gettext(
            "A selector matches instance metadata, as in version=v2. To remove the split, remove all subsets."
        ),
    )


def _read_split(values: FormValues) -> tuple[Subset, ...]:
    split = []
    for n, (selector, text) in enumerate(values.get_rows(_make_split_field())):
        name = f"split.{n}.percent"
        percent = FormValues({name: text.removesuffix("%")}).get_number(name)
        if percent is None:
            raise bad_value(name, text, Phrase("a number"))
        split.append(Subset(selector=selector, percent=percent))
    check_split(split)
    return tuple(split)


def make_check_fields(check: Check | None) -> tuple[FormField, ...]:
    known = check or Check()
    return (
        FormField(
            name="check.type",
            label=gettext("Health check"),
            kind="choice",
            choices=("", *CHECK_TYPES),
            value=check.type if check is not None else "",
            help=gettext("How the registry checks the health of persistent instances."),
        ),
        FormField(
            name="check.path",
            label=gettext("Health check path"),
            value=known.path if known.path != "/" else "",
            placeholder="/health",
            help=gettext("Applies to HTTP and HTTPS checks only."),
        ),
        FormField(
            name="check.interval",
            label=gettext("Health check interval (seconds)"),
            kind="number",
            value=format_number_field(known.interval) if known.interval != Check().interval else "",
            placeholder="5",
        ),
    )


def _make_proxy_fields(proxy: ProxySettings) -> tuple[FormField, ...]:
    return (
        FormField(
            name="proxy.timeout",
            label=gettext("Proxy timeout (seconds)"),
            kind="number",
            value=format_number_field(proxy.timeout),
            placeholder="60",
            help=gettext("How long a sidecar's proxy waits for an instance to start responding."),
        ),
        FormField(
            name="proxy.attempts",
            label=gettext("Proxy attempts"),
            kind="number",
            value=format_number_field(proxy.attempts),
            placeholder="3",
            help=gettext(
                "The maximum number of instances to try for each request. Set it to 1 to disable retries."
            ),
        ),
    )


def make_metadata_field(metadata: dict[str, str]) -> FormField:
    return FormField(
        name="metadata",
        label=gettext("Metadata"),
        kind="lines",
        value=format_pairs(metadata),
        placeholder="team=payments",
        help=gettext(
            "One KEY=VALUE pair per line. A key or value in double quotes is read as a JSON string."
        ),
    )


def read_check(values: FormValues, before: Check | None = None) -> dict[str, Any] | None:
    """Return the health check from the form, or ``None`` to use the default.

    Options that the form does not expose are carried over from ``before``.
    """
    kind = values.get_text("check.type")
    if not kind:
        # Switching to Default removes a check with its options, but newly typed options need a type.
        if any(values.get_text(n) and n not in values.unedited for n in ("check.path", "check.interval")):
            detail = Phrase("choose a type of health check, or clear its path and interval")
            raise Problem("bad_value", detail, field="check.type")
        return None
    kept = msgspec.to_builtins(before) if before is not None else {}
    changed = {
        "type": kind,
        "path": values.get_text("check.path") or "/",
        "interval": values.get_number("check.interval"),
    }
    return drop_empty({**kept, **changed})


def read_service(request: PageRequest) -> ServiceKey:
    path = request.path
    return make_service_key(path["service"], namespace=path["namespace"], group=path["group"])


def make_service_fields(request: PageRequest, placeholder: str) -> tuple[FormField, ...]:
    """Return the fields that name a service, filled in from the request's query."""
    service, namespace, group = map(request.get_text, ("service", "namespace", "group"))
    switcher = SWITCHER.get()
    return (
        FormField(
            name="service", label=gettext("Service"), value=service, required=True, placeholder=placeholder
        ),
        FormField(
            name="namespace",
            label=gettext("Namespace"),
            value=namespace or request.namespace or DEFAULT_NAMESPACE,
            choices=tuple(switcher.choices) if switcher is not None else (),
        ),
        FormField(name="group", label=gettext("Group"), value=group or DEFAULT_GROUP),
    )


def read_service_fields(values: FormValues) -> ServiceKey:
    return make_service_key(
        values.get_text("service"),
        namespace=values.get_text("namespace") or DEFAULT_NAMESPACE,
        group=values.get_text("group") or DEFAULT_GROUP,
    )


class SettingsActions:
    def __init__(self, registry: Registry, access: ServiceAccess) -> None:
        self._can = Abilities(access, registry.catalog)
        self._services = registry.catalog.services
        self._records = registry.catalog.durable_records

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            *actions.make_pages("/console/new-service", self.open_new),
            *actions.make_pages(SETTINGS_PATH, self.open_settings),
            *actions.make_pages(f"{SETTINGS_PATH}/delete", self.open_deletion),
            *actions.make_pages(f"{SETTINGS_PATH}/split", self.open_split),
            *actions.make_pages(f"{SETTINGS_PATH}/clusters/{{cluster}}", self.open_cluster),
        ]

    async def open_new(self, request: PageRequest) -> Action:
        def check_new(values: FormValues) -> None:
            service = read_service_fields(values)
            # A service stays in the catalog for a while after its last instance has left.
            listed = self._services.get(service)
            exists = service in self._records.service_settings or (listed is not None and listed.instances)
            if request.can_read(service) and exists:
                raise make_exists_error("service", service.name)

        return Action(
            title=gettext("New service"),
            effect=gettext(
                "A service is created automatically when its first instance registers. Create one here to "
                "configure its settings in advance."
            ),
            button=gettext("Create service"),
            fields=make_service_fields(request, "orders"),
            make_call=lambda values: make_service_call(
                "set_settings", read_service_fields(values), {}
            ).if_unchanged(None),
            check_permission=self._can.check_register,
            check_new=check_new,
            result=gettext("Service created with the default settings."),
            back=lambda values: f"{make_service_url(read_service_fields(values))}/settings",
        )

    async def open_settings(self, request: PageRequest) -> Action:
        service = read_service(request)
        stored = self._records.service_settings.get(service)
        settings = stored or ServiceSettings()

        def make_call(values: FormValues) -> ApiCall:
            # The API replaces all settings at once, so carry over any that the form does not expose.
            kept = msgspec.to_builtins(settings)
            kept.pop("made_by", None)
            balancing = {
                "strategy": values.get_text("balancing.strategy"),
                "prefer_zone": values.get_number("balancing.prefer_zone"),
                "slow_start": values.get_number("balancing.slow_start"),
                "split": kept.get("balancing", {}).get("split"),
            }
            proxy = {
                "timeout": values.get_number("proxy.timeout"),
                "attempts": values.get_integer("proxy.attempts"),
            }
            changed = {
                "protect_threshold": values.get_number("protect_threshold"),
                "balancing": drop_empty(balancing),
                "proxy": drop_empty(proxy),
                "check": read_check(values, settings.check),
                "metadata": values.get_pairs("metadata"),
            }
            body = drop_empty({**kept, **changed})
            return make_service_call("set_settings", service, body).if_unchanged(stored)

        return Action(
            title=gettext("Settings for %(service)s", service=service.name),
            effect=gettext(
                "These settings take effect immediately, unless a client overrides them. A service that has "
                "settings is kept even when it has no instances. %(scope)s",
                scope=gettext(BALANCING_SCOPE),
            ),
            button=gettext("Save settings"),
            fields=self._make_fields(settings),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_change_settings(viewer, service),
            result=gettext("Settings saved for %(service)s.", service=service.name),
            back=make_service_url(service),
            version=compute_version(stored),
            deletion=f"{make_service_url(service)}/settings/delete"
            if service in self._records.service_settings
            else "",
        )

    async def open_split(self, request: PageRequest) -> Action:
        service = read_service(request)
        stored = self._records.service_settings.get(service)
        settings = stored or ServiceSettings()
        split = (settings.balancing or Balancing()).split or (Subset(selector="", percent=0),)
        rows = tuple((subset.selector, format_number_field(subset.percent)) for subset in split)

        def make_call(values: FormValues) -> ApiCall:
            changed = msgspec.to_builtins(replace_split(settings, _read_split(values)))
            changed.pop("made_by", None)
            # Write the settings even if they are empty. Otherwise, a service without instances would not
            # exist.
            return make_service_call("set_settings", service, changed).if_unchanged(stored)

        return Action(
            title=gettext("Traffic split for %(service)s", service=service.name),
            effect=(
                gettext(
                    "A ServicePolicy manages this service, so the operator will undo any change that you "
                    "make here. Set spec.balancing.split in the policy instead."
                )
                if RESOURCE_METADATA_KEY in settings.metadata
                else gettext(
                    "Each subset receives its percentage of the requests, regardless of how many instances "
                    "it has. The remainder goes to the instances that match no selector."
                )
            ),
            button=gettext("Save split"),
            fields=(dataclasses.replace(_make_split_field(), rows=rows),),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_change_settings(viewer, service),
            result=gettext("Traffic split saved for %(service)s.", service=service.name),
            back=make_service_url(service),
            version=compute_version(stored),
        )

    async def open_cluster(self, request: PageRequest) -> Action:
        service, name = read_service(request), check_cluster(request.path["cluster"])
        stored = self._records.service_settings.get(service)
        settings = stored or ServiceSettings()
        cluster = settings.clusters.get(name, ClusterSettings())

        def make_call(values: FormValues) -> ApiCall:
            kept = msgspec.to_builtins(settings)
            kept.pop("made_by", None)
            changed = {"check": read_check(values, cluster.check), "metadata": values.get_pairs("metadata")}
            clusters = {**kept.get("clusters", {}), name: drop_empty(changed)}
            if not clusters[name]:
                del clusters[name]
            body = {**kept, "clusters": clusters}
            return make_service_call("set_settings", service, body).if_unchanged(stored)

        return Action(
            title=gettext(
                "Settings for instance cluster %(name)s of %(service)s", name=name, service=service.name
            ),
            effect=gettext(
                "This health check applies to persistent instances in the instance cluster that do not "
                "define their own. Leave the fields empty to use the service's settings."
            ),
            button=gettext("Save settings"),
            fields=(*make_check_fields(cluster.check), make_metadata_field(cluster.metadata)),
            make_call=make_call,
            check_permission=lambda viewer: self._can.check_change_settings(viewer, service),
            result=gettext("Settings saved for instance cluster %(name)s.", name=name),
            back=make_service_url(service),
            version=compute_version(stored),
        )

    def _make_fields(self, settings: ServiceSettings) -> tuple[FormField, ...]:
        balancing = settings.balancing or Balancing()
        return (
            FormField(
                name="balancing.strategy",
                label=gettext("Load-balancing strategy"),
                value=balancing.strategy or "",
                choices=tuple(STRATEGIES),
                placeholder=DEFAULT_STRATEGY,
                help=gettext("How clients choose an instance for each request."),
            ),
            FormField(
                name="balancing.prefer_zone",
                label=gettext("Zone preference"),
                kind="number",
                value=format_number_field(balancing.prefer_zone),
                placeholder="0.7",
                help=gettext(
                    "Traffic stays in the caller's zone as long as at least this fraction (0 to 1) of the "
                    "zone's total weight is available."
                ),
            ),
            FormField(
                name="balancing.slow_start",
                label=gettext("Slow start (seconds)"),
                kind="number",
                value=format_number_field(balancing.slow_start),
                placeholder="30",
                help=gettext("How long a new instance takes to ramp up to its full weight."),
            ),
            FormField(
                name="protect_threshold",
                label=gettext("Protection threshold"),
                kind="number",
                value=format_number_field(settings.protect_threshold),
                placeholder="0.3",
                help=gettext(
                    "When the fraction of healthy instances (0 to 1) is at or below this value, unhealthy "
                    "instances also receive traffic. Leave empty to disable."
                ),
            ),
            *_make_proxy_fields(settings.proxy or ProxySettings()),
            *make_check_fields(settings.check),
            make_metadata_field(settings.metadata),
        )

    async def open_deletion(self, request: PageRequest) -> Action:
        service = read_service(request)
        stored = self._records.service_settings.get(service)
        effect = gettext(
            "The settings of this service and its instance clusters will be deleted, and clients will revert "
            "to their own settings or the defaults. Instances are not affected. "
        )
        if stored is not None and stored.balancing is not None and stored.balancing.split:
            kept = replace_split(ServiceSettings(), stored.balancing.split)
            call = make_service_call("set_settings", service, msgspec.to_builtins(kept))
            effect += gettext("The traffic split will be kept.")
        else:
            call = make_service_call("delete_settings", service)
            effect += gettext("If the service has no instances, it will be removed.")
        return Action(
            title=gettext("Delete settings for %(service)s", service=service.name),
            effect=effect,
            button=gettext("Delete settings"),
            make_call=lambda _: call.if_unchanged(stored),
            check_permission=lambda viewer: self._can.check_change_settings(viewer, service),
            result=gettext("Settings deleted for %(service)s.", service=service.name),
            back=lambda _: make_service_url(service) if self._services.get(service) else "/console/services",
            version=compute_version(stored),
            is_destructive=True,
        )

"""The durable records of service discovery: persistent instances, overrides, settings, and namespaces."""

from typing import Final, NamedTuple

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model import Entry, EntryRef, check_entry, check_metadata, check_weight, identifiers
from rollbook.model.balancing_settings import check_balancing
from rollbook.model.identifiers import ServiceKey
from rollbook.model.limits import check_fraction, check_length
from rollbook.model.proxy_settings import check_proxy_settings
from rollbook.model.records import (
    MIN_CHECK_INTERVAL,
    NACOS_OVERRIDE_REASON,
    NO_POD,
    Check,
    OnlineState,
    PersistentInstance,
    ServiceSettings,
    check_cluster_settings,
)
from rollbook.model.records import Namespace as Namespace  # noqa: PLC0414  # re-exported
from rollbook.model.records import Override as Override  # noqa: PLC0414  # re-exported
from rollbook.phrases import Phrase
from rollbook_registry.storage.core.record_kind import (
    RecordKind,
    UnreadableReason,
    UnreadableRecordError,
)

MAX_QUOTA: Final = 2**53


class PersistentInstanceChange(NamedTuple):
    ref: EntryRef
    instance: PersistentInstance | None


class OverrideChange(NamedTuple):
    ref: EntryRef
    override: Override | None


class ServiceSettingsChange(NamedTuple):
    service: ServiceKey
    settings: ServiceSettings | None


class NamespaceChange(NamedTuple):
    namespace: str
    record: Namespace | None


CatalogChange = PersistentInstanceChange | OverrideChange | ServiceSettingsChange | NamespaceChange


# --- keys ------------------------------------------------------------------------------------------------


def _format_service_key(service: ServiceKey) -> str:
    return f"{service.namespace}/{service.group}/{service.name}"


def _parse_service_key(parts: list[str]) -> ServiceKey:
    return identifiers.make_service_key(parts[2], namespace=parts[0], group=parts[1])


def _format_instance_key(ref: EntryRef) -> str:
    return f"{_format_service_key(ref.service_key)}/{ref.key}"


def _parse_instance_key(parts: list[str]) -> EntryRef:
    service = _parse_service_key(parts)
    ip, port, cluster, owner = identifiers.parse_instance_key(parts[3])
    ref = EntryRef(
        service=service.name,
        ip=ip,
        port=port,
        namespace=service.namespace,
        group=service.group,
        cluster=identifiers.check_cluster(cluster),
        owner=owner,
    )
    # Reject alternative spellings of an address, which would allow two records for one instance.
    if _format_instance_key(ref) != "/".join(parts):
        raise Problem(
            "bad_value", f"the key is not in its canonical form, which is {_format_instance_key(ref)}"
        )
    return ref


# --- checks ----------------------------------------------------------------------------------------------


def check_namespace_limits(record: Namespace) -> None:
    for field in ("title", "description"):
        check_length(getattr(record, field), field)
    for field in ("max_services", "max_instances"):
        quota = getattr(record, field)
        if quota is not None and not 0 <= quota <= MAX_QUOTA:
            raise bad_value(
                field, quota, Phrase("a non-negative integer, or unset to use the registry's limit")
            )


def _check_override_limits(override: Override) -> None:
    check_metadata(override.metadata)
    check_length(override.reason, "reason")


def _check_settings_limits(settings: ServiceSettings) -> None:
    check_metadata(settings.metadata)
    check_cluster_settings(settings.clusters)


def _check_stored_instance(ref: EntryRef, definition: PersistentInstance) -> None:
    # Handwritten records leave `ephemeral` at its default, so validate the entry with that default.
    entry = msgspec.structs.replace(definition.entry, ephemeral=True)
    check_entry(entry, "entry.", least_port=identifiers.NO_PORT)
    _check_stored_health_check(definition.check, "check")
    if entry.ref != ref:
        raise UnreadableRecordError(
            UnreadableReason.OTHER_INSTANCE, f"the value describes a different instance: {entry.ref}"
        )


def _normalize_override(override: Override) -> Override:
    """Clear the fields that do not describe the override's last change, and convert ``pod_values``.

    A registry preserves the fields that it does not know, so a stored author, pod, or online state can be
    left over from a previous change. Each of them is therefore stored with the time of its own change.
    """
    if override.made_by and override.made_at != override.at:
        override = msgspec.structs.replace(override, made_by="", made_at=0.0)
    if override.pod and override.pod_at != override.at:
        override = msgspec.structs.replace(override, pod="", pod_at=None)
    state = override.online_state
    if state is not None and state.at != override.at:
        state = None
    is_offline_pod = override.enabled is False and override.pod not in {"", NO_POD}
    if state is None and override.pod_values and is_offline_pod:
        state = OnlineState(reason=NACOS_OVERRIDE_REASON, at=override.at)
    return msgspec.structs.replace(override, online_state=state, pod_values=False)


def _check_stored_override(_: EntryRef, override: Override) -> None:
    if override.weight is not None:
        check_weight(override.weight)


def _check_stored_settings(_: ServiceKey, settings: ServiceSettings) -> None:
    check_fraction(settings.protect_threshold, "protect_threshold")
    _check_stored_health_check(settings.check, "check")
    for name, cluster in settings.clusters.items():
        _check_stored_health_check(cluster.check, f"clusters.{name}.check")
    if settings.balancing is not None:
        check_balancing(settings.balancing, "balancing.")
    if settings.proxy is not None:
        check_proxy_settings(settings.proxy)


def _check_stored_health_check(check: Check | None, field: str) -> None:
    """Reject only values that would prevent the check from running, since other limits vary by version."""
    if check is None:
        return
    if not check.interval >= MIN_CHECK_INTERVAL:
        raise Problem(
            "bad_value",
            f"invalid {field}.interval {check.interval}: must be at least {MIN_CHECK_INTERVAL} seconds",
        )
    for name in ("timeout", "failures", "successes"):
        if not getattr(check, name) > 0:
            raise Problem(
                "bad_value", f"invalid {field}.{name} {getattr(check, name)}: must be a positive number"
            )
    if check.port is not None:
        identifiers.check_port(check.port, f"{field}.port")


# --- kinds -----------------------------------------------------------------------------------------------


PERSISTENT_INSTANCES: Final = RecordKind(
    name="instance",
    key_format="NAMESPACE/GROUP/SERVICE/IP:PORT:CLUSTER",
    change=PersistentInstanceChange,
    model=PersistentInstance,
    format_key=_format_instance_key,
    parse_key=_parse_instance_key,
    check_stored=_check_stored_instance,
    nested_models=(Entry,),
)
OVERRIDES: Final = RecordKind(
    name="override",
    key_format="NAMESPACE/GROUP/SERVICE/IP:PORT:CLUSTER[:POD_UID]",
    change=OverrideChange,
    model=Override,
    format_key=_format_instance_key,
    parse_key=_parse_instance_key,
    normalize=_normalize_override,
    check_stored=_check_stored_override,
    check_limits=_check_override_limits,
)
SERVICE_SETTINGS: Final = RecordKind(
    name="service",
    key_format="NAMESPACE/GROUP/SERVICE",
    change=ServiceSettingsChange,
    model=ServiceSettings,
    format_key=_format_service_key,
    parse_key=_parse_service_key,
    check_stored=_check_stored_settings,
    check_limits=_check_settings_limits,
)
NAMESPACES: Final = RecordKind(
    name="namespace",
    key_format="NAMESPACE",
    change=NamespaceChange,
    model=Namespace,
    format_key=str,
    parse_key=lambda parts: identifiers.check_namespace(parts[0]),
    check_limits=check_namespace_limits,
)

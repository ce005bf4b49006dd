"""Converts ``ExternalInstance`` and ``ServicePolicy`` specs to the registry's records.

The operator and ``rollbook apply`` both use these functions, so a manifest is interpreted the same way with
or without Kubernetes. A spec is the mapping under a manifest's ``spec`` key, and the caller must have
validated its structure. An invalid value raises a ``Problem`` that names the field.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from rollbook.errors import bad_value, prefix_problem_field, problem_from_validation
from rollbook.model import Entry, check_entry, check_metadata
from rollbook.model.balancing_settings import MAX_SLOW_START_SECONDS, Balancing, check_balancing
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    NO_PORT,
    ServiceKey,
    check_group,
    check_namespace,
    check_service,
)
from rollbook.model.limits import check_fraction
from rollbook.model.proxy_settings import ProxySettings, check_proxy_settings
from rollbook.model.records import Check, PersistentInstance, ServiceSettings, validate_health_check
from rollbook.model.traffic_split import Subset
from rollbook_common.settings.parsing import parse_duration


def parse_instance_spec(spec: Mapping[str, Any], instance_id: str = "") -> PersistentInstance:
    entry = Entry(
        service=spec["service"],
        namespace=spec.get("namespace", DEFAULT_NAMESPACE),
        group=spec.get("group", DEFAULT_GROUP),
        ip=spec["ip"],
        port=spec["port"],
        cluster=spec.get("cluster", DEFAULT_CLUSTER),
        weight=float(spec.get("weight", 1)),
        enabled=spec.get("enabled", True),
        metadata=spec.get("metadata", {}),
        instance_id=instance_id,
        alive=spec.get("alive", True),
        ephemeral=False,
    )
    entry = check_entry(entry, "spec.", least_port=NO_PORT)
    return PersistentInstance(entry=entry, check=parse_check_spec(spec.get("check")))


def parse_service_spec(spec: Mapping[str, Any]) -> ServiceKey:
    return ServiceKey(
        check_namespace(spec.get("namespace", DEFAULT_NAMESPACE), "spec.namespace"),
        check_group(spec.get("group", DEFAULT_GROUP), "spec.group"),
        check_service(spec["service"], "spec.service"),
    )


def parse_policy_spec(spec: Mapping[str, Any]) -> tuple[ServiceKey, ServiceSettings]:
    key = parse_service_spec(spec)
    metadata = spec.get("metadata", {})
    check_metadata(metadata, "spec.metadata")
    return key, ServiceSettings(
        protect_threshold=check_fraction(spec.get("protectThreshold"), "spec.protectThreshold"),
        metadata=metadata,
        balancing=_parse_balancing_spec(spec.get("balancing")),
        proxy=_parse_proxy_spec(spec.get("proxy")),
        check=parse_check_spec(spec.get("check")),
    )


def parse_check_spec(spec: Mapping[str, Any] | None, field: str = "spec.check") -> Check | None:
    if spec is None:
        return None
    timings = {
        name: _parse_duration(f"{field}.{name}", spec[name])
        for name in ("interval", "timeout")
        if name in spec
    }
    try:
        check = msgspec.convert({**spec, **timings}, Check)
    except msgspec.ValidationError as error:
        raise prefix_problem_field(f"{field}.", problem_from_validation(error, Check)) from None
    return validate_health_check(check, field)


def _parse_balancing_spec(spec: Mapping[str, Any] | None) -> Balancing | None:
    if spec is None:
        return None
    # Check the ranges here, because check_balancing() would use the API's field names in its errors.
    field, text = "spec.balancing.slowStart", spec.get("slowStart")
    slow_start = None if text is None else _parse_duration(field, text)
    if slow_start is not None and slow_start > MAX_SLOW_START_SECONDS:
        raise bad_value(field, text, f"a duration between 0s and {MAX_SLOW_START_SECONDS:g}s")
    balancing = Balancing(
        strategy=spec.get("strategy"),
        prefer_zone=check_fraction(spec.get("preferZone"), "spec.balancing.preferZone"),
        slow_start=slow_start,
        split=msgspec.convert(spec.get("split", ()), tuple[Subset, ...]) or None,
    )
    return check_balancing(balancing, "spec.balancing.")


def _parse_proxy_spec(spec: Mapping[str, Any] | None) -> ProxySettings | None:
    if spec is None:
        return None
    text = spec.get("timeout")
    timeout = None if text is None else _parse_duration("spec.proxy.timeout", text)
    return check_proxy_settings(ProxySettings(timeout=timeout, attempts=spec.get("attempts")), "spec.proxy")


def _parse_duration(field: str, text: str) -> float:
    try:
        return parse_duration(text)
    except ValueError as error:
        raise bad_value(field, text, str(error)) from None

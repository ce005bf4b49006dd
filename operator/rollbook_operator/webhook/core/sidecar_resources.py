"""Fits the sidecar's resource requests and limits to the constraints of its pod and namespace.

Kubernetes rejects the entire pod if any container violates a LimitRange, a ResourceQuota, or the pod-level
``resources``. The API server enforces these after the webhook has run, so this module reproduces its rules
and picks the allowed values that are closest to the configured ones. It performs no I/O.

The configured values come from the chart value ``sidecar.resources`` and from the pod's annotations.
Throughout the module, ``section`` is either ``requests`` or ``limits``.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping
from decimal import ROUND_CEILING, ROUND_FLOOR, Decimal
from typing import Any, Final, NamedTuple

from rollbook_operator.core.pod_annotations import PodConfig
from rollbook_operator.core.quantities import parse_quantity, requests_within_limits

type ResourceRequirements = dict[str, dict[str, Any]]

RESOURCE_NAMES: Final = ("cpu", "memory", "ephemeral-storage")
QOS_RESOURCES: Final = ("cpu", "memory")
"""Resources that determine a pod's QoS class. If a quota covers one, every container must specify it."""

MEBI: Final = Decimal(1024) ** 2
UNBOUNDED: Final = Decimal("Infinity")
ZERO: Final = Decimal(0)

# Fallbacks for when Kubernetes requires a value but none is configured.
FALLBACK_REQUEST: Final = {"cpu": Decimal("0.01"), "memory": 40 * MEBI}
FALLBACK_LIMIT: Final = {"cpu": Decimal("0.2"), "memory": 256 * MEBI, "ephemeral-storage": 100 * MEBI}

MIN_LIMIT: Final = {"cpu": Decimal("0.1"), "memory": 48 * MEBI}
"""The lowest limits that are chosen automatically, although users can configure lower ones.

With less, the sidecar is OOM-killed or starts too slowly to pass its startup probe.
"""

FILES_WITHIN_MEMORY_LIMIT: Final = 12
"""The number of files of the maximum size that fit in the sidecar's default memory limit."""

MEMORY_PER_FILE_MIB: Final = 10
"""Covers a file's old and new content in the sidecar and on the volume, and its copy in the cache."""

XDS_MEMORY_MIB: Final = 8

DEFAULT_MEMORY_LIMIT_MIB: Final = 256


def merge_resources(
    defaults: Mapping[str, Mapping[str, Any]], overrides: Mapping[tuple[str, str], str]
) -> ResourceRequirements:
    """Apply overrides to the defaults.

    If an override would leave a request above its limit, the conflicting default is set to the same value.
    """
    result = {section: dict(quantities) for section, quantities in defaults.items()}
    for (section, resource), quantity in overrides.items():
        result.setdefault(section, {})[resource] = quantity
    for (section, resource), quantity in overrides.items():
        other = "limits" if section == "requests" else "requests"
        both = {(each, resource): result.get(each, {}).get(resource) for each in (section, other)}
        if (other, resource) not in overrides and not requests_within_limits(both):
            result[other][resource] = quantity
    return result


class NoResourcesLeftError(Exception):
    """The constraints leave too few resources for the sidecar. The message names the constraint."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ResourcePolicies:
    """The LimitRanges and ResourceQuotas of a Kubernetes namespace.

    Attributes:
        is_complete: Whether all policies have been loaded. If not, the required values are inferred from the
            pod's other containers.
    """

    limit_ranges: tuple[Mapping[str, Any], ...] = ()
    quotas: tuple[Mapping[str, Any], ...] = ()
    is_complete: bool = True

    def limit_range_items(self, *types: str) -> Iterator[Mapping[str, Any]]:
        """Yield the LimitRange items of the given types, ``Container`` or ``Pod``."""
        for limit_range in self.limit_ranges:
            for item in (limit_range.get("spec") or {}).get("limits") or []:
                if item.get("type") in types:
                    yield item


UNKNOWN_POLICIES: Final = ResourcePolicies(is_complete=False)


class _UpperBound(NamedTuple):
    value: Decimal
    source: str


class _PodResources:
    """The requests and limits of a pod before the sidecar is added."""

    def __init__(self, spec: Mapping[str, Any]) -> None:
        self.spec = spec
        self.containers = spec.get("containers") or []
        self.init_containers = spec.get("initContainers") or []
        self.pod_level = spec.get("resources") or {}

    def has_pod_level(self, resource: str) -> bool:
        """Return whether the pod sets a pod-level request or limit for the resource."""
        return any(resource in (self.pod_level.get(section) or {}) for section in ("requests", "limits"))

    def every_container_has(self, section: str, resource: str) -> bool:
        containers = [*self.containers, *self.init_containers]
        return all(_container_quantity(container, section, resource) for container in containers)

    def sum_containers(self, section: str, resource: str) -> Decimal:
        """Compute the pod's effective total in the same way as Kubernetes.

        The injected sidecar adds its own value to this total, or less if a mesh's init container starts
        before it and determines the total.
        """
        sidecars = highest = ZERO
        for container in self.init_containers:
            own = _container_quantity(container, section, resource)
            highest = max(highest, sidecars + own)
            if container.get("restartPolicy") == "Always":
                sidecars += own
        regular = sum(_container_quantity(container, section, resource) for container in self.containers)
        return max(highest, sidecars + regular)

    @property
    def is_best_effort(self) -> bool:
        return not any(
            self.has_pod_level(resource) or self.sum_containers(section, resource)
            for section in ("requests", "limits")
            for resource in QOS_RESOURCES
        )

    @property
    def is_guaranteed(self) -> bool:
        return not self.pod_level and all(
            _container_quantity(container, "limits", resource)
            and _container_quantity(container, "limits", resource)
            == _container_quantity(container, "requests", resource)
            for container in [*self.containers, *self.init_containers]
            for resource in QOS_RESOURCES
        )


def fit_sidecar_resources(
    spec: Mapping[str, Any], configured: Mapping[str, Mapping[str, Any]], policies: ResourcePolicies
) -> ResourceRequirements:
    """Return the configured requests and limits, adjusted to the nearest allowed values if necessary.

    Args:
        spec: The pod spec without the sidecar, after LimitRange defaults have been applied.
    """
    pod = _PodResources(spec)
    names = dict.fromkeys(RESOURCE_NAMES)
    for item in policies.limit_range_items("Container"):
        for quantities in item.values():
            names |= dict.fromkeys(quantities if isinstance(quantities, dict) else ())
    if pod.is_best_effort and any("NotBestEffort" in _quota_scopes(quota) for quota in policies.quotas):
        # Keep the pod BestEffort. A CPU or memory request would make it subject to the NotBestEffort quota,
        # which would then require requests on all its containers.
        names = {name: None for name in names if name not in QOS_RESOURCES}
    result: ResourceRequirements = {"requests": {}, "limits": {}}
    for name in names:
        given = {section: (configured.get(section) or {}).get(name) for section in ("requests", "limits")}
        request, limit = _choose_request_and_limit(name, given, pod, policies)
        if given["requests"] is None and request == limit:
            request = None  # Kubernetes defaults the request to the limit
        for section, chosen in (("requests", request), ("limits", limit)):
            if chosen is not None:
                is_given = parse_quantity(given[section]) == chosen
                result[section][name] = given[section] if is_given else _format_quantity(name, chosen)
    return {section: quantities for section, quantities in result.items() if quantities}


def _choose_request_and_limit(
    name: str, given: Mapping[str, Any], pod: _PodResources, policies: ResourcePolicies
) -> tuple[Decimal | None, Decimal | None]:
    request, limit = parse_quantity(given["requests"]), parse_quantity(given["limits"])
    ranges = [
        item
        for item in policies.limit_range_items("Container")
        if any(name in _get_mapping(item, key) for key in item)
    ]
    low = max((_quantity_or_zero(_get_mapping(item, "min").get(name)) for item in ranges), default=ZERO)
    ratios = [
        _get_mapping(item, "maxLimitRequestRatio").get(name)
        for item in policies.limit_range_items("Container", "Pod")
    ]
    ratio = min((_quantity_or_zero(each) for each in ratios if each is not None), default=None)
    if name not in RESOURCE_NAMES:  # an extended resource, such as a GPU
        if low or ratio:
            raise NoResourcesLeftError(
                f"the namespace's LimitRange requires {name}, which the sidecar does not use"
            )
        return ZERO, ZERO

    least = max(request or ZERO, min(MIN_LIMIT.get(name, ZERO), limit or UNBOUNDED))
    if request is None and (limit is not None or ranges or _is_required("requests", name, pod, policies)):
        request = limit or FALLBACK_REQUEST.get(name, ZERO)
    if limit is None and (ranges or _is_required("limits", name, pod, policies)):
        limit = max(FALLBACK_LIMIT[name], request or ZERO)
    if limit is not None:
        bound = min(_find_upper_bounds("limits", name, pod, policies))
        limit = _round_quantity(name, min(max(limit, low), bound.value), ROUND_FLOOR)
        if limit < max(least, low):
            raise NoResourcesLeftError(_explain_shortage("limits", name, max(least, low), bound))
    if pod.has_pod_level(name) or request is not None:
        low = max(low, ZERO if ratio is None else (limit or ZERO) / ratio)
        request = _choose_request(name, request or ZERO, limit, low, pod, policies)
    return request, limit


def _is_required(section: str, name: str, pod: _PodResources, policies: ResourcePolicies) -> bool:
    """Return whether omitting the value would get the pod rejected or change its QoS class."""
    if name not in QOS_RESOURCES:
        return False
    if pod.is_guaranteed or not policies.is_complete:
        return pod.every_container_has(section, name)
    return any(_quota_keys(quota, section, name) for quota in policies.quotas if _quota_applies(quota, pod))


def _choose_request(
    name: str,
    request: Decimal,
    limit: Decimal | None,
    low: Decimal,
    pod: _PodResources,
    policies: ResourcePolicies,
) -> Decimal:
    bound = min(_find_upper_bounds("requests", name, pod, policies))
    if pod.has_pod_level(name):
        request = min(request, max(bound.value, ZERO))  # use only the remainder, which may be zero
    elif pod.is_guaranteed and limit is not None and name in QOS_RESOURCES:
        request = limit
    request = _round_quantity(name, max(request, low), ROUND_CEILING)
    if request > bound.value:
        raise NoResourcesLeftError(_explain_shortage("requests", name, request, bound))
    return request


def _find_upper_bounds(
    section: str, name: str, pod: _PodResources, policies: ResourcePolicies
) -> Iterator[_UpperBound]:
    yield _UpperBound(UNBOUNDED, "")
    for item in policies.limit_range_items("Container"):
        if name in _get_mapping(item, "max"):
            yield _UpperBound(_quantity_or_zero(item["max"][name]), "a LimitRange")
    total = pod.sum_containers(section, name)
    pod_level = (pod.pod_level.get(section) or {}).get(name)
    if pod_level is not None:
        # Quotas and LimitRanges use the pod-level value instead of the sum over containers. Container
        # requests must add up to no more than this value, whereas each limit is compared with it separately.
        left = _quantity_or_zero(pod_level) - (total if section == "requests" else ZERO)
        yield _UpperBound(left, "the pod's spec.resources")
        return
    for item in policies.limit_range_items("Pod"):
        if name in _get_mapping(item, "max"):
            yield _UpperBound(_quantity_or_zero(item["max"][name]) - total, "a pod-level LimitRange")
    for quota in policies.quotas:
        if _quota_applies(quota, pod):
            used = _get_mapping(quota.get("status") or {}, "used")
            for key in _quota_keys(quota, section, name):
                left = _quantity_or_zero(_quota_limits(quota)[key]) - _quantity_or_zero(used.get(key)) - total
                yield _UpperBound(left, f"the ResourceQuota {quota['metadata']['name']}")


def _quota_limits(quota: Mapping[str, Any]) -> Mapping[str, Any]:
    return _get_mapping(quota.get("status") or {}, "hard") or _get_mapping(quota.get("spec") or {}, "hard")


def _quota_keys(quota: Mapping[str, Any], section: str, name: str) -> list[str]:
    """Return the quota keys that apply to this value. A bare name such as ``cpu`` means ``requests.cpu``."""
    keys = (f"{section}.{name}", *([name] if section == "requests" else []))
    return [key for key in keys if key in _quota_limits(quota)]


def _quota_applies(quota: Mapping[str, Any], pod: _PodResources) -> bool:
    return all(_matches_scope(scope, rule, pod.spec) for scope, rule in _quota_scopes(quota).items())


def _quota_scopes(quota: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    spec = quota.get("spec") or {}
    rules = (spec.get("scopeSelector") or {}).get("matchExpressions") or []
    return {scope: {"operator": "Exists"} for scope in spec.get("scopes") or []} | {
        rule["scopeName"]: rule for rule in rules
    }


def _matches_scope(scope: str, rule: Mapping[str, Any], spec: Mapping[str, Any]) -> bool:
    """Return whether a quota scope matches the pod, assuming that its sidecar has requests.

    Unknown scopes are assumed to match.
    """
    match scope:
        case "BestEffort":
            return False
        case "Terminating" | "NotTerminating":
            return (spec.get("activeDeadlineSeconds") is not None) is (scope == "Terminating")
        case "PriorityClass":
            own = spec.get("priorityClassName") or ""
            return {
                "Exists": bool(own),
                "DoesNotExist": not own,
                "In": own in (rule.get("values") or []),
                "NotIn": own not in (rule.get("values") or []),
            }.get(rule.get("operator", ""), True)
        case _:
            return True


def _explain_shortage(section: str, name: str, needed: Decimal, bound: _UpperBound) -> str:
    left = _format_quantity(name, max(_round_quantity(name, bound.value, ROUND_FLOOR), ZERO))
    return (
        f"the sidecar needs {section}.{name}={_format_quantity(name, needed)}, "
        f"but {bound.source} leaves only {left}"
    )


def _container_quantity(container: Mapping[str, Any], section: str, name: str) -> Decimal:
    return _quantity_or_zero(_get_mapping(container.get("resources") or {}, section).get(name))


def _get_mapping(holder: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    found = holder.get(key)
    return found if isinstance(found, dict) else {}


def _quantity_or_zero(quantity: object) -> Decimal:
    return parse_quantity(quantity) or ZERO


def _round_quantity(name: str, value: Decimal, rounding: str) -> Decimal:
    """Round to the precision that Kubernetes uses: millicores for CPU, and whole units otherwise."""
    if not value.is_finite():
        return value
    return value.quantize(Decimal("0.001") if name == "cpu" else Decimal(1), rounding=rounding)


def _format_quantity(name: str, value: Decimal) -> str:
    if name == "cpu":
        return f"{int(value * 1000)}m"
    return f"{int(value / MEBI)}Mi" if value and value % MEBI == 0 else str(int(value))


def raise_memory_limit(resources: Mapping[str, Any], config: PodConfig) -> Mapping[str, Any]:
    """Raise the sidecar's memory limit for xDS and for many mounted files, which are never evicted."""
    limits = resources.get("limits") or {}
    limit = parse_quantity(limits.get("memory"))
    extra_files = max(len(config.configs) - FILES_WITHIN_MEMORY_LIMIT, 0)
    extra = extra_files * MEMORY_PER_FILE_MIB + config.xds * XDS_MEMORY_MIB
    if not limit or not extra:
        return resources
    memory = f"{math.ceil(limit / MEBI) + extra}Mi"
    return {**resources, "limits": {**limits, "memory": memory}}

"""Parses and validates Rollbook's pod annotations.

The operator uses the result to register a pod, and the webhook uses it to configure the sidecar. Parsing
performs no I/O, and it collects all problems instead of stopping at the first, so that users can fix them in
one pass.
"""

import dataclasses
import ipaddress
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from rollbook.errors import Problem
from rollbook.model import (
    MAX_TIMING_MS,
    TIMING_KEYS,
    check_metadata,
    check_weight,
    identifiers,
    limits,
    read_timing_ms,
)
from rollbook.model.configs import ACCEPTED_CONFIG_TAG, check_config_tag
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE
from rollbook_common.configs import mount_options
from rollbook_common.grpc.xds_bootstrap import GRPC_PORT_KEY
from rollbook_common.kubernetes import pod_service_and_ports
from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX, ExtraService
from rollbook_common.program.wording import format_count
from rollbook_common.settings.declarations import find_closest_name
from rollbook_common.settings.parsing import parse_duration
from rollbook_operator.core.quantities import requests_within_limits
from rollbook_operator.core.sidecar_settings import parse_sidecar_settings

PREFIX: Final = "rollbook.io/"
METADATA_PREFIX: Final = "metadata.rollbook.io/"

MANAGED_LABEL: Final = "rollbook.io/managed"
"""Label that the webhook adds to pods that use Rollbook, because watches cannot filter by annotation."""
NACOS_POD_LABEL: Final = "rollbook.io/nacos-pod"

NO_SIDECAR: Final = "status.rollbook.io/no-sidecar"
"""Annotation in which the webhook records why it did not inject a sidecar."""

NO_CONFIGS: Final = "status.rollbook.io/no-configs"
"""Annotation in which the webhook records why it did not mount the requested configurations."""

WARNINGS: Final = "status.rollbook.io/warnings"
"""Annotation in which the webhook records its other warnings, one per line."""

REGISTER: Final = pod_service_and_ports.REGISTER
SERVICE: Final = pod_service_and_ports.SERVICE
PORT: Final = pod_service_and_ports.PORT
NAMESPACE: Final = pod_service_and_ports.NAMESPACE
GROUP: Final = pod_service_and_ports.GROUP
CLUSTER: Final = f"{PREFIX}cluster"
WEIGHT: Final = f"{PREFIX}weight"
INSTANCE_ID: Final = f"{PREFIX}instance-id"
PREFERRED_NETWORKS: Final = f"{PREFIX}preferred-networks"
HEALTH_CHECK: Final = f"{PREFIX}health-check"
HEARTBEAT_INTERVAL: Final = f"{PREFIX}heartbeat-interval"
UNHEALTHY_AFTER: Final = f"{PREFIX}unhealthy-after"
REMOVE_AFTER: Final = f"{PREFIX}remove-after"
SUBSCRIBE: Final = f"{PREFIX}subscribe"
INJECT: Final = f"{PREFIX}inject"
DRAIN_TIMEOUT: Final = f"{PREFIX}drain-timeout"
LINGER: Final = f"{PREFIX}linger"
READINESS_GATE: Final = f"{PREFIX}readiness-gate"
SIDECAR_RESOURCES: Final = f"{PREFIX}sidecar-resources"
SIDECAR_SETTINGS: Final = f"{PREFIX}sidecar-settings"
NACOS_CLIENT: Final = f"{PREFIX}nacos-client"
WAIT_FOR_REGISTRY: Final = f"{PREFIX}wait-for-registry"
PLAIN_LISTS: Final = f"{PREFIX}plain-lists"
XDS: Final = f"{PREFIX}xds"
GRPC_PORT: Final = f"{PREFIX}grpc-port"
CONFIGS: Final = f"{PREFIX}configs"
CONFIGS_PATH: Final = f"{PREFIX}configs-path"
CONFIGS_CONTAINERS: Final = f"{PREFIX}configs-containers"
CONFIGS_RELOAD: Final = f"{PREFIX}configs-reload"
CONFIGS_TAG: Final = f"{PREFIX}configs-tag"
CONFIG_ANNOTATIONS: Final = (CONFIGS, CONFIGS_PATH, CONFIGS_CONTAINERS, CONFIGS_RELOAD, CONFIGS_TAG)

DEFAULT_INSTANCE_ID: Final = "{service}:{port}:{pod}"
DEFAULT_CONFIGS_PATH: Final = "/etc/rollbook/configs"
ACCEPTED_DURATION: Final = "a duration such as 500ms, 15s or 2m"
MAX_HOOK_SECONDS: Final = 3600  # the maximum that the sidecar accepts

type Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_MAX_SHOWN_CHARS: Final = 80
_MAX_WARNINGS: Final = 20
_RESOURCE_PATTERN = re.compile(
    r"(?P<section>requests|limits)\.(?P<resource>cpu|memory|ephemeral-storage)"
    r"=(?P<quantity>\d{1,15}(?:\.\d{1,9})?(?:m|k|[MGTPE]|[KMGTPE]i)?)"
)
_CONTAINER_NAME_PATTERN = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_HEALTH_CHECK_PATTERN = re.compile(r"tcp|none|http:/(?!/)[!-\"$-~]*")

SPEC_FIELDS: Final = {
    SERVICE: "service",
    PORT: "ports",
    NAMESPACE: "namespace",
    GROUP: "group",
    CLUSTER: "cluster",
    WEIGHT: "weight",
    INSTANCE_ID: "instanceId",
    PREFERRED_NETWORKS: "preferredNetworks",
}
"""Maps annotations to the equivalent fields in the ``spec`` of a ServiceRegistration."""


@dataclasses.dataclass(frozen=True)
class AnnotationProblem:
    """An invalid annotation. Its string form is shown in Events and when a pod is rejected.

    Attributes:
        accepted: Noun phrase that completes "must be ...". For an unknown annotation, it is a hint that lists
            the supported annotations instead.
        registration: Name of the ServiceRegistration that supplied the value, or empty if the value comes
            from the pod itself.
    """

    annotation: str
    value: str
    accepted: str
    registration: str = ""

    def __str__(self) -> str:
        is_size = self.annotation == f"{METADATA_PREFIX}*"
        if self.registration and self.annotation.startswith(SERVICES_PREFIX):
            return (
                f"invalid service {self.annotation.removeprefix(SERVICES_PREFIX)!r} in spec.extraServices of "
                f"ServiceRegistration {self.registration}: must be {self.accepted}"
            )
        if self.registration:
            field = SPEC_FIELDS.get(self.annotation, "metadata")
            value = f"({self.value})" if is_size else repr(self.value)
            return (
                f"invalid spec.{field} {value} in ServiceRegistration {self.registration}: "
                f"must be {self.accepted}"
            )
        if is_size:
            return f"invalid annotations {self.annotation} ({self.value}): must be {self.accepted}"
        if self.annotation.startswith(PREFIX) and self.annotation not in KNOWN_ANNOTATIONS:
            return f"unknown annotation {self.annotation}: {self.accepted}"
        shown = f"{self.value[:_MAX_SHOWN_CHARS]}…" if len(self.value) > _MAX_SHOWN_CHARS else self.value
        value = repr(shown) if shown else "(missing or empty)"
        return f"invalid annotation {self.annotation} {value}: must be {self.accepted}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class PodConfig:
    """The parsed annotations of a pod. All durations are in seconds.

    Attributes:
        inject: Whether to inject a sidecar. If ``None``, the pod gets a sidecar when it registers a service,
            mounts configurations, or uses xDS or a Nacos client.
        ports: Ports to register, each as a separate instance.
        extra_services: Additional services for the sidecar to register. The webhook fills this in, because
            an invalid extra service must not invalidate a running pod's other annotations.
        cluster: Instance cluster. If empty, the node's zone is used.
        metadata: Instance metadata, including the Nacos ``preserved.*`` timeouts in milliseconds.
        preferred_networks: Networks in order of preference. The pod registers its address in the first
            network that contains one.
        health_check: ``tcp``, ``http:/path``, or ``none``. If empty, the sidecar's default applies.
        drain_timeout: How long to wait for subscribers. If ``None``, it is derived from the grace period.
        linger: How long to wait for late requests. If ``None``, it is derived from the grace period.
        readiness_gate: Whether to add the readiness gate. If ``None``, see `needs_default_gate`.
        sidecar_resources: Quantities keyed by section and resource, such as ``("requests", "cpu")``.
        sidecar_settings: Values of sidecar settings, keyed by field name, that override the chart's.
        nacos_clients: The frameworks through which the application registers itself or calls services.
        wait_for_registry: Whether a Nacos application waits for the registry before it starts. If ``None``,
            it waits unless the sidecar may need a regular container, such as a mesh proxy, to connect.
        plain_lists: Whether a Spring application receives instance lists without repeated entries.
        configs: Configurations to mount as files, in the syntax that the sidecar expects.
        configs_containers: Containers that mount the files. If empty, all containers mount them, or only the
            main container when reloading uses a signal.
        configs_reload: How to notify the application of changes. If empty, it is not notified.
    """

    register: bool = False
    inject: bool | None = None
    service: str = ""
    ports: tuple[pod_service_and_ports.InstancePort, ...] = ()
    extra_services: tuple[ExtraService, ...] = ()
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    cluster: str = ""
    weight: float = 1.0
    metadata: Mapping[str, str] = dataclasses.field(default_factory=dict)
    instance_id: str = DEFAULT_INSTANCE_ID
    preferred_networks: tuple[Network, ...] = ()
    health_check: str = ""
    heartbeat_interval: float | None = None
    unhealthy_after: float | None = None
    remove_after: float | None = None
    subscribe: tuple[str, ...] = ()
    drain_timeout: float | None = None
    linger: float | None = None
    readiness_gate: bool | None = None
    sidecar_resources: Mapping[tuple[str, str], str] = dataclasses.field(default_factory=dict)
    sidecar_settings: Mapping[str, str] = dataclasses.field(default_factory=dict)
    nacos_clients: frozenset[str] = frozenset()
    wait_for_registry: bool | None = None
    plain_lists: bool = False
    xds: bool = False
    configs: tuple[str, ...] = ()
    configs_path: str = DEFAULT_CONFIGS_PATH
    configs_containers: tuple[str, ...] = ()
    configs_reload: str = ""
    configs_tag: str = ""

    @property
    def may_have_instances(self) -> bool:
        return self.register or bool(self.nacos_clients)

    @property
    def has_sidecar(self) -> bool:
        """Whether the annotations request a sidecar. The webhook may still be unable to inject it."""
        return (
            (self.may_have_instances or self.xds or bool(self.configs))
            if self.inject is None
            else self.inject
        )


class _InvalidValue(Exception):  # noqa: N818  # internal control flow, not an error
    """Raised by a parser to override the annotation's default description of the accepted values."""


def _parse_bool(text: str) -> bool:
    return {"true": True, "false": False}[text]


def _parse_limited_duration(text: str, highest: float = MAX_TIMING_MS / 1000, label: str = "24h") -> float:
    seconds = parse_duration(text)
    if seconds > highest:
        raise _InvalidValue(f"a duration of at most {label}")
    return seconds


def _parse_hook_duration(text: str) -> float:
    return _parse_limited_duration(text, MAX_HOOK_SECONDS, "1h")


def _parse_heartbeat_timing(text: str) -> float:
    seconds = _parse_limited_duration(text)
    if round(seconds * 1000) < 1:
        raise _InvalidValue("a duration of at least 1ms")
    return seconds


def _parse_id_template(text: str) -> str:
    identifiers.check_id_template(text)
    if not text or len(text) > identifiers.MAX_ID_LENGTH:
        raise _InvalidValue(
            f"{identifiers.ACCEPTED_ID_TEMPLATE}, and is 1 to {identifiers.MAX_ID_LENGTH} characters long"
        )
    return text


def _parse_preferred_networks(text: str) -> tuple[Network, ...]:
    return tuple(ipaddress.ip_network(part.strip(), strict=False) for part in text.split(","))


def _parse_health_check(text: str) -> str:
    if not _HEALTH_CHECK_PATTERN.fullmatch(text):
        raise ValueError(text)
    return text


def _parse_resources(text: str) -> dict[tuple[str, str], str]:
    found = [_RESOURCE_PATTERN.fullmatch(part.strip()) for part in text.split(",")]
    result = {(part["section"], part["resource"]): part["quantity"] for part in found if part is not None}
    if len(result) < len(found):
        raise ValueError(text)
    if not requests_within_limits(result):
        raise _InvalidValue(f"{_FORMATS[SIDECAR_RESOURCES].accepted}, in which no request exceeds its limit")
    return result


def _parse_subscriptions(text: str) -> tuple[str, ...]:
    result = tuple(filter(None, (part.strip() for part in text.split(","))))
    for part in result:
        try:
            identifiers.parse_service_name(part, SUBSCRIBE)
        except Problem:
            raise ValueError(text) from None
    return result


def _parse_configs(text: str) -> tuple[str, ...]:
    if not mount_options.parse_config_files(text, CONFIGS, DEFAULT_NAMESPACE):
        raise ValueError(text)
    return tuple(filter(None, (part.strip() for part in text.split(","))))


def _parse_container_names(text: str) -> tuple[str, ...]:
    names = tuple(part.strip() for part in text.split(","))
    if not all(_CONTAINER_NAME_PATTERN.fullmatch(name) for name in names):
        raise ValueError(text)
    return names


def parse_nacos_clients(text: str) -> frozenset[str]:
    kinds = frozenset(part.strip().lower() for part in text.split(","))
    if not kinds <= {"spring", "dubbo", "other"}:
        raise ValueError(text)
    return kinds


def _parse_reload(text: str) -> str:
    mount_options.parse_reload_target(text, CONFIGS_RELOAD)
    return text


class _Format(NamedTuple):
    """Describes how to parse one annotation.

    Attributes:
        accepted: Description of the accepted values, used unless the parser's error provides its own.
    """

    field: str
    parse: Callable[[str], Any]
    accepted: str = ""


_FORMATS: Final = {
    REGISTER: _Format("register", _parse_bool, '"true" or "false"'),
    SERVICE: _Format("service", identifiers.check_service),
    NAMESPACE: _Format("namespace", identifiers.check_namespace),
    GROUP: _Format("group", identifiers.check_group),
    CLUSTER: _Format("cluster", identifiers.check_cluster),
    WEIGHT: _Format(
        "weight", lambda text: check_weight(float(text)), f"a number between 0 and {limits.MAX_WEIGHT:g}"
    ),
    INSTANCE_ID: _Format("instance_id", _parse_id_template),
    PREFERRED_NETWORKS: _Format(
        "preferred_networks", _parse_preferred_networks, "a list of CIDR ranges such as 10.0.0.0/8,fd00::/8"
    ),
    HEALTH_CHECK: _Format(
        "health_check",
        _parse_health_check,
        "tcp, none, or http:/path, where the path is printable ASCII without spaces or '#'",
    ),
    HEARTBEAT_INTERVAL: _Format("heartbeat_interval", _parse_heartbeat_timing, ACCEPTED_DURATION),
    UNHEALTHY_AFTER: _Format("unhealthy_after", _parse_heartbeat_timing, ACCEPTED_DURATION),
    REMOVE_AFTER: _Format("remove_after", _parse_heartbeat_timing, ACCEPTED_DURATION),
    SUBSCRIBE: _Format(
        "subscribe",
        _parse_subscriptions,
        "a list of services such as orders,shop/stock, each written as [namespace/][group@@]name",
    ),
    INJECT: _Format("inject", _parse_bool, '"true" or "false"'),
    DRAIN_TIMEOUT: _Format("drain_timeout", _parse_hook_duration, ACCEPTED_DURATION),
    LINGER: _Format("linger", _parse_hook_duration, ACCEPTED_DURATION),
    READINESS_GATE: _Format("readiness_gate", _parse_bool, '"true" or "false"'),
    SIDECAR_RESOURCES: _Format(
        "sidecar_resources",
        _parse_resources,
        "a list of quantities such as requests.cpu=20m,limits.memory=256Mi",
    ),
    SIDECAR_SETTINGS: _Format(
        "sidecar_settings", lambda text: parse_sidecar_settings(text, SIDECAR_SETTINGS)
    ),
    NACOS_CLIENT: _Format(
        "nacos_clients", parse_nacos_clients, "spring, dubbo, other, or a list such as spring,dubbo"
    ),
    WAIT_FOR_REGISTRY: _Format("wait_for_registry", _parse_bool, '"true" or "false"'),
    PLAIN_LISTS: _Format("plain_lists", _parse_bool, '"true" or "false"'),
    XDS: _Format("xds", _parse_bool, '"true" or "false"'),
    CONFIGS: _Format("configs", _parse_configs, mount_options.ACCEPTED_CONFIG_FILES),
    CONFIGS_PATH: _Format(
        "configs_path",
        mount_options.check_mount_path,
        "an absolute path without ':' or '..', such as /config",
    ),
    CONFIGS_CONTAINERS: _Format(
        "configs_containers", _parse_container_names, "a list of container names such as app,worker"
    ),
    CONFIGS_RELOAD: _Format("configs_reload", _parse_reload, mount_options.ACCEPTED_RELOAD),
    CONFIGS_TAG: _Format("configs_tag", check_config_tag, ACCEPTED_CONFIG_TAG),
}

KNOWN_ANNOTATIONS: Final = tuple(dict.fromkeys((REGISTER, SERVICE, PORT, GRPC_PORT, *_FORMATS)))
"""All supported annotations except ``metadata.rollbook.io/<key>`` and ``services.rollbook.io/<name>``."""


def has_rollbook_annotations(annotations: Mapping[str, str]) -> bool:
    return any(key.startswith((PREFIX, METADATA_PREFIX, SERVICES_PREFIX)) for key in annotations)


def list_webhook_warnings(metadata: Mapping[str, Any]) -> list[str]:
    text: str = (metadata.get("annotations") or {}).get(WARNINGS, "")
    return text.splitlines()[:_MAX_WARNINGS]


def parse_annotations(
    pod: Mapping[str, Any], default_namespace: str = DEFAULT_NAMESPACE
) -> PodConfig | list[AnnotationProblem]:
    """Return the pod's parsed annotations, or a list of all problems if any annotation is invalid."""
    annotations: Mapping[str, str] = (pod.get("metadata") or {}).get("annotations") or {}
    values: dict[str, Any] = {"namespace": default_namespace}
    problems = [
        *_parse_values(annotations, values),
        *_find_instances(pod, annotations, values),
        *_find_metadata_problems(annotations),
    ]
    metadata = _read_metadata(annotations, values)
    problems += _find_grpc_port(pod, annotations, metadata)
    config = PodConfig(**values, metadata=metadata)
    problems += _compare_timings(config, annotations)
    problems += [
        AnnotationProblem(annotation, text, _suggest_annotation(annotation))
        for annotation, text in annotations.items()
        if annotation.startswith(PREFIX) and annotation not in KNOWN_ANNOTATIONS
    ]
    return problems or config


def _parse_values(annotations: Mapping[str, str], values: dict[str, Any]) -> Iterator[AnnotationProblem]:
    """Parse each annotation into ``values``, and yield a problem for each invalid one."""
    for annotation, (field, parse, accepted) in _FORMATS.items():
        if annotation not in annotations:
            continue
        text = annotations[annotation]
        try:
            values[field] = parse(text.strip())
        except _InvalidValue as invalid:
            yield AnnotationProblem(annotation, text, str(invalid))
        except Problem as problem:
            yield AnnotationProblem(annotation, text, problem.accepted)
        except ValueError, KeyError:
            yield AnnotationProblem(annotation, text, accepted)


def _find_instances(
    pod: Mapping[str, Any], annotations: Mapping[str, str], values: dict[str, Any]
) -> Iterator[AnnotationProblem]:
    """Add the ports to ``values``, along with the service name if it has to be taken from a label."""
    registers = values.get("register", False)
    if registers and SERVICE not in annotations:
        values["service"] = pod_service_and_ports.service_from_labels(
            (pod.get("metadata") or {}).get("labels") or {}
        )
        if not values["service"]:
            labels = ", ".join(pod_service_and_ports.SERVICE_LABELS)
            yield AnnotationProblem(
                SERVICE, "", f"a service name, unless the pod has one of the labels {labels}"
            )
    if registers or PORT in annotations:
        try:
            values["ports"] = pod_service_and_ports.parse_pod_ports(
                annotations.get(PORT), pod.get("spec") or {}
            )
        except ValueError as error:
            yield AnnotationProblem(PORT, annotations.get(PORT, ""), str(error))


def _find_grpc_port(
    pod: Mapping[str, Any], annotations: Mapping[str, str], metadata: dict[str, str]
) -> Iterator[AnnotationProblem]:
    """Add the port that xDS clients connect to, if the pod specifies one, to the instance metadata."""
    if GRPC_PORT not in annotations:
        return
    text = annotations[GRPC_PORT].strip()
    declared = pod_service_and_ports.declared_ports(pod.get("spec") or {})
    by_name = {
        p["name"]: p["containerPort"] for p in declared if p.get("name") and p.get("protocol", "TCP") == "TCP"
    }
    number = int(text) if re.fullmatch(r"[0-9]{1,5}", text) else by_name.get(text, 0)
    if 1 <= number <= identifiers.MAX_PORT:
        metadata[GRPC_PORT_KEY] = str(number)
    else:
        accepted = (
            f"a port number between 1 and {identifiers.MAX_PORT} or the name of a TCP container port "
            f"(declared port names: {', '.join(sorted(by_name)) or 'none'})"
        )
        yield AnnotationProblem(GRPC_PORT, annotations[GRPC_PORT], accepted)


def _compare_timings(config: PodConfig, annotations: Mapping[str, str]) -> Iterator[AnnotationProblem]:
    interval, unhealthy, remove = config.heartbeat_interval, config.unhealthy_after, config.remove_after
    if interval is not None and unhealthy is not None and interval >= unhealthy:
        accepted = f"less than {UNHEALTHY_AFTER} ({unhealthy:g}s)"
        yield AnnotationProblem(HEARTBEAT_INTERVAL, annotations[HEARTBEAT_INTERVAL], accepted)
    if unhealthy is not None and remove is not None and unhealthy > remove:
        accepted = f"at most {REMOVE_AFTER} ({remove:g}s)"
        yield AnnotationProblem(UNHEALTHY_AFTER, annotations[UNHEALTHY_AFTER], accepted)


def find_nearest_annotation(name: str, *, min_similarity: float = 0.6) -> str:
    """Return the annotation that most resembles a name without a prefix, or an empty string."""
    names = [known.removeprefix(PREFIX) for known in KNOWN_ANNOTATIONS]
    nearest = find_closest_name(name.lower(), names, min_similarity=min_similarity)
    return nearest and PREFIX + nearest


def _suggest_annotation(annotation: str) -> str:
    if nearest := find_nearest_annotation(annotation.removeprefix(PREFIX)):
        return f"did you mean {nearest}?"
    supported = (*KNOWN_ANNOTATIONS, f"{SERVICES_PREFIX}<name>", f"{METADATA_PREFIX}<key>")
    return f"check the spelling (supported: {', '.join(supported)})"


def _read_metadata(annotations: Mapping[str, str], values: Mapping[str, Any]) -> dict[str, str]:
    """Return the instance metadata, with the heartbeat timings stored under the keys that Nacos uses."""
    metadata = {
        annotation.removeprefix(METADATA_PREFIX): value
        for annotation, value in annotations.items()
        if annotation.startswith(METADATA_PREFIX)
    }
    fields = ("heartbeat_interval", "unhealthy_after", "remove_after")
    timings = {
        key: str(round(values[field] * 1000))
        for key, field in zip(TIMING_KEYS, fields, strict=True)
        if field in values
    }
    return metadata | timings


def _find_metadata_problems(annotations: Mapping[str, str]) -> Iterator[AnnotationProblem]:
    metadata = _read_metadata(annotations, {})
    for key in TIMING_KEYS:
        try:
            read_timing_ms(metadata, key)
        except Problem as problem:
            yield AnnotationProblem(f"{METADATA_PREFIX}{key}", metadata[key], problem.accepted)
    try:
        check_metadata(metadata)
    except Problem as problem:
        if problem.field == "metadata":
            size = sum(len(key.encode()) + len(value.encode()) for key, value in metadata.items())
            shown = f"{format_count(len(metadata), 'pair')}, {size} bytes"
            yield AnnotationProblem(f"{METADATA_PREFIX}*", shown, limits.ACCEPTED_METADATA)

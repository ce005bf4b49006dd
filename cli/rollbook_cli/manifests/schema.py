"""Defines the manifest format that ``rollbook apply`` reads and ``rollbook export`` writes.

``ExternalInstance`` and ``ServicePolicy`` follow the schemas of the custom resources, so the same file works
with ``kubectl``. Durations, addresses and instance keys are normalized during parsing, so that equivalent
records compare equal. This module performs no I/O.
"""

import contextlib
import math
import re
from decimal import Decimal
from typing import Any, Final, Literal

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook.model.configs import BETA, TAG_PREFIX, check_gray_ips, guess_config_type
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    ServiceKey,
    check_ip,
    format_instance_key,
    parse_instance_key,
)
from rollbook.model.records import CheckType, ClusterSettings, ServiceSettings, check_cluster_settings
from rollbook_common.api.record_specs import parse_check_spec, parse_policy_spec
from rollbook_common.settings.parsing import ACCEPTED_DURATION, parse_duration

API_VERSION: Final = "rollbook.io/v1alpha1"

MAX_RESOURCE_NAME_LENGTH: Final = 253


class _Spec(msgspec.Struct, frozen=True, kw_only=True, rename="camel", forbid_unknown_fields=True, gc=False):
    """Base class for specs. Setting a field to its default is equivalent to omitting it."""


class CheckSpec(_Spec, frozen=True, kw_only=True):
    type: CheckType = "tcp"
    path: str = "/"
    port: int | None = None
    interval: str | float = "5s"
    timeout: str | float = "1s"
    failures: int = 3
    successes: int = 1

    def __post_init__(self) -> None:
        for field in ("interval", "timeout"):
            msgspec.structs.force_setattr(self, field, _normalize_duration(field, getattr(self, field)))


class SubsetSpec(_Spec, frozen=True, kw_only=True):
    selector: str
    percent: float


class BalancingSpec(_Spec, frozen=True, kw_only=True):
    strategy: str | None = None
    prefer_zone: float | None = None
    slow_start: str | float | None = None
    split: list[SubsetSpec] = []

    def __post_init__(self) -> None:
        if self.slow_start is not None:
            msgspec.structs.force_setattr(
                self, "slow_start", _normalize_duration("slowStart", self.slow_start)
            )


class ProxySpec(_Spec, frozen=True, kw_only=True):
    timeout: str | float | None = None
    attempts: int | None = None

    def __post_init__(self) -> None:
        if self.timeout is not None:
            msgspec.structs.force_setattr(self, "timeout", _normalize_duration("timeout", self.timeout))


class _ServiceSpec(_Spec, frozen=True, kw_only=True):
    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    service: str

    @property
    def place(self) -> str:
        return f"{self.namespace}/{self.group}/{self.service}"


class ExternalInstance(_ServiceSpec, frozen=True, kw_only=True):
    """A persistent instance. If the manifest omits ``alive``, the value in the registry is preserved."""

    ip: str
    port: int
    cluster: str = DEFAULT_CLUSTER
    weight: float = 1.0
    enabled: bool = True
    alive: bool | None = None
    metadata: dict[str, str] = {}
    check: CheckSpec | None = None

    def __post_init__(self) -> None:
        # Normalize the address, so that different spellings identify the same instance.
        with contextlib.suppress(Problem):
            msgspec.structs.force_setattr(self, "ip", check_ip(self.ip))

    @property
    def key(self) -> str:
        return format_instance_key(ip=self.ip, port=self.port, cluster=self.cluster)

    @property
    def identity(self) -> str:
        return f"{self.place}/{self.key}"


class ClusterSpec(_Spec, frozen=True, kw_only=True):
    check: CheckSpec | None = None
    metadata: dict[str, str] = {}


class ServicePolicy(_ServiceSpec, frozen=True, kw_only=True):
    """The complete settings of a service."""

    protect_threshold: float | None = None
    balancing: BalancingSpec | None = None
    proxy: ProxySpec | None = None
    check: CheckSpec | None = None
    metadata: dict[str, str] = {}
    clusters: dict[str, ClusterSpec] = {}
    ephemeral: bool | None = None

    @property
    def identity(self) -> str:
        return self.place


class InstanceOverride(_ServiceSpec, frozen=True, kw_only=True):
    """An administrator's override for one instance, which is identified by its instance key."""

    instance: str
    enabled: bool | None = None
    weight: float | None = None
    metadata: dict[str, str] = {}
    reason: str = ""

    def __post_init__(self) -> None:
        try:
            ip, port, cluster, owner = parse_instance_key(self.instance, "instance")
        except Problem as problem:
            raise ValueError(problem.detail) from problem  # unwrapped by problem_from_validation()
        key = format_instance_key(ip=ip, port=port, cluster=cluster, owner=owner)
        msgspec.structs.force_setattr(self, "instance", key)

    @property
    def identity(self) -> str:
        return f"{self.place}/{self.instance}"


class Namespace(_Spec, frozen=True, kw_only=True):
    name: str
    title: str = ""
    description: str = ""
    max_services: int | None = None
    max_instances: int | None = None

    @property
    def identity(self) -> str:
        return self.name


class GrantSpec(_Spec, frozen=True, kw_only=True):
    access: Literal["read", "propose", "write", "write-only"]
    namespace: str = DEFAULT_NAMESPACE
    group: str = "*"
    data_id: str = "*"
    services: bool = False


class ServiceGrantSpec(_Spec, frozen=True, kw_only=True):
    access: Literal["read", "write", "write-only"]
    namespace: str = DEFAULT_NAMESPACE
    group: str = "*"
    service: str = "*"


class Role(_Spec, frozen=True, kw_only=True):
    name: str
    description: str = ""
    users: list[str] = []
    service_accounts: list[str] = []
    kubernetes_namespaces: list[str] = []
    anonymous: bool = False
    grants: list[GrantSpec] = []
    service_grants: list[ServiceGrantSpec] = []

    @property
    def identity(self) -> str:
        return self.name


class Configuration(_Spec, frozen=True, kw_only=True):
    """A configuration whose content is either inline or in a file relative to the manifest.

    If the manifest omits ``tags`` or any of the fields after it, the value in the registry is preserved.
    """

    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    data_id: str
    type: str = ""
    description: str = ""
    text: str = ""
    file: str = ""
    tags: list[str] = []
    app: str = ""
    use: str = ""
    effect: str = ""
    schema: str = ""
    encrypted_data_key: str = ""

    @property
    def identity(self) -> str:
        return f"{self.namespace}/{self.group}/{self.data_id}"

    @property
    def effective_type(self) -> str:
        return self.type or guess_config_type(self.data_id)

    @property
    def optional_details(self) -> dict[str, Any]:
        names = ("tags", "app", "use", "effect", "schema", "encrypted_data_key")
        return {name: value for name in names if (value := getattr(self, name))}


class GrayRelease(_Spec, frozen=True, kw_only=True):
    """Content that replaces the regular version for the given ``ips`` and ``clients``, or for a ``tag``."""

    namespace: str = DEFAULT_NAMESPACE
    group: str = DEFAULT_GROUP
    data_id: str
    ips: list[str] = []
    clients: list[str] = []
    tag: str = ""
    text: str = ""
    file: str = ""
    encrypted_data_key: str = ""

    def __post_init__(self) -> None:
        with contextlib.suppress(Problem):
            msgspec.structs.force_setattr(self, "ips", [*check_gray_ips(self.ips)])

    @property
    def gray_name(self) -> str:
        return f"{TAG_PREFIX}{self.tag}" if self.tag else BETA

    @property
    def identity(self) -> str:
        return f"{self.namespace}/{self.group}/{self.data_id}/{self.gray_name}"


type Record = (
    Namespace | ServicePolicy | ExternalInstance | InstanceOverride | Configuration | GrayRelease | Role
)

KINDS: Final[dict[str, type[Record]]] = {
    kind.__name__: kind
    for kind in (
        Namespace,
        ServicePolicy,
        ExternalInstance,
        InstanceOverride,
        Configuration,
        GrayRelease,
        Role,
    )
}
"""The supported kinds, in the order in which they are applied."""

CONFIG_KINDS: Final = (Configuration, GrayRelease)

NAMED_KINDS: Final = (Namespace, Role)
"""Kinds that take their name from ``metadata.name``. All other kinds are identified by their spec."""


def record_id(record: Record) -> str:
    """Return an ID that is unique across all kinds, such as ``Role/readers``."""
    return f"{type(record).__name__}/{record.identity}"


def get_namespace(record: Record) -> str | None:
    """Return a record's namespace, or ``None`` for kinds that are not namespaced, such as Namespace."""
    return getattr(record, "namespace", None)


def make_manifest(record: Record, name: str, *, names_namespace: bool = False) -> dict[str, Any]:
    """Convert a record to a manifest, omitting fields that have their default value.

    If ``names_namespace`` is true, the manifest includes its namespace even if that is ``public``, so that
    applying it does not depend on the user's context.
    """
    spec = make_spec(record)
    if isinstance(record, NAMED_KINDS):
        name = spec.pop("name")
    elif names_namespace:
        spec = {"namespace": record.namespace, **spec}
    return {
        "apiVersion": API_VERSION,
        "kind": type(record).__name__,
        "metadata": {"name": name},
        "spec": spec,
    }


def make_spec(value: Any) -> Any:
    """Recursively convert a spec to dicts and lists, omitting fields that have their default value."""
    if isinstance(value, msgspec.Struct):
        return {
            field.encode_name: make_spec(given)
            for field in msgspec.structs.fields(value)
            if (given := getattr(value, field.name)) != field.default
            and not (given in ({}, []) and field.default_factory is not msgspec.NODEFAULT)
        }
    if isinstance(value, dict):
        return {key: make_spec(item) for key, item in value.items()}
    return [make_spec(item) for item in value] if isinstance(value, list) else value


def make_resource_name(record: Record, taken: dict[str, int]) -> str:
    """Generate a unique, valid Kubernetes resource name for a record.

    ``taken`` maps each name to the last suffix that was appended to it, so that thousands of records with the
    same name do not each have to search for a free suffix.
    """
    kind, parts = type(record).__name__, record.identity.split("/")
    own = "-".join(parts[2:]).removesuffix(f":{DEFAULT_CLUSTER}")
    base = re.sub(r"[^a-z0-9]+", "-", own.lower())[: MAX_RESOURCE_NAME_LENGTH - 10].strip("-") or "record"
    name = base
    while f"{kind}/{name}" in taken:
        taken[f"{kind}/{base}"] += 1
        name = f"{base}-{taken[f'{kind}/{base}']}"
    taken[f"{kind}/{name}"] = 1
    return name


def _normalize_duration(field: str, value: str | float) -> str:
    try:
        seconds = parse_duration(value) if isinstance(value, str) else float(value)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        problem = bad_value(field, value, ACCEPTED_DURATION)
        raise ValueError(problem.detail) from problem  # unwrapped by problem_from_validation()
    # Rounding makes 0.3s equal to 300ms. Decimal avoids exponents, which are not valid in a duration.
    return f"{Decimal(f'{abs(seconds):.12g}'):f}s"


def make_settings(record: ServicePolicy) -> tuple[ServiceKey, ServiceSettings]:
    """Convert a policy, including ``clusters`` and ``ephemeral``, which the operator ignores."""
    key, settings = parse_policy_spec(make_spec(record))
    clusters = {
        name: ClusterSettings(
            check=parse_check_spec(make_spec(cluster.check), f"spec.clusters.{name}.check"),
            metadata=cluster.metadata,
        )
        for name, cluster in record.clusters.items()
    }
    check_cluster_settings(clusters, "spec.clusters")
    return key, msgspec.structs.replace(settings, clusters=clusters, ephemeral=record.ephemeral)

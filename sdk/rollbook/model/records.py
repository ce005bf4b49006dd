"""Data models for the durable records that the registry exchanges with the operator and the CLI."""

import math
import re
from collections.abc import Mapping
from typing import Annotated, Final, Literal, get_args

import msgspec

from rollbook.errors import Problem, bad_size, bad_value
from rollbook.model import Entry, check_metadata, check_weight, identifiers
from rollbook.model.balancing_settings import Balancing, check_balancing
from rollbook.model.instances import RESOURCE_METADATA_KEY as RESOURCE_METADATA_KEY  # noqa: PLC0414
from rollbook.model.limits import check_fraction, check_length
from rollbook.model.proxy_settings import ProxySettings, check_proxy_settings
from rollbook.model.traffic_split import Subset
from rollbook.phrases import Phrase, gettext_noop

EPOCH_HEADER: Final = "Rollbook-Epoch"
"""Carries the operator's epoch, which lets the registry reject requests from a superseded operator."""

KUBERNETES_NAMESPACE_HEADER: Final = "Rollbook-Kubernetes-Namespace"
"""Carries the Kubernetes namespace of the custom resource that the operator is acting on."""

NACOS_OVERRIDE_REASON: Final = "changed over Nacos' API"
"""Marks overrides made by Nacos clients, which expire shortly after their instance disappears.

This string is stored in records and compared verbatim, so it must not be reworded.
"""

CheckType = Literal["tcp", "http", "https", "none"]
CHECK_TYPES: Final[tuple[str, ...]] = get_args(CheckType)
ACCEPTED_CHECK_TYPE: Final = gettext_noop("tcp, http, https, or none")

MIN_CHECK_INTERVAL: Final = 0.5
MAX_CHECK_INTERVAL: Final = 3600.0
MAX_CHECK_THRESHOLD: Final = 100
MAX_CONFIGURED_CLUSTERS: Final = 100
MAX_CHECK_PATH_LENGTH: Final = 1024

# The path is copied into a request line, so allow only printable ASCII without spaces or a fragment.
CHECK_PATH_PATTERN: Final = r"/[!-\"$-~]*"
_CHECK_PATH_REGEX = re.compile(CHECK_PATH_PATTERN)

_Threshold = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 1, "maximum": MAX_CHECK_THRESHOLD})]


class Check(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """The health check that the registry runs against a persistent instance.

    Attributes:
        type: ``tcp`` passes if the port accepts a connection. ``http`` and ``https`` pass if the response
            status is between 200 and 399. ``none`` disables checks and uses the health stored in the record.
        port: the port to check. Defaults to the instance's port.
        interval: the number of seconds between checks.
        timeout: the maximum duration of a check, in seconds.
        failures: the number of consecutive failures that make the instance unhealthy.
        successes: the number of consecutive successes that make the instance healthy again.
    """

    type: CheckType = "tcp"
    path: Annotated[
        str,
        msgspec.Meta(
            extra_json_schema={"pattern": f"^{CHECK_PATH_PATTERN}$", "maxLength": MAX_CHECK_PATH_LENGTH}
        ),
    ] = "/"
    port: (
        Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 1, "maximum": identifiers.MAX_PORT})] | None
    ) = None
    interval: Annotated[
        float, msgspec.Meta(extra_json_schema={"minimum": MIN_CHECK_INTERVAL, "maximum": MAX_CHECK_INTERVAL})
    ] = 5.0
    timeout: Annotated[
        float, msgspec.Meta(extra_json_schema={"exclusiveMinimum": 0, "maximum": MAX_CHECK_INTERVAL})
    ] = 1.0
    failures: _Threshold = 3
    successes: _Threshold = 1


def validate_health_check(check: Check, field: str = "check") -> Check:
    if check.type not in CHECK_TYPES:
        raise bad_value(f"{field}.type", check.type, Phrase(ACCEPTED_CHECK_TYPE))
    if not MIN_CHECK_INTERVAL <= check.interval <= MAX_CHECK_INTERVAL:
        raise bad_value(
            f"{field}.interval",
            check.interval,
            Phrase(
                "a number of seconds between %(minimum)s and %(limit)s",
                minimum=f"{MIN_CHECK_INTERVAL:g}",
                limit=f"{MAX_CHECK_INTERVAL:g}",
            ),
        )
    if not (math.isfinite(check.timeout) and 0 < check.timeout <= check.interval):
        raise bad_value(
            f"{field}.timeout",
            check.timeout,
            Phrase(
                "a positive number of seconds no greater than the interval (%(interval)s)",
                interval=f"{check.interval:g}",
            ),
        )
    for name, value in (("failures", check.failures), ("successes", check.successes)):
        if not 1 <= value <= MAX_CHECK_THRESHOLD:
            raise bad_value(
                f"{field}.{name}",
                value,
                Phrase("an integer between 1 and %(limit)s", limit=MAX_CHECK_THRESHOLD),
            )
    if len(check.path) > MAX_CHECK_PATH_LENGTH or not _CHECK_PATH_REGEX.fullmatch(check.path):
        raise bad_value(
            f"{field}.path",
            check.path,
            Phrase(
                "a path of up to %(limit)s printable ASCII characters that starts with '/'; "
                "percent-encode spaces, '#' and any other characters",
                limit=MAX_CHECK_PATH_LENGTH,
            ),
        )
    if check.port is not None:
        identifiers.check_port(check.port, f"{field}.port")
    return check


class PersistentInstance(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """An instance that stays registered until it is deleted.

    Attributes:
        check: the instance's health check. Defaults to the service's check, and then to the registry's
            default.
        made_by: the role and name of the creator, such as ``administrator:ops/admin`` or
            ``anonymous:10.0.0.7``. Empty if the registry does not require authentication, or if the record
            was stored without a creator.
    """

    entry: Entry
    check: Check | None = None
    made_by: str = ""


class ClusterSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Settings for one instance cluster. If ``check`` is not set, the service's health check applies."""

    check: Check | None = None
    metadata: dict[str, str] = {}


def check_cluster_settings(clusters: Mapping[str, ClusterSettings], field: str = "clusters") -> None:
    if len(clusters) > MAX_CONFIGURED_CLUSTERS:
        raise bad_size(
            field,
            Phrase("%(count)s clusters", count=len(clusters)),
            Phrase("at most %(limit)s clusters", limit=MAX_CONFIGURED_CLUSTERS),
        )
    for name, cluster in clusters.items():
        identifiers.check_cluster(name, field)
        if cluster.check is not None:
            validate_health_check(cluster.check, f"{field}.{name}.check")
        check_metadata(cluster.metadata, f"{field}.{name}.metadata")


class ServiceSettings(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Settings that apply to a whole service. A service that has settings exists even without instances.

    Attributes:
        protect_threshold: the instance list is marked ``protected`` when the fraction of healthy instances is
            at or below this value. If not set, the list is never protected.
        check: the default health check for the service's persistent instances.
        clusters: settings for individual instance clusters, which take precedence over the service's
            settings.
        ephemeral: the service type that a Nacos client declared. The registry accepts both ephemeral and
            persistent instances regardless of this value.
        balancing: the default load balancing settings for callers.
        proxy: the timeout and the number of attempts for requests through a sidecar's proxy.
        made_by: the role and name of the creator, such as ``administrator:ops/admin``.
    """

    protect_threshold: float | None = None
    metadata: dict[str, str] = {}
    check: Check | None = None
    clusters: dict[str, ClusterSettings] = {}
    ephemeral: bool | None = None
    balancing: Balancing | None = None
    proxy: ProxySettings | None = None
    made_by: str = ""


def replace_split(settings: ServiceSettings, split: tuple[Subset, ...]) -> ServiceSettings:
    balancing = msgspec.structs.replace(settings.balancing or Balancing(), split=split or None)
    return msgspec.structs.replace(settings, balancing=None if balancing == Balancing() else balancing)


def check_service_settings(settings: ServiceSettings) -> None:
    check_fraction(settings.protect_threshold, "protect_threshold")
    check_metadata(settings.metadata)
    if settings.check is not None:
        validate_health_check(settings.check)
    check_cluster_settings(settings.clusters)
    if settings.balancing is not None:
        check_balancing(settings.balancing, "balancing.")
    if settings.proxy is not None:
        check_proxy_settings(settings.proxy)


NO_POD: Final = "none"
"""Marks an override that an anonymous client wrote from outside the instance's host or pod."""


class OnlineState(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The fields of an override that the registry restores when the instance is brought back online.

    A stored state is valid only if its ``at`` equals the override's ``at``.
    """

    enabled: bool | None = None
    reason: str = ""
    made_by: str = ""
    at: float = 0.0


class Override(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """Changes to an instance that take precedence over the registered values.

    ``made_at``, ``pod_at`` and ``pod_values`` belong to the stored format. Only its decoder reads them.

    Attributes:
        metadata: metadata to merge into the instance's own metadata.
        reason: a human-readable explanation of the override.
        at: the time of the last change, in Unix seconds.
        made_by: the role and name of the author, such as ``user:alice``, if known.
        made_at: the value of ``at`` when ``made_by`` was set. A stored ``made_by`` is valid only if the
            two times are equal.
        pod: the UID of the Nacos pod that the override was written for, or ``none`` if an anonymous client
            wrote it from outside the instance's host or pod. The API omits this and the following fields.
        pod_at: the value of ``at`` when ``pod`` was set, which serves the same purpose as ``made_at``.
        pod_values: whether that pod set the weight and metadata before the instance was taken offline. The
            decoder converts this to an ``online_state``.
        online_state: the state to restore when the instance is brought back online.
    """

    enabled: bool | None = None
    weight: float | None = None
    metadata: dict[str, str] = {}
    reason: str = ""
    at: float = 0.0
    made_by: str = ""
    made_at: float = 0.0
    pod: str = ""
    pod_at: float | None = None
    pod_values: bool = False
    online_state: OnlineState | None = None


def check_override(override: Override, prefix: str = "") -> None:
    """Validate an override. ``prefix`` precedes field names in errors."""
    check_length(override.reason, f"{prefix}reason")
    if override.weight is not None:
        check_weight(override.weight, f"{prefix}weight")
    check_metadata(override.metadata, f"{prefix}metadata")
    if override.enabled is None and override.weight is None and not override.metadata:
        accepted = Phrase("an object with at least one of enabled, weight and metadata")
        detail = Phrase(
            "an override cannot be empty: must be %(accepted)s; delete the override to remove it",
            accepted=accepted,
        )
        raise Problem("bad_value", detail, field=prefix.removesuffix(".") or "body", accepted=accepted)


class Namespace(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """The description and quotas of a Rollbook namespace.

    A namespace does not need a record: it exists implicitly as long as it contains services.

    Attributes:
        title: the display name.
        max_services: the service quota. If not set, the registry's default applies.
        max_instances: the instance quota. If not set, the registry's default applies.
        made_by: the role and name of the creator, such as ``administrator:ops/admin``.
    """

    title: str = ""
    description: str = ""
    max_services: int | None = None
    max_instances: int | None = None
    made_by: str = ""


class PersistentInstanceList(msgspec.Struct, kw_only=True):
    definitions: list[PersistentInstance]


class SettingsListed(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The settings of a service in a listing. Send `etag` in `If-Match` to make a write conditional."""

    namespace: str
    group: str
    service: str
    settings: ServiceSettings
    etag: str = ""


class AllSettings(msgspec.Struct, kw_only=True):
    services: list[SettingsListed]

"""The data model for service discovery, and its validation rules.

An :class:`Entry` is one publisher's description of an instance. The registry merges all entries for the same
endpoint into an :class:`Instance`, which is what subscribers receive. The SDK and the registry share the
validation functions, so the SDK can reject an invalid entry before sending it.
"""

from collections.abc import Collection
from typing import Final

import msgspec

from rollbook.errors import Problem, bad_size, bad_value, prefix_problem_field, problem_from_validation
from rollbook.model import identifiers, limits
from rollbook.model.identifiers import (
    DEFAULT_CLUSTER,
    DEFAULT_GROUP,
    UNSET_NAMESPACE,
    InstanceKey,
    ServiceKey,
)
from rollbook.phrases import Phrase

# Per-instance timeouts are stored in the metadata, in milliseconds, under the keys that Nacos clients use
# (com.alibaba.nacos.api.naming.PreservedMetadataKeys).
HEARTBEAT_INTERVAL_KEY: Final = "preserved.heart.beat.interval"
UNHEALTHY_AFTER_KEY: Final = "preserved.heart.beat.timeout"
REMOVE_AFTER_KEY: Final = "preserved.ip.delete.timeout"
TIMING_KEYS: Final = (HEARTBEAT_INTERVAL_KEY, UNHEALTHY_AFTER_KEY, REMOVE_AFTER_KEY)

RESOURCE_METADATA_KEY: Final = "rollbook.io/resource"
"""Metadata key that marks a record as created by the operator from a custom resource."""

_TIMING_KEY_SET: Final = frozenset(TIMING_KEYS)

_MAX_UTF8_BYTES: Final = 4

MAX_TIMING_MS: Final = 24 * 3600 * 1000
"""Upper limit for a per-instance heartbeat interval or timeout (24 hours)."""

MAX_KUBERNETES_LENGTH: Final = 63 + 1 + 253
"""Maximum length of ``namespace/node``, derived from the Kubernetes limits for both names."""


class EntryRef(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """A reference that identifies an entry within its lease."""

    service: str
    ip: str
    port: int
    namespace: str = UNSET_NAMESPACE
    group: str = DEFAULT_GROUP
    cluster: str = DEFAULT_CLUSTER
    owner: str = ""

    @property
    def service_key(self) -> ServiceKey:
        """The key of the service that the entry belongs to."""
        if self.namespace is UNSET_NAMESPACE:
            return identifiers.intern_unset_service_key(self.group, self.service)
        return identifiers.intern_service_key(self.namespace, self.group, self.service)

    @property
    def key(self) -> InstanceKey:
        """The key of the instance that the entry describes."""
        return identifiers.format_instance_key(
            ip=self.ip, port=self.port, cluster=self.cluster, owner=self.owner
        )


class Entry(
    msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True
):
    """One publisher's description of an instance.

    Attributes:
        service: Service name.
        ip: IP address or host name.
        port: Port number, from 1 to 65535.
        namespace: Rollbook namespace. If you omit it, a client registers the entry in its own namespace.
        cluster: Instance cluster, usually an availability zone.
        weight: Relative share of traffic, from 0 to 10000. An instance with weight 0 receives no traffic.
        enabled: Whether the instance is allowed to receive traffic.
        metadata: Arbitrary key-value pairs. As in Nacos, the ``preserved.*`` keys set the instance's timeouts
            in milliseconds.
        instance_id: Human-readable label. It is not part of the instance key.
        owner: UID of the instance's pod, if any.
        ready: Pod readiness, or ``None`` if unknown. Only the operator sets this field.
        probed: Whether ``ready`` is based on the application's readiness probe. Set by the operator.
        alive: Result of the publisher's health check, or ``None`` if no check has passed since the publisher
            started. In that case, the instance can be healthy only if its readiness probe passes.
        beats_required: Whether the pod has a sidecar and must therefore send heartbeats. Set by the operator.
        ephemeral: Whether the instance expires when its heartbeats stop.
        kubernetes: The pod's Kubernetes namespace and node, as ``namespace/node``. Set by the operator.
    """

    service: str
    ip: str
    port: int
    namespace: str = UNSET_NAMESPACE
    group: str = DEFAULT_GROUP
    cluster: str = DEFAULT_CLUSTER
    weight: float = 1.0
    enabled: bool = True
    metadata: dict[str, str] = {}
    instance_id: str = ""
    owner: str = ""
    ready: bool | None = None
    probed: bool = False
    alive: bool | None = True
    beats_required: bool = False
    ephemeral: bool = True
    kubernetes: str = ""

    @property
    def service_key(self) -> ServiceKey:
        """The key of the service that the entry belongs to."""
        if self.namespace is UNSET_NAMESPACE:
            return identifiers.intern_unset_service_key(self.group, self.service)
        return identifiers.intern_service_key(self.namespace, self.group, self.service)

    @property
    def ref(self) -> EntryRef:
        """The reference that identifies this entry within its lease."""
        return EntryRef(
            service=self.service,
            ip=self.ip,
            port=self.port,
            namespace=self.namespace,
            group=self.group,
            cluster=self.cluster,
            owner=self.owner,
        )

    @property
    def kubernetes_namespace(self) -> str:
        """The pod's Kubernetes namespace, or an empty string if the operator has not reported it."""
        return self.kubernetes.partition("/")[0]

    @property
    def node(self) -> str:
        """The pod's node, or an empty string if the operator has not reported it."""
        return self.kubernetes.partition("/")[2]


class Instance(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """One endpoint of a service, merged from all entries that describe it.

    Attributes:
        key: Unique identifier within the service, in the form ``ip:port:cluster[:owner]``.
        healthy: Whether the instance is both ready and alive. Load balancers skip unhealthy instances.
        ready: Whether Kubernetes considers the pod ready. True if readiness is unknown.
        alive: Whether heartbeats are arriving and health checks are passing.
        unconfirmed: Whether the publisher has stopped reporting, so that this is only the last known state.
        pod_zone: Zone of the pod, if its application has registered the instance through a Nacos client.
    """

    key: InstanceKey
    ip: str
    port: int
    cluster: str = DEFAULT_CLUSTER
    weight: float = 1.0
    enabled: bool = True
    healthy: bool = True
    ready: bool = True
    alive: bool = True
    unconfirmed: bool = False
    ephemeral: bool = True
    instance_id: str = ""
    owner: str = ""
    metadata: dict[str, str] = {}
    pod_zone: str | msgspec.UnsetType = msgspec.UNSET

    @property
    def zone(self) -> str:
        """The pod's zone if it is known, and otherwise the instance cluster. It is empty for ``DEFAULT``."""
        return self.pod_zone or ("" if self.cluster == DEFAULT_CLUSTER else self.cluster)

    def is_in_zone(self, zone: str) -> bool:
        """Return whether ``zone`` matches either the instance cluster or the pod's zone."""
        return zone in {self.cluster, self.pod_zone}

    @property
    def url_host(self) -> str:
        """The address as ``ip:port`` for use in a URL. IPv6 addresses are enclosed in brackets."""
        return f"{identifiers.format_url_host(self.ip)}:{self.port}"


class ServiceList(msgspec.Struct, kw_only=True):
    """The response to ``GET /services/{service}``, from either the registry or a sidecar.

    Attributes:
        revision: Opaque version of the instance list, also used as the ETag.
        settled: Whether the registry has completed its initial sync. Until then, an instance that is missing
            from the list may still exist.
        protect_threshold: The protection threshold from the service settings.
        protected: Whether so few instances are healthy that callers should also use unhealthy instances.
        saved_split: The percentage for each selector of the traffic split that applies until the operator
            restores the service's lost settings.
    """

    namespace: str
    group: str
    service: str
    revision: str
    settled: bool
    instances: list[Instance]
    protect_threshold: float | None = None
    protected: bool = False
    saved_split: dict[str, float] | msgspec.UnsetType = msgspec.UNSET


def can_serve_calls(instances: Collection[Instance]) -> bool:
    """Return whether a service has a healthy instance that callers can choose.

    Every report on a service's state uses this rule. A traffic split does not affect it, because a split
    falls back to any subset that can serve. Neither does the protection threshold, which only sends calls to
    unhealthy instances. The instance must have a port, unless none of the service's instances has one,
    because such a service is not meant to be called.
    """
    needs_port = any(i.port != identifiers.NO_PORT for i in instances)
    return any(
        i.healthy and i.enabled and i.weight > 0 and (i.port != identifiers.NO_PORT or not needs_port)
        for i in instances
    )


class ServiceCount(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A service and its instance counts, as listed by ``GET /services``."""

    namespace: str
    group: str
    service: str
    instances: int
    healthy: int
    offline: int = 0
    """The number of disabled instances, whether or not they are healthy."""
    private: int = 0
    """The number of private instances, which the other counts exclude."""
    cannot_serve: bool = False
    """Whether the service has healthy instances, but all of them are offline or have a weight of 0."""

    @classmethod
    def from_instances(cls, key: ServiceKey, instances: Collection[Instance]) -> ServiceCount:
        """Count the instances in a service's list."""
        return cls(
            namespace=key.namespace,
            group=key.group,
            service=key.name,
            instances=len(instances),
            healthy=sum(i.healthy for i in instances),
            offline=sum(not i.enabled for i in instances),
            cannot_serve=any(i.healthy for i in instances) and not can_serve_calls(instances),
        )


class ServicePage(msgspec.Struct, kw_only=True):
    """One page of the response to ``GET /services``."""

    total: int
    page: int
    size: int
    services: list[ServiceCount]


def check_metadata(metadata: dict[str, str], field: str = "metadata") -> None:
    """Raise ``bad_value`` if the metadata is too large or contains invalid Nacos timeouts."""
    if RESOURCE_METADATA_KEY in metadata and len(metadata[RESOURCE_METADATA_KEY]) <= MAX_KUBERNETES_LENGTH:
        # The operator adds this key, so it must not reduce what a custom resource can contain.
        metadata = metadata.copy()
        del metadata[RESOURCE_METADATA_KEY]
    if len(metadata) > limits.MAX_METADATA_PAIRS:
        raise bad_size(
            field,
            Phrase("%(count)s pairs", count=len(metadata)),
            Phrase("at most %(limit)s key-value pairs", limit=limits.MAX_METADATA_PAIRS),
        )
    characters = sum(map(len, metadata)) + sum(map(len, metadata.values()))
    if characters * _MAX_UTF8_BYTES > limits.MAX_METADATA_BYTES:
        size = sum(len(k.encode()) + len(v.encode()) for k, v in metadata.items())
        if size > limits.MAX_METADATA_BYTES:
            raise bad_size(
                field,
                Phrase("%(size)s bytes", size=size),
                Phrase("at most %(limit)s bytes", limit=limits.MAX_METADATA_BYTES),
            )
    if _TIMING_KEY_SET.isdisjoint(metadata):
        return
    for key in TIMING_KEYS:
        if key in metadata:
            read_timing_ms(metadata, key, field)
    unhealthy, remove = metadata.get(UNHEALTHY_AFTER_KEY), metadata.get(REMOVE_AFTER_KEY)
    if unhealthy is not None and remove is not None and int(unhealthy) > int(remove):
        raise bad_value(
            f"{field}.{UNHEALTHY_AFTER_KEY}", unhealthy, f"at most the value of {REMOVE_AFTER_KEY} ({remove})"
        )


def read_timing_ms(metadata: dict[str, str], key: str, field: str = "metadata") -> int | None:
    """Return the value of a Nacos ``preserved.*`` timeout in milliseconds, or ``None`` if it is not set."""
    text = metadata.get(key)
    if text is None:
        return None
    digits = text.isascii() and text.isdigit() and len(text) <= len(str(MAX_TIMING_MS))
    if not digits or not 1 <= int(text) <= MAX_TIMING_MS:
        raise bad_value(f"{field}.{key}", text, f"an integer between 1 and {MAX_TIMING_MS} (milliseconds)")
    return int(text)


def check_weight(weight: float, field: str = "weight") -> float:
    """Return the weight if it is valid, or raise ``bad_value``."""
    if not 0 <= weight <= limits.MAX_WEIGHT:  # This comparison also rejects NaN.
        raise bad_value(
            field, weight, Phrase("a number between 0 and %(limit)s", limit=f"{limits.MAX_WEIGHT:g}")
        )
    return weight


def check_entry(entry: Entry, field: str = "", *, least_port: int = 1) -> Entry:
    """Validate an entry and return it with its address in canonical form, or raise ``bad_value``.

    ``field`` is prepended to field names in errors, as in ``entries[3].``. Set ``least_port`` to 0 to allow
    instances that do not listen on a port.
    """
    try:
        ip = _check_entry_fields(entry, least_port)
    except Problem as problem:
        raise prefix_problem_field(field, problem) from None
    return entry if ip == entry.ip else msgspec.structs.replace(entry, ip=ip)


def _check_entry_fields(entry: Entry, least_port: int) -> str:
    identifiers.check_namespace(entry.namespace)
    identifiers.check_group(entry.group)
    identifiers.check_service(entry.service)
    identifiers.check_cluster(entry.cluster)
    identifiers.check_port(entry.port, least=least_port)
    ip = identifiers.check_ip(entry.ip)
    check_weight(entry.weight)
    if entry.owner:
        identifiers.check_owner(entry.owner)
    if len(entry.instance_id) > identifiers.MAX_ID_LENGTH:
        raise bad_value(
            "instance_id",
            entry.instance_id,
            Phrase("at most %(limit)s characters", limit=identifiers.MAX_ID_LENGTH),
        )
    if len(entry.kubernetes) > MAX_KUBERNETES_LENGTH:
        raise bad_value("kubernetes", entry.kubernetes, f"at most {MAX_KUBERNETES_LENGTH} characters")
    if entry.metadata:
        check_metadata(entry.metadata)
    return ip


def check_local_entry(entry: Entry, field: str = "") -> Entry:
    """Validate an entry that was constructed in Python and return it, or raise ``bad_value``.

    Unlike a decoded entry, it may have fields of the wrong type. A single such field would prevent the
    registry from decoding the entire message.
    """
    try:
        msgspec.msgpack.decode(msgspec.msgpack.encode(entry), type=Entry)
    except msgspec.ValidationError as error:
        raise prefix_problem_field(field, problem_from_validation(error, Entry)) from None
    except (UnicodeEncodeError, OverflowError, TypeError) as error:
        # The encoder does not report which field failed, so try each field separately.
        name = next(name for name in entry.__struct_fields__ if not _is_encodable(getattr(entry, name)))
        accepted = (
            Phrase("a string that can be encoded as UTF-8")
            if isinstance(error, UnicodeEncodeError)
            else Phrase("a value of the field's declared type")
        )
        raise bad_value(f"{field}{name}", getattr(entry, name), accepted) from None
    check_entry(entry, field)
    return entry


def _is_encodable(value: object) -> bool:
    try:
        msgspec.msgpack.encode(value)
    except UnicodeEncodeError, OverflowError, TypeError:
        return False
    return True


def check_entry_ref(ref: EntryRef, field: str = "") -> EntryRef:
    """Validate a reference and return it with its address in canonical form, or raise ``bad_value``."""
    ip = identifiers.check_ip(ref.ip, f"{field}ip")
    identifiers.check_port(ref.port, f"{field}port", least=identifiers.NO_PORT)
    return ref if ip == ref.ip else msgspec.structs.replace(ref, ip=ip)

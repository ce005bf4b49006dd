"""Normalizes the addresses, weights, timeouts, and IDs of the instances that Nacos clients send.

Nacos accepts a wider range of input than the registry does.
"""

from typing import Final

import msgspec
import xxhash

from rollbook.errors import Problem
from rollbook.model import (
    MAX_TIMING_MS,
    REMOVE_AFTER_KEY,
    TIMING_KEYS,
    UNHEALTHY_AFTER_KEY,
    Entry,
    EntryRef,
    Instance,
    check_entry,
    identifiers,
)
from rollbook.model.identifiers import DEFAULT_CLUSTER, NO_PORT, ServiceKey
from rollbook.model.limits import MAX_WEIGHT
from rollbook_common.nacos.split_weights import restore_weight
from rollbook_registry.api.nacos.service_names import grouped_service_name, parse_cluster_name

_TIMING_KEYS: Final = frozenset(TIMING_KEYS)
_TIMING_DIGITS: Final = len(str(MAX_TIMING_MS))


ID_GENERATOR_KEY: Final = "preserved.instance.id.generator"
SNOWFLAKE_GENERATOR: Final = "snowflake"


def normalize_ip(text: str) -> str:
    """Normalize an IP address.

    Spring Cloud Alibaba encloses IPv6 addresses in brackets, and Java does not compress runs of zeros.
    """
    return identifiers.check_ip(text[1:-1] if text.startswith("[") and text.endswith("]") else text)


def parse_existing_ref(key: ServiceKey, ip: str, port: int, cluster: str) -> EntryRef | None:
    """Parse an instance reference for a request that ignores unknown instances, such as a deregistration.

    Nacos does not apply the rules for registrations to these requests, so the cluster name can contain
    underscores. Return ``None`` if the address is invalid, because no instance can have it.
    """
    cluster = parse_cluster_name(cluster, allow_underscores=True)
    identifiers.check_port(port, least=NO_PORT)
    try:
        ip = normalize_ip(ip)
    except Problem:
        return None
    return EntryRef(
        service=key.name, namespace=key.namespace, group=key.group, ip=ip, port=port, cluster=cluster
    )


def client_spelled_ip(instance: Instance) -> str:
    """Return an instance's address as its client spelled it.

    Clients search instance lists for that exact string and build URLs from it. If it differs from the
    normalized address, it is stored in the instance ID.
    """
    text, separator, _ = instance.instance_id.partition("#")
    if not separator or text == instance.ip:
        return instance.ip
    try:
        return text if normalize_ip(text) == instance.ip else instance.ip
    except Problem:
        return instance.ip


def normalize_timings(metadata: dict[str, str]) -> dict[str, str]:
    """Sanitize the ``preserved.*`` timeouts in metadata, which Nacos accepts without validation.

    Values that are not positive integers are dropped, and the rest are capped at :data:`MAX_TIMING_MS`. The
    heartbeat timeout is also capped at the removal timeout.
    """
    if _TIMING_KEYS.isdisjoint(metadata):
        return metadata
    kept = {name: text for name, text in metadata.items() if name not in _TIMING_KEYS}
    times = {name: _parse_milliseconds(metadata[name]) for name in TIMING_KEYS if name in metadata}
    if times.get(UNHEALTHY_AFTER_KEY) and times.get(REMOVE_AFTER_KEY):
        times[UNHEALTHY_AFTER_KEY] = min(times[UNHEALTHY_AFTER_KEY], times[REMOVE_AFTER_KEY])
    return kept | {name: str(time) for name, time in times.items() if time}


def _parse_milliseconds(text: str) -> int:
    """Parse a timeout in milliseconds, returning 0 if it is invalid."""
    if not (text.isascii() and text.isdigit()):
        return 0
    digits = text.lstrip("0") or "0"
    return MAX_TIMING_MS if len(digits) > _TIMING_DIGITS else min(int(digits), MAX_TIMING_MS)


def simple_instance_id(*, ip: str, port: int, cluster: str, key: ServiceKey) -> str:
    return f"{ip}#{port}#{cluster}#{grouped_service_name(key)}"


def snowflake_instance_id(*, ip: str, port: int, cluster: str, key: ServiceKey) -> str:
    """Return an ID in the Nacos snowflake format. The number is a hash, so it survives re-registration."""
    simple = simple_instance_id(ip=ip, port=port, cluster=cluster, key=key)
    number = xxhash.xxh64_intdigest(simple.encode()) >> 1
    return f"{number}#{cluster}#{grouped_service_name(key)}"


def clamp_weight(weight: float) -> float:
    """Clamp a weight to the valid range, because Nacos does not validate weights that are sent as JSON."""
    return min(max(weight, 0.0), MAX_WEIGHT)


class InstanceInput(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """An instance as sent by a Nacos client, before validation."""

    ip: str
    port: int
    cluster: str = ""
    weight: float = 1.0
    enabled: bool = True
    healthy: bool = True
    ephemeral: bool = True
    metadata: dict[str, str] = {}
    instance_id: str = ""

    def to_checked_entry(self, key: ServiceKey) -> Entry:
        ip = normalize_ip(self.ip)
        id_ = self.instance_id
        is_snowflake = self.metadata.get(ID_GENERATOR_KEY) == SNOWFLAKE_GENERATOR
        if not id_ and (is_snowflake or ip != self.ip):
            # Preserve the client's spelling of the address in the ID, where client_spelled_ip looks for it.
            make_id = snowflake_instance_id if is_snowflake else simple_instance_id
            id_ = make_id(ip=self.ip, port=self.port, cluster=self.cluster or DEFAULT_CLUSTER, key=key)
        weight, metadata = restore_weight(self.weight, self.metadata)
        return check_entry(
            Entry(
                service=key.name,
                ip=ip,
                port=self.port,
                namespace=key.namespace,
                group=key.group,
                cluster=parse_cluster_name(self.cluster),
                weight=weight,
                enabled=self.enabled,
                metadata=normalize_timings(metadata),
                instance_id=id_,
                alive=self.healthy,
                ephemeral=self.ephemeral,
            ),
            least_port=NO_PORT,
        )

"""The protobuf encoding of the xDS messages that gRPC clients need.

The protobuf runtime and Envoy's generated classes would take more memory than the rest of the xDS server, so
these few messages are encoded and decoded by hand. The tests check the encoding against the generated classes
from ``xds-protos``, which is only a development dependency.
"""

import functools
from collections.abc import Iterable, Iterator, Mapping
from itertools import starmap
from typing import Final, NamedTuple

from rollbook.balance.outlier_detection import Rules
from rollbook_common.grpc.varints import encode_varint, read_varint
from rollbook_sidecar.xds.core.endpoints import Locality

_TYPE_PREFIX: Final = "type.googleapis.com/envoy."
LISTENER_TYPE: Final = f"{_TYPE_PREFIX}config.listener.v3.Listener"
CLUSTER_TYPE: Final = f"{_TYPE_PREFIX}config.cluster.v3.Cluster"
ENDPOINTS_TYPE: Final = f"{_TYPE_PREFIX}config.endpoint.v3.ClusterLoadAssignment"
_MANAGER_TYPE: Final = (
    f"{_TYPE_PREFIX}extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
)
_ROUTER_TYPE: Final = f"{_TYPE_PREFIX}extensions.filters.http.router.v3.Router"

_MAX_CONCURRENT_CALLS: Final = 2**31 - 1
"""Disables the circuit breaker, which would otherwise fail any call beyond 1,024 in flight."""

_OUTLIER_INTERVAL: Final = 5.0
"""Seconds over which clients count failures. A shorter interval would need more traffic to eject anything."""

_MAX_EJECTION_PERCENT: Final = 50
"""Clients keep ejecting until this percentage is reached, so a higher value could eject every instance."""

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_SIZES: Final = {1: 8, 5: 4}  # by wire type


class DiscoveryRequest(NamedTuple):
    """A subscription to resources. It also acknowledges or rejects the response identified by ``nonce``.

    Attributes:
        error: Why the client rejected that response, or ``None`` if it did not.
        user_agent: The client's library. Only the first request on a stream is sure to name it.
        version: The version that the client last accepted, possibly on an earlier stream.
    """

    type_url: str
    names: frozenset[str]
    nonce: str
    error: str | None
    user_agent: str
    version: str


def decode_request(data: bytes) -> DiscoveryRequest:
    """Decode a ``DiscoveryRequest``, or raise ``ValueError`` if it is malformed."""
    fields = list(_read_fields(data))
    last = dict(fields)
    status = last.get(6)
    return DiscoveryRequest(
        type_url=last.get(4, b"").decode(),
        names=frozenset(value.decode() for number, value in fields if number == 3),  # noqa: PLR2004
        nonce=last.get(5, b"").decode(),
        error=None if status is None else dict(_read_fields(status)).get(2, b"").decode(errors="replace"),
        user_agent=dict(_read_fields(last.get(2, b""))).get(6, b"").decode(errors="replace"),
        version=last.get(1, b"").decode(errors="replace"),
    )


def encode_response(type_url: str, resources: Iterable[bytes], *, nonce: int, suffix: str = "") -> bytes:
    """Encode a ``DiscoveryResponse``. Its version is the nonce followed by the suffix."""
    packed = b"".join(_field(2, _pack_any(type_url, resource)) for resource in resources)
    return _field(1, f"{nonce}{suffix}") + packed + _field(4, type_url) + _field(5, str(nonce))


def encode_listener(name: str, weights: Mapping[str, int], standby: Iterable[str] = ()) -> bytes:
    """Encode a ``Listener`` that divides the calls between clusters by weight.

    Each standby cluster gets a route that no call reaches, which makes the client load the cluster.
    """
    if len(weights) == 1:
        action = _field(1, next(iter(weights)))  # cluster
    else:
        entries = b"".join(_field(1, _field(1, each) + _wrapped(2, n)) for each, n in weights.items())
        # Older gRPC clients reject weighted_clusters unless total_weight is the sum of the weights.
        action = _field(3, entries + _wrapped(3, sum(weights.values())))
    actions = [action, *(_field(1, each) for each in standby)]
    routes = b"".join(_field(3, _field(1, _field(1, "")) + _field(2, each)) for each in actions)  # any prefix
    virtual_host = _field(1, name) + _field(2, "*") + routes  # name, domains
    router = _field(1, "router") + _field(4, _pack_any(_ROUTER_TYPE, b""))  # name, typed_config
    manager = _field(4, _field(1, name) + _field(2, virtual_host)) + _field(5, router)
    return _field(1, name) + _field(19, _field(1, _pack_any(_MANAGER_TYPE, manager)))  # name, api_listener


def encode_cluster(name: str, outlier_rules: Rules) -> bytes:
    """Encode a round-robin ``Cluster`` whose endpoints are sent on the same stream."""
    source = _field(3, b"") + _field(6, 2)  # ads, resource_api_version = V3
    cluster = _field(1, name) + _field(2, 3) + _field(3, _field(1, source))  # type = EDS, eds_cluster_config
    cluster += _field(10, _field(1, _wrapped(4, _MAX_CONCURRENT_CALLS)))  # circuit_breakers.thresholds
    if outlier_rules.failures:
        cluster += _field(19, _encode_outlier_detection(outlier_rules))
    return cluster


def _encode_outlier_detection(rules: Rules) -> bytes:
    """Approximate the sidecar's rules, because gRPC clients cannot count consecutive failures.

    A client ejects an instance that received at least ``rules.failures`` calls in an interval and failed more
    than 85% of them, which is gRPC's default. Every status other than OK counts as a failure.
    """
    percent = min(max(1, round(rules.share * 100)), _MAX_EJECTION_PERCENT)
    return (
        _duration(2, min(_OUTLIER_INTERVAL, rules.ejection))  # interval, which also delays an ejection's end
        + _duration(3, rules.ejection)  # base_ejection_time
        + _wrapped(4, percent)  # max_ejection_percent
        + _wrapped(6, 0)  # enforcing_success_rate, which would eject instances that are merely below average
        + _wrapped(16, 85)  # failure_percentage_threshold, without which Node.js ejects nothing
        + _wrapped(17, 100)  # enforcing_failure_percentage
        + _wrapped(19, 2)  # failure_percentage_minimum_hosts, so that the only instance is never ejected
        + _wrapped(20, rules.failures)  # failure_percentage_request_volume
        + _duration(21, rules.longest)  # max_ejection_time
    )


def encode_endpoints(name: str, localities: Iterable[Locality]) -> bytes:
    return _field(1, name) + b"".join(_field(2, _encode_locality(locality)) for locality in localities)


def _encode_locality(locality: Locality) -> bytes:
    name = _field(1, _field(2, locality.zone) + _field(3, locality.sub_zone))
    endpoints = b"".join(starmap(_encode_endpoint, locality.addresses))
    return name + endpoints + _wrapped(3, locality.weight) + _field(5, locality.priority)


@functools.lru_cache(maxsize=4096)  # an update repeats nearly all endpoints of the previous list
def _encode_endpoint(ip: str, port: int) -> bytes:
    socket_address = _field(2, ip) + _field(3, port)
    return _field(2, _field(1, _field(1, _field(1, socket_address))))  # lb_endpoints.endpoint.address


def _pack_any(type_url: str, message: bytes) -> bytes:
    return _field(1, type_url) + _field(2, message)


def _wrapped(number: int, value: int) -> bytes:
    """Encode a field of type ``UInt32Value``."""
    return _field(number, _field(1, value))


def _duration(number: int, seconds: float) -> bytes:
    whole, nanos = divmod(round(seconds * 10**9), 10**9)
    return _field(number, _field(1, whole) + _field(2, nanos))


def _field(number: int, value: bytes | str | int) -> bytes:
    if isinstance(value, int):
        return encode_varint(number << 3 | _VARINT) + encode_varint(value)
    data = value.encode() if isinstance(value, str) else value
    return encode_varint(number << 3 | _LENGTH_DELIMITED) + encode_varint(len(data)) + data


def _read_fields(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number and content of each length-delimited field, and skip all other fields."""
    position = 0
    while position < len(data):
        tag, position = read_varint(data, position)
        wire_type = tag & 7
        if wire_type == _VARINT:
            _, position = read_varint(data, position)
        elif wire_type == _LENGTH_DELIMITED:
            size, start = read_varint(data, position)
            position = start + size
            yield tag >> 3, data[start:position]
        elif wire_type in _FIXED_SIZES:
            position += _FIXED_SIZES[wire_type]
        else:
            raise ValueError(f"wire type {wire_type} is not supported")
    if position > len(data):
        raise ValueError("a field is truncated")

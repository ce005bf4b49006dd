"""Parsing of the instance that a Nacos HTTP request refers to.

Requests from one application usually differ only in the address, port, and service name. The fast path
extracts those three parameters from the query string and caches the parsed form of everything else.
"""

from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from rollbook.model import Entry
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    ServiceKey,
    match_ipv4_address,
)
from rollbook.model.name_caches import cache_names
from rollbook_registry.api.nacos.http.errors import NacosError
from rollbook_registry.api.nacos.http.parameters import (
    MAX_CACHED_LENGTH,
    Parameters,
    decode_percent,
    parse_port_parameter,
)
from rollbook_registry.api.nacos.http.response_formats import V1Codec
from rollbook_registry.api.nacos.instance_normalization import InstanceInput
from rollbook_registry.api.nacos.service_names import parse_service_key

_INSTANCE_PARAMETERS: Final = ("ip", "port", "serviceName")
"""The parameters that vary between the instances of one application."""

_PLACEHOLDER_SERVICE: Final = ServiceKey(DEFAULT_NAMESPACE, DEFAULT_GROUP, "some")


class _CommonParameters(NamedTuple):
    """The parsed parameters that instances share. ``template`` has a placeholder address and service."""

    parameters: Parameters
    template: Entry
    group: str
    namespace: str


def read_instance_entry(parameters: Parameters) -> Entry:
    return _read_entry(
        parameters, parameters.get_target_service(), parameters.require_text("ip"), parameters.get_port()
    )


def read_instance_query(query: str, codec: V1Codec) -> tuple[Entry, Parameters] | None:
    """Parse a query string into an entry and the shared parameters, which are validated only once.

    Return ``None`` if the query is unusual or invalid, in which case the caller must parse it in full.
    """
    # Repeated partition() calls are faster than a regular expression that finds all three parameters.
    before, _, after = f"&{query}".partition("&ip=")
    ip, _, after = after.partition("&")
    before, _, after = f"{before}&{after}".partition("&port=")
    port, _, after = after.partition("&")
    before, _, after = f"{before}&{after}".partition("&serviceName=")
    service, _, after = after.partition("&")
    shared = f"{before}&{after}"
    if len(shared) > MAX_CACHED_LENGTH or len(service) > MAX_CACHED_LENGTH or not match_ipv4_address(ip):
        return None
    try:
        common = _parse_common_parameters(shared, codec)
        if common is None:
            return None
        parameters, template, group, namespace = common
        key = _parse_encoded_service(service, group, namespace)
        number = parse_port_parameter(port)
    except NacosError:
        return None  # for example, a parameter is missing
    if key is None:
        return None
    entry = msgspec.structs.replace(
        template, service=key.name, namespace=key.namespace, group=key.group, ip=ip, port=number
    )
    return entry, parameters


@lru_cache(maxsize=1024)
def _parse_common_parameters(text: str, codec: V1Codec) -> _CommonParameters | None:
    parameters = codec.normalize(Parameters(text))
    template = _read_entry(parameters, _PLACEHOLDER_SERVICE, "127.0.0.1", 1)
    # The template is unusable if the instance ID depends on the per-instance parameters, or if any of them is
    # still present because it was repeated or percent-encoded.
    if template.instance_id or not parameters.values.keys().isdisjoint(_INSTANCE_PARAMETERS):
        return None
    return _CommonParameters(
        parameters, template, parameters.get_text("groupName"), parameters.get_namespace_id()
    )


@cache_names(maxsize=4096)
def _parse_encoded_service(text: str, group: str, namespace: str) -> ServiceKey | None:
    name = decode_percent(text).strip()
    return parse_service_key(name, group, namespace) if name else None


def _read_entry(parameters: Parameters, service: ServiceKey, ip: str, port: int) -> Entry:
    return InstanceInput(
        ip=ip,
        port=port,
        cluster=parameters.get_cluster_name(),
        weight=parameters.get_weight(1.0),
        enabled=parameters.get_enabled() is not False,
        healthy=parameters.get_boolean("healthy", default=True),
        ephemeral=parameters.get_boolean("ephemeral", default=True),
        metadata=parameters.get_metadata(),
    ).to_checked_entry(service)

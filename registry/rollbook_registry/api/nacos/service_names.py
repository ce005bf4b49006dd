"""Parsing and formatting of Nacos service names and cluster names.

Nacos accepts a wider range of input than the registry does. These functions normalize that input, and
reproduce the Nacos error messages that clients depend on.
"""

import re
from typing import Final

from rollbook.caches import bounded_cache
from rollbook.errors import Problem, bad_value
from rollbook.model import identifiers
from rollbook.model.identifiers import DEFAULT_CLUSTER, DEFAULT_GROUP, DEFAULT_NAMESPACE, ServiceKey
from rollbook.model.name_caches import cache_names

GROUP_SEPARATOR: Final = "@@"


FILTERED_PARAMETERS: Final = {
    "namespaceId": "namespaceId/tenant",
    "serviceName": "serviceName",
    "groupName": "group",
    "clusterName": "cluster",
    "dataId": "dataId",
    "group": "group",
    "namespace": "namespaceId/tenant",
}
"""Maps each field checked by the Nacos parameter filter to the name used in the filter's error message."""

_WITH_UNDERSCORES: Final = re.compile(r"[0-9A-Za-z_-]+")


ILLEGAL_CHARACTERS: Final = "illegal characters should not appear in the param."

MAX_CLUSTERS_LENGTH: Final = 1024
"""Maximum length of a cluster filter, in characters."""

MAX_GROUPED_NAME_LENGTH: Final = (
    identifiers.MAX_NAMESPACE_LENGTH + len(GROUP_SEPARATOR) + identifiers.MAX_NAME_LENGTH
)

_MAX_UNCHECKED_LENGTH: Final = min(MAX_GROUPED_NAME_LENGTH, identifiers.MAX_NAMESPACE_LENGTH)
"""If the combined length of the names is within this limit, the individual length checks can be skipped."""


def parse_service_key(service: str, group: str = "", namespace: str = "") -> ServiceKey:
    """Parse ``service`` or ``group@@service``. A group in the name takes precedence over ``group``."""
    # Reject oversized names first, so that they never reach the cache.
    if len(service) + len(group) + len(namespace) > _MAX_UNCHECKED_LENGTH:
        for field, text, most in (
            ("serviceName", service, MAX_GROUPED_NAME_LENGTH),
            ("groupName", group, identifiers.MAX_NAMESPACE_LENGTH),
            ("namespaceId", namespace, identifiers.MAX_NAMESPACE_LENGTH),
        ):
            if len(text) > most:
                raise bad_value(field, text, f"at most {most} characters")
    return _cached_service_key(service, group, namespace)


@cache_names(maxsize=16_384)
def _cached_service_key(service: str, group: str, namespace: str) -> ServiceKey:
    before, name = identifiers.split_grouped_name(service)
    if before == "":
        raise bad_value("serviceName", service, "a service name or group@@service")
    return identifiers.intern_service_key(
        identifiers.check_namespace(namespace or DEFAULT_NAMESPACE, "namespaceId"),
        identifiers.check_group(before or group or DEFAULT_GROUP, "groupName"),
        identifiers.check_service(name, "serviceName"),
    )


def grouped_service_name(key: ServiceKey) -> str:
    return f"{key.group}{GROUP_SEPARATOR}{key.name}"


def parse_cluster_filter(text: str) -> frozenset[str]:
    """Parse a cluster filter. An empty set selects all clusters. As in Nacos, invalid names match nothing."""
    return _cached_cluster_filter(check_cluster_filter(text))


@bounded_cache(maxsize=1024, entry_bytes=128)
def _cached_cluster_filter(text: str) -> frozenset[str]:
    return frozenset(part.strip() for part in text.split(",") if part.strip())


def check_cluster_filter(text: str) -> str:
    if len(text) > MAX_CLUSTERS_LENGTH:
        raise Problem(
            "bad_value",
            f"invalid clusters ({len(text)} characters): must be at most {MAX_CLUSTERS_LENGTH} characters",
            field="clusters",
            accepted=f"at most {MAX_CLUSTERS_LENGTH} characters",
        )
    return text


def parse_cluster_name(text: str, *, allow_underscores: bool = False) -> str:
    if "_" in text and len(text) <= identifiers.MAX_CLUSTER_LENGTH and _WITH_UNDERSCORES.fullmatch(text):
        if allow_underscores:
            return text
        # In Nacos, underscores pass the parameter filter, and a registration rejects them with this message.
        raise Problem(
            "bad_value",
            f"Instance 'clusterName' should be characters with only 0-9a-zA-Z-. (current: {text})",
            accepted="a name consisting of letters, digits, and '-'",
        )
    return identifiers.check_cluster(text or DEFAULT_CLUSTER, "clusterName")


def illegal_parameter_message(name: str, reason: str = ILLEGAL_CHARACTERS) -> str:
    """Format an error like the Nacos parameter filter does. Clients match on this message."""
    return f"Param '{name}' is illegal, {reason}"

"""JSON Schema fragments for ``/openapi.json``.

These schemas are only documentation; the registry does not use them to validate requests. They are built from
the same patterns and limits as the validation code.
"""

from typing import Any, Final

from rollbook import model
from rollbook.model import identifiers, limits
from rollbook.model.identifiers import DATA_ID_REGEX, MAX_GROUP_LENGTH
from rollbook_registry.naming.model.heartbeat_timeouts import MIN_HTTP_TIMEOUT

CLUSTER_PATTERN: Final = (
    f"{identifiers.CLUSTER_REGEX.removesuffix('+')}{{1,{identifiers.MAX_CLUSTER_LENGTH}}}"
)

_PORT_PATTERN: Final = (
    r"(?:0|[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])"
)
_GROUP: Final = "[0-9A-Fa-f]{1,4}"
_BYTE: Final = "(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_IPV4_PATTERN: Final = rf"{_BYTE}(?:\.{_BYTE}){{3}}"
# Covers only the common ways of abbreviating an IPv6 address.
_IPV6_PATTERN: Final = (
    rf"(?:(?:{_GROUP}:){{7}}{_GROUP}|(?:{_GROUP}:){{1,6}}:{_GROUP}|(?:{_GROUP}:){{1,7}}:"
    rf"|::(?:{_GROUP}:){{0,6}}{_GROUP}|::)"
)
# Require a leading letter, because a name of only digits and dots is rejected as a mistyped IP address.
_HOSTNAME_PATTERN: Final = (
    rf"[A-Za-z](?:[0-9A-Za-z_-]{{0,61}}[0-9A-Za-z])?(?:\.{identifiers.HOSTNAME_REGEX}|\.)?"
)


def make_string_schema(pattern: str, max_length: int, **more: Any) -> dict[str, Any]:
    return {"type": "string", "pattern": f"^{pattern}$", "minLength": 1, "maxLength": max_length, **more}


NAMESPACE: Final = make_string_schema(identifiers.NAMESPACE_REGEX, identifiers.MAX_NAMESPACE_LENGTH)
GROUP: Final = make_string_schema(identifiers.GROUP_REGEX, identifiers.MAX_NAMESPACE_LENGTH)
CONFIG_GROUP: Final = make_string_schema(DATA_ID_REGEX, MAX_GROUP_LENGTH, **{"not": {"enum": [".", ".."]}})
CLUSTER: Final = make_string_schema(identifiers.CLUSTER_REGEX, identifiers.MAX_CLUSTER_LENGTH)
SERVICE: Final = make_string_schema(
    identifiers.SERVICE_REGEX,
    identifiers.MAX_NAME_LENGTH,
    **{"not": {"anyOf": [{"enum": [".", ".."]}, {"pattern": "@@"}]}},
)
INSTANCE_KEY: Final = {
    "type": "string",
    "pattern": rf"^(?:{_IPV4_PATTERN}|{_HOSTNAME_PATTERN}|\[{_IPV6_PATTERN}(?:{identifiers.ZONE_REGEX})?\])"
    rf":{_PORT_PATTERN}(?::{CLUSTER_PATTERN}(?::[0-9A-Za-z._-]{{1,{identifiers.MAX_ID_LENGTH}}})?)?$",
}
IP: Final = {
    "type": "string",
    "anyOf": [
        {"format": "ipv4"},
        {"format": "ipv6", "not": {"pattern": "%"}},
        {"pattern": f"^{_IPV6_PATTERN}{identifiers.ZONE_REGEX}$"},
        {
            "pattern": f"^{identifiers.HOSTNAME_REGEX}$",
            "maxLength": identifiers.MAX_HOST_LENGTH,
            "not": {"pattern": r"^[\d.]+$"},
        },
    ],
}
PORT: Final = {"minimum": identifiers.NO_PORT, "maximum": identifiers.MAX_PORT}
WEIGHT: Final = {"minimum": 0, "maximum": limits.MAX_WEIGHT}
INSTANCE_ID: Final = {"maxLength": identifiers.MAX_ID_LENGTH}
OWNER: Final = {
    "anyOf": [make_string_schema(identifiers.OWNER_REGEX, identifiers.MAX_ID_LENGTH), {"enum": [""]}]
}
_MILLISECONDS: Final = {"type": "string", "pattern": "^[1-9][0-9]{0,6}$"}
METADATA: Final = {
    "maxProperties": limits.MAX_METADATA_PAIRS,
    "properties": {
        key: {**_MILLISECONDS, "description": about}
        for key, about in {
            model.HEARTBEAT_INTERVAL_KEY: "The heartbeat interval, in milliseconds.",
            model.UNHEALTHY_AFTER_KEY: "The time without a heartbeat, in milliseconds, after which the "
            f"instance is marked unhealthy. Must not exceed `{model.REMOVE_AFTER_KEY}` if both are set.",
            model.REMOVE_AFTER_KEY: "The time without a heartbeat, in milliseconds, after which the instance "
            "is removed.",
        }.items()
    },
    "description": f"Arbitrary key-value pairs, up to {limits.MAX_METADATA_BYTES} bytes in total. The "
    "`preserved.*` keys set the heartbeat interval and timeouts of an individual instance, in milliseconds. "
    "For an instance that sends its heartbeats over HTTP, a timeout below "
    f"{MIN_HTTP_TIMEOUT:g} seconds is raised to that minimum.",
}

"""Path and query parameters that are shared by several routes."""

import contextlib
from typing import Any, Final

from rollbook import selector
from rollbook.errors import bad_value
from rollbook.filters import MAX_FILTER_CLUSTERS, InstanceFilter, parse_cluster_names
from rollbook.model import EntryRef
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    MAX_CLUSTER_LENGTH,
    InstanceKeyParts,
    ServiceKey,
    check_group,
    check_namespace,
    check_service,
    parse_instance_key,
)
from rollbook.model.limits import MAX_SELECTOR_LENGTH
from rollbook_common.settings.parsing import (
    ACCEPTED_DURATION,
    BOOLEAN_PATTERN,
    parse_boolean,
    parse_duration,
    parse_integer,
)
from rollbook_registry.api.declarations import schemas
from rollbook_registry.api.declarations.route_types import ParameterValues, RouteParameter

MAX_LONG_POLL: Final = 60.0


def make_text_parameter(name: str, description: str) -> RouteParameter[str]:
    return RouteParameter(
        name=name, description=description, schema={"type": "string"}, parse_value=str, default=""
    )


def make_integer_parameter(
    name: str, default: int, *, minimum: int, maximum: int, description: str
) -> RouteParameter[int]:
    def read(text: str) -> int:
        with contextlib.suppress(ValueError):
            if minimum <= (number := parse_integer(text)) <= maximum:
                return number
        raise bad_value(name, text, f"an integer between {minimum} and {maximum}")

    return RouteParameter(
        name=name,
        description=description,
        schema={"type": "integer", "minimum": minimum, "maximum": maximum, "default": default},
        parse_value=read,
        default=default,
    )


def make_boolean_parameter(name: str, description: str) -> RouteParameter[bool | None]:
    def read(text: str) -> bool:
        try:
            return parse_boolean(text)
        except ValueError as error:
            raise bad_value(name, text, str(error)) from None

    schema = {"anyOf": [{"type": "boolean"}, {"type": "string", "pattern": BOOLEAN_PATTERN}]}
    return RouteParameter(name=name, description=description, schema=schema, parse_value=read, default=None)


def _parse_long_poll_timeout(text: str) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := parse_duration(text)) <= MAX_LONG_POLL:
            return seconds
    raise bad_value("wait", text, f"{ACCEPTED_DURATION}, but no longer than {MAX_LONG_POLL:g}s")


SERVICE: Final = RouteParameter(
    name="service",
    description="The name of the service.",
    schema=schemas.SERVICE,
    parse_value=check_service,
    default="",
    location="path",
    example="orders",
)
NAMESPACE: Final = RouteParameter(
    name="namespace",
    description="The Rollbook namespace.",
    schema={**schemas.NAMESPACE, "default": DEFAULT_NAMESPACE},
    parse_value=check_namespace,
    default=DEFAULT_NAMESPACE,
    example=DEFAULT_NAMESPACE,
)
NAMESPACE_FILTER: Final[RouteParameter[str | None]] = RouteParameter(
    name="namespace",
    description="Filters by Rollbook namespace. If omitted, all namespaces are included.",
    schema=schemas.NAMESPACE,
    parse_value=check_namespace,
    default=None,
    example=DEFAULT_NAMESPACE,
)
NAMESPACE_IN_PATH: Final = RouteParameter(
    name="namespace",
    description="The Rollbook namespace.",
    schema=schemas.NAMESPACE,
    parse_value=check_namespace,
    default="",
    location="path",
    example="test",
)
GROUP: Final = RouteParameter(
    name="group",
    description="The group that the service or configuration belongs to.",
    schema={**schemas.GROUP, "default": DEFAULT_GROUP},
    parse_value=check_group,
    default=DEFAULT_GROUP,
    example=DEFAULT_GROUP,
)
GROUP_FILTER: Final[RouteParameter[str | None]] = RouteParameter(
    name="group",
    description="Filters services by group. If omitted, all groups are included.",
    schema=schemas.GROUP,
    parse_value=check_group,
    default=None,
    example=DEFAULT_GROUP,
)
INSTANCE_KEY: Final = RouteParameter(
    name="key",
    description="The instance key, in the form `ip:port[:cluster[:owner]]`. Enclose IPv6 addresses in "
    "brackets.",
    schema=schemas.INSTANCE_KEY,
    parse_value=parse_instance_key,
    default=InstanceKeyParts("", 0, "", ""),
    location="path",
    example="10.0.0.7:8080",
)
CLUSTERS: Final[RouteParameter[frozenset[str] | None]] = RouteParameter(
    name="cluster",
    description=f"Filters by instance cluster. Accepts up to {MAX_FILTER_CLUSTERS} comma-separated names.",
    schema={
        "type": "string",
        "pattern": f"^{schemas.CLUSTER_PATTERN}(,{schemas.CLUSTER_PATTERN}){{0,{MAX_FILTER_CLUSTERS - 1}}}$",
        "maxLength": MAX_FILTER_CLUSTERS * (MAX_CLUSTER_LENGTH + 1) - 1,
    },
    parse_value=parse_cluster_names,
    default=None,
    example="eu-1,eu-2",
)
HEALTHY: Final = make_boolean_parameter(
    "healthy", "Returns only healthy instances if true, and only unhealthy instances if false."
)
SELECTOR: Final = RouteParameter(
    name="selector",
    description="Filters instances by metadata, using the syntax of Kubernetes label selectors. If a key "
    "or value contains a space or one of the characters `,()=!<>'`, enclose it in single quotes and double "
    "any quote inside it.",
    schema={"type": "string", "maxLength": MAX_SELECTOR_LENGTH, "pattern": selector.SELECTOR_REGEX},
    parse_value=selector.parse_selector,
    default=selector.MATCH_ALL,
    example="version in (1,2),!canary",
)
WAIT: Final = RouteParameter(
    name="wait",
    description="How long to wait for the revision to change, such as `500ms` or `30s`. "
    f"The maximum is {MAX_LONG_POLL:g} seconds. Requires `revision`.",
    schema={
        "type": "string",
        "pattern": r"^[ \t]*(?:(?:[0-5]?[0-9](?:\.[0-9]+)?|60)s?|[0-5]?[0-9]{1,4}(?:\.[0-9]+)?ms"
        r"|0(?:\.[0-9]+)?m|1m)[ \t]*$",
    },
    parse_value=_parse_long_poll_timeout,
    default=0.0,
    example="1ms",
)
REVISION: Final[RouteParameter[str | None]] = RouteParameter(
    name="revision",
    description="The last revision that the client received. Used together with `wait`.",
    schema={"type": "string"},
    parse_value=str,
    default=None,
    example="3cf37261.7",
)

SERVICE_PARAMETERS: Final[tuple[RouteParameter[Any], ...]] = (SERVICE, NAMESPACE, GROUP)
FILTER_PARAMETERS: Final[tuple[RouteParameter[Any], ...]] = (CLUSTERS, HEALTHY, SELECTOR)


def build_service_key(values: ParameterValues) -> ServiceKey:
    return ServiceKey(values[NAMESPACE], values[GROUP], values[SERVICE])


def build_instance_ref(values: ParameterValues) -> EntryRef:
    namespace, group, name = build_service_key(values)
    ip, port, cluster, owner = values[INSTANCE_KEY]
    return EntryRef(
        service=name, namespace=namespace, group=group, ip=ip, port=port, cluster=cluster, owner=owner
    )


def build_instance_filter(values: ParameterValues) -> InstanceFilter:
    return InstanceFilter(values[CLUSTERS], values[HEALTHY], values[SELECTOR])


def split_names(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(",") if name.strip())

"""Exposes instances as targets for Prometheus HTTP service discovery (``http_sd_configs``).

During initial sync, most instances may still be missing. The route returns 503 instead of a partial list,
because Prometheus keeps its existing targets when a refresh fails.
"""

from collections.abc import Iterator
from typing import Final

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.filters import InstanceFilter
from rollbook.model import Instance
from rollbook.model.identifiers import (
    DEFAULT_GROUP,
    DEFAULT_NAMESPACE,
    MAX_NAMESPACE_LENGTH,
    NO_PORT,
    InstanceKey,
    ServiceKey,
)
from rollbook.patterns import WILDCARD, Pattern, check_group_pattern, check_service_pattern
from rollbook_registry.api.declarations import parameters
from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import (
    ParameterValues,
    ResponseSpec,
    RouteParameter,
    route,
)
from rollbook_registry.api.serving.json_stream import send_json_array
from rollbook_registry.api.serving.prometheus_formats import LABEL_PREFIX, TargetGroup, make_metadata_labels
from rollbook_registry.api.serving.service_access import find_service_filter
from rollbook_registry.auth.core.service_roles import Redactor
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.service_filter import ServiceFilter

_BOOLEAN_LABELS: Final = {True: "true", False: "false"}

GROUP_PATTERN: Final = RouteParameter(
    name="group",
    description="Filters services by group. `*` matches any sequence of characters.",
    schema={"type": "string", "pattern": r"^[0-9A-Za-z_.:*-]+$", "maxLength": MAX_NAMESPACE_LENGTH},
    parse_value=check_group_pattern,
    default=WILDCARD,
    example=DEFAULT_GROUP,
)
SERVICE_PATTERN: Final = RouteParameter(
    name="service",
    description="Filters services by name. `*` matches any sequence of characters.",
    schema=parameters.SERVICE.schema,
    parse_value=lambda text: check_service_pattern(text, "service"),
    default=WILDCARD,
    example="orders-*",
)


def make_target_group(service: ServiceKey, instance: Instance) -> TargetGroup:
    return TargetGroup(
        targets=[instance.url_host],
        labels={
            f"{LABEL_PREFIX}namespace": service.namespace,
            f"{LABEL_PREFIX}group": service.group,
            f"{LABEL_PREFIX}service": service.name,
            f"{LABEL_PREFIX}cluster": instance.cluster,
            f"{LABEL_PREFIX}instance_id": instance.instance_id,
            f"{LABEL_PREFIX}owner": instance.owner,
            f"{LABEL_PREFIX}healthy": _BOOLEAN_LABELS[instance.healthy],
            f"{LABEL_PREFIX}enabled": _BOOLEAN_LABELS[instance.enabled],
            f"{LABEL_PREFIX}ready": _BOOLEAN_LABELS[instance.ready],
            f"{LABEL_PREFIX}alive": _BOOLEAN_LABELS[instance.alive],
            f"{LABEL_PREFIX}ephemeral": _BOOLEAN_LABELS[instance.ephemeral],
            f"{LABEL_PREFIX}weight": f"{instance.weight:.15g}",
            **make_metadata_labels(instance.metadata),
        },
    )


_EXAMPLE_TARGET_GROUP: Final = make_target_group(
    ServiceKey(DEFAULT_NAMESPACE, DEFAULT_GROUP, "orders"),
    Instance(key=InstanceKey("10.0.0.7:8080:DEFAULT"), ip="10.0.0.7", port=8080, metadata={"version": "2"}),
)


class PrometheusDiscoveryApi:
    def __init__(self, registry: Registry) -> None:
        self._registry = registry

    @route(
        "GET",
        "/prometheus/sd",
        ResponseSpec(
            200,
            "One target group per instance, in no particular order.",
            type=list[TargetGroup],
            example=[_EXAMPLE_TARGET_GROUP],
        ),
        parameters=(parameters.NAMESPACE, GROUP_PATTERN, SERVICE_PATTERN, *parameters.FILTER_PARAMETERS),
        extra_error_codes=("not_ready",),
    )
    async def prometheus_targets(self, request: ApiRequest, values: ParameterValues) -> web.StreamResponse:
        """List instances as targets for Prometheus (`http_sd_configs`).

        The response includes disabled and unhealthy instances, which you can exclude with relabeling or
        `healthy=true`. Instances with port 0 are omitted. During initial sync, the registry returns 503 so
        that Prometheus keeps its existing targets.

        Each target has the labels `namespace`, `group`, `service`, `cluster`, `instance_id`, `owner`,
        `healthy`, `enabled`, `ready`, `alive`, `ephemeral`, `weight` and `metadata_KEY`, all prefixed with
        `__meta_rollbook_`. Characters that a label cannot contain are replaced with `_`.
        """
        can_read = await find_service_filter(request)
        if not self._registry.subscriptions.initial_sync_complete:
            raise Problem(
                "not_ready",
                "the registry has just started, so the target list may be incomplete; retry later",
            )
        pattern = Pattern(values[parameters.NAMESPACE], values[GROUP_PATTERN], values[SERVICE_PATTERN])
        return await send_json_array(
            request.http,
            self._encode_target_groups(
                pattern, parameters.build_instance_filter(values), can_read, await request.make_redactor()
            ),
        )

    def _encode_target_groups(
        self, pattern: Pattern, filter_: InstanceFilter, can_read: ServiceFilter, redact: Redactor
    ) -> Iterator[bytes]:
        services = self._registry.catalog.services
        encode = msgspec.json.Encoder().encode
        # The catalog can change while the response is streamed, so iterate over a copy of the keys and read
        # each service's instances in one step.
        for key in [s.key for s in services.services_in(pattern.namespace)]:
            service = services.get(key) if pattern.matches(key) and can_read(key) else None
            for stored in list(service.instances.values()) if service else ():
                instance = redact(key, stored)
                is_listed = instance.port != NO_PORT and filter_.filter_instances((instance,))
                yield encode(make_target_group(key, instance)) if is_listed else b""
            yield b""

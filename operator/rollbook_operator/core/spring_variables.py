"""Changes the Spring defaults that would fail calls during a rolling update or a registry outage.

Spring Cloud LoadBalancer and Ribbon cache instance lists for 35 and 30 seconds, respectively. The Nacos
client acknowledges a change immediately, so these caches must expire within the linger time.

In Spring Cloud Alibaba 2023.0.3.2 and earlier, ``/actuator/health`` reports a failure while the registry is
down, so the probes of all pods would fail together.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from rollbook_operator.core.env_patch import append_variables, has_variable

if TYPE_CHECKING:
    from collections.abc import Mapping

CACHE_VARIABLE: Final = {"name": "SPRING_CLOUD_LOADBALANCER_CACHE_TTL", "value": "1s"}
RIBBON_VARIABLE: Final = {"name": "RIBBON_SERVERLISTREFRESHINTERVAL", "value": "1000"}

HEALTH_VARIABLES: Final = (
    {"name": "MANAGEMENT_HEALTH_NACOSDISCOVERY_ENABLED", "value": "false"},
    {"name": "MANAGEMENT_HEALTH_NACOSCONFIG_ENABLED", "value": "false"},
    # This indicator still reports UP, but its retries can exceed a probe's default timeout of one second.
    {"name": "SPRING_CLOUD_DISCOVERY_CLIENT_HEALTHINDICATOR_ENABLED", "value": "false"},
    # Without this setting, an application fails to start if a health group names a disabled indicator.
    {"name": "MANAGEMENT_ENDPOINT_HEALTH_VALIDATEGROUPMEMBERSHIP", "value": "false"},
)

_SETTING_NAME: Final = re.compile(r"spring[._]cloud[._]loadbalancer[._]cache[._](ttl|enabled)")
_SHORT_TTL: Final = re.compile(r"(pt)?[01]s|(1000|\d{1,3})(ms)?")


def _read_cache_settings(container: Mapping[str, Any]) -> dict[str, str]:
    return {
        match[1]: (variable.get("value") or "").strip().lower()
        for variable in container.get("env") or []
        if (match := _SETTING_NAME.fullmatch(str(variable.get("name")).lower()))
    }


def create_spring_patch(spec: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the patch that adds each variable to the containers that do not already set it."""
    patch: list[dict[str, Any]] = []
    for index, container in enumerate(spec.get("containers") or []):
        wanted = (CACHE_VARIABLE, RIBBON_VARIABLE, *HEALTH_VARIABLES)
        missing = [variable for variable in wanted if not has_variable(container, variable["name"])]
        patch += append_variables(f"/spec/containers/{index}", container, missing)
    return patch


def has_short_cache(spec: Mapping[str, Any]) -> bool:
    """Return whether the pod configures the cache, and every such setting limits it to a second or less."""
    configured = list(filter(None, map(_read_cache_settings, spec.get("containers") or [])))
    return bool(configured) and all(
        each.get("enabled") == "false" or _SHORT_TTL.fullmatch(each.get("ttl", "")) for each in configured
    )

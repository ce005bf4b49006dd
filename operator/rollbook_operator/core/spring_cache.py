"""Shortens the caches of Spring Cloud LoadBalancer and Ribbon, which keep a list for 35 and 30 seconds.

The Nacos client acknowledges a change immediately, so these caches must expire within the linger time.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from rollbook_operator.core.env_patch import append_variables

if TYPE_CHECKING:
    from collections.abc import Mapping

CACHE_VARIABLE: Final = {"name": "SPRING_CLOUD_LOADBALANCER_CACHE_TTL", "value": "1s"}
RIBBON_VARIABLE: Final = {"name": "RIBBON_SERVERLISTREFRESHINTERVAL", "value": "1000"}

_SETTING_NAME: Final = re.compile(r"spring[._]cloud[._]loadbalancer[._]cache[._](ttl|enabled)")
_SHORT_TTL: Final = re.compile(r"(pt)?[01]s|(1000|\d{1,3})(ms)?")


def _read_cache_settings(container: Mapping[str, Any]) -> dict[str, str]:
    return {
        match[1]: (variable.get("value") or "").strip().lower()
        for variable in container.get("env") or []
        if (match := _SETTING_NAME.fullmatch(str(variable.get("name")).lower()))
    }


def create_cache_patch(spec: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the patch that adds the cache variables to each container that does not already set them."""
    patch: list[dict[str, Any]] = []
    for index, container in enumerate(spec.get("containers") or []):
        variables = [] if "ttl" in _read_cache_settings(container) else [CACHE_VARIABLE]
        names = {str(each.get("name")).upper().replace(".", "_") for each in container.get("env") or []}
        if RIBBON_VARIABLE["name"] not in names:
            variables.append(RIBBON_VARIABLE)
        patch += append_variables(f"/spec/containers/{index}", container, variables)
    return patch


def has_short_cache(spec: Mapping[str, Any]) -> bool:
    """Return whether the pod configures the cache, and every such setting limits it to a second or less."""
    configured = list(filter(None, map(_read_cache_settings, spec.get("containers") or [])))
    return bool(configured) and all(
        each.get("enabled") == "false" or _SHORT_TTL.fullmatch(each.get("ttl", "")) for each in configured
    )

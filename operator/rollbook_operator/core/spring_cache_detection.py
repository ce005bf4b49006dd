"""Recognizes a pod whose Spring load balancer caches instance lists for a second or less.

The setting comes either from the application or from the webhook's ``spring_and_dubbo_variables.py``.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

_SETTING_NAME: Final = re.compile(r"spring[._]cloud[._]loadbalancer[._]cache[._](ttl|enabled)")
_SHORT_TTL: Final = re.compile(r"(pt)?[01]s|(1000|\d{1,3})(ms)?")


def _read_cache_settings(container: Mapping[str, Any]) -> dict[str, str]:
    return {
        match[1]: (variable.get("value") or "").strip().lower()
        for variable in container.get("env") or []
        if (match := _SETTING_NAME.fullmatch(str(variable.get("name")).lower()))
    }


def has_short_cache(spec: Mapping[str, Any]) -> bool:
    """Return whether the pod configures the cache, and every such setting limits it to a second or less."""
    configured = list(filter(None, map(_read_cache_settings, spec.get("containers") or [])))
    return bool(configured) and all(
        each.get("enabled") == "false" or _SHORT_TTL.fullmatch(each.get("ttl", "")) for each in configured
    )

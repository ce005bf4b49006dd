"""Detects the Nacos environment variables that enable authentication."""

import re
from collections.abc import Mapping
from typing import Final

# Nacos 3 has separate switches for its clients, its admin API, and its console. Rollbook has only one.
LOGIN_VARIABLES: Final = (
    *("NACOS_AUTH_ENABLE", "NACOS_CORE_AUTH_ENABLED", "nacos.core.auth.enabled"),
    *("NACOS_AUTH_ADMIN_ENABLE", "NACOS_CORE_AUTH_ADMIN_ENABLED", "nacos.core.auth.admin.enabled"),
    *("NACOS_AUTH_CONSOLE_ENABLE", "NACOS_CORE_AUTH_CONSOLE_ENABLED", "nacos.core.auth.console.enabled"),
)

_LOGIN_OPTION: Final = re.compile(r"-Dnacos\.core\.auth\.(?:admin\.|console\.)?enabled=true\b", re.IGNORECASE)


def parse_switch(text: str) -> bool | None:
    """Parse a Boolean as Spring does, or return ``None`` if it is invalid. Compose can leave it quoted."""
    word = text.strip(" \t\r\n\"'").lower()
    if word in {"true", "on", "yes", "1"}:
        return True
    return False if word in {"false", "off", "no", "0", ""} else None


def find_login_request(environment: Mapping[str, str]) -> str:
    """Return the name of a variable that would make Nacos require logins, or an empty string."""
    switches = (name for name in LOGIN_VARIABLES if parse_switch(environment.get(name, "")))
    options = (name for name, text in environment.items() if _LOGIN_OPTION.search(text))
    return next(switches, "") or next(options, "")

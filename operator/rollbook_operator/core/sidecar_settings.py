"""Parses the sidecar settings that the chart and the ``sidecar-settings`` annotation pass to a sidecar.

They are validated against the sidecar's own declarations, because a sidecar that rejected them at startup
would keep its application from starting.
"""

import re
from collections.abc import Mapping
from typing import Final

from rollbook.balance import check_strategy
from rollbook.errors import Problem, bad_value
from rollbook_common.settings.declarations import find_closest_name, list_settings
from rollbook_common.settings.sidecar_tuning import SidecarTuning

MAX_SETTINGS_CHARS: Final = 8192
"""The values become environment variables, and a container cannot start if one is too large."""

TUNABLE_SETTINGS: Final = {key: item for item in list_settings(SidecarTuning) for key in item.keys}

_SEPARATOR: Final = re.compile(r"\n|,(?=[^,=\n]*=)")  # any other comma is part of a list value


def parse_sidecar_settings(text: str, field: str) -> dict[str, str]:
    """Parse ``name=value`` pairs, separated by commas or line breaks, into values keyed by field name."""

    def invalid(condition: str) -> Problem:
        return bad_value(field, text, f"a list of NAME=VALUE {condition}")

    if len(text) > MAX_SETTINGS_CHARS:
        raise invalid(f"with at most {MAX_SETTINGS_CHARS} characters")
    found: dict[str, str] = {}
    for pair in filter(None, (part.strip(", \t\r") for part in _SEPARATOR.split(text))):
        name, equals, value = (part.strip() for part in pair.partition("="))
        if not equals or not pair.isprintable():
            raise invalid("such as proxy-answer-timeout=2m,log-level=debug")
        item = TUNABLE_SETTINGS.get(name)
        if item is None:
            nearest = find_closest_name(name.lower(), TUNABLE_SETTINGS, min_similarity=0.75)
            hint = f"did you mean {nearest}?" if nearest else f"supported: {', '.join(TUNABLE_SETTINGS)}"
            raise invalid(f"without {name[:40]!r}, which is not a setting that can be changed here ({hint})")
        if item.field in found:
            raise invalid(f"that sets {item.key} only once")
        try:
            item.parse_setting_value(value)
            if item.field == "strategy":
                check_strategy(value)
        except Problem as problem:
            raise invalid(f"in which {name} is {problem.accepted}") from None
        except ValueError:
            raise invalid(f"in which {name} is {item.accepted_values}") from None
        found[item.field] = value
    return found


def find_exceeded_limit(settings: Mapping[str, str], *, services: int, configs: int) -> str:
    """Describe a limit that is too low for the pod's subscriptions or files, or return an empty string."""
    for key, needed, what in (("max-services", services, "services"), ("max-configs", configs, "files")):
        item = TUNABLE_SETTINGS[key]
        limit = item.parse_setting_value(settings.get(item.field, item.default))
        if needed > limit:
            return f"the pod's annotations list {needed} {what}, but the sidecar setting {key} is {limit}"
    return ""

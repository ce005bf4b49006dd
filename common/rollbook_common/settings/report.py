"""Formats the output of ``--print-config``.

This module is imported on demand, because a running server does not need it.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from rollbook_common.settings.definitions import SettingDefinition

_MAX_ALIGNED_WIDTH: Final = 40
"""Longer lines are ignored when aligning comments, so that one long value does not widen every line."""


def format_settings(
    settings: object, definitions: Sequence[SettingDefinition], describe_source: Callable[[str], str]
) -> str:
    """Format the effective settings as a TOML file, with a comment that names the source of each value.

    The output can be passed to ``--config``, but it omits secrets.

    Args:
        describe_source: Returns the source of a field's value, or an empty string for a default value.
    """
    lines = []
    for item in definitions:
        value = getattr(settings, item.field)
        if value is None:
            line = f"# {item.key} is not set"
        elif item.meta.secret and value:
            line = f"# {item.key} is secret and not shown"
        else:
            line = f"{item.key} = {_format_toml_value(value)}"
        lines.append((line, f"# {describe_source(item.field) or 'default'}"))
    width = max(len(line) for line, _ in lines if len(line) <= _MAX_ALIGNED_WIDTH)
    return "\n".join(f"{line.ljust(width)}  {source}" for line, source in lines)


def _format_toml_value(value: Any) -> str:
    if isinstance(value, tuple):
        return f"[{', '.join(map(_format_toml_value, value))}]"
    if isinstance(value, Path):
        value = str(value)
    # JSON strings, numbers and booleans are valid TOML, except that TOML requires DEL to be escaped.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")

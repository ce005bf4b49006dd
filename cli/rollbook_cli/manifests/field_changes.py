"""Describes the fields that ``rollbook apply`` changes in an existing record.

The output often ends up in CI logs, so it omits the values of the fields that can contain secrets.
"""

import json
from collections.abc import Iterator
from typing import Any, Final

from rollbook_cli.manifests.schema import Record, make_spec
from rollbook_common.program.tables import make_visible

_HIDDEN_FIELDS: Final = frozenset({"text", "schema", "encryptedDataKey", "metadata"})


def describe_field_changes(old: Record, new: Record) -> list[str]:
    """Return one line for each field that differs, such as ``weight: 0.5 -> 0.75``."""
    return list(map(make_visible, _compare_values((), make_spec(old), make_spec(new))))


def _compare_values(path: tuple[str, ...], old: Any, new: Any) -> Iterator[str]:
    if old == new:
        return
    if isinstance(old or new, dict) and (old or new):
        old, new = old or {}, new or {}
        for key in old | new:
            yield from _compare_values((*path, key), old.get(key), new.get(key))
    # The query string of a health check can contain a token.
    elif _HIDDEN_FIELDS.intersection(path) or (path[-1] == "path" and "?" in f"{old}{new}"):
        verb = "added" if old is None else "removed" if new is None else "changed"
        yield f"{'.'.join(path)}: {verb} (value not shown)"
    else:
        yield f"{'.'.join(path)}: {_format_value(old)} -> {_format_value(new)}"


def _format_value(value: object) -> str:
    return "(unset)" if value is None else json.dumps(value, ensure_ascii=False)

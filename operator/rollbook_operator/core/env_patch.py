"""Builds the JSON patches that add environment variables and other list items to a pod."""

import re
from collections.abc import Mapping, Sequence
from typing import Any


def append_variables(
    path: str, container: Mapping[str, Any], variables: Sequence[Mapping[str, str]]
) -> list[dict[str, Any]]:
    """Return the operations for the container at ``path``, such as ``/spec/containers/0``."""
    return append_items(f"{path}/env", container.get("env"), variables)


def append_items(
    path: str, existing: Sequence[Any] | None, items: Sequence[Any], *, index: str = "-"
) -> list[dict[str, Any]]:
    """Return the operations that add items to the list at ``path``, which may not exist yet."""
    if existing:
        return [{"op": "add", "path": f"{path}/{index}", "value": item} for item in items]
    return [{"op": "add", "path": path, "value": list(items)}] if items else []


def has_variable(container: Mapping[str, Any], name: str) -> bool:
    """Return whether a container sets a variable under any of the spellings that Spring accepts."""
    names = (normalize_name(str(each.get("name"))) for each in container.get("env") or [])
    return normalize_name(name) in names


def normalize_name(name: str) -> str:
    """Return a form in which equivalent Spring spellings, like ``SERVER_ADDR`` and ``server-addr``, match."""
    return re.sub(r"[._-]", "", name).upper()

"""Builds the JSON patch that adds environment variables to a container."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


def append_variables(
    path: str, container: Mapping[str, Any], variables: Sequence[Mapping[str, str]]
) -> list[dict[str, Any]]:
    """Return the operations for the container at ``path``, such as ``/spec/containers/0``."""
    if container.get("env"):
        return [{"op": "add", "path": f"{path}/env/-", "value": variable} for variable in variables]
    return [{"op": "add", "path": f"{path}/env", "value": list(variables)}] if variables else []

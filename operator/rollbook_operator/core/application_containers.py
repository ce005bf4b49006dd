"""Finds the containers that run a pod's application, as opposed to its exporters and proxies."""

from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy

DEFAULT_CONTAINER_ANNOTATION: Final = "kubectl.kubernetes.io/default-container"


def list_application_candidates(
    metadata: Mapping[str, Any], spec: Mapping[str, Any]
) -> list[Mapping[str, Any]]:
    """Return the containers that could be the application, starting with the most likely one.

    Only the annotation identifies the application with certainty. Ports and probes do not, because an
    exporter often declares both while the application declares neither. A mesh proxy is skipped even if it
    comes first, which is where Linkerd puts it.
    """
    containers = spec.get("containers") or []
    name = (metadata.get("annotations") or {}).get(DEFAULT_CONTAINER_ANNOTATION)
    named = [each for each in containers if name and each.get("name") == name]
    return named or [each for each in containers if not is_mesh_proxy(each)] or containers


def find_main_container(metadata: Mapping[str, Any], spec: Mapping[str, Any]) -> str:
    """Return the name of the container that is most likely to run the application."""
    return next((each.get("name", "") for each in list_application_candidates(metadata, spec)), "")

"""Recognizes the containers that a service mesh adds to a pod.

Kubernetes does not mark them, so they are recognized by name. The rules are narrow on purpose: a container
named ``envoy`` or ``oauth2-proxy`` usually belongs to the application, and may need its configuration files.
"""

from collections.abc import Mapping
from typing import Any, Final

from rollbook.net.registry_address import DEFAULT_SESSION_PORT

MESH_PROXIES: Final = frozenset({"istio-proxy", "linkerd-proxy", "kuma-sidecar", "consul-dataplane"})

_MESH_WORDS: Final = frozenset({"istio", "linkerd", "kuma", "mesh"})


def is_native_sidecar(container: Mapping[str, Any]) -> bool:
    return container.get("restartPolicy") == "Always"


def is_named_after_mesh(container: Mapping[str, Any]) -> bool:
    return not _MESH_WORDS.isdisjoint(container.get("name", "").split("-"))


def is_mesh_proxy(container: Mapping[str, Any]) -> bool:
    """Return whether a container is a well-known proxy, or a native sidecar that appears to be a proxy."""
    if container.get("name") in MESH_PROXIES:
        return True
    ports = {port.get("containerPort") for port in container.get("ports") or []}
    return is_native_sidecar(container) and (is_named_after_mesh(container) or DEFAULT_SESSION_PORT in ports)

"""Detects pods that lack the configuration files they request, for the operator and ``rollbook doctor``.

The check compares the annotations with the pod spec instead of relying on a record left by the webhook, which
may never have seen the pod. It tolerates invalid annotations.
"""

import posixpath
from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.kubernetes.mesh_containers import is_mesh_proxy
from rollbook_common.kubernetes.pods import is_active, read_environment

SIDECAR_CONTAINER: Final = "rollbook-sidecar"

NOT_INJECTED: Final = "no sidecar delivers the files"


def find_missing_configs(pod: Mapping[str, Any]) -> str:
    """Describe what a pending or running pod is missing, or return an empty string if nothing is."""
    metadata, spec = pod["metadata"], pod.get("spec") or {}
    annotations = metadata.get("annotations") or {}
    requested = _split_list(annotations.get("rollbook.io/configs", ""))
    if not requested or not is_active(pod):
        return ""
    containers = {c.get("name"): c for kind in ("containers", "initContainers") for c in spec.get(kind) or []}
    sidecar = containers.pop(SIDECAR_CONTAINER, {})
    env = read_environment(sidecar)
    if "ROLLBOOK_DRAIN_SECRET" not in env:
        # A sidecar that the user added can be configured in many ways, so any sign of files is accepted.
        arguments = " ".join([*sidecar.get("command", ()), *sidecar.get("args", ())])
        has_files = "ROLLBOOK_CONFIGS" in env or "--configs" in arguments or sidecar.get("envFrom")
        return "" if has_files else NOT_INJECTED
    delivered = _split_list(env.get("ROLLBOOK_CONFIGS", "").replace("$$", "$"))
    if not delivered:
        return NOT_INJECTED
    if added := [name for name in requested if name not in delivered]:
        return f"{added[0]} was added to rollbook.io/configs after the sidecar was injected"
    volume = _read_mounts(sidecar).get(env.get("ROLLBOOK_CONFIGS_DIR", ""))
    return _find_missing_mount(annotations, containers, volume)


def _find_missing_mount(
    annotations: Mapping[str, str], containers: Mapping[str, Mapping[str, Any]], volume: str | None
) -> str:
    chosen = list(_split_list(annotations.get("rollbook.io/configs-containers", "")))
    if not chosen and annotations.get("rollbook.io/configs-reload", "").strip().startswith("signal:"):
        main = annotations.get("kubectl.kubernetes.io/default-container", "")
        chosen = (
            [main]
            if main in containers
            else sorted(containers, key=lambda name: is_mesh_proxy(containers[name]))[:1]
        )
    path = posixpath.normpath(annotations.get("rollbook.io/configs-path", "/etc/rollbook/configs").strip())
    for name in chosen or containers:
        if name not in containers:
            return f"rollbook.io/configs-containers lists {name}, but the pod has no such container"
        mounts = _read_mounts(containers[name])
        if volume in mounts.values():
            continue
        if path in mounts:
            return f"container {name} mounts volume {mounts[path]} at {path}, the rollbook.io/configs-path"
        return f"the files are not mounted in container {name}"
    return ""


def _split_list(text: str) -> dict[str, None]:
    """Split a list into an ordered set, without the ``?`` that marks a configuration as optional."""
    return dict.fromkeys(filter(None, (part.strip().removesuffix("?") for part in text.split(","))))


def _read_mounts(container: Mapping[str, Any]) -> dict[str, str]:
    return {mount["mountPath"].rstrip("/"): mount["name"] for mount in container.get("volumeMounts") or []}

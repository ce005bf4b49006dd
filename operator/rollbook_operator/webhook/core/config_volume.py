"""Builds the volume and mounts through which the sidecar delivers configuration files to a pod's containers.

The volume is a memory-backed ``emptyDir``, because configurations may contain passwords. The files are
world-readable so that they work with any ``runAsUser`` and ``fsGroup``. This is safe because only containers
that mount the volume can reach them. The sidecar keeps its own state in a second volume, so that the
application sees nothing that a ConfigMap volume would not contain.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from rollbook_common.configs.mount_options import parse_config_files, parse_reload_target
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.settings.declarations import find_closest_name
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.application_containers import find_main_container
from rollbook_operator.core.pod_annotations import PodConfig
from rollbook_operator.core.quantities import parse_quantity
from rollbook_operator.webhook.core import nested_mounts
from rollbook_operator.webhook.core.drain_hooks import HOOKS_PORT
from rollbook_operator.webhook.core.sidecar_resources import (
    DEFAULT_MEMORY_LIMIT_MIB,
    FILES_WITHIN_MEMORY_LIMIT,
    MEBI,
    MEMORY_PER_FILE_MIB,
    XDS_MEMORY_MIB,
)

CONFIG_VOLUME: Final = "rollbook-configs"
CONFIG_DIR: Final = "/etc/rollbook/configs"
"""Mount path of the volume in the sidecar container."""

STATE_VOLUME: Final = "rollbook-state"
STATE_DIR: Final = f"{CONFIG_DIR}.state"
"""Mount path of the second volume. The sidecar recognizes it by its name."""

MOUNT_POINTS_VARIABLE: Final = "ROLLBOOK_CONFIGS_MOUNT_POINTS"

CONFIG_FILE_MODE: Final = "644"

MAX_STARTUP_SECONDS: Final = 86_400
"""How long the startup probe lets the sidecar wait for its configurations or for the registry.

The limit is high because restarting the sidecar would not help, and the kubelet's restart backoff would delay
the pod further.
"""

MIN_SPARE_VERSIONS: Final = 8
"""How many replaced files an application can always keep open, in addition to one version of every file."""

_PROBE_TIMEOUT: Final = 10

# This is an exec probe because the kubelet includes its output in the pod's Events, which tells users what
# the sidecar is waiting for. The body of an HTTP probe's response would not be shown.
# The file survives a restart of all containers, so the probe also checks that the new sidecar is listening.
# Otherwise, the application could start before the lookup API and the Nacos relay.
_PROBE_PROGRAM: Final = f"""\
import os, socket, sys
path = "{STATE_DIR}/..waiting"
state = open(path).read() if os.path.exists(path) else "the sidecar is starting"
if state:
    sys.exit(state)
host = "::1" if ":" in os.environ["ROLLBOOK_IP"] else "127.0.0.1"
try:
    socket.create_connection((host, {HOOKS_PORT})).close()
except OSError:
    sys.exit("the sidecar is starting")
"""


def make_config_probe() -> dict[str, Any]:
    """Build the startup probe that delays the application until its configuration files exist."""
    return {
        "exec": {"command": ["python", "-IS", "-c", _PROBE_PROGRAM]},
        "periodSeconds": 1,
        "timeoutSeconds": _PROBE_TIMEOUT,
        "failureThreshold": MAX_STARTUP_SECONDS,
    }


def make_config_volume(name: str, config: PodConfig, resources: Mapping[str, Any]) -> dict[str, Any]:
    """Build the volume for the files, given the sidecar's final requests and limits.

    Each file can be up to 1 MiB, and its old and new versions coexist during an update. A replaced version
    also takes up space for as long as the application keeps it open. That space is charged to the sidecar, so
    the volume gets only the memory that the sidecar can spare. A full volume causes a write error that the
    sidecar reports and recovers from, whereas exceeding the memory limit would kill it.
    """
    count = len(config.configs)
    limit = parse_quantity((resources.get("limits") or {}).get("memory"))
    spare = int(limit / MEBI) - DEFAULT_MEMORY_LIMIT_MIB - config.xds * XDS_MEMORY_MIB if limit else 0
    spare += (FILES_WITHIN_MEMORY_LIMIT - count) * MEMORY_PER_FILE_MIB
    return make_memory_volume(name, 2 * count + max(spare, count + MIN_SPARE_VERSIONS))


def make_memory_volume(name: str, size_mib: int = 1) -> dict[str, Any]:
    return {"name": name, "emptyDir": {"medium": "Memory", "sizeLimit": f"{size_mib}Mi"}}


def find_config_volume(sidecar: Mapping[str, Any]) -> str:
    """Return the name of an injected sidecar's configuration volume, or an empty string if it has none."""
    mounts = sidecar.get("volumeMounts") or []
    return next((mount["name"] for mount in mounts if mount.get("mountPath") == CONFIG_DIR), "")


def find_signalled_user(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> int | None:
    """Return the user ID of the containers that receive the reload signal, if they set the same non-root ID.

    The sidecar must run as that user to be allowed to send the signal.
    """
    if not _reloads_by_signal(config):
        return None
    chosen = config.configs_containers or (find_main_container(metadata, spec),)
    users = {
        (container.get("securityContext") or {}).get("runAsUser")
        for container in spec.get("containers") or []
        if container.get("name") in chosen
    }
    return users.pop() or None if len(users) == 1 else None


def create_mount_patch(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig, volume: str
) -> Iterator[dict[str, Any]]:
    """Yield the operations that mount the volume in the selected containers.

    Container indexes refer to the pod as it is before the sidecar is inserted.
    """
    for path, container, nested in _list_mounting_containers(metadata, spec, config, volume):
        mounts = container.get("volumeMounts") or []
        # The sidecar cannot prepare a mount point of an unknown kind. The container runtime has to create it,
        # which requires a writable volume.
        read_only = all(mount.kind != "unknown" for mount in nested)
        mount = {"name": volume, "mountPath": config.configs_path, "readOnly": read_only}
        index = next((n for n, each in enumerate(mounts) if each.get("name") == volume), None)
        if index is not None:
            if mounts[index].get("readOnly") and not read_only:
                yield {"op": "add", "path": f"{path}/volumeMounts/{index}/readOnly", "value": False}
        elif mounts:
            yield {"op": "add", "path": f"{path}/volumeMounts/-", "value": mount}
        else:
            yield {"op": "add", "path": f"{path}/volumeMounts", "value": [mount]}


def add_mount_points(
    env: list[dict[str, Any]],
    metadata: Mapping[str, Any],
    spec: Mapping[str, Any],
    config: PodConfig,
    volume: str,
) -> list[dict[str, Any]]:
    """Return the sidecar's environment with the mount points that it must create for other volumes.

    Raises:
        MountConflictError: A mount collides with a configuration file or with another mount.
    """
    mounts = [
        each for *_, nested in _list_mounting_containers(metadata, spec, config, volume) for each in nested
    ]
    files = parse_config_files(",".join(config.configs), pod_annotations.CONFIGS, config.namespace)
    nested_mounts.check_conflicts(mounts, [file.path for file in files], config.configs_path)
    variable = {"name": MOUNT_POINTS_VARIABLE, "value": nested_mounts.format_mount_points(mounts)}
    if variable in env or not variable["value"]:
        return env
    return [*(each for each in env if each.get("name") != MOUNT_POINTS_VARIABLE), variable]


def create_update_patch(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig, volume: str
) -> Iterator[dict[str, Any]]:
    """Yield the operations for containers and mounts that other webhooks have added since the injection."""
    yield from create_mount_patch(metadata, spec, config, volume)
    for index, container in enumerate(spec.get("initContainers") or []):
        if container.get("name") == SIDECAR_CONTAINER:
            env = add_mount_points(container["env"], metadata, spec, config, volume)
            if env != container["env"]:
                yield {"op": "add", "path": f"/spec/initContainers/{index}/env", "value": env}


def find_config_mistakes(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> Iterator[str]:
    """Yield the mistakes in annotations that would leave the application without its files."""
    if not config.configs:
        return
    listed = config.configs_containers
    names = [
        each.get("name", "") for kind in ("initContainers", "containers") for each in spec.get(kind) or []
    ]
    others, main = [name for name in names if name not in listed], find_main_container(metadata, spec)
    for name in (name for name in listed if name not in names):
        # Another webhook may still add a container, such as a mesh proxy, so an unknown name is a mistake
        # only if it resembles another container's name or no container would receive the files.
        nearest = find_closest_name(name, others, min_similarity=0.75)
        if nearest or others == names:
            yield f"{_describe_unknown_container(name)}; did you mean {nearest or main}?"
    for _, container in _list_chosen_containers(metadata, spec, config):
        if listed or container.get("name") == main:
            yield from _describe_occupied_path(container, config)


def _describe_unknown_container(name: str) -> str:
    return f"{pod_annotations.CONFIGS_CONTAINERS} lists {name}, but the pod has no such container"


def _describe_occupied_path(container: Mapping[str, Any], config: PodConfig) -> Iterator[str]:
    for mount in container.get("volumeMounts") or []:
        if _is_same_path(mount, config):
            yield (
                f"configurations cannot be mounted in container {container.get('name')}, because volume "
                f"{mount.get('name')} is already mounted at {config.configs_path}; choose another path "
                f"with {pod_annotations.CONFIGS_PATH}"
            )


def find_config_warnings(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> Iterator[str]:
    """Yield a warning for anything that would prevent a container from receiving its files or reloads."""
    chosen = dict(_list_chosen_containers(metadata, spec, config))
    names = [container.get("name") for container in chosen.values()]
    for name in config.configs_containers:
        if name not in names:
            yield _describe_unknown_container(name)
    for container in chosen.values():
        yield from _describe_occupied_path(container, config)
    if _reloads_by_signal(config):
        if not spec.get("shareProcessNamespace"):
            yield (
                f"{pod_annotations.CONFIGS_RELOAD} has no effect: sending a signal requires "
                "shareProcessNamespace: true in the pod spec"
            )
        pod_user = (spec.get("securityContext") or {}).get("runAsUser")
        for container in chosen.values():
            own_user = (container.get("securityContext") or {}).get("runAsUser")
            if not (pod_user if own_user is None else own_user):
                yield (
                    f"{pod_annotations.CONFIGS_RELOAD}: the sidecar cannot signal container "
                    f"{container.get('name')} if it runs as a different user; set a nonzero runAsUser in the "
                    "container's securityContext"
                )


def _list_chosen_containers(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    chosen = config.configs_containers
    if not chosen and _reloads_by_signal(config):
        # Default to the main container, because an unexpected signal could kill others, such as a proxy.
        chosen = (find_main_container(metadata, spec),)
    for kind in ("initContainers", "containers"):
        for index, container in enumerate(spec.get(kind) or []):
            name = container.get("name")
            if name != SIDECAR_CONTAINER and (not chosen or name in chosen):
                yield f"/spec/{kind}/{index}", container


def _list_mounting_containers(
    metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig, volume: str
) -> Iterator[tuple[str, Mapping[str, Any], list[nested_mounts.NestedMount]]]:
    """Yield the containers that get the volume at the configured path, along with their mounts below it."""
    for path, container in _list_chosen_containers(metadata, spec, config):
        mounts = container.get("volumeMounts") or []
        matches = [(mount.get("name") == volume, _is_same_path(mount, config)) for mount in mounts]
        if (True, True) in matches or not any(map(any, matches)):
            yield path, container, nested_mounts.find_nested_mounts(spec, container, config.configs_path)


def _is_same_path(mount: Mapping[str, Any], config: PodConfig) -> bool:
    return nested_mounts.get_mount_path(mount) == config.configs_path


def _reloads_by_signal(config: PodConfig) -> bool:
    if not config.configs_reload:
        return False
    return bool(parse_reload_target(config.configs_reload, pod_annotations.CONFIGS_RELOAD).signal)

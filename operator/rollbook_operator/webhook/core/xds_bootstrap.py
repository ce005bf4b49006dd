"""Chooses the sidecar's xDS port, and points the pod's gRPC clients at it. This module performs no I/O."""

import itertools
import re
from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.grpc.xds_bootstrap import GRPC_PORT_KEY, XDS_HOST, make_xds_bootstrap
from rollbook_common.kubernetes.config_mounts import SIDECAR_CONTAINER
from rollbook_common.kubernetes.pod_service_and_ports import declared_ports
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.env_patch import append_variables
from rollbook_operator.core.pod_annotations import PodConfig

FIRST_PORT: Final = 8851
PORT_VARIABLE: Final = "ROLLBOOK_XDS_PORT"
BOOTSTRAP_VARIABLE: Final = "GRPC_XDS_BOOTSTRAP_CONFIG"
BOOTSTRAP_FILE_VARIABLE: Final = "GRPC_XDS_BOOTSTRAP"


def find_port(spec: Mapping[str, Any], config: PodConfig, sidecar: Mapping[str, Any] | None) -> int:
    """Return the port on which the pod's sidecar serves xDS, or 0 if it does not.

    A new sidecar gets the first port that the pod is not known to use. Any port will do, because gRPC clients
    learn it from their bootstrap configuration.
    """
    if not config.xds:
        return 0
    if sidecar is not None:
        text = {item.get("name"): item.get("value") for item in sidecar["env"]}.get(PORT_VARIABLE) or ""
        return int(text) if re.fullmatch(r"[0-9]{1,5}", text) else 0
    taken = {str(port["containerPort"]) for port in declared_ports(spec)}
    taken |= {config.metadata.get(GRPC_PORT_KEY, ""), *(str(port.number) for port in config.ports)}
    return next(port for port in itertools.count(FIRST_PORT) if str(port) not in taken)


def create_bootstrap_patch(spec: Mapping[str, Any], port: int) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the patch that sets the bootstrap variable, and warnings about containers that set their own.

    Init containers are included, because they can use the sidecar too. The patch refers to containers by
    index, so it must be applied before the sidecar is inserted.

    Variables from ``envFrom`` or from the image are not visible here, so the patch overrides a
    ``GRPC_XDS_BOOTSTRAP_CONFIG`` that is set there.
    """
    variable = {"name": BOOTSTRAP_VARIABLE, "value": make_xds_bootstrap(port)}
    patch: list[dict[str, Any]] = []
    warnings = []
    for kind in ("initContainers", "containers"):
        for index, container in enumerate(spec.get(kind) or []):
            env = container.get("env") or []
            if container.get("name") == SIDECAR_CONTAINER or variable in env:
                continue
            if own := {item.get("name") for item in env} & {BOOTSTRAP_VARIABLE, BOOTSTRAP_FILE_VARIABLE}:
                warnings.append(
                    f"{pod_annotations.XDS}: container {container.get('name')} sets {min(own)}, so it keeps "
                    f"its own bootstrap configuration; the sidecar serves xDS at {XDS_HOST}:{port}"
                )
            else:
                patch += append_variables(f"/spec/{kind}/{index}", container, [variable])
    return patch, warnings

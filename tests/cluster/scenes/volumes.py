"""PersistentVolumes for the registry and the chart's etcd on a test cluster."""

from __future__ import annotations

import contextlib
import secrets
import shutil
from typing import TYPE_CHECKING, Any

from scenes.release import RELEASE_NAMESPACE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusters import Cluster, Kubectl

VOLUMES = 6
"""Enough for three etcd members, and for either their replacements or three registries."""

UID = 65532


@contextlib.contextmanager
def volumes(
    cluster: Cluster,
    kubectl: Kubectl,
    namespace: str = RELEASE_NAMESPACE,
    *,
    count: int = VOLUMES,
    size: str = "4Gi",
) -> Iterator[None]:
    """Provide volumes if the cluster has no default storage class, and delete all claims afterward."""
    classes = kubectl.json("get", "storageclasses")["items"]
    default = "storageclass.kubernetes.io/is-default-class"
    made: list[dict[str, Any]] = []
    home = cluster.state_dir / "run" / f"volumes-{secrets.token_hex(3)}"
    if not any(c["metadata"].get("annotations", {}).get(default) == "true" for c in classes):
        for number in range(count):
            cluster.node_exec("install", "-d", "-o", str(UID), "-g", str(UID), str(home / str(number)))
            made.append(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": f"rollbook-{home.name}-{number}"},
                    "spec": {
                        "capacity": {"storage": size},
                        "accessModes": ["ReadWriteOnce"],
                        "persistentVolumeReclaimPolicy": "Retain",
                        "hostPath": {"path": str(home / str(number)), "type": "Directory"},
                    },
                }
            )
        kubectl.apply(*made)
    try:
        yield
    finally:
        kubectl("delete", "persistentvolumeclaims", "--all", "--timeout=120s", namespace=namespace)
        if made:
            names = [item["metadata"]["name"] for item in made]
            kubectl("delete", "persistentvolume", *names, "--wait=false")
            shutil.rmtree(home, ignore_errors=True)

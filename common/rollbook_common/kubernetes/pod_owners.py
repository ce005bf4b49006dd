"""Finds the workload that a pod belongs to."""

from collections.abc import Mapping
from typing import Any, Final

type _Object = Mapping[str, Any]

_MAX_NAME_LENGTH: Final = 300
BUILT_IN_KINDS: Final = frozenset({"deployment", "statefulset", "daemonset"})
_REPLICA_SET_OWNERS: Final = {"pod-template-hash": "deployment", "rollouts-pod-template-hash": "rollout"}


def find_workload(metadata: _Object) -> tuple[str, str]:
    """Return the workload as kubectl names it, and the hash that identifies its revision."""
    labels, owner = metadata.get("labels") or {}, find_controller(metadata)
    if not owner:
        return f"pod/{metadata['name']}", ""
    for label, kind in _REPLICA_SET_OWNERS.items():
        if owner["kind"] == "ReplicaSet" and label in labels:
            return f"{kind}/{owner['name'].removesuffix('-' + labels[label])}", labels[label]
    kind, group = owner["kind"].lower(), owner.get("apiVersion", "apps").partition("/")[0]
    if kind in BUILT_IN_KINDS and group != "apps":
        kind = f"{kind}.{group}"  # OpenKruise has its own StatefulSet and DaemonSet.
    revision = labels.get("controller-revision-hash", "").rpartition("-")[2]
    return f"{kind}/{owner['name']}"[:_MAX_NAME_LENGTH], revision


def find_controller(metadata: _Object) -> _Object:
    return next((each for each in metadata.get("ownerReferences") or () if each.get("controller")), {})

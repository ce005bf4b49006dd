"""Identifies a pod's workload and revision, and the tool that deploys the workload."""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from rollbook_common.api.timeline import ANNOTATION, LABEL
from rollbook_common.kubernetes.pod_owners import BUILT_IN_KINDS, find_controller

if TYPE_CHECKING:
    from collections.abc import Mapping

    _Object = Mapping[str, Any]

_MAX_PARTS: Final = 60

_PER_POD_FIELDS: Final = frozenset(
    {"containers", "initContainers", "ephemeralContainers", "nodeName", "hostname"}
)
_RARELY_CHANGED: Final = re.compile(
    "name|terminationMessage.*|dnsPolicy|enableServiceLinks|preemptionPolicy|priority|restartPolicy|"
    "schedulerName|serviceAccount"
)
"""Fields that every pod has. They share one hash, which keeps the reports small."""
_PER_POD_METADATA: Final = re.compile(
    r"(pod-template|controller-revision)-hash|pod-template-generation|/pod-(name|index)$|cni|k8s\.ovn\.org/|"
    r"^topology\.kubernetes\.io/|kruise\.io/|^(status|trust)\.rollbook\.io/"
)
"""Labels and annotations that controllers and network plugins write, rather than the workload's author."""
_PER_POD_TEXT: Final = re.compile(
    r'kube-api-access-\w+|"key":"metadata.name","operator":"In","values":\[.*?\]'
)
"""The name of the token's volume, and the affinity that ties a DaemonSet's pod to its node."""


class Manager(NamedTuple):
    """The tool that deploys a workload. `PodDetails` explains the fields."""

    managed_by: str = ""
    helm_release: str = ""


def make_workload_path(namespace: str, workload: str) -> str:
    """Return the API path of a workload that kubectl can roll back, or an empty string for any other."""
    kind, _, name = workload.partition("/")
    return f"/apis/apps/v1/namespaces/{namespace}/{kind}s/{name}" if kind in BUILT_IN_KINDS else ""


def find_manager(metadata: _Object) -> Manager:
    """Return the tool that deploys a workload, given the workload's metadata."""
    if owner := find_controller(metadata):
        return Manager(f"{owner['kind']} {owner['name']}")
    writers = [
        each
        for each in metadata.get("managedFields") or ()
        if "f:template" in (each.get("fieldsV1") or {}).get("f:spec", {})
    ]
    annotations = metadata.get("annotations") or {}
    if release := annotations.get("meta.helm.sh/release-name"):
        namespace = annotations.get("meta.helm.sh/release-namespace") or metadata["namespace"]
        latest = max(writers, key=lambda each: each.get("time", ""))["manager"] if writers else "helm"
        if latest == "helm-controller":
            return Manager("Flux")
        if latest.startswith("helm"):
            return Manager(f"Helm release {release}", f"{namespace}/{release}")
        # Someone has changed the workload outside of Helm. This causes a conflict only with Helm 4, which
        # uses server-side apply.
        has_conflict = any(each.get("operation") == "Apply" for each in writers)
        return Manager("", f"{namespace}/{release}" if has_conflict else "")
    # A GitOps tool would revert an undo, and a tool that uses server-side apply would report a conflict.
    for each in writers:
        name = each.get("manager", "")
        if name.startswith("argocd") or each.get("operation") == "Apply":
            return Manager(name)
    return Manager()


def hash_template(pod: _Object, containers: list[_Object], revision: str) -> str:
    """Hash each part of a pod's template, so that the registry can say how two revisions differ."""
    fields = [(name, value) for name, value in pod["spec"].items() if name not in _PER_POD_FIELDS]
    for container in containers:
        fields += [(name, value) for name, value in container.items() if name != "lifecycle"]
        # The drain hook contains a random secret.
        hooks = (container.get("lifecycle") or {}).items()
        fields += [(name, hook) for name, hook in hooks if "/drain/wait" not in str(hook)]
    for prefix, field in ((ANNOTATION, "annotations"), (LABEL, "labels")):
        items = sorted((pod["metadata"].get(field) or {}).items())
        fields += [(prefix + name, value) for name, value in items if not _PER_POD_METADATA.search(name)]
    parts: dict[str, list[object]] = {}
    for name, value in fields:
        is_listed = not _RARELY_CHANGED.fullmatch(name) and (name in parts or len(parts) < _MAX_PARTS)
        parts.setdefault(name if is_listed else "other fields", []).append(value)
    hashes = []
    for name, values in sorted(parts.items()):
        text = msgspec.json.encode(values, order="sorted").decode()
        # Ignore the pod's name, which appears in a StatefulSet's volume claims, and the revision, which
        # tracing agents inject as part of the ReplicaSet's name.
        text = text.replace(pod["metadata"]["name"], "").replace(revision, "")
        hashes.append(f"{name}={hash_text(_PER_POD_TEXT.sub('', text))[:6]}")
    return ",".join(hashes)


def hash_text(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]

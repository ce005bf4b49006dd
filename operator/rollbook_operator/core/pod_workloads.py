"""Identifies a pod's workload and revision, and the tool that deploys the workload."""

import hashlib
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from rollbook_common.api.timeline import ANNOTATION, LABEL
from rollbook_common.kubernetes.pod_owners import BUILT_IN_KINDS, find_controller

type _Object = Mapping[str, Any]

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
    """The tool that deploys a workload, and what it can restore. `PodDetails` explains the fields."""

    managed_by: str = ""
    can_undo: bool = False
    stored_revisions: str | None = None


def make_workload_path(namespace: str, workload: str) -> str:
    """Return the API path of a workload that kubectl can roll back, or an empty string for any other."""
    kind, _, name = workload.partition("/")
    return f"/apis/apps/v1/namespaces/{namespace}/{kind}s/{name}" if kind in BUILT_IN_KINDS else ""


def find_manager(metadata: _Object) -> Manager:
    """Return the tool that deploys a workload, given the workload's metadata."""
    if owner := find_controller(metadata):
        return Manager(f"{owner['kind']} {owner['name']}")
    specs = [
        (each, (each.get("fieldsV1") or {}).get("f:spec", {}))
        for each in sorted(metadata.get("managedFields") or (), key=lambda each: each.get("time", ""))
    ]
    # Argo CD can adopt a workload without writing its template, and would then revert an undo.
    writers = [each for each, spec in specs if "f:template" in spec or each["manager"].startswith("argocd")]
    # After an undo, a server-side apply reports a conflict, even if kubectl performs it.
    tools = [
        each["manager"]
        for each in writers
        if not each["manager"].startswith("kubectl") or each.get("operation") == "Apply"
    ]
    if tools:
        return Manager(tools[-1])
    is_paused = any("f:paused" in spec for _, spec in specs)  # kubectl does not undo a paused Deployment.
    return Manager(can_undo=bool(writers) and not is_paused)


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

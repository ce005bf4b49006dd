"""Builds the shell command that returns a workload to its last working revision.

Both kubectl and Helm go back by one revision by default. That revision may have failed too, and a second run
restores the bad one. Pods do not carry the number of their revision, so each command looks it up.
"""

from __future__ import annotations

import datetime as dt
import shlex
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook_common.api.failures import FailingPod
    from rollbook_registry.incidents.core.reports import WorkloadEvent

_REVISION_NUMBERS: Final = {
    "deployment": ("replicaset", r"{.metadata.annotations.deployment\.kubernetes\.io/revision}"),
    "statefulset": ("controllerrevision", "{.revision}"),
    "daemonset": ("controllerrevision", "{.revision}"),
}
"""For each kind that kubectl can roll back, the resource and the field that store a revision's number."""


def make_undo_command(rollout: WorkloadEvent, pods: Sequence[FailingPod]) -> str:
    """Return an empty string if no revision has worked, or if no command suits the workload's owner."""
    kind, _, name = rollout.workload.partition("/")
    namespace = rollout.namespace
    if not rollout.working_revision or kind not in _REVISION_NUMBERS:
        return ""
    if rollout.helm_release and not rollout.cleared_at:
        return ""
    commands = [_make_helm_command(rollout)] if rollout.helm_release else []
    if not rollout.managed_by:
        # If someone has changed a Helm release with kubectl, two commands are needed: the forced rollback
        # restores Helm's fields, and the undo removes any fields that were added.
        commands = [f"{each} --force-conflicts" for each in commands]
        resource, field = _REVISION_NUMBERS[kind]
        number = _kubectl(
            namespace, "get", f"{resource}/{name}-{rollout.working_revision}", f"-o=jsonpath={field}"
        )
        commands.append(
            f"{_kubectl(namespace, 'rollout', 'undo', rollout.workload)} --to-revision=$({number})"
        )
    # A StatefulSet does not replace a pod that is not ready, even after an undo.
    stuck = [p.name for p in pods if (p.namespace, p.name.rpartition("-")[0]) == (namespace, name)]
    if commands and kind == "statefulset" and stuck:
        commands.append(_kubectl(namespace, "delete", "pod", *stuck))
    return " && ".join(commands)


def _make_helm_command(rollout: WorkloadEvent) -> str:
    # Helm stores each revision of a release in a Secret. Select the one with which a container last started,
    # because a later upgrade may have broken a ConfigMap without replacing any pod.
    namespace, _, release = rollout.helm_release.partition("/")
    time = dt.datetime.fromtimestamp(rollout.cleared_at, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    numbers = _kubectl(
        namespace,
        *("get", "secret", "-l", f"owner=helm,name={release}", "--sort-by=.metadata.creationTimestamp"),
        f'-o=jsonpath={{.items[?(@.metadata.creationTimestamp<="{time}")].metadata.labels.version}}',
    )
    return f"{shlex.join(['helm', 'rollback', release, '-n', namespace])} $({numbers} | awk '{{print $NF}}')"


def _kubectl(namespace: str, *arguments: str) -> str:
    return shlex.join(["kubectl", *arguments, "-n", namespace])

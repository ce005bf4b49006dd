"""Builds the shell command that returns a workload to its last working revision.

By default, kubectl goes back by one revision. That revision may have failed too, and a second run restores
the bad one. Pods do not carry the number of their revision, so the command looks it up.
"""

from collections.abc import Sequence
from typing import Final

from rollbook_common.api.failures import FailingPod
from rollbook_common.program.shell_commands import format_command
from rollbook_registry.incidents.core.reports import WorkloadEvent

_REVISION_NUMBERS: Final = {
    "deployment": ("replicaset", r"{.metadata.annotations.deployment\.kubernetes\.io/revision}"),
    "statefulset": ("controllerrevision", "{.revision}"),
    "daemonset": ("controllerrevision", "{.revision}"),
}
"""For each kind that kubectl can roll back, the resource and the field that store a revision's number."""


def make_undo_command(
    rollout: WorkloadEvent, pods: Sequence[FailingPod], restorable: list[str] | None
) -> str:
    """Return the undo command, or an empty string if kubectl cannot restore a revision that worked."""
    kind, _, name = rollout.workload.partition("/")
    namespace = rollout.namespace
    can_undo = rollout.can_undo if restorable is None else rollout.working_revision in restorable
    if not can_undo or not rollout.working_revision or kind not in _REVISION_NUMBERS:
        return ""
    resource, field = _REVISION_NUMBERS[kind]
    revision = f"{resource}/{name}-{rollout.working_revision}"
    number = t"kubectl get {revision} {f'-o=jsonpath={field}'} -n {namespace}"
    command = t"kubectl rollout undo {rollout.workload} -n {namespace} --to-revision=$(" + number + t")"
    # A StatefulSet does not replace a pod that is not ready, even after an undo.
    stuck = [p.name for p in pods if (p.namespace, p.name.rpartition("-")[0]) == (namespace, name)]
    if kind == "statefulset" and stuck:
        command += t" && kubectl delete pod {stuck} -n {namespace}"
    return format_command(command)

"""Describes the slices that Kubernetes leaves behind when a Service loses its selector.

Kubernetes stops updating them, and also starts to mirror the abandoned Endpoints object into further slices.
They belong to other controllers, so the operator only reports them.
"""

from collections.abc import Collection
from typing import Final

from rollbook_common.program.shell_commands import format_command
from rollbook_operator.core.resource_kinds import ResourceName
from rollbook_operator.endpoint_slices.core.endpoints import format_examples
from rollbook_operator.endpoint_slices.core.planner import MANAGED_BY_LABEL, SERVICE_NAME_LABEL

_KUBERNETES_MANAGERS: Final = "endpointslice-controller.k8s.io,endpointslicemirroring-controller.k8s.io"


def make_leftover_selector(service: ResourceName) -> str:
    return f"{SERVICE_NAME_LABEL}={service.name},{MANAGED_BY_LABEL} in ({_KUBERNETES_MANAGERS})"


def describe_leftovers(service: ResourceName, slices: Collection[str]) -> str:
    delete = t"kubectl -n {service.namespace} delete --ignore-not-found"
    endpoints = format_command(delete + t" endpoints {service.name}")
    endpoint_slices = format_command(delete + t" endpointslices -l {make_leftover_selector(service)}")
    return (
        f"Kubernetes left EndpointSlices behind ({format_examples(slices)}), and their addresses receive "
        f"traffic even after the pods are gone. To delete them, run: {endpoints} && {endpoint_slices}"
    )

"""Matches pods to ServiceRegistrations. This module performs no I/O.

A registration is translated to the equivalent pod annotations, so selected pods are handled by the same code
as annotated pods. The following rules apply when several sources describe a pod:

- A pod with the ``rollbook.io/register`` annotation ignores all registrations.
- If several registrations select a pod, the oldest takes precedence.
- Other annotations on the pod override the corresponding fields of the registration.
"""

import dataclasses
import json
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rollbook_common.kubernetes.extra_services import SERVICES_PREFIX
from rollbook_operator.core import pod_annotations
from rollbook_operator.core.desired_state import DesiredState
from rollbook_operator.core.resource_kinds import CustomResource, ResourceName, precedence_key, resource_name


class SelectedPod(NamedTuple):
    """The outcome for a pod that is selected by at least one registration.

    Attributes:
        registrations: the registrations that select the pod, in order of precedence.
        annotated: whether the pod has its own ``rollbook.io/register`` annotation and so ignores them.
    """

    name: str
    registrations: tuple[ResourceName, ...]
    annotated: bool
    registered: bool
    problem: str


class Selection(NamedTuple):
    """The registrations that select a pod, and the annotations equivalent to the oldest registration."""

    registrations: tuple[ResourceName, ...]
    annotations: Mapping[str, str]

    def describe_result(self, desired: DesiredState) -> SelectedPod:
        annotated = not self.annotations
        return SelectedPod(
            name=desired.name,
            registrations=self.registrations,
            annotated=annotated,
            registered=not annotated and desired.reason == "registered",
            problem="" if annotated else "; ".join(map(str, desired.problems)),
        )


class ServiceRegistrations:
    """An index of ServiceRegistrations by Kubernetes namespace.

    Attributes:
        is_complete: whether all registrations have been read. Until then, matches may be incomplete.
    """

    def __init__(self) -> None:
        self._by_namespace: dict[str, dict[ResourceName, CustomResource]] = defaultdict(dict)
        self._annotations: dict[ResourceName, dict[str, str]] = {}
        self.is_complete = False

    def add_registration(self, resource: CustomResource) -> None:
        name = resource_name(resource)
        known = {**self._by_namespace[name.namespace], name: resource}
        self._by_namespace[name.namespace] = dict(
            sorted(known.items(), key=lambda item: precedence_key(item[1]))
        )
        self._annotations[name] = annotations_from_registration(resource)

    def remove_registration(self, name: ResourceName) -> None:
        self._by_namespace[name.namespace].pop(name, None)
        self._annotations.pop(name, None)
        if not self._by_namespace[name.namespace]:
            del self._by_namespace[name.namespace]

    def find_registrations(self, metadata: Mapping[str, Any]) -> tuple[ResourceName, ...]:
        """Return the registrations that select a pod, from oldest to newest."""
        known = self._by_namespace.get(metadata["namespace"])
        if not known:
            return ()
        labels = metadata.get("labels") or {}
        return tuple(
            name for name, resource in known.items() if matches_selector(resource["spec"]["selector"], labels)
        )

    def select_for(self, metadata: Mapping[str, Any]) -> Selection | None:
        """Match a pod against the registrations. Return ``None`` if none selects it or if it opts out."""
        register = (metadata.get("annotations") or {}).get(pod_annotations.REGISTER)
        found = self.find_registrations(metadata)
        if not found or (register is not None and register.strip() == "false"):
            return None
        return Selection(found, self._annotations[found[0]] if register is None else {})

    def is_decided(self, metadata: Mapping[str, Any]) -> bool:
        """Return whether the result for a pod is final, meaning that no unread registration can change it."""
        return self.is_complete or pod_annotations.REGISTER in (metadata.get("annotations") or {})


@dataclasses.dataclass
class RegistrationCounts:
    """A summary of the pods that one registration selects.

    Attributes:
        registered: the number of pods that it registers.
        invalid: the reason for each pod that cannot be registered, keyed by pod name.
        taken_by_older: the number of pods that each older registration takes precedence for.
        annotated: the names of the pods that are registered through their own annotations.
    """

    registered: int = 0
    invalid: dict[str, str] = dataclasses.field(default_factory=dict)
    taken_by_older: dict[ResourceName, int] = dataclasses.field(default_factory=lambda: defaultdict(int))
    annotated: list[str] = dataclasses.field(default_factory=list)


def count_pods(pods: Iterable[tuple[SelectedPod, str]]) -> dict[ResourceName, RegistrationCounts]:
    """Summarize the selected pods for each registration.

    Args:
        pods: pairs of a pod and the reason that the registry rejected it, which is empty if it was accepted.
    """
    result: dict[ResourceName, RegistrationCounts] = defaultdict(RegistrationCounts)
    for pod, refusal in pods:
        if pod.annotated:
            for name in pod.registrations:
                result[name].annotated.append(pod.name)
            continue
        first, *others = pod.registrations
        if problem := pod.problem or refusal:
            result[first].invalid[pod.name] = problem
        elif pod.registered:
            result[first].registered += 1
        for name in others:
            result[name].taken_by_older[first] += 1
    return result


def annotations_from_registration(resource: CustomResource) -> dict[str, str]:
    spec = resource["spec"]
    values = {
        **{annotation: spec.get(field) for annotation, field in pod_annotations.SPEC_FIELDS.items()},
        pod_annotations.PORT: ",".join(
            f"{port['name']}={port['port']}" if port.get("name") else str(port["port"])
            for port in spec.get("ports") or ()
        ),
        pod_annotations.PREFERRED_NETWORKS: ",".join(spec.get("preferredNetworks") or ()),
    }
    metadata = {
        f"{pod_annotations.METADATA_PREFIX}{key}": value
        for key, value in (spec.get("metadata") or {}).items()
    }
    given = {annotation: str(value) for annotation, value in values.items() if value not in {None, ""}}
    extra_services = {
        f"{SERVICES_PREFIX}{extra['service']}": json.dumps(
            {field: extra[field] for field in ("port", "metadata") if field in extra}, ensure_ascii=False
        )
        for extra in spec.get("extraServices") or ()
    }
    return {pod_annotations.REGISTER: "true", **given, **metadata, **extra_services}


def matches_selector(selector: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    """Return whether the labels match a selector. Unlike in Kubernetes, an empty selector matches nothing."""
    wanted = selector.get("matchLabels") or {}
    expressions = selector.get("matchExpressions") or ()
    if not wanted and not expressions:
        return False
    return all(labels.get(key) == value for key, value in wanted.items()) and all(
        _matches_expression(expression, labels) for expression in expressions
    )


def _matches_expression(expression: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    value, values = labels.get(expression["key"]), expression.get("values") or ()
    match expression["operator"]:
        case "In":
            return value in values
        case "NotIn":
            return value not in values  # NotIn also matches if the label is absent.
        case "Exists":
            return value is not None
        case _:
            return value is None


def format_selector(selector: Mapping[str, Any]) -> str:
    """Format a selector for the API server's ``labelSelector`` query parameter."""
    parts = [f"{key}={value}" for key, value in (selector.get("matchLabels") or {}).items()]
    for expression in selector.get("matchExpressions") or ():
        key, values = expression["key"], ",".join(expression.get("values") or ())
        match expression["operator"]:
            case "In":
                parts.append(f"{key} in ({values})")
            case "NotIn":
                parts.append(f"{key} notin ({values})")
            case "Exists":
                parts.append(key)
            case _:
                parts.append(f"!{key}")
    return ",".join(parts)

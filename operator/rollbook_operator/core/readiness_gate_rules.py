"""Decides which pods get Rollbook's readiness gate, and how long the gate stays closed.

A pod can request the gate with an annotation. A Nacos application without a readiness probe also gets one,
which is called a *default gate*.

If the operator registers the pod, it opens the gate as soon as the registry has acknowledged all of the pod's
instances. If the application registers itself, the gate opens after its instances have been serving for
`REGISTRATION_TIME`. If it never registers, a default gate times out, and a requested gate stays closed.
"""

import enum
from collections.abc import Mapping
from typing import Any, Final

from rollbook_common.kubernetes.pods import REGISTERED_CONDITION
from rollbook_operator.core.application_containers import list_application_candidates
from rollbook_operator.core.env_patch import append_items
from rollbook_operator.core.pod_annotations import PodConfig, parse_annotations

REGISTRATION_TIME: Final = 2.0
"""Seconds to keep a gate closed after the first registration, so that Dubbo can register more services."""

GATE_WARNING_DELAY: Final = 30.0
"""Seconds after which an Event reports that a requested gate is still closed."""

DEFAULT_GATE_TIMEOUT: Final = 120.0
"""Seconds to wait for a registration before opening a default gate, because the pod may never register."""


class GateAction(enum.Enum):
    OPEN = enum.auto()
    TIME_OUT = enum.auto()
    WARN = enum.auto()
    WAIT = enum.auto()


def choose_gate_action(*, serving_for: float | None, waited: float, is_default: bool) -> GateAction:
    """Decide what to do with the closed gate of a pod whose application registers itself.

    Args:
        serving_for: Seconds for which the pod's instances have been serving, or ``None`` if they are not.
        waited: Seconds for which the pod has been ready apart from its gate.
    """
    if serving_for is not None:
        return GateAction.OPEN if serving_for >= REGISTRATION_TIME else GateAction.WAIT
    if is_default:
        return GateAction.TIME_OUT if waited >= DEFAULT_GATE_TIMEOUT else GateAction.WAIT
    return GateAction.WARN if waited >= GATE_WARNING_DELAY else GateAction.WAIT


def needs_default_gate(metadata: Mapping[str, Any], spec: Mapping[str, Any], config: PodConfig) -> bool:
    """Return whether to add a readiness gate that the pod did not request.

    Without a probe or a gate, the pod would become ready as soon as it starts. Kubernetes could then
    terminate the old pod before the new application has registered. If several containers could be the
    application, the pod gets the gate unless all of them have a probe.
    """
    is_unspecified = config.readiness_gate is None and not config.register
    is_probed = all(each.get("readinessProbe") for each in list_application_candidates(metadata, spec))
    return bool(config.nacos_clients) and is_unspecified and not is_probed


def has_default_gate(pod: Mapping[str, Any]) -> bool:
    config = parse_annotations(pod)
    # Istio's webhook can add the default-container annotation after the gate has been added, which could
    # change the result. Pass empty metadata, so that the annotation is ignored.
    return not isinstance(config, list) and needs_default_gate({}, pod["spec"], config)


def create_gate_patch(spec: Mapping[str, Any], config: PodConfig) -> list[dict[str, Any]]:
    """Return the patch that adds the gate, if the pod needs it and does not have it yet."""
    gates = spec.get("readinessGates") or []
    has_gate = any(gate.get("conditionType") == REGISTERED_CONDITION for gate in gates)
    if has_gate or not (config.readiness_gate and config.may_have_instances):
        return []
    return append_items("/spec/readinessGates", gates, [{"conditionType": REGISTERED_CONDITION}])

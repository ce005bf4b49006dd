"""Decides how much of a full share a new pod receives from Spring callers.

The time at which a pod became ready comes from Kubernetes, so replicas agree, and a restart of the registry
or the operator warms up nothing.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from rollbook_common.kubernetes.pods import READY_AT_KEY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rollbook.model import Instance
    from rollbook.model.identifiers import InstanceKey
    from rollbook_registry.naming.state.entry_groups import EntryGroups

STEPS: Final = (1 / 8, 1 / 4, 1 / 2)
"""The share in each third of the period. Each step costs one push."""

MAX_LOAD: Final = 2.0
"""The highest load of a warm pod, relative to the average. A rolling update can remove the warm pods faster
than the new ones warm up, and the last warm pod would otherwise receive most of the calls."""


def find_ready_time(groups: EntryGroups, instance: Instance) -> float:
    """Return when an instance's pod became ready. That is infinity if it still waits for its gate."""
    entries = groups.nacos_pods.by_address.get(instance.ip, [])[:1] or groups.get_entries(instance.owner)
    for each in entries:
        if each.kind.is_operator and READY_AT_KEY in each.entry.metadata:
            text = each.entry.metadata[READY_AT_KEY]
            if text.isdecimal():
                return float(text)
            return 0.0 if each.silent else math.inf  # Only a running operator can open the gate.
    return 0.0


def compute_slow_start(
    ready_times: Mapping[InstanceKey, float], period: float, wall: float
) -> tuple[dict[InstanceKey, float], float]:
    """Return the factors of instances that share traffic, and the time at which to compute them again."""
    factors = dict.fromkeys(ready_times, 1.0)
    step_seconds, next_step_at = period / len(STEPS), math.inf
    for key, ready_at in ready_times.items():
        age = max(0.0, wall - ready_at)
        if age < period:
            step = min(int(age / step_seconds), len(STEPS) - 1)
            factors[key] = STEPS[step]
            next_step_at = min(next_step_at, min(ready_at, wall) + (step + 1) * step_seconds)
    largest = max(factors.values(), default=1.0)
    while largest * len(factors) > MAX_LOAD * sum(factors.values()):
        floor = 2 * min(factors.values())
        factors = {key: max(factor, floor) for key, factor in factors.items()}
    return {key: factor / largest for key, factor in factors.items() if factor != largest}, next_step_at

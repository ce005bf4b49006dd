"""Computes the slow start factors, which reduce the traffic that Spring callers send to new pods.

The time at which a pod became ready comes from Kubernetes. All replicas therefore compute the same factors,
and restarting the registry or the operator does not restart a pod's warm-up.
"""

import math
from collections.abc import Mapping
from typing import Final

from rollbook.model import Instance
from rollbook.model.identifiers import InstanceKey
from rollbook_common.kubernetes.pods import READY_AT_KEY
from rollbook_registry.naming.state.entry_groups import EntryGroups

STEPS: Final = (1 / 8, 1 / 4, 1 / 2)
"""A new pod's factor in each third of the slow start period. Each step requires one push to the callers."""

MAX_LOAD: Final = 2.0
"""The maximum load of a warm pod, relative to the average.

A rolling update can remove the warm pods faster than the new pods warm up. Without this limit, the last warm
pod would receive most of the calls.
"""


def find_ready_time(groups: EntryGroups, instance: Instance) -> float:
    """Return the Unix time at which an instance's pod became ready.

    The result is infinity if the pod is still waiting for its readiness gate, and 0 if the time is unknown.
    """
    entries = groups.nacos_pods.by_address.get(instance.ip, [])[:1] or groups.get_entries(instance.owner)
    for each in entries:
        if each.kind.is_operator and READY_AT_KEY in each.entry.metadata:
            text = each.entry.metadata[READY_AT_KEY]
            if text.isdecimal():
                return float(text)
            # The value is "pending" until the operator opens the pod's readiness gate. If the operator has
            # stopped sending heartbeats, the value will not change, and the pod would stay in slow start
            # indefinitely. Treat the time as unknown in that case.
            return 0.0 if each.silent else math.inf
    return 0.0


def compute_slow_start(
    ready_times: Mapping[InstanceKey, float], period: float, wall: float
) -> tuple[dict[InstanceKey, float], float]:
    """Return the factors for the instances of one subset, and the time at which to recompute them."""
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

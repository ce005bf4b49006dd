"""Expresses shares for Spring callers by listing each instance several times.

Spring Cloud LoadBalancer and Ribbon ignore weights and use round robin. Neither they nor the Nacos client
remove duplicates, so an instance receives calls in proportion to how often it is listed. During a split,
every entry has a weight of 1, so a load balancer that does use weights produces the same shares. Without a
split, entries keep their registered weights, so a load balancer that uses weights still follows them.

Every caller has to parse the repeated entries, so the list is the shortest one that is even and accurate. A
list is even if instances with the same subset and share are listed equally often. It is accurate if every
subset's share is within both `RELATIVE_ERROR` and `ABSOLUTE_ERROR` of its target. For example, 29 instances
and a canary at 5% need 61 entries: two for each of the 29, and three for the canary.

Switching the caller to a weighted load balancer instead would also change how it balances services without a
split, and would not work with Ribbon.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import batched
from typing import Final, NamedTuple

from rollbook.model import Instance
from rollbook.model.identifiers import NO_PORT, InstanceKey
from rollbook.model.traffic_split import Subset, compute_shares, find_subset
from rollbook_common.nacos.split_weights import (
    is_dubbo_provider,
    make_repeatable,
    mark_copies,
    read_registered_weight,
)
from rollbook_common.program.pausable_computations import (
    ITEMS_PER_STEP,
    Steps,
    sort_in_steps,
    split_into_steps,
)
from rollbook_registry.naming.model.metadata_size import metadata_size

RELATIVE_ERROR: Final = 0.05
ABSOLUTE_ERROR: Final = 0.01

MAX_ENTRIES: Final = 1000
"""A list of 1,000 entries can represent any percentage to one decimal place."""
MAX_AVERAGE_COPIES: Final = 4
"""A large service can exceed `MAX_ENTRIES`, up to this many entries per instance."""
MAX_AVERAGE_COPIES_WITHOUT_SPLIT: Final = 8
"""This is enough for the first step of slow start, or for the highest zone factor with three zones."""

MAX_LIST_BYTES: Final = 4 * 1024 * 1024
"""Repetition never makes a list larger than this. The Java client rejects messages above 10 MiB."""
_ENTRY_BYTES: Final = 400  # without the metadata
_BLOCK_INSTANCES: Final = 50

_ROUNDING_MARGIN: Final = 1e-9


class _Group(NamedTuple):
    """The instances of one subset that have the same share of it."""

    subset: int
    weight: float


def _can_serve(instance: Instance, *, protected: bool) -> bool:
    return bool(instance.weight) and instance.port != NO_PORT and (instance.healthy or protected)


def compute_max_entries(serving: Sequence[Instance]) -> int:
    """Return the maximum number of entries in a list of these instances if the service has no split."""
    largest = _ENTRY_BYTES + max(metadata_size(instance.metadata) for instance in serving)
    wanted = max(MAX_ENTRIES, MAX_AVERAGE_COPIES_WITHOUT_SPLIT * len(serving))
    return max(len(serving), min(wanted, MAX_LIST_BYTES // largest))


def repeat_by_factors(
    shown: list[Instance],
    factors: Mapping[InstanceKey, float],
    weights: Mapping[InstanceKey, float],
    *,
    protected: bool,
) -> Steps[None]:
    """List each instance of a service without a split in proportion to its factor, and at least once.

    Args:
        weights: The weights to list for the instances whose factors already include their overrides.
    """
    serving = [each for each in shown if _can_serve(each, protected=protected)]
    groups = [_Group(0, factors.get(each.key, 1.0)) for each in serving]
    sizes = Counter(groups)
    if len(sizes) <= 1:
        return
    max_length = compute_max_entries(serving)
    copies_by_group = yield from _find_even_copies(sizes, (), max_length)
    if copies_by_group is None:
        # An accurate list would be too long, so round the smallest shares up to one copy. Use an integer
        # scale if possible, because it keeps the zone factors exact.
        scale = (max_length - len(serving)) / math.fsum(group.weight for group in groups)
        copies_by_group = {group: max(1, round(group.weight * (int(scale) or scale))) for group in sizes}
    # gzip can refer to an earlier copy only within 32 KiB, so interleave small blocks of instances.
    pairs = zip(groups, serving, strict=True)
    entries = []
    for block in batched(pairs, _BLOCK_INSTANCES, strict=False):
        counted = []
        for rank, (group, instance) in enumerate(block):
            copies = copies_by_group[group]
            entry = mark_copies(instance, copies, weights.get(instance.key, instance.weight))
            counted.append((entry, copies, 0, rank))
        entries += yield from _interleave_copies(counted, Counter({0: len(counted)}))
    shown[:] = entries + [each for each in shown if not _can_serve(each, protected=protected)]


def repeat_entries(
    shown: list[Instance], split: Sequence[Subset], factors: Mapping[InstanceKey, float], *, protected: bool
) -> Steps[None]:
    """Replace the weights that `SplitWeights` has derived for ``shown`` with interleaved copies.

    A Dubbo service is left as it is, because Dubbo follows the weights and does not expect duplicates.
    """
    serving, groups, others = [], [], []
    total_weight = total_bytes = 0.0
    for part in split_into_steps(shown):
        for instance in part:
            if is_dubbo_provider(instance.metadata):
                return
            if _can_serve(instance, protected=protected):
                serving.append(instance)
                weight = read_registered_weight(instance) * factors.get(instance.key, 1.0)
                groups.append(_Group(find_subset(split, instance), weight))
                total_weight += instance.weight
                total_bytes += instance.weight * (_ENTRY_BYTES + metadata_size(instance.metadata))
            else:
                others.append(instance)
        yield
    if not serving:
        return
    wanted = max(MAX_ENTRIES, MAX_AVERAGE_COPIES * len(serving))
    affordable = max(len(serving), MAX_LIST_BYTES * total_weight / total_bytes)
    max_length = min(wanted, affordable)

    copies_by_group = yield from _find_even_copies(Counter(groups), split, int(max_length))
    scale = min(1.0, max_length / total_weight)
    assigned = [0.0] * (len(split) + 1)
    sizes: Counter[int] = Counter()
    counted = []
    for pairs in split_into_steps(list(zip(serving, groups, strict=True))):
        for instance, group in pairs:
            subset = group.subset
            if copies_by_group is not None:
                copies = copies_by_group[group]
            else:
                # An even list would be too long, so keep only the shares of the subsets. Round the subset's
                # running total rather than each weight, so that rounding errors do not add up.
                before = math.ceil(assigned[subset] * scale)
                assigned[subset] += instance.weight
                copies = math.ceil(assigned[subset] * scale) - before
            counted.append((make_repeatable(instance, copies), copies, subset, sizes[subset]))
            sizes[subset] += 1
        yield
    shown[:] = (yield from _interleave_copies(counted, sizes)) + others


def _interleave_copies(
    counted: list[tuple[Instance, int, int, int]], sizes: Counter[int]
) -> Steps[list[Instance]]:
    """Spread each subset evenly over the list, so that a short burst of calls already has the right shares.

    Args:
        counted: Each instance, with its number of copies, its subset, and its position within that subset.
        sizes: The number of instances in each subset.
    """
    positions: list[tuple[float, Instance]] = []
    for rows in split_into_steps(counted):
        for instance, copies, subset, rank in rows:
            offset = (rank + 0.5) / sizes[subset]
            positions += [((n + offset) / copies, instance) for n in range(copies)]
        yield
    ordered = yield from sort_in_steps(positions, key=lambda position: position[0])
    return [instance for _, instance in ordered]


def _find_even_copies(
    sizes: Counter[_Group], split: Sequence[Subset], max_length: int
) -> Steps[dict[_Group, int] | None]:
    """Return the copies per instance for each group, or ``None`` if every suitable list is too long."""
    totals = [0.0] * (len(split) + 1)
    for group, size in sizes.items():
        totals[group.subset] += group.weight * size
    shares = compute_shares(split, [bool(total) for total in totals])

    # Compute the smallest and the largest fraction of the list that one instance of each group can take. If
    # every instance is within its subset's relative tolerance, so is the subset.
    bounds = []
    for group in sizes:
        share = shares[group.subset]
        tolerance = min(RELATIVE_ERROR * share, ABSOLUTE_ERROR) + _ROUNDING_MARGIN
        part = group.weight / totals[group.subset]
        bounds.append((part * (share - tolerance), part * (share + tolerance)))

    work = 0
    for length in range(sizes.total(), max_length + 1):
        choices = []
        for smallest, largest in bounds:
            allowed = range(max(1, math.ceil(smallest * length)), math.floor(largest * length) + 1)
            if not allowed:
                break
            choices.append(allowed)
        else:
            if copies := (yield from _choose_copies(list(sizes.values()), choices, length)):
                return dict(zip(sizes, copies, strict=True))
        work += len(choices) + 1
        if work >= ITEMS_PER_STEP:
            work = 0
            yield
    return None


def _choose_copies(sizes: list[int], choices: list[range], length: int) -> Steps[list[int] | None]:
    """Choose the copies per instance for each group, so that the list has exactly ``length`` entries."""
    # Bit n of `reachable[k]` is set if the first k groups can fill n entries.
    reachable = [1]
    for size, allowed in zip(sizes, choices, strict=True):
        lengths = 0
        for copies in allowed:
            lengths |= reachable[-1] << size * copies
        reachable.append(lengths)
        yield
    if not reachable.pop() >> length & 1:
        return None
    # Walk backward, and choose each group's copies so that the preceding groups can fill the remainder.
    chosen = []
    for size, allowed in zip(reversed(sizes), reversed(choices), strict=True):
        before = reachable.pop()
        copies = next(n for n in allowed if size * n <= length and before >> length - size * n & 1)
        chosen.append(copies)
        length -= size * copies
    return chosen[::-1]

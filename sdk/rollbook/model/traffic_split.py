"""Traffic splits, which divide a service's requests between subsets of its instances by percentage.

Subsets are identified by their index in the split. The instances that match no selector form one more subset,
the remainder, which comes last. Every kind of caller derives its behavior from :func:`compute_shares`.

A split exists to limit the damage that a new version can do, so each percentage is an upper bound. Requests
that their own subset cannot serve all go to one subset, the fallback (see :func:`find_fallback`).
"""

from collections.abc import Iterable, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from rollbook.errors import bad_size, bad_value
from rollbook.model.instances import Instance
from rollbook.phrases import Phrase
from rollbook.selector import MATCH_ALL, MAX_SELECTOR_LENGTH, SELECTOR_REGEX, parse_selector

MAX_SUBSETS: Final = 8

REMAINDER: Final = "(remainder)"
"""The name of the remainder in metrics and tables. It is not a valid selector, so it cannot clash."""

_PERCENT: Final = 100
_SELECTOR_SCHEMA: Final = {"pattern": SELECTOR_REGEX, "minLength": 1, "maxLength": MAX_SELECTOR_LENGTH}


class Subset(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """One entry of a traffic split.

    Attributes:
        selector: a metadata selector. An instance belongs to the first subset that it matches.
        percent: the percentage of requests, from 0 to 100, that the subset receives.
    """

    selector: Annotated[str, msgspec.Meta(extra_json_schema=_SELECTOR_SCHEMA)]
    percent: Annotated[float, msgspec.Meta(extra_json_schema={"minimum": 0, "maximum": _PERCENT})]


class SubsetShare(NamedTuple):
    """A subset's configured percentage, its actual fraction of the requests, and its instances."""

    name: str
    percent: float
    share: float
    instances: tuple[Instance, ...]


def check_split(split: Sequence[Subset], field: str = "split") -> None:
    if len(split) > MAX_SUBSETS:
        raise bad_size(
            field,
            Phrase("%(count)s subsets", count=len(split)),
            Phrase("at most %(limit)s subsets", limit=MAX_SUBSETS),
        )
    seen = {MATCH_ALL}
    for n, subset in enumerate(split):
        selector = parse_selector(subset.selector, f"{field}[{n}].selector")
        if selector in seen:
            accepted = Phrase("a nonempty selector that no other subset uses, such as version=v2")
            raise bad_value(f"{field}[{n}].selector", subset.selector, accepted)
        seen.add(selector)
        if not 0 <= subset.percent <= _PERCENT:
            raise bad_value(f"{field}[{n}].percent", subset.percent, Phrase("a number between 0 and 100"))
    if (remainder := list_percentages(split)[-1]) < 0:
        raise bad_size(
            field,
            Phrase("%(percent)s%% in total", percent=f"{_PERCENT - remainder:.12g}"),
            Phrase("at most 100% in total"),
        )


def list_names(split: Sequence[Subset]) -> list[str]:
    return [*(subset.selector for subset in split), REMAINDER]


def list_percentages(split: Sequence[Subset]) -> list[float]:
    percentages = [subset.percent for subset in split]
    # Rounding hides floating-point errors, so that 33.3, 33.3 and 33.4 leave no remainder.
    return [*percentages, _PERCENT - round(sum(percentages), 9)]


def find_subset(split: Sequence[Subset], instance: Instance) -> int:
    for n, subset in enumerate(split):
        if parse_selector(subset.selector).matches_metadata(instance.metadata):
            return n
    return len(split)


def find_fallback(split: Sequence[Subset], available: Sequence[bool]) -> int:
    """Return the subset that takes over from the others, given which subsets have an eligible instance.

    This is the remainder, which usually runs the stable version. If the remainder is unavailable or at 0%, it
    is the available subset with the highest percentage.
    """
    percentages = list_percentages(split)
    if available[-1] and percentages[-1]:
        return len(split)
    return max(range(len(percentages)), key=lambda n: (available[n], percentages[n], n == len(split)))


def compute_shares(split: Sequence[Subset], available: Sequence[bool]) -> list[float]:
    """Return each subset's fraction of the requests, given which subsets have an eligible instance.

    The fallback receives the shares of the unavailable subsets. It is a subset at 0% only if no other subset
    can keep the service reachable.
    """
    percentages, fallback = list_percentages(split), find_fallback(split, available)
    kept = [percent * is_up for percent, is_up in zip(percentages, available, strict=True)]
    if available[fallback]:
        kept[fallback] += sum(percentages) - sum(kept)
    return [percent / _PERCENT for percent in kept]


def exclude_idle_subsets(
    split: Sequence[Subset], candidates: Iterable[Instance], service_wide: Iterable[Instance]
) -> tuple[Instance, ...]:
    """Remove the candidates in subsets at 0%, unless the whole service depends on those subsets.

    A caller that is limited to some instance clusters must not treat a subset at 0% as its last resort while
    other subsets can serve elsewhere.

    Args:
        split: The service's split.
        candidates: The eligible instances in the caller's instance clusters.
        service_wide: The eligible instances in all instance clusters.
    """
    percentages = list_percentages(split)
    if all(percentages) or not any(percentages[find_subset(split, i)] for i in service_wide):
        return tuple(candidates)
    return tuple(i for i in candidates if percentages[find_subset(split, i)])


def divide_instances(split: Sequence[Subset], instances: Iterable[Instance]) -> list[tuple[Instance, ...]]:
    if not split:
        return [tuple(instances)]
    members: list[list[Instance]] = [[] for _ in range(len(split) + 1)]
    for instance in instances:
        members[find_subset(split, instance)].append(instance)
    return list(map(tuple, members))


def divide_traffic(split: Sequence[Subset], eligible: Iterable[Instance]) -> list[SubsetShare]:
    """Group the eligible instances into subsets, and compute the share of each subset."""
    members = divide_instances(split, eligible)
    shares = compute_shares(split, list(map(bool, members)))
    return list(map(SubsetShare, list_names(split), list_percentages(split), shares, members, strict=True))

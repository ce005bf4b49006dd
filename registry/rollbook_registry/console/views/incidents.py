"""Groups failing services by their suspects, so that a page shows each suspect once."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping

    from rollbook.model.identifiers import ServiceKey
    from rollbook_common.api.failures import Failure
    from rollbook_common.api.timeline import Suspect, Suspects


class Incident(NamedTuple):
    """Services that share suspects. ``unlisted`` counts each service's suspects that are not shown."""

    services: list[ServiceKey]
    suspects: list[tuple[Suspect, list[Failure]]]
    unlisted: dict[ServiceKey, int]


def group_incidents(
    services: list[ServiceKey], found: Mapping[ServiceKey, Suspects], limit: int
) -> list[Incident]:
    """Group the services that have any of their first ``limit`` suspects in common."""
    suspects: dict[Hashable, tuple[Suspect, list[Failure]]] = {}
    ranks: dict[Hashable, list[int]] = {}
    for each in found.values():
        if each.failure is None:
            continue
        for rank, suspect in enumerate(each.suspects[:limit]):
            # A workload can register several services, and its rollout has an entry for each of them.
            change = suspect.change
            remedy = suspect.command or suspect.previous_version
            identity = change.workload or change.config, change.gray, change.at, remedy
            suspects.setdefault(identity, (suspect, []))[1].append(each.failure)
            ranks.setdefault(identity, []).append(rank)

    # Each service starts in its own group, and a shared suspect merges the groups of its services.
    groups = {key: frozenset([key]) for key in services}
    for _, failures in suspects.values():
        merged = frozenset(key for failure in failures for key in groups[failure.key])
        groups.update(dict.fromkeys(merged, merged))

    # The most likely suspect of every service precedes the less likely suspects of any service.
    ranked = [suspects[each] for each in sorted(ranks, key=lambda each: (min(ranks[each]), max(ranks[each])))]
    unlisted = {key: len(each.suspects) - limit for key, each in found.items() if len(each.suspects) > limit}
    return [
        Incident(
            [key for key in services if key in group],
            [(suspect, failures) for suspect, failures in ranked if failures[0].key in group],
            {key: count for key, count in unlisted.items() if key in group},
        )
        for group in dict.fromkeys(groups.values())
    ]

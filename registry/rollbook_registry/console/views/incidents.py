"""Groups failing services by their suspects, so that a page shows each suspect once."""

import math
from collections.abc import Hashable, Mapping
from typing import NamedTuple

from rollbook.model.identifiers import ServiceKey
from rollbook_common.api.failures import Failure
from rollbook_common.api.timeline import Suspect, Suspects


class Incident(NamedTuple):
    """Services that share suspects or form a cascade.

    ``unlisted`` counts each service's suspects that are not shown, and ``found`` has each service's findings.
    """

    services: list[ServiceKey]
    suspects: list[tuple[Suspect, list[Failure]]]
    unlisted: dict[ServiceKey, int]
    found: list[Suspects]


def group_incidents(
    services: list[ServiceKey], found: Mapping[ServiceKey, Suspects], limit: int
) -> list[Incident]:
    """Group the services that have the same main suspect, with up to ``limit`` suspects for each service.

    A service whose dependency failed first joins the group of the cascade's root, whose suspects come first.
    A suspect that several groups share appears only in the group that ranks it highest.
    """
    groups: dict[Hashable, Incident] = {}
    candidates: list[tuple[bool, int, Suspect, Failure, Incident]] = []
    for key in sorted(services, key=lambda each: each in found and bool(found[each].failed_dependencies)):
        own = found.get(key) or Suspects()
        root = next((each.key for each in own.failed_dependencies if each.key in services), key)
        leads = found[root].suspects if root in found else []
        incident = groups.setdefault(_identify(leads[0]) if leads else root, Incident([], [], {}, []))
        incident.services.append(key)
        if own.failure is not None:
            incident.found.append(own)
            candidates += [
                (root != key, n, each, own.failure, incident) for n, each in enumerate(own.suspects)
            ]

    # If services need different rollbacks of one configuration, the oldest version repairs all of them.
    candidates.sort(key=lambda each: (*each[:2], each[2].previous_version or math.inf))
    shown: dict[Hashable, tuple[Incident, list[Failure]]] = {}
    for _, rank, suspect, failure, incident in candidates:
        identity = _identify(suspect)
        if identity not in shown and rank < limit:
            shown[identity] = incident, []
            incident.suspects.append((suspect, shown[identity][1]))
        if identity in shown and shown[identity][0] is incident:
            shown[identity][1].append(failure)
        else:
            incident.unlisted[failure.key] = incident.unlisted.get(failure.key, 0) + 1
    return list(groups.values())


def _identify(suspect: Suspect) -> Hashable:
    # A workload can register several services, and its rollout has an entry for each of them.
    change = suspect.change
    return (change.workload, change.at, suspect.command) if change.workload else (change.config, change.gray)

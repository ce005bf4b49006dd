"""Chooses the targets that a gray release needs in order to reach a share of the clients.

A target is a client's ID or, if the client has none, its address. An address selects every client that
connects from it, including those that have an ID.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from rollbook.model.config_responses import TERMINATING, ConfigClients, ListeningClient
from rollbook.model.configs import BETA, NEW_PODS, TAG_PREFIX
from rollbook_common.rollouts.client_failure_rules import is_working, rank_evidence

MUCH_LARGER: Final = 1.5
"""A selection is much larger than requested if it exceeds the share by more than this factor."""


def list_candidates(found: ConfigClients) -> list[ListeningClient]:
    """Return the clients that a rollout can select, starting with those that provide the best evidence.

    The clients of a tag release are left out, because they will not receive the promoted content.
    Laptops are left out too, because stopping an IDE would fail the rollout.
    """
    candidates = [
        client
        for client in found.clients
        if get_target(client)
        and client.health != TERMINATING
        and not client.gray.startswith(TAG_PREFIX)
        and not client.is_private
    ]
    return sorted(candidates, key=_rank_candidate)


def _rank_candidate(client: ListeningClient) -> tuple[object, ...]:
    stable_for = math.inf if client.failed_ago is None else client.failed_ago
    evidence = rank_evidence(client.evidence)
    return not is_working(client), evidence, client.may_be_unread, -stable_for, client.name, client.ip


def get_target(client: ListeningClient) -> str:
    return client.id or client.ip


def group_by_target(clients: Iterable[ListeningClient]) -> dict[str, list[ListeningClient]]:
    groups = defaultdict(list)
    for client in clients:
        groups[get_target(client)].append(client)
    return dict(groups)


def find_reached(clients: Iterable[ListeningClient], targets: Iterable[str]) -> list[ListeningClient]:
    """Return the clients that a gray release with these targets reaches, apart from terminating pods."""
    selected = set(targets)
    return [
        c
        for c in clients
        if (c.id in selected or c.ip in selected or (c.gray == BETA and NEW_PODS in selected))
        and c.health != TERMINATING
    ]


def count_share(total: int, percent: float) -> int:
    """Return how many of ``total`` clients make up a share. It is rounded down, but is at least one."""
    return min(total, max(1, math.floor(round(total * percent / 100, 6))))


def select_targets(
    clients: Sequence[tuple[str, str]], percent: float, already_selected: Iterable[str] = ()
) -> list[str]:
    """Return ``already_selected``, followed by enough targets to reach ``percent`` of the clients.

    ``clients`` contains the ID and the address of each client, with the preferred clients first. A target
    that would exceed the share is used only as a last resort.
    """
    positions: defaultdict[str, set[int]] = defaultdict(set)
    for position, (id_, ip) in enumerate(clients):
        positions[id_].add(position)
        positions[ip].add(position)
    selected = dict.fromkeys(already_selected)
    reached = {position for target in selected for position in positions[target]}
    wanted = count_share(len(clients), percent)
    too_large = []
    for target in dict.fromkeys(id_ or ip for id_, ip in clients):
        added = positions[target] - reached
        if len(reached) + len(added) > wanted:
            too_large.append(target)
        elif added:
            selected[target] = None
            reached |= added
    if len(reached) < wanted:
        selected[min(too_large, key=lambda target: len(positions[target] - reached) or math.inf)] = None
    return list(selected)

"""Decides from successive client lists whether the clients of a rollout are coping with the new content.

A gray release selects addresses, and clients have no ID that survives a reconnection. The judge therefore
remembers what worked at each address when it was selected, and requires that at least as much keeps working.
This module performs no I/O, and receives the time as an argument.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from rollbook.model.config_responses import HEALTHY, TERMINATING, UNHEALTHY
from rollbook.model.configs import TAG_PREFIX
from rollbook_common.api.config_delivery import DELIVERED, RELOAD_FAILED, WRITE_FAILED, describe_state
from rollbook_common.configs.rollout_selection import select_addresses

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook.model.config_responses import ConfigClients, ListeningClient

TERMINATION_GRACE: Final = 3.0
"""Seconds before a failure is final. A deleted pod can turn unhealthy before the operator reports it."""

_FAILED_STATES: Final = (WRITE_FAILED, RELOAD_FAILED)


class RolloutError(Exception):
    """The reason why a rollout cannot continue, and the client that it concerns, if any."""

    def __init__(self, reason: str, client: str = "", ip: str = "") -> None:
        super().__init__(f"{client} at {ip}: {reason}" if ip else reason)
        self.reason, self.client, self.ip = reason, client, ip


@dataclasses.dataclass
class _Baseline:
    """What worked at an address at the time ``since``.

    Attributes:
        clients: The number of clients that must confirm the content.
        instances: The number of instances that must stay healthy.
        troubled: The names of the clients that were already failing.
        was_unhealthy: Whether an instance was already unhealthy, so that further failures prove nothing.
        failure: When the first failure was noticed, and what it was.
    """

    name: str
    since: float
    clients: int
    instances: int = 0
    troubled: Counter[str] = dataclasses.field(default_factory=Counter)
    was_unhealthy: bool = False
    failure: tuple[float, RolloutError] | None = None


def list_candidates(found: ConfigClients) -> list[ListeningClient]:
    """Return the clients that a rollout can select, starting with those that can verify the most.

    The clients of a tag release are left out, because they will not receive the promoted content.
    """
    candidates = [c for c in found.clients if c.health != TERMINATING and not c.gray.startswith(TAG_PREFIX)]
    return sorted(
        candidates,
        key=lambda c: (not _can_verify(c), c.health != HEALTHY, -(c.failed_ago or math.inf), c.name, c.ip),
    )


def _is_down(client: ListeningClient) -> bool:
    return client.health == UNHEALTHY and not client.healthy_instances


def _can_verify(client: ListeningClient) -> bool:
    return client.state == DELIVERED and not _is_down(client)


def _group_by_address(found: ConfigClients) -> defaultdict[str, list[ListeningClient]]:
    groups = defaultdict(list)
    for client in found.clients:
        groups[client.ip].append(client)
    return groups


class RolloutJudge:
    """Tracks the selected addresses for the whole rollout, so that a late failure stops a later step too."""

    def __init__(self, md5: str) -> None:
        self._md5 = md5
        self._baselines: dict[str, _Baseline] = {}

    @property
    def verifying_clients(self) -> int:
        """The number of selected clients that worked before the rollout, and whose pods still exist."""
        return sum(baseline.clients for baseline in self._baselines.values())

    def resume(self, ips: Iterable[str], found: ConfigClients, since: float) -> None:
        """Take over addresses that were selected at ``since``. Any trouble there is blamed on the content."""
        groups = _group_by_address(found)
        for ip in ips:
            self._baselines[ip] = _Baseline("the client", since, clients=1)
            if clients := groups[ip]:
                first = clients[0]
                self._baselines[ip] = _Baseline(first.name, since, len(clients), first.healthy_instances)

    def select(self, found: ConfigClients, percent: float, now: float) -> list[str]:
        """Extend the selection to a share of the clients, and return all selected addresses."""
        candidates, groups = list_candidates(found), _group_by_address(found)
        if not candidates:
            raise RolloutError("no connected client receives the regular version, so nothing can be verified")
        if not _can_verify(candidates[0]):
            raise RolloutError("all clients are already unhealthy or out of date, so nothing can be verified")
        ips = select_addresses((c.ip for c in candidates), percent, self._baselines)
        if {c.ip for c in candidates if _can_verify(c)}.isdisjoint(ips):
            ips.append(candidates[0].ip)
        for ip in ips:
            if (clients := groups[ip]) and not (ip in self._baselines and self._baselines[ip].clients):
                self._baselines[ip] = _Baseline(
                    name=clients[0].name,
                    since=now,
                    clients=sum(map(_can_verify, clients)),
                    instances=clients[0].healthy_instances,
                    troubled=Counter(c.name for c in clients if c.state in _FAILED_STATES or _is_down(c)),
                    was_unhealthy=clients[0].health == UNHEALTHY,
                )
        return ips

    def check(self, found: ConfigClients, now: float) -> RolloutError | None:
        """Raise a failure, or return what the rollout must wait for. ``None`` means that all is well."""
        groups, delay = _group_by_address(found), None
        for ip, baseline in list(self._baselines.items()):
            clients = groups[ip]
            terminated_at = now - (found.terminated_ago or {}).get(ip, math.inf)
            if terminated_at > baseline.since:
                if not clients or clients[0].health == TERMINATING:
                    del self._baselines[ip]
                    continue
                if baseline.clients:
                    # Other pods share the address, and it is unknown which clients belonged to this pod.
                    baseline.clients, baseline.instances, baseline.failure = 0, 0, None
            if baseline.failure is None and (failure := _find_failure(baseline, clients, now)):
                baseline.failure = now, failure
            if baseline.failure is not None:
                noticed_at, delay = baseline.failure
                if now - noticed_at >= TERMINATION_GRACE:
                    raise delay
            elif delay is None and (reason := self._find_delay(baseline, clients)):
                delay = RolloutError(reason, baseline.name, ip)
        return delay

    def _find_delay(self, baseline: _Baseline, clients: list[ListeningClient]) -> str:
        if len(clients) < baseline.clients:
            return "it disconnected and has not returned"
        waiting = [c for c in clients if c.state != DELIVERED or c.md5 != self._md5]
        if len(clients) - len(waiting) < baseline.clients:
            return f"it has not applied the content ({describe_state(waiting[0].state, waiting[0].md5)})"
        if clients and clients[0].healthy_instances < baseline.instances:
            return "its instance disappeared and has not returned"
        return ""


def _find_failure(baseline: _Baseline, clients: list[ListeningClient], now: float) -> RolloutError | None:
    if not clients:
        return None
    failing = [c for c in clients if c.state in _FAILED_STATES]
    new = Counter(c.name for c in failing) - baseline.troubled
    for client in failing:
        if client.name in new:
            reason = f"{describe_state(client.state, client.md5)}: {client.reason}"
            return RolloutError(reason.removesuffix(": "), client.name, client.ip)
    first = clients[0]  # All clients at an address report the same health.
    if baseline.was_unhealthy:
        has_failed = first.healthy_instances < baseline.instances
    else:
        failed_at = -math.inf if first.failed_ago is None else now - first.failed_ago
        has_failed = first.health == UNHEALTHY or failed_at > baseline.since
    return RolloutError("its instance turned unhealthy", baseline.name, first.ip) if has_failed else None

"""What a rollout expects of one selected client, and the rules that decide whether it has failed.

Clients that have no ID and share an address cannot be told apart, so they are watched together. The rollout
remembers how much worked when they were selected, and requires that at least as much keeps working.
"""

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable
from typing import Final

from rollbook.model.config_responses import (
    CONNECTION_EVIDENCE,
    EVIDENCE_KINDS,
    HEALTH_EVIDENCE,
    UNHEALTHY,
    ListeningClient,
)
from rollbook_common.api.config_delivery import DELIVERED, RELOAD_FAILED, WRITE_FAILED, describe_state

DISAPPEARED: Final = "it disconnected and has not returned, or it restarted as a new process"
NOT_RECOVERED: Final = "it has not become healthy with the new content"
UNREPORTED: Final = "its health is no longer reported; check that the operator is running"

_FAILED_STATES: Final = (WRITE_FAILED, RELOAD_FAILED)
_CLOCK_TOLERANCE: Final = 0.005


def is_down(client: ListeningClient) -> bool:
    return client.health == UNHEALTHY and not client.healthy_instances


def is_failing(client: ListeningClient) -> bool:
    return client.state in _FAILED_STATES or is_down(client)


def is_working(client: ListeningClient) -> bool:
    return client.state == DELIVERED and not is_down(client)


def rank_evidence(evidence: str) -> int:
    """Return 0 for the strongest evidence. An unknown kind from a newer registry ranks as the weakest."""
    return EVIDENCE_KINDS.index(evidence if evidence in EVIDENCE_KINDS else CONNECTION_EVIDENCE)


def find_weakest(kinds: Iterable[str]) -> str:
    return EVIDENCE_KINDS[max(map(rank_evidence, kinds), default=-1)]


def _count_instances(clients: list[ListeningClient]) -> int:
    return sum(client.healthy_instances for client in clients)


def _count_restarts(clients: list[ListeningClient]) -> int | None:
    return max((client.restarts for client in clients if client.restarts is not None), default=None)


def _find_failure_age(clients: list[ListeningClient]) -> float:
    return min((c.failed_ago for c in clients if c.failed_ago is not None), default=math.inf)


@dataclasses.dataclass
class WatchedClient:
    """A selected client's state at the time ``since``, and what has been observed since then.

    Attributes:
        clients: The number of connections that must confirm the content. If it is 0, the client was already
            in trouble and verifies nothing until it recovers.
        instances: The number of instances that must stay healthy.
        restarts: The number of container restarts that the pod must not exceed, if it is known.
        check_time: The seconds that the client's health check needs to detect a failure.
        troubled: The names of the clients that were already failing.
        was_unhealthy: Whether something was already unhealthy, so that further failures prove nothing.
        earlier_failure: An upper bound on the time of the last failure before ``since``.
        must_recover: Whether the step waits for the client even if it is not healthy yet.
        is_optional: Whether the step can pass without waiting for the client.
        was_moved: Whether a registry replica has stopped or started, which may have disconnected the client.
        disconnects: The times at which the registry saw a connection end.
        excused_disconnects: The number of disconnects that are not blamed on the content.
        failure: When the first failure was noticed, and its reason.
        well_since: The start of the current period without any problem.
        heard_at: The last time at which the client is known to have been running.
        waited: The seconds that the current step has waited for this client.
    """

    name: str
    ip: str
    since: float
    clients: int = 0
    instances: int = 0
    restarts: int | None = None
    evidence: str = CONNECTION_EVIDENCE
    may_be_unread: bool = False
    check_time: float = 0.0
    troubled: Counter[str] = dataclasses.field(default_factory=Counter)
    was_unhealthy: bool = False
    earlier_failure: float = -math.inf
    must_recover: bool = False
    is_optional: bool = False
    was_moved: bool = False
    disconnects: set[float] = dataclasses.field(default_factory=set)
    excused_disconnects: int = 0
    failure: tuple[float, str] | None = None
    absent_since: float | None = None
    well_since: float | None = None
    heard_at: float = 0.0
    waited: float = 0.0

    def expect(self, clients: list[ListeningClient], now: float) -> None:
        """Require from now on that everything that currently works keeps working."""
        self.since, self.earlier_failure = now, now - _find_failure_age(clients)
        self.clients = sum(map(is_working, clients))
        self.instances = _count_instances(clients)
        self.troubled = Counter(c.name for c in clients if is_failing(c))
        self.was_unhealthy = any(client.health == UNHEALTHY for client in clients)
        self.note_evidence(clients)
        # A restart is a failure even if the pod is still starting. If the pod is down and has failed
        # before, however, it is probably in a crash loop, so further restarts are not blamed on the content.
        restarts = _count_restarts(clients)
        has_failed = restarts or any(client.failed_ago is not None for client in clients)
        self.restarts = None if has_failed and not self.clients else restarts

    def note_evidence(self, clients: list[ListeningClient]) -> None:
        self.evidence = find_weakest(client.evidence for client in clients)
        self.may_be_unread = any(client.may_be_unread for client in clients)
        self.check_time = max((client.check_time for client in clients), default=0.0)

    def has_recovered(self, clients: list[ListeningClient], md5: str) -> bool:
        """Return whether a client works with the new content.

        A client that was unhealthy must report its health, because it would also appear to be working if its
        unhealthy instance had merely expired.
        """
        return any(is_working(c) and c.md5 == md5 and (c.health or not self.was_unhealthy) for c in clients)

    def has_restarted(self, clients: list[ListeningClient]) -> bool:
        restarts = _count_restarts(clients)
        if self.restarts is None and self.clients:
            self.restarts = restarts  # The operator may report the pod only after it was selected.
        return restarts is not None and self.restarts is not None and restarts > self.restarts

    def find_failure(self, clients: list[ListeningClient], requested_at: float, now: float) -> str:
        """Return the reason why the client has failed, or an empty string.

        The registry compiled the list at an unknown time between ``requested_at`` and ``now``.
        """
        # One disconnect per connection only restarts the pause. Further disconnects suggest a crash loop,
        # which is not blamed on the content if the client was already down.
        was_down = self.was_unhealthy and not self.clients
        tolerated_disconnects = max(1, self.clients) + self.excused_disconnects
        if len(self.disconnects) > tolerated_disconnects and not was_down:
            return f"it disconnected {len(self.disconnects)} times"
        # Clients can share a name, so compare the number of failing clients per name with the earlier count.
        failing = [client for client in clients if client.state in _FAILED_STATES]
        newly_failing = Counter(client.name for client in failing) - self.troubled
        for client in failing:
            if client.name in newly_failing:
                return f"{describe_state(client.state, client.md5)}: {client.reason}".removesuffix(": ")
        if not self._has_turned_unhealthy(clients, requested_at, now):
            return ""
        if not self.instances and _count_restarts(clients) is not None:
            return "its pod became unready"
        is_own = self.evidence == HEALTH_EVIDENCE
        return f"{'its instance' if is_own else 'an instance at its address'} turned unhealthy"

    def _has_turned_unhealthy(self, clients: list[ListeningClient], requested_at: float, now: float) -> bool:
        if self.was_unhealthy:
            # The health status was already bad, so only the loss of a healthy instance is evidence. A missing
            # client lowers that count too, so the comparison waits until all clients are connected.
            are_all_connected = len(clients) >= max(1, self.clients)
            return are_all_connected and _count_instances(clients) < self.instances
        if any(client.health == UNHEALTHY for client in clients):
            return True
        # A client can fail and recover between two lists, so also check the time of its last failure.
        # A slow response makes an old failure appear more recent, so also compare with `earlier_failure`.
        age = _find_failure_age(clients)
        return now - age > self.since and requested_at - age > self.earlier_failure + _CLOCK_TOLERANCE

    def find_delay(self, clients: list[ListeningClient], md5: str) -> str:
        """Return the reason why the step must still wait for this client, or an empty string."""
        if not self.clients:
            reason = NOT_RECOVERED if clients else DISAPPEARED
            return reason if self.must_recover else ""
        if len(clients) < self.clients:
            return DISAPPEARED
        waiting = [client for client in clients if client.state != DELIVERED or client.md5 != md5]
        if len(clients) - len(waiting) < self.clients:
            return f"it has not applied the content ({describe_state(waiting[0].state, waiting[0].md5)})"
        if _count_instances(clients) < self.instances:
            return "its instance disappeared and has not returned"
        if min(rank_evidence(client.evidence) for client in clients) > rank_evidence(self.evidence):
            return UNREPORTED
        return ""

"""Simulates the decisions to move clients in virtual time, with seeded randomness."""

import dataclasses
import random

import msgspec
import pytest

from rollbook_registry.replication.core.client_balance import MAX_BATCH, MAX_RETURNS, PATIENCE, ClientBalance
from rollbook_registry.replication.core.membership import Membership
from rollbook_registry.replication.core.messages import LoadReport

TICK = 0.5
ROUND_TIME = 6.0
"""As long as a round of Nacos clients that ignore the reset, which is the slowest kind."""


@dataclasses.dataclass(eq=False)
class SimulatedClient:
    """A client that reaches a random replica in ``known``, or the next one if it ``rotates``."""

    name: object
    known: list[int]
    rotates: bool = False
    moves: int = 0


class BalancingReplicas:
    """Replicas that see each other's load one tick late."""

    def __init__(self, *counts, seed=0, known=None, rotates=False):
        self.rng = random.Random(seed)
        self.now = 0.0
        ordinals = range(len(counts))
        self.members = [
            Membership(ordinal=n, expected_replicas=frozenset(ordinals), peer_timeout=2) for n in ordinals
        ]
        self.balances = [ClientBalance(members, self.rng) for members in self.members]
        self.clients = [
            [
                SimulatedClient(
                    (n, i), known(n, i) if known else self.rng.sample(ordinals, len(counts)), rotates
                )
                for i in range(count)
            ]
            for n, count in enumerate(counts)
        ]
        self.arrivals = [0 for _ in ordinals]
        self.edit_report = lambda _, report: report
        self.silent = set()
        self.batches = []
        self._rounds = {}

    @property
    def counts(self):
        return [len(clients) for clients in self.clients]

    @property
    def moves(self):
        return sum(self.batches)

    def report(self, n):
        load = LoadReport(
            clients=len(self.clients[n]),
            arrivals=self.arrivals[n],
            accepts_clients=True,
            is_fit=True,
            is_moving=self.balances[n].is_moving,
        )
        return self.edit_report(n, load)

    def run(self, seconds):
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            reports = [self.report(n) for n in range(len(self.members))]
            for members in self.members:
                for n, peer in members.peers.items():
                    if n not in self.silent:
                        peer.load, peer.last_ping_at = reports[n], self.now
                        peer.heard_peers = members.expected_replicas
            for n, report in enumerate(reports):
                if report is not None and n not in self.silent:
                    self._step(n)
        return self.counts

    def _step(self, n):
        balance, here = self.balances[n], self.clients[n]
        if n in self._rounds:
            if self.now >= self._rounds[n][0]:
                balance.finish_round(self._rounds.pop(n)[1], names=[c.name for c in here], now=self.now)
        elif count := balance.plan_round(self.report(n), self.now):
            order = balance.start_round([c.name for c in here], own=self.report(n), now=self.now)
            moved = [here[index] for index in order[:count]]
            leaving = set(moved)
            here[:] = [client for client in here if client not in leaving]
            for client in moved:
                client.moves += 1
                following = client.known[(client.known.index(n) + 1) % len(client.known)]
                target = following if client.rotates else self.rng.choice(client.known)
                self.clients[target].append(client)
                self.arrivals[target] += 1
            self.batches.append(len(moved))
            duration = ROUND_TIME + len(moved) * 0.003 if moved else 0
            self._rounds[n] = self.now + duration, [client.name for client in moved]

    def has_half_shares(self):
        return min(self.counts) >= sum(self.counts) / len(self.counts) / 2


@pytest.mark.slow
@pytest.mark.parametrize("rotates", [False, True], ids=["one Service", "a list of addresses"])
@pytest.mark.parametrize(
    ("counts", "seeds"),
    [
        ((0, 22, 68), 3),
        pytest.param((0, 22, 68), 30, marks=pytest.mark.thorough),
        pytest.param((0, 45, 45), 30, marks=pytest.mark.thorough),
        pytest.param((0, 0, 90), 30, marks=pytest.mark.thorough),
        ((0, 60), 2),
        pytest.param((0, 60), 10, marks=pytest.mark.thorough),
        ((0, 50, 100, 150, 200), 2),
        pytest.param((0, 50, 100, 150, 200), 10, marks=pytest.mark.thorough),
        ((0, 2400, 7600), 1),
        pytest.param((0, 2400, 7600), 2, marks=pytest.mark.thorough),
        pytest.param((0, 5000, 5000), 2, marks=pytest.mark.thorough),
    ],
    ids=str,
)
def test_every_replica_has_half_its_share_within_two_minutes_and_then_nothing_moves(counts, seeds, rotates):
    for seed in range(seeds):
        cluster = BalancingReplicas(*counts, seed=seed, rotates=rotates)
        cluster.run(120)
        assert cluster.has_half_shares(), (seed, cluster.counts)
        assert max(cluster.batches) <= min(MAX_BATCH, sum(counts) / 5)
        settled, moves = cluster.run(120), cluster.moves
        assert (cluster.run(60), cluster.moves) == (settled, moves), seed


@pytest.mark.slow
@pytest.mark.parametrize(
    "counts", [(27, 41, 22), (30, 30, 30), (15, 15, 60), (0, 0, 14), (0, 1, 2), (0, 0, 0)]
)
def test_a_balanced_or_tiny_cluster_stays_still(counts):
    cluster = BalancingReplicas(*counts)
    assert (cluster.run(600), cluster.moves) == (list(counts), 0)


def test_an_imbalance_must_last_without_interruption():
    cluster = BalancingReplicas(0, 22, 68)
    cluster.run(PATIENCE - 1)
    cluster.edit_report = lambda n, report: msgspec.structs.replace(report, accepts_clients=n != 1)
    cluster.run(1)
    cluster.edit_report = lambda _, report: report
    assert cluster.run(PATIENCE - 1) == [0, 22, 68]
    assert cluster.run(10) != [0, 22, 68]


@pytest.mark.slow
@pytest.mark.parametrize("has_names", [True, False], ids=["leases", "one shared address"])
def test_clients_that_know_one_replica_are_soon_left_alone(has_names):
    cluster = BalancingReplicas(0, 0, 90, known=lambda n, _: [n])
    for client in () if has_names else cluster.clients[2]:
        client.name = "proxy"
    cluster.run(3600)
    assert 0 < cluster.moves <= 90 * MAX_RETURNS
    assert max(client.moves for client in cluster.clients[2]) <= MAX_RETURNS


@pytest.mark.slow
def test_pinned_clients_do_not_keep_the_others_from_moving():
    for seed in range(10):
        cluster = BalancingReplicas(0, 22, 68, seed=seed, known=lambda n, i: [n] if i % 4 == 0 else [0, 1, 2])
        cluster.run(150)
        assert cluster.has_half_shares(), (seed, cluster.counts)


@pytest.mark.slow
def test_clients_do_not_bounce_between_two_replicas_if_they_cannot_reach_the_third():
    cluster = BalancingReplicas(0, 45, 45, known=lambda *_: [1, 2], rotates=True)
    cluster.run(1800)
    rounds = len(cluster.batches)
    cluster.run(1800)
    assert len(cluster.batches) - rounds <= 4


def test_only_connected_clients_are_remembered():
    cluster = BalancingReplicas(0, 0, 90, known=lambda n, _: [n])
    cluster.run(60)
    assert cluster.balances[2]._returns
    cluster.balances[2].finish_round([], names=["new"], now=cluster.now)
    assert not cluster.balances[2]._returns


@pytest.mark.parametrize("problem", ["no report", "unfit", "silent"])
def test_nothing_moves_while_a_client_could_land_on_a_doubtful_replica(problem):
    cluster = BalancingReplicas(0, 0, 90)
    if problem == "silent":
        cluster.silent = {0}
    else:
        unfit = LoadReport(accepts_clients=True) if problem == "unfit" else None
        cluster.edit_report = lambda n, report: report if n else unfit
    cluster.run(300)
    assert cluster.moves == 0


@pytest.mark.parametrize(("counts", "is_still"), [((0, 45, 45), True), ((0, 0, 90), False)])
def test_a_replica_that_rejects_clients_has_no_share(counts, is_still):
    cluster = BalancingReplicas(*counts, known=lambda *_: [1, 2])
    cluster.edit_report = lambda n, report: report if n else LoadReport()
    assert min(cluster.run(120)[1:]) >= 90 / 4
    assert (cluster.moves == 0) is is_still


def test_no_clients_are_rebalanced_while_a_stopping_replica_hands_its_clients_over():
    cluster = BalancingReplicas(0, 0, 90, known=lambda *_: [1, 2])
    cluster.edit_report = lambda n, report: report if n else LoadReport(clients=1)
    cluster.run(120)
    assert cluster.moves == 0


@pytest.mark.parametrize(("arrivals_per_second", "has_stalled"), [(0, True), (0.5, True), (2, False)])
def test_a_handover_stalls_unless_more_than_a_few_clients_arrive(arrivals_per_second, has_stalled):
    cluster = BalancingReplicas(0, 0)
    balance, peer = cluster.balances[0], cluster.members[0].peers[1]
    balance.start_counting_arrivals(LoadReport(), 0)
    stalls = []
    for second in range(12):
        peer.load = LoadReport(arrivals=int(second * arrivals_per_second))
        stalls.append(balance.has_stalled(LoadReport(), second))
    assert stalls == [False] * 10 + [has_stalled] * 2

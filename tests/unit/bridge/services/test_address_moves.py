"""Simulates an address moving between Rollbook and Nacos while bridge replicas lag or are partitioned."""

import itertools
import random

import msgspec
import pytest

from rollbook.model import Instance
from rollbook_bridge.services.copy_rules import RemoteList
from rollbook_bridge.services.replica_corrections import (
    DISPUTE_DELAY,
    EXPORT_DISPUTE_DELAY,
    TOMBSTONE_KEY,
    Corrections,
)

SIDES = ("rollbook", "nacos")
STATES = {
    "registered": Instance(key="10.0.0.1:80:DEFAULT", ip="10.0.0.1", port=80),
    "changed": Instance(key="10.0.0.1:80:DEFAULT", ip="10.0.0.1", port=80, weight=2.0),
    "crashed": Instance(key="10.0.0.1:80:DEFAULT", ip="10.0.0.1", port=80, healthy=False),
    "deregistered": None,
}
EVENTS = list(itertools.product(SIDES, STATES))
INITIAL_STATES = [
    pytest.param(state, marks=pytest.mark.thorough if state in {"changed", "crashed"} else ())
    for state in STATES
]


class CorrectingBridge:
    """Applies the rules as ``BridgedService`` does. It cannot read or write the side in ``cut_off_from``."""

    def __init__(self, scenario):
        self.scenario, self.cut_off_from = scenario, None
        self.local, self.remote = [], RemoteList()
        self.copies = {side: {} for side in SIDES}
        self.imports = Corrections("nacos", delay=DISPUTE_DELAY)
        self.exports = Corrections("rollbook", delay=EXPORT_DISPUTE_DELAY)
        self.steps = [self.read_rollbook, self.read_nacos, self.write_rollbook, self.write_nacos]

    def cut_off(self, side):
        self.cut_off_from = side
        if side:
            self.copies[side] = {}

    def read_rollbook(self):
        if self.cut_off_from != "rollbook":
            self.local = self.scenario.list_instances("rollbook")
            self.exports.confirm(self.local)

    def read_nacos(self):
        if self.cut_off_from != "nacos":
            self.remote.update(self.scenario.list_instances("nacos"))
            self.imports.confirm(self.remote.instances)

    def write_rollbook(self):
        previous = self.copies["rollbook"]
        selected = self.remote.select_imports(
            self.local, name="rollbook", remote_name="nacos", previous=previous
        )
        self._write("rollbook", self.imports, selected, self.local)

    def write_nacos(self):
        selected = self.remote.select_exports(self.local, name="rollbook")
        disabled = [i for r in self.scenario.replicas for i in r.copies["nacos"].values() if not i.enabled]
        listed = [*self.remote.instances, *(disabled if self.cut_off_from else ())]
        self._write("nacos", self.exports, selected, listed)

    def _write(self, side, corrections, selected, target):
        if self.cut_off_from != side:
            is_stale = self.cut_off_from is not None
            self.copies[side] = corrections.apply(selected, target, is_stale=is_stale, now=self.scenario.now)


class BridgeScenario:
    """One address in Nacos and Rollbook, and the bridge replicas that copy it in random order."""

    def __init__(self, replicas, seed=0):
        self.random, self.now = random.Random(seed), 0.0
        self.native = dict.fromkeys(SIDES)
        self.replicas = [CorrectingBridge(self) for _ in range(replicas)]
        self.steps = [step for replica in self.replicas for step in replica.steps]

    def list_instances(self, side):
        """Both sides merge only identical instances, and Nacos hides disabled ones."""
        found = [self.native[side], *(i for r in self.replicas for i in r.copies[side].values())]
        found = [i for i in found if i and (i.enabled or side == "rollbook")]
        return [i for n, i in enumerate(found) if i not in found[:n]]

    def run(self, count):
        for step in self.random.sample(self.steps, count):
            step()

    def settle(self):
        for _ in range(12):
            self.now += EXPORT_DISPUTE_DELAY
            self.run(len(self.steps))

    def check(self):
        """Each side lists the address once: its own instance, or else the other side's.

        If its own instance has crashed and the other side's is healthy, it lists both.
        """
        for side, other in SIDES, SIDES[::-1]:
            expected = self.native[side] or self.native[other]
            if side == "nacos" and not self.native[side] and expected and not expected.healthy:
                expected = None  # unhealthy instances are not exported
            listed = [
                msgspec.structs.replace(i, metadata={}, instance_id="") for i in self.list_instances(side)
            ]
            has_moved = expected and not expected.healthy and self.native[other] not in (None, expected)
            assert listed == [i for i in (expected, has_moved and self.native[other]) if i], side


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("first", EVENTS, ids="-".join)
def test_every_order_of_three_events_converges(first, replicas):
    for seed, rest in enumerate(itertools.product(EVENTS, repeat=2)):
        scenario = BridgeScenario(replicas, seed)
        for side, state in first, *rest:
            scenario.native[side] = STATES[state]
            scenario.run(scenario.random.randrange(len(scenario.steps) + 1))
        scenario.settle()
        scenario.check()


@pytest.mark.slow
@pytest.mark.parametrize("lost_side", SIDES)
@pytest.mark.parametrize("in_nacos", INITIAL_STATES)
@pytest.mark.parametrize("in_rollbook", INITIAL_STATES)
def test_a_replica_that_is_cut_off_follows_the_other_replica(in_rollbook, in_nacos, lost_side):
    for seed, events in enumerate(itertools.product(EVENTS, repeat=2)):
        scenario = BridgeScenario(2, seed)
        scenario.native = {"rollbook": STATES[in_rollbook], "nacos": STATES[in_nacos]}
        scenario.settle()
        scenario.replicas[0].cut_off(lost_side)
        for side, state in events:
            scenario.native[side] = STATES[state]
            scenario.settle()
            scenario.check()
        scenario.replicas[0].cut_off(None)
        scenario.settle()
        scenario.check()


@pytest.mark.parametrize(("source", "target"), [SIDES, SIDES[::-1]])
@pytest.mark.parametrize("seed", range(10))
def test_replicas_that_are_all_cut_off_keep_the_instance_even_if_they_disagree(source, target, seed):
    scenario = BridgeScenario(2, seed)
    for replica, state in zip(scenario.replicas, ("registered", "changed"), strict=True):
        scenario.native[source] = STATES[state]
        for step in replica.steps:
            step()
        replica.cut_off(source)
    for _ in range(10):
        scenario.now += EXPORT_DISPUTE_DELAY
        scenario.run(len(scenario.steps))
        assert all(replica.copies[target] for replica in scenario.replicas)


@pytest.mark.parametrize(("source", "target"), [SIDES, SIDES[::-1]])
def test_a_tombstone_waits_for_late_pushes_and_receives_no_traffic(source, target):
    scenario = BridgeScenario(2)
    scenario.native[source] = STATES["registered"]
    scenario.settle()
    scenario.native[source], replica = None, scenario.replicas[0]
    for step in replica.steps:
        step()
    # By default, a Nacos cluster needs 1.5 seconds to replicate and push a removal.
    scenario.now += 3.0 if target == "nacos" else 1.0
    for step in replica.steps:
        step()
    assert not replica.copies[target]
    scenario.now += EXPORT_DISPUTE_DELAY
    for step in replica.steps:
        step()
    (tombstone,) = replica.copies[target].values()
    assert (tombstone.enabled, tombstone.weight, tombstone.metadata[TOMBSTONE_KEY]) == (False, 0, "true")


@pytest.mark.parametrize(("source", "target"), [SIDES, SIDES[::-1]])
def test_an_instance_that_moves_and_stops_during_an_outage_does_not_return_as_a_copy(source, target):
    scenario = BridgeScenario(1)
    scenario.native[source] = STATES["registered"]
    scenario.settle()
    scenario.replicas[0].cut_off(source)
    for state in "registered", "deregistered":
        scenario.native = {source: None, target: STATES[state]}
        scenario.settle()
    assert scenario.list_instances(target) == []

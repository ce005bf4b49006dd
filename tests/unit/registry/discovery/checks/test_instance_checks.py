"""Tests that one replica checks each persistent instance and that its health survives a handover."""

import asyncio
import contextlib
import random
import time

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import until

from rollbook.model.records import Check, PersistentInstance
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeResult
from rollbook_registry.discovery.checks.persistent_instances import InstanceChecks
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.events import LeaseWritten, PodsEnded
from rollbook_registry.naming.model.record_kinds import PersistentInstanceChange
from rollbook_registry.replication.core.membership import choose_instance_checker

CHECK = Check(type="tcp", interval=0.5, timeout=0.5, failures=2, successes=2)


class NullMetrics:
    def record_check_start(self, late):
        pass

    def record_check_result(self, kind, finding, seconds):
        pass

    def record_missed_checks(self, count):
        pass


class CheckerNetwork:
    """Replicas that replicate their leases to each other and share durable records."""

    def __init__(self, directory) -> None:
        self.replicas = [CheckingReplica(self, ordinal, directory) for ordinal in range(3)]
        self.dead: set[int] = set()
        self.probe_outcome = ProbeOutcome.PASSED
        self.probed_by: list[int] = []

    async def define(self, *refs_and_checks) -> None:
        for replica in self.replicas:
            for entry, check in refs_and_checks:
                replica.apply_change(
                    PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry, check=check))
                )

    def assign_checks(self, *ordinals) -> None:
        """Assign the checks to these replicas."""
        for ordinal in ordinals:
            self.replicas[ordinal].instance_checks.assign_health_checks(
                lambda ref, mine=ordinal: choose_instance_checker(ref, ordinals) == mine
            )

    def lose(self, ordinal) -> None:
        self.dead.add(ordinal)
        for replica in self.replicas:
            if replica.ordinal != ordinal:
                replica.registry.apply(lambda c, now: c.orphans.mark_replica_lost(ordinal, now))


class CheckingReplica:
    """A registry core and its health checker, whose probes return the outcome that the test sets."""

    def __init__(self, network, ordinal, directory) -> None:
        self.network = network
        self.ordinal = ordinal
        settings = RegistrySettings(data_dir=directory, auth="none")
        self.registry = Registry(settings, clock=time.monotonic, wall=time.time)
        self.registry.catalog.ordinal = ordinal
        self.instance_checks = InstanceChecks(self.registry, handover_poll_interval=0.02)
        for kind in (LeaseWritten, PodsEnded):
            self.registry.listeners[kind].append(self._replicate)
        self.checker = ActiveHealthChecker(
            default=CHECK,
            probe=self._probe,
            report=self.instance_checks.apply_verdicts,
            metrics=NullMetrics(),
            clock=time.monotonic,  # The registry's clock only works while its background tasks run.
            rng=random.random,
            is_assigned=self.instance_checks.is_assigned,
            known_verdict=self.instance_checks.find_last_verdict,
        )

    def apply_change(self, change) -> None:
        self.registry.apply(lambda c, now: c.record_changes.apply_durable_records([change], now))
        self.instance_checks.configure_instance_check(change.ref)

    def verdicts(self) -> set[str]:
        return {
            id_ for ordinal in range(3)
            if (lease := self.registry.catalog.get_lease(id_ := f"checker/{ordinal}")) and lease.entries
        }  # fmt: skip

    @property
    def healthy(self) -> int:
        return self.registry.catalog.get_service(ORDERS).healthy

    async def _probe(self, target, *, timeout):
        del timeout, target
        self.network.probed_by.append(self.ordinal)
        return ProbeResult(self.network.probe_outcome)

    def _replicate(self, event) -> None:
        if isinstance(event, LeaseWritten) and self.ordinal not in self.network.dead:
            for other in self.network.replicas:
                if other is not self:
                    other.registry.apply(
                        lambda c, now: c.replicated_writes.apply_lease_writes(
                            [event.write], origin=self.ordinal, now=now
                        )
                    )


@pytest.fixture
async def network(tmp_path):
    network = CheckerNetwork(tmp_path)
    for replica in network.replicas:
        replica.instance_checks.start(replica.checker)
    tasks = [asyncio.create_task(replica.checker.run_checks()) for replica in network.replicas]
    yield network
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for replica in network.replicas:
        with contextlib.suppress(Exception):
            await replica.instance_checks.close()


def owner(ref, *ordinals):
    return choose_instance_checker(ref, ordinals)


async def test_each_instance_is_checked_by_one_replica_and_result_is_replicated(network):
    network.assign_checks(0, 1, 2)
    entries = [an_entry(n, ephemeral=False) for n in range(1, 30)]
    await network.define(*((entry, CHECK) for entry in entries))
    assert sum(replica.checker.checked_instances for replica in network.replicas) == len(entries)
    assert all(replica.checker.checked_instances for replica in network.replicas)
    network.probe_outcome = ProbeOutcome.REFUSED
    await until(lambda: all(replica.healthy == 0 for replica in network.replicas))


async def test_the_successor_of_a_lost_replica_starts_with_its_result(network):
    entry = an_entry(ephemeral=False)
    network.probe_outcome = ProbeOutcome.REFUSED
    first = owner(entry.ref, 0, 1, 2)
    rest = [ordinal for ordinal in range(3) if ordinal != first]
    network.assign_checks(0, 1, 2)
    await network.define((entry, CHECK))
    successor = network.replicas[owner(entry.ref, *rest)]
    await until(lambda: all(replica.verdicts() == {f"checker/{first}"} for replica in network.replicas))
    network.lose(first)
    network.replicas[first].instance_checks.assign_health_checks(lambda _: False)
    network.probe_outcome = ProbeOutcome.PASSED
    network.assign_checks(*rest)
    # The lost replica's result applies until enough checks contradict it.
    assert successor.instance_checks.find_last_verdict(entry.ref) is False
    assert successor.healthy == 0
    await until(lambda: all(network.replicas[n].healthy == 1 for n in rest))
    assert f"checker/{successor.ordinal}" in successor.verdicts()
    # The stale result is ignored when the lost replica rejoins.
    for n in rest:
        network.replicas[n].registry.apply(lambda c, now: c.orphans.mark_replica_back(first, now))
    assert all(network.replicas[n].healthy == 1 for n in rest)


@pytest.mark.slow
async def test_a_replica_removes_its_result_when_the_successor_has_one(network):
    entry = an_entry(ephemeral=False)
    rest = [0, 1]
    first = owner(entry.ref, *rest)
    network.probe_outcome = ProbeOutcome.REFUSED
    network.assign_checks(*rest)
    network.replicas[2].instance_checks.assign_health_checks(lambda _: False)
    await network.define((entry, CHECK))
    await until(lambda: all(r.verdicts() == {f"checker/{first}"} for r in network.replicas))
    other = 1 - first
    # The successor has no result yet, so the old one stays.
    network.probe_outcome = ProbeOutcome.OWN_FAULT
    network.probed_by.clear()
    network.assign_checks(other)
    network.replicas[first].instance_checks.assign_health_checks(lambda _: False)
    await until(lambda: network.probed_by.count(other) >= 2)
    assert set(network.probed_by) == {other}
    assert all(r.verdicts() == {f"checker/{first}"} for r in network.replicas)
    assert all(r.healthy == 0 for r in network.replicas)
    network.probe_outcome = ProbeOutcome.REFUSED
    await until(lambda: all(r.verdicts() == {f"checker/{other}"} for r in network.replicas))
    assert all(r.healthy == 0 for r in network.replicas)


async def test_an_instance_without_a_check_ignores_results_of_other_replicas(network):
    entry = an_entry(ephemeral=False)
    network.probe_outcome = ProbeOutcome.REFUSED
    first = owner(entry.ref, 0, 1, 2)
    rest = [ordinal for ordinal in range(3) if ordinal != first]
    network.assign_checks(0, 1, 2)
    await network.define((entry, CHECK))
    await until(lambda: all(replica.healthy == 0 for replica in network.replicas))
    network.lose(first)
    network.replicas[first].instance_checks.assign_health_checks(lambda _: False)
    network.assign_checks(*rest)
    await network.define((entry, Check(type="none")))
    await until(lambda: all(network.replicas[n].healthy == 1 for n in rest))


def test_few_instances_are_reassigned_when_a_replica_is_lost():
    refs = [a_ref(n) for n in range(300)]
    before = [owner(ref, 0, 1, 2) for ref in refs]
    after = [owner(ref, 0, 2) for ref in refs]
    assert {a for b, a in zip(before, after, strict=True) if b == 1} == {0, 2}
    assert all(a == b for b, a in zip(before, after, strict=True) if b != 1)
    assert min(before.count(n) for n in range(3)) > 60

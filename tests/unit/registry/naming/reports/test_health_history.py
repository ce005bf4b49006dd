"""The per-minute instance counts behind the console's charts."""

from __future__ import annotations

import pytest
from tests.support.registry.catalog import ORDERS, an_entry, key_of

from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.reports import health_history


class World:
    def __init__(self):
        self.now = 1000.0
        self.registry = Registry(
            RegistrySettings(unhealthy_after=3000.0, remove_after=6000.0),
            clock=lambda: self.now,
            wall=lambda: self.now,
        )
        self.history = self.registry.health_history

    def wait(self, seconds):
        finish_steps(self.registry.maintenance_steps())
        self.now += seconds

    def register(self, **fields):
        entry = an_entry(**fields)
        self.registry.register_http_instance(http_lease_id(entry), entry)

    def deregister(self, **fields):
        entry = an_entry(**fields)
        self.registry.apply(
            lambda c, now: c.single_entries.deregister_single_entry(http_lease_id(entry), entry.ref, now)
        )

    def remove_empty_services(self):
        self.registry.apply(lambda c, now: c.clean_up(now + 100_000))

    def counts(self, include=lambda _: True):
        return finish_steps(self.history.sum_counts(self.history.list_services(), include))


@pytest.fixture
def world():
    return World()


def test_the_history_starts_with_the_registry_and_covers_one_hour(world):
    assert world.counts() == [(0, 0)]
    world.wait(60)
    world.register(port=1)
    world.register(port=2)
    world.wait(60)
    assert world.counts() == [(0, 0), (2, 0), (2, 0)]
    world.now += 86400
    assert world.counts() == [(2, 0)] * 60


def test_a_dip_remains_visible_however_short_it_is(world):
    world.register(port=1)
    world.register(port=2)
    world.wait(60)
    world.register(port=2, alive=False)
    world.register(port=2)
    world.wait(60)
    world.deregister(port=1)
    world.deregister(port=2)
    world.register(port=3)
    world.wait(60)
    assert world.counts() == [(2, 0), (1, 1), (0, 0), (1, 0)]


def test_totals_include_only_the_requested_services(world):
    world.register()
    world.register(service="mail", alive=False)
    assert world.counts() == [(1, 1)]
    assert world.counts(lambda key: key == ORDERS) == [(1, 0)]


@pytest.mark.slow
def test_a_flapping_service_keeps_one_record_per_minute_for_an_hour(world):
    for second in range(0, 3 * 3600, 10):
        world.wait(10)
        world.register(alive=second % 20 != 0)
    assert world.counts()[:-1] == [(0, 1)] * 59
    assert len(world.history._find_records(ORDERS)) == 61 * 5


def test_the_histories_of_removed_services_are_limited_in_number_and_age(monkeypatch):
    monkeypatch.setattr(health_history, "MAX_REMOVED_SERVICES", 2)
    world = World()

    def come_and_go(service):
        world.register(service=service)
        world.deregister(service=service)
        world.remove_empty_services()

    come_and_go("orders")
    world.register()
    world.wait(1)
    for service in "abc":
        come_and_go(service)
    assert world.history.list_services() == [ORDERS, key_of("b"), key_of("c")]
    world.now += 2 * 3600
    come_and_go("d")
    assert world.history.list_services() == [ORDERS, key_of("d")]


def test_removing_many_services_takes_many_steps_and_does_not_count_as_a_stall(world):
    for number in range(100):
        world.register(service=f"s{number}")
        world.deregister(service=f"s{number}")
    registry, services = world.registry, world.registry.catalog.services
    largest_step = 0
    while len(services):
        world.now += 0.1
        before = len(services)
        for _ in registry.maintenance_steps():
            largest_step, before = max(largest_step, before - len(services)), len(services)
            world.now += 0.1
    assert (largest_step, registry._stall_free_clock.stalled_seconds) == (1, 0)


def test_a_service_that_returns_continues_its_history(world):
    world.register()
    world.wait(60)
    world.deregister()
    world.wait(60)
    world.remove_empty_services()
    world.register()
    assert world.counts() == [(1, 0), (0, 0), (1, 0)]


def test_new_services_share_a_record_until_their_counts_change(world):
    for number in range(1000):
        world.register(service=f"s{number}")
    world.wait(60)
    world.register(service="s0", alive=False)
    assert world.counts() == [(1000, 0), (999, 1)]
    assert list(world.history._records) == [key_of("s0")]

"""The per-minute instance counts behind the console's charts."""

import pytest
from tests.support.registry.catalog import ORDERS, an_entry, key_of

from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.discovery.registry import Registry
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.reports import health_history


class HealthHistoryHarness:
    """A registry core with a manual clock, and the health history that it records."""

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
        self.registry.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 100_000)))

    def counts(self, include=lambda _: True):
        return finish_steps(self.history.sum_counts(self.history.list_services(), include))


@pytest.fixture
def harness():
    return HealthHistoryHarness()


def test_the_history_starts_with_the_registry_and_covers_one_hour(harness):
    assert harness.counts() == [(0, 0)]
    harness.wait(60)
    harness.register(port=1)
    harness.register(port=2)
    harness.wait(60)
    assert harness.counts() == [(0, 0), (2, 0), (2, 0)]
    harness.now += 86400
    assert harness.counts() == [(2, 0)] * 60


def test_a_dip_remains_visible_however_short_it_is(harness):
    harness.register(port=1)
    harness.register(port=2)
    harness.wait(60)
    harness.register(port=2, alive=False)
    harness.register(port=2)
    harness.wait(60)
    harness.deregister(port=1)
    harness.deregister(port=2)
    harness.register(port=3)
    harness.wait(60)
    assert harness.counts() == [(2, 0), (1, 1), (0, 0), (1, 0)]


def test_totals_include_only_the_requested_services(harness):
    harness.register()
    harness.register(service="mail", alive=False)
    assert harness.counts() == [(1, 1)]
    assert harness.counts(lambda key: key == ORDERS) == [(1, 0)]


@pytest.mark.slow
def test_a_flapping_service_keeps_one_record_per_minute_for_an_hour(harness):
    for second in range(0, 3 * 3600, 10):
        harness.wait(10)
        harness.register(alive=second % 20 != 0)
    assert harness.counts()[:-1] == [(0, 1)] * 59
    assert len(harness.history._find_records(ORDERS)) == 61 * 5


def test_the_histories_of_removed_services_are_limited_in_number_and_age(monkeypatch):
    monkeypatch.setattr(health_history, "MAX_REMOVED_SERVICES", 2)
    harness = HealthHistoryHarness()

    def come_and_go(service):
        harness.register(service=service)
        harness.deregister(service=service)
        harness.remove_empty_services()

    come_and_go("orders")
    harness.register()
    harness.wait(1)
    for service in "abc":
        come_and_go(service)
    assert harness.history.list_services() == [ORDERS, key_of("b"), key_of("c")]
    harness.now += 2 * 3600
    come_and_go("d")
    assert harness.history.list_services() == [ORDERS, key_of("d")]


def test_removing_many_services_takes_many_steps_and_does_not_count_as_a_stall(harness):
    for number in range(100):
        harness.register(service=f"s{number}")
        harness.deregister(service=f"s{number}")
    registry, services = harness.registry, harness.registry.catalog.services
    largest_step = 0
    while len(services):
        harness.now += 0.1
        before = len(services)
        for _ in registry.maintenance_steps():
            largest_step, before = max(largest_step, before - len(services)), len(services)
            harness.now += 0.1
    assert (largest_step, registry._stall_free_clock.stalled_seconds) == (1, 0)


def test_a_service_that_returns_continues_its_history(harness):
    harness.register()
    harness.wait(60)
    harness.deregister()
    harness.wait(60)
    harness.remove_empty_services()
    harness.register()
    assert harness.counts() == [(1, 0), (0, 0), (1, 0)]


def test_new_services_share_a_record_until_their_counts_change(harness):
    for number in range(1000):
        harness.register(service=f"s{number}")
    harness.wait(60)
    harness.register(service="s0", alive=False)
    assert harness.counts() == [(1000, 0), (999, 1)]
    assert list(harness.history._records) == [key_of("s0")]

"""Tests for self-preservation, which limits how many leases can expire in each time window."""

import random

import pytest
from tests.support.registry.catalog import TICK, SimulatedCatalog, a_ref, a_write, an_entry

from rollbook.protocol import GonePod
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.naming.self_preservation import SelfPreservation, SelfPreservationLimits

pytestmark = pytest.mark.slow

WINDOW = 60.0


def make_catalog(count, *, floor=2, share=0.1, rng=1, lease="lease-{}", **fields):
    """Return a catalog with ``count`` leases that each have one instance."""
    state = SimulatedCatalog(protected=SelfPreservationLimits(share=share, floor=floor, window=WINDOW))
    state.protection._rng = random.Random(rng)
    for n in range(count):
        state.enter(lease.format(n), an_entry(n + 1, **fields))
    state.take()
    return state


def listed_ports(state):
    return {int(i.port) for i in state.shown().values()}


def count_expired(state):
    return state.reasons().count("expired") // 2  # The entry and its lease each emit an event.


# --- Expiry budget -------------------------------------------------------------------------------------


def test_mass_heartbeat_loss_expires_only_a_share_of_leases_per_window():
    state = make_catalog(100)
    state.wait(30.0)
    assert len(listed_ports(state)) == 90
    assert count_expired(state) == 10
    state.wait(WINDOW - TICK)
    assert len(listed_ports(state)) == 90
    assert state.protection.active
    assert state.protection.kept_count == 90


def test_protected_instances_are_listed_as_unhealthy_and_logged_once():
    state = make_catalog(100)
    state.wait(30.0)
    assert not any(i.healthy for i in state.shown().values())
    assert state.reasons().count("protected") == 90
    state.wait(WINDOW - TICK)
    assert state.take() == []


def test_silent_leases_within_the_budget_expire_on_time():
    state = make_catalog(100)
    state.wait(30.0, *(f"lease-{n}" for n in range(95)))
    assert len(listed_ports(state)) == 95
    assert not state.protection.active


def test_later_expirations_use_the_remaining_budget_of_the_window():
    state = make_catalog(100)
    state.wait(10.0)
    for n in range(6, 100):
        state.send_heartbeat(f"lease-{n}")
    state.wait(20.0)
    assert len(listed_ports(state)) == 94
    state.wait(10.0)
    assert len(listed_ports(state)) == 90
    assert state.protection.kept_count == 90


# --- Random selection ----------------------------------------------------------------------------------


def test_leases_to_expire_are_chosen_at_random_and_reproducibly():
    chosen = []
    for seed in (1, 1, 2):
        state = make_catalog(100, rng=seed)
        state.wait(30.0)
        chosen.append(frozenset(range(1, 101)) - listed_ports(state))
    assert chosen[0] == chosen[1] != chosen[2]
    assert chosen[0] != frozenset(range(1, 11)), "leases must not expire in registration order"


def test_expirations_are_spread_across_services():
    state = SimulatedCatalog(protected=SelfPreservationLimits(share=0.2, floor=1, window=WINDOW))
    for n in range(100):
        state.enter(f"lease-{n}", an_entry(n + 1, service=f"service-{n // 10}"))
    state.wait(30.0)
    left = [len(s.instances) for s in state.catalog.services]
    assert sum(left) == 80
    assert min(left) > 0


# --- The base: the lease count from which the budget is computed ---------------------------------------


@pytest.mark.parametrize(
    "end", ["goodbye", "deregistered", "deleted", "closed", "fenced", "address", "moved"]
)
def test_explicit_removals_lower_the_lease_count_without_using_expiry_budget(end):
    owner = {"owner": "u"} if end in {"closed", "fenced"} else {}
    state = SimulatedCatalog(protected=SelfPreservationLimits(share=0.2, floor=1, window=WINDOW))
    for n in range(100):
        going = n < 50
        mine = {"owner": f"{n}"} if owner and going else {}
        state.enter(f"lease-{n}", an_entry(n + 1, ip="10.0.0.2" if going else "10.0.0.1", **mine))
    state.enter("first", an_entry(999))
    state.wait(30.0, *(f"lease-{n}" for n in range(100)))  # The window starts when "first" expires.
    assert len(listed_ports(state)) == 100
    for n in range(50):
        ref = a_ref(n + 1, ip="10.0.0.2")
        match end:
            case "goodbye":
                state.release(f"lease-{n}")
            case "deregistered":
                state.deregister(f"lease-{n}", ref)
                state.detach(f"lease-{n}")
            case "deleted":
                state.detach(f"lease-{n}")
                state.delete(ref)
            case "closed":
                state.detach(f"lease-{n}")
                state.close(f"{n}")
            case "fenced":
                state.detach(f"lease-{n}")
                state.fence(GonePod(uid=f"{n}"))
            case "address":
                state.detach(f"lease-{n}")
            case "moved":
                state.apply_write(a_write(an_entry(n + 1, ip="10.0.0.2"), lease=f"lease-{n}", term=2))
    if end == "address":
        state.fence(GonePod(uid="gone", ips=["10.0.0.2"]))
    assert state.catalog.expiry.count_expirable_leases() == 50
    state.take()
    state.wait(30.0)
    # The budget is 20% of the reduced base of 51, not of 101. The lease "first" already used one slot.
    assert count_expired(state) == 10 - 1


def test_short_lived_leases_do_not_shrink_the_expiry_budget():
    """A rolling update removes as many leases as it adds."""
    state = make_catalog(100)
    state.enter("first", an_entry(999))
    state.wait(30.0, *(f"lease-{n}" for n in range(100)))
    for n in range(500):
        state.enter("passing", an_entry(5000 + n))
        state.release("passing")
    state.wait(30.0 - 5.0)
    state.take()
    state.wait(5.0)
    assert count_expired(state) == 10 - 1


def test_sessions_without_instances_are_excluded_from_the_base():
    state = make_catalog(20)
    for n in range(1000):
        state.attach(f"subscriber-{n}")
    state.wait(30.0)
    assert len(listed_ports(state)) == 18


def test_leases_of_other_replicas_are_excluded_from_the_base():
    state = make_catalog(20)
    for n in range(1000):
        state.apply_write(a_write(an_entry(n + 1, ip="10.0.0.9"), lease=f"theirs-{n}"))
    state.wait(30.0)
    assert sum(1 for i in state.shown().values() if i.ip == "10.0.0.1") == 18


def test_graceful_scale_down_does_not_trigger_self_preservation():
    """Guard against a known Eureka problem, where autoscaling leaves self-preservation on permanently."""
    state = make_catalog(100)
    for n in range(95):
        state.close(f"{n}")
        state.release(f"lease-{n}")
        state.wait(1.0, *(f"lease-{m}" for m in range(n + 1, 100)))
    state.wait(120.0, *(f"lease-{m}" for m in range(95, 100)))
    assert not state.protection.active
    assert len(listed_ports(state)) == 5
    # The floor lets leases in the small remaining catalog expire normally.
    state.wait(30.0, *(f"lease-{m}" for m in range(97, 100)))
    assert len(listed_ports(state)) == 3


# --- Leaving self-preservation -------------------------------------------------------------------------


def test_the_base_shrinks_with_each_window_until_no_silent_lease_is_left():
    state = make_catalog(50, share=0.5, floor=1)
    state.wait(30.0)
    left = [len(listed_ports(state))]
    while state.protection.active:
        state.wait(WINDOW)
        left.append(len(listed_ports(state)))
    assert left == [25, 13, 7, 4, 2, 1, 0]
    assert state.catalog.lease_count == 0


def test_recovered_leases_do_not_expire():
    state = make_catalog(100)
    state.wait(30.0)
    kept = sorted(listed_ports(state))
    for port in kept:
        state.send_heartbeat(f"lease-{port - 1}")
    assert all(i.healthy for i in state.shown().values())
    beating = [f"lease-{port - 1}" for port in kept]
    state.wait(2 * WINDOW, *beating)
    assert sorted(listed_ports(state)) == kept
    assert not state.protection.active


def test_recovered_lease_can_become_unhealthy_again():
    state = make_catalog(100)
    state.wait(30.0)
    (port, *_) = sorted(listed_ports(state))
    state.send_heartbeat(f"lease-{port - 1}")
    assert state.shown()[f"10.0.0.1:{port}:DEFAULT"].healthy
    state.wait(15.0)
    assert not state.shown()[f"10.0.0.1:{port}:DEFAULT"].healthy
    assert state.take()


def test_self_preservation_stays_active_across_windows():
    """Self-preservation stays active while a lease is kept. Otherwise it would be logged once a minute."""
    state = make_catalog(100, floor=1, share=0.02)
    state.now += TICK / 3  # windows end between two ticks of the timer wheel
    state.wait(31.0)
    assert state.protection.active
    for _ in range(int(2 * WINDOW / TICK)):
        state.step()
        assert state.protection.active


# --- Entries of protected leases -----------------------------------------------------------------------


def test_protected_instance_with_a_short_removal_timeout_becomes_unhealthy():
    state = make_catalog(100, metadata={"preserved.ip.delete.timeout": "4000"})
    state.wait(4.0)
    assert len(listed_ports(state)) == 90
    assert not any(i.healthy for i in state.shown().values())
    port = min(listed_ports(state))
    state.send_heartbeat(f"lease-{port - 1}")
    assert state.shown()[f"10.0.0.1:{port}:DEFAULT"].healthy
    state.wait(4.0)
    assert not state.shown()[f"10.0.0.1:{port}:DEFAULT"].healthy


def test_other_entries_of_a_protected_lease_still_time_out():
    state = make_catalog(100)
    state.register("lease-0", an_entry(1, metadata={"preserved.ip.delete.timeout": "4000"}), an_entry(500))
    for n in range(1, 11):
        state.register(f"lease-{n}", an_entry(n + 1, metadata={"preserved.ip.delete.timeout": "3000"}))
    state.wait(4.0)
    assert state.catalog.get_lease("lease-0").protected
    assert state.shown()["10.0.0.1:500:DEFAULT"].healthy
    state.wait(11.0)
    assert not state.shown()["10.0.0.1:500:DEFAULT"].healthy


def test_partly_renewed_http_lease_is_counted_once():
    state = make_catalog(100, floor=1, share=0.01)
    state.do(
        lambda c, now: c.http_instances.register_http_instance(
            "http/10.0.0.1:600", an_entry(600), term=0, now=now
        )
    )
    state.do(
        lambda c, now: c.http_instances.register_http_instance(
            "http/10.0.0.1:600", an_entry(600, cluster="z"), term=0, now=now
        )
    )
    for _ in range(12):
        state.wait(5.0)
        state.do(
            lambda c, now: c.http_instances.renew_http_instance(
                "http/10.0.0.1:600", a_ref(600, cluster="z"), term=0, now=now
            )
        )
        if state.protection.active:
            assert state.protection.kept_count <= 101
    assert state.shown()["10.0.0.1:600:z"].healthy


# --- Limits --------------------------------------------------------------------------------------------


def test_small_catalogs_have_no_self_preservation():
    state = make_catalog(20, floor=20)
    state.wait(30.0)
    assert listed_ports(state) == set()
    assert not state.protection.active


def test_a_share_of_one_disables_self_preservation():
    state = make_catalog(3, share=1.0, floor=0)
    state.wait(30.0)
    for n in range(100):
        state.enter(f"new-{n}", an_entry(n + 100))
    state.wait(30.0)
    assert listed_ports(state) == set()
    assert not state.protection.active


def test_share_of_zero_expires_only_the_floor():
    state = make_catalog(50, share=0.0, floor=3)
    state.wait(30.0 + WINDOW - TICK)
    assert len(listed_ports(state)) == 47


def test_no_budget_is_used_when_no_lease_is_overdue():
    protection = SelfPreservation(SelfPreservationLimits(share=0.5, floor=1), random.Random(1))
    judged = protection.select_expired_leases([], count_leases=lambda: 10, now=0.0)
    assert judged == ([], [])
    assert not protection.active
    assert (
        len(
            protection.select_expired_leases(
                ["a", "b", "c", "d", "e", "f"], count_leases=lambda: 10, now=1.0
            ).expired
        )
        == 5
    )


def test_a_new_window_has_a_new_budget():
    protection = SelfPreservation(SelfPreservationLimits(share=0.0, floor=1, window=10.0), random.Random(1))
    assert len(protection.select_expired_leases(["a", "b"], count_leases=lambda: 2, now=0.0).expired) == 1
    assert protection.leases_to_recheck(9.9) == []
    (kept,) = protection.leases_to_recheck(10.0)
    assert protection.select_expired_leases([kept], count_leases=lambda: 1, now=10.0).expired == [kept]
    assert not protection.active


def test_protection_emits_a_protected_event():
    state = make_catalog(100)
    state.wait(30.0)
    assert EventReason.PROTECTED.value in state.reasons()

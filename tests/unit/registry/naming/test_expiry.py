"""Instances without heartbeats are unhealthy after 15 s and removed after 30 s."""

import sys

import pytest
from tests.support.registry.catalog import TICK, SimulatedCatalog, a_ref, a_write, an_entry

from rollbook.errors import Problem
from rollbook.model.records import PersistentInstance
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.naming.model.heartbeat_timeouts import MIN_HTTP_TIMEOUT
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import PersistentInstanceChange
from rollbook_registry.naming.self_preservation import SelfPreservationLimits

pytestmark = pytest.mark.slow

UNHEALTHY, REMOVE = "preserved.heart.beat.timeout", "preserved.ip.delete.timeout"


def test_an_instance_with_heartbeats_stays_healthy_without_changes(state):
    state.enter("a", an_entry())
    state.take()
    state.wait(3600.0, "a")
    assert state.only().healthy
    assert state.changes() == []


def test_silent_instance_is_unhealthy_after_15_seconds_and_removed_after_30(state):
    state.enter("a", an_entry())
    state.wait(15.0 - TICK)
    assert state.only().healthy
    state.wait(TICK)
    instance = state.only()
    assert (instance.healthy, instance.alive, instance.ready) == (False, False, True)
    state.wait(15.0 - TICK)
    assert not state.only().healthy
    state.wait(TICK)
    assert state.shown() == {}
    assert state.reasons() == ["attached", "registered", "silent", "expired", "expired"]


def test_the_provider_recovers_before_the_removal_time(state):
    state.enter("a", an_entry())
    state.wait(20.0)
    assert not state.only().healthy
    state.take()
    state.send_heartbeat("a")
    assert state.only().healthy
    (change,) = state.changes()
    assert [i.healthy for i in change.put] == [True]
    state.wait(14.0)
    assert state.only().healthy


def test_the_provider_recovers_after_the_removal_time(state):
    state.enter("a", an_entry())
    term = state.catalog.get_lease("a").term
    state.wait(40.0)
    assert state.shown() == {}
    state.take()
    # A late heartbeat is rejected with the same error regardless of its term.
    for late in (term, term + 10):
        with pytest.raises(Problem) as refused:
            state.send_heartbeat("a", term=late)
        assert refused.value.code == "lease_ended"
    assert state.take() == []
    assert state.catalog.ended_leases.ended_term("a") == term
    with pytest.raises(Problem) as refused:
        state.register("a", an_entry())
    assert refused.value.code == "lease_ended"
    # The provider registers again under a higher term, and no stale entry remains.
    attachment = state.attach("a", term=term)
    assert attachment == (term + 1, False)
    state.register("a", an_entry())
    assert state.only().healthy
    state.wait(60.0, "a")
    assert state.only().healthy


def test_a_heartbeat_of_an_older_term_is_ignored(state):
    state.enter("a", an_entry())
    state.detach("a")
    state.attach("a")
    state.wait(14.0)
    with pytest.raises(Problem) as refused:
        state.send_heartbeat("a", term=1)
    assert refused.value.code == "lease_ended"
    state.wait(1.0)
    assert not state.only().healthy


def test_nacos_metadata_keys_set_per_instance_timeouts(state):
    state.enter("a", an_entry(metadata={UNHEALTHY: "3000", REMOVE: "6000"}), an_entry(81))
    state.wait(3.0)
    assert [i.healthy for i in state.shown().values()] == [False, True]
    state.wait(3.0)
    assert [i.port for i in state.shown().values()] == [81]
    state.wait(9.0)
    assert not state.only().healthy


def test_very_short_http_timeout_is_raised_to_the_minimum(state):
    state.register_http(an_entry(metadata={UNHEALTHY: "6", REMOVE: "9"}))
    state.wait(MIN_HTTP_TIMEOUT - TICK)
    assert state.only().healthy
    state.wait(TICK)
    assert state.shown() == {}


def test_an_instance_may_be_removed_sooner_than_it_would_turn_unhealthy(state):
    state.enter("a", an_entry(metadata={REMOVE: "5000"}))
    state.wait(5.0 - TICK)
    assert state.only().healthy
    state.wait(TICK)
    assert state.shown() == {}


def test_shorter_timeouts_apply_immediately_on_reregistration(state):
    state.enter("a", an_entry())
    state.wait(5.0)
    state.register("a", an_entry(metadata={UNHEALTHY: "1000", REMOVE: "2000"}))
    state.wait(1.0)
    assert not state.only().healthy
    state.wait(1.0)
    assert state.shown() == {}


@pytest.mark.parametrize("plain_http", [False, True])
def test_heartbeat_timeout_is_detected_again_after_a_recovery(plain_http):
    # Use a distant removal deadline, so that the test fails unless a recovery reschedules the timer.
    state = SimulatedCatalog(unhealthy_after=5.0, remove_after=600.0)
    if plain_http:
        state.register_http(an_entry())
    else:
        state.enter("a", an_entry())
    for _ in range(3):
        state.wait(5.0)
        assert not state.only().healthy
        state.send_http_heartbeat(a_ref()) if plain_http else state.send_heartbeat("a")
        assert state.only().healthy
    state.wait(5.0 - TICK)
    assert state.only().healthy
    state.wait(TICK)
    assert not state.only().healthy


def test_an_application_that_is_down_is_not_alive_despite_heartbeats(state):
    state.enter("a", an_entry(), an_entry(81))
    state.take()
    state.send_heartbeat("a", down=[a_ref()])
    (change,) = state.changes()
    assert [(i.port, i.alive) for i in change.put] == [(8080, False)]
    state.send_heartbeat("a", down=[a_ref()])
    assert state.changes() == []
    state.wait(60.0)
    assert state.shown() == {}


def test_instance_recovers_when_heartbeats_stop_reporting_it_as_down(state):
    state.enter("a", an_entry(alive=False))
    assert not state.only().healthy
    state.take()
    state.send_heartbeat("a", down=[a_ref()])
    assert state.take() == []
    state.send_heartbeat("a")
    assert state.only().healthy
    assert state.reasons() == ["application_up"]


def test_registration_overrides_a_down_report_until_the_next_heartbeat(state):
    state.enter("a", an_entry(81))
    state.send_heartbeat("a", down=[a_ref()])
    state.register("a", an_entry())
    assert all(i.alive for i in state.shown().values())
    state.send_heartbeat("a", down=[a_ref()])
    assert [i.port for i in state.shown().values() if not i.alive] == [8080]


# --- Plain HTTP ----------------------------------------------------------------------------------------


def test_a_plain_http_client_sends_heartbeats_for_each_instance(state):
    state.register_http(an_entry())
    state.register_http(an_entry(service="invoices"))
    for _ in range(4):
        state.wait(5.0)
        state.send_http_heartbeat(a_ref())
    assert state.only().healthy
    state.wait(5.0)
    state.send_http_heartbeat(a_ref())
    state.wait(5.0)
    assert {e.service.name for e in state.changes() if e.drop} == {"invoices"}


def test_each_instance_of_an_address_keeps_its_own_term(state):
    first = state.register_http(an_entry())
    second = state.register_http(an_entry(service="invoices"))
    state.send_http_heartbeat(a_ref(), term=first)
    state.send_http_heartbeat(a_ref(service="invoices"), term=second)
    again = state.register_http(an_entry())
    with pytest.raises(Problem) as refused:
        state.send_http_heartbeat(a_ref(), term=first)
    assert refused.value.code == "stale_term"
    state.send_http_heartbeat(a_ref(), term=again)
    state.send_http_heartbeat(a_ref())


def test_a_heartbeat_without_data_for_an_unknown_instance_is_rejected(state):
    with pytest.raises(Problem) as refused:
        state.send_http_heartbeat(a_ref())
    assert refused.value.code == "unknown_instance"


@pytest.mark.parametrize("beside", [False, True])
@pytest.mark.parametrize("how", ["expired", "deregistered"])
def test_a_late_heartbeat_of_a_plain_http_client_gets_lease_ended(state, how, beside):
    term = state.register_http(an_entry())
    if beside:
        # Keep another service registered at the same address, so that only this instance is gone.
        state.register_http(an_entry(service="invoices"))
    if how == "expired":
        for _ in range(6):
            state.wait(5.0)
            if beside:
                state.send_http_heartbeat(a_ref(service="invoices"))
    else:
        state.do(
            lambda c, now: c.registrations.deregister_from_all(a_ref(), include_operators=False, now=now)
        )
    assert state.shown() == {}
    for given in (0, term):
        with pytest.raises(Problem) as refused:
            state.send_http_heartbeat(a_ref(), term=given)
        assert refused.value.code == "lease_ended"
    assert state.catalog.ended_leases.has_http_instance_ended(http_lease_id(a_ref()))
    assert state.register_http(an_entry()) > term
    state.send_http_heartbeat(a_ref())
    assert state.only().healthy


def test_an_ended_lease_is_forgotten_after_ten_minutes(state):
    state.register_http(an_entry())
    state.enter("a", an_entry(81))
    state.wait(35.0)
    assert state.catalog.ended_leases.ended_term("a") == 1
    state.wait(600.0)
    assert state.catalog.ended_leases.ended_term("a") is None
    with pytest.raises(Problem) as refused:
        state.send_http_heartbeat(a_ref())
    assert refused.value.code == "unknown_instance"


def test_changing_an_instance_over_http_does_not_renew_others(state):
    state.register_http(an_entry())
    state.register_http(an_entry(service="invoices"))
    state.wait(20.0)
    state.register(http_lease_id(a_ref(service="invoices")), an_entry(weight=2.0, service="invoices"))
    assert not state.only().healthy


# --- Services ------------------------------------------------------------------------------------------


def test_an_empty_service_lingers_for_a_minute_and_is_dropped(state):
    state.enter("a", an_entry())
    state.release("a")
    state.wait(59.0)
    assert state.catalog.get_service(an_entry().service_key) is not None
    state.wait(1.0)
    assert state.catalog.get_service(an_entry().service_key) is None
    assert len(state.catalog.services) == 0


def test_new_registration_cancels_the_removal_of_an_empty_service(state):
    state.enter("a", an_entry())
    state.release("a")
    state.wait(59.0)
    state.enter("a", an_entry())
    state.wait(5.0, "a")
    assert len(state.shown()) == 1
    state.release("a")
    state.wait(59.0)
    assert state.catalog.get_service(an_entry().service_key) is not None


def test_a_removed_service_starts_again_with_an_unused_version(state):
    state.enter("a", an_entry())
    state.release("a")
    number = state.catalog.get_service(an_entry().service_key).version
    state.wait(61.0)
    state.enter("a", an_entry())
    service = state.catalog.get_service(an_entry().service_key)
    assert service.version > number
    service.start_change_log(is_new=True)
    assert service.changes_since(number) is None
    assert [i.port for i in service.changes_since(0)[0]] == [8080]


def test_change_log_does_not_retain_replaced_instances(state):
    state.enter("a", an_entry(weight=2.0))
    state.catalog.get_service(an_entry().service_key).start_change_log(is_new=True)
    replaced = state.only()
    state.register("a", an_entry(weight=3.0))
    state.take()
    unshared = object()
    other_references = sys.getrefcount(replaced) - sys.getrefcount(unshared)
    assert other_references == 0
    assert [i.weight for i in state.catalog.get_service(an_entry().service_key).changes_since(0)[0]] == [3.0]


def test_removed_service_leaves_no_digest_state(state):
    state.enter("a", an_entry())
    state.release("a")
    state.wait(61.0)
    assert not state.catalog.services._outdated_digests
    assert state.catalog.catalog_digest == 0


def test_lease_tracks_its_number_of_silent_entries(state):
    state.enter("a", an_entry(), an_entry(81), an_entry(82))
    lease = state.catalog.get_lease("a")
    state.wait(15.0)
    assert lease.silent_count == 3
    state.deregister("a", a_ref())
    assert lease.silent_count == 2
    state.register("a", an_entry(81))
    assert lease.silent_count == 0
    assert all(i.healthy for i in state.shown().values())


def register_silent_sessions(state, count, entries=1):
    """Register ``count`` sessions and advance to one tick before their instances become unhealthy."""
    for number in range(count):
        ports = range(1, entries + 1)
        state.enter(f"s{number}", *(an_entry(ip=f"10.1.{number >> 8}.{number & 255}", port=p) for p in ports))
    state.wait(15.0 - TICK)
    state.take()


def start_tick(state):
    """Start a tick and return a function that runs its next step, or returns False if none is left."""
    state.now += TICK
    steps = state.expiry.expiry_steps(state.now)

    def step() -> bool:
        return state.do(lambda *_: next(steps, "over") != "over")

    return step


@pytest.mark.parametrize(("leases", "entries"), [(3 * ITEMS_PER_STEP, 1), (6, ITEMS_PER_STEP // 2)])
def test_other_commands_run_between_the_steps_of_a_tick(state, leases, entries):
    register_silent_sessions(state, leases, entries)
    step = start_tick(state)
    for turned in (1, 2, 3):
        assert step()
        service = state.catalog.get_service(an_entry().service_key)
        assert len(service.instances) - service.healthy == turned * leases * entries // 3
    assert not step()


def test_entries_that_time_out_in_one_step_produce_one_service_change(state):
    register_silent_sessions(state, 20)
    state.step()
    (change,) = state.changes()
    assert [i.alive for i in change.put] == [False] * 20


def test_a_heartbeat_before_the_removal_prevents_it(state):
    register_silent_sessions(state, 3 * ITEMS_PER_STEP)
    state.wait(15.0)  # All instances are unhealthy and will be removed on the next tick.
    step = start_tick(state)
    for _ in range(3):
        assert step()  # These steps scan the leases.
    assert step()  # This step removes the first batch.
    left = [f"s{n}" for n in range(3 * ITEMS_PER_STEP) if state.catalog.get_lease(f"s{n}") is not None]
    assert len(left) == 2 * ITEMS_PER_STEP
    state.send_heartbeat(left[0])
    while step():
        pass
    assert [n for n in left if state.catalog.get_lease(n) is not None] == left[:1]
    assert state.only().healthy
    state.wait(15.0)
    assert not state.only().healthy, "the lease's timer must be rescheduled"


def test_ended_lease_history_is_limited_by_age_and_count(monkeypatch):
    monkeypatch.setattr("rollbook_registry.naming.state.ended_leases.MAX_ENDED_LEASES", 200)
    state = SimulatedCatalog()
    refs = [a_ref(port=port) for port in range(1, 302)]
    for ref in refs:
        state.register_http(an_entry(port=ref.port))
        state.delete(ref)
    state.wait(TICK)  # The latest records count toward the limit only after they have been packed.
    remembered = [state.catalog.ended_leases.has_http_instance_ended(http_lease_id(ref)) for ref in refs]
    assert remembered == [False] * 101 + [True] * 200
    state.wait(600.0 - 2 * TICK)
    assert state.catalog.ended_leases.has_http_instance_ended(http_lease_id(refs[-1]))
    state.wait(TICK)
    assert not state.catalog.ended_leases.has_http_instance_ended(http_lease_id(refs[-1]))


def test_heartbeat_between_expiry_steps_cancels_the_removal(state):
    register_silent_sessions(state, 3 * ITEMS_PER_STEP)
    state.wait(15.0)  # All instances are unhealthy and will be removed on the next tick.
    step = start_tick(state)
    assert step()
    for n in range(3 * ITEMS_PER_STEP):
        state.send_heartbeat(f"s{n}")
    while step():
        pass
    assert len(state.catalog.get_service(an_entry().service_key).instances) == 3 * ITEMS_PER_STEP
    assert (state.protection.active, state.protection.kept_count, state.protection._expired_count) == (
        False,
        0,
        0,
    )
    state.wait(15.0)
    assert not any(i.healthy for i in state.shown().values()), "the timers must be rescheduled"


def test_leases_kept_by_self_preservation_eventually_expire():
    state = SimulatedCatalog(protected=SelfPreservationLimits(share=0.0, floor=1, window=60.0))
    for port in (1, 2):
        state.register_http(an_entry(port))
    state.wait(40.0)
    assert len(state.keys()) == 1
    state.catalog.expiry.set_http_silence_factor(7.0)
    state.wait(60.0)
    assert len(state.keys()) == 1
    state.catalog.expiry.set_http_silence_factor(1.0)
    state.wait(60.0)
    assert state.keys() == []


def test_ending_a_lease_cancels_its_timer(state):
    state.register_http(an_entry())
    assert len(state.timer_wheel) == 1
    state.deregister(http_lease_id(a_ref()), a_ref())
    assert len(state.timer_wheel) == 0


@pytest.mark.parametrize(
    "renew", [lambda state: state.attach("a"), lambda state: state.register("a", an_entry(2))]
)
def test_attaching_and_registering_count_as_heartbeats(state, renew):
    state.enter("a", an_entry(1))
    state.wait(20.0)
    renew(state)
    assert state.shown()[a_ref(1).key].healthy


def test_entry_with_the_shortest_timeout_sets_the_timer(state):
    state.enter("a", an_entry(1), an_entry(2, metadata={UNHEALTHY: "500"}))
    state.wait(0.5)
    assert {i.port: i.healthy for i in state.shown().values()} == {1: True, 2: False}


def test_only_http_clients_get_more_time_while_a_peer_is_unreachable(state):
    state.enter("a", an_entry(1))
    state.register_http(an_entry(2))
    state.catalog.expiry.set_http_silence_factor(4.0)
    state.wait(40.0)
    assert (state.only().port, state.only().healthy) == (2, True)
    state.wait(40.0)
    assert not state.only().healthy
    state.catalog.expiry.set_http_silence_factor(1.0)
    state.wait(15.0)
    assert state.shown() == {}, "the extension ends when the peer is back"


def test_self_preservation_counts_only_the_leases_that_can_expire_here(state):
    state.enter("a", an_entry(1))
    state.attach("empty")
    state.apply_write(a_write(an_entry(2), lease="foreign"))
    state.apply_records(PersistentInstanceChange(a_ref(3), PersistentInstance(entry=an_entry(3))))
    assert state.catalog.expiry.count_expirable_leases() == 1

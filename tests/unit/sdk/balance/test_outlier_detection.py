"""Feedback from requests, and the ejection of failing instances."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.programs.manual_clock import ManualClock

from rollbook.balance import STRATEGIES, Balancer, Surroundings
from rollbook.balance import feedback as feedback_module
from rollbook.balance.feedback import DECAY_SECONDS, MIN_FIRST_FAILURE_SECONDS, Feedback
from rollbook.balance.outlier_detection import MAX_SILENT_EJECTION, Outliers, Rules
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing


@pytest.fixture
def clock():
    return ManualClock()


def instances(names, unhealthy=""):
    return tuple(Instance(key=name, ip=name, port=80, healthy=name not in unhealthy) for name in names)


def keys(found):
    return "".join(i.key for i in found)


# --- response times and in-flight requests ------------------------------------------------------------------


def test_cost_rises_immediately_and_decays_gradually(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 0.010)
    feedback.reported("a", 1.0)
    assert feedback.cost("a") == 1.0
    clock.now += 0.1
    feedback.reported("a", 0.010)
    assert 0.95 < feedback.cost("a") < 1.0
    for _ in range(100):
        clock.now += DECAY_SECONDS / 10
        feedback.reported("a", 0.010)
    assert feedback.cost("a") == pytest.approx(0.010, rel=0.01)


def test_response_time_is_a_moving_average_from_the_first_sample(clock):
    feedback = Feedback(clock)
    for n in range(200):
        clock.now += DECAY_SECONDS / 10_000
        feedback.reported("a", 0.01 if n % 2 else 0.03)
    assert feedback.response_time("a") == pytest.approx(0.02, rel=0.01)
    for _ in range(100):
        clock.now += DECAY_SECONDS / 10
        feedback.reported("a", 0.1)
    assert feedback.response_time("a") == pytest.approx(0.1, rel=0.01), "earlier response times are forgotten"


def test_unused_instance_becomes_cheap_again(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 1.0)
    clock.now += 3 * DECAY_SECONDS
    assert feedback.response_time("a") == pytest.approx(math.exp(-3))
    assert feedback.response_time("b") == 0.0


def test_hanging_instance_does_not_become_cheaper(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 0.01)
    feedback.begun("a")
    clock.now += 100 * DECAY_SECONDS
    assert feedback.cost("a") == pytest.approx(0.02)


def test_cost_grows_with_in_flight_requests_divided_by_weight(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 0.01)
    for _ in range(4):
        feedback.begun("a")
    assert feedback.in_flight("a") == 4
    assert feedback.cost("a") == pytest.approx(0.05)
    assert feedback.cost("a", weight=2.0) == pytest.approx(0.03)
    feedback.abandoned("a")
    feedback.ended("a", 0.01)
    assert feedback.in_flight("a") == 2


def test_new_instance_gets_one_request_until_it_answers(clock):
    feedback = Feedback(clock)
    assert feedback.cost("new") == 0.0
    feedback.begun("new")
    assert feedback.cost("new") > 10
    feedback.ended("new", 0.02)
    assert feedback.cost("new") == pytest.approx(0.02)


def test_quick_failure_does_not_lower_the_cost(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 0.001, failed=True)
    assert feedback.response_time("a") == MIN_FIRST_FAILURE_SECONDS
    feedback.reported("b", 0.05)
    clock.now += 5
    feedback.reported("b", 0.001, failed=True)
    assert feedback.response_time("b") == 0.05


def test_removed_instance_is_forgotten_after_its_last_request(clock):
    feedback = Feedback(clock, Outliers(Rules(failures=1)))
    for key in "abc":
        feedback.begun(key)
    feedback.ended("a", 0.1)
    feedback.look(instances("b"))
    assert len(feedback) == 2
    feedback.ended("c", 0.1, failed=True)
    assert len(feedback) == 1
    assert not feedback.outliers
    feedback.ended("c", 0.1)
    assert len(feedback) == 1


def test_listed_instance_keeps_its_statistics_when_the_list_changes(clock):
    feedback = Feedback(clock)
    feedback.reported("a", 1.0)
    feedback.look(FOUR)
    clock.now += DECAY_SECONDS
    assert feedback.cost("a") == pytest.approx(math.exp(-1))


def test_instance_that_returns_in_time_is_not_forgotten(clock):
    feedback = Feedback(clock)
    feedback.begun("a")
    feedback.look(())
    feedback.look(instances("a"))
    feedback.ended("a", 0.1)
    assert feedback.response_time("a") == pytest.approx(0.1)


def test_number_of_tracked_instances_is_bounded(clock, monkeypatch):
    monkeypatch.setattr(feedback_module, "MAX_TRACKED_INSTANCES", 10)
    feedback = Feedback(clock)
    feedback.begun("busy")
    for n in range(100):
        feedback.reported(str(n), 0.1)
    assert len(feedback) == 10
    assert feedback.in_flight("busy") == 1
    assert feedback.response_time("99") == pytest.approx(0.1)


def test_changed_since_reports_changes_until_the_history_overflows(clock):
    feedback = Feedback(clock)
    feedback.begun("a")
    assert feedback.changed_since(0) is None, "this is the first check"
    seen = feedback.changes
    feedback.begun("b")
    feedback.ended("a", 0.1)
    assert set(feedback.changed_since(seen)) == {"a", "b"}
    assert list(feedback.changed_since(feedback.changes)) == []
    for _ in range(feedback_module.MAX_REMEMBERED_CHANGES):
        feedback.begun("c")
    assert feedback.changed_since(seen) is None


# --- outliers -----------------------------------------------------------------------------------------------

RULES = Rules(failures=3, ejection=10.0, longest=35.0, share=0.5)
FOUR = instances("abcd")


def fail(outliers, key, now, times=RULES.failures):
    for _ in range(times):
        outliers.ended(key, now, failed=True)


def test_only_consecutive_failures_eject_an_instance():
    outliers = Outliers(RULES)
    for _ in range(5):
        fail(outliers, "a", 0.0, times=2)
        outliers.ended("a", 0.0, failed=False)
    assert outliers.admitted(FOUR, 0.0) is FOUR
    fail(outliers, "a", 0.0)
    assert keys(outliers.admitted(FOUR, 0.0)) == "bcd"
    assert outliers.next_change(0.0) == 10.0


def test_successful_probe_ends_an_ejection():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    outliers.ended("a", 5.0, failed=False)
    assert keys(outliers.admitted(FOUR, 9.9)) == "bcd", "requests from before the ejection are ignored"
    assert keys(outliers.admitted(FOUR, 10.0)) == "abcd"
    outliers.picked("a", 10.0)
    assert keys(outliers.admitted(FOUR, 10.0)) == "bcd", "only one probe is in flight at a time"
    outliers.ended("a", 10.5, failed=False)
    assert outliers.admitted(FOUR, 10.5) is FOUR
    assert not outliers


def test_consecutive_ejections_grow_longer_up_to_a_limit():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    now, lengths = 0.0, []
    for _ in range(5):
        end = outliers.next_change(now)
        lengths.append(end - now)
        now = end
        outliers.picked("a", now)
        outliers.ended("a", now, failed=True)
    assert lengths == [10.0, 20.0, 30.0, 35.0, 35.0]


def test_ejection_count_decays_while_the_instance_succeeds():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    outliers.ended("a", 10.0, failed=True)
    outliers.ended("a", 30.0, failed=False)
    fail(outliers, "a", 41.0)
    assert outliers.next_change(41.0) == 41.0 + 20.0, "one of the two earlier ejections has expired"
    outliers.ended("a", 61.0, failed=False)
    fail(outliers, "a", 100.0)
    assert outliers.next_change(100.0) == 110.0


def test_instance_is_probed_as_soon_as_the_registry_reports_recovery():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    outliers.look(FOUR, 1.0)
    assert keys(outliers.admitted(FOUR, 1.0)) == "bcd", "the registry never reported it as unhealthy"
    outliers.look(instances("abcd", unhealthy="a"), 2.0)
    assert keys(outliers.admitted(FOUR, 2.0)) == "bcd"
    outliers.look(FOUR, 3.0)
    outliers.look(FOUR, 3.0)
    assert keys(outliers.admitted(FOUR, 3.0)) == "abcd"
    outliers.picked("a", 3.0)
    assert keys(outliers.admitted(FOUR, 3.0)) == "bcd", "only one probe is sent"
    fail(outliers, "a", 3.5, times=1)
    assert outliers.next_change(3.5) == 3.5 + 20.0


def test_requests_from_before_the_recovery_are_ignored(clock):
    outliers = Outliers(RULES)
    feedback = Feedback(clock, outliers)
    for _ in range(10):
        feedback.begun("a")
    for _ in range(RULES.failures):
        feedback.ended("a", 0.1, failed=True)
    feedback.look(instances("ab", unhealthy="a"))
    clock.now += 5.0
    feedback.look(instances("ab"))
    clock.now += 1.0
    feedback.ended("a", 6.0, failed=True)
    assert keys(outliers.admitted(FOUR, clock())) == "abcd"
    feedback.begun("a")
    feedback.ended("a", 0.1)
    for _ in range(RULES.failures):
        feedback.ended("a", 6.0, failed=True)
    assert not outliers


def test_unreported_probe_is_repeated():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    outliers.picked("a", 10.0)
    outliers.begun("a", 10.0)
    assert outliers.next_change(10.0) == 20.0
    assert keys(outliers.admitted(FOUR, 20.0)) == "abcd"
    outliers.picked("a", 20.0)
    outliers.abandoned("a")
    assert keys(outliers.admitted(FOUR, 20.0)) == "abcd"


def test_balancer_notices_each_step_of_a_probe(clock):
    feedback, two = Feedback(clock, Outliers(RULES)), FOUR[:2]
    balancer = Balancer(Surroundings(random.Random(1), clock, feedback))

    def count_picks():
        return [balancer.pick(two, two).key for _ in range(6)].count("a")

    assert count_picks() == 3
    fail(feedback.outliers, "a", clock())
    assert count_picks() == 0
    clock.now += RULES.ejection
    assert count_picks() == 1
    feedback.begun("a")
    assert feedback.outliers.next_change(clock()) == clock() + RULES.ejection
    assert count_picks() == 0
    assert not feedback.abandoned("a")
    assert count_picks() == 1, "a canceled probe is repeated"
    feedback.look(instances("ab", unhealthy="a"))
    feedback.look(two)
    assert count_picks() == 1, "a recovery does not wait for the previous probe"


def test_restored_instance_starts_without_failures():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    for _ in range(2):
        outliers.ended("a", 10.0, failed=False)
        fail(outliers, "a", 10.0, times=RULES.failures - 1)
        assert not outliers


def test_ejection_is_forgotten_when_the_instance_leaves_the_list():
    outliers = Outliers(RULES)
    fail(outliers, "a", 0.0)
    outliers.look(FOUR[1:], 1.0)
    fail(outliers, "a", 2.0, times=1)
    assert outliers.admitted(FOUR, 2.0) is FOUR


def test_instance_whose_ejection_ends_soonest_is_admitted_if_too_many_are_ejected():
    outliers = Outliers(RULES)
    for now, key in enumerate("bca"):
        fail(outliers, key, now)
    assert keys(outliers.admitted(FOUR, 3.0)) == "bd"


def test_callers_without_reports_do_not_keep_a_recovered_instance_ejected(clock):
    outliers, rng = Outliers(RULES), random.Random(1)
    feedback = Feedback(clock, outliers)
    balancer = Balancer(Surroundings(rng, clock, feedback))
    fail(outliers, "a", clock())
    clock.now += RULES.ejection
    free = clock()
    while outliers:
        clock.now += 0.01
        chosen = balancer.pick(FOUR, FOUR)
        if rng.random() < 0.1:
            feedback.begun(chosen.key)
            feedback.ended(chosen.key, 0.01)
    assert clock() - free < 3 * RULES.ejection, "one caller in ten reports outcomes"


@given(st.sets(st.sampled_from("abcdefghij")), st.integers(1, 10), st.floats(0, 1))
def test_only_a_share_is_ejected_and_never_all(failing, count, share):
    outliers = Outliers(RULES._replace(share=share))
    for n, key in enumerate(sorted(failing)):
        fail(outliers, key, float(n) / 10)
    listed = instances("abcdefghij"[:count])
    admitted = outliers.admitted(listed, 2.0)
    out = len(listed) - len(admitted)
    assert admitted
    assert out <= max(1, share * count)
    assert out == min(len(failing & set(keys(listed))), max(1, int(share * count)), count - 1)


def test_ejection_can_be_turned_off():
    outliers = Outliers(RULES._replace(failures=0))
    fail(outliers, "a", 0.0, times=100)
    assert outliers.admitted(FOUR, 0.0) is FOUR


# --- instances that hang --------------------------------------------------------------------------------


def count_lost_requests(clock, balancer, feedback, listed, reports, *, timeout=0.4, pause=0.1, seconds=9.0):
    """Send requests while instance "a" hangs, and return the number that were routed to it."""
    deadlines, count = [], 0
    for _ in range(round(seconds / pause)):
        clock.now += pause
        while deadlines and deadlines[0] <= clock.now:
            del deadlines[0]
            if reports == "of each request":
                feedback.ended("a", timeout, failed=True)
            elif reports == "that callers went away":
                feedback.abandoned("a")
            else:
                feedback.reported("a", timeout, failed=True)
        chosen = balancer.pick(listed, listed).key
        begins = reports in {"of each request", "that callers went away"}
        if begins:
            feedback.begun(chosen)
        if chosen == "a":
            count += 1
            deadlines.append(clock.now + timeout)
        elif begins:
            feedback.ended(chosen, 0.01)
        elif reports == "of each end":
            feedback.reported(chosen, 0.01)
    return count


@pytest.mark.parametrize(
    ("reports", "most"),
    [
        ("of each request", 1),
        ("that callers went away", 1),
        ("of each end", 3),
        ("of failures", 3),
    ],
)
@pytest.mark.parametrize("count", [2, 3, 5, 10])
@pytest.mark.parametrize("name", STRATEGIES)
def test_hanging_instance_costs_one_or_two_requests(clock, name, count, reports, most):
    """Send ten requests per second with a 0.4 s timeout, before the registry detects the failure."""
    feedback = Feedback(clock, Outliers())
    balancer = Balancer(Surroundings(random.Random(1), clock, feedback), Balancing(strategy=name))
    listed = instances("abcdefghij"[:count])
    if reports != "of failures":
        for i in listed:
            feedback.reported(i.key, 0.01)
    assert count_lost_requests(clock, balancer, feedback, listed, reports) <= most


def test_instance_with_long_requests_is_not_silent_while_it_answers_others(clock):
    feedback = Feedback(clock, Outliers())
    feedback.begun("a")
    for _ in range(100):
        clock.now += 0.05
        assert not feedback.silent("a")
        feedback.begun("a")
        feedback.ended("a", 0.01)
    feedback.ended("a", 5.0, failed=True)
    assert not feedback.outliers
    feedback.begun("a")
    feedback.answered("a")
    clock.now += 60
    assert not feedback.silent("a"), "the response is still streaming"
    feedback.ended("a", 0.01, answered=True)
    assert feedback.waiting == 0


def test_start_of_a_response_shows_that_an_instance_is_not_silent(clock):
    feedback = Feedback(clock, Outliers(Rules(failures=1)))
    feedback.begun("a")
    feedback.begun("a")
    clock.now += 1.0
    assert feedback.silent("a")
    feedback.answered("a")
    assert not feedback.silent("a")
    clock.now += 1.0
    feedback.ended("a", 0.01, answered=True)
    clock.now += 1.0
    assert feedback.silent("a"), "the other request is still waiting"


def test_pick_skips_several_silent_instances(clock):
    feedback = Feedback(clock, Outliers())
    balancer = Balancer(
        Surroundings(random.Random(1), clock, feedback), Balancing(strategy="consistent-hash")
    )
    for key in "abc":
        feedback.begun(key)
    clock.now += 1.0
    assert {balancer.pick(FOUR, FOUR, str(n)).key for n in range(20)} == {"d"}


def test_slow_instance_is_not_silent_before_its_usual_time(clock):
    feedback = Feedback(clock, Outliers())
    feedback.reported("a", 2.0)
    feedback.begun("a")
    clock.now += 5.0
    assert not feedback.silent("a")
    clock.now += 2.0
    assert feedback.silent("a")
    feedback.ended("a", 7.0)
    assert not feedback.silent("a")


def test_silent_instances_are_picked_if_all_are_silent(clock):
    feedback = Feedback(clock, Outliers())
    balancer = Balancer(Surroundings(random.Random(1), clock, feedback))
    for i in FOUR:
        feedback.begun(i.key)
    clock.now += 1.0
    assert sorted(balancer.pick(FOUR, FOUR).key for _ in range(8)) == sorted("abcd" * 2)


def test_no_instance_is_silent_without_ejection(clock):
    feedback = Feedback(clock, Outliers(RULES._replace(failures=0)))
    feedback.begun("a")
    clock.now += 60
    assert not feedback.silent("a")


def test_single_failure_briefly_ejects_a_silent_instance(clock):
    feedback = Feedback(clock, Outliers())
    feedback.reported("a", 0.01)
    clock.now += 1.0
    feedback.reported("a", 0.05, failed=True)
    assert not feedback.outliers, "a fast failure does not indicate a hang"
    feedback.reported("a", 0.4, failed=True)
    assert keys(feedback.outliers.admitted(FOUR, clock())) == "bcd"
    clock.now += MAX_SILENT_EJECTION
    assert keys(feedback.outliers.admitted(FOUR, clock())) == "abcd"
    feedback.reported("a", 0.01)
    assert not feedback.outliers


def test_missing_report_is_not_a_failure(clock):
    feedback = Feedback(clock, Outliers())
    for waited in (False, True):
        feedback.begun("a")
        clock.now += 60
        feedback.abandoned("a", waited=waited)
        assert bool(feedback.outliers) is waited


def test_silent_instance_is_not_replaced_by_an_ejected_one(clock):
    feedback = Feedback(clock, Outliers())
    balancer = Balancer(Surroundings(random.Random(1), clock, feedback))
    for _ in range(5):
        feedback.reported("a", 0.01, failed=True)
    feedback.begun("b")
    clock.now += 1.0
    assert {balancer.pick(FOUR[:2], FOUR[:2]).key for _ in range(10)} == {"b"}

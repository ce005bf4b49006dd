"""Verdicts from the results of several checks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook_registry.discovery.checks.core.verdict import (
    INCONCLUSIVE_OUTCOMES,
    HealthEvaluator,
    ProbeOutcome,
    VerdictReason,
)

PASS, FAIL, NOTHING = ProbeOutcome.PASSED, ProbeOutcome.REFUSED, ProbeOutcome.OWN_FAULT


def judged(findings, *, failures=3, successes=2):
    judge = HealthEvaluator()
    return [
        (judge.evaluate_outcome(finding, failures=failures, successes=successes), judge.alive)
        for finding in findings
    ]


@pytest.mark.parametrize(
    ("finding", "reason", "alive"),
    [(PASS, VerdictReason.FIRST_SUCCESS, True), (FAIL, VerdictReason.FIRST_FAILURE, False)],
)
def test_the_first_check_decides(finding, reason, alive):
    assert judged([finding], failures=5, successes=5) == [(reason, alive)]


def test_changes_take_several_results_in_a_row():
    assert judged([PASS, FAIL, FAIL, FAIL, PASS, PASS]) == [
        (VerdictReason.FIRST_SUCCESS, True),
        (None, True),
        (None, True),
        (VerdictReason.FAILED, False),
        (None, False),
        (VerdictReason.RECOVERED, True),
    ]


def test_an_agreeing_result_restarts_the_count():
    assert [alive for _, alive in judged([PASS, FAIL, FAIL, PASS, FAIL, FAIL])] == [True] * 6
    assert [alive for _, alive in judged([FAIL, PASS, FAIL, PASS])] == [False] * 4


@pytest.mark.parametrize("nothing", sorted(INCONCLUSIVE_OUTCOMES))
def test_inconclusive_results_do_not_affect_the_count(nothing):
    assert judged([nothing]) == [(None, None)]
    changes = judged([nothing, PASS, FAIL, nothing, FAIL, nothing, FAIL])
    assert [reason for reason, _ in changes if reason] == [VerdictReason.FIRST_SUCCESS, VerdictReason.FAILED]
    assert changes[-1] == (VerdictReason.FAILED, False)
    assert changes[-2] == (None, True)


@pytest.mark.parametrize("finding", sorted(set(ProbeOutcome) - INCONCLUSIVE_OUTCOMES - {PASS}))
def test_all_other_outcomes_are_failures(finding):
    assert judged([PASS, finding], failures=1)[-1] == (VerdictReason.FAILED, False)


def test_a_lowered_threshold_applies_to_earlier_failures():
    judge = HealthEvaluator()
    for finding in (PASS, FAIL, FAIL):
        assert judge.evaluate_outcome(finding, failures=10, successes=1) in {
            None,
            VerdictReason.FIRST_SUCCESS,
        }
    assert judge.evaluate_outcome(FAIL, failures=2, successes=1) is VerdictReason.FAILED


def test_a_known_verdict_is_confirmed_once_and_not_changed_by_one_check():
    judge = HealthEvaluator(known=True)
    reasons = [
        judge.evaluate_outcome(f, failures=2, successes=2) for f in (NOTHING, FAIL, PASS, PASS, FAIL, FAIL)
    ]
    assert reasons == [None, None, VerdictReason.CONFIRMED, None, None, VerdictReason.FAILED]
    judge = HealthEvaluator(known=False)
    reasons = [judge.evaluate_outcome(f, failures=2, successes=2) for f in (PASS, PASS, PASS)]
    assert reasons == [None, VerdictReason.RECOVERED, None]
    assert (
        HealthEvaluator(known=False).evaluate_outcome(FAIL, failures=2, successes=2)
        is VerdictReason.CONFIRMED
    )


@given(
    findings=st.lists(st.sampled_from([PASS, FAIL, ProbeOutcome.TIMED_OUT, NOTHING]), max_size=60),
    failures=st.integers(1, 5),
    successes=st.integers(1, 5),
)
def test_the_verdict_follows_from_the_whole_history(findings, failures, successes):
    """Compared with the rule applied to the whole history: the last sufficiently long row decides."""
    judge = HealthEvaluator()
    outcomes: list[bool] = []
    alive = None
    for finding in findings:
        before = judge.alive
        reason = judge.evaluate_outcome(finding, failures=failures, successes=successes)
        if finding is not NOTHING:
            outcomes.append(finding is PASS)
            if alive is None:
                alive = outcomes[0]
            elif alive and not any(outcomes[-failures:]) and len(outcomes) > failures:
                alive = False
            elif not alive and all(outcomes[-successes:]) and len(outcomes) > successes:
                alive = True
        assert judge.alive is alive
        assert (reason is not None) == (before is not judge.alive), "a reason for each change and no other"
        if reason is not None:
            expected = {
                (None, True): VerdictReason.FIRST_SUCCESS,
                (None, False): VerdictReason.FIRST_FAILURE,
                (True, False): VerdictReason.FAILED,
                (False, True): VerdictReason.RECOVERED,
            }
            assert reason is expected[before, judge.alive]

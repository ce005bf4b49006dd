"""Tests for deriving a health verdict from a sequence of probe results."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rollbook_registry.discovery.checks.core.verdict import (
    INCONCLUSIVE_OUTCOMES,
    HealthEvaluator,
    ProbeOutcome,
    VerdictReason,
)

PASS, FAIL, INCONCLUSIVE = ProbeOutcome.PASSED, ProbeOutcome.REFUSED, ProbeOutcome.OWN_FAULT


def evaluate_all(findings, *, failures=3, successes=2):
    evaluator = HealthEvaluator()
    return [
        (evaluator.evaluate_outcome(finding, failures=failures, successes=successes), evaluator.alive)
        for finding in findings
    ]


@pytest.mark.parametrize(
    ("finding", "reason", "alive"),
    [(PASS, VerdictReason.FIRST_SUCCESS, True), (FAIL, VerdictReason.FIRST_FAILURE, False)],
)
def test_first_result_sets_the_verdict(finding, reason, alive):
    assert evaluate_all([finding], failures=5, successes=5) == [(reason, alive)]


def test_verdict_changes_only_after_consecutive_results():
    assert evaluate_all([PASS, FAIL, FAIL, FAIL, PASS, PASS]) == [
        (VerdictReason.FIRST_SUCCESS, True),
        (None, True),
        (None, True),
        (VerdictReason.FAILED, False),
        (None, False),
        (VerdictReason.RECOVERED, True),
    ]


def test_result_that_matches_the_verdict_resets_the_count():
    assert [alive for _, alive in evaluate_all([PASS, FAIL, FAIL, PASS, FAIL, FAIL])] == [True] * 6
    assert [alive for _, alive in evaluate_all([FAIL, PASS, FAIL, PASS])] == [False] * 4


@pytest.mark.parametrize("nothing", sorted(INCONCLUSIVE_OUTCOMES))
def test_inconclusive_results_do_not_affect_the_count(nothing):
    assert evaluate_all([nothing]) == [(None, None)]
    changes = evaluate_all([nothing, PASS, FAIL, nothing, FAIL, nothing, FAIL])
    assert [reason for reason, _ in changes if reason] == [VerdictReason.FIRST_SUCCESS, VerdictReason.FAILED]
    assert changes[-1] == (VerdictReason.FAILED, False)
    assert changes[-2] == (None, True)


@pytest.mark.parametrize("finding", sorted(set(ProbeOutcome) - INCONCLUSIVE_OUTCOMES - {PASS}))
def test_all_other_outcomes_are_failures(finding):
    assert evaluate_all([PASS, finding], failures=1)[-1] == (VerdictReason.FAILED, False)


def test_a_lowered_threshold_applies_to_earlier_failures():
    evaluator = HealthEvaluator()
    for finding in (PASS, FAIL, FAIL):
        assert evaluator.evaluate_outcome(finding, failures=10, successes=1) in {
            None,
            VerdictReason.FIRST_SUCCESS,
        }
    assert evaluator.evaluate_outcome(FAIL, failures=2, successes=1) is VerdictReason.FAILED


def test_a_known_verdict_is_confirmed_once_and_not_changed_by_one_check():
    evaluator = HealthEvaluator(known=True)
    reasons = [
        evaluator.evaluate_outcome(f, failures=2, successes=2)
        for f in (INCONCLUSIVE, FAIL, PASS, PASS, FAIL, FAIL)
    ]
    assert reasons == [None, None, VerdictReason.CONFIRMED, None, None, VerdictReason.FAILED]
    evaluator = HealthEvaluator(known=False)
    reasons = [evaluator.evaluate_outcome(f, failures=2, successes=2) for f in (PASS, PASS, PASS)]
    assert reasons == [None, VerdictReason.RECOVERED, None]
    assert (
        HealthEvaluator(known=False).evaluate_outcome(FAIL, failures=2, successes=2)
        is VerdictReason.CONFIRMED
    )


@given(
    findings=st.lists(st.sampled_from([PASS, FAIL, ProbeOutcome.TIMED_OUT, INCONCLUSIVE]), max_size=60),
    failures=st.integers(1, 5),
    successes=st.integers(1, 5),
)
def test_verdict_matches_the_reference_model(findings, failures, successes):
    """In the model, the most recent streak that reaches its threshold determines the verdict."""
    evaluator = HealthEvaluator()
    outcomes: list[bool] = []
    alive = None
    for finding in findings:
        before = evaluator.alive
        reason = evaluator.evaluate_outcome(finding, failures=failures, successes=successes)
        if finding is not INCONCLUSIVE:
            outcomes.append(finding is PASS)
            if alive is None:
                alive = outcomes[0]
            elif alive and not any(outcomes[-failures:]) and len(outcomes) > failures:
                alive = False
            elif not alive and all(outcomes[-successes:]) and len(outcomes) > successes:
                alive = True
        assert evaluator.alive is alive
        assert (reason is not None) == (before is not evaluator.alive), "expected a reason only on a change"
        if reason is not None:
            expected = {
                (None, True): VerdictReason.FIRST_SUCCESS,
                (None, False): VerdictReason.FIRST_FAILURE,
                (True, False): VerdictReason.FAILED,
                (False, True): VerdictReason.RECOVERED,
            }
            assert reason is expected[before, evaluator.alive]

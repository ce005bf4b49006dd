"""Tests that the linearizability checker accepts valid histories and rejects impossible histories."""

import itertools

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.support.storage.linearizability import IMPOSSIBLE, UNANSWERED, Operation, contradiction


def write(value, called, returned=UNANSWERED, site="a"):
    return Operation(
        name=f"write {value}", called=called, returned=returned, site=site, effect=lambda _: value
    )


def read(value, called, returned, site="a"):
    """Return a linearizable read."""
    return Operation(
        name=f"read {value}", called=called, returned=returned, site=site,
        effect=lambda known: known if known == value else IMPOSSIBLE,
    )  # fmt: skip


def local_read(value, called, returned, site="a"):
    """Return a read of a replica's local copy, which may be stale."""
    return Operation(
        name=f"look {value}", called=called, returned=returned, site=site,
        showed=lambda known: known == value,
    )  # fmt: skip


def add(number, showed, called, returned=UNANSWERED, site="a"):
    """Return an increment whose response contains the value ``showed``."""
    return Operation(
        name=f"add {number}, then {showed}", called=called, returned=returned, site=site,
        effect=lambda known: (known or 0) + number,
        showed=None if showed is None else lambda known: known == showed,
    )  # fmt: skip


def is_linearizable(*history):
    return contradiction(history) is None


def test_concurrent_operations_can_take_effect_in_any_order():
    assert is_linearizable(write(1, 0, 10), write(2, 0, 10), read(1, 11, 12))
    assert is_linearizable(write(1, 0, 10), write(2, 0, 10), read(2, 11, 12))
    assert is_linearizable(write(1, 0, 10), read(None, 1, 2), read(1, 3, 4))


def test_reads_must_reflect_acknowledged_writes():
    assert not is_linearizable(write(1, 0, 1), write(2, 2, 3), read(1, 4, 5))
    assert not is_linearizable(write(1, 0, 1), read(None, 2, 3))


def test_reads_must_be_monotonic():
    assert not is_linearizable(write(1, 0, 1), write(2, 2, 10), read(2, 3, 4), read(1, 5, 6))


def test_reading_an_unwritten_value_is_rejected():
    assert not is_linearizable(write(1, 0, 1), read(3, 2, 3))


def test_writes_cannot_be_observed_in_conflicting_orders():
    both = write(1, 0, 10), write(2, 0, 10)
    assert not is_linearizable(*both, read(1, 11, 12), read(2, 13, 14), read(1, 15, 16))
    assert not is_linearizable(*both, read(2, 1, 2), read(1, 3, 4), read(2, 11, 12))


def test_unacknowledged_write_can_take_effect_late_or_never():
    assert is_linearizable(write(1, 0), write(2, 2, 3), read(2, 4, 5))
    assert is_linearizable(write(1, 0), write(2, 2, 3), read(1, 4, 5))
    assert is_linearizable(write(1, 0), write(2, 2, 3), read(2, 4, 5), read(1, 6, 7))


def test_unacknowledged_write_takes_effect_at_most_once():
    assert not is_linearizable(
        write(1, 0), write(2, 2, 3), read(1, 4, 5), read(2, 6, 7), write(3, 8, 9), read(1, 10, 11)
    )
    assert not is_linearizable(write(1, 5), read(1, 2, 3))


def test_lost_increment_is_detected():
    assert is_linearizable(add(1, 1, 0, 10), add(1, 2, 0, 10), read(2, 11, 12))
    assert not is_linearizable(add(1, 1, 0, 10), add(1, 1, 0, 10))
    assert not is_linearizable(add(1, 1, 0, 1), add(1, 2, 2, 3), read(1, 4, 5))
    assert is_linearizable(add(1, None, 0), add(1, 2, 2, 3))


def test_local_reads_can_be_stale_but_must_be_monotonic():
    history = write(1, 0, 1), write(2, 2, 3)
    assert is_linearizable(*history, local_read(1, 4, 5, "b"), local_read(2, 6, 7, "b"))
    assert is_linearizable(*history, local_read(2, 4, 5, "b"), local_read(1, 6, 7, "c"))
    assert not is_linearizable(*history, local_read(2, 4, 5, "b"), local_read(1, 6, 7, "b"))


def test_local_read_must_reflect_writes_acknowledged_by_its_replica():
    assert is_linearizable(write(1, 0, 1, "a"), local_read(None, 2, 3, "b"))
    assert not is_linearizable(write(1, 0, 1, "a"), local_read(None, 2, 3, "a"))


def test_local_read_cannot_observe_a_future_write():
    assert not is_linearizable(local_read(1, 0, 1, "b"), write(1, 2, 3, "a"))


def test_all_replicas_must_observe_the_same_write_order():
    both = write(1, 0, 10), write(2, 0, 10)
    one = local_read(1, 11, 12, "b"), local_read(2, 13, 14, "b")
    other = local_read(2, 11, 12, "c"), local_read(1, 13, 14, "c")
    assert is_linearizable(*both, *one)
    assert is_linearizable(*both, *other)
    assert not is_linearizable(*both, *one, *other)


def test_response_cannot_show_a_value_from_before_its_own_write():
    shown = Operation(
        name="write 1, then 2", called=0, returned=10, site="a",
        effect=lambda _: 1, showed=lambda known: known == 2,
    )  # fmt: skip
    assert is_linearizable(shown, write(2, 0, 10, "b"))
    assert not is_linearizable(
        shown, write(2, 0, 10, "b"), local_read(2, 11, 12, "a"), local_read(1, 13, 14, "a")
    )
    assert not is_linearizable(write(2, 0, 1, "a"), Operation(**{**vars_of(shown), "called": 2}))


def vars_of(operation):
    return {name: getattr(operation, name) for name in Operation.__dataclass_fields__}


def test_contradiction_reports_the_valid_prefix_and_stuck_operations():
    found = contradiction([write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)])
    assert [operation.name for operation in found.order] == ["write 1", "write 2"]
    assert found.record == 2
    assert [operation.name for operation in found.stuck] == ["read 1"]
    assert "4.0000 to 5.0000 at a: read 1" in str(found)


@pytest.mark.slow
def test_long_history_with_many_unacknowledged_writes_is_checked_quickly():
    history = []
    for n in range(300):
        history.append(write(n, 3 * n, 3 * n + 2) if n % 10 else write(-n, 3 * n))
        history.append(
            local_read(n, 3 * n + 2.1, 3 * n + 2.5) if n % 10 else local_read(max(0, n - 1), 3 * n, 3 * n + 1)
        )
    history[1] = local_read(None, 0, 1)
    assert is_linearizable(*history)


# --- comparison with a brute-force checker -----------------------------------------------------------------

times = st.integers(0, 8)
operations = st.builds(
    lambda kind, value, called, length, site: (
        write(value, called, site=site) if length > 6 and kind is not local_read and kind is not read
        else kind(value, called, called + length + 0.5, site)
    ),
    st.sampled_from([write, write, read, local_read]), st.integers(1, 2), times, times, st.sampled_from("ab"),
)  # fmt: skip


def explained_by_some_order(history):
    """Check linearizability by trying every permutation."""
    answered = {operation for operation in history if operation.returned != UNANSWERED}
    for count in range(len(answered), len(history) + 1):
        for order in itertools.permutations(history, count):
            if answered <= set(order) and _explains(order):
                return True
    return False


def _explains(order):
    record = None
    for n, operation in enumerate(order):
        for later in order[n + 1 :]:
            if later.returned < operation.called and (operation.effect or later.site == operation.site):
                return False
        if operation.effect is None:
            if not operation.showed(record):
                return False
        elif (record := operation.effect(record)) is IMPOSSIBLE:
            return False
    return True


@pytest.mark.slow
@given(st.lists(operations, max_size=5))
@settings(max_examples=150, deadline=None)
@example([write(1, 0), write(2, 0, 1), local_read(1, 2, 3)])
def test_checker_agrees_with_brute_force(history):
    assert (contradiction(history) is None) == explained_by_some_order(history)

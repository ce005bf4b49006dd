"""The checker of histories: it accepts what can have happened, and catches what cannot."""

from __future__ import annotations

import itertools

from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.support.storage.linearizability import IMPOSSIBLE, UNANSWERED, Operation, contradiction


def write(value, called, returned=UNANSWERED, site="a"):
    return Operation(
        name=f"write {value}", called=called, returned=returned, site=site, effect=lambda _: value
    )


def read(value, called, returned, site="a"):
    """A linearizable one."""
    return Operation(
        name=f"read {value}", called=called, returned=returned, site=site,
        effect=lambda known: known if known == value else IMPOSSIBLE,
    )  # fmt: skip


def look(value, called, returned, site="a"):
    """One at a copy that follows."""
    return Operation(
        name=f"look {value}", called=called, returned=returned, site=site,
        showed=lambda known: known == value,
    )  # fmt: skip


def add(number, showed, called, returned=UNANSWERED, site="a"):
    """Add to what is there, and be shown what has become of it."""
    return Operation(
        name=f"add {number}, then {showed}", called=called, returned=returned, site=site,
        effect=lambda known: (known or 0) + number,
        showed=None if showed is None else lambda known: known == showed,
    )  # fmt: skip


def fits(*history):
    return contradiction(history) is None


def test_operations_at_the_same_time_may_take_place_in_any_order():
    assert fits(write(1, 0, 10), write(2, 0, 10), read(1, 11, 12))
    assert fits(write(1, 0, 10), write(2, 0, 10), read(2, 11, 12))
    assert fits(write(1, 0, 10), read(None, 1, 2), read(1, 3, 4))


def test_what_was_acknowledged_is_read_from_then_on():
    assert not fits(write(1, 0, 1), write(2, 2, 3), read(1, 4, 5))
    assert not fits(write(1, 0, 1), read(None, 2, 3))


def test_what_was_read_once_is_not_forgotten_again():
    assert not fits(write(1, 0, 1), write(2, 2, 10), read(2, 3, 4), read(1, 5, 6))


def test_nobody_reads_what_nobody_wrote():
    assert not fits(write(1, 0, 1), read(3, 2, 3))


def test_two_writes_are_not_seen_in_two_orders():
    both = write(1, 0, 10), write(2, 0, 10)
    assert not fits(*both, read(1, 11, 12), read(2, 13, 14), read(1, 15, 16))
    assert not fits(*both, read(2, 1, 2), read(1, 3, 4), read(2, 11, 12))


def test_an_unanswered_write_may_have_happened_or_happen_late_or_never():
    assert fits(write(1, 0), write(2, 2, 3), read(2, 4, 5))
    assert fits(write(1, 0), write(2, 2, 3), read(1, 4, 5))
    assert fits(write(1, 0), write(2, 2, 3), read(2, 4, 5), read(1, 6, 7))


def test_an_unanswered_write_happens_once():
    assert not fits(
        write(1, 0), write(2, 2, 3), read(1, 4, 5), read(2, 6, 7), write(3, 8, 9), read(1, 10, 11)
    )
    assert not fits(write(1, 5), read(1, 2, 3))


def test_no_addition_is_lost():
    assert fits(add(1, 1, 0, 10), add(1, 2, 0, 10), read(2, 11, 12))
    assert not fits(add(1, 1, 0, 10), add(1, 1, 0, 10))
    assert not fits(add(1, 1, 0, 1), add(1, 2, 2, 3), read(1, 4, 5))
    assert fits(add(1, None, 0), add(1, 2, 2, 3))


def test_a_copy_may_be_old_but_does_not_go_back():
    history = write(1, 0, 1), write(2, 2, 3)
    assert fits(*history, look(1, 4, 5, "b"), look(2, 6, 7, "b"))
    assert fits(*history, look(2, 4, 5, "b"), look(1, 6, 7, "c"))
    assert not fits(*history, look(2, 4, 5, "b"), look(1, 6, 7, "b"))


def test_a_copy_has_what_was_acknowledged_there():
    assert fits(write(1, 0, 1, "a"), look(None, 2, 3, "b"))
    assert not fits(write(1, 0, 1, "a"), look(None, 2, 3, "a"))


def test_a_copy_shows_nothing_that_is_yet_to_come():
    assert not fits(look(1, 0, 1, "b"), write(1, 2, 3, "a"))


def test_copies_follow_one_order():
    both = write(1, 0, 10), write(2, 0, 10)
    one = look(1, 11, 12, "b"), look(2, 13, 14, "b")
    other = look(2, 11, 12, "c"), look(1, 13, 14, "c")
    assert fits(*both, *one)
    assert fits(*both, *other)
    assert not fits(*both, *one, *other)


def test_an_answer_shows_a_copy_that_has_the_operation():
    shown = Operation(
        name="write 1, then 2", called=0, returned=10, site="a",
        effect=lambda _: 1, showed=lambda known: known == 2,
    )  # fmt: skip
    assert fits(shown, write(2, 0, 10, "b"))
    assert not fits(shown, write(2, 0, 10, "b"), look(2, 11, 12, "a"), look(1, 13, 14, "a"))
    assert not fits(write(2, 0, 1, "a"), Operation(**{**vars_of(shown), "called": 2}))


def vars_of(operation):
    return {name: getattr(operation, name) for name in Operation.__dataclass_fields__}


def test_a_contradiction_says_how_far_it_went_and_what_is_in_the_way():
    found = contradiction([write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)])
    assert [operation.name for operation in found.order] == ["write 1", "write 2"]
    assert found.record == 2
    assert [operation.name for operation in found.stuck] == ["read 1"]
    assert "4.0000 to 5.0000 at a: read 1" in str(found)


def test_a_long_history_with_many_unanswered_writes_takes_no_time():
    history = []
    for n in range(300):
        history.append(write(n, 3 * n, 3 * n + 2) if n % 10 else write(-n, 3 * n))
        history.append(look(n, 3 * n + 2.1, 3 * n + 2.5) if n % 10 else look(max(0, n - 1), 3 * n, 3 * n + 1))
    history[1] = look(None, 0, 1)
    assert fits(*history)


# --- beside one that tries everything -----------------------------------------------------------------------

times = st.integers(0, 8)
made = st.builds(
    lambda kind, value, called, length, site: (
        write(value, called, site=site) if length > 6 and kind is not look and kind is not read
        else kind(value, called, called + length + 0.5, site)
    ),
    st.sampled_from([write, write, read, look]), st.integers(1, 2), times, times, st.sampled_from("ab"),
)  # fmt: skip


def explained_by_some_order(history):
    """The definition, word for word."""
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


@given(st.lists(made, max_size=5))
@settings(max_examples=150, deadline=None)
@example([write(1, 0), write(2, 0, 1), look(1, 2, 3)])
def test_it_agrees_with_trying_every_order(history):
    assert (contradiction(history) is None) == explained_by_some_order(history)

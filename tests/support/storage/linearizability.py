"""Whether a history of operations on one record could have come about one operation after the other.

Each answered operation took place at one moment between its call and its answer; one that was never answered
at some moment after its call, or never. The search is Wing and Gong's (1993): take any operation that could
have been next, and go back where that leads nowhere. As Lowe found (2017), it need not be in one place twice:
what has taken place, and what the record is then, is all that matters for what follows.

Beside the operations that are linearizable there are those that only *follow*: a replica's copy of the record
may be old, but it never goes back, and has all that this replica has acknowledged. So what such a copy showed
must fit in the same order of all writes, after whatever was answered at the same place before.

Records are independent of each other (linearizability is local), so each has a history of its own.
"""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

IMPOSSIBLE: Final = object()
"""Returned by an effect if the response is impossible with this record."""

UNANSWERED: Final = math.inf


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Operation:
    """One operation.

    Attributes:
        name: for people.
        called: when it was sent, by the one clock of all who wrote the history down.
        returned: when it was answered; :data:`UNANSWERED` if it never was.
        site: where it was sent to; a place whose memory began anew is another one.
        effect: given what the record is, returns what it is afterwards, or :data:`IMPOSSIBLE`; ``None``: it
            has none, and only looks at its site's copy.
        showed: given what the copy at its site is, says whether that is what the answer showed; ``None``: it
            showed nothing. Of an operation with an effect the copy is one that has it.
    """

    name: str
    called: float
    returned: float = UNANSWERED
    site: Hashable = None
    effect: Callable[[Any], Hashable] | None = None
    showed: Callable[[Any], bool] | None = None


@dataclasses.dataclass(frozen=True, kw_only=True)
class Contradiction:
    """Why a history is impossible, as far as can be told: the longest part of it that is not.

    Attributes:
        order: the operations that could have taken place, in this order.
        record: what the record is after them.
        stuck: the answered operations of which none can have been next.
        unanswered: the others that have not taken place until then.
    """

    order: list[Operation]
    record: Hashable
    stuck: list[Operation]
    unanswered: list[Operation]

    def __str__(self) -> str:
        return "\n".join(
            [
                "no order of these operations explains their answers; the longest that explains some:",
                *(f"  {_line(operation)}" for operation in self.order),
                f"then the record is {self.record!r}, and none of these can be next:",
                *(f"  {_line(operation)}" for operation in self.stuck),
                "these were never answered, and have not taken place:",
                *(f"  {_line(operation)}" for operation in self.unanswered),
            ]
        )


def _line(operation: Operation) -> str:
    end = "never" if operation.returned == UNANSWERED else f"{operation.returned:.4f}"
    return f"{operation.called:.4f} to {end} at {operation.site}: {operation.name}"


def contradiction(history: Iterable[Operation], initial: Hashable = None) -> Contradiction | None:
    """Return why a history is not linearizable; ``None``: it is.

    Args:
        history: of one record, in any order.
        initial: what the record was before it.
    """
    # What was answered first is tried first, and what never was last: most of it did not happen.
    steps = _steps(sorted(history, key=lambda operation: operation.returned))
    wanted = sum(1 << n for n, step in enumerate(steps) if step.operation.returned != UNANSWERED)
    farthest = beginning = _looked(steps, _Place(done=0, record=initial))
    seen: set[tuple[int, Hashable]] = set()
    ways = [iter([beginning])]
    while ways:
        place = next(ways[-1], None)
        if place is None:
            ways.pop()
            continue
        if (place.done, place.record) in seen:
            continue
        seen.add((place.done, place.record))
        if place.done & wanted == wanted:
            return None
        if (place.done & wanted).bit_count() > (farthest.done & wanted).bit_count():
            farthest = place
        ways.append(_onward(steps, place))
    return Contradiction(
        order=[steps[n].operation for n in farthest.order()],
        record=farthest.record,
        stuck=[step.operation for n, step in _open(steps, farthest) if wanted >> n & 1],
        unanswered=[step.operation for n, step in _open(steps, farthest) if not wanted >> n & 1],
    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Step:
    """What takes place at one moment: an operation's effect, or what its answer showed.

    Attributes:
        operation: whose.
        acts: whether it is the effect.
        before: a bit for each step that took place earlier.
    """

    operation: Operation
    acts: bool
    before: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Place:
    """Where the search is.

    Attributes:
        done: a bit for each step that has taken place.
        record: what the record is.
        last: the step that led here; -1: this is the beginning.
        came_from: the place before it.
    """

    done: int
    record: Hashable
    last: int = -1
    came_from: _Place | None = None

    def order(self) -> list[int]:
        """Return the steps that led here."""
        place, steps = self, []
        while place.came_from is not None:
            steps.append(place.last)
            place = place.came_from
        return steps[::-1]


def _steps(history: Sequence[Operation]) -> list[_Step]:
    acting = [operation for operation in history if operation.effect is not None]
    kinds = [(o, True) for o in acting] + [(o, False) for o in history if o.showed is not None]

    def comes_before(other: Operation, operation: Operation, *, acts: bool) -> bool:
        return other.returned < operation.called and (acts or other.site == operation.site)

    steps = []
    for operation, acts in kinds:
        earlier = [comes_before(other, operation, acts=acts) for other, _ in kinds]
        if not acts and operation.effect is not None:
            earlier[acting.index(operation)] = True
        steps.append(
            _Step(operation=operation, acts=acts, before=sum(1 << n for n, is_ in enumerate(earlier) if is_))
        )
    return steps


def _open(steps: Sequence[_Step], place: _Place) -> Iterator[tuple[int, _Step]]:
    """Yield the steps before which nothing is missing."""
    for n, step in enumerate(steps):
        if not place.done >> n & 1 and not step.before & ~place.done:
            yield n, step


def _looked(steps: Sequence[_Step], place: _Place) -> _Place:
    """Take all that only looks and can be next: it changes nothing, so the sooner the better."""
    found = True
    while found:
        found = False
        for n, step in _open(steps, place):
            showed = step.operation.showed
            if not step.acts and showed is not None and showed(place.record):
                place = _Place(done=place.done | 1 << n, record=place.record, last=n, came_from=place)
                found = True
    return place


def _onward(steps: Sequence[_Step], place: _Place) -> Iterator[_Place]:
    """Yield the places to which one step that acts leads."""
    for n, step in _open(steps, place):
        effect = step.operation.effect
        if step.acts and effect is not None:
            record = effect(place.record)
            if record is not IMPOSSIBLE:
                yield _looked(steps, _Place(done=place.done | 1 << n, record=record, last=n, came_from=place))

"""Checks whether the history of operations on a record is linearizable.

A completed operation must take effect at a single point between its call and its response. An operation
without a response can take effect at any time after its call, or never. The checker uses the backtracking
search of Wing and Gong (1993) with the memoization of Lowe (2017): it skips a state if it has already visited
one with the same completed steps and the same record value.

Reads from a replica's local copy have a weaker guarantee. They can be stale, but they are monotonic and
reflect every write that the replica has acknowledged. Such a read must fit into the global order of writes,
after all operations that had already completed on the same replica.

Linearizability is a local property, so each record's history is checked separately.
"""

import dataclasses
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any, Final

IMPOSSIBLE: Final = object()
"""Returned by an effect if the observed response is impossible for the given record value."""

UNANSWERED: Final = math.inf


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Operation:
    """An operation in a history.

    Attributes:
        name: A description for failure messages.
        called: When the request was sent, on a clock that all clients share.
        returned: When the response arrived, or :data:`UNANSWERED` if it never did.
        site: The replica that received the request. A replica that has lost its state is a new site.
        effect: Maps the record's value to its new value or to :data:`IMPOSSIBLE`. ``None`` for an operation
            that only reads the site's local copy.
        showed: Returns whether a value of the local copy matches the response, or is ``None`` if the response
            contained no value. The copy already includes the operation's own effect.
    """

    name: str
    called: float
    returned: float = UNANSWERED
    site: Hashable = None
    effect: Callable[[Any], Hashable] | None = None
    showed: Callable[[Any], bool] | None = None


@dataclasses.dataclass(frozen=True, kw_only=True)
class Contradiction:
    """Explains why a history is not linearizable, using the longest valid prefix that was found.

    Attributes:
        order: The operations in that prefix.
        record: The record's value after the prefix.
        stuck: The completed operations that are due next but cannot be applied.
        unanswered: The eligible operations that received no response and are not in the prefix.
    """

    order: list[Operation]
    record: Hashable
    stuck: list[Operation]
    unanswered: list[Operation]

    def __str__(self) -> str:
        return "\n".join(
            [
                "the history is not linearizable; the longest valid prefix is:",
                *(f"  {_format_operation(operation)}" for operation in self.order),
                f"then the record is {self.record!r}, and none of these can be next:",
                *(f"  {_format_operation(operation)}" for operation in self.stuck),
                "these operations received no response and are not in the prefix:",
                *(f"  {_format_operation(operation)}" for operation in self.unanswered),
            ]
        )


def _format_operation(operation: Operation) -> str:
    end = "never" if operation.returned == UNANSWERED else f"{operation.returned:.4f}"
    return f"{operation.called:.4f} to {end} at {operation.site}: {operation.name}"


def contradiction(history: Iterable[Operation], initial: Hashable = None) -> Contradiction | None:
    """Return the reason that a history is not linearizable, or ``None`` if it is linearizable.

    Args:
        history: The operations on one record, in any order.
        initial: The record's initial value.
    """
    # Try operations in order of completion. Those without a response come last, because most had no effect.
    steps = _build_steps(sorted(history, key=lambda operation: operation.returned))
    wanted = sum(1 << n for n, step in enumerate(steps) if step.operation.returned != UNANSWERED)
    farthest = beginning = _apply_reads(steps, _SearchState(done=0, record=initial))
    seen: set[tuple[int, Hashable]] = set()
    stack = [iter([beginning])]
    while stack:
        state = next(stack[-1], None)
        if state is None:
            stack.pop()
            continue
        if (state.done, state.record) in seen:
            continue
        seen.add((state.done, state.record))
        if state.done & wanted == wanted:
            return None
        if (state.done & wanted).bit_count() > (farthest.done & wanted).bit_count():
            farthest = state
        stack.append(_next_states(steps, state))
    return Contradiction(
        order=[steps[n].operation for n in farthest.order()],
        record=farthest.record,
        stuck=[step.operation for n, step in _eligible_steps(steps, farthest) if wanted >> n & 1],
        unanswered=[step.operation for n, step in _eligible_steps(steps, farthest) if not wanted >> n & 1],
    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class _Step:
    """An atomic part of an operation: either its effect or its read of the local copy.

    Attributes:
        operation: The operation that the step belongs to.
        acts: Whether the step is the effect.
        before: A bitmask of the steps that must precede this step.
    """

    operation: Operation
    acts: bool
    before: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class _SearchState:
    """A node in the search tree.

    Attributes:
        done: A bitmask of the completed steps.
        record: The record's current value.
        last: The index of the most recent step, or -1 at the root.
        came_from: The parent node.
    """

    done: int
    record: Hashable
    last: int = -1
    came_from: _SearchState | None = None

    def order(self) -> list[int]:
        """Return the steps that led here."""
        state, steps = self, []
        while state.came_from is not None:
            steps.append(state.last)
            state = state.came_from
        return steps[::-1]


def _build_steps(history: Sequence[Operation]) -> list[_Step]:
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


def _eligible_steps(steps: Sequence[_Step], state: _SearchState) -> Iterator[tuple[int, _Step]]:
    """Yield the remaining steps whose predecessors are all complete."""
    for n, step in enumerate(steps):
        if not state.done >> n & 1 and not step.before & ~state.done:
            yield n, step


def _apply_reads(steps: Sequence[_Step], state: _SearchState) -> _SearchState:
    """Apply every eligible read that matches the record. Reads have no effect, so being greedy is safe."""
    found = True
    while found:
        found = False
        for n, step in _eligible_steps(steps, state):
            showed = step.operation.showed
            if not step.acts and showed is not None and showed(state.record):
                state = _SearchState(done=state.done | 1 << n, record=state.record, last=n, came_from=state)
                found = True
    return state


def _next_states(steps: Sequence[_Step], state: _SearchState) -> Iterator[_SearchState]:
    """Yield the states that can be reached by applying one effect."""
    for n, step in _eligible_steps(steps, state):
        effect = step.operation.effect
        if step.acts and effect is not None:
            record = effect(state.record)
            if record is not IMPOSSIBLE:
                yield _apply_reads(
                    steps, _SearchState(done=state.done | 1 << n, record=record, last=n, came_from=state)
                )

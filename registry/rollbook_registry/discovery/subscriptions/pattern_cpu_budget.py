"""Limits the work that pattern subscriptions cause in one event loop iteration.

That work is the product of two numbers that clients control: patterns and services. It is therefore written
as jobs that charge a shared budget. A job starts immediately and normally finishes before the call that
started it returns. Only when the budget runs out does the job pause, and it then continues in later
iterations, taking turns with the other paused jobs.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from rollbook.patterns import Pattern
from rollbook_common.program.pausable_computations import Steps

WORK_PER_ITERATION: Final = 10_000
"""The budget of one iteration. A unit is a comparison with a short pattern, which takes about 1 microsecond.
"""

SUBSCRIPTION_COST: Final = 8
"""The cost of starting or ending a subscription."""

_CHARACTERS_PER_UNIT: Final = 8


def estimate_match_cost(pattern: Pattern) -> int:
    """Return the worst-case cost of comparing one service name with a pattern."""
    return 1 + (len(pattern.service) + len(pattern.group)) // _CHARACTERS_PER_UNIT


class PatternWork:
    """Runs jobs within the budget. ``request_iteration`` must arrange for a call to :meth:`continue_jobs`."""

    def __init__(self, request_iteration: Callable[[], None]) -> None:
        self._request_iteration = request_iteration
        self._left = WORK_PER_ITERATION
        self._paused: deque[tuple[object, Steps[None]]] = deque()

    def spend(self, cost: int) -> bool:
        """Charge the budget, and return whether the job must now yield."""
        self._left -= cost
        return self._left <= 0

    def start_job(self, owner: object, job: Steps[None]) -> bool:
        """Run a job until it first yields, and return whether it has finished."""
        self._request_iteration()  # the next iteration renews the budget
        return self._advance_job(owner, job)

    def _advance_job(self, owner: object, job: Steps[None]) -> bool:
        for _ in job:
            self._paused.append((owner, job))
            return False
        return True

    def continue_jobs(self) -> None:
        """Renew the budget, and spend it on the paused jobs."""
        self._left = WORK_PER_ITERATION
        if self._paused:
            self._request_iteration()
        while self._paused and self._left > 0:
            if not self._advance_job(*self._paused.popleft()):
                break

    def cancel_jobs(self, owner: object) -> None:
        for paused in [paused for paused in self._paused if paused[0] is owner]:
            self._paused.remove(paused)
            paused[1].close()

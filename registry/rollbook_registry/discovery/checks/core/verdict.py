"""Turn the results of health checks into a verdict on whether an instance is alive.

An *outcome* is the result of one probe. The *verdict* is the state derived from consecutive outcomes, using
thresholds so that a single failed probe does not take an instance out of service.

This applies only to the instances that the registry probes itself. The health of all other instances is
computed in :mod:`rollbook_registry.naming.model.merge`.
"""

from enum import StrEnum
from typing import Final, NamedTuple

from rollbook.model import EntryRef
from rollbook.model.identifiers import format_url_host


class ProbeOutcome(StrEnum):
    """The result of one probe. The values appear in metric labels and logs."""

    PASSED = "passed"
    REFUSED = "refused"
    UNREACHABLE = "unreachable"  # There is no route, or the connection attempt was reset.
    TIMED_OUT = "timed_out"
    BAD_STATUS = "bad_status"
    BAD_ANSWER = "bad_answer"  # The response is missing or is not valid HTTP.
    UNRESOLVED = "unresolved"  # The host name does not exist.
    FORBIDDEN = "forbidden"  # The address filter denied the target, so nothing was sent.
    # The remaining outcomes are inconclusive.
    NO_NAME_SERVER = "no_name_server"
    OWN_FAULT = "own_fault"  # The registry ran out of sockets or ports, or hit a bug.
    OWN_LAG = "own_lag"  # The registry's event loop was blocked.


INCONCLUSIVE_OUTCOMES: Final = frozenset(
    {ProbeOutcome.NO_NAME_SERVER, ProbeOutcome.OWN_FAULT, ProbeOutcome.OWN_LAG}
)
"""Outcomes that reveal nothing about the instance and therefore never change its verdict."""


class VerdictReason(StrEnum):
    FIRST_SUCCESS = "first_success"
    FIRST_FAILURE = "first_failure"
    FAILED = "failed"
    CONFIRMED = "confirmed"  # A check agreed with an inherited verdict for the first time.
    RECOVERED = "recovered"
    UNCHECKED = "unchecked"  # The check type is "none", so the instance is always alive.


class ProbeResult(NamedTuple):
    outcome: ProbeOutcome
    detail: str = ""


class ProbeTarget(NamedTuple):
    """The endpoint to probe. When an instance's target changes, its previous verdict is discarded."""

    type: str
    host: str
    port: int
    path: str = ""

    @property
    def authority(self) -> str:
        return f"{format_url_host(self.host)}:{self.port}"

    def __str__(self) -> str:
        """Format the target as ``tcp 10.0.0.7:5432`` or ``http 10.0.0.7:8080/health``."""
        return f"{self.type} {self.authority}{self.path}"


class HealthVerdict(NamedTuple):
    """The health of an instance, as reported to the catalog.

    Attributes:
        detail: A human-readable description of the target and its failure. Empty if the instance is alive.
    """

    ref: EntryRef
    alive: bool
    reason: VerdictReason
    outcome: ProbeOutcome
    detail: str = ""


class HealthEvaluator:
    """Tracks the verdict for one instance.

    The first conclusive result sets the verdict immediately. Changing it then takes ``failures`` or
    ``successes`` consecutive results. A verdict inherited from a snapshot or another replica (``known``)
    counts as already established, so the thresholds apply to it from the start.

    Attributes:
        alive: The current verdict, or ``None`` if there is none yet.
        contradicting_checks: The number of consecutive results that disagree with ``alive``.
    """

    __slots__ = ("_confirmed", "alive", "contradicting_checks")

    def __init__(self, *, known: bool | None = None) -> None:
        self.alive = known
        self.contradicting_checks = 0
        self._confirmed = False

    def evaluate_outcome(
        self, outcome: ProbeOutcome, *, failures: int, successes: int
    ) -> VerdictReason | None:
        """Record an outcome. Return a reason if it sets, changes or first confirms the verdict."""
        if outcome in INCONCLUSIVE_OUTCOMES:
            return None
        passed = outcome is ProbeOutcome.PASSED
        if self.alive is None:
            self.alive, self._confirmed = passed, True
            return VerdictReason.FIRST_SUCCESS if passed else VerdictReason.FIRST_FAILURE
        if passed is self.alive:
            self.contradicting_checks = 0
            own, self._confirmed = self._confirmed, True
            return None if own else VerdictReason.CONFIRMED
        self.contradicting_checks += 1
        if self.contradicting_checks < (failures if self.alive else successes):
            return None
        self.alive, self.contradicting_checks, self._confirmed = passed, 0, True
        return VerdictReason.RECOVERED if passed else VerdictReason.FAILED

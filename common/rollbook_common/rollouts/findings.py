"""Summarizes what the judges of a rollout have seen."""

import dataclasses
from collections.abc import Iterable

from rollbook.model.config_responses import (
    ADDRESS_EVIDENCE,
    CONNECTION_EVIDENCE,
    EVIDENCE_KINDS,
    HEALTH_EVIDENCE,
)
from rollbook_common.program.wording import format_count
from rollbook_common.rollouts.judge import RolloutJudge


@dataclasses.dataclass
class Findings:
    """Counts of the selected clients, grouped by what a step was able to verify about them.

    Attributes:
        evidence: The clients that must stay healthy, by their kind of evidence.
        unverified: The clients that were already failing and have not recovered.
    """

    evidence: dict[str, int]
    may_be_unread: int
    unverified: int
    disconnects: int

    def describe(self) -> list[str]:
        """Return a sentence for each kind of client that the step included."""
        unread = "Warning: {} triggered no reload, so the application may not have read the content"
        if self.may_be_unread == sum(self.evidence.values()):
            unread = (
                "Warning: {} triggered no reload, so there is no evidence that any application has read "
                "the content"
            )
        sentences = [
            (self.evidence[HEALTH_EVIDENCE], "{} stayed healthy"),
            (self.may_be_unread, unread),
            (
                self.evidence[ADDRESS_EVIDENCE],
                "{} stayed connected, with healthy instances at the same address",
            ),
            (
                self.evidence[CONNECTION_EVIDENCE],
                "Warning: {} stayed connected, but nothing shows that the application works",
            ),
            (
                self.unverified,
                "Warning: {} could not be verified because of problems that began before selection",
            ),
        ]
        lines = [text.format(format_count(count, "client")) for count, text in sentences if count]
        if self.disconnects:
            lines.append(f"Warning: this rollout has seen {format_count(self.disconnects, 'disconnect')}")
        return lines


def summarize(judges: Iterable[RolloutJudge], *, may_be_ignored: bool = False) -> Findings:
    """Describe the watched clients. A client that watches several configurations is counted once.

    ``may_be_ignored`` means that the content is invalid. Nacos clients then keep their previous values
    without reporting an error, so their health is not evidence that the content works.
    """
    findings = Findings(dict.fromkeys(EVIDENCE_KINDS, 0), may_be_unread=0, unverified=0, disconnects=0)
    for watched in {target: each for judge in judges for target, each in judge.watched.items()}.values():
        findings.evidence[CONNECTION_EVIDENCE if may_be_ignored else watched.evidence] += watched.clients
        findings.may_be_unread += watched.clients if watched.may_be_unread else 0
        findings.unverified += watched.troubled.total() or not (watched.clients or watched.is_optional)
        findings.disconnects += len(watched.disconnects)
    return findings

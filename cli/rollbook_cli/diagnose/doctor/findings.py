"""The result type and the thresholds that the checks of ``rollbook doctor`` share."""

from typing import Final, Literal

import msgspec

from rollbook_common.program.terminal_output import style

CERTIFICATE_WARNING_DAYS: Final = 14
MAX_LISTED: Final = 10

Level = Literal["ok", "warning", "error", "open", "unchecked"]
"""``open`` marks a security gap. Like ``unchecked``, it affects the exit status only with ``--strict``."""

type ClusterFinding = tuple[Level, str, str, str]
"""The fields of a :class:`Finding`: level, subject, detail and advice."""


class Finding(msgspec.Struct):
    """The result of a check."""

    level: Level
    subject: str
    detail: str
    advice: str = ""

    def __str__(self) -> str:
        color = {"ok": "green", "error": "red"}.get(self.level, "yellow")
        text = f"{style(self.level.ljust(7), fg=color)}  {self.subject}: {self.detail}"
        return f"{text}\n         {self.advice}" if self.advice else text


def describe_silent_replicas(subject: str, ordinals: list[int]) -> Finding:
    replicas = ", ".join(map(str, ordinals))
    return Finding("warning", subject, f"could not be checked on these replicas: {replicas}")

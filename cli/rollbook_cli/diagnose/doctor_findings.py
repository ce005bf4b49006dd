"""The result type and the thresholds that the checks of ``rollbook doctor`` share."""

from __future__ import annotations

from typing import Final, Literal

CERTIFICATE_WARNING_DAYS: Final = 14

Level = Literal["ok", "warning", "error", "open", "unchecked"]
"""``open`` marks a security gap. Like ``unchecked``, it affects the exit status only with ``--strict``."""

ClusterFinding = tuple[Level, str, str, str]
"""The fields of a ``doctor.Finding``: level, subject, detail and advice."""

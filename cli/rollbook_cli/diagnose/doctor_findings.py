"""The result type that the Kubernetes and bridge checks of ``rollbook doctor`` share."""

from __future__ import annotations

from typing import Literal

ClusterFinding = tuple[Literal["ok", "warning", "error"], str, str, str]
"""The fields of a ``doctor.Finding``: level, subject, detail and advice."""

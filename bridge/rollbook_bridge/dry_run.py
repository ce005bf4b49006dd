"""Formats the output of ``--dry-run``."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from rollbook_common.program.tables import format_table

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rollbook_bridge.status import Planned


def format_plan(plan: Sequence[Planned]) -> str:
    if not plan:
        return (
            "Nothing to synchronize. If you expected otherwise, check --namespaces, --services and --configs."
        )
    # Do not shorten cells to the terminal's width, because that would cut off the reason for a skip.
    table = format_table([("KIND", "DIRECTION", "NAME", "ACTION", "DETAIL"), *sorted(plan)], width=0)
    actions = sorted(Counter(item.action for item in plan).items())
    summary = ", ".join(f"{count:,} to {action}" for action, count in actions)
    return f"{table}\n\nDry run: {summary}. Nothing was written."

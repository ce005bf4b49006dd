"""Render the table in ``docs/reference/benchmarks.md`` that compares Rollbook with other registries.

All values come from a single run of :mod:`benchmarks.peers`. Its result file identifies rows and columns by
short names, which :data:`LABELS` maps to the labels shown on the page.
"""

from __future__ import annotations

import json
import textwrap
from typing import TYPE_CHECKING, Any, Final

from benchmarks.harness import machine
from benchmarks.harness.report import number

if TYPE_CHECKING:
    from pathlib import Path

LABELS: Final = {
    "Rollbook's own API": "Rollbook (native API)",
    "Rollbook": "Rollbook (Nacos API)",
    "1 change → a gRPC subscriber": "Instance change to one gRPC subscriber",
    "1 change → the last of 1,000": "Instance change to all 1,000 gRPC subscribers",
    "configurations of 5 KB: publish → a gRPC listener": "Configuration publish to a gRPC listener",
    "heartbeats": "Heartbeats, 1,000 instances",
    "lists of 10": "Lookups, 10 instances",
    "lists of 100": "Lookups, 100 instances",
    "configurations of 5 KB: reads": "Configuration reads",
    "configurations of 5 KB: publishes, one at a time": "Sequential configuration publishes",
    "heartbeats of 20,000 instances": "Heartbeats, 20,000 instances",
    "deregistrations": "Deregistrations",
    "registrations": "Registrations",
    "resident memory: idle": "Memory when idle",
    "resident memory: 10,000 instances": "Memory with 10,000 instances",
    "resident memory: 100,000 instances": "Memory with 100,000 instances",
    "resident memory: after 240,000 came and went": "Memory immediately after churn",
    "resident memory: after 240,000 came and went, 120 s later": "Memory 120 seconds after churn",
}
"""Labels for row and column names. A name that is not listed here is shown unchanged."""

_PAGE_WIDTH: Final = 120


def table(figures: Path) -> str:
    """Render the comparison as a Markdown table, followed by a caption that describes the run."""
    result: dict[str, Any] = json.loads((figures / "peers.json").read_text())
    columns: list[str] = result["columns"]
    lines = [["Measurement", *map(_label, columns)], ["---", *["---:"] * len(columns)]]
    for row in result["rows"]:
        cells = (_cell(row["figures"].get(column), row["unit"]) for column in columns)
        lines.append([_label(row["name"]), *cells])
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return f"{text}\n\n{textwrap.fill(_caption(result), _PAGE_WIDTH)}\n"


def _label(name: str) -> str:
    return LABELS.get(name, name)


def _cell(figure: dict[str, Any] | None, unit: str) -> str:
    if figure is None:
        return ""
    median = number(figure["median"]) + (unit if unit == "/s" else f" {unit}")
    return f"{median} ({number(figure['processor_us'])} µs)" if "processor_us" in figure else median


def _caption(result: dict[str, Any]) -> str:
    """Describe the hardware, and give the load generator's CPU usage to show whether it was a bottleneck."""
    cells = [figure for row in result["rows"] for figure in row["figures"].values()]
    load_percent = max(cell.get("load_busy", 0) for cell in cells) * 100
    load_ms = max(cell.get("load_ms", 0) for cell in cells)
    host = result["machine"]
    text = (
        f"Measured on {host['at'][:10]} with the servers on one {host['processor']} core. "
        "Values in parentheses are the server's CPU time per request. "
        f"The load generator used at most {load_percent:.0f}% of its own core in the throughput tests, "
        f"and at most {number(load_ms)} ms of CPU time per change in the latency tests."
    )
    if (result["others"] or 0) > machine.BUSY:
        text += " The machine was shared during the run, so only large differences are meaningful."
    return text

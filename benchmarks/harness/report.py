"""Formats benchmark results and their baselines as text tables and as JSON."""

import dataclasses
import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import machine


@dataclasses.dataclass(frozen=True)
class Spread:
    """Repeated measurements of one quantity."""

    values: tuple[float, ...]

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    def __str__(self) -> str:
        low, high = number(min(self.values)), number(max(self.values))
        middle = number(self.median)
        return middle if low == high else f"{middle} ({low} to {high})"

    def as_json(self) -> dict[str, Any]:
        return {
            "median": self.median,
            "min": min(self.values),
            "max": max(self.values),
            "values": list(self.values),
        }


def spread(values: Sequence[float]) -> Spread | None:
    """Return a `Spread`, or ``None`` if there are no values."""
    return Spread(tuple(values)) if values else None


def number(value: float) -> str:
    """Format a number for display, with fewer decimals for larger values."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Row:
    """One measured quantity.

    Attributes:
        name: What was measured.
        unit: The unit of both results.
        ours: Rollbook's result.
        limit: The baseline's result from the same run.
        more: Additional columns that are specific to the benchmark.
    """

    name: str
    unit: str
    ours: Spread
    limit: Spread | None
    more: dict[str, Spread | None] = dataclasses.field(default_factory=dict)

    def times(self, factor: float, name: str) -> Row:
        """Return a row with Rollbook's result multiplied by ``factor``, and without a baseline."""
        return Row(
            name=name, unit=self.unit, ours=Spread(tuple(v * factor for v in self.ours.values)), limit=None
        )

    @property
    def ratio(self) -> Spread | None:
        """The ratio of Rollbook's result to the baseline, per round if the rounds can be paired."""
        if self.limit is None or not self.limit.median:
            return None
        if len(self.ours.values) == len(self.limit.values) > 1:
            return Spread(tuple(a / b for a, b in zip(self.ours.values, self.limit.values, strict=True) if b))
        return Spread((self.ours.median / self.limit.median,))


def once(name: str, unit: str, ours: float, limit: float | None = None) -> Row:
    """Return a row for a quantity that was measured only once."""
    return Row(name=name, unit=unit, ours=Spread((ours,)), limit=None if limit is None else Spread((limit,)))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Result:
    """The result of a benchmark.

    Attributes:
        rows: The measurements.
        limit: A description of the baseline.
        notes: Context that is needed to interpret the measurements.
        steady: Whether the measurements are unaffected by other load on the machine.
    """

    rows: list[Row]
    limit: str
    notes: list[str] = dataclasses.field(default_factory=list)
    steady: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class Findings:
    """The result of a soak test, the outcome of each of its checks, and the errors that occurred."""

    result: Result
    promises: dict[str, bool]
    failures: list[str]


def is_busy(result: Result, others: float | None) -> bool:
    """Return whether other processes used enough CPU to make the result unreliable."""
    return not result.steady and others is not None and others > machine.BUSY


def table(name: str, result: Result, others: float | None) -> str:
    """Format a result as a text table."""
    more = list(dict.fromkeys(column for row in result.rows for column in row.more))
    lines = [["", "unit", "Rollbook", "limit", "x limit", *more]]
    for row in result.rows:
        cells = ["" if cell is None else str(cell) for cell in (row.ours, row.limit, row.ratio)]
        extra = [row.more.get(column) for column in more]
        cells += ["" if cell is None else number(cell.median) for cell in extra]
        lines.append([row.name, row.unit, *cells])
    widths = [max(len(line[n]) for line in lines) for n in range(len(lines[0]))]
    text = [f"{name}   (median of the rounds, lowest to highest)"]
    for n, line in enumerate(lines):
        text.append("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())
        if n == 0:
            text.append("  ".join("-" * width for width in widths))
    text.append(f"limit: {result.limit}")
    text.extend(f"note: {note}" for note in result.notes)
    if others is not None:
        busy = ": only the ratios are reliable" if is_busy(result, others) else ""
        text.append(f"other processes used {others:.2f} cores{busy}")
    return "\n".join(text)


def save(
    path: Path,
    name: str,
    result: Result,
    *,
    watch: machine.BackgroundLoad,
    others: float | None,
    options: object,
) -> None:
    """Write a result to a JSON file."""
    rows = [
        {
            "name": row.name,
            "unit": row.unit,
            "ours": row.ours.as_json(),
            "limit": row.limit.as_json() if row.limit else None,
            "ratio": row.ratio.as_json() if row.ratio else None,
            "more": {column: s.as_json() if s else None for column, s in row.more.items()},
        }
        for row in result.rows
    ]
    document = {
        "benchmark": name,
        "limit": result.limit,
        "notes": result.notes,
        "machine": machine.describe(),
        "load_average": {"before": watch.load_average, "after": machine.load_average()},
        "others": others,
        "busy": is_busy(result, others),
        "options": dataclasses.asdict(options),  # type: ignore[call-overload]  # it is a dataclass
        "rows": rows,
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=2) + "\n")

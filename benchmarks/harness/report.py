"""Results of a benchmark: figures and their limits, as a table and as JSON."""

from __future__ import annotations

import dataclasses
import json
import statistics
from typing import TYPE_CHECKING, Any

from benchmarks.harness import machine

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


@dataclasses.dataclass(frozen=True)
class Spread:
    """Several measurements of one figure."""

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
    """Return a spread, or ``None`` without values."""
    return Spread(tuple(values)) if values else None


def number(value: float) -> str:
    """Format a figure with at least three significant digits."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Row:
    """One figure.

    Attributes:
        name: what was measured.
        unit: of both figures.
        ours: Rollbook's.
        limit: a lower bound for anything built in the same way, measured in the same run.
        more: this benchmark's additional columns.
    """

    name: str
    unit: str
    ours: Spread
    limit: Spread | None
    more: dict[str, Spread | None] = dataclasses.field(default_factory=dict)

    def times(self, factor: float, name: str) -> Row:
        """Return our figure in a smaller unit, for which the limit has no meaning."""
        return Row(
            name=name, unit=self.unit, ours=Spread(tuple(v * factor for v in self.ours.values)), limit=None
        )

    @property
    def ratio(self) -> Spread | None:
        """The ratio of ours to the limit, round by round if they were measured in turns."""
        if self.limit is None or not self.limit.median:
            return None
        if len(self.ours.values) == len(self.limit.values) > 1:
            return Spread(tuple(a / b for a, b in zip(self.ours.values, self.limit.values, strict=True) if b))
        return Spread((self.ours.median / self.limit.median,))


def once(name: str, unit: str, ours: float, limit: float | None = None) -> Row:
    """Return a row with single measurements."""
    return Row(name=name, unit=unit, ours=Spread((ours,)), limit=None if limit is None else Spread((limit,)))


@dataclasses.dataclass(frozen=True, kw_only=True)
class Result:
    """A benchmark's result.

    Attributes:
        rows: the figures.
        limit: a description of the limit.
        notes: required to understand the figures.
        steady: whether a busy machine gives the same figures.
    """

    rows: list[Row]
    limit: str
    notes: list[str] = dataclasses.field(default_factory=list)
    steady: bool = False


def is_busy(result: Result, others: float | None) -> bool:
    """Return whether other processes made the figures unreliable."""
    return not result.steady and others is not None and others > machine.BUSY


def table(name: str, result: Result, others: float | None) -> str:
    """Return it as a text table."""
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
        busy = ": only the ratios mean something" if is_busy(result, others) else ""
        text.append(f"others used {others:.2f} cores meanwhile{busy}")
    return "\n".join(text)


def save(
    path: Path, name: str, result: Result, *, watch: machine.Watch, others: float | None, options: object
) -> None:
    """Write it as JSON."""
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

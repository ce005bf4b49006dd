"""Compare this checkout with another one, such as an earlier commit, in one interleaved run.

Each checkout runs its own benchmarks in its own virtual environment, so their layouts can differ.
"""

import argparse
import json
import subprocess
from collections import defaultdict
from pathlib import Path

from benchmarks.harness.process import ROOT
from benchmarks.harness.report import Spread


def measure(checkout: Path, name: str) -> dict[str, float]:
    """Run one benchmark in a checkout, and return Rollbook's median for each row."""
    path = checkout / "build" / "benchmarks" / f"{name}.json"
    path.unlink(missing_ok=True)
    command = (checkout / ".venv" / "bin" / "python", "-m", "benchmarks", name)
    finished = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    if finished.returncode or not path.exists():
        raise SystemExit(f"{name} produced no result in {checkout}:\n{finished.stdout}{finished.stderr}")
    rows = json.loads(path.read_text())["rows"]
    return {f"{row['name']} ({row['unit']})": row["ours"]["median"] for row in rows}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.against", description=__doc__)
    parser.add_argument("other", type=Path, metavar="CHECKOUT", help="a checkout that has a .venv")
    parser.add_argument("names", nargs="+", metavar="NAME", help="benchmarks to run")
    parser.add_argument("--pairs", type=int, default=3, help="number of runs in each checkout (default: 3)")
    given = parser.parse_args()
    other = given.other.resolve()
    if not (other / ".venv" / "bin" / "python").exists():
        parser.error(f"{other} has no virtual environment; run `make .venv/.dev` there")
    if given.pairs < 1:
        parser.error("--pairs must be a positive integer")
    for name in given.names:
        values: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
        for pair in range(given.pairs):
            # Alternate the order, so that a drift in the machine's speed affects both sides equally.
            for side in (0, 1) if pair % 2 else (1, 0):
                for row, value in measure((ROOT, other)[side], name).items():
                    values[row][side].append(value)
        print(f"{name}: this checkout | {other.name} | ratio of the medians")
        for row, (first, second) in values.items():
            if first and second:
                ours, theirs = Spread(tuple(first)), Spread(tuple(second))
                ratio = f"{ours.median / theirs.median:.2f}" if theirs.median else "-"
                print(f"  {row}: {ours} | {theirs} | {ratio}", flush=True)


if __name__ == "__main__":
    main()

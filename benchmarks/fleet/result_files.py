"""Merges new runs into the result files."""

import itertools
import json
from pathlib import Path
from typing import Any

from benchmarks.fleet import disruptions, load
from benchmarks.fleet.installation import SETUPS
from benchmarks.fleet.stateful_set import DEFAULT_REPLICAS


def save_run(path: Path, run: dict[str, Any]) -> None:
    """Add a run to the result file, replacing any earlier run of the same fleet, servers, and event."""

    def identify(each: dict[str, Any]) -> tuple[int, ...]:
        event = disruptions.EVENTS.index(each["event"]) if "event" in each else 0
        return (
            load.PROFILES.index(each["application"]),
            each.get("replicas", DEFAULT_REPLICAS),
            each["pods"],
            list(SETUPS).index(each["setup"]),
            event,
        )

    earlier = json.loads(path.read_text())["runs"] if path.exists() else []
    runs = {identify(each): each for each in (*earlier, run)}
    document = {"benchmark": path.stem, "runs": [runs[key] for key in sorted(runs)]}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=2) + "\n")


def save_replicated_run(path: Path, run: dict[str, Any]) -> None:
    """Save each kind of event separately, so that a run of one kind keeps the results of the other."""
    for event, group in itertools.groupby(run["disruptions"], key=lambda outcome: outcome["event"]):
        outcomes = list(group)
        problems = [text for each in outcomes for text in disruptions.Disruption(**each).list_problems()]
        save_run(path, run | {"event": event, "disruptions": outcomes, "problems": problems})

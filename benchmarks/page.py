"""``python -m benchmarks.page``: update the tables in ``docs/reference/benchmarks.md``.

The page's prose is written by hand, and its tables are generated. This program copies the latest results from
``build/benchmarks`` to ``docs/figures``, then replaces everything between a ``<!-- table: NAME -->`` marker
and the next ``<!-- end -->``. ``NAME`` is ``peers``, ``capacity``, or a key of :data:`TABLES`.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from benchmarks.harness.process import ROOT
from benchmarks.harness.report import number
from benchmarks.peers import table as peer_table

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

PAGE: Final = ROOT / "docs" / "reference" / "benchmarks.md"
MEASURED: Final = ROOT / "build" / "benchmarks"
KEPT: Final = ROOT / "docs" / "figures"
_GENERATED_BLOCK = re.compile(r"<!-- table: ([a-z-]+) -->\n.*?<!-- end -->", re.DOTALL)


class Measurement(NamedTuple):
    """A benchmark result that is shown on the page.

    Attributes:
        label: The row's label on the page.
        benchmark: The benchmark that measures it, which is also the name of its result file.
        row: A prefix of the row's name in the result file. Full names can contain measured sizes.
    """

    label: str
    benchmark: str
    row: str


TABLES: Final = {
    "push": (
        Measurement(
            "Registration to any of 100 subscribers, p50", "push_latency", "100 subscribers, any of them: p50"
        ),
        Measurement(
            "Registration to any of 100 subscribers, p99", "push_latency", "100 subscribers, any of them: p99"
        ),
        Measurement(
            "Registration to all 1,000 subscribers, p50", "push_latency", "1,000 subscribers, the last: p50"
        ),
        Measurement(
            "Registration to all 10,000 subscribers, p50", "push_latency", "10,000 subscribers, the last: p50"
        ),
        Measurement(
            "Update size per subscriber, service with 1,000 instances",
            "push_latency",
            "a change in a service of 1,000",
        ),
        Measurement(
            "Registration to any of 100 subscribers on another replica, p50",
            "replicated_push",
            "100 subscribers, any of them: p50",
        ),
        Measurement(
            "Registration to any of 100 subscribers on another replica, p99",
            "replicated_push",
            "100 subscribers, any of them: p99",
        ),
    ),
    "native-api": (
        Measurement("HTTP heartbeats", "http_beats", "light beats"),
        Measurement("Session heartbeats, one per packet", "session_beats", "leases of 1, each frame alone"),
        Measurement("Lookups, 10 instances", "registry_lists", "list of 10 "),
        Measurement("Lookups, 100 instances", "registry_lists", "list of 100 "),
        Measurement("Registrations", "registrations", "registrations"),
        Measurement("Lookups over TLS, 10 instances", "tls", "lists of 10"),
        Measurement("New TLS connections", "tls", "new connections"),
        Measurement("CPU usage with 10,000 idle sessions", "sessions", "10,000 sessions: share of a core"),
    ),
    "nacos-api": (
        Measurement("HTTP heartbeats", "nacos_http", "light beats"),
        Measurement("HTTP lookups, 10 instances", "nacos_http", "list of 10 "),
        Measurement("HTTP registrations", "nacos_http", "registrations"),
        Measurement(
            "Registration to one gRPC subscriber, p50", "nacos_grpc", "1 subscriber, any of them: p50"
        ),
        Measurement(
            "Registration to all 1,000 gRPC subscribers, p50",
            "nacos_grpc",
            "1,000 subscribers, the last: p50",
        ),
        Measurement("Registration to all 1,000 UDP subscribers", "nacos_udp", "1,000 subscribers, last"),
    ),
    "sidecar": (
        Measurement("Lookups, 10 instances", "sidecar_lookups", "list of 10 "),
        Measurement("Picks, 10 instances", "sidecar_lookups", "pick of 10 "),
        Measurement(
            "Registry change to updated lookup, p99",
            "sidecar_life",
            "a change at the registry, until a lookup has it, p99",
        ),
        Measurement("Sidecar start to healthy registration", "sidecar_life", "from its start"),
        Measurement("Drain acknowledged by 200 subscribers", "drains", "from the hooks"),
        Measurement("Proxied requests, 200-byte responses", "proxy", "answers of 200"),
        Measurement("Latency added by the proxy, p50", "proxy", "time added"),
        *(
            Measurement(f"{label}, {size}", "xds", f"{size}: {row}")
            for size in ("10 services of 10 instances", "10 services of 100 instances")
            for label, row in (
                ("Registration to an xDS client, p50", "registration to client, p50"),
                ("Additional memory for xDS", "additional memory"),
            )
        ),
    ),
    "load-balancing": (
        Measurement("Smooth weighted round robin", "balancing", "smooth-weighted-round-robin of 100"),
        Measurement("Least connections", "balancing", "least-connections of 100,"),
        Measurement("Power of two choices", "balancing", "power-of-two-choices of 100,"),
        Measurement("Consistent hash", "balancing", "consistent-hash of 100,"),
    ),
    "storage": (
        Measurement("Durable writes to SQLite, 100 concurrent", "store", "writes, 100 at a time"),
        Measurement("Durable writes to etcd, 100 concurrent", "durable_writes", "persistent instances, 100"),
        Measurement(
            "Saving a snapshot of 100,000 instances", "store", "100,000 instances in leases of 1: saving"
        ),
        Measurement("Initial sync of a new replica, 100,000 instances", "joining", "until a new replica"),
        Measurement(
            "Replication traffic per change and replica",
            "replication",
            "a catalog of 100,000: bytes to each replica",
        ),
    ),
    "configurations": (
        Measurement("Reads", "configs", "reads"),
        Measurement("Publishes, 100 concurrent", "configs", "publishes"),
        Measurement(
            "Publish to one session, p50", "configs", "publish → sessions: 1 subscribers, any of them: p50"
        ),
        Measurement(
            "Publish to all 1,000 sessions, p50",
            "configs",
            "publish → sessions: 1,000 subscribers, the last: p50",
        ),
        Measurement("Publish to a Nacos gRPC listener, p50", "configs", "publish → a listener by gRPC"),
        Measurement(
            "Publish to a Nacos long-polling listener, p50", "configs", "publish → a listener by long poll"
        ),
        Measurement(
            "Additional memory for 10,000 configurations", "configs", "memory of 10,000 configurations"
        ),
        Measurement("Additional memory for 10,000 watching sessions", "configs", "memory of 10,000 sessions"),
    ),
    "memory": (
        Measurement("Idle registry", "memory", "registry, idle"),
        Measurement("Registry with 100,000 instances in 1,000 sessions", "memory", "registry, 100,000"),
        Measurement("Sidecar with 100 services of 10 instances each", "memory", "sidecar, 100 services"),
        Measurement("Memory per session, 10,000 sessions", "sessions", "each of them"),
        Measurement("Registry start to ready", "startup", "registry: until"),
    ),
    "bridge": (
        Measurement("Change to a subscriber on the remote side, p50", "bridge", "export of a change: p50"),
        Measurement("Remote change to a local subscriber, p50", "bridge", "import of a change: p50"),
        *(
            Measurement(f"{label}, {size}", "bridge", f"{size}: {row}")
            for size in ("1,000 services, 10,000 instances", "10,000 services, 100,000 instances")
            for label, row in (
                ("Start to ready", "from start to ready"),
                ("CPU time until ready", "CPU time until ready"),
                ("Memory", "memory"),
                ("Idle CPU", "idle CPU"),
            )
        ),
    ),
    "kubernetes": (
        Measurement(
            "Pod readiness to another pod's sidecar, p50", "pods", "Ready -> in another pod's sidecar, p50"
        ),
        Measurement(
            "Pod readiness to another pod's sidecar, p99", "pods", "Ready -> in another pod's sidecar, p99"
        ),
        Measurement("Pod deletion to another pod's sidecar, p50", "pods", "deletion -> out of it, p50"),
        Measurement("Full reconciliation after an operator restart", "pods", "restart -> all compared"),
        Measurement("Operator memory after creating 5,000 pods", "pods", "memory after the storm"),
        Measurement("Registry change to EndpointSlice, p50", "endpoint_slices", "registry change to slice"),
        *(
            Measurement(
                f"EndpointSlice writes for a burst of {burst}", "endpoint_slices", f"{row}: API writes"
            )
            for burst, row in (
                ("1,000 registrations", "1,000 instances registered"),
                ("1,000 updates", "1,000 instances disabled"),
            )
        ),
    ),
}

CAPACITY: Final = {
    "capacity_sqlite": "SQLite",
    "capacity_etcd": "etcd",
    "capacity_sidecar": "",
    "capacity_operator": "",
}
"""The results in the capacity table, and the store that each of them uses."""


def capacity_table(figures: Path) -> str:
    """Render every row of the capacity results, followed by a note about any part that has no results."""
    lines = [["Measurement", "Store", "Peak", "Limit or target"], ["---", "---", "---:", "---:"]]
    missing = ""
    for benchmark, store in CAPACITY.items():
        path = figures / f"{benchmark}.json"
        if not path.exists():
            missing += f"\nThere are no results for `{benchmark}`.\n"
            continue
        for row in json.loads(path.read_text())["rows"]:
            name, unit = row["name"], f" {row['unit']}".rstrip()
            label = name if name.startswith("etcd") else name[0].upper() + name[1:]
            lines.append([label, store, _cell(row["ours"], unit), _cell(row["limit"], unit)])
    return _format_table(lines) + missing


def table(measurements: Iterable[Measurement], figures: Path) -> str:
    """Render measurements as a Markdown table, reading their results from the ``figures`` directory."""
    lines = [
        ["Measurement", "Rollbook", "Baseline", "Ratio", "Benchmark"],
        ["---", "---:", "---:", "---:", "---"],
        *(_line(measurement, figures) for measurement in measurements),
    ]
    return _format_table(lines)


def _format_table(lines: Iterable[list[str]]) -> str:
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _line(measurement: Measurement, figures: Path) -> list[str]:
    result = json.loads((figures / f"{measurement.benchmark}.json").read_text())
    try:
        row = next(row for row in result["rows"] if row["name"].startswith(measurement.row))
    except StopIteration:
        raise LookupError(f"{measurement.benchmark} has no row {measurement.row!r}") from None
    unit = row["unit"] if row["unit"] in {"/s", "%"} else f" {row['unit']}"
    # The asterisk marks a run on a shared machine. It is escaped so that Markdown does not read emphasis.
    source = f"`{measurement.benchmark}`" + (r"\*" if result["busy"] else "")
    return [
        measurement.label,
        _cell(row["ours"], unit),
        _cell(row["limit"], unit),
        _cell(row["ratio"]),
        source,
    ]


def _cell(figure: dict[str, Any] | None, unit: str = "") -> str:
    return "" if figure is None else f"{number(figure['median'])}{unit}"


def fill(page: str, figures: Path) -> str:
    """Return the page with its tables regenerated. The peer table is left as is if it has no results."""

    def render(block: re.Match[str]) -> str:
        name = block[1]
        if name == "peers" and not (figures / "peers.json").exists():
            return block[0]
        special = {"peers": peer_table.table, "capacity": capacity_table}
        content = special[name](figures) if name in special else table(TABLES[name], figures)
        # Without the blank lines, some Markdown renderers treat a marker as part of the table.
        return f"<!-- table: {name} -->\n\n{content}\n<!-- end -->"

    return _GENERATED_BLOCK.sub(render, page)


def keep(measured: Path, kept: Path) -> None:
    """Copy new result files into the directory that is under version control."""
    kept.mkdir(exist_ok=True)
    for path in measured.glob("*.json"):
        (kept / path.name).write_text(path.read_text())


if __name__ == "__main__":
    keep(MEASURED, KEPT)
    PAGE.write_text(fill(PAGE.read_text(), KEPT))

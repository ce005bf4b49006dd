"""``python -m benchmarks.page``: update the tables in ``docs/reference/benchmarks.md``.

The page's prose is written by hand, and its tables are generated. This program copies the results that
the tables use from ``build/benchmarks`` to ``docs/figures``, then replaces everything between a
``<!-- table: NAME -->`` marker and the next ``<!-- end -->``. ``NAME`` is a key of :data:`TABLES`.
"""

import json
import re
import statistics
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.fleet import deployment, publish
from benchmarks.harness import machine
from benchmarks.harness.process import ROOT
from benchmarks.harness.report import number

PAGE: Final = ROOT / "docs" / "reference" / "benchmarks.md"
MEASURED: Final = ROOT / "build" / "benchmarks"
KEPT: Final = ROOT / "docs" / "figures"
_GENERATED_BLOCK = re.compile(r"<!-- table: ([a-z-]+) -->\n.*?<!-- end -->", re.DOTALL)
_PAGE_WIDTH: Final = 120


class Measurement(NamedTuple):
    """A row in the table of Rollbook's own results.

    Attributes:
        label: The row's label on the page.
        benchmark: The benchmark that measures it, which is also the name of its result file.
        row: A prefix of the row's name in the result file. Full names can contain measured sizes.
    """

    label: str
    benchmark: str
    row: str


MEASUREMENTS: Final = (
    Measurement("Configuration publishes, 100 concurrent", "configs", "publishes"),
    Measurement("Registration to all 1,000 subscribers", "push_latency", "1,000 subscribers, the last: p50"),
    Measurement(
        "Registration to all 10,000 subscribers", "push_latency", "10,000 subscribers, the last: p50"
    ),
    Measurement(
        "Configuration publish to all 1,000 subscribers",
        "configs",
        "publish → sessions: 1,000 subscribers, the last: p50",
    ),
    Measurement("Requests through the sidecar's proxy", "proxy", "answers of 200"),
    Measurement("Latency added by the proxy", "proxy", "time added"),
    Measurement("Latency added by the Nacos relay, configuration read", "nacos_relay", "read: added at p50"),
    Measurement("Latency added by the Nacos relay, instance push", "nacos_relay", "push: added at p50"),
    Measurement("DNS queries to the sidecar, 10 instances", "dns_queries", "A queries"),
    Measurement("Longest pause, 190,000 instances", "pauses", "all phases"),
    Measurement("Registry memory, idle", "memory", "registry, idle"),
    Measurement("Registry memory, 100,000 instances", "memory", "registry, 100,000"),
    Measurement(
        "Registry memory, all limits reached, SQLite",
        "capacity_sqlite",
        "registry memory, all limits, restarted",
    ),
    Measurement("etcd memory, all limits reached", "capacity_etcd", "etcd memory, filling"),
    Measurement("Sidecar memory, charged to a pod", "sidecar_memory", "plain: working set"),
    Measurement(
        "Sidecar memory, charged to a pod that uses the proxy", "sidecar_memory", "proxy: working set"
    ),
    Measurement("Sidecar memory, full caches", "capacity_sidecar", "sidecar memory, full caches, restarted"),
    Measurement("Operator memory, 5,000 pods", "pods", "memory after a restart"),
    Measurement("Operator memory, 536 ConfigMaps of 1 MB", "capacity_operator", "operator memory, restarted"),
)

PEER_ROWS: Final = {
    "heartbeats": "HTTP heartbeats, 1,000 instances",
    "heartbeats of 20,000 instances": "HTTP heartbeats, 20,000 instances",
    "lists of 10": "HTTP lookups, 10 instances",
    "registrations": "HTTP registrations",
    "deregistrations": "HTTP deregistrations",
    "1 change → the last of 1,000": "Instance change to all 1,000 gRPC subscribers",
    "configurations of 5 KB: reads": "HTTP configuration reads",
    "configurations of 5 KB: publishes, one at a time": "Sequential HTTP configuration publishes",
    "configurations of 5 KB: publish → a gRPC listener": "Configuration publish to a gRPC listener",
    "resident memory: idle": "Memory when idle",
    "resident memory: 100,000 instances": "Memory with 100,000 instances",
    "resident memory: after 240,000 came and went, 120 s later": "Memory 2 minutes after 240,000 removals",
}
"""The rows of ``peers.json`` that the comparison shows, and their labels on the page."""

GRPC_ROWS: Final = {
    "gRPC health checks": "Health check",
    "gRPC lookups of 10": "Lookup of 10 instances",
    "gRPC reads of 5 KB": "Read of a 5 KB configuration",
    "gRPC registrations and deregistrations": "Registration or deregistration",
}
"""The rows of ``grpc_requests.json``, and their labels on the page."""

PUBLISHED: Final = frozenset(
    {
        "peers",
        "grpc_requests",
        "fleet",
        "replicated_fleet",
        "deployment",
        "publish",
        *(measurement.benchmark for measurement in MEASUREMENTS),
    }
)
"""The benchmarks whose results are kept under version control."""


def render_results(figures: Path) -> str:
    """Render Rollbook's own results, followed by a caption that names the hardware."""
    lines = [["Measurement", "Result", "Benchmark"], ["---", "---:", "---"]]
    processors: dict[str, str] = {}
    has_shared = False
    for label, benchmark, prefix in MEASUREMENTS:
        result = _read_result(figures, benchmark)
        row = next((row for row in result["rows"] if row["name"].startswith(prefix)), None)
        if row is None:
            raise LookupError(f"{benchmark} has no row {prefix!r}")
        unit = row["unit"] if row["unit"] in {"/s", "%"} else f" {row['unit']}"
        # The asterisk is escaped so that Markdown does not read it as emphasis.
        source = f"`{benchmark}`" + (r"\*" if result["busy"] else "")
        lines.append([label, number(row["ours"]["median"]) + unit, source])
        processors[benchmark] = _describe_processor(result)
        has_shared = has_shared or result["busy"]
    usual = statistics.mode(processors.values())
    caption = f"Measured on one {usual} core."
    for other in sorted(set(processors.values()) - {usual}):
        names = ", ".join(f"`{name}`" for name, processor in processors.items() if processor == other)
        caption += f" These benchmarks ran on one {other} core instead: {names}."
    if has_shared:
        caption += " Results with an asterisk come from a shared machine and are only approximate."
    return _format_table(lines, caption)


def render_comparison(figures: Path) -> str:
    """Render the comparison with other servers.

    The cells are ratios, because absolute values from this run would differ from those in the other table.
    """
    result = _read_result(figures, "peers")
    peers = [column for column in result["columns"] if not column.startswith("Rollbook")]
    rows = {row["name"]: row for row in result["rows"]}
    lines = [["Measurement", *(f"Rollbook vs. {peer}" for peer in peers)], ["---", *["---:"] * len(peers)]]
    lines += ([label, *(_compare(rows[name], peer) for peer in peers)] for name, label in PEER_ROWS.items())
    return _format_table(lines, _describe_runs([result]))


def render_grpc(figures: Path) -> str:
    """Render each server's CPU time per gRPC request, and its requests per second."""
    result = _read_result(figures, "grpc_requests")
    columns = result["columns"]
    rows = {row["name"]: row["figures"] for row in result["rows"]}
    lines = [["gRPC request", *columns], ["---", *["---:"] * len(columns)]]
    for name, label in GRPC_ROWS.items():
        cells = (rows[name][column] for column in columns)
        lines.append([label, *(f"{cell['processor_us']:,.0f} µs, {cell['median']:,.0f}/s" for cell in cells)])
    caption = (
        "Each cell shows the server's CPU time per request and the requests per second on 32 connections."
    )
    return _format_table(lines, f"{caption} {_describe_runs([result])}")


def render_fleet(figures: Path) -> str:
    """Render the cost of each idle fleet, and the outcome of its restart."""
    runs = _read_result(figures, "fleet")["runs"]
    measured = [
        "Idle CPU",
        "Memory",
        "Memory per pod",
        "Recovery",
        "Peak memory",
        "Incomplete lists",
        "Failed probes",
    ]
    lines = [["Pods", "Setup", *measured], ["---", "---", *["---:"] * len(measured)]]
    for run in runs:
        seconds = run["recovery_seconds"]
        lines.append(
            [
                f"{run['pods']:,} {run['application'].capitalize()}",
                run["label"],
                f"{run['idle_cpu_percent']:.0f}%",
                f"{run['resident_mib']:,.0f} MiB",
                f"{run['kib_per_pod']:,.0f} KiB",
                f"Over {run['options']['patience']:.0f} s" if seconds is None else f"{seconds:.0f} s",
                f"{run['peak_mib']:,.0f} MiB",
                f"{run['incomplete_lists']:,} of {run['incomplete_lists'] + run['complete_lists']:,}",
                f"{len(run['failed_probes'])} of {run['probes']}",
            ]
        )
    return _format_table(lines, _describe_runs(runs))


def render_deployment(figures: Path) -> str:
    """Render the median cost of replacing a pod of a popular service, with a column for each setup."""
    runs = _read_result(figures, "deployment")["runs"]
    columns = [_summarize_deployment(run) for run in runs]
    lines = [["For each replaced pod", *(run["label"] for run in runs)], ["---", *["---:"] * len(runs)]]
    lines += ([label, *(column[label] for column in columns)] for label in columns[0])
    return _format_table(lines, _describe_runs([each for run in runs for each in run["rounds"]]))


def _summarize_deployment(run: dict[str, Any]) -> dict[str, str]:
    medians = run["medians"]
    return {
        "Callers, and pods in the service": f"{run['pods']:,} and {run['popular_pods']:,}",
        **{
            label: number(medians[name]) if name in medians else ""
            for name, label in deployment.FIGURES.items()
            if name != deployment.NOISY_FIGURE
        },
        # A round in which the fleet did not start has no counts.
        **_summarize_failures([each for each in run["rounds"] if "figures" in each]),
    }


def render_publish(figures: Path) -> str:
    """Render the median cost of publishing a shared configuration, with a column for each setup."""
    runs = _read_result(figures, "publish")["runs"]
    lines = [["For all clients", *(run["label"] for run in runs)], ["---", *["---:"] * len(runs)]]
    lines.append(["Clients", *(f"{run['pods']:,}" for run in runs)])
    for name, label in publish.FIGURES.items():
        lines.append(
            [label, *(number(run["medians"][name]) if name in run["medians"] else "" for run in runs)]
        )
    return _format_table(lines, _describe_runs([each for run in runs for each in run["rounds"]]))


def render_replicated_fleet(figures: Path) -> str:
    """Render one row for all repetitions of each event, omitting the columns that no run has recorded."""
    runs = _read_result(figures, "replicated_fleet")["runs"]
    rows = [_summarize_events(run) for run in runs]
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    if not any("replicas" in run for run in runs):
        columns.remove("Replicas")
    lines = [columns, ["---" if column in {"Pods", "Event"} else "---:" for column in columns]]
    lines += ([row[column] for column in columns] for row in rows)
    return _format_table(lines, _describe_runs(runs, "the replicas"))


def _summarize_events(run: dict[str, Any]) -> dict[str, str]:
    outcomes = run["disruptions"]
    durations = [outcome["seconds"] for outcome in outcomes]
    moves = sum(outcome["moves"] for outcome in outcomes) / sum(
        outcome["connections"] for outcome in outcomes
    )
    row = {
        "Pods": f"{run['modeled_pods']:,} {run['application'].capitalize()}",
        "Replicas": str(run["replicas"]),
        "Event": run["event"].replace("-", " ").capitalize(),
        "Idle CPU": f"{run['idle_cpu_percent']:.0f}%",
        "CPU, mean and busiest": "",
        "Drop time": "",
        "Duration": "No recovery" if None in durations else f"{statistics.median(durations):.0f} s",
        "Moves": f"{moves:.1f}",
        "Slowest probe": f"{max(outcome['slowest_probe_seconds'] for outcome in outcomes):.1f} s",
        **_summarize_failures(outcomes),
    }
    if run["event"] == "deployment":
        mean, busiest, drop = (
            statistics.median(outcome["deployment"][field] for outcome in outcomes)
            for field in ("mean_cpu_percent", "busiest_cpu_percent", "drop_ms")
        )
        row["CPU, mean and busiest"], row["Drop time"] = f"{mean:.0f}%, {busiest:.0f}%", f"{drop:,.0f} ms"
        # A deployment lasts for a fixed time, and only its new pods open connections.
        row["Duration"] = row["Moves"] = ""
    return row


def _summarize_failures(outcomes: list[dict[str, Any]]) -> dict[str, str]:
    probes, complete, incomplete = (
        sum(outcome[field] for outcome in outcomes)
        for field in ("probes", "complete_lists", "incomplete_lists")
    )
    return {
        "Failed probes": f"{sum(len(outcome['failed_probes']) for outcome in outcomes)} of {probes:,}",
        "Incomplete lists": f"{incomplete:,} of {incomplete + complete:,}",
    }


def _describe_runs(runs: list[dict[str, Any]], servers: str = "each server") -> str:
    dates = " and ".join(sorted({run["machine"]["at"][:10] for run in runs}))
    processors = " or ".join(sorted({_describe_processor(run) for run in runs}))
    caption = f"Measured on {dates} with {servers} on one {processors} core."
    if any((run["others"] or 0) > machine.BUSY for run in runs):
        caption += " The machine was shared during the run, so only large differences are meaningful."
    return caption


def _compare(row: dict[str, Any], peer: str) -> str:
    """Describe Rollbook's result relative to a peer's, as a factor of at least 1."""
    if peer not in row["figures"]:
        return ""
    ratio = row["figures"]["Rollbook"]["median"] / row["figures"][peer]["median"]
    higher, lower = {"/s": ("faster", "slower"), "ms": ("slower", "faster"), "MiB": ("more", "less")}[
        row["unit"]
    ]
    factor, word = (ratio, higher) if ratio >= 1 else (1 / ratio, lower)
    if round(factor, 1) == 1:
        return "About the same"
    return f"{factor:.{0 if factor >= 10 else 1}f} times {word}"


def _read_result(figures: Path, benchmark: str) -> dict[str, Any]:
    result: dict[str, Any] = json.loads((figures / f"{benchmark}.json").read_text())
    return result


def _describe_processor(result: dict[str, Any]) -> str:
    return re.sub(r"\(R\)| Processor| @ .*", "", result["machine"]["processor"])


def _format_table(lines: Iterable[list[str]], caption: str) -> str:
    table = "".join(f"| {' | '.join(line)} |\n" for line in lines)
    return f"{table}\n{textwrap.fill(caption, _PAGE_WIDTH)}\n"


TABLES: Final = {
    "results": render_results,
    "peers": render_comparison,
    "grpc": render_grpc,
    "fleet": render_fleet,
    "deployment": render_deployment,
    "publish": render_publish,
    "replicas": render_replicated_fleet,
}


def fill(page: str, figures: Path) -> str:
    """Return the page with its tables regenerated from the results in ``figures``."""

    def render(block: re.Match[str]) -> str:
        # Without the blank lines, some Markdown renderers treat a marker as part of the table.
        return f"<!-- table: {block[1]} -->\n\n{TABLES[block[1]](figures)}\n<!-- end -->"

    return _GENERATED_BLOCK.sub(render, page)


def keep(measured: Path, kept: Path) -> None:
    """Copy the new results of the published benchmarks into the directory that is under version control."""
    for path in measured.glob("*.json"):
        if path.stem in PUBLISHED:
            (kept / path.name).write_text(path.read_text())


if __name__ == "__main__":
    keep(MEASURED, KEPT)
    PAGE.write_text(fill(PAGE.read_text(), KEPT))

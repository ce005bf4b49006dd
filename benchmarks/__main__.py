"""Run benchmarks, print the results, and save them in build/benchmarks."""

import argparse
import importlib
import signal
import sys
import time
from typing import Final

import uvloop

from benchmarks.harness import machine, process, report
from benchmarks.harness.comparison import Options

SUBJECTS: Final = {
    "footprint": ("startup", "memory", "cli"),
    "registry": (
        "push_latency",
        "session_beats",
        "sessions",
        "http_beats",
        "registry_lists",
        "registrations",
        "tls",
        "configs",
        "config_search",
        "checks",
        "store",
        "history",
        "encryption",
        "commands",
        "calls",
        "silence",
        "catalog_size",
        "collector",
        "pauses",
        "backups",
    ),
    "replicas": ("replicated_push", "replicated_load", "replication", "joining", "durable_writes"),
    "nacos": ("nacos_http", "nacos_udp", "nacos_grpc", "nacos_configs", "bridge"),
    "sdk": ("balancing", "queues", "deltas"),
    "sidecar": ("sidecar_lookups", "sidecar_life", "drains", "proxy", "xds", "dns_queries", "nacos_relay"),
    "cluster": ("cluster_detection", "sidecar_memory", "pods", "rollout", "endpoint_slices"),
    "capacity": ("capacity_sqlite", "capacity_etcd", "capacity_sidecar", "capacity_operator"),
}
"""The names of the benchmarks in each package."""
MODULES: Final = {
    name: f"benchmarks.{subject}.{name}" for subject, names in SUBJECTS.items() for name in names
}
CAPACITY: Final = SUBJECTS["capacity"]
"""The parts of ``capacity``. They take several minutes and gigabytes, so they run only on request."""
NAMES: Final = tuple(name for name in MODULES if name not in CAPACITY)

MIN_SCALE: Final = 0.005
OUT: Final = process.ROOT / "build" / "benchmarks"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    known = (*NAMES, "capacity", *CAPACITY)
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help=f"benchmarks to run (default: all except capacity and its parts): {', '.join(known)}",
    )
    parser.add_argument(
        "--rounds",
        type=int,
        default=Options.rounds,
        help="number of rounds for Rollbook and for its baseline",
    )
    parser.add_argument(
        "--seconds", type=float, default=Options.seconds, help="duration of each round in seconds"
    )
    parser.add_argument(
        "--scale",
        type=float,
        default=Options.scale,
        help="fraction of each limit that the capacity benchmark fills; results below 1 are not saved",
    )
    parser.add_argument(
        "--profile",
        action="store_true",
        help="profile the processes under test, which slows them down; writes to build/benchmarks/profile",
    )
    given = parser.parse_args()
    unknown = [name for name in given.names if name not in known]
    if unknown:
        parser.error(f"unknown benchmark {unknown[0]!r}: must be one of {', '.join(known)}")
    if given.rounds < 1 or given.seconds <= 0:
        parser.error("--rounds and --seconds must be positive")
    if not MIN_SCALE <= given.scale <= 1:
        parser.error(f"--scale must be between {MIN_SCALE} and 1")
    # Turn SIGTERM into SystemExit so that the ``with`` blocks stop the processes under test.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options = Options(rounds=given.rounds, seconds=given.seconds, scale=given.scale)
    machine.pin_load()
    for name in given.names or NAMES:
        for part in CAPACITY if name == "capacity" else (name,):
            _run(part, options, profile=given.profile)


def _run(name: str, options: Options, *, profile: bool) -> None:
    if profile:
        process.profile_directory = OUT / "profile" / name
    watch, began = machine.BackgroundLoad(), time.monotonic()
    try:
        result = uvloop.run(importlib.import_module(MODULES[name]).run(options))
    except process.Skipped as reason:
        print(f"{name}: skipped: {reason}\n")
        return
    others = watch.others()
    print(report.table(name, result, others))
    if profile:
        print(f"profiles: {process.profile_directory}")
    elif options.scale == 1:
        path = OUT / f"{name}.json"
        report.save(path, name, result, watch=watch, others=others, options=options)
    print(f"took {time.monotonic() - began:.0f} s\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()

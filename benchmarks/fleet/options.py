"""The command line of the fleet benchmark."""

import argparse
from pathlib import Path
from typing import Final

from benchmarks.fleet import disruptions, load
from benchmarks.fleet.installation import SETUPS
from benchmarks.fleet.stateful_set import DEFAULT_REPLICAS
from benchmarks.harness import network

DEPLOYMENT_DEFAULTS: Final = {"pods": [1000], "repeat": 3, "setups": ["production", "zones", "r-nacos"]}
PUBLISH_DEFAULTS: Final = {"repeat": 3, "setups": ["direct", "no-gzip", "relay", "r-nacos"], "patience": 60.0}
RECOVERY_DEFAULTS: Final = {"repeat": 3, "setups": ["relay"], "settle": 1.0, "idle": 1.0, "watch": 1.0}
QUICK: Final = {
    "pods": [100], "popular_pods": 20, "settle": 1.0, "idle": 2.0, "downtime": 1.0, "watch": 2.0,
    "duration": 5.0, "repeat": 1,
}  # fmt: skip


def _parse_setting(text: str) -> tuple[str, str]:
    name, value = text.split("=", 1)
    return "ROLLBOOK_" + name.upper().replace("-", "_"), value


def parse_options(description: str | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.fleet",
        description=description,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--pods", type=int, nargs="+", default=[2000], help="the fleet sizes, in multiples of 10")
    usual_setups = [setup for setup in SETUPS if setup not in {"no-gzip", "zones"}]
    add("--setups", nargs="+", choices=SETUPS, default=usual_setups, help="how the pods connect")
    add("--applications", nargs="+", choices=load.PROFILES, default=["spring"], help="what the pods run")
    add_mode = parser.add_mutually_exclusive_group().add_argument
    add_mode("--recovery", action="store_true", help="compare the restart with that of half the fleet")
    add_mode("--deployment", action="store_true", help="replace pods of a service that all pods call")
    add_mode("--publish", action="store_true", help="publish a configuration that all pods listen to")
    add_mode("--replicated", action="store_true", help="run replicas in the production setup; requires root")
    add("--popular-pods", type=int, default=200, help="the size of the popular service in a deployment")
    add("--replicas", type=int, nargs="+", default=[DEFAULT_REPLICAS], help="the numbers of replicas")
    add(
        "--modeled-pods",
        type=int,
        nargs="+",
        help="the fleet sizes that the replicas represent; with --replicated, this replaces --pods",
    )
    add(
        "--events",
        nargs="+",
        choices=disruptions.EVENTS,
        default=disruptions.EVENTS,
        help="the events to run with --replicated",
    )
    add("--repeat", type=int, default=5, help="the number of rounds, or of repetitions of each event")
    add("--duration", type=float, default=30.0, help="seconds for which a deployment event lasts")
    add(
        "--interval",
        type=float,
        default=1.0,
        help="seconds between that event's popular replacements",
    )
    add("--rate", type=int, default=200, help="the maximum number of pods to start per second")
    add("--settle", type=float, default=5.0, help="seconds between the start and the idle measurement")
    add("--idle", type=float, default=10.0, help="seconds for which the idle fleet is measured")
    add("--downtime", type=float, default=10.0, help="seconds for which the server is down")
    add("--patience", type=float, default=180.0, help="seconds to wait for the fleet to connect")
    add("--watch", type=float, default=20.0, help="seconds to keep observing after the fleet has returned")
    add(
        "--setting",
        type=_parse_setting,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting of the registry, such as max-nacos-connections=20000; can be repeated",
    )
    add(
        "--profile",
        action="store_true",
        help="write profiles to build/benchmarks/profile, and save no results",
    )
    add("--quick", action="store_true", help="do a short trial run without saving results")
    add("--r-nacos", type=Path, metavar="PROGRAM", help="the r-nacos binary; Cargo installs it if omitted")
    add("--against", type=Path, metavar="CHECKOUT", help="also run each round with this checkout's registry")
    add(network.PRIVATE_FLAG, action="store_true", help=argparse.SUPPRESS)
    modes = {"recovery": RECOVERY_DEFAULTS, "deployment": DEPLOYMENT_DEFAULTS, "publish": PUBLISH_DEFAULTS}
    for flag, defaults in (modes | {"quick": QUICK}).items():
        if getattr(parser.parse_args(), flag):
            parser.set_defaults(**defaults)
    given = parser.parse_args()
    _check_options(parser, given)
    if given.replicated:
        given.setups = ["production"]
    given.saves_results = not (given.quick or given.profile or given.recovery)
    return given


def _check_options(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if any(pods <= 0 or pods % load.PODS_PER_APPLICATION for pods in given.pods):
        parser.error(f"--pods must be positive multiples of {load.PODS_PER_APPLICATION}")
    if min(given.rate, given.repeat, given.popular_pods, given.duration, given.interval) <= 0:
        parser.error("--rate, --repeat, --popular-pods, --duration, and --interval must be positive")
    if min(given.replicas) < 3 or max(given.replicas) > 9:
        parser.error("--replicas must be between 3 and 9")
    if given.modeled_pods and not given.replicated:
        parser.error("--modeled-pods requires --replicated")
    if given.recovery and any(pods % (2 * load.PODS_PER_APPLICATION) for pods in given.pods):
        parser.error(f"with --recovery, --pods must be multiples of {2 * load.PODS_PER_APPLICATION}")
    if given.against and not (given.recovery or given.deployment or given.publish):
        parser.error("--against requires --recovery, --deployment, or --publish")
    if given.against and not (given.against / ".venv" / "bin" / "python").exists():
        parser.error(f"{given.against} has no virtual environment; run `make .venv/.dev` there")
    has_operator = not {"production", "zones"}.isdisjoint(given.setups)
    if given.publish and (has_operator or given.profile or given.applications != ["spring"]):
        parser.error(
            "--publish does not support --profile, --applications, or the production and zones setups"
        )

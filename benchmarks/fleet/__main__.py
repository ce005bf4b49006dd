"""Measure what a fleet of Nacos pods costs while it is idle, and how it returns after a restart.

The server has one core, and the pods share another. Everything runs in an isolated network namespace. The
exit status is 1 if a fleet does not return to Rollbook, a list lacks a running instance, or a probe fails.
r-nacos is only the baseline, so its problems do not affect the exit status.

With --recovery, the restart is repeated with the whole fleet and with half of it. The exit status is then
also 1 if the CPU time grows much faster than the fleet.

With --deployment, the server keeps running while the pods of a service that the whole fleet calls are
replaced. The exit status is then also 1 if a setup misses a target relative to r-nacos.

With --publish, a configuration that the whole fleet listens to changes, and then the fleet reconnects. The
exit status is 1 if a client does not receive the content, or if the direct setup misses a target.

With --replicated, several replicas share the server's core, and go through rolling restarts, replica losses,
and continuous deployments.
"""

import argparse
import itertools
import logging
import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final

import uvloop

from benchmarks.fleet import deployment, load, publish, recovery
from benchmarks.fleet.installation import REGISTRY_PYTHON, SETUPS
from benchmarks.fleet.measurements import OUT, measure_deployment, measure_replicas, measure_restart
from benchmarks.fleet.options import parse_options
from benchmarks.fleet.result_files import save_replicated_run, save_run
from benchmarks.harness import etcd, machine, network
from benchmarks.harness.report import number
from benchmarks.peers.servers import install_r_nacos
from rollbook_common.program.system_resources import raise_descriptor_limit

SAVED_OPTIONS: Final = ("downtime", "patience", "watch", "setting", "idle", "duration", "interval")


def scale_fleet(modeled_pods: int, replicas: int) -> int:
    """Return the number of simulated pods that represents a fleet, rounded to whole applications."""
    return max(1, round(modeled_pods / replicas / load.PODS_PER_APPLICATION)) * load.PODS_PER_APPLICATION


def _run(title: str, measurement: Coroutine[Any, Any, dict[str, Any]]) -> dict[str, Any]:
    """Run a measurement, print its result, and add the background load and the machine to it."""
    print(title, flush=True)
    background = machine.BackgroundLoad()
    result = uvloop.run(measurement)
    result["others"] = background.others()
    for name, value in (result.get("figures", {}) | result).items():
        if name not in {"disruptions", "figures"}:
            print(f"  {name:30} {number(value) if isinstance(value, float) else value}", flush=True)
    return result | {"machine": machine.describe()}


def _describe_run(application: str, pods: int, setup: str, given: argparse.Namespace) -> dict[str, Any]:
    options = {name: getattr(given, name) for name in SAVED_OPTIONS}
    return {
        "application": application,
        "pods": pods,
        "setup": setup,
        "label": SETUPS[setup],
        "options": options,
    }


def _run_restarts(given: argparse.Namespace) -> bool:
    """Restart each setup's server among each fleet, and return whether Rollbook passed."""
    has_passed = True
    for application, pods, setup in itertools.product(given.applications, given.pods, given.setups):
        result = _run(
            f"{pods:,} {application} pods, {setup}", measure_restart(setup, application, pods, given)
        )
        has_passed &= not result["problems"] or setup == "r-nacos"
        if "idle_cpu_percent" in result and given.saves_results:
            save_run(OUT / "fleet.json", _describe_run(application, pods, setup, given) | result)
    return has_passed


def _run_replicas(given: argparse.Namespace) -> bool:
    """Run the events for each fleet on each number of replicas, and return whether Rollbook passed."""
    has_passed = True
    sizes = given.modeled_pods or given.pods
    for application, size, count in itertools.product(given.applications, sizes, given.replicas):
        pods = scale_fleet(size, count) if given.modeled_pods else size
        title = f"{pods:,} {application} pods, which represent {pods * count:,} on {count} replicas"
        result = _run(title, measure_replicas(count, application, pods, given))
        has_passed &= not result["problems"]
        if "idle_cpu_percent" in result and given.saves_results:
            run = _describe_run(application, pods, "production", given) | result
            save_replicated_run(OUT / "replicated_fleet.json", run)
    return has_passed


def _run_rounds(
    name: str,
    figures: Mapping[str, str],
    runs: Mapping[str, dict[str, Any]],
    measure: Callable[[dict[str, Any]], Coroutine[Any, Any, dict[str, Any]]],
    given: argparse.Namespace,
) -> tuple[dict[str, dict[str, float]], bool]:
    """Run interleaved rounds. Return the medians for each key of ``runs``, and whether Rollbook passed."""
    rounds: dict[str, list[dict[str, Any]]] = defaultdict(list)
    has_passed = True
    for round_number, (column, run) in itertools.product(range(1, given.repeat + 1), runs.items()):
        fleet = f"{run['pods']:,} {run['application']} pods"
        title = f"{name.capitalize()}, {fleet}, {run['setup']}, round {round_number}"
        rounds[column].append(_run(title, measure(run)))
        # Save after each round, so that an interrupted run keeps its results.
        if given.saves_results:
            so_far = deployment.compute_medians(rounds[column], figures)
            save_run(OUT / f"{name}.json", run | {"medians": so_far, "rounds": rounds[column]})
        if run["setup"] == "r-nacos":
            continue
        has_passed &= not rounds[column][-1]["problems"]
        if given.against:
            with REGISTRY_PYTHON.set(str(given.against.absolute() / ".venv" / "bin" / "python")):
                rounds[f"{column}*"].append(_run(f"{title}, in {given.against}", measure(run)))

    medians = {column: deployment.compute_medians(each, figures) for column, each in rounds.items()}
    heading = "Medians (* in the other checkout)" if given.against else "Medians"
    print(f"\n{heading:60}", *(f"{column:>11}" for column in medians))
    for figure, label in figures.items():
        cells = (number(each[figure]) if figure in each else "-" for each in medians.values())
        print(f"{label:60}", *(f"{cell:>11}" for cell in cells))
    return medians, has_passed


def _print_verdicts(setup: str, verdicts: list[tuple[str, bool]]) -> bool:
    """Print a setup's targets, and return whether it met all of them."""
    print(f"\nTargets for the {setup} setup")
    for text, is_met in verdicts:
        print(f"  {'met' if is_met else 'MISSED':6} {text}")
    return all(is_met for _, is_met in verdicts)


def _run_recoveries(application: str, pods: int, setup: str, given: argparse.Namespace) -> bool:
    """Measure restarts with the whole fleet and half of it. Return whether Rollbook met its target."""

    async def measure(run: dict[str, Any]) -> dict[str, Any]:
        result = await measure_restart(setup, application, run["pods"], given)
        figures = {name: result.pop(name) for name in recovery.FIGURES if result.get(name) is not None}
        return result | {"figures": figures}

    runs = {f"{size} pods": _describe_run(application, size, setup, given) for size in (pods, pods // 2)}
    medians, has_passed = _run_rounds("recovery", recovery.FIGURES, runs, measure, given)
    is_met = _print_verdicts(setup, recovery.judge(*(medians[column] for column in runs)))
    return has_passed and (is_met or given.quick or setup == "r-nacos")


def _run_deployments(application: str, pods: int, given: argparse.Namespace) -> bool:
    """Replace pods in each setup, and return whether Rollbook passed and met its targets."""
    medians, has_passed = _run_rounds(
        "deployment",
        deployment.FIGURES,
        {
            setup: _describe_run(application, pods, setup, given) | {"popular_pods": given.popular_pods}
            for setup in given.setups
        },
        lambda run: measure_deployment(run["setup"], application, pods, given),
        given,
    )
    for setup, targets in deployment.TARGETS.items():
        if setup in medians and "r-nacos" in medians:
            verdicts = deployment.compare_with_targets(medians[setup], medians["r-nacos"], targets)
            has_passed &= _print_verdicts(setup, verdicts) or given.quick
    return has_passed


def _run_publishes(pods: int, given: argparse.Namespace) -> bool:
    """Publish in each setup, and return whether Rollbook passed and met its targets."""
    medians, has_passed = _run_rounds(
        "publish",
        publish.FIGURES,
        {setup: _describe_run("spring", pods, setup, given) for setup in given.setups},
        lambda run: publish.measure_publish(run["setup"], pods, given),
        given,
    )
    for setup in given.setups:
        if setup != "r-nacos":
            is_met = _print_verdicts(setup, publish.judge(setup, medians))
            # Only the direct setup must meet the targets, because it uses the same clients as r-nacos.
            has_passed &= is_met or setup != "direct" or given.quick
    return has_passed


def main() -> None:
    given = parse_options(__doc__)
    if not given.network_is_private:
        load.build_generator()
        if given.replicated:
            # Building etcd needs network access, so do it before entering the private network namespace.
            etcd.program()
        needs_r_nacos = "r-nacos" in given.setups and given.r_nacos is None
        more = ["--r-nacos", str(install_r_nacos())] if needs_r_nacos else []
        network.enter_private_network("benchmarks.fleet", *more)
    # Turn SIGTERM into SystemExit so that the ``with`` blocks stop the servers.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # The operator's client would otherwise warn about every restart.
    logging.getLogger("rollbook.client").setLevel(logging.ERROR)
    # r-nacos inherits this limit. A pod has at most five connections.
    raise_descriptor_limit(5 * (max(given.modeled_pods or given.pods) + given.popular_pods))
    machine.pin_load()
    if given.recovery:
        cases = itertools.product(given.applications, given.pods, given.setups)
        verdicts = [_run_recoveries(*case, given) for case in cases]
    elif given.deployment:
        fleets = itertools.product(given.applications, given.pods)
        verdicts = [_run_deployments(application, pods, given) for application, pods in fleets]
    elif given.publish:
        verdicts = [_run_publishes(pods, given) for pods in given.pods]
    else:
        verdicts = [_run_replicas(given) if given.replicated else _run_restarts(given)]
    sys.exit(0 if all(verdicts) else 1)


if __name__ == "__main__":
    main()

"""Tests for how the fleet benchmark judges, saves, and renders its runs."""

import dataclasses
import json

import pytest
from benchmarks import page
from benchmarks.fleet import deployment
from benchmarks.fleet.__main__ import scale_fleet
from benchmarks.fleet.disruptions import DEPLOYMENT, REPLICA_LOSS, ROLLING_RESTART, Disruption
from benchmarks.fleet.restart import Restart
from benchmarks.fleet.result_files import save_replicated_run, save_run
from benchmarks.peers.grpc_requests import OPERATIONS

MACHINE = {"at": "2027-01-02T03:04:05Z", "processor": "AMD EPYC"}
SUCCESS = Restart(
    shutdown_seconds=1.0, recovery_seconds=30.0, server_cpu_seconds=20.0, generator_cpu_seconds=5.0,
    peak_mib=300.0, attempts=7000, connections=6000, connected=6000, is_operator_missing=False,
    failed_requests=0, subscriptions=20_000, complete_lists=20_000, incomplete_lists=0, services=200,
    confirmed_services=200, probes=50, failed_probes=[], slowest_probe_seconds=0.1, last_error="",
)  # fmt: skip
PLANNED = Disruption(
    event=ROLLING_RESTART, seconds=200.0, connections=6000, moves=9600, interruptions=0, largest_share=0.75,
    overloads=0, false_losses=0, longest_logged_pause=0.3, is_operator_missing=False, failed_requests=0,
    complete_lists=60_000, incomplete_lists=0, services=200, confirmed_services=200, probes=300,
    failed_probes=[], slowest_probe_seconds=0.5,
)  # fmt: skip
DEPLOYED = deployment.Round(
    figures=dict.fromkeys(deployment.FIGURES, 100.0), idle_cpu_percent=10.0, resident_mib=200.0,
    failed_requests=0, complete_lists=50_000, incomplete_lists=0, outdated_lists=0, probes=40,
    failed_probes=[], slowest_probe_seconds=0.1,
)  # fmt: skip


def make_run(**changes):
    run = {"application": "spring", "pods": 2000, "setup": "relay", "label": "Relay", "replicas": 3}
    idle = {"idle_cpu_percent": 20.0, "resident_mib": 250.0, "kib_per_pod": 95.0}
    context = {"machine": MACHINE, "others": 0.0, "options": {"patience": 180.0}}
    return run | idle | context | dataclasses.asdict(SUCCESS) | changes


def test_a_complete_recovery_has_no_problems():
    assert SUCCESS.list_problems() == []


@pytest.mark.parametrize(
    "changes",
    [
        {"recovery_seconds": None},
        {"connected": 5999},
        {"is_operator_missing": True},
        {"incomplete_lists": 1},
        {"complete_lists": 19_999},
        {"confirmed_services": 199},
        {"services": 0, "confirmed_services": 0},
        {"probes": 0},
        {"failed_probes": ["TimeoutError()"]},
    ],
    ids=str,
)
def test_a_failure_or_missing_evidence_is_a_problem(changes):
    assert len(dataclasses.replace(SUCCESS, **changes).list_problems()) == 1


def test_later_runs_are_merged_into_the_table(tmp_path):
    for run in make_run(pods=5000, recovery_seconds=None), make_run(recovery_seconds=99.0), make_run():
        save_run(tmp_path / "fleet.json", run)
    assert page.render_fleet(tmp_path).splitlines()[2:5] == [
        "| 2,000 Spring | Relay | 20% | 250 MiB | 95 KiB | 30 s | 300 MiB | 0 of 20,000 | 0 of 50 |",
        "| 5,000 Spring | Relay | 20% | 250 MiB | 95 KiB | Over 180 s | 300 MiB | 0 of 20,000 | 0 of 50 |",
        "",
    ]


@pytest.mark.parametrize(
    "changes",
    [
        {"seconds": None},
        {"moves": 0},
        {"complete_lists": 0},
        {"incomplete_lists": 1},
        {"interruptions": 1},
        {"false_losses": 1},
        {"deployment": {"outdated_lists": 1}},
        {"confirmed_services": 199},
        {"failed_probes": ["TimeoutError()"]},
    ],
    ids=str,
)
def test_a_rolling_restart_must_show_that_clients_moved_without_harm(changes):
    assert PLANNED.list_problems() == []
    assert len(dataclasses.replace(PLANNED, **changes).list_problems()) == 1


def test_the_repetitions_of_an_event_share_a_row_that_a_later_run_replaces(tmp_path):
    lost = dataclasses.replace(PLANNED, event=REPLICA_LOSS, seconds=None, incomplete_lists=7)
    for outcomes in (PLANNED, PLANNED, lost, lost), (lost,):
        run = make_run(modeled_pods=6000, disruptions=[dataclasses.asdict(outcome) for outcome in outcomes])
        save_replicated_run(tmp_path / "replicated_fleet.json", run)
    assert page.render_replicated_fleet(tmp_path).splitlines()[2:4] == [
        "| 6,000 Spring | 3 | Rolling restart | 20% | 200 s | 1.6 | 0.5 s | 0 of 600 | 0 of 120,000 |",
        "| 6,000 Spring | 3 | Replica loss | 20% | No recovery | 1.6 | 0.5 s | 0 of 300 | 7 of 60,007 |",
    ]


def test_each_number_of_replicas_has_its_own_rows(tmp_path):
    costs = {"mean_cpu_percent": 40.0, "busiest_cpu_percent": 55.0, "drop_ms": 300.0}
    deployed = dataclasses.replace(PLANNED, event=DEPLOYMENT, deployment=costs)
    for outcome, changes in (deployed, {"replicas": 9}), (PLANNED, {"replicas": 9}), (PLANNED, {}):
        run = make_run(modeled_pods=6000, disruptions=[dataclasses.asdict(outcome)], **changes)
        save_replicated_run(tmp_path / "replicated_fleet.json", run)
    assert page.render_replicated_fleet(tmp_path).splitlines()[2:5] == [
        "| 6,000 Spring | 3 | Rolling restart | 20% |  |  | 200 s | 1.6 | 0.5 s | 0 of 300 | 0 of 60,000 |",
        "| 6,000 Spring | 9 | Rolling restart | 20% |  |  | 200 s | 1.6 | 0.5 s | 0 of 300 | 0 of 60,000 |",
        "| 6,000 Spring | 9 | Deployment | 20% | 40%, 55% | 300 ms |  |  | 0.5 s | 0 of 300 | 0 of 60,000 |",
    ]


@pytest.mark.parametrize(("replicas", "simulated"), [(3, 5000), (5, 3000), (9, 1670)])
def test_a_modeled_fleet_is_scaled_to_whole_applications(replicas, simulated):
    assert scale_fleet(15_000, replicas) == simulated


@pytest.mark.parametrize(
    "changes",
    [
        {"complete_lists": 0},
        {"incomplete_lists": 1},
        {"outdated_lists": 1},
        {"figures": {}},
        {"probes": 0},
        {"failed_probes": ["TimeoutError()"]},
    ],
    ids=str,
)
def test_a_deployment_must_show_that_every_caller_received_correct_lists(changes):
    assert DEPLOYED.list_problems() == []
    assert len(dataclasses.replace(DEPLOYED, **changes).list_problems()) == 1


def test_a_figure_has_no_median_if_a_round_could_not_measure_it():
    rounds = [{"figures": {"drop_ms": 1, "wave_cpu_ms": cpu}} for cpu in (1, 2)] + [
        {"figures": {"wave_cpu_ms": 9}}
    ]
    assert deployment.compute_medians(rounds) == {"wave_cpu_ms": 2}


def test_a_target_is_missed_if_its_ratio_is_too_high_or_was_not_measured():
    ours = {"single_megabytes": 10.0, "single_cpu_ms": 81.0, "wave_cpu_ms": 149.0}
    targets = {"single_megabytes": 0.1, "single_cpu_ms": 0.8, "wave_cpu_ms": 1.5, "drop_ms": 0.4}
    verdicts = deployment.compare_with_targets(ours, DEPLOYED.figures, targets)
    assert [is_met for _, is_met in verdicts] == [True, False, True, False]


def test_the_deployment_table_has_a_column_for_each_setup(tmp_path):
    rounds = [dataclasses.asdict(DEPLOYED) | {"machine": MACHINE, "others": 0.0}] * 3
    for setup, cpu in ("r-nacos", 205.0), ("relay", 150.0):
        medians = DEPLOYED.figures | {"wave_cpu_ms": cpu}
        run = make_run(setup=setup, label=setup, popular_pods=200, medians=medians, rounds=rounds)
        save_run(tmp_path / "deployment.json", run)
    lines = page.render_deployment(tmp_path).splitlines()
    assert lines[0] == "| For each replaced pod | relay | r-nacos |"
    assert "| CPU ms, in a wave | 150 | 205 |" in lines
    assert "| Incomplete lists | 0 of 150,000 | 0 of 150,000 |" in lines


def test_the_grpc_table_shows_the_cpu_time_and_the_rate(tmp_path):
    figures = {"Rollbook": {"median": 12_345.6, "processor_us": 80.4}}
    rows = [{"name": name, "figures": figures} for name in OPERATIONS]
    result = {"machine": MACHINE, "others": 0.0, "columns": list(figures), "rows": rows}
    (tmp_path / "grpc_requests.json").write_text(json.dumps(result))
    assert "| Health check | 80 µs, 12,346/s |\n" in page.render_grpc(tmp_path)

"""Checks the properties of the GitHub workflows that their linters do not cover."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
JOBS = {
    path.stem: yaml.safe_load(path.read_text())["jobs"] for path in (ROOT / ".github/workflows").glob("*.yml")
}
TARGETS = JOBS["ci"]["check"]["strategy"]["matrix"]["target"]


def test_every_runner_has_a_fixed_version():
    runners = {job["runs-on"] for jobs in JOBS.values() for job in jobs.values() if "runs-on" in job}
    assert {runner for runner in runners if not re.fullmatch(r"[a-z]+-[\d.]+", runner)} == set()


def test_a_release_waits_only_for_jobs_that_run_on_debian_12():
    called = [job["uses"] for job in JOBS["release"].values() if "uses" in job]
    assert called == ["./.github/workflows/ci.yml"]
    assert all(job["container"]["image"].endswith("-bookworm") for job in JOBS["ci"].values())


def test_the_workflows_run_every_target_of_the_local_checks():
    local = set(re.findall(r"^make (\S+)$", (ROOT / ".ci/run").read_text(), re.MULTILINE))
    steps = [step.get("run", "") for job in JOBS["platforms"].values() for step in job["steps"]]
    assert local <= {*TARGETS, *(step.removeprefix("make ") for step in steps)}


def test_ci_covers_every_supported_python_version():
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    supported = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
    assert re.findall(r"PYTHONS=(\S+)", "\n".join(TARGETS)) == supported
    assert f"\nPYTHONS ?= {supported[0]} {supported[-1]}\n" in (ROOT / "Makefile").read_text()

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
MAKEFILE = (ROOT / "Makefile").read_text()


def get_recipe(target):
    return re.search(rf"^{target}:.*\n((?:\t.*\n)+)", MAKEFILE, re.MULTILINE)[1]


ALL_SUITES = re.findall(r" (test[\w-]*)(?=\s)", get_recipe("test-all"))


def test_every_runner_has_a_fixed_version():
    runners = {job["runs-on"] for jobs in JOBS.values() for job in jobs.values() if "runs-on" in job}
    assert {runner for runner in runners if not re.fullmatch(r"[a-z]+-[\d.]+", runner)} == set()


def test_a_release_waits_for_ci_and_the_nightly_suites_on_debian_12():
    release = JOBS["release"]
    assert [Path(release[job]["uses"]).stem for job in release["publish"]["needs"]] == ["ci", "nightly"]
    used = {job["uses"] for job in (*JOBS["ci"].values(), *JOBS["nightly"].values())}
    assert used == {"./.github/workflows/container.yml"}
    assert JOBS["container"]["make"]["container"]["image"].endswith("-bookworm")


def test_the_workflows_run_every_target_of_the_local_checks_and_of_test_all():
    local = re.findall(r"^make (\S+)$", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    platforms = JOBS["platforms"].values()
    run_by_workflows = {
        *TARGETS,
        *JOBS["nightly"]["check"]["strategy"]["matrix"]["target"],
        *(word for job in platforms if "with" in job for word in job["with"]["target"].split()),
        *(step.get("run", "").removeprefix("make ") for job in platforms for step in job.get("steps", ())),
    }
    assert {*local, *ALL_SUITES} <= run_by_workflows


def test_test_all_runs_every_directory_that_contains_tests():
    recipes = "".join(get_recipe(target) for target in ALL_SUITES)
    directories = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/**/test_*.py")}
    assert "unit" in directories
    assert directories <= {*re.findall(r" tests/(\w+)(?=\s)", recipes)}


def test_ci_covers_every_supported_python_version():
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    supported = re.findall(r"Python :: (3\.\d+)", "\n".join(classifiers))
    assert re.findall(r"PYTHONS=(\S+)", "\n".join(TARGETS)) == supported
    assert f"\nPYTHONS ?= {supported[0]} {supported[-1]}\n" in MAKEFILE

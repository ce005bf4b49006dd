"""Tests the Dockerfile, and that the chart, images, and Python package share one version."""

import re
from pathlib import Path

import pytest
import yaml

from rollbook import __version__

ROOT = Path(__file__).parents[3]
DOCKERFILE = (ROOT / "Dockerfile").read_text()


def test_the_chart_installs_the_images_of_this_version():
    chart = yaml.safe_load((ROOT / "charts" / "rollbook" / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


@pytest.mark.parametrize("part", ["registry", "sidecar", "operator"])
def test_image_contains_only_its_own_component(part):
    stage = re.search(rf"^FROM tools AS {part}-build$(.+?)^FROM ", DOCKERFILE, re.MULTILINE | re.DOTALL)[1]
    sources = set(re.findall(r"^COPY (\w+) \./", stage, re.MULTILINE))
    assert sources == {"sdk", "common", "cli", part} | ({"bridge"} if part == "registry" else set())
    assert f"requirements/{part}.txt" in stage


@pytest.mark.parametrize("part", ["registry", "sidecar", "operator"])
def test_an_image_does_not_run_as_root(part):
    stage = re.search(rf"^FROM base AS {part}$(.+?)(?=^FROM |\Z)", DOCKERFILE, re.MULTILINE | re.DOTALL)[1]
    assert re.findall(r"^USER (.+)$", stage, re.MULTILINE) == ["65532:65532"]
    assert f'ENTRYPOINT ["rollbook-{part}"]' in stage


def test_the_standalone_image_pins_the_same_versions_as_the_other_images():
    def pins(part):
        return set(re.findall(r"^\S+==\S+", (ROOT / f"requirements/{part}.txt").read_text(), re.MULTILINE))

    sql_parser = {pin for pin in pins("operator") if pin.startswith("sqlglot==")}
    assert pins("standalone") == pins("registry") | sql_parser


def test_image_dependencies_are_pinned_by_hash():
    installs = re.findall(
        r"pip (?:--python \S+ )?install (.*?)(?:&&|$)", DOCKERFILE.replace("\\\n", " "), re.MULTILINE
    )
    assert len(installs) == 1 + 2 * 4
    assert [
        line for line in installs if "--require-hashes" not in line and "--no-deps dist/" not in line
    ] == []


def test_only_the_base_image_names_the_version_of_python():
    (line,) = re.findall(r"^.*python:?3\.\d+.*$", DOCKERFILE, re.MULTILINE)
    assert int(re.match(r"FROM python:3\.(\d+)-slim-[a-z]+", line)[1]) >= 13

"""Fixtures that run the standalone image with Docker Compose."""

import os

import pytest
from tests.containers.compose import Project
from tests.containers.engine import running_engine

from clusters.tools import which


@pytest.fixture(scope="session")
def engine():
    if os.geteuid() != 0 or not all(which(program) for program in ("apt-get", "micromamba")):
        pytest.skip("the container tests need root and micromamba on a Debian system")
    with running_engine() as running:
        yield running


@pytest.fixture
def project(engine, tmp_path):
    project = Project(engine, tmp_path)
    yield project
    if (tmp_path / "compose.yaml").exists():
        print(project.compose("logs", check=False).stdout)  # pytest shows this output if the test failed.
        project.compose("down", "--volumes", "--timeout=0")

"""The pages about the sidecar mention only existing flags, and their systemd unit is valid."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from tests.support.programs.doc_examples import ROOT

from rollbook_cli.commands import main as rollbook
from rollbook_registry.app.cli import main as registry
from rollbook_sidecar.cli import main

GUIDE = (ROOT / "docs/guides/outside-kubernetes.md").read_text()
REFERENCE = (ROOT / "docs/reference/sidecar-api.md").read_text()
UNIT = re.search(r"```ini\n(.*?)```", GUIDE, re.DOTALL)[1]


def flags_in(text):
    return {*re.findall(r"(?<![\w-])--[a-z]+(?:-[a-z]+)*", text)}


def flags_of(*programs):
    return {flag for program in programs for parameter in program.params for flag in parameter.opts}


def test_the_reference_mentions_only_existing_flags():
    assert flags_in(REFERENCE) <= flags_of(main)


def test_the_guide_mentions_only_existing_flags():
    register, dev, user, roles = (
        rollbook.get_command(click.Context(rollbook), name) for name in ("register", "dev", "user", "roles")
    )
    subcommands = [register, dev, user.commands["set"], roles.commands["set"]]
    other_programs = {"--max-time", "--silent", "--bind"}
    assert flags_in(GUIDE) <= flags_of(main, registry, *subcommands) | other_programs


def test_the_command_of_the_unit_is_accepted():
    command = re.search(r"ExecStart=\S+ (.*)", UNIT)[1]
    # Invalid flags are reported before the help is requested.
    result = CliRunner().invoke(main, [*command.split(), "--lookup-port", "70000"])
    assert result.exit_code == 2
    assert "--lookup-port" in result.output.splitlines()[-1]


def test_systemd_takes_the_unit(tmp_path):
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail("under CI a test must not be skipped: there is no systemd-analyze", pytrace=False)
        pytest.skip("there is no systemd-analyze (Debian: systemd)")
    program = Path(sys.executable).parent / "rollbook-sidecar"
    unit = tmp_path / "orders-rollbook.service"
    unit.write_text(
        UNIT.replace("/opt/rollbook/bin/rollbook-sidecar", str(program)).replace("/usr/bin/curl", "/bin/true")
    )
    (tmp_path / "orders.service").write_text("[Service]\nExecStart=/bin/true\n")
    done = subprocess.run([analyze, "verify", "--man=no", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")

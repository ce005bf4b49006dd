"""The pages about the sidecar mention only existing flags, and their systemd unit is valid."""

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


def test_sidecar_accepts_the_flags_in_the_systemd_unit():
    command = re.search(r"ExecStart=\S+ (.*)", UNIT)[1]
    # The invalid port prevents startup. If it is the reported error, the unit's own flags were accepted.
    result = CliRunner().invoke(main, [*command.split(), "--lookup-port", "70000"])
    assert result.exit_code == 2
    assert "--lookup-port" in result.output.splitlines()[-1]


@pytest.mark.slow
def test_systemd_unit_passes_verification(tmp_path):
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        if os.environ.get("CI", "").lower() in {"true", "1"}:
            pytest.fail("systemd-analyze is required in CI but is not installed", pytrace=False)
        pytest.skip("systemd-analyze is not installed (Debian package: systemd)")
    program = Path(sys.executable).parent / "rollbook-sidecar"
    unit = tmp_path / "orders-rollbook.service"
    unit.write_text(
        UNIT.replace("/opt/rollbook/bin/rollbook-sidecar", str(program)).replace("/usr/bin/curl", "/bin/true")
    )
    (tmp_path / "orders.service").write_text("[Service]\nExecStart=/bin/true\n")
    done = subprocess.run([analyze, "verify", "--man=no", unit], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")

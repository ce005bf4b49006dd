"""Tests that a failed command reads the rest of its input, because ``kubectl exec -i`` can otherwise hang."""

import io
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from rollbook_cli.commands import main as rollbook
from rollbook_common.program import logs
from rollbook_registry.tools.records.cli import main as records

INPUT = b"not a record\n" * 100_000


def test_a_failed_import_does_not_break_the_pipe(tmp_path):
    command = [Path(sys.executable).with_name("rollbook-records"), "import", tmp_path / "rulings.db"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        process.stdin.write(INPUT)
    assert process.returncode == 1


@pytest.mark.parametrize(
    ("program", "arguments", "is_read"),
    [
        (records, "import --replcae", True),
        (records, "import --input - --config missing.toml", True),
        (records, "import missing/rulings.db", True),
        (records, "reset-password --password-file=- --typo", True),
        (records, "import --input missing", False),
        (records, "import --help", False),
        (records, "export --typo", False),
        (rollbook, "-n shop config propose app.yaml --token-file missing", True),
        (rollbook, "configs put app.yaml --typo", True),
        (rollbook, "config rollout app.yaml --steps none", True),
        (rollbook, "apply -f - --typo", True),
        (rollbook, "user set alice --password-file - --typo", True),
        (rollbook, "config put app.yaml file --typo", False),
        (rollbook, "config rollout app.yaml --proposal --steps none", False),
        (rollbook, "get orders --typo", False),
        (rollbook, "config", False),
        (rollbook, "typo", False),
    ],
)
def test_only_commands_that_take_input_read_it(program, arguments, is_read, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(INPUT)))
    monkeypatch.setattr(logs, "configure_logging", lambda *_: None)
    with pytest.raises(SystemExit):
        program.main(shlex.split(arguments))
    assert sys.stdin.buffer.tell() == (len(INPUT) if is_read else 0)

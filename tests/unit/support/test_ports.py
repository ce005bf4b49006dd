"""Tests that a reserved port is not handed out again, even to another process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

CHOOSE = """
import sys
from tests.support.network import ports
print(*(ports.free_port(1000) for _ in range(300)), flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.thorough
def test_no_port_is_given_to_two_processes():
    root = Path(__file__).parents[3]
    several = [
        subprocess.Popen(
            [sys.executable, "-c", CHOOSE],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(root)},
        )
        for _ in range(3)
    ]
    chosen = [int(port) for process in several for port in process.stdout.readline().split()]
    for process in several:
        process.communicate("")
    assert len(chosen) == 900
    with_companions = chosen + [port + 1000 for port in chosen]
    assert len(set(with_companions)) == 1800

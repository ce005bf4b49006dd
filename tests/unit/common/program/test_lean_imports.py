"""Tests that servers drop the annotations of functions, and keep those of classes."""

import subprocess
import sys

import pytest
from tests.support.timeouts import LONG_TIMEOUT

CHECKS = """
import aiohttp, click
from rollbook_common.settings.command_group import CommandGroup
from rollbook_common.settings.declarations import OptionGroup, settings_command

for function in (settings_command, CommandGroup.main, click.Context.command_path.fget, click.echo):
    assert function.__annotations__ == {}, function
assert "common" in OptionGroup.__annotations__
assert "aiohttp.client" not in sys.modules
assert aiohttp.ClientSession.__module__ == "aiohttp.client"
"""


@pytest.mark.slow
@pytest.mark.parametrize("package", ["rollbook_registry", "rollbook_sidecar"])
def test_servers_keep_only_what_they_use(package):
    subprocess.run([sys.executable, "-c", f"import sys, {package}{CHECKS}"], check=True, timeout=LONG_TIMEOUT)

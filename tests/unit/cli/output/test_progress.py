"""Tests for the plans and progress bars of long operations."""

import sys

import pytest
from tests.support.programs.terminal import TerminalProcess

from rollbook_common.program import progress

pytestmark = pytest.mark.slow

WITHOUT_DELAY = """
from rollbook_cli.commands import main
from rollbook_common.program import progress
progress.DELAY = progress.REDRAW_INTERVAL = 0
main()
"""


@pytest.fixture
def source(tmp_path):
    directory = tmp_path / "source"
    directory.mkdir()
    for n in range(30):
        (directory / f"{n:02}.txt").write_text("new")
    return directory


async def test_large_import_is_summarized_without_a_bar_in_a_pipe(cli, registry, source, monkeypatch):
    monkeypatch.setattr(progress, "DELAY", 0)
    await registry.request("PUT", "/configs/28.txt", data=b"new")
    await registry.request("PUT", "/configs/29.txt", data=b"old")
    command = "config", "import", source, "--at", registry.url
    assert (await cli(*command, "--verbose", input="n\n", status=1)).stdout.count(".txt") == 29
    result = await cli(*command, "--yes")
    lines = result.stdout.splitlines()
    assert lines[1].split()[::2] == ["changed", "29.txt"]
    assert lines[21:] == [
        "... and 9 more. Use --verbose to list them all.",
        "Plan: 28 new, 1 changed, 1 unchanged",
        "29 configurations published",
    ]
    assert result.stderr == ""


async def test_bar_is_drawn_on_a_terminal_and_erased_before_other_output(registry, source):
    (source / "15.json").write_text("{")
    command = "config", "import", str(source), "--yes", "--at", registry.url
    async with TerminalProcess(sys.executable, "-c", WITHOUT_DELAY, *command) as terminal:
        await terminal.shows("31 configurations published")
    assert "\rPublishing [############------------] 16/31" in terminal.output
    assert "\r\x1b[KWarning" in terminal.output
    assert "\r\x1b[K31 configurations published" in terminal.output

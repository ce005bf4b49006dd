"""Conventions that apply to every command: ``-h``, complete summaries, nouns and ``--no-headers``."""

import re
import subprocess
import sys
from importlib.metadata import distribution

import click
import pytest
from click.testing import CliRunner

from rollbook_cli.commands import main

PROGRAMS = {
    each.name: each.load() for each in distribution("rollbook").entry_points.select(group="console_scripts")
} | {"rollbook": main}  # The entry point of the CLI is a plain function; see test_entry_point.py.


def walk(command, *path):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from walk(child, *path, name)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("width", [50, 80])
def test_short_help_option_prints_complete_summaries(program, width):
    for path, command in walk(PROGRAMS[program]):
        result = CliRunner().invoke(PROGRAMS[program], [*path, "-h"], terminal_width=width)
        assert (result.exit_code, result.output.startswith("Usage:")) == (0, True), path
        for child in getattr(command, "commands", {}).values():
            summary = "".join(child.get_short_help_str(1000).split())
            assert not summary.endswith("..."), (path, child.name)
            assert child.hidden or summary in "".join(result.output.split()), (path, child.name)


def test_commands_are_grouped_by_task_above_the_options():
    lines = CliRunner().invoke(main, ["--help"]).output.splitlines()
    headings = [line for line in lines if line.endswith(":") and line[0] != " "]
    assert (headings[0], headings[-1]) == ("Basic commands:", "Options:")
    assert lines[lines.index("Troubleshooting commands:") + 1].split()[0] == "doctor"


def test_config_commands_are_grouped_by_task():
    lines = CliRunner().invoke(main, ["config", "--help"]).output.splitlines()
    headings = [line for line in lines if line.endswith(":") and line[0] != " "]
    assert (headings[0], len(headings)) == ("Basic commands:", 5)
    assert lines[lines.index("Release commands:") + 1].split()[0] == "rollback"


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_group_lists_all_of_its_commands_above_the_options(program):
    for path, command in walk(PROGRAMS[program]):
        if isinstance(command, click.Group):
            above = CliRunner().invoke(PROGRAMS[program], [*path, "--help"]).output.partition("\nOptions:")[0]
            listed = re.findall(r"^  (\S+)  ", above, re.MULTILINE)
            visible = [name for name, child in command.commands.items() if not child.hidden]
            assert sorted(listed) == sorted(visible), path


def test_groups_have_singular_and_plural_names():
    for path, command in walk(main):
        if path and isinstance(command, click.Group):
            stem, child = path[-1].removesuffix("s"), next(iter(command.commands))
            singular, plural = (
                CliRunner().invoke(main, [*path[:-1], n, child, "-h"]) for n in (stem, f"{stem}s")
            )
            assert (singular.exit_code, singular.output) == (0, plural.output)


def test_commands_that_print_tables_accept_no_headers():
    for path, command in walk(main):
        choices = [getattr(each.type, "choices", ()) for each in command.params]
        if any("wide" in each for each in choices) or path in {("top",), ("watch",), ("config", "import")}:
            assert any("--no-headers" in each.opts for each in command.params), path


@pytest.mark.slow
def test_startup_loads_no_slow_packages():
    code = "import sys, rollbook_cli.commands; assert not {'aiohttp', 'yaml', 'pygments'} & {*sys.modules}"
    subprocess.run([sys.executable, "-c", code], check=True)

"""The grouped output of ``--help`` and ``--help-all``."""

import dataclasses
import fnmatch
import re
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from rollbook_bridge.cli import main as bridge
from rollbook_common.settings.declarations import OptionGroup, setting, settings_command
from rollbook_operator.cli import main as operator
from rollbook_operator.webhook.cli import main as webhook
from rollbook_registry.app.cli import main as registry
from rollbook_sidecar.cli import main as sidecar

GENERAL = ["--version", "--check-config", "--print-config", "--config", "--help-all", "--help"]
TWO_SCREENS = 100

each_program = pytest.mark.parametrize(
    "program", [registry, sidecar, operator, webhook, bridge], ids=lambda program: program.name
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class DocumentedSettings:
    """Settings whose declarations cover each part of the help text."""

    name: str = setting(..., "Name of the server.")
    port: int = setting(
        80, "Port, e.g. 8080. Zero picks one.", formula="Aim high.", danger="May be taken.", also="--listen"
    )
    store_path: str = setting("", "Path of the store.")
    store_timeout: float = setting(1.0, "Timeout of the store.", unit="s")
    store_log: bool = setting(default=False, help="Whether to log writes.")
    forgotten: int = setting(0, "Not assigned to a group.")
    store_tries: int = setting(3, "A protocol constant.", hidden=True)


GROUPS = (
    OptionGroup("Server", common="--port", advanced="--name"),
    OptionGroup("Storage", common="--store-path", advanced="--store-*"),
    OptionGroup("Logging", advanced="--store-log"),
)


def sample(run=pytest.fail, groups=GROUPS):
    return settings_command("sample", DocumentedSettings, summary="A sample.", version="0", groups=groups)(
        run
    )


def show(program, *arguments, env=None):
    result = CliRunner().invoke(program, arguments, env=env, terminal_width=78)
    assert result.exit_code == 0, result.output
    return result.output


def sections(text):
    """Return the flags that are listed under each heading."""
    found = re.findall(r"^(\S.*):\n((?:  .*\n)+)", text, re.MULTILINE)
    return {title: re.findall(r"^  (?:-h, )?(--[\w-]+)", body, re.MULTILINE) for title, body in found}


def test_help_lists_the_common_and_required_options():
    assert sections(show(sample(), "--help")) == {
        "Server": ["--port", "--name"],
        "Storage": ["--store-path"],
        "General": GENERAL,
    }


def test_help_all_lists_every_option_once():
    assert sections(show(sample(), "--help-all")) == {
        "Server": ["--port", "--name"],
        "Storage": ["--store-path", "--store-timeout"],
        "Logging": ["--store-log"],
        "Other options": ["--forgotten"],
        "General": GENERAL,
    }


def test_help_shows_the_first_sentence_and_the_default():
    text = " ".join(show(sample(), "--help").split())
    assert "--port INTEGER Port, e.g. 8080. [default: 80]" in text
    assert "Name of the server. [required]" in text
    assert "Use --help-all" in text


def test_help_all_shows_the_whole_description():
    text = " ".join(show(sample(), "--help-all").split())
    assert "--port, --listen INTEGER Port, e.g. 8080. Zero picks one." in text
    assert "Tuning: Aim high. Warning: May be taken. [env var: ROLLBOOK_PORT, ROLLBOOK_LISTEN;" in text
    assert "Use --help-all" not in text


@pytest.mark.parametrize("flag", ["--help", "--help-all"])
def test_help_is_shown_even_if_the_settings_are_invalid(flag):
    assert "Usage:" in show(sample(), "--port=x", flag, env={"ROLLBOOK_STORE_PAHT": "x"})


def test_advanced_options_are_still_parsed_suggested_and_completed():
    seen = []
    program = sample(seen.append)
    show(program, "--name=n", "--store-timeout=2s", env={"ROLLBOOK_FORGOTTEN": "3"})
    assert seen == [DocumentedSettings(name="n", store_timeout=2.0, forgotten=3)]
    assert "--store-timeout" in CliRunner().invoke(program, ["--store-timout=2s"]).output
    completions = program.shell_complete(click.Context(program), "--store-t")
    assert [item.value for item in completions] == ["--store-timeout"]


def test_a_program_without_groups_lists_everything_in_help():
    text = show(sample(groups=()), "--help")
    assert "--forgotten" in text
    assert "--help-all" not in text


def test_a_hidden_setting_is_accepted_but_shown_only_if_it_is_set():
    for flag in ("--help", "--help-all", "--print-config"):
        assert "store-tries" not in show(sample(), "--name", "a", flag)
    assert "store-tries = 5" in show(sample(), "--name", "a", "--store-tries", "5", "--print-config")
    environment = {"ROLLBOOK_STORE_TRIES": "7"}
    assert "store-tries = 7" in show(sample(), "--name", "a", "--print-config", env=environment)


@each_program
def test_help_fits_on_two_screens(program):
    assert len(show(program, "--help").splitlines()) <= TWO_SCREENS


@each_program
def test_every_option_of_a_program_is_in_one_group(program):
    listed = sections(show(program, "--help-all"))
    assert "Other options" not in listed, "add the new setting to OPTION_GROUPS"
    commands = ["--notify-test"] if program.name == "rollbook-registry" else []
    assert sorted(flag for flags in listed.values() for flag in flags) == sorted(
        [*program.setting_flags, *GENERAL, *commands]
    )


@each_program
def test_groups_name_only_existing_options(program):
    for group in program.groups:
        assert set(group.common.split()) <= set(program.setting_flags)
        for pattern in group.advanced.split():
            assert fnmatch.filter(program.setting_flags, pattern), pattern


@pytest.mark.slow
def test_the_renderer_is_not_imported_at_startup():
    code = "import sys, rollbook_sidecar.cli; print(*sys.modules)"
    assert "settings_help" not in subprocess.check_output([sys.executable, "-c", code], text=True)

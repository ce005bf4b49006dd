"""Settings as flags and environment variables, and errors about invalid values."""

import dataclasses
from pathlib import Path

import pytest
from click.testing import CliRunner

from rollbook.errors import bad_value
from rollbook_common.settings.declarations import list_settings, setting, settings_command
from rollbook_common.settings.parsing import ACCEPTED_DURATION, ACCEPTED_INTEGER, ACCEPTED_NUMBER


@dataclasses.dataclass(frozen=True, kw_only=True)
class BoundedSettings:
    """Settings with bounds, choices, and a rule that spans two fields."""

    name: str = setting(..., "Must be given.")
    port: int = setting(80, "A port.", minimum=0, maximum=65535)
    wait: float = setting(5.0, "How long.", unit="s", minimum=1.0, maximum=60.0)
    share: float = setting(0.5, "How much.", minimum=0.0, maximum=1.0)
    mode: str = setting("a", "Which.", choices=("a", "b"), danger="b is worse.")
    items: tuple[str, ...] = setting((), "Several.")
    place: Path = setting(Path("x"), "Where.")
    loud: bool = setting(default=False, help="Whether.")

    def __post_init__(self):
        if self.name == self.mode:
            raise bad_value("--name", self.name, "anything but the mode")


@pytest.fixture
def run():
    def run(*arguments, **environment):
        seen = []
        program = settings_command("sample", BoundedSettings, summary="A sample.", version="1.2.3")(
            seen.append
        )
        result = CliRunner().invoke(
            program, arguments, env={f"ROLLBOOK_{k}": v for k, v in environment.items()}
        )
        return result, (seen[0] if seen else None)

    return run


def test_defaults(run):
    result, settings = run("--name", "n")
    assert result.exit_code == 0
    assert settings == BoundedSettings(name="n")


def test_flags_and_variables_are_equivalent(run):
    flags = [
        "--name",
        "n",
        "--port",
        "1",
        "--wait",
        "2s",
        "--share",
        "0.25",
        "--mode",
        "b",
        "--items",
        "p,,q",
        "--place",
        "/y",
        "--loud",
        "true",
    ]
    by_flags = run(*flags)[1]
    by_environment = run(
        NAME="n", PORT="1", WAIT="2s", SHARE="0.25", MODE="b", ITEMS="p, q", PLACE="/y", LOUD="true"
    )[1]
    assert by_flags == by_environment
    assert by_flags == BoundedSettings(
        name="n", port=1, wait=2.0, share=0.25, mode="b", items=("p", "q"), place=Path("/y"), loud=True
    )


def test_values_are_parsed_leniently(run):
    values = {"port": "5,000", "wait": "0m 30s", "mode": "B", "loud": "Yes"}
    expected = BoundedSettings(name="n", port=5000, wait=30.0, mode="b", loud=True)
    assert run("--name", "n", *(part for k, v in values.items() for part in (f"--{k}", v)))[1] == expected
    assert run("--name", "n", **{k.upper(): v for k, v in values.items()})[1] == expected


def test_flag_overrides_variable(run):
    assert run("--port", "1", NAME="n", PORT="2")[1].port == 1


@pytest.mark.parametrize(
    ("field", "value", "accepted"),
    [
        ("port", "65536", f"{ACCEPTED_INTEGER} between 0 and 65535"),
        ("port", "x", f"{ACCEPTED_INTEGER} between 0 and 65535"),
        ("port", "8080.5", f"{ACCEPTED_INTEGER} between 0 and 65535"),
        ("wait", "0.5s", f"{ACCEPTED_DURATION} (between 1 and 60 s)"),
        ("wait", "2 weeks", f"{ACCEPTED_DURATION} (between 1 and 60 s)"),
        ("share", "1.5", f"{ACCEPTED_NUMBER} (between 0 and 1)"),
        ("share", "nan", f"{ACCEPTED_NUMBER} (between 0 and 1)"),
        ("share", "0,5", f"{ACCEPTED_NUMBER} (between 0 and 1)"),
        ("mode", "c", "a or b"),
        ("loud", "perhaps", "true or false"),
    ],
)
def test_invalid_value_exits_with_status_2_and_lists_accepted_values(run, field, value, accepted):
    by_flag, ran = run("--name", "n", f"--{field}", value)
    assert (by_flag.exit_code, ran) == (2, None)
    assert f"--{field}" in by_flag.output
    assert f"Error: invalid --{field} {value!r}: must be {accepted}\n" in by_flag.output
    by_variable, ran = run("--name", "n", **{field.upper(): value})
    assert (by_variable.exit_code, ran) == (2, None)
    assert f"--{field}" in by_variable.output
    assert f"(set by ROLLBOOK_{field.upper()})" in by_variable.output


def test_missing_required_setting_is_reported_with_flag_and_variable(run):
    result, _ = run()
    assert result.exit_code == 2
    assert "--name" in result.output
    assert "ROLLBOOK_NAME" in result.output


def test_conflicting_settings_exit_with_status_2(run):
    result, ran = run("--name", "a")
    assert (result.exit_code, ran) == (2, None)
    assert bad_value("--name", "a", "anything but the mode").detail in result.output


def test_unknown_flag_is_rejected(run):
    result, ran = run("--name", "n", "--prot", "1")
    assert (result.exit_code, ran) == (2, None)
    assert "--port" in result.output


def test_help_shows_default_warning_and_variable(run):
    text = " ".join(run("--help")[0].output.split())
    assert "Warning: b is worse." in text
    assert "ROLLBOOK_WAIT" in text
    assert "default: 5.0" in text
    assert "1.2.3" in run("--version")[0].output


def test_every_setting_is_declared_with_flag_and_variable():
    port = next(d for d in list_settings(BoundedSettings) if d.field == "port")
    assert (port.flag, port.variable, port.default) == ("--port", "ROLLBOOK_PORT", 80)
    assert next(d for d in list_settings(BoundedSettings) if d.field == "name").default is ...

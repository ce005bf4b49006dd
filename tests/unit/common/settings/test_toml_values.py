"""Every setting of every program accepts its natural TOML type, and no empty value has a hidden meaning."""

import functools
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from rollbook_bridge.settings import BridgeSettings
from rollbook_common.settings.declarations import list_settings, settings_command
from rollbook_operator.settings import OperatorSettings
from rollbook_operator.webhook.settings import WebhookSettings
from rollbook_registry.app.settings import RegistrySettings
from rollbook_sidecar.settings import SidecarSettings
from rollbook_sidecar.settings_formats import parse_metadata

pytestmark = pytest.mark.slow

PROGRAMS = (RegistrySettings, SidecarSettings, OperatorSettings, WebhookSettings, BridgeSettings)


@pytest.fixture
def run(tmp_path):
    seen = []

    @functools.cache
    def prepare(program):
        """Return the command and its required settings. They are cached because they are slow to build."""
        command = settings_command("program", program, summary="", version="0")(seen.append)
        return command, [item for item in list_settings(program) if item.default is ...]

    def run(program, *arguments, file="", **environment):
        """Return the output and the settings, which are ``None`` if the program rejected them."""
        command, required = prepare(program)
        lines = [f'{item.key} = "{item.key}"' for item in required if f"\n{item.key} =" not in f"\n{file}"]
        (tmp_path / "settings.toml").write_text("\n".join([*lines, file]))
        seen.clear()
        result = CliRunner().invoke(
            command,
            ["--config", str(tmp_path / "settings.toml"), *arguments],
            env=environment,
            catch_exceptions=False,
        )
        return result.output, seen[0] if seen else None

    return run


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_default_can_be_written_in_its_natural_type(run, program):
    lines = []
    for item in list_settings(program):
        value = str(item.default) if isinstance(item.default, Path) else item.default
        if (isinstance(value, str) and value.isdigit()) or (isinstance(value, float) and value.is_integer()):
            value = int(value)
        if value not in {None, ...}:
            lines.append(f"{item.key} = {json.dumps(value)}")
    output, settings = run(program, file="\n".join(lines))
    assert settings is not None, output
    assert settings == run(program)[1]


@pytest.mark.parametrize("program", PROGRAMS)
def test_every_list_can_be_written_as_an_array(program):
    for item in list_settings(program):
        if "comma-separated" in item.meta.help.lower() or item.type == tuple[str, ...]:
            assert item.parse_setting_value(["a", "b"]) == item.parse_setting_value("a,b"), item.key


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_value_of_any_type_is_accepted_or_rejected_with_the_accepted_form(program):
    values = [True, 1, 10**400, 0.5, "", "\0", [], [1], [[]], {}, {"a": {"b": []}}, {"a": "b"}]
    for item in list_settings(program):
        for value in values:
            try:
                item.parse_setting_value(value)
            except ValueError as error:
                assert ": must be " in str(error)  # noqa: PT017  # valid input is an acceptable outcome too


@pytest.mark.parametrize(
    ("program", "file", "flag"),
    [
        (SidecarSettings, "port = 8080", "--ports=8080"),
        (SidecarSettings, "ports = [8080]", "--ports=8080"),
        (SidecarSettings, 'ports = ["http=80", "grpc=90"]', "--ports=http=80,grpc=90"),
        (SidecarSettings, "[ports]\nhttp = 80\ngrpc = 90", "--ports=http=80,grpc=90"),
        (SidecarSettings, "ports = 1\nconfigs-mode = 600", "--ports=1 --configs-mode=600"),
        (SidecarSettings, "ports = 1\nconfigs-mode = 0o644", "--ports=1 --configs-mode=0644"),
        (RegistrySettings, 'dashboard-links = {Logs = "https://a/b"}', "--dashboard-links=Logs=https://a/b"),
        (WebhookSettings, 'sidecar-registry = ["a", "b"]', "--sidecar-registry=a,b"),
    ],
)
def test_a_typed_value_is_equivalent_to_the_flag(run, program, file, flag):
    common = ["--service=orders"] if program is SidecarSettings else []
    output, settings = run(program, *common, file=file)
    assert settings is not None, output
    assert settings == run(program, *common, *flag.split())[1]


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ('metadata = {a="b"}', {"a": "b"}),
        ('metadata = ["a=b,c", "d=e=f"]', {"a": "b,c", "d": "e=f"}),
        ("[metadata]\nversion = 1.10\nn = 2\ncanary = true", {"version": "1.10", "n": "2", "canary": "true"}),
        ('metadata = {app.kubernetes.name = "a,b"}', {"app.kubernetes.name": "a,b"}),
    ],
)
def test_metadata_can_be_a_table(run, file, expected):
    assert parse_metadata(run(SidecarSettings, file=file)[1].metadata) == expected


def test_sidecar_resources_can_be_a_table(run):
    settings = run(WebhookSettings, file='[sidecar-resources.requests]\ncpu = 0.5\nmemory = "48Mi"')[1]
    assert settings.parse_sidecar_resources() == {"requests": {"cpu": "0.5", "memory": "48Mi"}}


@pytest.mark.parametrize(
    "line",
    [
        "configs-mode = 420",  # equal to 0o644
        "configs-mode = 0o1200",  # equal to 640
        "configs-mode = 0o777",
        "ports = 1979-05-27",
        'metadata = {a.b = 1, "a.b" = 2}',
        "metadata = {a = [1]}",
    ],
)
def test_an_ambiguous_value_is_rejected(run, line):
    output, settings = run(SidecarSettings, file=line)
    assert (settings, f"invalid {line.split()[0]} " in output) == (None, True)


@pytest.mark.parametrize(
    "line", ["metadata" + ".a" * 2000 + " = 1", "ports = " + "[" * 2000], ids=["key", "array"]
)
def test_deep_nesting_is_rejected(run, line):
    output, settings = run(SidecarSettings, file=line)
    assert settings is None
    assert "nested too deeply (the limit is 100 levels)" in output


@pytest.mark.parametrize("program", PROGRAMS)
def test_an_empty_value_is_rejected_unless_it_turns_something_off(run, program):
    for item in list_settings(program):
        # The sidecar uses the names of its instance only if it registers one.
        extra = ["--service=orders", "--ports=1"] if program is SidecarSettings else []
        if item.default not in {"", ()} and item.key != "instance-id":
            output, settings = run(program, *extra, f"{item.flag}=")
            assert settings is None, item.flag
            assert item.flag in output
        if item.is_path:
            assert "must be a string that contains a path" in run(program, file=f'{item.key} = ""')[0]


@pytest.mark.parametrize("blank", ["", "\r"])
def test_empty_variable_is_unset_and_warns_if_a_default_applies(run, blank):
    output, settings = run(RegistrySettings, ROLLBOOK_DATA_DIR=blank, ROLLBOOK_ETCD_CA_FILE=blank)
    assert settings == RegistrySettings()
    assert output == "Warning: ROLLBOOK_DATA_DIR is empty, so --data-dir is taken from its default\n"

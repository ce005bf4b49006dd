"""The registry's settings: flags, environment, and the errors for invalid combinations."""

import pytest
from click.testing import CliRunner

from rollbook.errors import Problem
from rollbook_common.settings.declarations import list_settings, settings_command
from rollbook_registry.app.settings import RegistrySettings


@pytest.fixture
def run():
    def run(*arguments, **environment):
        seen = []
        program = settings_command("rollbook-registry", RegistrySettings, summary="s", version="0")(
            seen.append
        )
        # Simulate running outside Kubernetes, unless the test sets this variable.
        outside = {"KUBERNETES_SERVICE_HOST": None}
        outside.update(dict.fromkeys(d.variable for d in list_settings(RegistrySettings)))
        result = CliRunner().invoke(program, arguments, env={**outside, **environment})
        return result, (seen[0] if seen else None)

    return run


def test_defaults_match_the_documented_values(run):
    result, settings = run()
    assert result.exit_code == 0
    assert (settings.host, settings.http_port, settings.session_port) == ("127.0.0.1", 8848, 7848)
    assert (settings.grpc_port, settings.nacos_grpc) == (9848, True)
    assert (settings.heartbeat_interval, settings.unhealthy_after, settings.remove_after) == (5.0, 15.0, 30.0)
    assert (settings.auth, settings.audience) == ("auto", "rollbook")
    assert not settings.needs_identity


def test_wildcard_host_becomes_ipv6_in_an_ipv6_kubernetes_cluster(run):
    everywhere = ("--host", "0.0.0.0", "--auth", "kubernetes")
    assert run(*everywhere)[1].host == "0.0.0.0"
    assert run(*everywhere, KUBERNETES_SERVICE_HOST="10.96.0.1")[1].host == "0.0.0.0"
    assert run(*everywhere, KUBERNETES_SERVICE_HOST="fd00:10:96::1")[1].host == "::"
    assert run(KUBERNETES_SERVICE_HOST="fd00:10:96::1")[1].host == "127.0.0.1"


def test_environment_variables_are_equivalent_to_flags(run):
    timings = ["--unhealthy-after", "2s", "--remove-after", "4s", "--heartbeat-interval", "500ms"]
    by_flags = run(*timings, "--data-dir", "/d")[1]
    assert by_flags.unhealthy_after == 2.0
    by_environment = run(
        ROLLBOOK_UNHEALTHY_AFTER="2", ROLLBOOK_REMOVE_AFTER="4000ms", ROLLBOOK_HEARTBEAT_INTERVAL="0.5s",
        ROLLBOOK_DATA_DIR="/d",
    )[1]  # fmt: skip
    assert by_environment == by_flags


@pytest.mark.parametrize(
    ("flags", "flag", "accepted"),
    [
        (["--http-port", "70000"], "--http-port", "an integer between 0 and 65535"),
        (["--grpc-port", "-1"], "--grpc-port", "an integer between 0 and 65535"),
        (["--nacos-grpc", "perhaps"], "--nacos-grpc", "must be true or false"),
        (["--unhealthy-after", "soon"], "--unhealthy-after", "a duration such as 500ms, 15s"),
        (["--expiry-tick", "2s"], "--expiry-tick", "between 0.01 and 1 s"),
        (["--auth", "perhaps"], "--auth", "auto, kubernetes, users or none"),
        (["--log-level", "loud"], "--log-level", "debug, info, warning or error"),
        (["--max-entries", "0"], "--max-entries", "an integer between 1 and"),
        (["--operator-account", "operator"], "--operator-account", "NAMESPACE/NAME"),
        (["--unhealthy-after", "40s"], "--unhealthy-after", "at most --remove-after (30 s)"),
        (["--heartbeat-interval", "15s"], "--heartbeat-interval", "less than --unhealthy-after (15 s)"),
        (
            ["--host", "0.0.0.0"],
            "--host",
            (
                "a loopback address unless you choose an authentication mode: use --auth users to require "
                "logins, or --auth none"
            ),
        ),
    ],
)
def test_invalid_value_names_its_flag_and_exits_with_status_2(run, flags, flag, accepted):
    result, settings = run(*flags)
    assert (result.exit_code, settings) == (2, None)
    assert flag in result.output
    assert accepted in result.output


def test_invalid_value_names_its_environment_variable(run):
    result, _ = run(ROLLBOOK_HTTP_PORT="x")
    assert result.exit_code == 2
    assert "ROLLBOOK_HTTP_PORT" in result.output


@pytest.mark.parametrize(
    ("flags", "in_cluster", "needed"),
    [
        ([], True, True),
        (["--host", "0.0.0.0"], True, True),
        (["--auth", "none", "--host", "0.0.0.0"], True, False),
        (["--auth", "none", "--host", "0.0.0.0"], False, False),
        (["--auth", "kubernetes", "--host", "0.0.0.0"], False, True),
        (["--host", "::1"], False, False),
    ],
)
def test_an_identity_is_required_in_a_cluster_or_by_option(run, monkeypatch, flags, in_cluster, needed):
    environment = {"KUBERNETES_SERVICE_HOST": "10.96.0.1"} if in_cluster else {}
    result, settings = run(*flags, **environment)
    assert result.exit_code == 0, result.output
    if in_cluster:
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    else:
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert settings.needs_identity is needed


def test_settings_created_in_code_are_validated():
    with pytest.raises(Problem) as refused:
        RegistrySettings(unhealthy_after=31.0)
    assert refused.value.field == "--unhealthy-after"


def test_every_setting_has_help_text_and_an_unreserved_variable_name():
    for setting in list_settings(RegistrySettings):
        assert setting.meta.help.endswith(".")
        # Kubernetes injects variables with these prefixes for Services named rollbook and rollbook-registry.
        assert not setting.variable.startswith(
            ("ROLLBOOK_PORT", "ROLLBOOK_SERVICE_HOST", "ROLLBOOK_SERVICE_PORT", "ROLLBOOK_REGISTRY_")
        )

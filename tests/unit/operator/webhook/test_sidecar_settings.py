"""Tests the sidecar settings that come from the chart and from a pod's annotation."""

import pytest
from click.testing import CliRunner
from tests.support.kubernetes.injected_pods import apply, env_of, make_unscheduled_pod

from rollbook.errors import Problem
from rollbook_common.settings.declarations import list_settings
from rollbook_operator.core.sidecar_settings import TUNABLE_SETTINGS
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_operator.webhook.settings import WebhookSettings
from rollbook_sidecar.cli import main as sidecar_command
from rollbook_sidecar.settings import SidecarSettings


def inject(pod, text, defaults="", **annotations):
    made = make_unscheduled_pod(pod)
    given = {"sidecar-settings": text, **annotations}
    made["metadata"]["annotations"] |= {f"rollbook.io/{name}": value for name, value in given.items()}
    webhook = WebhookSettings(sidecar_image="sidecar", sidecar_registry="registry", sidecar_settings=defaults)
    result = inject_sidecar(made, webhook.create_sidecar_settings(), "secret")
    return apply(made, result.patch), [result.denial] if result.denial else result.warnings


@pytest.mark.parametrize("separator", [",", ", ", "\n", ",\n"])
def test_annotation_is_merged_over_the_chart_settings(pod, separator):
    text = separator.join(["proxy-hosts=a,b", "proxy-answer-timeout=2m", "outlier-failures=9", ""])
    injected, warnings = inject(pod, text, "proxy-answer-timeout=5s,proxy-tries=1")
    assert warnings == []
    env = {name: value for name, value in env_of(injected).items() if isinstance(value, str)}
    done = CliRunner().invoke(sidecar_command, ["--print-config"], env=env | {"ROLLBOOK_TOKEN_FILE": None})
    assert done.exit_code == 0, done.output
    for line in ('proxy-hosts = ["a", "b"]', "proxy-tries = 1", "outlier-failures = 9"):
        assert line in done.output
    assert env["ROLLBOOK_PROXY_ANSWER_TIMEOUT"] == "2m"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("proxy-trys=1", "did you mean proxy-tries?"),
        ("proxy-tries=0", "proxy-tries is an integer between 1 and"),
        ("proxy-deadline=soon", "proxy-deadline is a duration"),
        ("strategy=fastest", "strategy is one of"),
        ("log-level=", "log-level is debug"),
        ("outlier-time=1s,outlier-time=2s", "sets outlier-time only once"),
        ("proxy", "NAME=VALUE such as"),
        ("proxy-hosts=a\0", "NAME=VALUE such as"),
        pytest.param("proxy-hosts=" + "a" * 9000, "at most 8192 characters", id="too long"),
    ],
)
def test_an_invalid_setting_is_explained_and_never_reaches_a_sidecar(pod, text, message):
    injected, (warning,) = inject(pod, text)
    assert not injected["spec"].get("initContainers")
    assert message in warning
    with pytest.raises(Problem, match="invalid --sidecar-settings"):
        inject(pod, "", text)


def test_settings_that_the_webhook_controls_cannot_be_overridden(pod):
    injected, _ = inject(pod, "", configs="app.yaml", xds="true", subscribe="stock")
    names = {item.key for item in list_settings(SidecarSettings) if item.variable in env_of(injected)}
    assert names > {"owner", "ip", "registry", "token-file", "drain-secret"}
    for name in names | {"hooks-port", "hooks-host", "lookup-port", "lookup-host", "registry-ca", "config"}:
        assert name not in TUNABLE_SETTINGS
        _, (warning,) = inject(pod, f"{name}=1")
        assert "not a setting that can be changed here" in warning


@pytest.mark.parametrize(("name", "annotation"), [("max-services", "subscribe"), ("max-configs", "configs")])
def test_limit_below_the_number_of_requested_items_is_reported(pod, name, annotation):
    injected, (denial,) = inject(pod, "", f"{name}=1", **{annotation: "a,b"})
    assert not injected["spec"].get("initContainers")
    assert f"{name} is 1" in denial

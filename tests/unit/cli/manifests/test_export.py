"""``rollbook export`` is either complete or fails, and ``rollbook apply`` reproduces what it prints."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.configs.manifests import Cli, config, login, manifest
from tests.support.registry.logins import start_with_users

from rollbook.model.configs import make_config_key
from rollbook_cli.manifests.schema import Configuration, make_resource_name
from rollbook_cli.manifests.yaml_documents import parse_yaml
from rollbook_cli.output.yaml_output import format_yaml

pytestmark = pytest.mark.slow

EVERYTHING = [
    manifest("Namespace", "titled", title="测试", maxInstances=5),
    manifest("ServicePolicy", namespace="policies", service="s", balancing={"slowStart": "1234.5678s"}),
    manifest("ExternalInstance", namespace="instances", service="s", ip="127.0.0.1", port=1,
             check={"type": "none", "timeout": "0.00001s"}),
    manifest("InstanceOverride", namespace="overrides", service="s", instance="10.0.0.1:1:DEFAULT",
             weight=0.5),
    config("app", namespace="configs", type="yaml", text="\ufeffa: 1\r\n", description="测" * 1024,
           tags=[" padded ", "b"], app="shop"),
    config("b.txt", namespace="configs", text="\x1b[0m\x7f\x85\u2028😀\n\n", use="u", effect="e", schema="s",
           encryptedDataKey="key"),
    config("notes.txt", namespace="configs", group="rollbook-apply"),
    manifest("GrayRelease", namespace="configs", dataId="app", ips=["10.0.0.2", "10.0.0.1"], text="a: 2\n"),
    manifest("GrayRelease", namespace="grays", dataId="new", tag="canary", text="x", encryptedDataKey="key"),
]  # fmt: skip


def specs(manifests):
    return [(each["kind"], each["spec"]) for each in manifests]


@pytest.mark.parametrize("output", ["yaml", "json"])
async def test_an_export_reproduces_everything_in_an_empty_registry(start, tmp_path, monkeypatch, output):
    monkeypatch.setattr("rollbook.net.http_client.MAX_PAGE_SIZE", 2)
    source, target = [Cli(await start(data_dir=tmp_path / name)) for name in ("source", "target")]
    await source.apply(EVERYTHING, "--prune", "all")
    exported = await source.run("export", "-A", "--configs", "-o", output)
    assert exported.stderr == ""
    await target.run("apply", "-f", "-", input=exported.stdout_bytes)
    assert specs(await target.export()) == specs(EVERYTHING)
    assert "No changes" in (await target.apply(EVERYTHING)).stdout


@settings(max_examples=100, deadline=None)
@given(st.text(st.characters(codec="utf-8")) | st.text(" \t\n\r#-:a\x85\ufeff"))
def test_any_text_survives_the_yaml_format(text):
    value = {"spec": {"text": text, "metadata": {text[:50]: [text]}}}
    assert [each.value for each in parse_yaml("---\n".join([format_yaml(value)] * 2))] == [value, value]


async def test_a_gray_release_is_validated_changed_and_pruned(registry):
    cli, gray = Cli(registry), manifest("GrayRelease", dataId="a", tag="t", text="one")
    await cli.apply([config("a"), gray], "--dry-run")
    assert await cli.export() == []
    await cli.apply([config("a"), gray], "--prune", "app")
    gray["spec"]["text"] = "two"
    await cli.apply([config("a"), gray], "--prune", "app")
    assert (await cli.run("config", "get", "a", "--tag", "t")).stdout == "two"
    await cli.apply([config("a")], "--prune", "app")
    assert (await cli.run("config", "get", "a", "--tag", "t")).stdout == "content"


async def test_an_export_of_everything_fails_if_permissions_may_hide_records(start, tmp_path):
    registry = await start_with_users(lambda **more: start(service_roles=False, **more))
    root, ann = (Cli.as_user(registry, name, tmp_path) for name in ("root", "ann"))
    gray = manifest("GrayRelease", namespace="secret", dataId="a", tag="t", text="x")
    await root.apply([config("a", namespace="shop"), config("a", namespace="secret"), gray])
    role = {"users": ["ann"], "grants": [{"access": "read", "namespace": "shop"}]}
    await registry.request("PUT", "/roles/a", json=role, headers=login("root"))
    result = await ann.run("export", "-A", "--configs", status=1)
    assert "configurations may be missing" in result.stderr
    assert "secret" not in result.output
    assert (await ann.run("export", "-n", "shop", "--configs")).stderr == ""
    assert "may be missing" in (await ann.run("export", "-n", "secret", "--configs")).stderr
    assert len(await root.export()) == 4


async def test_an_export_fails_if_a_stored_configuration_is_corrupted(registry):
    cli = Cli(registry)
    await cli.apply([config("a")])
    registry.server.configs.catalog.unreadable = frozenset({make_config_key("broken")})
    result = await cli.run("export", "-A", "--configs", status=1)
    assert (result.stdout, "public/DEFAULT_GROUP/broken" in result.stderr) == ("", True)


async def test_more_instances_than_fit_into_one_quota_check_are_applied(registry):
    spec = {"service": "s", "ip": "127.0.0.1", "check": {"type": "none"}, "metadata": {"a": "x" * 7000}}
    result = await Cli(registry).apply(
        [manifest("ExternalInstance", port=port, **spec) for port in range(1, 161)], "--dry-run"
    )
    assert "160 records would change" in result.stdout


def test_resource_names_are_unique():
    taken = {}
    names = [make_resource_name(Configuration(data_id=each), taken) for each in ("a", "a-2", "a", "a", "a-3")]
    assert names == ["a", "a-2", "a-3", "a-4", "a-3-2"]

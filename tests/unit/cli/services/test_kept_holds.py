"""Tests that resetting a record does not send calls to instances that someone has held back."""

import json
import shlex

import pytest

from rollbook_cli.connection.api_client import ApiClient

KEY = "127.0.0.1:5432:DEFAULT"
SPLIT = {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}
OVERRIDE = f"/services/db/instances/{KEY}/override"

pytestmark = pytest.mark.usefixtures("capture_logs")


@pytest.fixture
def hold(registry, monkeypatch):
    """Return a function that writes a record now, or just before the command's first write."""
    send_json, pending = ApiClient.send_json, []

    async def send_after_another_client(self, method, *args, **options):
        if method != "GET" and pending:
            path, record = pending.pop()
            await send_json(self, "PUT", path, dict, record)
        return await send_json(self, method, *args, **options)

    async def hold(path, record, *, is_concurrent):
        if is_concurrent:
            pending.append((path, record))
        else:
            assert (await registry.request("PUT", path, json=record))[0] == 200

    monkeypatch.setattr(ApiClient, "send_json", send_after_another_client)
    return hold


async def follow_advice(run, output):
    assert (await run(*shlex.split(output.split("`")[1])[1:]))[0] == 0


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("command", [("delete",), ("set", "--replace")])
async def test_resetting_settings_keeps_the_split(registry, run, hold, command, is_concurrent):
    await run("register", "db", "127.0.0.1:5432", "--check", "none")
    await run("settings", "set", "db", "--strategy", "random")
    await hold("/services/db/settings", SPLIT | {"protect_threshold": 0.5}, is_concurrent=is_concurrent)
    status, output = await run("settings", *command, "db")
    assert (status, "The traffic split was kept" in output) == (0, True), output
    settings = (await registry.request("GET", "/services/db/settings"))[1]
    assert settings | {"made_by": ""} == SPLIT | {"made_by": ""}
    await follow_advice(run, output)
    assert await run("settings", "delete", "db") == (0, "Settings deleted for service db\n")
    assert (await run("settings", "delete", "db"))[0] == 1


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(("is_registered", "options"), [(True, ()), (True, ("--exact",)), (False, ())])
async def test_deleting_an_override_keeps_the_instance_offline(
    registry, run, hold, is_registered, options, is_concurrent
):
    if is_registered:
        await run("register", "db", "127.0.0.1:5432", "--check", "none")
    await hold(OVERRIDE, {"weight": 2}, is_concurrent=False)
    offline = {"weight": 2, "metadata": {"a": "b"}, "enabled": False, "reason": "leak"}
    await hold(OVERRIDE, offline, is_concurrent=is_concurrent)
    for _ in range(2):
        status, output = await run("override", "delete", "db", KEY, *options)
        assert (status, "stays offline" in output) == (0, True), output
        (kept,) = registry.catalog.durable_records.overrides.values()
        assert (kept.enabled, kept.weight, kept.metadata, kept.reason) == (False, None, {}, "leak")
    await follow_advice(run, output)
    assert not registry.catalog.durable_records.overrides


@pytest.mark.parametrize("command", ["apply", "delete"])
async def test_manifests_report_the_holds_that_they_remove(run, hold, command):
    await run("register", "db", "127.0.0.1:5432", "--check", "none")
    await hold("/services/db/settings", SPLIT, is_concurrent=False)
    await hold(OVERRIDE, {"enabled": False}, is_concurrent=False)
    specs = {"ServicePolicy": {"protectThreshold": 0.5}, "InstanceOverride": {"instance": KEY, "weight": 2}}
    header = {"apiVersion": "rollbook.io/v1alpha1", "metadata": {"name": "db"}}
    text = "".join(
        f"---\n{json.dumps(header | {'kind': kind, 'spec': {'service': 'db', **spec}})}\n"
        for kind, spec in specs.items()
    )
    for options in (["--dry-run"], []):
        status, output = await run(command, "-f", "-", *options, input=text)
        assert status == 0, output
        assert "removes the traffic split from ServicePolicy/" in output
        assert "removes the offline state from InstanceOverride/" in output

"""``rollbook register``, ``settings``, ``override``, ``namespace`` and ``user`` with a real registry."""

import asyncio
import json
import random

import pytest
from click.testing import CliRunner
from tests.support.registry.logins import CHEAP

from rollbook_cli.commands import main
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher

KEY = "127.0.0.1:5432:DEFAULT"

pytestmark = pytest.mark.usefixtures("capture_logs")


async def run_json(run, *arguments):
    status, output = await run(*arguments, "-o", "json")
    assert status == 0, output
    return json.loads(output)


async def test_persistent_instance_is_registered_and_deregistered(run):
    registered = await run("register", "db", "127.0.0.1:5432", "--check", "none", "-m", "role=primary")
    assert registered == (0, f"Instance {KEY} of service db registered\n")
    ((instance,),) = [each["instances"] for each in await run_json(run, "get", "db")]
    assert (instance["ephemeral"], instance["metadata"]) == (False, {"role": "primary"})
    status, output = await run("deregister", "db", "127.0.0.1:5433")
    assert (status, f"Did you mean {KEY}?" in output) == (1, True)
    assert await run("deregister", "db", "127.0.0.1:5432") == (
        0,
        f"Instance {KEY} of service db deregistered\n",
    )
    assert (await run("get", "db"))[0] == 1


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (("register", "db", "127.0.0.1"), "invalid address '127.0.0.1': must be HOST:PORT"),
        (("register", "db", "127.0.0.1:1", "-m", "a"), "invalid --metadata 'a': must be KEY=VALUE"),
        (("register", "db", "127.0.0.1:1", "--check-interval", "soon"), "must be a duration"),
        (("settings", "set", "db"), "nothing to change"),
        (("override", "set", "db", "127.0.0.1:1"), "nothing to override: specify --weight"),
    ],
)
async def test_invalid_arguments_are_reported_with_the_expected_format(run, arguments, reason):
    status, output = await run(*arguments)
    assert (status, reason in output) == (2, True), output


@pytest.mark.slow
async def test_settings_can_be_updated_individually(run):
    assert await run("settings", "get") == (0, "No service settings found\n")
    assert (await run("settings", "set", "orders", "--strategy", "least-connections", "-m", "team=a"))[0] == 0
    await run("settings", "set", "orders", "--slow-start", "1m", "--check", "http", "--check-path", "/up")
    (found,) = await run_json(run, "settings", "get", "orders")
    assert found["settings"]["balancing"] == {"strategy": "least-connections", "slow_start": 60.0}
    assert found["settings"]["check"] == {"type": "http", "path": "/up"}
    table = (await run("settings", "get"))[1].splitlines()
    assert table[1].split() == [
        "DEFAULT_GROUP", "orders", "least-connections", "60s", "http", "/up", "every", "5s", "team=a",
    ]  # fmt: skip
    await run("settings", "set", "orders", "--protect-threshold", "0.3", "--replace")
    (found,) = await run_json(run, "settings", "get", "orders")
    assert {**found["settings"], "made_by": ""} == {"protect_threshold": 0.3, "made_by": ""}
    assert (await run("settings", "delete", "orders"))[0] == 0
    assert await run("settings", "get", "orders") == (1, "No settings found for service orders\n")


async def test_proxy_settings_can_be_updated_individually(run):
    await run("settings", "set", "orders", "--proxy-timeout", "2m")
    await run("settings", "set", "orders", "--proxy-attempts", "2")
    await run("settings", "set", "orders", "--strategy", "random")
    status, output = await run("settings", "set", "orders", "--proxy-attempts", "0")
    assert (status != 0, "proxy.attempts" in output) == (True, True), output
    table = (await run("settings", "get"))[1].splitlines()
    assert table[1].split() == ["DEFAULT_GROUP", "orders", "random", "120s", "2"]


async def test_override_update_preserves_other_fields(run):
    await run("register", "db", "127.0.0.1:5432", "--check", "none")
    assert await run("override", "set", "db", "127.0.0.1:5432", "--weight", "0.5", "-m", "a=b") == (
        0,
        f"Override set for instance {KEY} of service db: weight 0.5, a=b\n",
    )
    await run("offline", "db", "127.0.0.1:5432", "--reason", "disk swap")
    assert (await run("override", "set", "db", KEY, "-m", "a-"))[
        1
    ] == f"Override set for instance {KEY} of service db: offline, weight 0.5\n"
    (found,) = await run_json(run, "override", "get", "db")
    assert found["override"]["reason"] == "disk swap"
    assert await run("override", "get", "orders") == (0, "No overrides found\n")
    assert (await run("override", "delete", "db", "127.0.0.1:5432", "--online"))[0] == 0
    status, output = await run("override", "delete", "db", "127.0.0.1:5432")
    assert (status, "no override found for instance 127.0.0.1:5432" in output) == (1, True)


async def test_a_namespace_has_a_title_and_quotas(run):
    assert await run("namespace", "set", "test", "--title", "测试", "--max-services", "5") == (
        0,
        "Namespace test created\n",
    )
    assert (await run("namespace", "set", "test", "--max-services", "9"))[1] == "Namespace test updated\n"
    assert (await run("namespace", "get", "test"))[1].splitlines()[1].split() == [
        "test", "0", "of", "9", "0", "测试",
    ]  # fmt: skip
    assert (await run("namespace", "delete", "test"))[0] == 0
    assert await run("namespace", "get", "test") == (
        1,
        "Namespace test not found\nRun `rollbook get namespaces` to list the namespaces.\n",
    )


async def test_users_are_created_and_deleted_by_an_administrator(start, tmp_path):
    registry = await start(auth="users")
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", "correct horse", by=UNRESTRICTED_CLIENT, admin=True)
    (tmp_path / "login").write_text("root:correct horse")

    async def run(*arguments, **options):
        arguments = ("user", *arguments, "--at", registry.url, "--token-file", str(tmp_path / "login"))
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments, **options)
        return result.exit_code, result.output

    assert await run("set", "ann", "--password-file", "-", input="battery staple\r\n") == (
        0,
        "Password set for user ann\n",
    )
    assert await logins.verify_password("ann", "battery staple", peer="127.0.0.1")
    assert await run("set", "ann", "--administrator") == (0, "User ann updated\n")
    assert (await run("get", "ann"))[1].splitlines()[1].split() == ["ann", "yes"]
    status, output = await run("set", "bob")
    assert (status, "--password-file" in output) == (2, True)
    assert await run("delete", "ann") == (0, "User ann deleted\n")
    assert await run("get", "-o", "name") == (0, "root\n")

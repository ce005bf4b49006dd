"""``rollbook roles`` with a real registry."""

import asyncio
import random

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.registry.logins import CHEAP

from rollbook_cli.commands import main
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher

PASSWORD = "correct horse"


@pytest.fixture
async def run(start, tmp_path):
    """Return a function that runs ``rollbook roles`` as a user and returns the exit code and output."""
    with structlog.testing.capture_logs():
        registry = await start(auth="users", service_roles=False)
        logins = registry.server.logins
        logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
        await logins.users.create_user("root", PASSWORD, by=UNRESTRICTED_CLIENT, admin=True)
        await logins.users.create_user("ann", PASSWORD, by=UNRESTRICTED_CLIENT)

        async def run(*arguments, user="root", warnings=False):
            login = tmp_path / user
            login.write_text(f"{user}:{PASSWORD}")
            arguments = ("roles", *arguments, "--at", registry.url, "--token-file", str(login))
            result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
            assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
            return result.exit_code, result.stderr if result.exit_code or warnings else result.stdout

        yield run


async def test_roles_are_created_listed_checked_and_deleted(run):
    assert await run("list") == (0, "No roles found\n")
    assert await run("check", user="ann") == (0, "ann has no configuration permissions\n")
    options = ("--user", "ann", "--write", "shop/*/orders-*", "--read", "common.yaml", "--namespace", "shop")
    assert await run("set", "team", *options) == (
        0,
        "Role team allows ann to read shop/DEFAULT_GROUP/common.yaml, write shop/*/orders-*\n",
    )
    assert (await run("list"))[1].splitlines() == [
        "ROLE  SUBJECTS  ACCESS  CONFIGURATIONS",
        "team  ann       read    shop/DEFAULT_GROUP/common.yaml",
        "                write   shop/*/orders-*",
    ]
    mine = await run("check", user="ann")
    assert mine[1].splitlines() == [
        "ACCESS  CONFIGURATIONS                  GRANTED BY",
        "read    shop/DEFAULT_GROUP/common.yaml  role team",
        "write   shop/*/orders-*                 role team",
    ]
    assert await run("check", "ann") == mine
    assert await run("set", "team") == (0, "Role team saved, but it grants no permissions\n")
    assert await run("delete", "team") == (0, "Role team deleted\n")


@pytest.mark.parametrize(
    ("arguments", "status", "reason"),
    [
        (("set", "team", "--read", "shop/a"), 2, "invalid --read 'shop/a': must be DATAID or NAMESPACE"),
        (("set", "team", "--read", "a b"), 1, "invalid grants[0].data_id 'a b'"),
        (("set", "team", "--user", "bob"), 1, "user bob does not exist"),
        (("set", "a b"), 1, "invalid role 'a b'"),
        (("delete", "team"), 1, "role team does not exist"),
    ],
)
async def test_errors_name_the_argument(run, arguments, status, reason):
    found, output = await run(*arguments)
    assert found == status
    assert reason in output


async def test_commands_warn_that_service_permissions_are_not_enforced(run):
    for arguments in (
        ("set", "viewer", "--user", "ann"),
        ("get",),
        ("check", "ann"),
        ("check", "--service", "a"),
    ):
        status, warning = await run(*arguments, warnings=True)
        assert status == 0
        assert "not enforced" in warning
        assert "--service-roles" in warning


async def test_only_administrators_can_manage_roles(run):
    assert "is not allowed to manage roles" in (await run("list", user="ann"))[1]

"""Replacing a role, and adding or removing single members and grants."""

import asyncio
import shlex
import sys

import msgspec
import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.programs.terminal import TerminalProcess
from tests.support.registry.logins import SECRET, start_with_users

from rollbook_cli.commands import main
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.role_records import Grant, RoleRecord, ServiceGrant


class Roles:
    def __init__(self, registry, token_file):
        self.service = registry.server.roles
        self.stored = registry.server.auth_records.roles
        self._options = ("--at", registry.url, "--token-file", str(token_file))

    async def run(self, command, status=0):
        arguments = ["roles", *shlex.split(command), *self._options]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert result.exit_code == status, (result.output, result.exception)
        return result

    def run_in_terminal(self, command):
        return TerminalProcess(
            sys.executable, "-m", "rollbook_cli", "roles", *command.split(), *self._options
        )


@pytest.fixture
async def roles(start, tmp_path):
    with structlog.testing.capture_logs():
        (tmp_path / "login").write_text(f"root:{SECRET}")
        roles = Roles(await start_with_users(start), tmp_path / "login")
        await roles.run("set team --user root --read a --description Readers")
        yield roles


async def test_set_replaces_a_role_in_scripts_and_reports_what_it_removed(roles):
    result = await roles.run("set team --user ann")
    assert result.stdout == "Role team saved, but it grants no permissions\n"
    assert result.stderr.splitlines()[:4] == [
        "Removed from role team:",
        "  user root",
        "  read access to configurations public/DEFAULT_GROUP/a",
        "  description 'Readers'",
    ]
    assert roles.stored["team"] == RoleRecord(users=("ann",))
    for command in (
        "set team --user ann --read b",
        "set viewer --user ann",
        "set viewer --user ann --user root",
    ):
        assert "Removed" not in (await roles.run(command)).stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "meanwhile", "status", "users"),
    [
        pytest.param("\n", "", 1, ("root",), marks=pytest.mark.thorough),
        ("y\n", "", 0, ("ann",)),
        pytest.param("y\n", "add team --read b", 1, ("root",), marks=pytest.mark.thorough),
    ],
    ids=["declined", "confirmed", "outdated"],
)
async def test_set_prompts_for_confirmation_on_a_terminal(roles, answer, meanwhile, status, users):
    async with roles.run_in_terminal("set team --user ann") as terminal:
        await terminal.shows("user root", "rollbook roles add", "Replace role team? [y/N]")
        if meanwhile:
            await roles.run(meanwhile)
        terminal.type(answer)
        assert await terminal.process.wait() == status
    assert roles.stored["team"].users == users


@pytest.mark.slow
async def test_yes_option_skips_the_confirmation(roles):
    async with roles.run_in_terminal("set team --user ann --yes") as terminal:
        await terminal.shows("Removed from role team", "Role team saved")


@pytest.mark.slow
async def test_every_kind_of_member_and_grant_is_added_and_removed(start, tmp_path):
    key = Key("k1")
    server = ApiServer(key)
    async with server.server:
        api = ApiServerClient(server.url, ssl_context=None, token="own")
        registry = await start(api, auth="kubernetes", administrator_accounts=("ops/admin",))
        (tmp_path / "token").write_text(key.token(account="ops/admin"))
        roles = Roles(registry, tmp_path / "token")
        await roles.run("set team --read a/*/* --description Readers")
        before = roles.stored["team"]
        changes = (
            "--service-account shop/orders --pods-of shop --anonymous",
            "--write-only b/*/* --write-only-services c/*/*",
            "--read a/*/* --with-services",
        )
        for options in changes:
            await roles.run(f"add team {options}")
            assert "already has" in (await roles.run(f"add team {options}")).stdout
        assert roles.stored["team"] == RoleRecord(
            description="Readers",
            service_accounts=("shop/orders",),
            kubernetes_namespaces=("shop",),
            anonymous=True,
            grants=(
                *before.grants,
                Grant(access="write-only", namespace="b"),
                Grant(access="read", namespace="a", services=True),
            ),
            service_grants=(ServiceGrant(access="write-only", namespace="c"),),
        )
        for options in changes:
            await roles.run(f"remove team {options}")
        assert roles.stored["team"] == before


async def test_add_preserves_a_change_made_after_it_read_the_role(roles, monkeypatch):
    update_role = roles.service.update_role

    async def interfere(name, update, *, by):
        monkeypatch.setattr(roles.service, "update_role", update_role)
        await update_role(name, lambda role: msgspec.structs.replace(role, anonymous=True), by=by)
        return await update_role(name, update, by=by)

    monkeypatch.setattr(roles.service, "update_role", interfere)
    assert (await roles.run("add team --user ann")).stdout == "Added user ann to role team\n"
    assert (roles.stored["team"].users, roles.stored["team"].anonymous) == (("root", "ann"), True)


async def test_add_warns_if_a_built_in_name_has_other_permissions(roles):
    await roles.run("set editor --user root --read a")
    assert "instead of the built-in ones" in (await roles.run("add editor --user ann")).stderr
    assert (await roles.run("add viewer --user ann")).stderr == ""


async def test_a_rejected_change_leaves_the_roles_as_they_were(roles):
    await roles.run("add viewer --user ann")
    before = dict(roles.stored)
    for command, status, message in (
        ("add team", 2, "at least one member or permission"),
        ("add team --user ann --with-services", 2, "requires --read"),
        ("add taem --user ann", 1, "role taem does not exist"),
        ("add team --user nobody", 1, "user nobody does not exist"),
        ("remove team --user root --write a", 1, "does not have write access"),
        ("remove viewer --read */*/* --with-services", 1, "remove its members"),
    ):
        assert message in (await roles.run(command, status)).stderr
    assert roles.stored == before

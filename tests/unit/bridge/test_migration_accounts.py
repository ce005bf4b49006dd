"""Tests how ``rollbook migration status`` compares users and their permissions."""

import json
import re
import shlex

import pytest
import structlog.testing
import yaml
from tests.support.nacos.fake_server import FakeNacos
from tests.support.nacos.migration_cli import Cli
from tests.support.registry.logins import CHEAP

from rollbook_registry.auth.password_verification import PasswordHasher

pytestmark = pytest.mark.slow

PASSWORD = "a-long-password"
MISSING = 1, {("permission", "alice", "missing")}


@pytest.fixture
async def cli(start, tmp_path, monkeypatch):
    """A registry that requires logins, and has the administrator ``nacos`` and the user ``alice``."""
    (tmp_path / "password").write_text(PASSWORD)
    (tmp_path / "login").write_text(f"nacos:{PASSWORD}")
    # Every command logs in, so the first administrator needs a cheap password hash, too.
    monkeypatch.setitem(PasswordHasher.__init__.__kwdefaults__, "cost", CHEAP)
    users = {"auth": "users", "nacos_admin_password_file": tmp_path / "password", "service_roles": True}
    with structlog.testing.capture_logs():
        registry = await start(data_dir=tmp_path / "data", host="127.0.0.1", **users)
        cli = Cli(registry, f"--token-file={tmp_path / 'login'}")
        await succeed(cli, "user set alice --password-file -", input=PASSWORD)
        yield cli


@pytest.fixture
async def fake(tmp_path):
    async with FakeNacos(password=PASSWORD) as fake:
        fake.remote = fake.address, f"--remote-credentials-file={tmp_path / 'login'}"
        fake.users, fake.roles = ["nacos", "alice"], [("ROLE_ADMIN", "nacos"), ("orders", "alice")]
        yield fake


async def succeed(cli, command, **options):
    result = await cli.run(*shlex.split(command), **options)
    assert result.exit_code == 0, result.output


async def read_manifests(cli, *flags):
    printed = await cli.status(*flags, "--manifests")
    return {m["metadata"]["name"]: m["spec"] for m in yaml.safe_load_all(printed.stdout)}


@pytest.mark.parametrize("version", [2, 3])
async def test_manifests_recreate_a_role_in_the_mapped_namespace(cli, fake, version):
    fake.version, fake.max_page_size, fake.namespaces = version, 2, {"1234": "shop"}
    fake.roles.append(("orders", "deleted-user"))
    fake.permissions = [
        ("orders", "1234:*:*", "r"),
        ("orders", ":SHOP:config/orders-*", "rw"),
        ("orders", "12*:*:naming/orders", "w"),
        ("orders", "console/users", "rw"),
        ("unused", "*:*:*", "rw"),
    ]
    flags = *fake.remote, "--namespaces=shop=1234"
    assert ("permission", "alice", "missing") in (await cli.findings(*flags))[1]
    assert (await read_manifests(cli, *flags))["orders"] == {
        "users": ["alice"],
        "grants": [
            {"access": "read", "namespace": "shop", "services": True},
            {"access": "write", "group": "SHOP", "dataId": "orders-*"},
        ],
        "serviceGrants": [
            {"access": "write-only", "namespace": name, "service": "orders"} for name in ("12*", "shop")
        ],
    }
    await cli.apply_manifests(*flags)
    assert await cli.findings(*flags) == (0, set())


async def test_any_roles_that_cover_a_permission_are_sufficient(cli, fake):
    grants = "--read 'shop/*/orders-*' --write-only 'shop/G/*' --read-services '*/*/orders'"
    await succeed(cli, f"roles set other-name --user alice {grants}")
    for resource, action, expected in (
        ("shop:G:config/orders-*.yaml", "rw", (0, set())),
        ("*:*:naming/orders", "r", (0, set())),
        ("shop:*:config/orders*", "r", MISSING),
        ("shop:*:config/orders-1", "w", MISSING),
        ("shop:G:*", "w", MISSING),
        ("*", "r", MISSING),
        ("(shop|dev):*:*", "r", (1, {("permission", "alice", "unsupported")})),
        ("shop:*:config/.*", "r", (1, {("permission", "alice", "unsupported")})),
    ):
        fake.permissions = [("orders", resource, action)]
        assert await cli.findings(*fake.remote) == expected, resource
    await succeed(cli, "user set alice --administrator")
    assert await cli.findings(*fake.remote) == (0, set())


async def test_manifests_never_widen_a_role_that_has_the_same_name(cli, fake):
    await succeed(cli, "roles set orders --user nacos --read 'secrets/*/*'")
    await succeed(cli, "roles set same --user nacos --read 'same/*/*'")
    names = {"orders": "a", "viewer": "b", "pods": "c", "订单 team": "d", "same": "same"}
    fake.roles += [(name, "alice") for name in names if name != "orders"]
    fake.permissions = [(name, f"{namespace}:*:config/*", "r") for name, namespace in names.items()]
    manifests = await read_manifests(cli, *fake.remote)
    assert manifests.keys() == {"orders-2", "viewer-2", "pods-2", "team", "same"}
    assert manifests["same"]["users"] == ["alice", "nacos"]
    await cli.apply_manifests(*fake.remote)
    assert await cli.findings(*fake.remote) == (0, set())


async def test_the_printed_commands_create_users_and_administrators(cli, fake):
    fake.users += ["bob", "it's $(me)"]
    fake.roles += [("ROLE_ADMIN", "alice"), ("ROLE_ADMIN", "bob")]
    findings = json.loads((await cli.status(*fake.remote, "-o", "json")).stdout)["findings"]
    commands = {each["name"]: re.search("`(.*)`", each["detail"])[1] for each in findings}
    assert shlex.split(commands.pop("it's $(me)"))[:4] == ["rollbook", "user", "set", "it's $(me)"]
    assert commands.keys() == {"alice", "bob"}
    for command in " && ".join(commands.values()).split(" && "):
        prompt = "" if "--administrator" in command else " --password-file -"
        await succeed(cli, command.removeprefix("rollbook ") + prompt, input=PASSWORD)
    assert await cli.findings(*fake.remote, "--ignore-users=it's $(me)") == (0, set())


async def test_manifests_list_the_remaining_steps_whatever_the_users_are_named(cli, fake):
    fake.users.append("ci--manifests")
    fake.permissions = [("orders", "public:*:config/*", "r")]
    remaining = (await cli.status(*fake.remote, "--manifests")).stderr
    assert "rollbook user set ci--manifests" in remaining
    assert "alice" not in remaining
    findings = json.loads((await cli.status(*fake.remote, "-o", "json")).stdout)["findings"]
    assert [list(each) for each in findings] == 2 * [
        ["namespace", "kind", "name", "state", "addresses", "detail"]
    ]


async def test_a_rollbook_login_that_is_not_an_administrator_leaves_the_users_unchecked(cli, fake, tmp_path):
    (tmp_path / "alice").write_text(f"alice:{PASSWORD}")
    status, findings = await Cli(cli.registry, f"--token-file={tmp_path / 'alice'}").findings(*fake.remote)
    assert (status, ("users", "", "unchecked") in findings) == (2, True)


@pytest.mark.parametrize(("action", "findings"), [("r", (0, set())), ("rw", MISSING)])
async def test_propose_access_counts_as_read_access(cli, fake, action, findings):
    fake.permissions = [("orders", "public:*:config/*", action)]
    await succeed(cli, "roles set developers --user alice --propose 'public/*/*'")
    assert await cli.findings(*fake.remote) == findings

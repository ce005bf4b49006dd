"""Tests for the security, replica, and etcd quorum findings of ``rollbook doctor``."""

import asyncio
import base64
import json
import os

import aiohttp
import pytest
from click.testing import CliRunner
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import remove_routes
from tests.support.timeouts import TIMEOUT

from rollbook.errors import Problem
from rollbook_cli.commands import main
from rollbook_cli.diagnose.doctor.registry.installation import check_etcd_quorum
from rollbook_common.api.installation import EtcdQuorum
from rollbook_registry.api.http.installation import InstallationApi
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.role_records import READ, Grant, RoleChange, RoleRecord

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("capture_logs")]


async def doctor(registry, *arguments, scheme="http"):
    server = registry.server
    command = ["doctor", "-o", "json", "--at", f"{scheme}://127.0.0.1:{server.http_port}", *arguments]
    command += ["--session-port", str(server.session_port), "--grpc-port", str(server.http_port)]
    result = await asyncio.to_thread(CliRunner().invoke, main, command)
    return result.exit_code, {f["subject"]: f["level"] for f in json.loads(result.stdout)}


async def test_gaps_fail_only_with_strict(registry):
    status, found = await doctor(registry)
    assert (status, found["security (TLS)"], found["security (authentication)"]) == (0, "open", "open")
    assert (await doctor(registry, "--strict"))[0] == 1


async def test_an_unavailable_report_leaves_security_unchecked(start, monkeypatch):
    remove_routes(monkeypatch, InstallationApi)
    registry = await start()
    status, found = await doctor(registry)
    assert (status, found["security"]) == (0, "unchecked")
    assert not any("encryption" in subject for subject in found)
    assert (await doctor(registry, "--strict"))[0] == 1


@pytest.fixture
async def check_production(start, tmp_path):
    """Return a function that runs ``doctor --strict`` against the production settings with some changes."""
    key, authority, token = Key("k1"), Authority(tmp_path), tmp_path / "token"
    (tmp_path / "password").write_text("a long password")
    (tmp_path / "keys").write_bytes(base64.b64encode(bytes(32)))
    api = ApiServer(key)
    settings = {
        "auth": "kubernetes",
        "operator_account": "ops/operator",
        "nacos_auth": True,
        "nacos_admin_password_file": tmp_path / "password",
        "service_roles": True,
        "encryption_keys_file": tmp_path / "keys",
        "kubernetes_namespaces": ("*=./*",),
        **authority.settings(),
    }

    async def check(account="ops/operator", anonymous_role=None, **changes):
        registry = await start(ApiServerClient(api.url, ssl_context=None, token="own"), **settings | changes)
        if anonymous_role:
            role = RoleRecord(anonymous=True, **anonymous_role)
            await registry.server.record_service.write_records(RoleChange("guests", role))
        token.write_text(key.token(account=account))
        arguments = "--strict", "--registry-ca", str(authority.file), "--token-file", str(token)
        status, found = await doctor(registry, *arguments, scheme="https")
        return status, {subject: level for subject, level in found.items() if subject.startswith("security")}

    async with api.server:
        yield check


@pytest.mark.parametrize(
    ("account", "status", "level"), [("ops/operator", 0, "ok"), ("shop/default", 1, "unchecked")]
)
async def test_production_settings_pass_only_for_a_privileged_client(
    check_production, account, status, level
):
    assert await check_production(account) == (status, {"security": level})


@pytest.mark.parametrize(
    ("changes", "gaps"),
    [
        ({"tls_required": False}, ["TLS"]),
        ({"nacos_auth": False, "nacos_admin_password_file": None}, ["Nacos logins"]),
        ({"nacos_admin_password_file": None}, ["first administrator"]),
        ({"anonymous_configs": "read"}, ["anonymous access to configurations"]),
        ({"anonymous_role": {"grants": (Grant(access=READ),)}}, ["anonymous access to configurations"]),
        ({"service_roles": False}, ["service permissions", "anonymous access to services"]),
        ({"encryption_keys_file": None}, ["encryption at rest"]),
        ({"kubernetes_namespaces": ()}, ["pod namespaces"]),
        ({"kubernetes_namespaces": ("*=./*", "*=public/orders")}, ["pod namespaces"]),
    ],
)
async def test_each_gap_is_reported_on_its_own(check_production, changes, gaps):
    assert await check_production(**changes) == (1, {f"security ({gap})": "open" for gap in gaps})


async def test_records_on_an_empty_dir_are_reported(check_production, monkeypatch):
    monkeypatch.setattr("rollbook_registry.app.components.is_on_empty_dir", lambda _: True)
    assert await check_production() == (1, {"security (durable storage)": "open"})


async def test_a_missing_replica_is_reported(tmp_path):
    async with replicas(tmp_path) as cluster:
        first, _, last = await cluster.ready()
        async with asyncio.timeout(TIMEOUT):
            while (await doctor(first))[1]["replicas"] != "ok":
                pass
            await last.server.__aexit__()
            while (found := (await doctor(first))[1])["replicas"] != "warning":
                pass
        assert found["security (durable storage)"] == "open"


@pytest.mark.parametrize(
    ("voters", "healthy", "unknown", "level"),
    [(1, 1, 0, "ok"), (2, 2, 0, "warning"), (4, 3, 0, "warning"), (5, 4, 0, "ok"), (0, 0, 0, "unchecked")],
)
def test_the_quorum_depends_on_the_number_of_voters(voters, healthy, unknown, level):
    assert check_etcd_quorum(EtcdQuorum(voters=voters, healthy=healthy, unknown=unknown))[0] == level


async def test_a_notification_that_another_replica_dropped_is_reported(tmp_path):
    (tmp_path / "url").write_text(f"http://127.0.0.1:{free_port()}/")
    (tmp_path / "key").write_bytes(base64.b64encode(bytes(32)))
    files = {"notify_url_file": tmp_path / "url", "notify_secret_file": tmp_path / "key"}
    async with replicas(tmp_path, **files) as cluster:
        first, _, last = await cluster.ready()
        async with asyncio.timeout(TIMEOUT):
            while "notifications" in (await doctor(first))[1]:
                pass
            last.server.notifier.failure = "HTTP 404"
            while (await doctor(first))[1].get("notifications") != "warning":
                pass


async def test_nearly_full_configuration_space_is_reported_until_it_is_freed(start):
    registry = await start(max_config_bytes=1 << 20)
    async with aiohttp.ClientSession(registry.url, raise_for_status=True) as http:
        await http.put("/configs/large", data=base64.b64encode(os.urandom(750_000)).decode())
        assert (await doctor(registry))[1]["configuration space"] == "warning"
        await http.delete("/configs/large")
        assert (await (await http.get("/installation")).json())["config_bytes"] == 0
        assert "configuration space" not in (await doctor(registry))[1]


async def test_a_failed_request_for_the_rollouts_is_reported(registry, monkeypatch):
    def fail(_):
        raise Problem("forbidden", "no access")

    monkeypatch.setattr(registry.server.configs, "list_rollouts", fail)
    assert (await doctor(registry))[1]["rollouts"] == "warning"
    registry.server.configs.enabled = False
    assert "rollouts" not in (await doctor(registry))[1]

"""Tests for the security, replica, and etcd quorum findings of ``rollbook doctor``."""

from __future__ import annotations

import asyncio
import json

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.certificates import Authority
from tests.support.registry.replicas import replicas

from rollbook_cli.commands import main
from rollbook_cli.diagnose.doctor_installation import check_etcd_quorum
from rollbook_common.api.installation import EtcdQuorum
from rollbook_registry.api.http.installation import InstallationApi
from rollbook_registry.auth.api_server_client import ApiServerClient

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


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


async def test_an_older_registry_is_unchecked(start, monkeypatch):
    monkeypatch.setattr(InstallationApi, "routes", lambda _: [])
    registry = await start()
    status, found = await doctor(registry)
    assert (status, found["security"]) == (0, "unchecked")
    assert (await doctor(registry, "--strict"))[0] == 1


async def test_production_settings_pass_only_for_a_privileged_client(start, tmp_path):
    key, authority, token = Key("k1"), Authority(tmp_path), tmp_path / "token"
    (tmp_path / "password").write_text("a long password")
    api = ApiServer(key)
    async with api.server:
        registry = await start(
            ApiServerClient(api.url, ssl_context=None, token="own"),
            auth="kubernetes",
            operator_account="ops/operator",
            nacos_auth=True,
            nacos_admin_password_file=tmp_path / "password",
            service_roles=True,
            kubernetes_namespaces=("*=./*",),
            **authority.settings(),
        )
        arguments = "--strict", "--registry-ca", str(authority.file), "--token-file", str(token)
        for account, expected in (("ops/operator", (0, "ok")), ("shop/default", (1, "unchecked"))):
            token.write_text(key.token(account=account))
            status, found = await doctor(registry, *arguments, scheme="https")
            assert (status, found["security"]) == expected, found


async def test_a_missing_replica_is_reported(tmp_path):
    async with replicas(tmp_path) as cluster:
        first, _, last = await cluster.ready()
        async with asyncio.timeout(30):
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

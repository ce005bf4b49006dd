"""Tests for logging in with ``--auth users`` from HTTP clients, the SDK, the CLI, and the sidecar."""

import asyncio
import base64
import os
import sys
from pathlib import Path

import aiohttp
import pytest
import structlog
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import an_entry
from tests.support.registry.logins import start_with_users
from tests.support.timeouts import TIMEOUT

from rollbook.model.identifiers import make_service_key
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.naming.model.events import ServiceChanged

pytestmark = pytest.mark.slow

PASSWORD = "correct horse"
ADDRESS = {"ip": "10.0.0.1", "port": 8080}
INSTANCES = "/services/orders/instances"
READS = ("/services", "/services/orders", "/persistent-instances", "/settings", "/events", "/openapi.json")


@pytest.fixture
async def registry(start):
    return await start_with_users(lambda **more: start(service_roles=False, **more))


def basic(name="ann", password=PASSWORD):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"}


async def test_reads_and_writes_need_a_login(registry):
    for path in READS:
        problem = await registry.problem("GET", path)
        assert (problem["status"], problem["code"]) == (401, "unauthenticated"), path
    assert (await registry.request("POST", INSTANCES, json=ADDRESS))[0] == 401
    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
        await registry.open_raw_session()
    assert (await Nacos(registry).ask("GET", "/ns/instance/list", serviceName="orders")).status == 403
    # Health probes and metrics do not require a login.
    for path in ("/healthz", "/readyz", "/metrics"):
        await registry.text(path)


@pytest.mark.parametrize(
    "headers",
    [
        basic(password="wrong"),
        basic(name="nobody"),
        {"Authorization": "Basic x"},
        {"Authorization": "Basic eA=="},
        {"Authorization": "Bearer garbage"},
        {"Authorization": "Digest x"},
    ],
    ids=str,
)
async def test_wrong_login_is_rejected(registry, headers):
    assert (await registry.problem("GET", "/services", headers=headers))["status"] == 401


async def test_user_registers_with_password_and_token(registry):
    assert (await registry.request("POST", INSTANCES, json=ADDRESS, headers=basic()))[0] == 201
    login = await Nacos(registry).ok(
        "POST", "/auth/users/login", form={"username": "ann", "password": PASSWORD}
    )
    token = login["accessToken"]
    heartbeat_path = f"{INSTANCES}/10.0.0.1:8080:DEFAULT/beat"
    assert (await registry.request("PUT", heartbeat_path, token=token))[0] == 202
    (instance,) = (await registry.request("GET", "/services/orders", token=token))[1]["instances"]
    assert instance["ip"] == "10.0.0.1"


async def test_heartbeats_and_deregistrations_need_a_login(registry):
    nacos, named = Nacos(registry), {"serviceName": "orders", **ADDRESS}
    login = await nacos.ok("POST", "/auth/users/login", form={"username": "ann", "password": PASSWORD})
    token = login["accessToken"]
    await nacos.ok("POST", "/ns/instance", accessToken=token, **named)
    for wrong in ({}, {"accessToken": "garbage"}):
        assert (await nacos.ask("PUT", "/ns/instance/beat", **named, **wrong)).status == 403
        assert (await nacos.ask("DELETE", "/ns/instance", **named, **wrong)).status == 403
    assert (await registry.request("DELETE", f"{INSTANCES}/10.0.0.1:8080"))[0] == 401
    assert (await nacos.ok("PUT", "/ns/instance/beat", accessToken=token, **named))["code"] == 10200
    await nacos.ok("DELETE", "/ns/instance", accessToken=token, **named)
    assert registry.catalog.lease_count == 0


async def test_a_user_can_write_service_settings_but_not_a_pods_instances(registry):
    path = "/services/orders/settings"
    for name in ("ann", "root"):
        answer = await registry.request("PUT", path, json={"protect_threshold": 0.5}, headers=basic(name))
        assert answer[0] == 200
    owned = await registry.request("POST", INSTANCES, json={**ADDRESS, "owner": "u"}, headers=basic())
    assert owned[0] == 403


async def test_sdk_logs_in_with_a_password(registry):
    client = await registry.client(token=lambda: f"ann:{PASSWORD}")
    async with client.register(an_entry(ip="10.0.0.1", port=8080)):
        orders = await client.subscribe("orders")
        assert [i.port for i in orders.instances] == [8080]


@pytest.fixture
def login(tmp_path):
    """A file with a user's name and password."""
    file = tmp_path / "login"
    file.write_text(f"ann:{PASSWORD}\n")
    return file


async def run(name, *arguments):
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ROLLBOOK_")}
    return await asyncio.create_subprocess_exec(
        Path(sys.executable).parent / name,
        *map(str, arguments),
        env=environment,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


async def test_sidecar_logs_in_with_a_file(registry, login):
    registered = asyncio.Event()
    registry.core.listeners[ServiceChanged].append(lambda _: registered.set())
    process = await run(
        "rollbook-sidecar", "--registry", registry.address, "--token-file", login, "--service", "orders",
        "--port", registry.server.http_port, "--ip", "127.0.0.1", "--lookup-port", 0, "--hooks-port", 0,
    )  # fmt: skip
    try:
        async with asyncio.timeout(TIMEOUT):
            await registered.wait()
    finally:
        process.kill()
        _, errors = await process.communicate()
    assert registry.catalog.get_service(make_service_key("orders")).instances, errors


async def test_command_line_logs_in_with_a_file(registry, login):
    process = await run("rollbook", "--at", registry.url, "--token-file", login, "get")
    _, errors = await process.communicate()
    assert (process.returncode, errors) == (0, b"")


async def test_deleted_user_is_rejected(registry):
    assert (await registry.request("GET", "/services", headers=basic()))[0] == 200
    await registry.server.logins.users.delete_user("ann", by=UNRESTRICTED_CLIENT)
    assert (await registry.request("GET", "/services", headers=basic()))[0] == 401


async def test_startup_warns_if_only_the_nacos_api_requires_a_login(start):
    with structlog.testing.capture_logs() as logged:
        await start(nacos_auth=True)
    (warning,) = [line for line in logged if line["event"] == "native_api_open"]
    assert warning["log_level"] == "warning"
    assert "--auth users" in warning["remedy"]

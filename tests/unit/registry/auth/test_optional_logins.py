"""In a Kubernetes cluster, users and roles can be prepared before logins are required."""

import contextlib
import json
import random

import pytest
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.registry.logins import CHEAP, SECRET
from tests.support.registry.servers import starter

from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.logins import PLACEHOLDER_TOKEN
from rollbook_registry.auth.password_verification import PasswordHasher

pytestmark = pytest.mark.slow

KEY = Key("k1")
ADMINISTRATOR_TOKEN = KEY.token(account="ops/admin")
REQUIRED = {"nacos_auth": True, "service_roles": True}
ADMINISTRATOR_PASSWORD = "password from the file"


@pytest.fixture
async def restart(tmp_path):
    """Return a function that starts a registry. Each later call restarts it on the same data."""
    async with ApiServer(KEY).server as server, contextlib.AsyncExitStack() as stack:

        async def restart_registry(**settings):
            await stack.aclose()
            start = await stack.enter_async_context(starter(tmp_path))
            api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
            defaults = {"auth": "kubernetes", "nacos_auth": False, "administrator_accounts": ("ops/admin",)}
            registry = await start(api, nacos_grpc=True, grpc_port=0, **defaults | settings)
            registry.server.logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
            return registry

        yield restart_registry


@pytest.fixture
async def registry(restart):
    """A registry with optional logins, on which the user ``ann`` can write the service ``orders``."""
    registry = await restart()
    assert await put(registry, "/users/ann", password=SECRET) in {200, 201}
    grant = {"access": "write", "namespace": "public", "service": "orders"}
    assert await put(registry, "/roles/shop", users=["ann"], service_grants=[grant]) == 200
    return registry


@pytest.fixture
def password_file(tmp_path):
    path = tmp_path / "password"
    path.write_text(ADMINISTRATOR_PASSWORD)
    return path


async def put(registry, path, token=ADMINISTRATOR_TOKEN, **body):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    status, _, _ = await registry.exchange("PUT", path, data=json.dumps(body), headers=headers)
    return status


async def log_in(registry, username="ann", password=SECRET):
    form = {"username": username, "password": password}
    status, content, _ = await registry.exchange("POST", "/nacos/v1/auth/users/login", data=form)
    return json.loads(content) if status == 200 else None


async def register_over_http(registry, token, service="orders"):
    target = f"/nacos/v1/ns/instance?serviceName={service}&ip=10.0.0.2&port=80&accessToken={token}"
    status, content, _ = await registry.exchange("POST", target)
    assert status in {200, 403}, content
    return status == 200


async def register_over_grpc(registry, token, service="orders"):
    body = {"namespace": "public", "groupName": "DEFAULT_GROUP", "serviceName": service}
    body |= {"type": "registerInstance", "instance": an_instance()}
    request = Payload("InstanceRequest", json.dumps(body).encode(), headers={"accessToken": token})
    async with connected(registry.server.grpc_port) as raw:
        _, reply = await raw.send(encode_payload(request))
    assert reply["resultCode"] == 200 or reply["errorCode"] == 403, reply
    return reply["resultCode"] == 200


async def claim_administrator(registry):
    # Like Nacos, the registry can report a conflict with the status 200.
    _, content, _ = await registry.exchange("POST", "/nacos/v1/auth/users/admin?password=claimed-password")
    return b"claimed-password" in content


@pytest.mark.parametrize("register", [register_over_http, register_over_grpc])
async def test_a_token_keeps_working_when_logins_and_roles_become_required(registry, restart, register):
    token = (await log_in(registry))["accessToken"]
    assert token != PLACEHOLDER_TOKEN
    assert await register(registry, token)
    assert await register(registry, token, "payments")

    registry = await restart(**REQUIRED)
    assert await register(registry, token)
    assert not await register(registry, token, "payments")
    assert not await register(registry, PLACEHOLDER_TOKEN)


@pytest.mark.parametrize(("username", "password"), [("ann", "wrong password"), ("ann", ""), ("bob", SECRET)])
async def test_a_failed_login_yields_the_placeholder(registry, username, password):
    login = await log_in(registry, username, password)
    assert (login["accessToken"], login["globalAdmin"]) == (PLACEHOLDER_TOKEN, False)
    assert await register_over_http(registry, PLACEHOLDER_TOKEN)
    assert await register_over_grpc(registry, PLACEHOLDER_TOKEN)


async def test_a_throttled_client_still_receives_the_placeholder(registry, restart):
    registry = await restart(nacos_login_failures=1)
    for _ in range(3):
        assert (await log_in(registry, password="wrong password"))["accessToken"] == PLACEHOLDER_TOKEN


async def test_only_administrators_can_create_users_and_roles(registry):
    for token in ("", PLACEHOLDER_TOKEN, KEY.token(), (await log_in(registry))["accessToken"]):
        assert await put(registry, "/users/bob", token, password=SECRET) in {401, 403}
        assert await put(registry, "/roles/shop", token, users=[]) in {401, 403}
    status, _, _ = await registry.exchange("POST", "/nacos/v1/auth/users?username=bob&password=another-horse")
    assert status in {401, 403}
    assert not await claim_administrator(registry)


async def test_the_console_lists_the_users(registry):
    async with visitor(registry) as browser:
        await browser.open("/console/login")
        await browser.submit("/console/login", username=None, password=None, token=ADMINISTRATOR_TOKEN)
        await browser.open("/console/users")
        assert "/console/users/ann" in browser.text


async def test_the_password_file_creates_the_administrator_beside_ordinary_users(
    registry, restart, password_file
):
    registry = await restart(**REQUIRED, nacos_admin_password_file=password_file)
    assert not await claim_administrator(registry)
    assert (await log_in(registry, "nacos", ADMINISTRATOR_PASSWORD))["globalAdmin"] is True
    assert (await log_in(registry))["globalAdmin"] is False


@pytest.mark.parametrize(("username", "admin"), [("root", True), ("nacos", False)])
async def test_the_password_file_is_ignored_if_an_administrator_or_its_name_exists(
    registry, restart, password_file, username, admin
):
    await registry.server.logins.users.create_user(username, SECRET, by=UNRESTRICTED_CLIENT, admin=admin)
    registry = await restart(**REQUIRED, nacos_admin_password_file=password_file)
    assert await log_in(registry, "nacos", ADMINISTRATOR_PASSWORD) is None
    assert (await log_in(registry, username))["globalAdmin"] is admin


async def test_nobody_can_claim_the_administrator_once_ordinary_users_exist(registry, restart):
    registry = await restart(**REQUIRED)
    assert not await claim_administrator(registry)
    assert await log_in(registry, "nacos", "claimed-password") is None


async def test_the_administrator_of_an_empty_registry_can_be_claimed_only_if_logins_are_required(restart):
    assert not await claim_administrator(await restart())
    assert await claim_administrator(await restart(**REQUIRED))

"""A credential identifies its client on every API, and grants the same permissions on each."""

import json
import random

import aiohttp
import pytest
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.registry.logins import CHEAP, SECRET
from tests.support.registry.servers import RawSessionClient

from rollbook import protocol
from rollbook.model import Entry
from rollbook.net.registry_address import make_authorization_header
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_external_identity
from rollbook_registry.auth.password_verification import PasswordHasher

KEY = Key("k1")
CONFIG = {"dataId": "app", "group": "DEFAULT_GROUP"}
ADMIN_ACCOUNT = f"Bearer {KEY.token(account='ops/admin')}"


def make_basic_header(username, password=SECRET):
    return make_authorization_header(f"{username}:{password}")


@pytest.fixture
async def start_in_cluster(start):
    async with ApiServer(KEY).server as server:

        async def start_registry(**settings):
            api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
            defaults = {"auth": "kubernetes", "nacos_auth": True, "administrator_accounts": ("ops/admin",)}
            registry = await start(
                api, nacos_grpc=True, grpc_port=0, service_roles=False, **defaults | settings
            )
            registry.core.subscriptions.end_initial_sync()
            logins = registry.server.logins
            logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
            logins.external_series = "provider"
            if logins.login_required:
                await logins.users.create_user("root", SECRET, by=UNRESTRICTED_CLIENT, admin=True)
                await logins.users.create_user("ann", SECRET, by=UNRESTRICTED_CLIENT)
            return registry

        yield start_registry


async def make_headers(registry):
    """Return the ``Authorization`` header for each kind of credential."""
    logins = registry.server.logins
    issued = {
        "administrator's token": await logins.log_in("root", SECRET, peer="127.0.0.1"),
        "user's token": await logins.log_in("ann", SECRET, peer="127.0.0.1"),
        "external administrator": await logins.issue_token(
            make_external_identity("ann", admin=True, roles=()), ttl=60
        ),
        "external user": await logins.issue_token(
            make_external_identity("root", admin=False, roles=()), ttl=60
        ),
    }
    return {name: f"Bearer {login.access_token}" for name, login in issued.items()} | {
        "administrator's password": make_basic_header("root"),
        "user's password": make_basic_header("ann"),
        "wrong password": make_basic_header("root", "wrong password"),
        "administrator's account": ADMIN_ACCOUNT,
        "pod": f"Bearer {KEY.token()}",
        "account": f"Bearer {KEY.token(uid='')}",
        "wrong audience": f"Bearer {KEY.token(audience='other')}",
    }


async def is_allowed(registry, header, method, target, body=None):
    headers = {"Authorization": header}
    status, content, _ = await registry.exchange(method, target, data=body, headers=headers)
    assert status in {200, 201, 204, 401, 403}, content
    return status < 400


async def try_native_api(registry, header):
    instance = json.dumps({"ip": "10.0.0.1", "port": 80})
    return [
        await is_allowed(registry, header, "GET", "/permissions"),
        await is_allowed(registry, header, "POST", "/services/orders/instances", instance),
        await is_allowed(registry, header, "PUT", "/configs/app", b"a"),
    ]


async def try_nacos_http(registry, header):
    instance = "/nacos/v1/ns/instance?serviceName=orders&ip=10.0.0.2&port=80"
    config = "/nacos/v1/cs/configs?dataId=app&group=DEFAULT_GROUP&content=a"
    return [
        await is_allowed(registry, header, "GET", "/nacos/prometheus"),
        await is_allowed(registry, header, "POST", instance),
        await is_allowed(registry, header, "POST", config),
    ]


async def try_nacos_grpc(registry, header):
    service = {"namespace": "public", "serviceName": "orders", "groupName": "DEFAULT_GROUP"}
    results = []
    async with connected(registry.server.grpc_port) as raw:
        for kind, body in (
            ("ServiceQueryRequest", service),
            ("InstanceRequest", {**service, "type": "registerInstance", "instance": an_instance()}),
            ("ConfigPublishRequest", {**CONFIG, "content": "a"}),
        ):
            request = Payload(kind, json.dumps(body).encode(), headers={"Authorization": header})
            _, reply = await raw.send(encode_payload(request))
            assert reply["resultCode"] == 200 or reply["errorCode"] == 403, reply
            results.append(reply["resultCode"] == 200)
    return results


EXPECTED = {
    # Can the client read, register an instance that belongs to no pod, and publish a configuration?
    "administrator's password": [True, True, True],
    "administrator's token": [True, True, True],
    "administrator's account": [True, True, True],
    "external administrator": [True, True, True],
    "user's password": [True, True, False],
    "user's token": [True, True, False],
    "external user": [True, True, False],
    "pod": [True, False, False],
    "account": [True, False, False],
    "wrong password": [False, False, False],
    "wrong audience": [False, False, False],
}


@pytest.mark.slow
@pytest.mark.parametrize("try_api", [try_native_api, try_nacos_http, try_nacos_grpc])
async def test_each_credential_has_the_same_permissions_on_each_api(start_in_cluster, try_api):
    registry = await start_in_cluster()
    headers = await make_headers(registry)
    for _ in ("uncached", "cached"):
        assert {name: await try_api(registry, header) for name, header in headers.items()} == EXPECTED


async def test_each_credential_has_the_same_permissions_in_a_session(start_in_cluster):
    registry = await start_in_cluster()
    url = f"http://127.0.0.1:{registry.server.session_port}/session"
    codec = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)
    entry = Entry(service="orders", ip="10.0.0.3", port=80)
    async with aiohttp.ClientSession() as http:
        for number, (name, header) in enumerate((await make_headers(registry)).items()):
            options = {"protocols": [protocol.MSGPACK_SUBPROTOCOL], "headers": {"Authorization": header}}
            try:
                async with http.ws_connect(url, **options) as ws:
                    speaker = RawSessionClient(ws, codec)
                    await speaker.ask(protocol.Attach(lease=f"lease-{number}"))
                    reply = await speaker.ask(protocol.Register(id=1, entries=[entry]))
                    found = [True, isinstance(reply, protocol.Done)]
            except aiohttp.WSServerHandshakeError:
                found = [False, False]
            assert found == EXPECTED[name][:2], name


@pytest.mark.slow
async def test_the_console_accepts_passwords_and_service_account_tokens(start_in_cluster):
    registry = await start_in_cluster()
    async with visitor(registry) as browser:
        await browser.log_in("root", SECRET)
        await browser.open("/console/users")
        assert "/console/users/ann" in browser.text
    async with visitor(registry) as browser:
        await browser.open("/console/login")
        await browser.submit(
            "/console/login", username=None, password=None, token=ADMIN_ACCOUNT.removeprefix("Bearer ")
        )
        await browser.open("/console/users")
        assert "/console/users/ann" in browser.text


async def test_only_administrators_can_call_the_nacos_admin_endpoints(start_in_cluster):
    registry = await start_in_cluster()
    for name, header in (await make_headers(registry)).items():
        for target in ("/nacos/v2/ns/client/list", "/nacos/v1/auth/users"):
            assert await is_allowed(registry, header, "GET", target) == ("administrator" in name), name


async def test_basic_credentials_can_create_a_user_through_the_nacos_api(start_in_cluster):
    registry = await start_in_cluster()
    target = "/nacos/v1/auth/users?username=bob&password=another-horse"
    assert await is_allowed(registry, make_basic_header("root"), "POST", target)
    assert await is_allowed(registry, make_basic_header("bob", "another-horse"), "GET", "/permissions")


@pytest.mark.slow
async def test_while_logins_are_off_the_nacos_api_ignores_only_invalid_credentials(start_in_cluster):
    registry = await start_in_cluster(nacos_auth=False)
    for try_api in (try_nacos_http, try_nacos_grpc):
        assert await try_api(registry, ADMIN_ACCOUNT) == [True, True, True]
        for header in (make_basic_header("root"), "Bearer AUTH_DISABLED", "Bearer outdated"):
            assert await try_api(registry, header) == [True, True, False]
    assert await try_native_api(registry, make_basic_header("root")) == [False, False, False]

"""An identity gets the same verdict for an action, whichever API it uses."""

from __future__ import annotations

import itertools
import json
from urllib.parse import urlencode

import pytest
from tests.support.configs.manifests import Cli
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.registry.logins import SECRET, start_with_users

from rollbook.model.records import NACOS_OVERRIDE_REASON
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT

USERS = ("root", "editor", "viewer", "ann")
"""An administrator, the members of the two built-in roles, and a user without a role."""

ADDRESS = {"ip": "127.0.0.1", "port": 80}
KEY = "127.0.0.1:80:DEFAULT"
INSTANCE = f"/services/NAME/instances/{KEY}"
NACOS_INSTANCE = urlencode({"serviceName": "NAME", **ADDRESS})

REGISTER = ("POST", "/services/NAME/instances", ADDRESS)
REGISTER_PERSISTENT = ("POST", "/services/NAME/instances", ADDRESS | {"ephemeral": False})
OFFLINE = ("POST", f"{INSTANCE}/offline", {"reason": "disk swap"})
ONLINE = ("POST", f"{INSTANCE}/online", None)
SET_SETTINGS = ("PUT", "/services/NAME/settings", {"protect_threshold": 0.5})
SET_NAMESPACE = ("PUT", "/namespaces/NAME", {"title": "Test"})
SET_QUOTA = ("PUT", "/namespaces/NAME", {"max_services": 5})


def nacos(method, resource, query):
    paths = ("v1/ns", "v2/ns", "v3/admin/ns")
    return [(method, f"/nacos/{path}/{resource}?{query}", None) for path in paths]


def grpc(kind):
    return ("GRPC", "NAME", kind)


def nacos_namespace(method, query):
    paths = ("v2/console", "v3/admin/core")
    return [(method, f"/nacos/{path}/namespace?namespaceId=NAME&{query}", None) for path in paths]


GO_OFFLINE = [OFFLINE, *nacos("PUT", "instance", f"{NACOS_INSTANCE}&enabled=false")]
GO_ONLINE = [
    ONLINE,
    ("DELETE", f"{INSTANCE}/override", None),
    *nacos("PUT", "instance", f"{NACOS_INSTANCE}&enabled=true"),
]
DELETE_PERSISTENT = [
    ("DELETE", INSTANCE, None),
    ("DELETE", f"{INSTANCE}/definition", None),
    *nacos("DELETE", "instance", f"{NACOS_INSTANCE}&ephemeral=false"),
    grpc("deregisterInstance"),
]
CHANGE_SETTINGS = [SET_SETTINGS, *nacos("PUT", "service", "serviceName=NAME&protectThreshold=0.1")]
DELETE_SETTINGS = [
    ("DELETE", "/services/NAME/settings", None),
    *nacos("DELETE", "service", "serviceName=NAME"),
]

# The users who are allowed without and with --service-roles.
WRITERS = (USERS, ("root", "editor"))
ENTRUSTED = (("root",), ("root", "editor"))
ADMINISTRATORS = (("root",), ("root",))

ACTIONS = {
    "register": (WRITERS, "root", [], [REGISTER, *nacos("POST", "instance", NACOS_INSTANCE)]),
    "remove": (
        WRITERS,
        "root",
        [REGISTER],
        [("DELETE", INSTANCE, None), *nacos("DELETE", "instance", NACOS_INSTANCE)],
    ),
    "take offline": (WRITERS, "root", [REGISTER], GO_OFFLINE),
    "bring online": (WRITERS, "editor", [REGISTER, OFFLINE], GO_ONLINE),
    "undo a Nacos update": (WRITERS, "root", [REGISTER, GO_OFFLINE[1]], GO_ONLINE),
    "undo an administrator's override": (ENTRUSTED, "root", [REGISTER, OFFLINE], GO_ONLINE),
    "override": (
        WRITERS,
        "root",
        [REGISTER],
        [
            ("PUT", f"{INSTANCE}/override", {"weight": 2}),
            *nacos("PUT", "instance", f"{NACOS_INSTANCE}&weight=2"),
        ],
    ),
    "register a persistent instance": (
        WRITERS,
        "root",
        [],
        [
            REGISTER_PERSISTENT,
            *nacos("POST", "instance", f"{NACOS_INSTANCE}&ephemeral=false"),
            grpc("registerInstance"),
        ],
    ),
    "delete a persistent instance": (WRITERS, "editor", [REGISTER_PERSISTENT], DELETE_PERSISTENT),
    "delete an administrator's instance": (ADMINISTRATORS, "root", [REGISTER_PERSISTENT], DELETE_PERSISTENT),
    "take an administrator's instance offline": (ADMINISTRATORS, "root", [REGISTER_PERSISTENT], GO_OFFLINE),
    "change settings": (WRITERS, "editor", [SET_SETTINGS], CHANGE_SETTINGS),
    "delete settings": (WRITERS, "editor", [SET_SETTINGS], DELETE_SETTINGS),
    "change an administrator's settings": (
        ADMINISTRATORS,
        "root",
        [SET_SETTINGS],
        CHANGE_SETTINGS + DELETE_SETTINGS,
    ),
    "create a namespace": (
        ADMINISTRATORS,
        "root",
        [],
        [SET_NAMESPACE, *nacos_namespace("POST", "namespaceName=Test")],
    ),
    "delete a namespace": (
        ADMINISTRATORS,
        "root",
        [SET_QUOTA],
        [("DELETE", "/namespaces/NAME", None), *nacos_namespace("DELETE", "")],
    ),
}
"""For each action: who is allowed, who prepares it and how, and every request that performs it."""


class World:
    def __init__(self, registry, tokens):
        self.registry = registry
        self.tokens = tokens

    async def is_allowed(self, client, request, name="orders"):
        method, target, body = request
        token = self.tokens.get(client)
        if method == "GRPC":
            return await self._is_allowed_over_grpc(token, body, name)
        status, text, _ = await self.registry.exchange(
            method,
            target.replace("NAME", name),
            data=body and json.dumps(body),
            headers={"Authorization": f"Bearer {token}"} if token else {},
        )
        assert status in {200, 201, 204, 401, 403}, (client, request, text)
        return status < 400

    async def _is_allowed_over_grpc(self, token, kind, name):
        body = {"serviceName": name, "type": kind, "instance": an_instance() | ADDRESS | {"ephemeral": False}}
        headers = {"accessToken": token} if token else {}
        async with connected(self.registry.server.grpc_port) as raw:
            payload = Payload("PersistentInstanceRequest", json.dumps(body).encode(), headers=headers)
            _, reply = await raw.send(encode_payload(payload))
        assert reply.get("errorCode", 0) in {0, 403}, reply
        return reply["resultCode"] == 200


async def start_world(start, **settings):
    registry = await start_with_users(
        lambda **more: start(check_type="none", nacos_grpc=True, grpc_port=0, **settings, **more)
    )
    logins = registry.server.logins
    for name in ("editor", "viewer"):
        await logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT)
    world = World(registry, {})
    for name in USERS:
        world.tokens[name] = (await logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
    for name in ("editor", "viewer"):
        assert await world.is_allowed("root", ("PUT", f"/roles/{name}", {"users": [name]}))
    registry.core.complete_initial_sync()
    return world


@pytest.mark.parametrize("service_roles", [False, True])
@pytest.mark.parametrize("action", ACTIONS)
async def test_every_api_gives_the_same_verdict(start, action, service_roles):
    world = await start_world(start, service_roles=service_roles)
    allowed, preparer, preparations, requests = ACTIONS[action]
    for n, (client, request) in enumerate(itertools.product((*USERS, "anonymous"), requests)):
        for preparation in preparations:
            assert await world.is_allowed(preparer, preparation, f"name-{n}")
        verdict = await world.is_allowed(client, request, f"name-{n}")
        assert verdict is (client in allowed[service_roles]), (client, request)


async def test_editor_takes_an_instance_offline_with_the_cli(start, tmp_path):
    world = await start_world(start)
    assert await world.is_allowed("root", REGISTER)
    editor = Cli.as_user(world.registry, "editor", tmp_path)
    await editor.run("offline", "orders", KEY)
    assert "an override set by editor" in (await editor.run("explain", "orders", KEY)).stdout
    await editor.run("online", "orders", KEY)
    assert not world.registry.catalog.durable_records.overrides


async def test_nacos_update_does_not_make_an_override_expire(start):
    world = await start_world(start)
    for request in (REGISTER, OFFLINE, GO_OFFLINE[1]):
        assert await world.is_allowed("root", request)
    assert not await world.is_allowed("editor", ONLINE)
    [override] = world.registry.catalog.durable_records.overrides.values()
    assert override.reason == "disk swap"


@pytest.mark.parametrize("service_roles", [False, True])
@pytest.mark.parametrize("user", USERS)
async def test_console_offers_offline_to_whoever_can_remove(start, user, service_roles):
    world = await start_world(start, service_roles=service_roles)
    assert await world.is_allowed("root", REGISTER)
    page = f"/console/services/public/DEFAULT_GROUP/orders/instances/{KEY}"
    overrides = world.registry.catalog.durable_records.overrides
    allowed = user in WRITERS[service_roles]
    async with visitor(world.registry) as browser:
        await browser.open("/console/login")
        await browser.log_in(user, SECRET)
        await browser.open(page)
        assert (">Remove<" in browser.text, ">Take offline<" in browser.text) == (allowed, allowed)
        if allowed:
            for action, count in (("offline", 1), ("online", 0)):
                await browser.open(f"{page}/{action}")
                await browser.submit()
                assert len(overrides) == count


@pytest.fixture
async def kubernetes(start):
    """A registry in `kubernetes` mode, which also accepts anonymous Nacos clients."""
    key = Key("k1")
    async with ApiServer(key).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        registry = await start(api, auth="kubernetes", administrator_accounts=("ops/admin",))
        tokens = {"pod": key.token(uid="u1"), "other pod": key.token(uid="u2"), "account": key.token(uid="")}
        yield World(registry, tokens | {"root": key.token(account="ops/admin")})


async def test_pod_takes_only_its_own_instance_offline_and_cannot_undo_an_administrator(kubernetes):
    is_allowed = kubernetes.is_allowed
    assert await is_allowed("pod", ("POST", REGISTER[1], ADDRESS | {"owner": "u1"}))
    [key] = (await kubernetes.registry.request("GET", "/services/orders"))[1]["instances"]
    instance = f"/services/orders/instances/{key['key']}"
    offline, online = ("POST", f"{instance}/offline", None), ("POST", f"{instance}/online", None)
    changes = [("PUT", f"{instance}/override", {"weight": 9}), ("DELETE", f"{instance}/override", None)]
    for request in (offline, online):
        for client in ("other pod", "account", "anonymous"):
            assert not await is_allowed(client, request)
        assert await is_allowed("pod", request)
    assert not kubernetes.registry.catalog.durable_records.overrides
    assert not await is_allowed("pod", changes[0])
    made_up = offline[1].replace(":80:", ":81:")
    assert (await kubernetes.registry.request("POST", made_up, token=kubernetes.tokens["pod"]))[0] == 404

    assert await is_allowed("pod", offline)
    assert await is_allowed("root", offline)
    for request in (offline, online, *changes):
        assert not await is_allowed("pod", request)


@pytest.mark.parametrize("reason", ["disk swap", NACOS_OVERRIDE_REASON])
async def test_anonymous_nacos_client_cannot_undo_an_administrator(kubernetes, reason):
    for request in (nacos("POST", "instance", NACOS_INSTANCE)[0], GO_OFFLINE[1], GO_ONLINE[2]):
        assert await kubernetes.is_allowed("anonymous", request)
    assert await kubernetes.is_allowed("root", ("POST", OFFLINE[1], {"reason": reason}))
    for request in GO_ONLINE:
        assert not await kubernetes.is_allowed("anonymous", request)

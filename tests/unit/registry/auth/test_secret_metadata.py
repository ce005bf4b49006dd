"""Pods do not receive the secret metadata of namespaces whose configurations they cannot read."""

import asyncio
import gzip
import json
import re
import socket
from urllib.parse import urlencode

import msgspec
import pytest
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import connected
from tests.support.timeouts import TIMEOUT

from rollbook import protocol
from rollbook.model import Entry
from rollbook.model.digest import compute_list_digest, format_digest
from rollbook.model.records import PersistentInstance
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleRecord
from rollbook_registry.naming.model import services
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import Override
from rollbook_registry.naming.model.secret_metadata import omit_secrets

pytestmark = pytest.mark.slow

SECRET, HARMLESS, IP = "hunter2", "actuator-user", "10.9.9.9"
METADATA = {"user.name": HARMLESS, "user.password": SECRET}
SCOPE = {"namespace": "prod", "group": "DEFAULT_GROUP", "service": "orders"}
KEY = Key("k1")
PREVIEW = KEY.token(account="preview/default", uid="u1")
PROD = KEY.token(account="prod/default", uid="u2")


def register(registry, port):
    entry = Entry(**SCOPE, ip=IP, port=port, metadata=METADATA)
    registry.core.register_http_instance(http_lease_id(entry), entry)
    return entry


async def let_preview_read(registry, *grants, name="team"):
    role = RoleRecord(kubernetes_namespaces=("preview",), grants=grants)
    await registry.server.roles.update_role(name, lambda _: role, by=make_user_identity("root", admin=True))


async def get(registry, target, token, **headers):
    _, body, _ = await registry.exchange(
        "GET", target, headers=headers | {"Authorization": f"Bearer {token}"}
    )
    return body.decode(errors="replace")


@pytest.fixture(params=[True, False], ids=["roles", "no roles"])
async def registry(start, request):
    async with ApiServer(KEY).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        started = await start(
            api, auth="kubernetes", nacos_auth=request.param, nacos_grpc=True, grpc_port=0, check_type="none"
        )
        register(started, 80)
        started.core.complete_initial_sync()
        yield started


@pytest.mark.parametrize(
    ("name", "value", "is_kept"),
    [
        ("user.password", "x", False),
        ("apiKey", "\nx", False),
        ("database", "mysql://app:x@db/shop", False),
        ("params", '{"secret":"x"}', False),
        ("user.name", "admin", True),
        ("token.enabled", "true", True),
        ("methods", "getToken,resetPassword", True),
        ("interface", "com.example.TokenService", True),
    ],
)
def test_the_masking_rule_decides_what_is_secret(name, value, is_kept):
    entry = Entry(**SCOPE, ip=IP, port=80, metadata={name: value})
    assert bool(omit_secrets(entry).metadata) is is_kept


async def test_no_http_route_or_console_page_reveals_a_secret(registry):
    server = registry.server
    persistent = Entry(**SCOPE, ip=IP, port=81, metadata=METADATA, ephemeral=False)
    await server.record_writer.write_persistent_instance(PersistentInstance(entry=persistent))
    await server.record_writer.overrides.write_override(persistent.ref, Override(metadata={"token": SECRET}))
    values = SCOPE | {"namespaceId": "prod", "key": f"{IP}:81", "ip": IP}

    def fill(path):
        return re.sub(r"\{(\w+)\}|\(\?P<(\w+)>[^)]*\)", lambda m: values.get(m[1] or m[2], "1"), path)

    targets = [
        fill(route.path) + "?namespace=prod" * any(p.name == "namespace" for p in route.parameters)
        for route in server.routes()
        if route.method == "GET" and route.path != "/openapi.json"
    ]
    query = {"namespaceId": "prod", "serviceName": "DEFAULT_GROUP@@orders", "ip": IP, "port": 80}
    query |= {"clusterName": "DEFAULT", "withInstances": "true", "pageNo": 1, "pageSize": 10}
    lines = [*server.nacos_http._calls, *(pattern.pattern for pattern, _ in server.nacos_http._patterns)]
    targets += [f"/nacos{fill(line[4:])}?{urlencode(query)}" for line in lines if line.startswith("GET")]
    revealed = 0
    for target in targets:
        for _ in range(2):  # The second request can use the fast path and the caches.
            own, foreign = await get(registry, target, PROD), await get(registry, target, PREVIEW)
            assert SECRET not in foreign, target
            assert (HARMLESS in foreign) == (HARMLESS in own), target
        revealed += SECRET in own
    assert revealed > 15
    for path in ("/services/orders", "/instances", "/prometheus/sd"):
        assert IP not in await get(
            registry, f"{path}?namespace=prod&selector=user.password={SECRET}", PREVIEW
        )

    routes = server.application.router.routes()
    entrance = next(r for r in routes if r.resource.canonical == "/console").handler.__self__
    pages = [
        fill(p.path) for p in entrance._load_console()._pages if p.method == "GET" and "{service}" in p.path
    ]
    for token in (PREVIEW, PROD):
        async with visitor(registry) as browser:
            await browser.open("/console/login")
            await browser.submit("/console/login", token=token)
            for target in ("/console/search?q=hunter&namespace=prod", *pages):
                shown = SECRET in await browser.open(target)
                assert not shown or token == PROD, target
                assert shown or token == PREVIEW or not target.endswith(":81"), target


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("by_pattern", [False, True])
async def test_sessions_follow_changes_to_instances_and_roles(registry, monkeypatch, is_large, by_pattern):
    monkeypatch.setattr(services, "LARGE_SERVICE_INSTANCES", 0 if is_large else 1000)
    lists = {}

    async def receive(session):
        """Apply the next frame, verify its digest, and return whether the list contains the secret."""
        frame = await session.hear()
        if isinstance(frame, protocol.Followed):
            frame = await session.hear()
        lists[session] = (
            frame.instances if isinstance(frame, protocol.Snapshot) else lists[session] + frame.put
        )
        assert frame.digest == format_digest(compute_list_digest(lists[session]))
        assert all(each.metadata["user.name"] == HARMLESS for each in lists[session])
        await session.say(protocol.Ack(**SCOPE, revision=frame.revision))
        return SECRET in str(lists[session])

    own, foreign = [await registry.open_raw_session(token=token) for token in (PROD, PREVIEW)]
    for name, session in ("own", own), ("foreign", foreign):
        await session.attach(name)
        follow = protocol.Follow(id=1, namespace="prod", pattern="*")
        await session.say(follow if by_pattern else protocol.Subscribe(id=1, **SCOPE))
    assert [await receive(own), await receive(foreign)] == [True, False]
    register(registry, 81)
    assert [await receive(own), await receive(foreign)] == [True, False]
    await let_preview_read(registry, Grant(access="read", namespace="prod"))
    assert await receive(foreign)
    await let_preview_read(registry, Grant(access="read", namespace="prod", data_id="shared.yaml"))
    assert not await receive(foreign)


async def test_grpc_responses_and_pushes_follow_changes_to_roles(registry):
    async def ask(client, token, kind):
        body = {"namespace": "prod", "groupName": "DEFAULT_GROUP", "serviceName": "orders", "subscribe": True}
        payload = Payload(kind, json.dumps(body).encode(), headers={"accessToken": token})
        text = str(await client.send(encode_payload(payload)))
        assert HARMLESS in text
        return SECRET in text

    async with connected(registry.server.grpc_port) as own, connected(registry.server.grpc_port) as foreign:
        for kind in ("ServiceQueryRequest", "SubscribeServiceRequest"):
            assert [await ask(own, PROD, kind), await ask(foreign, PREVIEW, kind)] == [True, False]
        assert [SECRET in str(await each.pushed()) for each in (own, foreign)] == [True, False]
        register(registry, 81)
        assert [SECRET in str(await each.pushed()) for each in (own, foreign)] == [True, False]
        await let_preview_read(registry, Grant(access="read", namespace="prod"))
        assert SECRET in str(await foreign.pushed())
        await let_preview_read(registry)
        assert SECRET not in str(await foreign.pushed())


async def test_udp_pushes_omit_secrets_after_a_role_is_revoked(registry):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        udp.setblocking(False)
        target = (
            f"/nacos/v1/ns/instance/list?namespaceId=prod&serviceName=orders&udpPort={udp.getsockname()[1]}"
        )
        for grants in ([Grant(access="read", namespace="prod")], []):
            await let_preview_read(registry, *grants)
            await get(registry, target, PREVIEW, **{"User-Agent": "Nacos-Java-Client:v1.4.8"})
        register(registry, 81)
        data = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(udp, 65535), TIMEOUT)
        text = (data if data.startswith(b"{") else gzip.decompress(data)).decode()
        assert (HARMLESS in text, SECRET in text) == (True, False)


async def test_a_cached_list_is_outdated_after_a_role_change(registry):
    target = "/services/orders?namespace=prod"
    etag = {"If-None-Match": f'"{msgspec.json.decode(await get(registry, target, PREVIEW))["revision"]}"'}
    assert await get(registry, target, PREVIEW, **etag) == ""
    await let_preview_read(registry, Grant(access="read", namespace="prod"))
    assert SECRET in await get(registry, target, PREVIEW, **etag)


async def test_a_pod_that_can_read_part_of_its_own_namespace_receives_its_secrets(registry):
    role = RoleRecord(
        kubernetes_namespaces=("*",), grants=(Grant(access="read", namespace=".", data_id="a"),)
    )
    await registry.server.roles.update_role("pods", lambda _: role, by=make_user_identity("root", admin=True))
    assert SECRET in await get(registry, "/services/orders?namespace=prod", PROD)

"""With ``--service-roles``, roles decide who can read and write services, in every API.

The matrices enumerate the real route, call, and page tables, so a new entry point is tested automatically.
"""

import asyncio
import itertools
import json
import re
import socket
from urllib.parse import urlencode

import msgspec
import pytest
from tests.support.configs.manifests import Cli
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected, ports
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import PersistentInstance, ServiceSettings
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_user_identity
from rollbook_registry.auth.core.role_records import Grant, RoleChange, RoleRecord, ServiceGrant
from rollbook_registry.naming.model.leases import http_lease_id
from rollbook_registry.naming.model.record_kinds import Namespace, Override
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange

pytestmark = pytest.mark.slow

ORDERS = ServiceKey("dev", "DEFAULT_GROUP", "orders")
PAYMENTS = ServiceKey("prod", "DEFAULT_GROUP", "payments")
ADDRESSES = {ORDERS: "10.1.1.1", PAYMENTS: "10.9.9.9"}
DENIED = "(--service-roles)"

ROLES = {
    "viewer": {},
    "editor": {},
    "dev-reader": {"grants": [{"access": "read", "namespace": "dev", "services": True}]},
    "orders-writer": {"service_grants": [{"access": "write", "namespace": "*", "service": "ord*"}]},
    "prod-publisher": {"service_grants": [{"access": "write-only", "namespace": "prod"}]},
    "configs-only": {"grants": [{"access": "write", "namespace": "*"}]},
}
ALLOWED = {
    "root": {ORDERS: "rw", PAYMENTS: "rw"},
    "viewer": {ORDERS: "r", PAYMENTS: "r"},
    "editor": {ORDERS: "rw", PAYMENTS: "rw"},
    "dev-reader": {ORDERS: "r", PAYMENTS: ""},
    "orders-writer": {ORDERS: "rw", PAYMENTS: ""},
    "prod-publisher": {ORDERS: "", PAYMENTS: "w"},
    "configs-only": {ORDERS: "", PAYMENTS: ""},
    "ann": {ORDERS: "", PAYMENTS: ""},
}
"""Each user except ``root`` and ``ann`` has the role of the same name."""
every_user = pytest.mark.parametrize("user", ALLOWED)


def make_entry(key, port=80):
    return Entry(namespace=key.namespace, service=key.name, ip=ADDRESSES[key], port=port)


def make_scope(key):
    return {"namespace": key.namespace, "group": key.group, "service": key.name}


class ServiceRolesHarness:
    """A registry with the users and services above."""

    def __init__(self, registry):
        self.registry = registry
        self.server = registry.server
        self.tokens = {}

    def register(self, key, port=80):
        entry = make_entry(key, port)
        self.registry.core.register_http_instance(http_lease_id(entry), entry)

    async def send(self, user, method, target, body=None, **headers):
        headers["Authorization"] = f"Bearer {self.tokens[user]}"
        data = None if body is None else json.dumps(body)
        status, content, _ = await self.registry.exchange(method, target, data=data, headers=headers)
        return status, content.decode(errors="replace")

    async def put_role(self, name, **fields):
        status, text = await self.send("root", "PUT", f"/roles/{name}", fields)
        assert status == 200, text
        return json.loads(text)

    async def let_ann_read(self, *namespaces):
        grants = [{"access": "read", "namespace": namespace} for namespace in namespaces]
        await self.put_role("team", users=["ann"], service_grants=grants)

    async def call_nacos(self, method, path, **query):
        status, text = await self.send("root", method, f"/nacos/v1/auth/{path}?{urlencode(query)}")
        assert status == 200, text
        return json.loads(text)

    async def list_permissions(self, role):
        page = await self.call_nacos("GET", "permissions", role=role, pageNo=1, pageSize=99)
        return [(item["resource"], item["action"]) for item in page["pageItems"]]

    async def ask_grpc(self, raw, user, kind, key, **body):
        body |= {"namespace": key.namespace, "groupName": key.group, "serviceName": key.name}
        headers = {"accessToken": self.tokens[user]}
        _, reply = await raw.send(encode_payload(Payload(kind, json.dumps(body).encode(), headers=headers)))
        return json.dumps(reply)


async def start_with_roles(start, **settings):
    harness = ServiceRolesHarness(
        await start_with_users(lambda **more: start(check_type="none", **settings, **more))
    )
    logins, writer = harness.server.logins, harness.server.record_writer
    for name in ALLOWED:
        if name in ROLES:
            await logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT)
        harness.tokens[name] = (await logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
    for name, grants in ROLES.items():
        await harness.put_role(name, users=[name], **grants)
    for key in ADDRESSES:
        harness.register(key)
        persistent = msgspec.structs.replace(make_entry(key, 5432), ephemeral=False)
        await writer.write_persistent_instance(PersistentInstance(entry=persistent))
        await writer.overrides.write_override(persistent.ref, Override(weight=2.0))
        await writer.write_service_settings(key, ServiceSettings(protect_threshold=0.5))
    harness.registry.core.complete_initial_sync()
    return harness


@pytest.fixture
async def harness(start):
    return await start_with_roles(start, nacos_grpc=True, grpc_port=0)


def fill_path(path, key):
    values = make_scope(key) | {"namespaceId": key.namespace, "key": f"{ADDRESSES[key]}:80"}
    values |= {"ip": ADDRESSES[key]}
    return re.sub(r"\{(\w+)\}|\(\?P<(\w+)>[^)]*\)", lambda m: values.get(m[1] or m[2], "1"), path)


def assert_hides_unreadable(user, request, text):
    """Check that a response mentions no unreadable service or address that the request did not contain."""
    for key, address in ADDRESSES.items():
        if "r" not in ALLOWED[user][key]:
            assert [word for word in (key.name, address) if word in text and word not in request] == [], (
                request
            )


# --- the matrices ------------------------------------------------------------------------------------------


@every_user
async def test_native_routes_enforce_service_roles(harness, user):
    routes = [route for route in harness.server.routes() if route.path != "/openapi.json"]
    assert sum("{service}" in route.path for route in routes) > 15
    for route, key in ((route, key) for route in routes for key in ADDRESSES):
        names_service = "{service}" in route.path
        if route.method != "GET" and not names_service:
            continue
        takes_namespace = any(p.name == "namespace" and p.location == "query" for p in route.parameters)
        target = fill_path(route.path, key) + f"?namespace={key.namespace}" * takes_namespace
        body = {"ip": ADDRESSES[key], "port": 80} if route.body else None
        status, text = await harness.send(user, route.method, target, body)
        needed = "r" if route.method == "GET" else "w"
        is_denied = names_service and needed not in ALLOWED[user][key]
        assert (status == 403 and DENIED in text) == is_denied, (route.method, target, text)
        assert_hides_unreadable(user, f"{target} {body}", text)


@every_user
async def test_nacos_http_calls_enforce_service_roles(harness, user):
    api = harness.server.nacos_http
    calls = api._calls | {pattern.pattern: call for pattern, call in api._patterns}
    assert sum("/ns/" in line for line in calls) > 50
    for line, key in ((line, key) for line in calls for key in ADDRESSES):
        (method, path), call = line.split(" "), calls[line]
        path = f"/nacos{fill_path(path, key)}"
        query = {"namespaceId": key.namespace, "pageNo": 1, "pageSize": 10}
        if method == "GET":
            target = f"{path}?{urlencode(query | {'key': f'{key.namespace}##{key.name}'})}"
            assert_hides_unreadable(user, target, (await harness.send(user, method, target))[1])
            target = f"{path}?{urlencode(query | {'withInstances': 'true'})}"
            assert_hides_unreadable(user, target, (await harness.send(user, method, target))[1])
        if "/ns/" not in path or call.is_public:
            continue
        query |= {"serviceName": f"{key.group}@@{key.name}", "ip": ADDRESSES[key], "port": 80}
        status, text = await harness.send(user, method, f"{path}?{urlencode(query)}")
        is_denied = ("r" if method == "GET" else "w") not in ALLOWED[user][key]
        if call.admin_only:
            assert (status == 403) == (user != "root"), (line, text)
        else:
            assert (status == 403 and DENIED in text) == is_denied, (line, key, text)


@every_user
async def test_nacos_grpc_requests_enforce_service_roles(harness, user):
    needs = {
        "InstanceRequest": "w",
        "PersistentInstanceRequest": "w",
        "BatchInstanceRequest": "w",
        "ServiceQueryRequest": "r",
        "SubscribeServiceRequest": "r",
        "ServiceListRequest": "",
        "NamingFuzzyWatchRequest": "",
    }
    kinds = [kind for kind in harness.server.nacos_grpc._dispatcher.handlers if not kind.startswith("Config")]
    async with connected(harness.server.grpc_port) as raw:
        for kind, key in ((kind, key) for kind in kinds for key in ADDRESSES):
            for subscribe in (True, False):
                body = {"type": "registerInstance", "instance": an_instance(), "subscribe": subscribe}
                text = await harness.ask_grpc(raw, user, kind, key, pageSize=10, **body)
                assert (DENIED in text) == (needs[kind] not in ALLOWED[user][key]), (kind, key, text)
                assert_hides_unreadable(user, key.name if needs[kind] else "", text)


@every_user
async def test_console_pages_enforce_service_roles(harness, user):
    routes = harness.server.application.router.routes()
    entrance = next(r for r in routes if r.resource.canonical == "/console").handler.__self__
    paths = [p.path for p in entrance._load_console()._pages if p.method == "GET" and "live" not in p.path]
    targets = {
        fill_path(path, key): key if "{service}" in path else None for path in paths for key in ADDRESSES
    }
    targets |= dict.fromkeys(("/console/search?q=s", "/console/search?q=10."))
    for target, key in targets.items():
        status, text = await harness.send(user, "GET", target, Accept="text/html")
        assert status < 500, target
        if key is not None:
            assert (status == 403) == ("r" not in ALLOWED[user][key]), target
        assert_hides_unreadable(user, target, re.sub(r'placeholder="[^"]*"|(?s:<pre.*?</pre>)', "", text))


@every_user
async def test_sessions_enforce_service_roles(harness, user):
    for key, allowed in ALLOWED[user].items():
        session = await harness.registry.open_raw_session(token=harness.tokens[user])
        await session.attach(key.name)
        reply = await session.ask(protocol.Register(id=1, entries=[make_entry(key, 81)]))
        assert isinstance(reply, protocol.Done if "w" in allowed else protocol.Refused)
        reply = await session.ask(protocol.Subscribe(id=2, **make_scope(key)))
        assert isinstance(reply, protocol.Snapshot if "r" in allowed else protocol.Refused)
        reply = await session.ask(
            protocol.Follow(id=3, namespace=key.namespace, pattern="*"), protocol.Followed
        )
        assert [name for _, name in reply.services] == [key.name] * ("r" in allowed)


async def test_lists_and_counts_contain_exactly_the_readable_services(harness):
    hidden = Entry(namespace="dev", service="billing", ip="10.2.2.2", port=80)
    harness.registry.core.register_http_instance(http_lease_id(hidden), hidden)
    for path in (
        *("/services", "/instances", "/prometheus/sd", "/settings", "/overrides", "/persistent-instances"),
        *("/console/services", "/nacos/v2/ns/service/list", "/nacos/v1/ns/catalog/services"),
    ):
        name = "namespaceId" if "nacos" in path else "namespace"
        _, text = await harness.send("orders-writer", "GET", f"{path}?{name}=dev")
        assert ("orders" in text, "billing" in text) == (True, False), path
    _, text = await harness.send("orders-writer", "GET", "/namespaces")
    assert [(n["namespace"], n["services"], n["instances"]) for n in json.loads(text)["namespaces"]] == [
        ("dev", 1, 2)
    ]


async def test_the_console_explains_a_denial_and_editors_cannot_manage_users(harness):
    path = "/console/services/dev/DEFAULT_GROUP/orders/instances/10.1.1.1:80:DEFAULT/remove"
    assert "is not allowed to write" in (await harness.send("viewer", "GET", path))[1]
    assert "is not allowed to write" not in (await harness.send("editor", "GET", path))[1]
    assert (await harness.send("editor", "GET", "/roles"))[0] == 403
    assert (await harness.send("editor", "GET", "/users"))[0] == 403


async def test_an_editor_overrides_any_instance_but_cannot_delete_the_records_of_others(harness):
    instance = "/services/orders/instances/10.1.1.1:80"
    persistent = {"ip": "10.1.1.2", "port": 80, "ephemeral": False}
    for user, method, path, body, status in (
        ("viewer", "POST", f"{instance}/offline", None, 403),
        ("editor", "POST", f"{instance}/offline", None, 200),
        ("editor", "POST", f"{instance}/online", None, 204),
        ("editor", "POST", f"{instance}:DEFAULT:pod-1/offline", None, 200),
        ("viewer", "POST", f"{instance}:DEFAULT:pod-1/online", None, 403),
        ("editor", "DELETE", f"{instance}:DEFAULT:pod-1", None, 403),
        ("editor", "PUT", "/services/a/settings", {}, 200),
        ("root", "PUT", "/services/a/settings", {}, 200),
        ("editor", "DELETE", "/services/a/settings", None, 403),
        ("editor", "POST", "/services/a/instances", persistent, 201),
        ("root", "POST", "/services/a/instances", persistent, 201),
        ("editor", "PUT", "/services/a/instances/10.1.1.2:80/override", {"weight": 2}, 200),
        ("editor", "DELETE", "/services/a/instances/10.1.1.2:80", None, 403),
    ):
        found, text = await harness.send(user, method, f"{path}?namespace=dev", body)
        assert found == status, (user, method, path, text)


async def test_roles_are_managed_with_the_cli_and_with_manifests(harness, tmp_path):
    cli = Cli.as_user(harness.registry, "root", tmp_path)
    await cli.run("roles", "set", "team", "--user", "ann", "--read-services", "dev/*/ord*")
    found = await cli.run("roles", "check", "ann", "--service", "dev/DEFAULT_GROUP/orders")
    assert "read    dev/*/ord*  role team" in found.output
    await cli.run("roles", "check", "ann", "--service", "orders", "--namespace", "prod", status=1)
    await cli.run("roles", "delete", "viewer")
    assert "*/*/*" in (await cli.run("roles", "get", "viewer")).output
    await cli.run("roles", "set", "viewer", "--user", "ann")
    await cli.run("roles", "check", "ann", "--service", "orders", "--namespace", "prod")

    roles = harness.registry.server.auth_records.roles
    before, exported = dict(roles), [one for one in await cli.export() if one["kind"] == "Role"]
    for name in before:
        await cli.run("roles", "delete", name)
    await cli.apply(exported)
    assert roles == before
    assert [one for one in await cli.export() if one["kind"] == "Role"] == exported


async def test_an_export_warns_if_it_omits_unreadable_services(harness, tmp_path):
    cli = Cli.as_user(harness.registry, "dev-reader", tmp_path)
    assert "may be missing" not in (await cli.run("export", "--namespace", "dev")).output
    output = (await cli.run("export", "-A")).output
    assert "service records may be missing" in output
    assert ("orders" in output, "payments" in output) == (True, False)


# --- changes to roles --------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_pattern", [False, True])
async def test_a_session_subscription_pauses_while_access_is_lost(harness, by_pattern):
    await harness.let_ann_read("dev")
    session = await harness.registry.open_raw_session(token=harness.tokens["ann"])
    if by_pattern:
        await session.ask(protocol.Follow(id=1, namespace="dev", pattern="*"), protocol.Followed)
    else:
        await session.say(protocol.Subscribe(id=1, **make_scope(ORDERS)))
    first = await session.hear(protocol.Snapshot)
    await session.say(protocol.Ack(revision=first.revision, **make_scope(ORDERS)))
    await session.ask(protocol.Ping(n=0), protocol.Pong)
    await harness.let_ann_read("prod")
    assert (await session.hear(protocol.Omitted)).problem.code == "forbidden"
    harness.register(ORDERS, 81)
    created = Entry(namespace="dev", service="new", ip="10.2.2.2", port=80)
    harness.registry.core.register_http_instance(http_lease_id(created), created)
    await session.ask(protocol.Ping(n=1), protocol.Pong)
    assert harness.registry.core.subscriptions.subscription_count == 0
    await harness.let_ann_read("dev")
    lists = [await session.hear(protocol.Snapshot) for _ in range(1 + by_pattern)]
    assert {one.service: len(one.instances) for one in lists} == {"orders": 3} | (
        {"new": 1} if by_pattern else {}
    )


async def test_a_rejected_subscription_starts_when_access_is_granted(harness):
    session = await harness.registry.open_raw_session(token=harness.tokens["ann"])
    assert (await session.refused(protocol.Subscribe(id=1, **make_scope(ORDERS)))).code == "forbidden"
    await harness.let_ann_read("dev")
    await session.hear(protocol.Snapshot)


async def test_a_reconnecting_client_cannot_claim_lists_that_it_cannot_read(harness):
    session = await harness.registry.open_raw_session(token=harness.tokens["ann"])
    held = [protocol.HeldList(group=ORDERS.group, service="orders", revision="", digest="")]
    await session.ask(protocol.Follow(id=1, namespace="dev", pattern="*", held=held), protocol.Followed)
    await session.hear(protocol.Omitted)
    await session.ask(protocol.Subscribe(id=2, named=False, **make_scope(ORDERS)), protocol.Vanished)


async def test_a_grpc_subscription_pauses_while_access_is_lost(harness):
    await harness.let_ann_read("dev")
    async with connected(harness.server.grpc_port) as raw:
        await harness.ask_grpc(raw, "ann", "SubscribeServiceRequest", ORDERS, subscribe=True)
        await raw.pushed()
        await harness.let_ann_read()
        harness.register(ORDERS, 81)
        assert harness.registry.core.subscriptions.subscription_count == 0
        harness.register(ORDERS, 82)
        await harness.let_ann_read("dev")
        assert sorted(ports(await raw.pushed())) == [80, 81, 82, 5432]


async def test_a_udp_subscription_ends_when_access_is_lost(harness):
    await harness.let_ann_read("dev")
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        target = (
            f"/nacos/v1/ns/instance/list?namespaceId=dev&serviceName=orders&udpPort={udp.getsockname()[1]}"
        )
        for namespace, count in (("prod", 0), ("dev", 1)):
            await harness.send("ann", "GET", target, **{"User-Agent": "Nacos-Java-Client:v1.4.8"})
            await harness.let_ann_read(namespace)
            await harness.send("ann", "GET", target, **{"User-Agent": "Nacos-Java-Client:v1.4.8"})
            assert len(list(harness.server.nacos_context.iter_subscriptions())) == count


async def test_a_long_poll_is_authorized_again_before_it_responds(harness):
    await harness.let_ann_read("dev")
    target = "/services/orders?namespace=dev"
    revision = json.loads((await harness.send("ann", "GET", target))[1])["revision"]
    poll = asyncio.create_task(harness.send("ann", "GET", f"{target}&wait=20&revision={revision}"))
    await until(lambda: harness.server.long_polls.count)
    await harness.let_ann_read()
    harness.register(ORDERS, 81)
    assert (await poll)[0] == 403


async def test_live_updates_of_an_unreadable_service_are_denied(harness):
    status, _ = await harness.send("dev-reader", "GET", f"/console/live?{urlencode(make_scope(PAYMENTS))}")
    assert status == 403


async def test_a_session_loses_its_instances_with_its_write_access(harness):
    session = await harness.registry.open_raw_session(token=harness.tokens["orders-writer"])
    await session.attach()
    await session.register(make_entry(ORDERS, 81))
    instances = harness.registry.catalog.get_service(ORDERS).instances
    assert len(instances) == 3
    await harness.put_role("orders-writer")
    assert (await session.ws.receive(timeout=TIMEOUT)).data == 4005
    assert len(instances) == 2


# --- other identities and settings -------------------------------------------------------------------------


async def test_pods_keep_their_access_and_anonymous_clients_need_a_role(start):
    key = Key("k1")
    async with ApiServer(key).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        registry = await start(
            api, auth="kubernetes", service_roles=True, operator_account="rollbook/operator"
        )
        pod, operator = key.token(uid="u1"), key.token(account="rollbook/operator")

        async def set_role(name, **fields):
            role, root = RoleRecord(**fields), make_user_identity("root", admin=True)
            await registry.server.roles.update_role(name, lambda _: role, by=root)

        async def get(path, token=None):
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            return (await registry.exchange("GET", path, headers=headers))[0]

        await set_role("pods", kubernetes_namespaces=("*",), grants=(Grant(access="read", namespace="."),))
        assert await get("/services/a?namespace=prod", pod) == 200
        assert await get("/services/a?namespace=prod", key.token(uid="")) == 200
        await set_role("pods", kubernetes_namespaces=("*",), service_grants=(ServiceGrant(access="read"),))
        assert [await get("/services/a", pod), await get("/services/a?namespace=prod", pod)] == [200, 403]
        assert await get("/services/a?namespace=prod", operator) == 200
        session = await registry.open_raw_session(token=pod)
        await session.attach()
        await session.register(msgspec.structs.replace(make_entry(PAYMENTS), owner="u1"))

        paths = ("/services", "/services/a", "/nacos/v1/ns/instance/list?serviceName=a")
        assert [await get(path) for path in paths] == [401, 401, 403]
        await set_role("open", anonymous=True, service_grants=(ServiceGrant(access="read"),))
        assert [await get(path) for path in paths] == [200, 200, 200]
        write = await registry.exchange("POST", "/nacos/v1/ns/instance?serviceName=a&ip=10.0.0.1&port=80")
        assert write[0] == 403


async def test_service_roles_are_shown_as_not_enforced_if_they_are_turned_off(start):
    harness = await start_with_roles(start, service_roles=False)
    body = {"ip": "10.0.0.1", "port": 80}
    assert (await harness.send("dev-reader", "POST", "/services/a/instances?namespace=prod", body))[0] == 201
    for path in ("/roles", "/permissions", "/console/roles", "/console/roles/viewer", "/console/account"):
        _, text = await harness.send("root", "GET", path)
        assert "not enforced" in text, path
        assert "--service-roles" in text, path


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"auth": "users"}, True),
        ({"auth": "kubernetes", "nacos_auth": True}, True),
        ({"auth": "none", "nacos_auth": True}, True),
        ({"auth": "users", "service_roles": False}, False),
        ({"auth": "kubernetes"}, False),
        ({"auth": "none"}, False),
    ],
)
def test_service_roles_apply_by_default_wherever_logins_are_required(settings, expected):
    assert RegistrySettings(**settings).enforces_service_roles is expected


@pytest.mark.parametrize("kind", ["grants", "service_grants"])
async def test_no_route_or_page_shows_a_namespace_that_the_user_cannot_read(harness, kind):
    server = harness.server
    record = Namespace(title="Hidden title", description="Hidden description", max_services=987)
    for name in ("prod", "vault"):
        await server.record_writer.write_namespace_record(name, record)
    await server.record_writer.write_namespace_record("shop", Namespace(title="Storefront"))
    await harness.put_role("team", users=["ann"], **{kind: [{"access": "read", "namespace": "sh*"}]})

    routes = server.application.router.routes()
    console = next(r for r in routes if r.resource.canonical == "/console").handler.__self__._load_console()
    paths = [r.path for r in [*server.routes(), *console._pages] if r.method == "GET"]
    paths += [f"/nacos{line[4:]}" for line in server.nacos_http._calls if line.startswith("GET ")]
    for path in paths:
        if "live" in path or path == "/openapi.json":
            continue
        for query in ("", "?namespace=prod", "?namespaceId=prod&show=all"):
            _, text = await harness.send("ann", "GET", fill_path(path, PAYMENTS) + query)
            assert not re.search(r"Hidden (title|description)|vault|[ \":]987[<,}\"]", text), (path, query)

    # A namespace that a role covers is shown even while it is empty.
    for path in ("/namespaces", "/console/namespaces", "/nacos/v1/console/namespaces"):
        assert "Storefront" in (await harness.send("ann", "GET", path))[1], path
        assert "Hidden title" in (await harness.send("viewer", "GET", path))[1], path
    for name, expected in (("shop", 1), ("vault", 0)):
        _, text = await harness.send("ann", "GET", f"/nacos/v3/admin/core/namespace/check?namespaceId={name}")
        assert json.loads(text)["data"] == expected


def test_service_roles_flag_requires_authentication():
    with pytest.raises(Problem, match="--service-roles"):
        RegistrySettings(auth="none", service_roles=True)


# --- stored roles ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("action", ["r", "w", "rw"])
async def test_nacos_permissions_read_back_as_given(start, action):
    harness = await start_with_roles(start)
    resources = [
        "shop:*:*",
        "shop:*:config/*",
        ":*:*",
        "public:*:*",
        "shop:*",
        ":g:naming/a:*",
        "shop:*:naming/*",
    ]
    await harness.call_nacos("POST", "roles", role="team", username="ann")
    for resource in resources:
        await harness.call_nacos("POST", "permissions", role="team", resource=resource, action=action)
    role = json.loads((await harness.send("root", "GET", "/roles/team"))[1])
    del role["role"]
    await harness.put_role("team", **role)
    for n, resource in enumerate(resources):
        assert await harness.list_permissions("team") == [(one, action) for one in resources[n:]]
        await harness.call_nacos("DELETE", "permissions", role="team", resource=resource, action=action)


@pytest.mark.parametrize(
    ("resource", "service", "config"),
    [("dev:*:*", 200, 404), ("dev:*:naming/ord*", 200, 403), ("dev:*:config/*", 403, 404)],
)
async def test_a_nacos_resource_covers_its_types(harness, resource, service, config):
    await harness.call_nacos("POST", "roles", role="team", username="ann")
    await harness.call_nacos("POST", "permissions", role="team", resource=resource, action="r")
    assert (await harness.send("ann", "GET", "/services/orders?namespace=dev"))[0] == service
    assert (await harness.send("ann", "GET", "/configs/orders?namespace=dev"))[0] == config


def test_stored_roles_keep_service_grants_in_their_own_field():
    old = b'{"users":["ann"],"grants":[{"access":"read","namespace":"dev"}]}'
    assert RECORD_CODEC.encode_record(RECORD_CODEC.decode_record(KeyChange("role/team", old))).value == old
    role = RoleRecord(service_grants=(ServiceGrant(access="write"),))
    assert "grants" not in json.loads(RECORD_CODEC.encode_record(RoleChange("team", role)).value)


async def run_role_step(harness, prefix, name, step):
    """Send one request of a Nacos script, such as ``+ann`` or ``-dev:*:* r``. ``-`` deletes the role."""
    subject, _, action = step[1:].partition(" ")
    query = {"resource": subject, "action": action} if action else {"username": subject}
    path = f"{prefix}/auth/{'permission' if action else 'role'}{'s' * prefix.endswith('v1')}"
    method = "POST" if step[0] == "+" else "DELETE"
    return await harness.send("root", method, f"{path}?{urlencode(query | {'role': name})}")


@pytest.mark.parametrize("prefix", ["/nacos/v1", "/nacos/v3"])
async def test_a_nacos_script_grants_only_its_own_permissions_under_a_special_name(harness, prefix):
    script = ["+ann", "+*:*:* r", "+dev:*:* r", "-dev:*:* r", "-ann", "+ann", "-*:*:* r", "+*:*:* rw"]
    script += ["+dev:*:* r", "-*:*:* rw", "-", "+ann", "-ann", "+ann"]
    for name in ("viewer", "editor", "pods"):
        await harness.send("root", "DELETE", f"/roles/{name}")
        state = set()
        for step in script:
            status, text = await run_role_step(harness, prefix, name, step)
            assert status == 200, (name, step, text)
            state = state | {step[1:]} if step[0] == "+" else state - {step[1:]} if step[1:] else set()
            assert {" ".join(each) for each in await harness.list_permissions(name)} == state - {"ann"}
            can_read = "ann" in state and any(each.startswith("*") for each in state)
            status, _ = await harness.send("ann", "GET", "/services/payments?namespace=prod")
            assert status == (200 if can_read else 403), (name, step)


async def test_a_nacos_script_cannot_extend_a_built_in_role_that_has_members(harness):
    roles = harness.server.auth_records.roles
    before = dict(roles)
    for name, step in itertools.product(("viewer", "editor"), ("+ann", "+dev:*:* rw")):
        status, text = await run_role_step(harness, "/nacos/v1", name, step)
        assert (status, "choose another role name" in text) == (400, True), text
    assert roles == before
    for step in ("-viewer", "+ann"):
        assert (await run_role_step(harness, "/nacos/v1", "viewer", step))[0] == 200
    assert roles["viewer"] == RoleRecord(users=("ann",))


async def test_a_nacos_script_cannot_change_the_roles_of_pods_or_of_single_sign_on(start, tmp_path):
    (tmp_path / "secret").write_text(SECRET)
    async with ApiServer(Key("k1")).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        registry = await start(
            api,
            auth="kubernetes",
            oidc_issuer=str(server.make_url("")).rstrip("/"),
            oidc_client_id="rollbook",
            oidc_client_secret_file=tmp_path / "secret",
            oidc_group_roles=("support=viewer",),
        )
        harness, logins = ServiceRolesHarness(registry), registry.server.logins
        await logins.users.ensure_development_administrator("root", SECRET)
        harness.tokens["root"] = (await logins.log_in("root", SECRET, peer="127.0.0.1")).access_token
        await harness.put_role("pods", kubernetes_namespaces=["*"], service_grants=[{"access": "read"}])
        for name, step in itertools.product(("pods", "viewer"), ("+root", "+*:*:* rw", "-public:*:* r", "-")):
            status, text = await run_role_step(harness, "/nacos/v1", name, step)
            assert (status, "choose another role name" in text) == (400, True), text


async def test_a_custom_role_with_a_built_in_name_keeps_its_meaning(harness):
    await harness.put_role("editor", grants=[{"access": "read", "namespace": "dev"}])
    await harness.call_nacos("POST", "roles", role="editor", username="ann")
    assert await harness.list_permissions("editor") == [("dev:*:config/*", "r")]
    assert (await harness.put_role("editor", users=["ann"]))["grants"] == []


async def test_role_forms_keep_every_kind_of_grant(harness):
    roles = harness.registry.server.auth_records.roles
    before = dict(roles)
    await harness.send("root", "DELETE", "/roles/viewer")
    async with visitor(harness.registry) as browser:
        await browser.open("/console/login")
        await browser.log_in("root", SECRET)
        for name in ROLES:
            await browser.open(f"/console/roles/{name}")
            await browser.submit(description="saved", users=name)
            assert roles[name] == msgspec.structs.replace(before[name], description="saved")


async def test_offline_in_all_services_fails_if_a_service_is_hidden_or_read_only(harness, tmp_path):
    ip = ADDRESSES[ORDERS]
    entry = msgspec.structs.replace(make_entry(PAYMENTS), ip=ip)
    harness.registry.core.register_http_instance(http_lease_id(entry), entry)
    command = ("offline", "--all-services", f"{ip}:80", "--namespace", "dev")
    cli = Cli.as_user(harness.registry, "orders-writer", tmp_path)
    result = await cli.run(*command, status=1)
    assert "of service orders marked offline" in result.stdout
    assert "services that you do not have permission to read" in result.stderr
    assert "payments" not in result.output
    _, page = await harness.send(
        "orders-writer", "GET", f"/console/services/dev/DEFAULT_GROUP/orders/instances/{ip}:80"
    )
    assert "services that you do not have permission to read" in page
    assert "payments" not in page

    await harness.put_role(
        "prod-reader", users=["orders-writer"], service_grants=[{"access": "read", "namespace": "prod"}]
    )
    result = await cli.run(*command, status=1)
    assert "not all instances were taken offline:\n  service prod/DEFAULT_GROUP/payments: " in result.stderr
    assert harness.registry.catalog.find_override(entry.ref) is None

    target = f"/memberships?name={ADDRESSES[PAYMENTS]}&namespace=prod"
    _, text = await harness.send("dev-reader", "GET", target)
    expected = {"name": ADDRESSES[PAYMENTS], "instances": [], "incomplete": False, "settled": True}
    assert json.loads(text) == expected


async def test_split_warns_about_hidden_dubbo_services_without_naming_them(harness, tmp_path):
    for key in ADDRESSES:
        entry = msgspec.structs.replace(
            make_entry(key, 20880), ip="10.5.5.5", metadata={"dubbo.metadata.revision": "1"}
        )
        harness.registry.core.register_http_instance(http_lease_id(entry), entry)
    await harness.server.record_writer.delete_service_settings(ORDERS)
    cli = Cli.as_user(harness.registry, "orders-writer", tmp_path)
    result = await cli.run("split", "orders", "track=canary", "0%", "--namespace", "dev")
    _, page = await harness.send("orders-writer", "GET", "/console/services/dev/DEFAULT_GROUP/orders")
    for text in (result.stderr, page):
        assert "Dubbo services that you do not have permission to read" in text
        assert "payments" not in text

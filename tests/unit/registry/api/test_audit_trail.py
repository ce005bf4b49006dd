"""Every write on every API logs exactly one audit event, with a documented action and without secrets."""

import asyncio
import contextlib
import json
import re
import sys
from pathlib import Path
from urllib.parse import urlencode

import pytest
import structlog
from aiohttp import ClientConnectionError, ClientSession
from tests.support.console.html_client import visitor
from tests.support.console.shop_data import lose_service
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import an_instance, connected
from tests.support.network.ports import free_port
from tests.support.programs.processes import LoggedProcess
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import LONG_TIMEOUT, until

from rollbook import protocol
from rollbook.model import Entry
from rollbook_common.nacos import payload
from rollbook_registry.api.sessions.core.audit_events import MESSAGE_ACTIONS
from rollbook_registry.auth import audit
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import ANONYMOUS_CLIENT
from rollbook_registry.console.lazy_loading import ConsoleEntrance
from rollbook_registry.storage.core.interface import KeyChange

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[4] / "docs/guides/audit-trail.md").read_text()
ACTIONS = set(re.findall(r"`(\w+\.\w+)`", GUIDE))
CONTENT = "password: hunter2-content"
SERVICE, CONFIG = "public/DEFAULT_GROUP@@orders", "public/DEFAULT_GROUP/app.yaml"
INSTANCE = f"{SERVICE}/127.0.0.1:80:DEFAULT"
NAMES = {
    "service": "orders",
    "key": "127.0.0.1:80",
    "dataId": "app.yaml",
    "data_id": "app.yaml",
    "namespace": "public",
    "group": "DEFAULT_GROUP",
    "cluster": "DEFAULT",
    "version": "1",
    "gray": "tag_a",
    "username": "bob",
    "name": "bob",
    "role": "team",
}
ADDRESS = {"ip": "127.0.0.1", "port": 80}
PERSISTENT = {**ADDRESS, "ephemeral": False, "check": {"type": "none"}}
INSTANCE_PATH = "/services/{service}/instances/{key}"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


class Trail:
    def __init__(self, logged):
        self.logged = logged

    def take(self):
        """Return the events since the last call, apart from logins, as (identity, action, object, result)."""
        events = [e for e in self.logged if e["event"] == "audit"]
        self.logged.clear()
        assert not re.search(f"hunter2|{SECRET}|eyJ", str(events))
        assert all(e["address"] == "127.0.0.1" for e in events)
        return [
            (e["identity"], e["action"], e["object"], e["result"]) for e in events if e["action"] != "login"
        ]


@pytest.fixture
def trail():
    with structlog.testing.capture_logs() as logged:
        yield Trail(logged)


@pytest.fixture
async def registry(start):
    registry = await start_with_users(
        lambda **more: start(nacos_grpc=True, grpc_port=0, service_roles=False, **more)
    )
    registry.root, registry.ann = [
        (await registry.server.logins.log_in(name, SECRET, peer="127.0.0.1")).access_token
        for name in ("root", "ann")
    ]
    return registry


async def send(registry, line, body=None, token=""):
    method, path = line.format(**NAMES).split()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    if path.endswith("/proposal/publish") and token:
        _, proposal, _ = await registry.request("GET", path.removesuffix("/publish"), token=token)
        headers["If-Match"] = proposal["etag"]
    data = json.dumps(body) if isinstance(body, dict) else body
    return (await registry.exchange(method, path, data=data, headers=headers))[0]


async def send_nacos(registry, line, token="", **parameters):
    method, path = line.split()
    query = urlencode({**parameters, **({"accessToken": token} if token else {})})
    return (await registry.exchange(method, f"/nacos{path}?{query}"))[0]


NATIVE_WRITES = [
    ("POST /services/{service}/instances", PERSISTENT, "instance.register", INSTANCE),
    (f"PATCH {INSTANCE_PATH}", {"weight": 2}, "instance.update", INSTANCE),
    (f"POST {INSTANCE_PATH}/offline", {"reason": "hunter2"}, "instance.offline", INSTANCE),
    (f"POST {INSTANCE_PATH}/online", None, "instance.online", INSTANCE),
    (f"PUT {INSTANCE_PATH}/override", {"weight": 3}, "instance.override", INSTANCE),
    (f"DELETE {INSTANCE_PATH}/override", None, "instance.reset", INSTANCE),
    (f"DELETE {INSTANCE_PATH}/definition", None, "instance.remove", INSTANCE),
    ("POST /services/{service}/instances", PERSISTENT, "instance.register", INSTANCE),
    (f"DELETE {INSTANCE_PATH}", None, "instance.remove", INSTANCE),
    ("PUT /services/{service}/settings", {"protect_threshold": 0.5}, "service.write", SERVICE),
    ("DELETE /services/{service}/settings", None, "service.delete", SERVICE),
    ("DELETE /outages/{service}", None, "outage.dismiss", SERVICE),
    ("PUT /namespaces/{namespace}", {"title": "Public"}, "namespace.write", "public"),
    ("DELETE /namespaces/{namespace}", None, "namespace.delete", "public"),
    ("PUT /users/{username}", {"password": SECRET}, "user.write", "bob"),
    ("PUT /roles/{role}", {"users": ["bob"]}, "role.write", "team"),
    ("DELETE /roles/{role}", None, "role.delete", "team"),
    ("DELETE /users/{name}/sessions", None, "user.logout", "bob"),
    ("DELETE /users/{username}", None, "user.delete", "bob"),
    ("PUT /configs/{dataId}", CONTENT, "config.publish", CONFIG),
    ("POST /configs", {"configs": [{"data_id": "app.yaml", "text": CONTENT + "2"}]}, "config.batch", ""),
    ("POST /configs/{dataId}/rollback?version=1", None, "config.rollback", CONFIG),
    ("PUT /configs/{dataId}/gray/beta?ips=127.0.0.1", CONTENT, "config.publish", CONFIG),
    ("PATCH /configs/{dataId}/gray/beta?ips=127.0.0.2", None, "config.retarget", CONFIG),
    ("DELETE /configs/{dataId}/gray/beta", None, "config.delete", CONFIG),
    ("PUT /configs/{dataId}/gray/{gray}", CONTENT, "config.publish", CONFIG),
    ("POST /configs/{dataId}/gray/{gray}/promote", None, "config.promote", CONFIG),
    ("PUT /configs/{dataId}/proposal", CONTENT, "config.propose", CONFIG),
    ("POST /configs/{dataId}/proposal/publish", None, "config.publish", CONFIG),
    ("PUT /configs/{dataId}/proposal", CONTENT, "config.propose", CONFIG),
    ("DELETE /configs/{dataId}/proposal", None, "config.reject", CONFIG),
    ("DELETE /configs/{dataId}", None, "config.delete", CONFIG),
]


async def test_every_native_write_route_is_audited(registry, trail):
    tested = {line.partition("?")[0].replace("beta", "{gray}") for line, *_ in NATIVE_WRITES}
    writes = {f"{r.method} {r.path}" for r in registry.server.routes() if r.method != "GET"}
    tested.add("POST /logout")  # It revokes the caller's token, so the tests of `rollbook logout` cover it.
    assert writes - tested == {f"PUT {INSTANCE_PATH}/beat", "POST /quotas/check", "POST /config-rollouts"}
    # Only the operator can update a rollout, so its tests cover the successful requests.
    assert await send(registry, "POST /config-rollouts", {}, registry.root) == 403
    assert trail.take() == [("root", "config.stage", "", "denied")]
    for line, body, action, target in NATIVE_WRITES:
        assert action in ACTIONS
        assert await send(registry, line, body) == 401
        denied = SERVICE if action == "instance.register" else target  # the body has not been read
        assert trail.take() == [("anonymous", action, denied, "denied")], line
        assert await send(registry, line, body, registry.root) < 300, line
        done = "config.withdraw" if action == "config.reject" else action  # it is root's own proposal
        result = "unchanged" if action == "outage.dismiss" else "success"  # there is no outage
        assert trail.take() == [("root", done, target, result)], line


async def test_repeating_a_native_write_is_not_audited_as_a_change(registry, trail):
    for line, body, action, _ in NATIVE_WRITES:
        assert await send(registry, line, body, registry.root) < 300, line
        trail.take()
        if action != "user.logout" and not line.endswith("/proposal/publish"):
            status = await send(registry, line, body, registry.root)
            accepted = [result for *_, result in trail.take() if result != "failed"]
            assert accepted == ["unchanged"] * (status < 300), line


async def test_changes_that_are_not_stored_are_told_apart_from_repetitions(registry, trail):
    await send(registry, "POST /services/{service}/instances", ADDRESS, registry.root)
    for _ in range(2):
        await send(registry, f"PATCH {INSTANCE_PATH}", {"weight": 2}, registry.root)
    for _ in range(2):
        switch = {"entry": "lightBeatEnabled", "value": "false"}
        await send_nacos(registry, "PUT /v1/ns/operator/switches", registry.root, **switch)
    async with connected(registry.server.grpc_port):
        for count in (0, 1):
            await send_nacos(registry, "GET /v2/core/loader/reloadCurrent", registry.root, count=count)
    lose_service(registry, "payments")
    for _ in range(2):
        await send(registry, "DELETE /outages/payments", None, registry.root)
    assert [(action, result) for _, action, _, result in trail.take()] == [
        (action, result)
        for action in ("instance.update", "switch.write", "client.reconnect", "outage.dismiss")
        for result in ("success", "unchanged")
    ]


async def test_a_registration_in_the_console_is_a_change_only_once(registry, trail):
    async with visitor(registry) as person:
        await person.log_in("root", SECRET)
        for events in ([("root", "instance.register", INSTANCE, "success")], []):
            await person.open("/console/register")
            await person.submit(
                step="preview", service="orders", ip="127.0.0.1", port="80", check__type="none"
            )
            await person.submit()
            assert trail.take() == events


async def test_a_proposal_with_a_new_note_or_base_version_is_a_change(registry, trail):
    propose, publish = "PUT /configs/{dataId}/proposal", "PUT /configs/{dataId}"
    rebase = f"{propose}?note=a&base_version=1"
    for line in (propose, f"{propose}?note=a", publish, rebase, rebase):
        assert await send(registry, line, CONTENT, registry.root) < 300
    assert [event[3] for event in trail.take()] == ["success"] * 4 + ["unchanged"]


async def test_deleting_an_unreadable_record_is_a_change(registry, trail):
    await registry.server.encrypted_store.write_batch([KeyChange("user/bob", b"damaged")])
    assert await send(registry, "DELETE /users/bob", None, registry.root) < 300
    assert trail.take() == [("root", "user.delete", "bob", "success")]


NACOS_PARAMETERS = {
    **ADDRESS,
    "serviceName": "orders",
    "ephemeral": "false",
    "healthy": "true",
    "metadata": '{"a":"b"}',
    "dataId": "app.yaml",
    "group": "DEFAULT_GROUP",
    "content": CONTENT,
    "username": "bob",
    "password": SECRET,
    "newPassword": SECRET,
    "role": "team",
}


async def test_every_nacos_http_write_is_audited(registry, trail, monkeypatch):
    monkeypatch.setattr(audit, "MAX_REPEATS", 100)
    assert all(pattern.pattern.startswith("GET ") for pattern, _ in registry.server.nacos_http._patterns)
    for line in registry.server.nacos_http._calls:
        if line.startswith("GET ") or line.endswith(("/login", "/beat", "/listener")):
            continue
        await send(registry, "POST /services/{service}/instances", PERSISTENT, registry.root)
        trail.take()
        status = await send_nacos(registry, line, registry.root, **NACOS_PARAMETERS)
        ((identity, action, _, result),) = trail.take()
        assert action in ACTIONS, line
        assert status < 300 or result != "success", line
        if not line.endswith("/admin"):  # creates the first user, so it cannot require a login
            assert identity == "root", line
            await send_nacos(registry, line, "wrong", **NACOS_PARAMETERS)
            assert [(e[0], e[1], e[3]) for e in trail.take()] == [("anonymous", action, "denied")], line


async def test_a_nacos_http_write_is_audited_as_a_change_only_if_it_changes_a_record(registry, trail):
    def read_records():
        # An override records when it was last written, even if its values are the same.
        return {key: re.sub(r"at=[\d.]+", "", repr(value)) for key, value in records.items() if value}

    records, results = {}, set()
    registry.server.record_service.listeners.append(
        lambda changes: records.update({(type(change), change[0]): change[1] for change in changes})
    )
    for line in registry.server.nacos_http._calls:
        if line.startswith("GET ") or line.endswith(("/login", "/beat", "/listener")):
            continue
        await send(registry, "POST /services/{service}/instances", PERSISTENT, registry.root)
        for _ in range(2):
            trail.take()
            before = read_records()
            await send_nacos(registry, line, registry.root, **NACOS_PARAMETERS, groupName="DEFAULT_GROUP")
            logged = [event[3] for event in trail.take()]
            assert (logged == ["success"]) == (read_records() != before), line
            results.update(logged)
    assert results >= {"success", "unchanged"}


async def test_reloading_connections_is_audited_although_it_is_a_get(registry, trail):
    line = "GET /v2/core/loader/reloadCurrent"
    statuses = [await send_nacos(registry, line, token, count=0) for token in (registry.root, registry.ann)]
    assert statuses == [200, 403]
    assert trail.take() == [
        ("root", "client.reconnect", "", "unchanged"),
        ("ann", "client.reconnect", "", "denied"),
    ]


async def test_nacos_changes_have_the_same_names_as_native_ones(registry, trail):
    instance, token = {**ADDRESS, "serviceName": "orders"}, registry.root
    await send_nacos(registry, "POST /v1/ns/instance", registry.ann, **instance)
    await send_nacos(registry, "PUT /v1/ns/instance", token, **instance, enabled="false")
    await send_nacos(registry, "PUT /v2/ns/instance", token, **instance, enabled="true")
    await send_nacos(registry, "PUT /v3/admin/ns/instance", token, **instance, weight=2)
    await send_nacos(registry, "DELETE /v1/ns/instance", token, **instance)
    form = urlencode({"dataId": "app.yaml", "group": "DEFAULT_GROUP", "content": CONTENT})
    await registry.exchange("POST", f"/nacos/v1/cs/configs?accessToken={token}", data=form, headers=FORM)
    await send_nacos(
        registry, "POST /v1/console/namespaces", token, customNamespaceId="public", namespaceName="a"
    )
    await send_nacos(registry, "DELETE /v1/console/namespaces", registry.ann, namespaceId="shop")
    assert trail.take() == [
        *[
            ("root", f"instance.{a}", INSTANCE, "success")
            for a in ("offline", "online", "override", "remove")
        ],
        ("root", "config.publish", CONFIG, "success"),
        ("root", "namespace.write", "public", "failed"),
        ("ann", "namespace.delete", "shop", "denied"),
    ]


async def test_every_grpc_write_is_audited(registry, trail):
    config = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "content": CONTENT}
    instance = {"serviceName": "orders", "type": "registerInstance", "instance": an_instance(**ADDRESS)}
    batch = {"serviceName": "orders", "type": "batchRegisterInstance", "instances": []}
    writes = {
        "ConfigPublishRequest": (config, "config.publish", CONFIG, True),
        "ConfigRemoveRequest": (config, "config.delete", CONFIG, True),
        "PersistentInstanceRequest": (instance, "instance.register", INSTANCE, True),
        "InstanceRequest": (
            {**instance, "serviceName": "b"},
            "instance.register",
            INSTANCE.replace("orders", "b"),
            False,
        ),
        "BatchInstanceRequest": (batch, "instance.register", SERVICE, False),
    }
    others = registry.server.nacos_grpc._dispatcher.handlers.keys() - writes.keys()
    assert [name for name in others if not re.search("Query|List|Subscribe|Watch", name)] == []
    async with connected(registry.server.grpc_port) as client:
        for kind, (body, action, target, is_audited) in writes.items():
            await client.ask(kind, **body)
            assert trail.take() == [("anonymous", action, target, "denied")], kind
            request = payload.Payload(kind, json.dumps(body).encode(), headers={"accessToken": registry.root})
            await client.send(payload.encode_payload(request))
            assert trail.take() == [("root", action, target, "success")] * is_audited, kind
            await client.send(payload.encode_payload(request))
            assert trail.take() == [("root", action, target, "unchanged")] * is_audited, kind


async def test_denied_session_messages_are_audited(start, trail):
    others = {kind.__name__ for kind in protocol.ClientFrame.__args__ if kind not in MESSAGE_ACTIONS}
    assert others == {
        *("Beat", "Ping", "Barrier", "Subscribe", "Unsubscribe", "Follow", "Unfollow", "Find", "Ack"),
        *("SubscribeConfig", "UnsubscribeConfig", "AckConfig", "ConfigStatus"),
    }
    key = Key("k1")
    server = ApiServer(key)
    async with server.server:
        registry = await start(ApiServerClient(server.url, ssl_context=None, token="own"), auth="kubernetes")
        session = await registry.open_raw_session(token=key.token(account="shop/orders"))
        await session.attach()
        await session.refused(protocol.Register(id=1, entries=[Entry(service="orders", **ADDRESS)]))
        await session.refused(protocol.Fence(id=2, pods=[protocol.GonePod(uid="other", ips=[])]))
    assert [(who.split()[0], *rest) for who, *rest in trail.take()] == [
        ("shop/orders", "instance.register", INSTANCE, "denied"),
        ("shop/orders", "pod.remove", "other", "denied"),
    ]


async def test_every_console_form_is_audited(registry, trail):
    handlers = (route.handler for route in registry.server.application.router.routes())
    entrance = next(h.__self__ for h in handlers if isinstance(getattr(h, "__self__", None), ConsoleEntrance))
    forms = [p.path.format(**NAMES) for p in entrance._load_console()._pages if p.method == "POST"]
    for path in forms:
        if not re.search("login|logout|first-administrator|/account|/search", path):
            await registry.exchange("POST", path, headers={"Origin": registry.url})
            ((identity, action, _, result),) = trail.take()
            assert (identity, action in ACTIONS, result) == ("anonymous", True, "denied"), path
    await send(registry, "POST /services/{service}/instances", ADDRESS, registry.root)
    async with visitor(registry) as person:
        await person.log_in("root", SECRET)
        for action, result in (
            ("offline", "success"),
            ("offline", "unchanged"),
            ("online", "success"),
            ("remove", "success"),
        ):
            await person.open(
                f"/console/services/public/DEFAULT_GROUP/orders/instances/127.0.0.1:80/{action}"
            )
            await person.submit(step="preview")
            assert trail.take() == []
            await person.submit()
            assert trail.take() == [("root", f"instance.{action}", INSTANCE, result)]


async def test_logins_are_audited(registry, trail):
    trail.take()
    await send_nacos(registry, "POST /v1/auth/login", username="ann", password="hunter2")
    await send_nacos(registry, "POST /v1/auth/login", username=SECRET, password="ann")
    async with visitor(registry) as person:
        await person.log_in("ann", SECRET)
    events = [(e["action"], e["object"], e["result"]) for e in trail.logged if e["event"] == "audit"]
    assert events == [
        ("login", "ann", "denied"),
        ("login", "unknown user", "denied"),
        ("login", "ann", "success"),
    ]
    trail.take()


@pytest.mark.thorough
async def test_the_log_level_does_not_hide_audit_events(tmp_path):
    port = free_port()
    command = Path(sys.executable).with_name("rollbook-registry")
    flags = f"--auth none --log-level error --nacos-grpc false --session-port 0 --http-port {port}".split()
    async with LoggedProcess(command, *flags, "--data-dir", tmp_path) as registry, ClientSession() as http:
        async with asyncio.timeout(LONG_TIMEOUT):
            while not registry.find_log_events("audit"):
                with contextlib.suppress(ClientConnectionError):
                    (await http.put(f"http://127.0.0.1:{port}/namespaces/shop", json={})).close()
                await asyncio.sleep(0.1)
        assert {(e["event"], e["action"]) for e in registry.log} == {("audit", "namespace.write")}


async def test_routine_requests_and_dry_runs_are_not_audited(registry, trail):
    token, instance = registry.ann, {"serviceName": "orders", "ip": "10.0.0.1", "port": 80}
    for line in ("POST /v1/ns/instance", "PUT /v1/ns/instance/beat", "DELETE /v1/ns/instance"):
        assert await send_nacos(registry, line, token, **instance) == 200
    assert (
        await send(registry, "POST /services/orders/instances", {"ip": "10.0.0.1", "port": 80}, token) == 201
    )
    assert await send(registry, "PUT /services/orders/instances/10.0.0.1:80/beat", None, token) == 202
    assert await send(registry, "DELETE /services/orders/instances/10.0.0.1:80", None, token) == 204
    assert await send(registry, "PUT /configs/a?dry_run=true", CONTENT, registry.root) == 204
    assert trail.take() == []


async def test_removing_another_clients_instance_is_audited(registry, trail):
    await send(registry, "POST /services/{service}/instances", ADDRESS, registry.ann)
    await send(registry, f"DELETE {INSTANCE_PATH}", None, registry.root)
    assert trail.take() == [("root", "instance.remove", INSTANCE, "success")]


async def test_repeated_denials_are_limited_without_hiding_other_denials(registry, trail):
    for _ in range(30):
        await send(registry, "DELETE /users/bob", None, registry.ann)
    await send(registry, "DELETE /roles/team", None, registry.ann)
    repeats = [("ann", "user.delete", "bob", "denied")] * audit.MAX_REPEATS
    assert trail.take() == [*repeats, ("ann", "role.delete", "team", "denied")]


async def test_audit_events_are_rate_limited_and_omissions_are_reported(trail, monkeypatch):
    monkeypatch.setattr(audit, "LIMIT_INTERVAL", 0.01)
    for n in range(1000):
        audit.audit("login", identity=ANONYMOUS_CLIENT, address="::1", target=str(n), result="denied")
    audit.audit("login", identity=ANONYMOUS_CLIENT, address="::1", target="ann", result="success")
    assert len(trail.logged) == audit.MAX_EVENTS_PER_CLIENT + 1
    for n in range(2000):
        audit.audit("login", identity=ANONYMOUS_CLIENT, address=f"::2:{n}", target="", result="denied")
    await until(lambda: trail.logged[-1]["event"] == "audit_events_omitted")
    assert [(e["address"], e["count"]) for e in trail.logged[-2:]] == [("::1", 800), ("*", 1491)]


async def test_user_text_is_bounded_and_escaped(registry, trail):
    await send_nacos(registry, "DELETE /v1/auth/users", username="a\x1b[2J\n" + "b" * 3000)
    ((_, _, target, _),) = trail.take()
    assert target.startswith(r"a\x1b[2J\nbbb")
    assert len(target) == audit.MAX_TEXT_LENGTH + len("...")

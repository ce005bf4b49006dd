"""Tests for Kubernetes authentication in a running registry, with signed tokens and real sockets."""

import aiohttp
import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import TIMEOUT, until

from rollbook import protocol
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_registry.auth.api_server_client import ApiServerClient

pytestmark = pytest.mark.slow

INSTANCES = "/services/orders/instances"
MINE = "10.0.0.1:8080:DEFAULT:u"
BODY = {"ip": "10.0.0.1", "port": 8080, "owner": "u"}


@pytest.fixture(scope="module")
def key():
    return Key("k1")


@pytest.fixture
async def registry(start, key):
    async with ApiServer(key).server as server:
        url = str(server.make_url("")).rstrip("/")
        yield await start(
            ApiServerClient(url, ssl_context=None, token="own"),
            auth="kubernetes",
            operator_account="rollbook/operator",
        )


@pytest.fixture
def tokens(key):
    return {
        "mine": key.token(uid="u"),
        "another pod's": key.token(uid="v", pod="thief"),
        "unbound": key.token(uid=""),
        "operator's": key.token(uid="op", account="rollbook/operator"),
    }


async def test_reads_are_anonymous_but_writes_require_a_valid_token(registry):
    assert (await registry.request("GET", "/services"))[0] == 200
    assert (await registry.request("GET", "/services/orders"))[0] == 200
    problem = await registry.problem("POST", INSTANCES, json=BODY)
    assert (problem["status"], problem["code"]) == (401, "unauthenticated")
    _, _, headers = await registry.request("POST", INSTANCES, json=BODY)
    assert headers["WWW-Authenticate"] == "Bearer"
    for header in ("Basic x", "Bearer", "Bearer ", "token"):
        problem = await registry.problem("POST", INSTANCES, json=BODY, headers={"Authorization": header})
        assert (problem["status"], problem["field"]) == (401, "Authorization")
    problem = await registry.problem("POST", INSTANCES, json=BODY, token="garbage")
    assert problem["status"] == 401


async def test_a_session_needs_an_identity(registry, key):
    for token in (None, "garbage", key.token(expires=-60.0)):
        with pytest.raises(aiohttp.WSServerHandshakeError) as refused:
            await registry.open_raw_session(token=token)
        assert refused.value.status == 401


async def test_cached_token_uses_the_fast_path_with_the_same_permissions(registry, tokens, connect):
    await registry.request("POST", INSTANCES, json=BODY, token=tokens["mine"])
    raw = await connect(registry.server.http_port)

    async def send_heartbeat(who):
        """Return the status and the number of requests that aiohttp has handled on this connection."""
        head = (
            f"PUT {INSTANCES}/{MINE}/beat HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {tokens[who]}\r\n\r\n"
        )
        await raw.say(head.encode())
        status = (await raw.answer())[0]
        aiohttp_protocol = list(registry.server.connection_monitor.limiter)[-1].aiohttp_protocol
        return status, 0 if aiohttp_protocol is None else aiohttp_protocol._request_count

    assert await send_heartbeat("mine") == (202, 0)
    # The fast path hands a request to aiohttp if its token is not cached or if it must be rejected.
    assert await send_heartbeat("another pod's") == (403, 1)
    assert await send_heartbeat("another pod's") == (403, 2)
    assert await send_heartbeat("unbound") == (403, 3)
    assert await send_heartbeat("mine") == (202, 3)


async def test_a_pod_registers_renews_changes_and_deregisters_its_instance_over_http(registry, tokens):
    mine = tokens["mine"]
    assert (await registry.request("POST", INSTANCES, json=BODY, token=mine))[0] == 201
    assert (await registry.request("PUT", f"{INSTANCES}/{MINE}/beat", token=mine))[0] == 202
    assert (await registry.request("PATCH", f"{INSTANCES}/{MINE}", json={"weight": 2}, token=mine))[0] == 200
    assert (await registry.request("DELETE", f"{INSTANCES}/{MINE}", token=mine))[0] == 204


@pytest.mark.parametrize("who", ["another pod's", "unbound"])
async def test_another_pods_token_can_neither_register_renew_change_nor_deregister(registry, tokens, who):
    await registry.request("POST", INSTANCES, json=BODY, token=tokens["mine"])
    for method, path, options in (
        ("POST", INSTANCES, {"json": BODY}),
        ("POST", INSTANCES, {"json": {"ip": "10.0.0.1", "port": 8080}}),
        ("PUT", f"{INSTANCES}/{MINE}/beat", {}),
        ("PUT", f"{INSTANCES}/{MINE}/beat", {"json": BODY}),
        ("PUT", f"{INSTANCES}/10.0.0.1:81:DEFAULT:u/beat", {"json": {**BODY, "port": 81}}),
        ("PATCH", f"{INSTANCES}/{MINE}", {"json": {"weight": 0}}),
        ("DELETE", f"{INSTANCES}/{MINE}", {}),
    ):
        problem = await registry.problem(method, path, token=tokens[who], **options)
        assert (problem["status"], problem["code"]) == (403, "forbidden")
    (instance,) = registry.catalog.get_service(ORDERS).instances.values()
    assert instance.weight == 1.0
    assert registry.catalog.lease_count == 1


async def test_namespace_rules_apply_to_pod_tokens_over_http_and_in_sessions(registry, key):
    vars(registry.server.settings)["namespace_rules"] = NamespaceRules.parse_rules(
        ["*=./*"], "--kubernetes-namespaces"
    )
    token = key.token(uid="u", account="shop/default")
    problem = await registry.problem("POST", INSTANCES, json=BODY, token=token)
    assert (problem["status"], problem["accepted"]) == (403, "shop/*")
    assert (await registry.request("POST", f"{INSTANCES}?namespace=shop", json=BODY, token=token))[0] == 201

    sidecar = await registry.open_raw_session(token=token)
    await sidecar.attach()
    for namespace, answer in (
        ("public", protocol.Refused),
        ("pay", protocol.Refused),
        ("shop", protocol.Done),
    ):
        await sidecar.ask(protocol.Register(id=1, entries=[an_entry(owner="u", namespace=namespace)]), answer)
    assert registry.catalog.get_service(ORDERS) is None


async def test_another_pods_registration_at_the_same_address_does_not_affect_heartbeats(registry, tokens):
    _, body, _ = await registry.request("POST", INSTANCES, json=BODY, token=tokens["mine"])
    theirs = {**BODY, "owner": "v"}
    assert (await registry.request("POST", INSTANCES, json=theirs, token=tokens["another pod's"]))[0] == 201
    heartbeat_path = f"{INSTANCES}/{MINE}/beat?term={body['term']}"
    assert (await registry.request("PUT", heartbeat_path, token=tokens["mine"]))[0] == 202


async def test_another_pods_token_can_neither_attach_to_a_lease_nor_register_for_the_pod(registry, tokens):
    mine = await registry.open_raw_session(token=tokens["mine"])
    await mine.attach("a")
    await mine.register(an_entry(owner="u"))
    theirs = await registry.open_raw_session(token=tokens["another pod's"])
    problem = await theirs.refused(protocol.Attach(lease="a", term=1))
    assert (problem.code, problem.field) == ("forbidden", "owner")
    attached = await theirs.attach("b")
    for frame in (
        protocol.Register(id=1, entries=[an_entry(owner="v"), an_entry(81, owner="u")]),
        protocol.Register(id=1, entries=[an_entry()]),
        protocol.Beat(term=attached.term, entries=[an_entry(81, owner="u")]),
        protocol.Attach(lease="b", kind="operator"),
        protocol.Close(id=1, uids=["u"]),
        protocol.Fence(id=1, pods=[protocol.GonePod(uid="u")]),
        protocol.Synced(id=1),
        protocol.Register(id=1, entries=[an_entry(owner="v", beats_required=True)]),
    ):
        assert (await theirs.refused(frame)).code == "forbidden"
    # These requests apply only to the sender's own lease, so they have no effect.
    await theirs.ask(protocol.Deregister(id=2, entries=[a_ref(owner="u")]), protocol.Done)
    await theirs.ask(protocol.Release(id=3), protocol.Done)
    (instance,) = registry.catalog.get_service(ORDERS).instances.values()
    assert (instance.owner, instance.healthy) == ("u", True)
    assert registry.catalog.get_lease("a").term == 1


async def test_account_without_a_pod_can_only_subscribe(registry, tokens):
    speaker = await registry.open_raw_session(token=tokens["unbound"])
    await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    for frame in (protocol.Attach(lease="x"), protocol.Barrier(id=1, services=[])):
        assert (await speaker.refused(frame)).code == "forbidden"


async def test_the_operators_account_may_register_for_any_pod(registry, tokens):
    speaker = await registry.open_raw_session(token=tokens["operator's"])
    await speaker.attach("op", kind="operator")
    await speaker.register(an_entry(owner="u", ready=True, beats_required=True), an_entry(81))
    await speaker.ask(protocol.Close(id=1, uids=["u"]), protocol.Done)
    # A terminating pod is rejected as soon as it tries to attach.
    pod = await registry.open_raw_session(token=tokens["mine"])
    assert (await pod.refused(protocol.Attach(lease="a"))).code == "pod_terminating"


async def test_token_expiry_closes_the_session_but_keeps_the_lease(registry, key):
    speaker = await registry.open_raw_session(token=key.token(uid="u", expires=2.0))
    await speaker.attach("a")
    await speaker.register(an_entry(owner="u"))
    message = await speaker.ws.receive(timeout=TIMEOUT)
    assert (message.type, message.data, message.extra) == (aiohttp.WSMsgType.CLOSE, 4001, "token expired")
    await until(lambda: registry.catalog.get_lease("a").holder is None)
    assert registry.catalog.get_service(ORDERS).healthy == 1
    fresh = await registry.open_raw_session(token=key.token(uid="u", expires=601.0))
    assert (await fresh.attach("a", term=1)).resumed


async def test_token_expiry_closes_an_idle_session(registry, key):
    # Token verification tolerates ten seconds of clock skew, but the session closes without that leeway.
    speaker = await registry.open_raw_session(token=key.token(uid="u", expires=1.0))
    message = await speaker.ws.receive(timeout=TIMEOUT)
    assert (message.data, message.extra) == (4001, "token expired")

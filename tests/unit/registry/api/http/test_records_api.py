"""Tests for the HTTP API for persistent instances, overrides, service settings, and namespaces."""

import asyncio
import contextlib
import sqlite3

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook.model import EntryRef
from rollbook.model.records import EPOCH_HEADER
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.naming.model.leases import LeaseKind

pytestmark = pytest.mark.slow

SERVICE = "/services/orders"
INSTANCES = f"{SERVICE}/instances"
KEY = "10.0.0.1:8080:DEFAULT"
INSTANCE_PATH = f"{INSTANCES}/{KEY}"
UNCHECKED = {"type": "none"}
INSTANCE = {"ip": "10.0.0.1", "port": 8080, "ephemeral": False, "check": UNCHECKED}
FAST_CHECK = {"interval": 0.5, "timeout": 0.5, "failures": 1}


class RestartableTcpServer:
    """A server on loopback that can stop and start again on the same port."""

    def __init__(self) -> None:
        self.port = 0
        self._server = None

    async def up(self):
        self._server = await asyncio.start_server(self._on_connect, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def down(self):
        self._server.close()
        await self._server.wait_closed()

    async def _on_connect(self, _, writer):
        writer.close()


@pytest.fixture
async def application():
    application = RestartableTcpServer()
    await application.up()
    yield application
    with contextlib.suppress(Exception):
        await application.down()


async def write_instance(registry, *, path=INSTANCES, **fields):
    status, body, _ = await registry.request("POST", path, json={**INSTANCE, **fields})
    assert status == 201, body
    return body["instance"]


async def get_service(registry, query="", service="orders"):
    _, body, _ = await registry.request("GET", f"/services/{service}{query}")
    return body


async def get_only_instance(registry, query="", service="orders"):
    (instance,) = (await get_service(registry, query, service))["instances"]
    return instance


async def explain(registry, key=KEY):
    _, body, _ = await registry.request("GET", f"{INSTANCES}/{key}/explain")
    return body


async def get_merge_rules(registry, key=KEY):
    return [e["rule"] for e in (await explain(registry, key))["explanation"]["entries"]]


def copy_records(registry):
    """Return a copy of all durable records in the catalog."""
    records = registry.catalog.durable_records
    return [
        dict(r)
        for r in (
            records.persistent_instances,
            records.overrides,
            records.service_settings,
            records.namespaces,
        )
    ]


async def stop(registry):
    await registry.server.__aexit__(None, None, None)


@contextlib.contextmanager
def without_store_file(tmp_path):
    """Move the store's file away until the block ends."""
    file, aside = tmp_path / "rulings.db", tmp_path / "aside"
    file.rename(aside)
    try:
        yield
    finally:
        aside.rename(file)


# --- persistent instances --------------------------------------------------------------------------------


async def test_a_persistent_instance_is_listed_until_it_is_deleted(registry):
    status, body, _ = await registry.request(
        "POST",
        f"{INSTANCES}?namespace=n&group=g",
        json={**INSTANCE, "weight": 3, "cluster": "eu", "enabled": False, "metadata": {"v": "1"}},
    )
    assert (status, body["term"]) == (201, 0)
    shown = {name: body["instance"][name] for name in ("key", "ephemeral", "healthy", "weight", "enabled")}
    assert shown == {
        "key": "10.0.0.1:8080:eu",
        "ephemeral": False,
        "healthy": True,
        "weight": 3.0,
        "enabled": False,
    }
    assert await get_only_instance(registry, "?namespace=n&group=g") == body["instance"]
    path = f"{INSTANCES}/10.0.0.1:8080:eu?namespace=n&group=g"
    assert (await registry.request("DELETE", path))[0] == 204
    assert (await get_service(registry, "?namespace=n&group=g"))["instances"] == []
    assert (await registry.problem("DELETE", path))["code"] == "unknown_instance"


async def test_a_persistent_instance_needs_no_heartbeats(start):
    registry = await start(unhealthy_after=0.2, remove_after=0.3, heartbeat_interval=0.1, expiry_tick=0.02)
    await write_instance(registry)
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.9", "port": 1})
    await until(lambda: len(registry.catalog.get_service(ORDERS).instances) == 1)
    assert (await get_only_instance(registry))["healthy"]


async def test_a_second_write_replaces_the_first(registry):
    await write_instance(registry, weight=2, metadata={"a": "1"})
    again = await write_instance(registry, metadata={"b": "2"})
    assert (again["weight"], again["metadata"]) == (1.0, {"b": "2"})
    assert await get_only_instance(registry) == again


async def test_patch_preserves_omitted_fields(registry, application):
    port = application.port
    await write_instance(registry, ip="127.0.0.1", port=port, weight=2, metadata={"a": "1"}, check=FAST_CHECK)
    path = f"{INSTANCES}/127.0.0.1:{port}"
    for change, expected in (
        ({"weight": 5}, (5.0, True, {"a": "1"})),
        ({"enabled": False}, (5.0, False, {"a": "1"})),
        ({"metadata": {}}, (5.0, False, {})),
        ({"check": {"type": "http", "path": "/up"}}, (5.0, False, {})),
    ):
        status, body, _ = await registry.request("PATCH", path, json=change)
        instance = body["instance"]
        assert (status, body["term"]) == (200, 0)
        assert (instance["weight"], instance["enabled"], instance["metadata"]) == expected
    ref = EntryRef(service="orders", ip="127.0.0.1", port=port)
    assert registry.server.checker._instances[ref].target.path == "/up"


async def test_an_instance_is_unhealthy_while_it_does_not_listen(registry, application):
    key = f"127.0.0.1:{application.port}:DEFAULT"
    await write_instance(registry, ip="127.0.0.1", port=application.port, check=FAST_CHECK)
    service = registry.catalog.get_service(ORDERS)

    async def wait_for_rule(rule):
        async with asyncio.timeout(TIMEOUT):
            while await get_merge_rules(registry, key) != [rule, "verdict"]:
                await asyncio.sleep(0.02)

    await wait_for_rule("checked")
    assert service.healthy == 1
    await application.down()
    await until(lambda: service.healthy == 0)
    await wait_for_rule("check_failed")
    shown = await get_only_instance(registry)
    assert (shown["healthy"], shown["alive"], shown["ready"]) == (False, False, True)
    because = (await explain(registry, key))["explanation"]["because"]
    assert because.startswith("it is unhealthy: the registry's last health check failed (tcp 127.0.0.1:")
    await application.up()
    await until(lambda: service.healthy == 1)
    await wait_for_rule("checked")
    _, body, _ = await registry.request("GET", f"{SERVICE}/events")
    reasons = [event["reason"] for event in body["events"]]
    assert reasons == ["check_passed", "check_failed", "check_passed", "defined"]


async def test_unchecked_instance_takes_its_health_from_its_record(registry):
    await write_instance(registry)
    await write_instance(registry, port=81, alive=False)
    health = {i["port"]: i["healthy"] for i in (await get_service(registry))["instances"]}
    assert health == {8080: True, 81: False}
    assert await get_merge_rules(registry) == ["defined"]


async def test_disabling_a_health_check_discards_its_result(registry, application):
    path = f"{INSTANCES}/127.0.0.1:{application.port}"
    await write_instance(registry, ip="127.0.0.1", port=application.port, check=FAST_CHECK)
    await application.down()
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    await registry.request("PATCH", path, json={"check": UNCHECKED})
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
    assert (await get_merge_rules(registry, f"127.0.0.1:{application.port}")) == ["defined"]


async def test_a_services_check_applies_to_instances_without_one(registry, application):
    await application.down()
    await write_instance(registry, ip="127.0.0.1", port=application.port, check=None)
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    await registry.request("PUT", f"{SERVICE}/settings", json={"check": UNCHECKED})
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
    assert (await registry.request("DELETE", f"{SERVICE}/settings"))[0] == 204
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)


async def test_a_persistent_instance_is_checked_again_after_a_restart(start, application):
    first = await start()
    written = await write_instance(first, ip="127.0.0.1", port=application.port, check=FAST_CHECK, weight=2)
    await stop(first)
    await application.down()
    second = await start()
    again = await get_only_instance(second)
    assert {**again, "healthy": True, "alive": True} == written
    await until(lambda: second.catalog.get_service(ORDERS).healthy == 0)


async def test_check_results_survive_a_restart_until_checks_contradict_them(start, tmp_path, application):
    first = await start()
    await write_instance(
        first, ip="127.0.0.1", port=application.port, check={**FAST_CHECK, "failures": 2, "successes": 8}
    )
    await write_instance(first, ip="127.0.0.1", port=1, check=FAST_CHECK)
    await application.down()
    ref = EntryRef(service="orders", ip="127.0.0.1", port=application.port)
    other = EntryRef(service="orders", ip="127.0.0.1", port=1)
    await until(
        lambda: (
            first.server.instance_checks.find_last_verdict(ref)
            is first.server.instance_checks.find_last_verdict(other)
            is False
        )
    )
    await stop(first)
    await application.up()
    # Simulate restoring the store from a backup that lacks one of the instances.
    with contextlib.closing(sqlite3.connect(tmp_path / "rulings.db")) as store, store:
        store.execute("DELETE FROM records WHERE key LIKE '%:1:DEFAULT'")
    second = await start()
    instance_checks, checker = second.server.instance_checks, second.server.checker
    assert instance_checks.find_last_verdict(ref) is False
    assert (await get_only_instance(second))["healthy"] is False
    assert await get_merge_rules(second, f"127.0.0.1:{application.port}") == ["check_failed", "verdict"]
    assert instance_checks.find_last_verdict(other) is None
    await until(lambda: checker._instances[ref].evaluator.contradicting_checks)
    assert checker._instances[ref].evaluator.alive is False
    assert second.catalog.get_service(ORDERS).healthy == 0
    await until(lambda: second.catalog.get_service(ORDERS).healthy == 1)


async def test_override_of_a_fenced_pod_is_deleted_after_a_restart(start, tmp_path):
    first = await start(store_timeout=0.5)
    await first.request("POST", f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u/offline")
    with without_store_file(tmp_path):
        first.core.apply(lambda c, now: c.pod_removal.fence_pods([protocol.GonePod(uid="u")], now))
        await stop(first)
    second = await start()
    assert second.catalog.pods.fenced_count == 1
    await until(lambda: not second.catalog.durable_records.overrides)


async def test_a_persistent_and_an_ephemeral_instance_at_one_address_are_independent(registry):
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080, "weight": 7})
    written = await write_instance(registry, weight=2)
    assert (written["key"], written["weight"], written["ephemeral"]) == (KEY, 2.0, False)
    shown = {
        i["ephemeral"]: (i["key"].partition("~")[0], i["weight"])
        for i in (await get_service(registry))["instances"]
    }
    assert shown == {False: (KEY, 2.0), True: (KEY, 7.0)}
    # Without force, the ephemeral instance is deleted first, because its client can restore it.
    assert (await registry.request("DELETE", INSTANCE_PATH))[0] == 204
    assert (await get_only_instance(registry))["ephemeral"] is False
    assert (await registry.request("DELETE", INSTANCE_PATH))[0] == 204
    assert (await get_service(registry))["instances"] == []


async def test_persistent_instances_are_listed_and_deleted_without_affecting_others(registry):
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080})
    await write_instance(registry, weight=2)
    await write_instance(registry, path=f"{INSTANCES}?namespace=n")
    _, body, _ = await registry.request("GET", "/persistent-instances")
    assert [d["entry"]["namespace"] for d in body["definitions"]] == ["public", "n"]
    _, body, _ = await registry.request("GET", "/persistent-instances?namespace=public")
    (definition,) = body["definitions"]
    assert (definition["entry"]["weight"], definition["check"]) == (2.0, UNCHECKED)
    assert (await registry.request("DELETE", f"{INSTANCE_PATH}/definition"))[0] == 204
    assert (await get_only_instance(registry))["ephemeral"] is True
    assert (await registry.problem("DELETE", f"{INSTANCE_PATH}/definition"))["code"] == "unknown_instance"


async def test_the_settings_of_all_services_are_listed(registry):
    await registry.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0.5})
    await registry.request("PUT", f"{SERVICE}/settings?namespace=n&group=g", json={"metadata": {"a": "1"}})
    _, body, _ = await registry.request("GET", "/settings")
    assert len({each.pop("etag") for each in body["services"]}) == 2
    assert body["services"] == [
        {"namespace": "public", "group": "DEFAULT_GROUP", "service": "orders",
         "settings": {"protect_threshold": 0.5}},
        {"namespace": "n", "group": "g", "service": "orders", "settings": {"metadata": {"a": "1"}}},
    ]  # fmt: skip
    _, body, _ = await registry.request("GET", "/settings?namespace=n")
    assert len(body["services"]) == 1


async def test_cluster_health_check_takes_precedence_over_the_service_check(registry, application):
    await application.down()
    await write_instance(registry, ip="127.0.0.1", port=application.port, check=None)
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    settings = {"clusters": {"DEFAULT": {"check": {"type": "none"}, "metadata": {"zone": "a"}}}}
    status, shown, _ = await registry.request("PUT", f"{SERVICE}/settings", json=settings)
    assert (status, shown) == (200, settings)
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)


async def test_an_operator_neither_sees_nor_changes_settings_of_clusters(registry):
    """Custom resources have no cluster settings, so the operator would otherwise keep overwriting them."""
    clusters = {"C1": {"metadata": {"zone": "a"}}}
    as_operator = {"headers": {EPOCH_HEADER: "1"}}
    await registry.request("PUT", f"{SERVICE}/settings", json={"clusters": clusters})
    policy = {"protect_threshold": 0.5}
    await registry.request("PUT", f"{SERVICE}/settings", json=policy, **as_operator)
    _, body, _ = await registry.request("GET", "/settings", **as_operator)
    assert [one["settings"] for one in body["services"]] == [policy]
    assert (await registry.request("GET", f"{SERVICE}/settings"))[1] == policy | {"clusters": clusters}
    assert (await registry.request("DELETE", f"{SERVICE}/settings", **as_operator))[0] == 204
    assert (await registry.request("GET", f"{SERVICE}/settings"))[1] == {"clusters": clusters}


async def test_a_superseded_operator_cannot_write_records(registry):
    registry.core.apply(
        lambda c, now: c.registrations.attach_lease(
            "o", kind=LeaseKind.OPERATOR, term=0, holder=object(), now=now, epoch=5
        )
    )
    for epoch, expected in (("4", 409), ("five", 400), ("5", 201), ("6", 201)):
        status, *_ = await registry.request("POST", INSTANCES, json=INSTANCE, headers={EPOCH_HEADER: epoch})
        assert status == expected, epoch


INVALID_REQUESTS = [
    ("POST", INSTANCES, {**INSTANCE, "owner": "u"}, "owner", "which cannot belong to a pod"),
    ("POST", INSTANCES, {**INSTANCE, "port": -1}, "port", "between 0 and 65535"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"type": "grpc"}}, "check.type", "http, https, none"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"interval": 0.1}}, "check.interval", "seconds between 0.5"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"timeout": 9}}, "check.timeout",
     "no greater than the interval"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"failures": 0}}, "check.failures", "between 1 and 100"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"type": "http", "path": "up"}}, "check.path", "starts with"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"port": 70000}}, "check.port", "between 1 and 65535"),
    ("POST", INSTANCES, {**INSTANCE, "check": {"tls": True}}, "check.tls", "type, path, port"),
    ("POST", INSTANCES, {**INSTANCE, "ephemeral": True}, "check", "relies on heartbeats"),
    ("PATCH", INSTANCE_PATH, {"weight": -1}, "weight", "a number between 0"),
    ("PATCH", INSTANCE_PATH, {"check": {"successes": 101}}, "check.successes", "between 1 and 100"),
    ("PATCH", INSTANCE_PATH, {"port": 9}, "port", "weight, enabled, metadata"),
    ("PUT", f"{INSTANCE_PATH}/beat", {**INSTANCE, "check": None}, "ephemeral",
     "persistent instances send no heartbeats"),
    ("PUT", f"{INSTANCE_PATH}/override", {}, "body", "one of enabled, weight and metadata"),
    ("PUT", f"{INSTANCE_PATH}/override", {"reason": "because"}, "body",
     "one of enabled, weight and metadata"),
    ("PUT", f"{INSTANCE_PATH}/override", {"weight": 1e9}, "weight", "a number between 0 and 10000"),
    ("PUT", f"{INSTANCE_PATH}/override", {"weight": 1, "reason": "x" * 5000}, "reason", "at most"),
    ("PUT", f"{INSTANCE_PATH}/override", {"enable": False}, "enable", "enabled"),
    ("POST", f"{INSTANCE_PATH}/offline", {"reason": "x" * 5000}, "reason", "at most"),
    ("POST", f"{INSTANCES}/10.0.0.1/offline", None, "key", "ip:port[:cluster[:owner]]"),
    ("PUT", f"{SERVICE}/settings", {"protect_threshold": 1.5}, "protect_threshold", "between 0 and 1"),
    ("PUT", f"{SERVICE}/settings", {"balancing": {"prefer_zone": 2}},
     "balancing.prefer_zone", "between 0 and 1"),
    ("PUT", f"{SERVICE}/settings", {"balancing": {"zone": 1}}, "balancing.zone", "prefer_zone"),
    ("PUT", f"{SERVICE}/settings", {"metadata": {"k": "x" * 99999}}, "metadata", "at most"),
    ("PUT", f"{SERVICE}/settings", {"check": {"interval": 0}}, "check.interval", "seconds between"),
    ("PUT", f"{SERVICE}/settings", {"threshold": 1}, "threshold", "protect_threshold"),
    ("PUT", f"{SERVICE}/settings", {"clusters": {"a b": {}}}, "clusters", "letters, digits"),
    ("PUT", f"{SERVICE}/settings", {"clusters": {f"c{n}": {} for n in range(101)}},
     "clusters", "at most 100"),
    ("PUT", f"{SERVICE}/settings", {"clusters": {"a": {"check": {"interval": 0}}}},
     "clusters.a.check.interval", "seconds between"),
    ("PUT", "/namespaces/a%20b", {}, "namespace", "letters"),
    ("PUT", "/namespaces/n", {"max_services": -1}, "max_services", "a non-negative integer"),
    ("PUT", "/namespaces/n", {"description": "x" * 5000}, "description", "at most"),
    ("DELETE", f"{INSTANCE_PATH}?force=perhaps", None, "force", "true or false"),
]  # fmt: skip


async def test_validation_errors_name_the_field_and_the_accepted_values(registry):
    await write_instance(registry)
    before = await get_only_instance(registry)
    for method, path, json, field, accepted in INVALID_REQUESTS:
        problem = await registry.problem(method, path, json=json)
        assert (problem["status"], problem["code"]) == (400, "bad_value"), (method, path, json)
        assert problem["field"].startswith(field)
        assert accepted in problem["accepted"]
    assert await get_only_instance(registry) == before
    assert [len(written) for written in copy_records(registry)] == [1, 0, 0, 0]


async def test_an_ephemeral_instance_cannot_be_given_a_health_check(registry):
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080})
    problem = await registry.problem("PATCH", INSTANCE_PATH, json={"weight": 5, "check": UNCHECKED})
    assert (problem["status"], problem["code"], problem["field"]) == (409, "conflict", "check")
    assert (await get_only_instance(registry))["weight"] == 1.0


async def test_missing_records_can_be_neither_shown_nor_deleted(registry):
    for method, path, code in (
        ("GET", f"{INSTANCE_PATH}/override", "not_found"),
        ("DELETE", f"{INSTANCE_PATH}/override", "not_found"),
        ("GET", f"{SERVICE}/settings", "not_found"),
        ("DELETE", f"{SERVICE}/settings", "not_found"),
        ("DELETE", "/namespaces/n", "not_found"),
        ("DELETE", INSTANCE_PATH, "unknown_instance"),
        ("DELETE", f"{INSTANCE_PATH}?force=true", "unknown_instance"),
    ):
        problem = await registry.problem(method, path)
        assert (problem["status"], problem["code"]) == (404, code), (method, path)


# --- overrides -------------------------------------------------------------------------------------------


async def test_an_instance_stays_offline_until_it_is_taken_online(start):
    registry = await start(unhealthy_after=NEVER, remove_after=NEVER)
    ports = {"http_port": registry.server.http_port, "session_port": registry.server.session_port}
    client = await registry.client()
    client.put(an_entry())
    await client.confirmed(a_ref())
    status, body, _ = await registry.request("POST", f"{INSTANCE_PATH}/offline", json={"reason": "disk swap"})
    assert status == 200
    assert (body["key"], body["override"]["reason"], body["instance"]["enabled"]) == (KEY, "disk swap", False)
    assert body["instance"]["healthy"], "going offline should not affect health"

    # The override survives an update, a publisher restart, and a registry restart.
    client.put(an_entry(weight=2.0))
    await until(lambda: registry.catalog.get_service(ORDERS).instances[KEY].weight == 2.0)
    assert (await get_only_instance(registry))["enabled"] is False
    await client.aclose()
    await until(lambda: not registry.catalog.get_service(ORDERS).instances)
    again = await registry.client()
    again.put(an_entry())
    await again.confirmed(a_ref())
    assert (await get_only_instance(registry))["enabled"] is False
    await stop(registry)
    second = await start(**ports)
    await until(lambda: second.catalog.get_service(ORDERS) and second.catalog.get_service(ORDERS).instances)
    assert (await get_only_instance(second))["enabled"] is False
    explanation = (await explain(second))["explanation"]
    assert explanation["override"]["reason"] == "disk swap"
    assert "override set by an administrator takes precedence" in explanation["because"]

    assert (await second.request("POST", f"{INSTANCE_PATH}/online"))[0] == 204
    assert (await get_only_instance(second))["enabled"] is True
    assert (await second.request("POST", f"{INSTANCE_PATH}/online"))[0] == 204
    assert (await explain(second))["explanation"]["override"] is None


async def test_an_override_replaces_weight_and_enabled_until_it_is_deleted(registry):
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080, "enabled": False})
    status, body, _ = await registry.request(
        "PUT", f"{INSTANCE_PATH}/override", json={"enabled": True, "weight": 0.5}
    )
    assert (status, body["override"]["enabled"], body["override"]["weight"]) == (200, True, 0.5)
    assert body["override"]["at"] > 1.6e9
    shown = await get_only_instance(registry)
    assert (shown["enabled"], shown["weight"]) == (True, 0.5)
    assert shown == body["instance"]
    assert (await registry.request("GET", f"{INSTANCE_PATH}/override"))[1] == body
    # An override is replaced as a whole.
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 0})
    shown = await get_only_instance(registry)
    assert (shown["enabled"], shown["weight"]) == (False, 0.0)
    _, found, _ = await registry.request("GET", "/overrides")
    assert [(o["service"], o["key"], o["present"]) for o in found["overrides"]] == [("orders", KEY, True)]
    assert (await registry.request("GET", "/overrides?namespace=other"))[1] == {"overrides": []}
    assert (await registry.request("GET", "/overrides?namespace=other&all_namespaces=true"))[1] == found
    assert (await registry.request("GET", "/overrides?present=true"))[1] == found
    assert (await registry.request("GET", "/overrides?present=false"))[1] == {"overrides": []}
    assert (await registry.request("DELETE", f"{INSTANCE_PATH}/override"))[0] == 204
    shown = await get_only_instance(registry)
    assert (shown["enabled"], shown["weight"]) == (False, 1.0)


async def test_offline_and_online_preserve_the_overridden_weight(registry):
    await write_instance(registry)
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 3})
    await registry.request("POST", f"{INSTANCE_PATH}/offline")
    shown = await get_only_instance(registry)
    assert (shown["enabled"], shown["weight"]) == (False, 3.0)
    await registry.request("POST", f"{INSTANCE_PATH}/online")
    shown = await get_only_instance(registry)
    assert (shown["enabled"], shown["weight"]) == (True, 3.0)
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 3, "enabled": True})
    await registry.request("POST", f"{INSTANCE_PATH}/online")
    assert registry.catalog.durable_records.overrides[a_ref()].enabled is None


async def test_offline_and_online_preserve_the_overridden_metadata(registry):
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"metadata": {"canary": "yes"}})
    await registry.request("POST", f"{INSTANCE_PATH}/offline")
    _, body, _ = await registry.request("GET", f"{INSTANCE_PATH}/override")
    assert (body["override"]["metadata"], body["override"]["enabled"]) == ({"canary": "yes"}, False)
    await registry.request("POST", f"{INSTANCE_PATH}/online")
    _, body, _ = await registry.request("GET", f"{INSTANCE_PATH}/override")
    assert body["override"]["metadata"] == {"canary": "yes"}
    assert body["override"].get("enabled") is None


async def test_an_instance_can_be_taken_offline_before_it_registers(registry):
    status, body, _ = await registry.request("POST", f"{INSTANCE_PATH}/offline")
    assert (status, body["instance"]) == (200, None)
    assert (await registry.request("GET", "/services"))[1]["total"] == 0
    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080})
    assert (await get_only_instance(registry))["enabled"] is False


async def test_override_of_a_fenced_pod_is_deleted_automatically(registry):
    pod = f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u"
    await registry.request("POST", f"{pod}/offline")
    await registry.request("POST", f"{INSTANCE_PATH}/offline")
    operator = await registry.client(kind="operator")
    operator.close_pods("u")
    await until(lambda: registry.catalog.pods.terminating_count)
    assert len(registry.catalog.durable_records.overrides) == 2, "a terminating pod should keep its override"
    operator.fence_pods(protocol.GonePod(uid="u"))
    await until(lambda: list(registry.catalog.durable_records.overrides) == [a_ref()])
    problem = await registry.problem("POST", f"{pod}/offline")
    assert (problem["status"], problem["code"]) == (410, "pod_gone")
    assert (await registry.problem("PUT", f"{pod}/override", json={"weight": 1}))["code"] == "pod_gone"


async def test_override_written_while_its_pod_is_being_fenced_is_deleted(registry):
    # The pod is fenced after the request is validated but before it is committed.
    writing = asyncio.ensure_future(registry.request("POST", f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u/offline"))
    read = registry.server.record_service._store.read_value

    async def read_then_fence(key):
        value = await read(key)
        registry.core.apply(lambda c, now: c.pod_removal.fence_pods([protocol.GonePod(uid="u")], now))
        return value

    registry.server.record_service._store.read_value = read_then_fence
    await writing
    assert registry.catalog.pods.fenced_count
    await until(lambda: not registry.catalog.durable_records.overrides)


async def test_overrides_of_fenced_pods_are_deleted_when_the_store_recovers(registry, tmp_path, monkeypatch):
    monkeypatch.setattr("rollbook_registry.discovery.record_sync.OVERRIDE_CLEANUP_RETRY_INTERVAL", 0.02)
    await registry.request("POST", f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u/offline")
    with without_store_file(tmp_path):
        registry.core.apply(lambda c, now: c.pod_removal.fence_pods([protocol.GonePod(uid="u")], now))
        await registry.problem("PUT", "/namespaces/n", json={})
        assert registry.catalog.durable_records.overrides
    await until(lambda: not registry.catalog.durable_records.overrides)


# --- forced removal --------------------------------------------------------------------------------------


async def test_force_removes_an_instance_of_any_publisher(registry):
    pod = f"{INSTANCES}/10.0.0.1:8080:DEFAULT:u"
    operator = await registry.client(kind="operator")
    operator.put(an_entry(owner="u", ready=True))
    await operator.confirmed(a_ref(owner="u"))
    assert (await registry.request("DELETE", f"{pod}?force=true"))[0] == 204
    assert (await get_service(registry))["instances"] == []

    client = await registry.client()
    client.put(an_entry())
    await client.confirmed(a_ref())
    assert (await registry.request("DELETE", f"{INSTANCE_PATH}?force=true"))[0] == 204
    assert (await get_service(registry))["instances"] == []

    await registry.request("POST", INSTANCES, json={"ip": "10.0.0.1", "port": 8080})
    await write_instance(registry)
    await registry.request("POST", f"{INSTANCE_PATH}/offline")
    assert len((await get_service(registry))["instances"]) == 2
    assert (await registry.request("DELETE", f"{INSTANCE_PATH}?force=true"))[0] == 204
    assert (await get_service(registry))["instances"] == []
    records = registry.catalog.durable_records
    assert (records.persistent_instances, records.overrides) == ({}, {})
    _, body, _ = await registry.request("GET", f"{SERVICE}/events")
    assert [e["reason"] for e in body["events"] if e["key"].endswith(":u")] == ["forced", "registered"]
    # A late heartbeat does not restore the instance. The client must register again.
    assert (await registry.problem("PUT", f"{INSTANCE_PATH}/beat"))["code"] == "lease_ended"


async def test_force_deletes_the_override_of_a_missing_instance(registry):
    await registry.request("POST", f"{INSTANCE_PATH}/offline")
    assert (await registry.request("DELETE", f"{INSTANCE_PATH}?force=true"))[0] == 204
    assert registry.catalog.durable_records.overrides == {}


# --- limits ----------------------------------------------------------------------------------------------


async def test_a_full_registry_accepts_only_changes_of_existing_instances(start):
    registry = await start(max_instances=2, max_services=2)
    await write_instance(registry)
    await registry.request("POST", "/services/other/instances", json={"ip": "10.0.0.2", "port": 1})
    speaker = await registry.open_raw_session()
    await speaker.attach()
    for code, detail in (
        await _get_http_rejection(registry, "POST", INSTANCES, {**INSTANCE, "port": 81}),
        await _get_http_rejection(registry, "POST", INSTANCES, {"ip": "10.0.0.3", "port": 1}),
        await _get_session_rejection(speaker, an_entry(82)),
    ):
        assert code == "limit_reached"
        assert detail.startswith(
            "quota exceeded for instances: 2 in use and 1 more requested, but "
            "the limit is 2 (--max-instances)"
        )
    await write_instance(registry, weight=2)
    assert (await registry.request("PATCH", INSTANCE_PATH, json={"weight": 3}))[0] == 200
    again = {"ip": "10.0.0.2", "port": 1, "weight": 3}
    assert (await registry.request("POST", "/services/other/instances", json=again))[0] == 201
    assert len((await get_service(registry))["instances"]) == 1

    code, detail = await _get_http_rejection(registry, "PUT", "/services/third/settings", {})
    assert (code, "(--max-services)" in detail) == ("limit_reached", True)
    assert (await registry.request("PUT", "/services/other/settings", json={}))[0] == 200


async def test_namespace_quota_applies_only_to_its_namespace(registry):
    status, body, _ = await registry.request(
        "PUT", "/namespaces/test", json={"title": "Test", "max_instances": 2, "max_services": 1}
    )
    assert (status, body["services"], body["instances"]) == (200, 0, 0)
    inside = f"{INSTANCES}?namespace=test"
    await write_instance(registry, path=inside)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    for code, detail in (
        await _get_http_rejection(registry, "POST", "/services/second/instances?namespace=test", INSTANCE),
        await _get_http_rejection(registry, "PUT", "/services/second/settings?namespace=test", {}),
        await _get_session_rejection(speaker, an_entry(service="second", namespace="test")),
    ):
        assert code == "limit_reached"
        assert detail.startswith(
            "quota exceeded for services in namespace test: 1 in use and 1 more requested, but the limit is 1"
        )
    await speaker.register(an_entry(81, namespace="test"))
    for code, detail in (
        await _get_http_rejection(registry, "POST", inside, {**INSTANCE, "port": 82}),
        await _get_http_rejection(registry, "POST", inside, {"ip": "10.0.0.3", "port": 1}),
        await _get_session_rejection(speaker, an_entry(82, namespace="test")),
    ):
        assert code == "limit_reached"
        assert detail.startswith(
            "quota exceeded for instances in namespace test: 2 in use and 1 more requested, but "
            "the limit is 2"
        )
    await write_instance(registry)
    _, body, _ = await registry.request("GET", "/namespaces")
    assert [(n["namespace"], n["services"], n["instances"]) for n in body["namespaces"]] == [
        ("public", 1, 1),
        ("test", 1, 2),
    ]
    assert body["namespaces"][0]["record"] is None
    assert (await registry.request("DELETE", "/namespaces/test"))[0] == 204
    await write_instance(registry, path=inside, port=82)


async def test_concurrent_writes_do_not_exceed_a_quota(start):
    registry = await start(max_instances=5, max_services=3)
    answers = await asyncio.gather(
        *(registry.request("POST", INSTANCES, json={**INSTANCE, "port": n}) for n in range(1, 31))
    )
    assert sorted(status for status, _, _ in answers) == [201] * 5 + [429] * 25
    assert len(registry.catalog.durable_records.persistent_instances) == 5
    answers = await asyncio.gather(
        *(registry.request("PUT", f"/services/s{n}/settings", json={}) for n in range(10))
    )
    assert sorted(status for status, _, _ in answers) == [200] * 2 + [429] * 8


async def _get_http_rejection(registry, method, path, json):
    problem = await registry.problem(method, path, json=json)
    assert problem["status"] == 429
    return problem["code"], problem["detail"]


async def _get_session_rejection(speaker, entry):
    problem = await speaker.refused(protocol.Register(id=1, entries=[entry]))
    return problem.code, problem.detail


# --- service settings ------------------------------------------------------------------------------------


async def test_a_service_with_settings_is_listed_without_instances(start):
    registry = await start()
    settings = {"protect_threshold": 0.4, "metadata": {"team": "shop"}, "check": {"type": "http"}}
    status, body, _ = await registry.request("PUT", f"{SERVICE}/settings", json=settings)
    assert (status, body["protect_threshold"], body["metadata"]) == (200, 0.4, {"team": "shop"})
    assert (await registry.request("GET", f"{SERVICE}/settings"))[1] == body
    finish_steps(registry.catalog.clean_up_in_steps(registry.core.now() + 3600))
    _, page, _ = await registry.request("GET", "/services")
    assert [(s["service"], s["instances"]) for s in page["services"]] == [("orders", 0)]
    # Settings are replaced as a whole.
    await registry.request("PUT", f"{SERVICE}/settings", json={})
    assert (await registry.request("GET", f"{SERVICE}/settings"))[1] == {}
    assert (await registry.request("DELETE", f"{SERVICE}/settings"))[0] == 204
    assert (await registry.request("GET", "/services"))[1]["total"] == 0


async def test_settings_and_namespaces_survive_a_restart(start):
    first = await start()
    await first.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0.4})
    await first.request("PUT", "/namespaces/n", json={"title": "N", "max_instances": 0})
    await stop(first)
    second = await start()
    assert (await second.request("GET", f"{SERVICE}/settings"))[1]["protect_threshold"] == 0.4
    assert (await second.request("GET", "/services"))[1]["total"] == 1
    _, body, _ = await second.request("GET", "/namespaces")
    records = {n["namespace"]: n["record"] for n in body["namespaces"]}
    assert records["n"] == {"title": "N", "max_instances": 0}


async def test_a_list_is_marked_as_protected_without_changing_health(registry):
    for port, cluster, alive in ((1, "a", True), (2, "a", False), (3, "b", False), (4, "b", False)):
        body = {"ip": "10.0.0.1", "port": port, "cluster": cluster, "alive": alive}
        await registry.request("POST", INSTANCES, json={**body, "metadata": {"c": cluster}})
    plain = await get_service(registry)
    assert (plain["protect_threshold"], plain["protected"]) == (None, False)
    _, _, headers = await registry.request("GET", SERVICE)
    await registry.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0.25})
    for query, protected in {
        "": True,
        "?cluster=a": False,
        "?cluster=b": True,
        "?selector=c=a": False,
        "?selector=c=b": True,
        "?cluster=a&healthy=true": False,
        "?cluster=a&healthy=false": False,
        "?cluster=b&healthy=true": True,
        "?healthy=true": True,
        "?cluster=none": False,
    }.items():
        assert (await get_service(registry, query))["protected"] is protected, query
    shown = await get_service(registry)
    assert shown["protect_threshold"] == 0.25
    assert shown["instances"] == plain["instances"]
    # The list has a new revision.
    again = {"If-None-Match": headers["ETag"]}
    assert (await registry.request("GET", SERVICE, headers=again))[0] == 200
    await registry.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0})
    assert (await get_service(registry))["protected"] is False


async def test_a_new_threshold_reaches_subscribers_in_a_delta_without_instances(registry):
    client = await registry.client()
    client.put(an_entry(alive=False), an_entry(81))
    await client.confirmed(a_ref(), a_ref(81))
    speaker = await registry.open_raw_session()
    snapshot = await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
    assert snapshot.protect_threshold is None
    await speaker.say(protocol.Ack(service="orders", revision=snapshot.revision))
    await registry.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0.5})
    delta = await speaker.hear(protocol.Delta)
    assert (delta.put, delta.drop, delta.protect_threshold) == ([], [], 0.5)
    assert (delta.base, delta.digest) == (snapshot.revision, snapshot.digest)
    assert delta.revision != snapshot.revision
    # A reconnecting subscriber receives the new threshold even though its digest still matches.
    late = await registry.open_raw_session()
    current = await late.ask(
        protocol.Subscribe(id=1, service="orders", revision="otherboot.1", digest=snapshot.digest),
        protocol.Current,
    )
    assert current.protect_threshold == 0.5


async def test_balancing_settings_apply_to_callers_immediately(registry):
    provider, caller = await registry.client(), await registry.client()
    orders = await caller.subscribe("orders")
    mine = orders.where(strategy="round-robin")
    provider.put(an_entry(1, weight=9.0), an_entry(2))
    await orders.wait_for(lambda instances: len(instances) == 2)

    def share(of):
        return [of.pick().port for _ in range(20)].count(1) / 20

    assert share(orders) == 0.9
    settings = {"balancing": {"strategy": "round-robin"}}
    assert (await registry.request("PUT", f"{SERVICE}/settings", json=settings))[:2] == (200, settings)
    await until(lambda: share(orders) == 0.5)
    # A new subscriber receives the setting with its first snapshot.
    late = await registry.client()
    assert share(await late.subscribe("orders")) == 0.5
    await registry.request("PUT", f"{SERVICE}/settings", json={"balancing": {"slow_start": 30}})
    await until(lambda: share(orders) == 0.9)
    assert share(mine) == 0.5


async def test_proxy_settings_reach_subscribers_and_survive_nacos_edits(registry):
    orders = await (await registry.client()).subscribe("orders")
    proxy = {"timeout": 200.0, "attempts": 2}
    await registry.request("PUT", f"{SERVICE}/settings", json={"proxy": proxy})
    await until(lambda: orders.view.proxy.timeout == 200)
    for name, value in (("timeout", 0), ("timeout", 1e9), ("attempts", 0), ("attempts", 11), ("tries", 1)):
        status, problem, *_ = await registry.request(
            "PUT", f"{SERVICE}/settings", json={"proxy": {name: value}}
        )
        assert (status, problem["field"]) == (400, f"proxy.{name}")
    await registry.request("PUT", "/nacos/v2/ns/service?serviceName=orders&protectThreshold=0.5")
    stored = (await registry.request("GET", f"{SERVICE}/settings"))[1]
    assert (stored["protect_threshold"], stored["proxy"]) == (0.5, proxy)


async def test_the_sdk_also_picks_unhealthy_instances_of_a_protected_list(registry):
    provider, caller = await registry.client(), await registry.client()
    orders = await caller.subscribe("orders")
    provider.put(an_entry(1, alive=False), an_entry(2, alive=False), an_entry(3))
    await orders.wait_for(lambda instances: len(instances) == 3)

    def picked():
        return {orders.pick().port for _ in range(12)}

    assert picked() == {3}
    await registry.request("PUT", f"{SERVICE}/settings", json={"protect_threshold": 0.4})
    await until(lambda: picked() == {1, 2, 3})
    assert [i.healthy for i in sorted(orders.instances, key=lambda i: i.port)] == [False, False, True]
    await registry.request("DELETE", f"{SERVICE}/settings")
    await until(lambda: picked() == {3})


# --- permissions -----------------------------------------------------------------------------------------

WRITES = [
    ("POST", INSTANCES, INSTANCE),
    ("PATCH", INSTANCE_PATH, {"weight": 2}),
    ("DELETE", INSTANCE_PATH, None),
    ("DELETE", f"{INSTANCE_PATH}?force=true", None),
    ("DELETE", f"{INSTANCES}/10.0.0.1:80:DEFAULT:u?force=true", None),
    ("PUT", f"{INSTANCE_PATH}/override", {"weight": 2}),
    ("PUT", f"{INSTANCES}/10.0.0.1:80:DEFAULT:u/override", {"weight": 2}),
    ("DELETE", f"{INSTANCE_PATH}/override", None),
    ("POST", f"{INSTANCE_PATH}/offline", None),
    ("POST", f"{INSTANCES}/10.0.0.1:80:DEFAULT:u/offline", None),
    ("POST", f"{INSTANCE_PATH}/online", None),
    ("PUT", f"{SERVICE}/settings", {}),
    ("DELETE", f"{SERVICE}/settings", None),
    ("PUT", "/namespaces/n", {}),
    ("DELETE", "/namespaces/n", None),
]
READS = [
    f"{INSTANCE_PATH}/override", "/overrides", f"{SERVICE}/settings", "/namespaces", f"{SERVICE}/events",
    f"{INSTANCE_PATH}/explain", "/drift",
]  # fmt: skip


@pytest.fixture(scope="module")
def key():
    return Key("k1")


@pytest.fixture
async def auth_registry(start, key):
    async with ApiServer(key).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        yield await start(
            api,
            auth="kubernetes",
            operator_account="rollbook/operator",
            administrator_accounts=("ops/admin",),
        )


async def test_records_are_public_but_only_administrators_and_the_operator_can_write(auth_registry, key):
    allowed_tokens = {
        "administrator": key.token(uid="", account="ops/admin"),
        "operator": key.token(uid="op", account="rollbook/operator"),
    }
    denied_tokens = {"pod": key.token(uid="other"), "account": key.token(uid=""), "nobody": None}
    for who, token in allowed_tokens.items():
        await auth_registry.request("POST", INSTANCES, json=INSTANCE, token=token)
        await auth_registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 1}, token=token)
        await auth_registry.request("PUT", f"{SERVICE}/settings", json={}, token=token)
        await auth_registry.request("PUT", "/namespaces/n", json={}, token=token)
        records = auth_registry.catalog.durable_records
        written = [
            dict(r)
            for r in (
                records.persistent_instances,
                records.overrides,
                records.service_settings,
                records.namespaces,
            )
        ]
        assert all(written), who
        for other, bad in denied_tokens.items():
            for method, path, json in WRITES:
                problem = await auth_registry.problem(method, path, json=json, token=bad)
                expected = (401, "unauthenticated") if bad is None else (403, "forbidden")
                assert (problem["status"], problem["code"]) == expected, (other, method, path)
        problem = await auth_registry.problem("POST", INSTANCES, json=INSTANCE, token=denied_tokens["pod"])
        assert "--administrator-accounts" in problem["detail"]
        assert copy_records(auth_registry) == written
        for path in READS:
            assert (await auth_registry.request("GET", path))[0] == 200, path
        for method, path, json in WRITES[1:]:
            status, body, _ = await auth_registry.request(method, path, json=json, token=token)
            # Some requests target a record that an earlier request has already deleted.
            assert status in {200, 204} or body["code"] in {"unknown_instance", "not_found"}, (who, path)
        assert not records.persistent_instances
        for ref in list(records.overrides):
            await auth_registry.request(
                "DELETE", f"{INSTANCES}/{ref.ip}:{ref.port}:DEFAULT:u/override", token=token
            )


# --- store failures --------------------------------------------------------------------------------------


async def test_while_the_store_is_unavailable_writes_fail_and_reads_work(registry, tmp_path):
    await write_instance(registry)
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 2})
    await registry.request("PUT", f"{SERVICE}/settings", json={})
    await registry.request("PUT", "/namespaces/n", json={})
    await registry.request("POST", f"{INSTANCES}", json={"ip": "10.0.0.1", "port": 8080, "weight": 5})
    before = await get_service(registry)
    written = copy_records(registry)
    # Skip requests that target ephemeral instances, which can succeed without the store.
    writes = [
        w for w in WRITES if w[:2] != ("DELETE", INSTANCE_PATH) and ":u" not in w[1] and w[0] != "PATCH"
    ]
    with without_store_file(tmp_path):
        for method, path, json in writes:
            status, body, headers = await registry.request(method, path, json=json)
            assert (status, body["code"]) == (503, "store_unavailable"), (method, path)
            assert headers["Retry-After"] == "1"
            assert "rulings.db was moved or deleted" in body["detail"]
        assert await get_service(registry) == before, "a failed forced removal must not be partially applied"
        for path in READS:
            assert (await registry.request("GET", path))[0] == 200
        # Ephemeral instances do not depend on the store.
        assert (await registry.request("POST", INSTANCES, json={"ip": "10.0.0.9", "port": 1}))[0] == 201
        assert (await registry.request("DELETE", INSTANCE_PATH))[0] == 204
        assert (await registry.problem("PATCH", INSTANCE_PATH, json={"weight": 9}))[
            "code"
        ] == "store_unavailable"
        assert (await registry.problem("DELETE", INSTANCE_PATH))["code"] == "store_unavailable"
    assert copy_records(registry) == written
    assert (await registry.request("PATCH", INSTANCE_PATH, json={"weight": 9}))[0] == 200


# --- concurrency -----------------------------------------------------------------------------------------


async def test_concurrent_changes_are_all_kept(registry):
    await write_instance(registry)
    changes = [
        {"weight": 7},
        {"enabled": False},
        {"metadata": {"a": "1"}},
        {"check": {"type": "none", "port": 9}},
    ]
    answers = await asyncio.gather(
        *(registry.request("PATCH", INSTANCE_PATH, json=change) for change in changes)
    )
    assert [status for status, _, _ in answers] == [200] * 4
    definition = registry.catalog.durable_records.persistent_instances[a_ref()]
    entry = definition.entry
    assert (entry.weight, entry.enabled, entry.metadata, definition.check.port) == (7.0, False, {"a": "1"}, 9)


async def test_a_change_does_not_restore_a_record_deleted_at_the_same_time(registry):
    for _ in range(20):
        await write_instance(registry)
        changed, deleted = await asyncio.gather(
            registry.request("PATCH", INSTANCE_PATH, json={"weight": 7}),
            registry.request("DELETE", INSTANCE_PATH),
        )
        assert deleted[0] == 204
        assert changed[0] in {200, 404, 409}
        assert registry.catalog.durable_records.persistent_instances == {}
        assert (await get_service(registry))["instances"] == []


async def test_an_override_written_while_its_instance_goes_offline_keeps_its_weight(registry):
    await registry.request("PUT", f"{INSTANCE_PATH}/override", json={"weight": 2})
    record_service = registry.server.record_service
    read = record_service._store.read_value
    competing_writes = iter([{"weight": 3}, {"weight": 4}])

    async def read_then_overwrite(key):
        value = await read(key)
        json = next(competing_writes, None)
        if json is not None:
            record_service._store.read_value = read  # the competing write reads the record too
            await registry.request("PUT", f"{INSTANCE_PATH}/override", json=json)
            record_service._store.read_value = read_then_overwrite
        return value

    record_service._store.read_value = read_then_overwrite
    assert (await registry.request("POST", f"{INSTANCE_PATH}/offline"))[0] == 200
    override = registry.catalog.durable_records.overrides[a_ref()]
    assert (override.enabled, override.weight) == (False, 4.0)


async def test_an_update_with_permanent_conflicts_fails(registry):
    await write_instance(registry)
    record_service = registry.server.record_service
    read, weights = record_service._store.read_value, iter(range(2, 100))

    async def read_then_overwrite(key):
        value = await read(key)
        await registry.request("POST", INSTANCES, json={**INSTANCE, "weight": next(weights)})
        return value

    record_service._store.read_value = read_then_overwrite
    problem = await registry.problem("PATCH", INSTANCE_PATH, json={"enabled": False})
    assert (problem["status"], problem["code"]) == (409, "conflict")
    assert registry.catalog.durable_records.persistent_instances[a_ref()].entry.enabled


async def test_catalog_and_store_agree_after_concurrent_writes(start):
    first = await start()

    async def write(n):
        if n % 3 == 2:
            await first.request("DELETE", INSTANCE_PATH)
        else:
            await first.request("POST", INSTANCES, json={**INSTANCE, "weight": n})

    await asyncio.gather(*(write(n) for n in range(60)))
    shown = (await get_service(first))["instances"]
    await stop(first)
    second = await start()
    assert (await get_service(second))["instances"] == shown


async def test_deleting_an_instance_during_its_check_discards_the_result(registry):
    checks = asyncio.Queue()

    async def on_connect(_, writer):
        checks.put_nowait(writer)

    server = await asyncio.start_server(on_connect, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    path = f"{INSTANCES}/127.0.0.1:{port}"
    check = {"type": "http", "interval": 0.5, "timeout": 0.4, "failures": 1}
    async with server:
        await write_instance(registry, ip="127.0.0.1", port=port, check=check)
        held = await checks.get()
        assert (await registry.request("DELETE", path))[0] == 204
        held.close()
        await until(lambda: registry.server.checker.in_flight == 0)
        assert registry.server.checker.checked_instances == 0
        assert registry.catalog.get_service(ORDERS).instances == {}
        # When it is written again, it starts as healthy.
        again = await write_instance(registry, ip="127.0.0.1", port=port, check=check)
        assert again["healthy"]
        (await checks.get()).close()


async def test_replacing_an_instance_during_its_check_applies_the_new_check(registry, application):
    slow = asyncio.Event()

    async def on_connect(_, writer):
        await slow.wait()
        writer.close()

    server = await asyncio.start_server(on_connect, "127.0.0.1", 0)
    old = server.sockets[0].getsockname()[1]
    async with server:
        fields = {"ip": "127.0.0.1", "port": application.port}
        await write_instance(registry, **fields, check={"type": "http", "port": old, **FAST_CHECK})
        await until(lambda: registry.server.checker.in_flight == 1)
        await write_instance(registry, **fields, check=FAST_CHECK)
        slow.set()
        ref = EntryRef(service="orders", **fields)
        await until(lambda: registry.server.instance_checks.find_last_verdict(ref) is not None)
        assert registry.server.instance_checks.find_last_verdict(ref) is True
        reasons = [past.reason.value for past in registry.core.history.service_events(ORDERS)]
        assert "check_failed" not in reasons


async def test_a_dry_run_registers_nothing(registry):
    path = f"{INSTANCES}?dry_run=true"
    assert (await registry.request("POST", path, json=INSTANCE))[0] == 204
    assert (await registry.request("POST", path, json={"ip": "10.0.0.1", "port": 8080}))[0] == 204
    assert (await registry.request("GET", SERVICE))[1]["instances"] == []


async def test_dry_run_reports_an_exceeded_quota(start):
    registry = await start(max_instances=1)
    ephemeral = {"ip": "10.0.0.1", "port": 8080}
    assert (await registry.request("POST", INSTANCES, json=ephemeral))[0] == 201
    assert (await registry.request("POST", f"{INSTANCES}?dry_run=true", json=ephemeral))[0] == 204
    problem = await registry.problem("POST", f"{INSTANCES}?dry_run=true", json={**ephemeral, "port": 8081})
    assert problem["code"] == "limit_reached"

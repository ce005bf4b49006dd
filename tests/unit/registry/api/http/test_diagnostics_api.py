"""Tests for the HTTP endpoints that report events, instance explanations, and drift."""

import asyncio
import time

import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook import protocol
from rollbook_registry.naming.model.merge import MergeRule

pytestmark = pytest.mark.slow

SERVICE = "/services/orders"
INSTANCES = f"{SERVICE}/instances"
KEY = "10.0.0.1:8080:DEFAULT"
POD = f"{KEY}:u"
BODY = {"ip": "10.0.0.1", "port": 8080}
SHORT_TIMEOUTS = {"unhealthy_after": 0.3, "remove_after": 0.6, "heartbeat_interval": 0.1, "expiry_tick": 0.02}
SLOW_REMOVAL = {**SHORT_TIMEOUTS, "remove_after": 60.0}


async def events(registry, query=""):
    _, body, _ = await registry.request("GET", f"{SERVICE}/events{query}")
    return body["events"]


async def reasons(registry):
    return [event["reason"] for event in await events(registry)]


async def explanation(registry, key=KEY):
    status, body, _ = await registry.request("GET", f"{INSTANCES}/{key}/explain")
    assert status == 200
    return body["explanation"]


async def get_merge_rules(registry, key=KEY):
    """Return the merge rule that applies to each publisher's entry."""
    return {e["publisher"]: e["rule"] for e in (await explanation(registry, key))["entries"]}


async def disagreements(registry):
    _, body, _ = await registry.request("GET", "/drift")
    return body["disagreements"]


async def wait_for_drift(registry, kind, timeout=TIMEOUT):
    async with asyncio.timeout(timeout):
        while not (found := [d for d in await disagreements(registry) if d["kind"] == kind]):
            await asyncio.sleep(0.02)
    return found


async def wait_for_no_drift(registry, kind, timeout=TIMEOUT):
    async with asyncio.timeout(timeout):
        while any(d["kind"] == kind for d in await disagreements(registry)):
            await asyncio.sleep(0.02)


async def read_drift_metric(registry, kind):
    async with registry._http.get(f"{registry.url}/metrics") as response:
        text = await response.text()
    (line,) = [row for row in text.splitlines() if row.startswith(f'rollbook_disagreements{{kind="{kind}"}}')]
    return float(line.split()[-1])


async def register_as_sidecar(registry, lease="sidecar", **fields):
    speaker = await registry.open_raw_session()
    await speaker.attach(lease)
    await speaker.register(an_entry(**{"owner": "u", **fields}))
    return speaker


async def register_as_operator(registry, **fields):
    client = await registry.client(kind="operator")
    client.put(an_entry(**{"owner": "u", "ready": True, **fields}))
    await client.confirmed(a_ref(owner="u", **{k: v for k, v in fields.items() if k in {"port", "ip"}}))
    return client


# --- events ----------------------------------------------------------------------------------------------


async def test_events_of_a_service_are_listed_newest_first(start):
    registry = await start(unhealthy_after=NEVER, remove_after=2 * NEVER)

    def expire_after(seconds):
        registry.core.apply(
            lambda c, now: c.expiry.expire_leases(list(c.leases.own_lease_ids()), now + seconds)
        )

    before = time.time()
    await registry.request("POST", INSTANCES, json=BODY)
    await registry.request("PATCH", f"{INSTANCES}/{KEY}", json={"weight": 2})
    expire_after(NEVER + 1)
    await registry.request("PUT", f"{INSTANCES}/{KEY}/beat")
    await registry.request("POST", f"{INSTANCES}/{KEY}/offline")
    await registry.request("POST", f"{INSTANCES}/{KEY}/online")
    expire_after(NEVER + 1)
    expire_after(2 * NEVER + 1)
    await registry.request("POST", INSTANCES, json={**BODY, "port": 81})
    await registry.request("DELETE", f"{INSTANCES}/10.0.0.1:81")
    found = await events(registry)
    recorded = [(event["key"], event["reason"]) for event in reversed(found)]
    assert recorded == [
        (KEY, "registered"),
        (KEY, "updated"),
        (KEY, "silent"),
        (KEY, "recovered"),
        (KEY, "overridden"),
        (KEY, "override_lifted"),
        (KEY, "silent"),
        (KEY, "expired"),
        ("10.0.0.1:81:DEFAULT", "registered"),
        ("10.0.0.1:81:DEFAULT", "deregistered"),
    ]
    times = [event["at"] for event in reversed(found)]
    assert times == sorted(times)
    assert before <= times[0] <= times[-1] <= time.time()
    numbers = [int(event["revision"].rpartition(".")[2]) for event in reversed(found)]
    assert numbers == sorted(numbers)
    # The newest event carries the current revision of the instance list.
    _, body, _ = await registry.request("GET", SERVICE)
    assert body["revision"].startswith(found[0]["revision"])
    assert await events(registry, "?limit=2") == found[:2]
    assert await events(registry, "?group=other") == []


async def test_event_carries_the_revision_that_it_produced(registry):
    for weight in (1, 2, 3):
        await registry.request("POST", INSTANCES, json={**BODY, "weight": weight})
        _, body, _ = await registry.request("GET", SERVICE)
        newest = (await events(registry))[0]
        assert body["revision"] == f"{newest['revision']}.unsettled"


async def test_event_history_is_limited_per_service_and_in_total(start):
    registry = await start(max_events=250)
    speaker = await registry.open_raw_session()
    await speaker.attach()
    await speaker.register(an_entry(service="quiet"))
    for n in range(1, 231):
        await speaker.register(an_entry(n))
    assert [e["key"] for e in await events(registry, "?limit=200")] == [
        f"10.0.0.1:{n}:DEFAULT" for n in range(230, 30, -1)
    ]
    _, quiet, _ = await registry.request("GET", "/services/quiet/events")
    assert len(quiet["events"]) == 1, "a busy service must not evict the events of other services"
    for n in range(1, 251):
        await speaker.register(an_entry(service=f"s{n}"))
    assert await events(registry) == []
    assert len(registry.core.history) == 250
    for limit in ("0", "201", "x"):
        problem = await registry.problem("GET", f"{SERVICE}/events?limit={limit}")
        assert (problem["field"], problem["accepted"]) == ("limit", "an integer between 1 and 200")


# --- explanations ----------------------------------------------------------------------------------------


async def test_an_unregistered_instance_is_explained(registry):
    found = await explanation(registry)
    assert (found["instance"], found["entries"], found["pod"]) == (None, [], "")
    assert found["because"] == (
        "it is not listed: it is not registered now, and the registry has no recent record of its removal"
    )
    problem = await registry.problem("GET", f"{INSTANCES}/10.0.0.1/explain")
    assert (problem["field"], problem["accepted"]) == (
        "key",
        "ip:port[:cluster[:owner]], with IPv6 addresses in brackets",
    )


async def test_explanation_reports_missed_heartbeats_of_an_http_client(start):
    registry = await start(**SLOW_REMOVAL)
    await registry.request("POST", INSTANCES, json=BODY)
    found = await explanation(registry)
    (entry,) = found["entries"]
    assert (entry["publisher"], entry["rule"], entry["shown"]) == ("http", "beats", True)
    assert found["because"] == f"it is healthy: {MergeRule.BEATS.value}"
    assert (entry["unhealthy_after"], entry["remove_after"]) == (0.3, 60.0)
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    found = await explanation(registry)
    (entry,) = found["entries"]
    assert (entry["rule"], entry["silent"]) == ("silent", True)
    assert entry["silent_for"] >= 0.3
    assert found["because"] == f"it is unhealthy: {MergeRule.SILENT.value}"
    _, body, _ = await registry.request("GET", f"{INSTANCES}/{KEY}/explain")
    assert [e["reason"] for e in body["events"]] == ["silent", "registered"]


async def test_a_sidecars_entry_is_explained(registry):
    speaker = await register_as_sidecar(registry, alive=None)
    assert await get_merge_rules(registry, POD) == {"session": "unproven"}
    await speaker.say(protocol.Beat(term=1, down=[a_ref(owner="u")]))
    await speaker.say(protocol.Beat(term=1))
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
    assert await get_merge_rules(registry, POD) == {"session": "beats"}
    await speaker.say(protocol.Beat(term=1, down=[a_ref(owner="u")]))
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    found = await explanation(registry, POD)
    assert [(e["rule"], e["down"]) for e in found["entries"]] == [("application_down", True)]
    assert found["because"] == f"it is unhealthy: {MergeRule.APPLICATION_DOWN.value}"


async def test_explanation_does_not_reveal_the_lease_id(registry):
    await register_as_sidecar(registry, lease="a-secret-of-its-client")
    text = str(await explanation(registry, POD))
    assert "a-secret-of-its-client" not in text


async def test_newer_sidecar_of_a_pod_takes_precedence(registry):
    await register_as_sidecar(registry, lease="old", alive=False)
    await register_as_sidecar(registry, lease="new")
    found = await explanation(registry, POD)
    assert [(e["rule"], e["shown"]) for e in found["entries"]] == [("beats", True), ("older", False)]
    assert found["because"] == f"it is healthy: {MergeRule.BEATS.value}"


async def test_only_identical_entries_are_deduplicated(registry):
    for lease, fields in (("a", {}), ("b", {}), ("c", {"weight": 2.0})):
        await register_as_sidecar(registry, lease=lease, owner="", **fields)
    found = await explanation(registry)
    assert [(e["rule"], e["shown"]) for e in found["entries"]] == [
        ("beats", True),
        ("beats", True),
        ("equal", False),
    ]
    assert found["instance"]["weight"] == 1.0


async def test_an_operators_entry_is_explained(registry):
    client = await register_as_operator(registry)
    found = await explanation(registry, POD)
    (entry,) = found["entries"]
    assert (entry["publisher"], entry["rule"], entry["ready"]) == ("operator", "operator_only", True)
    client.put(an_entry(owner="u", ready=False))
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 0)
    because = (await explanation(registry, POD))["because"]
    assert because.endswith("; its pod is not ready")

    client.put(an_entry(owner="u", ready=True, beats_required=True))
    await until(lambda: not registry.catalog.get_service(ORDERS).instances)
    found = await explanation(registry, POD)
    assert await get_merge_rules(registry, POD) == {"operator": "beats_required"}
    assert (
        found["because"] == f"it is not listed: {MergeRule.BEATS_REQUIRED.value.removeprefix('not listed: ')}"
    )

    speaker = await register_as_sidecar(registry, alive=None)
    assert await get_merge_rules(registry, POD) == {"operator": "unprobed", "session": "publisher"}
    client.put(an_entry(owner="u", ready=True, beats_required=True, probed=True))
    await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
    assert await get_merge_rules(registry, POD) == {"operator": "probed", "session": "publisher"}
    await speaker.register(an_entry(owner="u"))
    assert await get_merge_rules(registry, POD) == {"operator": "beats", "session": "publisher"}

    # The pod's annotation changes to a port that the sidecar has not registered.
    client.put(an_entry(81, owner="u", ready=True, beats_required=True))
    client.drop(a_ref(owner="u"))
    await until(lambda: "10.0.0.1:81:DEFAULT:u" in registry.catalog.get_service(ORDERS).instances)
    assert (await get_merge_rules(registry, "10.0.0.1:81:DEFAULT:u"))["operator"] == "pod_answers"
    # The sidecar registers an address that does not belong to the pod.
    await speaker.register(an_entry(82, ip="10.0.0.9", owner="u"))
    found = await explanation(registry, "10.0.0.9:82:DEFAULT:u")
    assert found["because"] == f"it is not listed: {MergeRule.NOT_NAMED.value.removeprefix('not listed: ')}"


async def test_instance_of_a_silent_operator_is_explained_as_unconfirmed(start):
    registry = await start(**SLOW_REMOVAL)
    speaker = await registry.open_raw_session()
    await speaker.attach("op", kind="operator", epoch=1)
    await speaker.register(an_entry(owner="u", ready=True))
    await until(lambda: registry.catalog.get_service(ORDERS).instances[POD].unconfirmed)
    found = await explanation(registry, POD)
    assert found["because"] == f"it is healthy: {MergeRule.UNCONFIRMED.value}"


async def test_explanation_mentions_disabled_state_and_override(registry):
    await registry.request("POST", INSTANCES, json={**BODY, "enabled": False})
    assert (await explanation(registry))["because"].endswith("; it is disabled")
    await registry.request("PUT", f"{INSTANCES}/{KEY}/override", json={"weight": 2, "reason": "slow"})
    found = await explanation(registry)
    assert found["because"].endswith(
        "; it is disabled; an override set by an administrator takes precedence over its registered settings"
    )
    assert {k: found["override"][k] for k in ("weight", "reason")} == {"weight": 2.0, "reason": "slow"}


async def test_a_terminating_or_fenced_pod_is_explained(registry):
    client = await register_as_operator(registry)
    client.close_pods("u")
    await until(lambda: registry.catalog.pods.terminating_count)
    found = await explanation(registry, POD)
    assert (found["pod"], found["instance"]) == ("closed", None)
    assert "its pod is terminating" in found["because"]
    client.fence_pods(protocol.GonePod(uid="u"))
    await until(lambda: registry.catalog.pods.fenced_count)
    found = await explanation(registry, POD)
    assert (found["pod"], "its pod is confirmed gone" in found["because"]) == ("fenced", True)
    assert await reasons(registry) == ["pod_closed", "registered"]


async def test_protected_instances_are_marked(start):
    registry = await start(**SHORT_TIMEOUTS, self_preservation_share=0.0, self_preservation_floor=0)
    await registry.request("POST", INSTANCES, json=BODY)
    lease = await until(
        lambda: registry.catalog.get_lease(next(iter(registry.catalog.leases.own_lease_ids())))
    )
    await until(lambda: lease.protected)
    found = await explanation(registry)
    assert [(e["rule"], e["protected"]) for e in found["entries"]] == [("silent", True)]
    assert await reasons(registry) == ["protected", "silent", "registered"]


# --- disagreements ---------------------------------------------------------------------------------------


async def test_a_ready_pod_without_heartbeats_is_reported_until_the_first_one(start):
    registry = await start(**SHORT_TIMEOUTS)
    assert await disagreements(registry) == []
    await register_as_operator(registry, beats_required=True)
    (found,) = await wait_for_drift(registry, "silent")
    assert (found["owner"], found["addresses"]) == ("u", ["10.0.0.1"])
    assert found["services"] == ["public/DEFAULT_GROUP@@orders"]
    assert found["seconds"] >= 0.3
    assert found["because"] == "the pod is ready but is not sending heartbeats"
    assert await read_drift_metric(registry, "silent") == 1.0
    client = await registry.client()
    client.put(an_entry(owner="u"))
    await wait_for_no_drift(registry, "silent")
    # The pod is reported again if its heartbeats stop.
    client.session._send_heartbeat = lambda now: None
    (found,) = await wait_for_drift(registry, "silent")
    assert found["owner"] == "u"
    assert registry.catalog.get_service(ORDERS).healthy == 0


async def test_slightly_late_sidecar_is_not_reported_as_drift(registry):
    await register_as_operator(registry, beats_required=True)
    assert await disagreements(registry) == []
    assert registry.catalog.groups.silent_pods, "the pod should be tracked but not yet reported"


async def test_fenced_pod_is_reported_while_it_keeps_sending_requests(start):
    registry = await start(**SHORT_TIMEOUTS)
    client = await registry.client(kind="operator")
    client.fence_pods(protocol.GonePod(uid="u", ips=["10.0.0.1"]))
    await until(lambda: registry.catalog.pods.fenced_count)
    assert await disagreements(registry) == []
    speaker = await registry.open_raw_session()
    await speaker.attach()
    assert (await speaker.refused(protocol.Register(id=1, entries=[an_entry(owner="u")]))).code == "pod_gone"
    (found,) = await wait_for_drift(registry, "zombie")
    assert (found["owner"], found["services"], found["addresses"]) == ("u", [], ["10.0.0.1"])
    assert await read_drift_metric(registry, "zombie") == 1.0
    await wait_for_no_drift(registry, "zombie")
    # A plain HTTP client's heartbeat counts as a request too.
    assert (await registry.problem("PUT", f"{INSTANCES}/{POD}/beat"))["code"] == "pod_gone"
    await wait_for_drift(registry, "zombie")


async def test_a_long_terminating_pod_is_reported_until_it_is_fenced(start):
    registry = await start(stuck_after=1.0)
    client = await registry.client(kind="operator")
    client.close_pods("u")
    await until(lambda: registry.catalog.pods.terminating_count)
    assert await disagreements(registry) == []
    (found,) = await wait_for_drift(registry, "stuck")
    assert found["owner"] == "u"
    assert 1.0 <= found["seconds"] < 10.0
    assert await read_drift_metric(registry, "stuck") == 1.0
    client.fence_pods(protocol.GonePod(uid="u"))
    await wait_for_no_drift(registry, "stuck")


@pytest.mark.parametrize("path", [f"{SERVICE}/events", f"{INSTANCES}/{KEY}/explain", "/drift"])
async def test_unknown_query_parameters_are_rejected(registry, path):
    problem = await registry.problem("GET", f"{path}?verbose=true")
    assert (problem["code"], problem["field"]) == ("bad_value", "query")

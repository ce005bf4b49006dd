"""Tests for changing an override that another replica stored under a different key for the same port."""

import asyncio
import json
import random

import pytest
from click.testing import CliRunner
from tests.support.console.html_client import visitor
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook.model import Entry, EntryRef
from rollbook.model.records import NACOS_OVERRIDE_REASON, Override
from rollbook_cli.commands import main
from rollbook_registry.console.framework.rendering import make_instance_url
from rollbook_registry.naming.model.record_kinds import OverrideChange
from rollbook_registry.record_kinds import RECORD_CODEC

pytestmark = pytest.mark.slow

EARLIER = EntryRef(service="orders", ip="127.0.0.7", port=80, cluster="east", owner="pod")
INSTANCE = "/services/orders/instances/127.0.0.7:80:west:pod"


@pytest.fixture
async def etcd():
    async with serve_scripted_etcd() as served:
        yield served


@pytest.fixture
async def registry(etcd, start):
    registry = await start(etcd_endpoints=(etcd[1],))
    operator = await registry.client(kind="operator", epoch=1)
    operator.put(Entry(service="orders", ip="127.0.0.7", port=80, cluster="west", owner="pod", ready=True))
    await until(lambda: "pod" in registry.catalog.groups)
    return registry


@pytest.fixture
def run(registry):
    async def run(*arguments, text=None, status=0):
        result = await asyncio.to_thread(CliRunner().invoke, main, ["--at", registry.url, *arguments], text)
        assert result.exit_code == status, result.output
        return result.output

    return run


def make_manifest(key, **values):
    spec = {"service": "orders", "instance": f"127.0.0.7:80:{key}", **values}
    return json.dumps(
        {
            "apiVersion": "rollbook.io/v1alpha1",
            "kind": "InstanceOverride",
            "metadata": {"name": "a"},
            "spec": spec,
        }
    )


def describe(registry):
    (instance,) = registry.catalog.get_service(EARLIER.service_key).instances.values()
    return instance.enabled, instance.weight


def take_offline_elsewhere(etcd, reason=""):
    key, value = RECORD_CODEC.encode_record(OverrideChange(EARLIER, Override(enabled=False, reason=reason)))
    etcd[0].commit({f"/rollbook/{key}".encode(): value})


async def send_while_lagging(etcd, registry, method, route, **options):
    """Send a request before the registry has seen an offline override, and return the status."""
    etcd[0].watches_stalled = True
    take_offline_elsewhere(etcd)
    requests = len(etcd[0].asked)
    response = asyncio.create_task(registry.request(method, INSTANCE + route, **options))
    await until(lambda: len(etcd[0].asked) > requests + 1 or response.done())
    etcd[0].watches_stalled = False
    etcd[0].wake_watches()
    return (await response)[0]


def list_stored_overrides(etcd):
    return [stored.value for key, stored in etcd[0].at().items() if b"127.0.0.7" in key]


@pytest.mark.parametrize(
    ("method", "route", "body"),
    [
        ("POST", "/online", None),
        ("PUT", "/override", b'{"enabled": true}'),
        ("DELETE", "/override", None),
        ("DELETE", "?force=true", None),
    ],
)
async def test_lagging_replica_replaces_or_deletes_the_override(etcd, registry, method, route, body):
    assert await send_while_lagging(etcd, registry, method, route, data=body) < 300
    assert [b'"enabled":true' in each for each in list_stored_overrides(etcd)] == ([True] if body else [])


async def test_lagging_replica_brings_a_pod_online_if_its_own_key_also_has_an_override(etcd, registry):
    await registry.request("PUT", f"{INSTANCE}/override", json={"weight": 2})
    assert await send_while_lagging(etcd, registry, "POST", "/online") == 204
    assert (describe(registry), len(list_stored_overrides(etcd))) == ((True, 2), 1)


@pytest.mark.parametrize("key", ["west:pod", "north:pod"])
@pytest.mark.parametrize(("method", "body"), [("PUT", {"enabled": True}), ("DELETE", None)])
async def test_etag_stops_matching_when_a_second_override_is_added(etcd, registry, run, method, body, key):
    await run("apply", "-f", "-", text=make_manifest(key, enabled=False))
    headers = {"If-Match": (await registry.request("GET", f"{INSTANCE}/override"))[2]["ETag"]}
    assert await send_while_lagging(etcd, registry, method, "/override", json=body, headers=headers) == 412
    assert len(list_stored_overrides(etcd)) == 2


@pytest.mark.parametrize("cluster", ["west", "east", "north"])
async def test_only_one_conditional_write_replaces_the_override(etcd, registry, cluster):
    async def write(path, etag):
        return (await registry.request("PUT", path, json={"weight": 2}, headers={"If-Match": etag}))[0]

    paths = [f"{INSTANCE}/override", f"{INSTANCE.replace('west', cluster)}/override"]
    take_offline_elsewhere(etcd)
    await until(lambda: registry.catalog.durable_records.overrides)
    etags = [(await registry.request("GET", path))[2]["ETag"] for path in paths]
    assert await write(paths[0], '"outdated"') == 412
    assert sorted(await asyncio.gather(*map(write, paths, etags, strict=True))) == [200, 412]
    assert len(list_stored_overrides(etcd)) == 1


@pytest.mark.parametrize(
    ("method", "route", "body"),
    [("POST", "/online", None), ("PUT", "/override", {"enabled": True}), ("DELETE", "/override", None)],
)
async def test_all_keys_change_in_one_transaction(etcd, registry, run, method, route, body):
    for key in ("east:pod", "west:pod", "north:pod"):
        await run("apply", "-f", "-", text=make_manifest(key, enabled=False))
    headers = {"If-Match": (await registry.request("GET", f"{INSTANCE}/override"))[2]["ETag"]}
    revision = etcd[0].revision
    await registry.request(method, INSTANCE + route, json=body, headers=headers)
    assert (describe(registry), etcd[0].revision) == ((True, 1), revision + 1)


async def test_prune_keeps_the_override_when_the_key_in_a_manifest_changes(etcd, registry, run):
    for key in ("east:pod", "west:pod", "north:pod"):
        output = await run("apply", "-f", "-", "--prune", "a", text=make_manifest(key, enabled=False))
        assert "Warning" not in output
        assert (describe(registry), len(list_stored_overrides(etcd))) == ((False, 1), 1)


@pytest.mark.parametrize("route", ["/override", "?force=true"])
async def test_deleting_an_earlier_key_keeps_the_override_of_the_current_key(registry, run, route):
    await run("offline", "orders", "pod")
    await registry.request("DELETE", INSTANCE.replace("west", "east") + route)
    assert [ref.cluster for ref in registry.catalog.durable_records.overrides] == ["west"]


@pytest.mark.parametrize("command", [["online"], ["override", "set", "--enabled"]])
async def test_applying_a_weight_keeps_the_offline_override_under_another_key(etcd, registry, run, command):
    take_offline_elsewhere(etcd)
    for weight in (8, 9):
        assert EARLIER.key in await run("apply", "-f", "-", text=make_manifest("west:pod", weight=weight))
        assert describe(registry) == (False, weight)
    await run(*command, "orders", "pod")
    assert describe(registry) == (True, 9)


@pytest.mark.parametrize(("method", "body"), [("PUT", {"enabled": True}), ("DELETE", None)])
async def test_etag_of_an_instance_covers_the_overrides_under_all_of_its_keys(registry, run, method, body):
    path, etags = f"{INSTANCE}/override", []
    await run("apply", "-f", "-", text=make_manifest("west:pod", enabled=False))
    for reason in ("leak", "crash"):
        await run("apply", "-f", "-", text=make_manifest("east:pod", enabled=False, reason=reason))
        etags.append((await registry.request("GET", path))[2]["ETag"])
    statuses = [(await registry.request(method, path, json=body, headers={"If-Match": e}))[0] for e in etags]
    assert statuses == [412, 200 if body else 204]
    assert [ref.cluster for ref in registry.catalog.durable_records.overrides] == (["west"] if body else [])
    assert describe(registry) == (True, 1)


@pytest.mark.parametrize("values", [{"weight": 0}, {"enabled": True}, {"metadata": {"a": "b"}}])
async def test_apply_and_diff_fail_while_another_override_takes_precedence(run, values):
    await run("offline", "orders", "pod")
    text = make_manifest("east:pod", **values)
    for status in (1, 0):
        for command in (["apply"], ["apply", "--dry-run"], ["diff"]):
            output = await run(*command, "-f", "-", text=text, status=status)
            assert ("does not take full effect" in output) == bool(status)
        if status:
            await run(*output.split("`")[1].split()[1:])


async def test_overrides_under_several_keys_are_applied_and_deleted_together(etcd, registry, run):
    for weight in (8, 9):
        text = "\n---\n".join(make_manifest(key, weight=weight) for key in ("east:pod", "west:pod"))
        assert (await run("apply", "-f", "-", text=f"---\n{text}")).count("Keep only one manifest") == 2
        assert describe(registry) == (True, weight)
    await run("apply", "-f", "-", text=make_manifest("north:pod", weight=5), status=1)
    await run("override", "delete", "orders", "pod")
    assert (describe(registry), list_stored_overrides(etcd)) == ((True, 1), [])


@pytest.mark.parametrize(("key", "applies"), [("west", False), ("west:name", False), ("east:pod", True)])
async def test_apply_reports_an_override_that_matches_no_instance(registry, run, key, applies):
    for _ in range(2):
        output = await run("apply", "-f", "-", text=make_manifest(key, enabled=False))
        assert ("no registered instance matches" in output) == describe(registry)[0] != applies


@pytest.mark.parametrize(("key", "applies"), [("west:name", False), ("east:pod", True)])
async def test_offline_reports_an_override_that_matches_no_instance(registry, run, key, applies):
    output = await run("offline", "--absent", "orders", f"127.0.0.7:80:{key}")
    assert ("no registered instance matches" in output) == describe(registry)[0] != applies


@pytest.mark.parametrize(
    ("arguments", "weight"),
    [("pod", 1), ("127.0.0.7:80:west:pod", 1), ("127.0.0.7:80:west:pod --exact", 0), (EARLIER.key, 9)],
)
async def test_override_delete_removes_the_selected_overrides_atomically(
    etcd, registry, run, arguments, weight
):
    await run("apply", "-f", "-", text=make_manifest("east:pod", weight=0))
    await run("apply", "-f", "-", text=make_manifest("west:pod", weight=9))
    revision = etcd[0].revision
    output = await run("override", "delete", "orders", *arguments.split())
    assert (f"--exact orders {EARLIER.key}" in output) == (weight == 0)
    await run("override", "delete", "orders", *arguments.split(), status=1)
    assert (describe(registry), etcd[0].revision) == ((True, weight), revision + 1)


@pytest.mark.parametrize("command", [("offline",), ("override", "set", "--disabled")])
@pytest.mark.parametrize("clusters", [("east", "west"), ("east", "north"), ("west", "north")])
async def test_editing_through_an_earlier_key_keeps_the_values_in_effect(registry, run, command, clusters):
    for weight, cluster in enumerate(clusters, 2):
        path = f"{INSTANCE.replace('west', cluster)}/override"
        await registry.request("PUT", path, json={"weight": weight}, headers={"If-None-Match": "*"})
    _, weight = describe(registry)
    await run(*command, "--absent", "orders", EARLIER.key)
    assert describe(registry) == (False, weight)


async def test_deleting_an_earlier_key_warns_of_another_earlier_key(etcd, run):
    take_offline_elsewhere(etcd)
    await run("apply", "-f", "-", text=make_manifest("north:pod", enabled=False))
    assert EARLIER.key in await run("override", "delete", "orders", "127.0.0.7:80:north:pod")


@pytest.mark.parametrize(("reason", "expected"), [("leak", "leak"), (NACOS_OVERRIDE_REASON, "")])
async def test_editing_keeps_the_offline_reason_of_another_key(etcd, registry, run, reason, expected):
    take_offline_elsewhere(etcd, reason)
    await run("apply", "-f", "-", text=make_manifest("west:pod", weight=3))
    await run("override", "set", "orders", "pod", "--weight", "7")
    (stored,) = registry.catalog.durable_records.overrides.values()
    assert (stored.enabled, stored.weight, stored.reason) == (False, 7, expected)


@pytest.mark.parametrize("rounds", [8, pytest.param(25, marks=pytest.mark.thorough)])
async def test_pruning_leaves_exactly_the_overrides_in_the_manifests(registry, run, rounds):
    rng = random.Random(1)
    for _ in range(rounds):
        wanted = {
            name: rng.random() < 0.5 for name in rng.sample(["east", "west", "north"], rng.randint(1, 3))
        }
        text = "".join(f"---\n{make_manifest(f'{name}:pod', enabled=on)}\n" for name, on in wanted.items())
        await run("apply", "-f", "-", "--prune", "a", text=text, status=int(len(set(wanted.values())) > 1))
        stored = registry.catalog.durable_records.overrides
        assert {ref.cluster: override.enabled for ref, override in stored.items()} == wanted
        assert describe(registry)[0] == all(wanted.values())


async def test_console_says_that_a_deletion_leaves_another_override(etcd, registry, run):
    take_offline_elsewhere(etcd)
    await run("apply", "-f", "-", text=make_manifest("west:pod", weight=9))
    page = make_instance_url(EARLIER.service_key, INSTANCE.rpartition("/")[2]) + "/override/delete"
    async with visitor(registry) as person:
        for has_several in (True, False):
            assert ("several overrides" in await person.open(page)) == has_several
            await person.submit()
            assert describe(registry) == (not has_several, 1)


async def test_contention_does_not_fail_unconditional_writes(etcd, registry):
    take_offline_elsewhere(etcd)
    writes = (registry.request("PUT", f"{INSTANCE}/override", json={"weight": n}) for n in range(40))
    assert {status for status, _, _ in await asyncio.gather(*writes)} == {200}
    assert (describe(registry)[0], len(list_stored_overrides(etcd))) == (True, 1)


@pytest.mark.parametrize(("method", "body"), [("PUT", {"weight": 2}), ("DELETE", None)])
async def test_contention_never_deletes_an_unseen_override_of_another_key(
    etcd, registry, monkeypatch, method, body
):
    def change_and_commit(request, commit=etcd[0]._txn):
        take_offline_elsewhere(etcd, reason=str(etcd[0].revision))
        return commit(request)

    take_offline_elsewhere(etcd)
    monkeypatch.setattr(etcd[0], "_txn", change_and_commit)
    assert (await registry.request(method, f"{INSTANCE}/override", json=body))[0] == 409
    assert describe(registry) == (False, 1)

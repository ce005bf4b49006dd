"""The durable history: what it records, who can see it, and what it survives."""

import asyncio
import contextlib
import json
import re
import time

import pytest
from click.testing import CliRunner
from tests.support.console.html_client import visitor
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.programs.processes import RegistryProcess
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.replicas import replicas
from tests.support.registry.workloads import report_pods
from tests.support.storage.backup_sites import BackupSite, publish, site  # noqa: F401  # a fixture
from tests.support.storage.encryption_keys import NEW, write_keys
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model import Entry
from rollbook.model.identifiers import ServiceKey
from rollbook.model.records import EPOCH_HEADER
from rollbook_cli.commands import main
from rollbook_common.api.timeline import OUTAGE, PEOPLE, PROGRAMS, TimelineEntry
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.incidents.core import history
from rollbook_registry.incidents.core.history import ChangeHistory, make_change
from rollbook_registry.naming.model.events import EventReason
from rollbook_registry.storage.core import interface

pytestmark = pytest.mark.slow

FAST = {"expiry_tick": 0.01}
DATABASE = {"ip": "10.0.0.7", "port": 5432, "ephemeral": False, "check": {"type": "none"}}
DB = "/services/db/instances/10.0.0.7:5432:DEFAULT"
ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


async def change(registry, method, path, body=None, **options):
    status, answer, _ = await registry.request(method, path, json=body, **options)
    assert status < 300, answer


async def read(registry, query="", **options):
    """Return the entries of the timeline, oldest first."""
    status, page, _ = await registry.request("GET", f"/timeline?limit=200&{query}", **options)
    assert status == 200, page
    entries = [entry for row in page["rows"] for entry in row["entries"]]
    return sorted(entries, key=lambda entry: entry["at"])


def summarize(entries):
    return [(each["name"], each["action"], each["author"]) for each in entries]


def make_split(percent):
    return {"balancing": {"split": [{"selector": "version=2", "percent": percent}]}}


async def log_in(registry, name):
    return {"token": (await registry.server.logins.log_in(name, SECRET, peer="::1")).access_token}


async def run_cli(registry, *arguments):
    result = await asyncio.to_thread(CliRunner().invoke, main, [*arguments, "--at", registry.url])
    assert result.exit_code == 0, result.output
    return result.output


def list_stored(registry):
    """Return the actions that a registry has in the history, oldest first, once it has saved them."""
    stored = registry.server.usage.history
    if registry.server.history_recorder._queue:
        return None
    rollouts = sorted((e.at, e.action) for each in stored.rollouts.values() for e in each.values())
    return [action for _, action in sorted([*rollouts, *((e.at, e.action) for e in stored.read_entries())])]


async def test_people_are_named_after_a_restart_and_see_only_what_they_can_read(site):  # noqa: F811
    settings = {"auth": "users", "service_roles": True}
    async with site.registry(**settings) as registry:
        await start_with_users(lambda **_: asyncio.sleep(0, registry))
        root, ann = await log_in(registry, "root"), await log_in(registry, "ann")
        role = {"users": ["ann"], "service_grants": [{"access": "write", "service": "db"}]}
        await change(registry, "PUT", "/roles/dba", role, **root)
        await change(registry, "POST", "/services/db/instances", DATABASE, **root)
        await change(registry, "POST", f"{DB}/offline", {"reason": "disk swap"}, **ann)
        await change(registry, "POST", f"{DB}/online", **ann)
        await change(registry, "PUT", "/services/orders/settings", make_split(5), **root)
        await change(registry, "PUT", "/configs/app.json", {"a": 1}, **root)
        await change(registry, "PUT", "/namespaces/shop", {"max_services": 5}, **root)
        await change(registry, "DELETE", "/users/ann/sessions", **root)
        before = await read(registry, **root)
    async with site.registry(**settings) as registry:
        root, ann = await log_in(registry, "root"), await log_in(registry, "ann")
        assert await read(registry, **root) == before
        own = [("db", "defined", "root"), ("db", "offline", "ann"), ("db", "online", "ann")]
        assert summarize(before) == [
            ("role/dba", "created", "root"),
            *own,
            ("orders", "split_changed", "root"),
            ("app.json", "published", "root"),
            ("namespace/shop", "created", "root"),
            ("user/ann", "logged_out", "root"),
        ]
        assert {"field": "users", "added": "ann"} in before[0]["changes"]
        assert (before[2]["note"], before[2]["changes"]) == (
            "disk swap",
            [{"field": "enabled", "new": "false"}],
        )
        assert summarize(await read(registry, **ann)) == own
        assert summarize(await read(registry, "author=AN", **root)) == own[1:]
        assert summarize(await read(registry, "service=RDER", **root)) == [
            ("orders", "split_changed", "root")
        ]
        _, events, _ = await registry.request("GET", "/services/db/events", **ann)
        assert [(e["at"], e["by"]) for e in events["events"]] == [
            (e["at"], e["author"]) for e in before[3:0:-1]
        ]


async def test_each_change_of_a_split_shows_its_values(registry):
    for percent in (1, 5, 25, 50, 100):
        await change(registry, "PUT", "/services/orders/settings", make_split(percent))
    output = await run_cli(registry, "timeline", "ORD")
    async with visitor(registry) as person:
        page = await person.open("/console/timeline?service=ORD")
        service_page = await person.open("/console/services/public/DEFAULT_GROUP/orders")
    events = await run_cli(registry, "events", "orders")
    assert "Registrations and health events go back only to" in events
    assert "balancing.split: unset -> version=2 1%" in output
    for old, new in ((1, 5), (5, 25), (25, 50), (50, 100)):
        for text in (output, events):
            assert f"version=2 {old}% -> version=2 {new}%" in text
        for html in (page, service_page):
            assert f"<code>version=2 {old}%</code> → <code>version=2 {new}%</code>" in html


@pytest.mark.parametrize("options", [(), ("-o", "wide")], ids=["default", "wide"])
async def test_the_changes_to_one_instance_keep_their_order(registry, options):
    await change(registry, "POST", "/services/db/instances", DATABASE)
    for action in ("offline", "online") * 2:
        await change(registry, "POST", f"{DB}/{action}")
    output = await run_cli(registry, "timeline", "db", *options)
    assert re.findall(r"taken offline|brought online", output) == ["brought online", "taken offline"] * 2


@pytest.mark.parametrize(
    ("given", "expected"), [("prod", {"prod"}), ("PRO", {"prod", "preprod"}), ("x", set())]
)
async def test_a_part_of_a_namespace_matches_unless_it_is_a_namespace(registry, given, expected):
    for namespace in ("prod", "preprod", "test"):
        await change(registry, "POST", f"/services/db/instances?namespace={namespace}", DATABASE)
    assert {entry["namespace"] for entry in await read(registry, f"namespace={given}")} == expected
    assert ("preprod" in await run_cli(registry, "timeline", "-n", given)) is ("preprod" in expected)


async def test_a_restore_appears_for_every_service_and_marks_the_versions_that_it_removed(site):  # noqa: F811
    async with site.registry() as registry:
        await publish(registry, "a", "kept")
        backup = (await site.run("export")).stdout_bytes
        await publish(registry, "a", "lost")
        await site.run("import", "--replace", given=backup)
    async with site.registry() as registry:
        await publish(registry, "a", "reuses the number")
        versions = [(each["version"], each["is_removed"]) for each in await read(registry, "kind=config")]
        assert versions == [(1, False), (2, True), (2, False)]
        assert [each["action"] for each in await read(registry, "service=orders")] == ["replaced"]


async def test_only_an_instance_that_has_been_checked_ends_an_outage(tmp_path):
    def check_after(seconds):
        registry.server.history_recorder._record_outages(started_at + seconds, started_at)
        return next(registry.server.usage.history.read_entries()).action

    place = BackupSite(tmp_path)
    async with place.registry(**FAST) as registry:
        await lose_orders(registry)
        await until(lambda: list_stored(registry) == ["outage_started"])
    async with place.registry(expiry_tick=3600) as registry:
        started_at = time.time()
        registry.core.outages._records.clear()  # This also happens when the last caller gives up.
        assert check_after(600) == "outage_started"
        await change(registry, "POST", "/services/orders/instances", {"ip": "10.0.0.2", "port": 80})
        assert (check_after(1), check_after(600)) == ("outage_started", "outage_ended")


async def test_routine_and_unsuccessful_requests_stay_out_of_the_store(registry):
    await change(registry, "POST", "/services/db/instances", DATABASE)
    await change(registry, "POST", "/services/db/instances", DATABASE)
    await change(registry, "POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 80})
    await change(registry, "PUT", "/services/orders/instances/10.0.0.1:80/beat")
    await change(registry, "DELETE", "/services/orders/instances/10.0.0.1:80")
    await change(registry, "POST", f"{DB}/online")
    await change(registry, "POST", f"{DB}/offline?dry_run=true")
    await registry.problem("PUT", f"{DB}/override", json={"weight": -1})
    await registry.problem("PUT", "/users/eve", json={"password": SECRET})
    assert list_stored(registry) == ["defined"]


async def test_a_restart_invents_no_events(tmp_path):
    place, entry = BackupSite(tmp_path), Entry(service="db", ip="10.0.0.8", port=5432)
    async with contextlib.AsyncExitStack() as clients:
        async with place.registry() as registry:
            await change(registry, "POST", "/services/db/instances", DATABASE)
            await change(registry, "POST", "/services/db/instances", {"ip": "10.0.0.9", "port": 1})
            await change(registry, "POST", f"{DB}/offline")
            (await clients.enter_async_context(Client(registry.address))).put(entry)
            await until(lambda: len(registry.catalog.get_service(entry.service_key).instances) == 3)
            port = registry.server.session_port
        restarted_at = time.time()
        async with place.registry(session_port=port) as registry:
            await until(lambda: len(registry.server.sessions))
            await change(registry, "POST", "/services/db/instances", {"ip": "10.0.0.9", "port": 1})
            loaded = {event.reason for event in registry.core.history.service_events(entry.service_key)}
            assert loaded >= {EventReason.DEFINED, EventReason.OVERRIDDEN, EventReason.RESTORED}
            for path in ("/events", "/services/db/events", f"{DB}/explain"):
                events = (await registry.request("GET", path))[1]["events"]
                assert [(e["reason"], e["at"] < restarted_at) for e in events] == [
                    ("overridden", True),
                    ("defined", True),
                ]
            assert [each["action"] for each in await read(registry)] == ["defined", "offline"]


async def test_an_acknowledged_change_has_its_entry_after_sigkill(tmp_path):
    acknowledged = set()

    async def write(registry, number):
        await registry.request("PUT", f"/services/s{number}/settings", make_split(5))
        acknowledged.add(f"s{number}")
        if len(acknowledged) == 10:
            registry.kill()

    async with RegistryProcess(tmp_path) as registry:
        await registry.request("POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 80})
        assert (await registry.request("DELETE", "/services/orders/instances/10.0.0.1:80?force=true"))[
            0
        ] == 204
        await asyncio.gather(*(write(registry, number) for number in range(60)), return_exceptions=True)
    place = BackupSite(tmp_path)
    place.settings["data_dir"] = tmp_path / "book"
    async with place.registry() as registry:
        changed = {key.name for key in registry.catalog.durable_records.service_settings}
        assert len(acknowledged) >= 10
        assert {each["name"] for each in await read(registry)} == changed | {"orders"} >= acknowledged


async def test_a_change_that_leaves_no_room_for_its_entry_still_has_one(registry, monkeypatch):
    monkeypatch.setattr(interface, "MAX_CHANGES", 1)
    await change(registry, "PUT", "/services/orders/settings", make_split(5))
    assert list_stored(registry) == ["split_changed"]


async def test_a_restore_adds_an_entry_and_removes_none_and_nothing_is_secret(site, tmp_path):  # noqa: F811
    site.settings["encryption_keys_file"] = write_keys(tmp_path, NEW)
    async with site.registry() as registry:
        await publish(registry, "app.yml", "password: hunter2")
        await change(registry, "POST", "/services/db/instances", DATABASE | {"metadata": {"key": "hunter2"}})
        await change(registry, "PATCH", DB, {"weight": 2, "metadata": {"key": "hunter2!"}})
        await change(registry, "PUT", f"{DB}/override", {"metadata": {"key": "hunter2"}})
    backup, plaintext = await site.export(), await site.export("--plaintext")
    entries = [line for line in plaintext.splitlines() if line.startswith(b'{"key":"history/')]
    assert len(entries) == backup.count(b'"history/') == 4
    assert b"127.0.0.1" not in backup
    assert b"hunter2" not in b"".join(entries)
    async with site.registry() as registry:
        await publish(registry, "later.yml", "a: 1")
        before = await read(registry)
    await site.run("import", "--replace", given=backup)
    async with site.registry() as registry:
        assert (await registry.exchange("GET", "/configs/later.yml"))[0] == 404
        assert summarize(await read(registry)) == [
            *summarize(before),
            ("records", "replaced", ""),
        ]
    other = BackupSite(tmp_path / "other")
    other.settings["encryption_keys_file"] = site.settings["encryption_keys_file"]
    await other.run("import", given=backup)
    async with other.registry() as registry:
        assert (await read(registry))[:-1] == before[:-1]


@pytest.mark.parametrize(
    ("revisions", "added"),
    [(["aaa", "bbb"], []), (["bbb"], []), (["ccc"], ["rolled_out"]), (["aaa"], ["rollout_undone"])],
    ids=["stuck", "finished", "missed", "undone"],
)
async def test_a_rollout_is_recorded_once_across_a_restart(tmp_path, revisions, added):
    place, ages = BackupSite(tmp_path), {"aaa": 7200, "bbb": 100, "ccc": 60}

    async def run(cluster, revision):
        state = "CrashLoopBackOff" if revision == "bbb" else "ready"
        options = {"image": f"app:{revision}", "age": ages[revision], "state": state}
        await cluster.run_pod("orders", revision, services=["orders"], **options)

    async with place.registry(**FAST) as registry, report_pods(registry) as cluster:
        for revision in ("aaa", "bbb"):
            await run(cluster, revision)
        await until(lambda: list_stored(registry) == ["rolled_out"])
    async with place.registry(**FAST) as registry:
        (rollout,) = await read(registry, "kind=rollout")
        assert (rollout["author"], rollout["previous_images"]) == ("kubectl", ["app:aaa"])
        async with report_pods(registry) as cluster:
            for revision in reversed(revisions):
                await run(cluster, revision)
            await until(lambda: list_stored(registry) == ["rolled_out", *added])
            assert [e["action"] for e in await read(registry, "kind=rollout")] == ["rolled_out", *added]
            if len(revisions) == 2:
                _, found, _ = await registry.request("GET", "/services/orders/suspects?namespace=prod")
                assert found["suspects"][0]["change"] == rollout
                assert found["suspects"][0]["command"].startswith("kubectl rollout undo")


async def test_replicas_show_one_history_without_duplicates(tmp_path):
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, 3, etcd_endpoints=(url,), expiry_tick=0.05) as cluster,
    ):
        first, second, third = everyone = await cluster.ready()
        # The operator's session moves during a stuck rollout.
        for replica, ages in ((second, {"aaa": 7200, "bbb": 100}), (third, {"bbb": 90, "aaa": 7200})):
            async with report_pods(replica) as pods:
                for revision, age in ages.items():
                    await pods.run_pod("shop", revision, image=f"app:{revision}", age=age)
            await until(lambda: all(list_stored(each) == ["rolled_out"] for each in everyone))
        await lose_orders(third)
        await until(lambda: all(each.core.outages.find_outage(ORDERS) for each in everyone))
        await until(lambda: all(list_stored(e) == ["rolled_out", "outage_started"] for e in everyone))
        await first.stop()  # Another replica takes over the recording of outages.
        await change(second, "POST", "/services/orders/instances", {"ip": "10.0.0.2", "port": 80})
        expected = ["rolled_out", "outage_started", "outage_ended"]
        await until(lambda: list_stored(second) == list_stored(third) == expected)
        (first,) = await cluster.ready(0)
        views = [[e for e in await read(each) if not e["instance"]] for each in (first, second, third)]
        assert views[0] == views[1] == views[2]
        assert [each["action"] for each in views[0]] == expected
        assert not [each for each in await read(first) if each["instance"]]


async def lose_orders(registry):
    """Make `orders` lose its last instance without a deregistration."""
    registry.core.complete_initial_sync()
    await change(registry, "POST", "/services/orders/instances", {"ip": "10.0.0.1", "port": 80})
    ref = Entry(service="orders", ip="10.0.0.1", port=80).ref
    await registry.core.deregister_everywhere(ref, include_operators=False, reason=EventReason.EXPIRED)


async def test_discovery_works_while_the_store_is_down_and_the_history_catches_up(start):
    async with serve_scripted_etcd() as (etcd, url):
        registry = await start(etcd_endpoints=(url,), **FAST)
        etcd.faults["/v3/kv/txn"] = [(503, 14, "unavailable")] * 100_000
        await lose_orders(registry)
        await until(lambda: registry.server.usage.history.last_outage_entries)
        await change(registry, "POST", "/services/orders/instances", {"ip": "10.0.0.2", "port": 80})
        await until(lambda: len([*registry.server.usage.history.read_entries()]) == 2)
        assert not any(b"history/" in key for key in etcd.at())
        etcd.faults.clear()
        await until(lambda: sum(b"history/" in key for key in etcd.at()) == 2)
        await until(lambda: list_stored(registry) == ["outage_started", "outage_ended"])


@pytest.mark.parametrize("kind", ["pod", "persistent"])
async def test_an_editor_can_take_any_instance_offline_and_change_its_weight(start, kind):
    registry = await start_with_users(lambda **settings: start(service_roles=True, **settings))
    root, ann = await log_in(registry, "root"), await log_in(registry, "ann")
    path = DB
    if kind == "pod":
        path += ":uid-1"
        entry = Entry(service="db", ip="10.0.0.7", port=5432, owner="uid-1")
        registry.core.register_http_instance("pod", entry)
    else:
        await change(registry, "POST", "/services/db/instances", DATABASE, **root)
    calls = [("POST", "offline", None), ("POST", "online", None), ("PUT", "override", {"weight": 3})]
    for method, route, body in calls:
        assert (await registry.request(method, f"{path}/{route}", json=body, **ann))[0] == 403
    as_root = "--token-file", write_token(registry, root["token"])
    await run_cli(registry, "roles", "add", "editor", "--user", "ann", *as_root)
    for method, route, body in calls:
        await change(registry, method, f"{path}/{route}", body, **ann)
    assert [each["action"] for each in await read(registry, "author=ann", **ann)] == [
        "offline",
        "online",
        "overridden",
    ]
    assert (await registry.request("DELETE", path, **ann))[0] == 403


async def test_a_change_from_the_operators_pod_says_so(start):
    key = Key("k1")
    server = ApiServer(key)
    async with server.server:
        api = ApiServerClient(server.url, ssl_context=None, token="own")
        registry = await start(api, auth="kubernetes", operator_account="rollbook/operator")
        token = key.token(account="rollbook/operator")
        await change(registry, "PUT", "/services/a/settings", make_split(5), token=token)
        await change(registry, "PUT", "/configs/app.json", {"a": 1}, token=token)
        headers = {EPOCH_HEADER: "1"}
        await change(registry, "PUT", "/services/b/settings", make_split(5), token=token, headers=headers)
        entries = await read(registry, token=token)
        assert [each["via_operator_pod"] for each in entries] == [True, True, False]
        output = await run_cli(registry, "timeline", "a", "--token-file", write_token(registry, token))
        assert "rollbook/operator (through the operator's pod)" in output
        assert "rollbook/operator" not in json.dumps(await read(registry))
        assert not await read(registry, "author=operator")


def write_token(registry, token):
    path = registry.server.settings.data_dir / "token"
    path.write_text(token)
    return str(path)


def make_entry(at, name):
    return TimelineEntry(at=at, kind="service", namespace="n", group="g", name=name, action="offline")


def test_nobody_can_push_out_the_changes_of_others(monkeypatch):
    monkeypatch.setattr(history, "POOL_BYTES", dict.fromkeys((PEOPLE, PROGRAMS, OUTAGE), 20_000))
    now = 1_800_000_000.0
    kept = [make_change(pool, "quiet", make_entry(now - 1000, "quiet")) for pool in (PEOPLE, OUTAGE)]
    changes = ChangeHistory(now)
    changes.apply_changes(kept)
    for number in range(500):
        # One busy person, one flapping service, and a program that has a new name each time.
        sources = {PEOPLE: "busy", OUTAGE: "flapping", PROGRAMS: f"pod-{number}"}
        entry = make_entry(now - 500 + number, "noise")
        changes.apply_changes([make_change(pool, source, entry) for pool, source in sources.items()])
        changes.apply_changes(changes.plan_pruning(now))
        assert not changes.is_overfull()
    assert len([*changes.read_entries(containing="quiet")]) == 2
    oldest = min(entry.at for entry in changes.read_entries(containing="noise"))
    horizons = {each.kind: each.since for each in changes.list_horizons(now)}
    assert horizons.pop("history") == now - 1000
    assert horizons.keys() == {PEOPLE, PROGRAMS, OUTAGE}
    assert min(horizons.values()) == oldest - 1


async def test_the_registry_deletes_entries_after_90_days(tmp_path):
    place, now = BackupSite(tmp_path), time.time()
    async with place.registry() as registry:
        old = [make_change(PEOPLE, "ann", make_entry(now - days * 86_400, f"s{days}")) for days in (89, 91)]
        await registry.server.record_service.write_records(*old)
    async with place.registry() as registry:
        await until(lambda: list_stored(registry) == ["offline"])
        horizon = (await registry.request("GET", "/timeline"))[1]["horizons"][0]
        assert now <= horizon["since"] + 90 * 86_400 <= time.time()
    exported = await place.export()
    assert (b"s89" in exported, b"s91" in exported) == (True, False)


async def test_a_deleted_service_leaves_every_replica_and_its_subscribers_drop_its_settings(tmp_path):
    async with serve_scripted_etcd() as (_, url), replicas(tmp_path, 3, etcd_endpoints=(url,)) as cluster:
        first, second, _ = everyone = await cluster.ready()
        await change(first, "PUT", "/services/orders/settings", {"protect_threshold": 0.5})
        await until(lambda: all(each.catalog.get_service(ORDERS) for each in everyone))
        async with Client(second.address) as caller:
            subscription = await caller.subscribe("orders")
            assert subscription.view.protect_threshold == 0.5
            await first.request("DELETE", "/services/orders/settings")
            await until(lambda: not any(each.catalog.get_service(ORDERS) for each in everyone))
            await until(lambda: subscription.view.protect_threshold is None)
            await change(first, "POST", "/services/orders/instances", {"ip": "127.0.0.1", "port": 80})
            await until(lambda: subscription.instances)

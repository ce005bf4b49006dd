"""The timeline, the suspects of an outage, undoing a burst, and who uses what."""

import html
import re
import socket

import pytest
from tests.support.console.config_reviews import find_version, start_with_team
from tests.support.console.html_client import visitor
from tests.support.console.incident import NAMES, ORDERS, SETTINGS, put, replay_incident, run_application
from tests.support.registry.logins import SECRET
from tests.support.registry.replicas import replicas
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook.model.configs import make_config_key
from rollbook_common.api.timeline import TimelineEntry
from rollbook_registry.console.framework.rendering import choose_namespace_color
from rollbook_registry.console.views.event_texts import describe_burst
from rollbook_registry.incidents import timeline
from rollbook_registry.incidents.core.reports import UsageQuestion

pytestmark = pytest.mark.slow

SERVICES = "/console/services/prod/DEFAULT_GROUP"


@pytest.fixture
async def registry(start):
    return await start(**SETTINGS)


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


async def read_timeline(registry, query="", **options):
    status, page, _ = await registry.request("GET", f"/timeline?{query}", **options)
    assert status == 200, page
    return page


def summarize(page):
    return [(row["entries"][0]["name"], row["actions"]) for row in page["rows"]]


async def register(registry, name, ip="10.0.0.1"):
    await registry.exchange(
        "POST", f"/nacos/v1/ns/instance?namespaceId=prod&serviceName={name}&ip={ip}&port=80"
    )


async def test_the_timeline_shows_the_cause_below_one_row_of_rotations(registry):
    async with replay_incident(registry):
        await until(lambda: registry.server.usage.history.last_outage_entries)
        page = await read_timeline(registry, "limit=5")
        assert summarize(page)[0] == ("service19.yml", {"published": 22})
        assert [name for name, _ in summarize(page)[1:]] == ["orders", "orders", "gateway.yml", "common.yml"]
        own = await read_timeline(registry, "service=orders")
        assert [name for name, _ in summarize(own)][:3] == ["orders", "orders", "common.yml"]
        assert "gateway.yml" not in str(own)
        assert not (await read_timeline(registry, "namespace=test"))["rows"]
        assert not (await read_timeline(registry, "until=1h"))["rows"]
        assert not (await read_timeline(registry, "since=2100-01-01T00:00Z"))["rows"]
        assert (await registry.problem("GET", "/timeline?since=yesterday"))["field"] == "since"


@pytest.mark.parametrize("max_entries", [7, 1000])
async def test_pages_contain_every_entry_exactly_once(registry, monkeypatch, max_entries):
    monkeypatch.setattr(timeline, "MAX_ENTRIES", max_entries)
    for number in range(30):
        await put(registry, f"{number % 4}.yml", f"a: {number}", f"note={number // 10}")
        await register(registry, f"s{number % 5}", f"10.0.0.{number + 1}")
    seen, query = [], "limit=2"
    while query:
        page = await read_timeline(registry, query)
        seen += [(e["name"], e["version"], e["instance"]) for row in page["rows"] for e in row["entries"]]
        query = page["next"] and f"limit=2&until={page['next']}"
    assert len(seen) == len(set(seen)) == 60


def test_a_rollout_is_one_row_but_a_failure_during_it_is_not():
    actions = ["pod_closed", "registered", "expired", "pod_closed", "registered"]
    entries = [
        TimelineEntry(
            at=at, kind="service", namespace="n", group="g", name="orders", action=action, instance=str(at)
        )
        for at, action in zip((1000, 940, 900, 880, 500), actions, strict=True)
    ]
    rows, _ = timeline.group_bursts(entries, 10)
    assert [row.actions for row in rows] == [
        {"pod_closed": 2, "registered": 1},
        {"expired": 1},
        {"registered": 1},
    ]


@pytest.mark.parametrize(
    ("later", "newest_row"),
    [
        (
            ["application_down", "application_up"],
            "1 instance became healthy (application health check passed)",
        ),
        (["expired", "registered"], "1 instance registered"),
        (["deregistered", "registered"], "3 instances registered, 1 instance deregistered"),
        (["updated"], "1 instance updated, 3 instances registered"),
    ],
)
def test_a_burst_counts_each_action_and_a_recovery_is_not_part_of_a_rollout(later, newest_row):
    events = [(instance, "registered") for instance in "abc"] + [("a", action) for action in later]
    entries = [
        TimelineEntry(at=at, kind="service", namespace="n", group="g", name="s", action=action, instance=key)
        for at, (key, action) in enumerate(events)
    ]
    rows, _ = timeline.group_bursts(entries[::-1], 10)
    assert describe_burst(rows[0]) == newest_row


async def test_overrides_and_splits_are_named(registry):
    await register(registry, "orders")
    service = "/services/orders"
    await registry.request("POST", f"{service}/instances/10.0.0.1:80:DEFAULT/offline?namespace=prod")
    split = {"balancing": {"split": [{"selector": "version=2", "percent": 10}]}}
    for settings in (split, split | {"protect_threshold": 0.5}, {"protect_threshold": 0.5}):
        status, body, _ = await registry.request("PUT", f"{service}/settings?namespace=prod", json=settings)
        assert status < 300, body
    actions = [
        action
        for _, counts in summarize(await read_timeline(registry, "author=127.0.0.1"))
        for action in counts
    ]
    assert actions == ["split_removed", "settings_changed", "split_changed", "offline"]


async def test_every_gap_in_the_history_is_marked(start):
    registry = await start(max_events=300)
    await put(registry, "old.yml", "a: 1")
    for number in range(210):
        await register(registry, "busy", f"10.0.0.{number + 1}")
    horizons = (await read_timeline(registry))["horizons"]
    assert [(each["kind"], each["name"]) for each in horizons] == [
        ("history", ""),
        ("service", ""),
        ("service", "busy"),
    ]
    for number in range(150):
        await register(registry, f"s{number}")
    assert (await read_timeline(registry))["horizons"][1]["since"] >= horizons[2]["since"]
    async with visitor(registry) as ann:
        page = await ann.open(f"/console/timeline?until={horizons[2]['since']}")
    assert page.index("health events go back only to") < page.index(">old.yml</a>")


async def test_the_timeline_respects_permissions_and_has_one_name_for_each_author(start):
    registry = await start_with_team(start)
    bob = (await registry.server.logins.log_in("bob", SECRET, peer="127.0.0.1")).access_token
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 2\n", token=bob)
    assert summarize(await read_timeline(registry, "author=bob", token=bob)) == [
        ("app.yaml", {"published": 1})
    ]
    await registry.request("PUT", "/roles/bob", json={"users": ["bob"], "grants": []}, token=registry.root)
    await put(registry, "secret.yml", "a: 1", token=registry.root)
    assert "secret.yml" not in str(await read_timeline(registry, token=bob))
    async with visitor(registry) as root:
        await root.log_in("root", SECRET)
        for path in ("/console", "/console/configs", "/console/configs/public/DEFAULT_GROUP/app.yaml"):
            assert re.search(r"[ >]bob\b", await root.open(path))
            assert "user:bob" not in root.text


async def test_suspects_are_found_through_other_replicas_after_the_instances_have_gone(tmp_path):
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, etcd_endpoints=(url,), **SETTINGS) as group,
    ):
        first, second, third = await group.ready()
        async with replay_incident(first, NAMES[:3], config_registry=second):
            await until(lambda: third.server.registry.outages.find_outage(ORDERS))
            _, found, _ = await third.request("GET", "/services/orders/suspects?namespace=prod")
            newest = found["suspects"][0]
            assert (newest["change"]["name"], newest["previous_version"]) == ("common.yml", 1)
            async with visitor(third) as ann:
                page = await ann.open("/console/configs?state=unwatched")
            assert re.findall(r'name="config" value="[^"]*/(\w+)', page) == ["orders", "unused"]


async def test_a_recent_change_is_a_suspect_even_if_the_instance_started_later(registry, ann):
    async def list_suspects():
        found = (await registry.request("GET", "/services/orders/suspects?namespace=prod"))[1]["suspects"]
        return [(each["change"]["version"], each["previous_version"], each["is_undone"]) for each in found]

    registry.server.registry.complete_initial_sync()
    for size in (20, 0):
        await put(registry, "common.yml", f"size: {size}")
    async with run_application(registry, "gateway", calls=["orders"]):
        async with run_application(registry, "orders"):
            await until(
                lambda: registry.server.usage.describe_usage(UsageQuestion(reached=["orders"])).reached
            )
            await put(registry, "common.yml", "size: -1")
        await until(lambda: registry.server.registry.outages.find_outage(ORDERS))
        assert await list_suspects() == [(3, 2, False)]
        await put(registry, "common.yml", "size: 20")
        assert await list_suspects() == [(3, 0, True)], "the rollback has also undone version 2"
        assert "already rolled back" in await ann.open(f"{SERVICES}/orders")


async def test_a_service_at_the_address_that_others_connect_from_does_not_take_their_suspects(registry):
    def list_reached():
        report = registry.server.usage.describe_usage(UsageQuestion(reached=["orders", "legacy"]))
        return {each.service.name for each in report.reached}

    await register(registry, "legacy", "127.0.0.1")
    async with run_application(registry, "orders"):
        await put(registry, "orders.yml", "size: 0")
        await until(list_reached)
        assert list_reached() == {"orders"}


async def test_undoing_a_burst_leaves_later_changes_alone(registry, ann):
    names = [f"{number}.yml" for number in range(21)]
    for name in names:
        await put(registry, name, f"name: {name}\n", "note=Import")
    for name in names:
        await registry.request("DELETE", f"/configs/{name}?namespace=prod")
    await put(registry, "0.yml", "new: true\n")
    assert ">yaml<" in await ann.open("/console/configs/prod/DEFAULT_GROUP/1.yml")
    links = re.findall(r'href="(/console/undo-configs[^"]*)"', await ann.open("/console/timeline"))
    page = await ann.open(html.unescape(links[0]))
    assert re.search(r"0\.yml.*will be skipped: it has changed again since", page)
    await put(registry, "1.yml", "newer: true\n")
    page = await ann.submit()
    assert "Changed 19 of 20 configurations" in page
    contents = [
        find_version(registry, key=make_config_key(name, namespace="prod")).content for name in names[:3]
    ]
    assert contents == [b"new: true\n", b"newer: true\n", b"name: 2.yml\n"]


async def test_undoing_an_import_deletes_only_what_it_created(registry, ann):
    await put(registry, "old.yml", "a: 1\n")
    for name, text in (("old.yml", "a: 2\n"), ("new.yml", "a: 1\n"), ("old.yml", "a: 3\n")):
        await put(registry, name, text, "note=Import")
    assert "will be deleted" in await ann.open(
        "/console/undo-configs?config=prod/DEFAULT_GROUP/new.yml&version=1"
    )
    await ann.submit()
    old, new = (
        find_version(registry, key=make_config_key(n, namespace="prod")) for n in ("old.yml", "new.yml")
    )
    assert (old.content, new) == (b"a: 1\n", None)


async def test_clients_are_grouped_and_unwatched_configurations_can_be_listed(registry, ann):
    async with replay_incident(registry, NAMES[:3]):
        page = await ann.open("/console/configs/prod/DEFAULT_GROUP/common.yml")
        assert re.findall(r"<summary><strong>(\w+)</strong>.*?(\d+) out of date", page) == [
            ("checkout", "1"),
            ("gateway", "1"),
        ]
        page = await ann.open("/console/configs?state=unwatched")
        assert re.findall(r'name="config" value="[^"]*/(\w+)', page) == ["orders", "unused"]
        assert "may still be in use" in page


async def test_both_directions_of_the_topology_agree(registry, ann):
    async def list_neighbors(service, side):
        page = (await ann.open(f"{SERVICES}/{service}")).partition(f'id="{side}"')[2].partition("</ul>")[0]
        return re.findall(r'<li data-key="[^"]*?(\w+)"', page)

    await register(registry, "legacy", "127.0.0.1")
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        path = (
            f"/nacos/v1/ns/instance/list?namespaceId=prod&serviceName=orders&udpPort={udp.getsockname()[1]}"
        )
        async with (
            run_application(registry, "orders"),
            run_application(registry, "gateway", calls=["orders"]),
        ):
            await registry.request("GET", path, headers={"User-Agent": "Nacos-Java-Client:v1.4.6"})
            assert await list_neighbors("orders", "callers") == ["gateway", "legacy"]
            assert await list_neighbors("gateway", "dependencies") == ["orders"]
            assert await list_neighbors("legacy", "dependencies") == ["orders"]


def test_only_production_is_red():
    red = [
        name
        for name in ("prod", "shop-PROD", "生产环境", "dev", "pre-prod", "product", "预生产")
        if choose_namespace_color(name) == "ns-production"
    ]
    assert red == ["prod", "shop-PROD", "生产环境"]

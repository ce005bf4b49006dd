"""Tests that the forms for services and accounts lose no data, and report what really happened."""

import asyncio
import html
import re
from functools import partial

import pytest
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import serve_scripted_etcd
from yarl import URL

from rollbook.model.identifiers import make_service_key
from rollbook.model.records import RESOURCE_METADATA_KEY, ServiceSettings
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT, make_user_identity
from rollbook_registry.auth.core.role_records import RoleRecord

pytestmark = pytest.mark.slow

ORDERS = make_service_key("orders")
SERVICE = "/console/services/public/DEFAULT_GROUP/orders"
SETTINGS = "/services/orders/settings"
SPLIT = {"split": [{"selector": "version=v2", "percent": 0}]}
PERSISTENT = {"ip": "127.0.0.1", "ephemeral": False, "check": {"type": "none"}}


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


@pytest.fixture
def records(registry):
    return registry.catalog.durable_records


@pytest.fixture
async def secured(start):
    return await start_with_users(start)


@pytest.fixture
async def root(secured):
    async with visitor(secured) as root:
        await root.log_in("root", SECRET)
        yield root


@pytest.fixture
async def two_replicas(tmp_path):
    async with serve_scripted_etcd() as (_, url), starter(tmp_path) as start:
        first = await start_with_users(partial(start, etcd_endpoints=(url,)))
        second = await start(auth="users", etcd_endpoints=(url,), data_dir=tmp_path / "second")
        await second.server.record_service.confirm_current()
        yield first, second


def find_link(page, text):
    return html.unescape(re.search(f'href="([^"]*)">{text}<', page)[1])


@pytest.mark.parametrize("existing", [PERSISTENT, {"ip": "127.0.0.1"}], ids=["persistent", "ephemeral"])
async def test_registering_never_replaces_an_instance(registry, ann, existing):
    await register(registry, "orders", weight=5, **existing)
    await ann.open("/console/register?service=orders")
    assert "already registered at 127.0.0.1:8080" in await ann.submit(ip="127.0.0.1", port="8080")
    assert [i.weight for i in registry.catalog.get_service(ORDERS).instances.values()] == [5]


@pytest.mark.parametrize(
    ("path", "typed"),
    [
        ("/console/register?service=a", {"ip": "127.0.0.1", "port": "80", "check__type": "none"}),
        ("/console/new-service", {"service": "a"}),
        ("/console/new-namespace", {"namespace": "a"}),
        ("/console/new-user", {"username": "a", "password": SECRET}),
        ("/console/new-role", {"role": "a"}),
    ],
)
async def test_only_one_of_two_replicas_creates_a_record(two_replicas, path, typed):
    async with visitor(two_replicas[0]) as ann, visitor(two_replicas[1]) as bob:
        for person in (ann, bob):
            await person.log_in("root", SECRET)
            await person.open(path)
            assert "If-None-Match: *" in await person.submit(**typed, step="preview")
        await asyncio.gather(ann.submit(**typed), bob.submit(**typed))
        assert sorted((ann.status, bob.status)) in ([200, 409], [200, 412])


async def test_changing_a_password_never_recreates_a_user(secured, root):
    await root.open("/console/users/ann/password")
    await secured.server.logins.users.delete_user("ann", by=UNRESTRICTED_CLIENT)
    assert "The user does not exist" in await root.submit(password="another one")
    assert "ann" not in secured.server.auth_records.users


@pytest.mark.parametrize(
    ("page", "record"),
    [
        (f"{SERVICE}/settings", SETTINGS),
        (f"{SERVICE}/settings/clusters/a", SETTINGS),
        ("/console/namespaces/test", "/namespaces/test"),
    ],
)
async def test_an_edit_never_recreates_a_deleted_record(registry, ann, records, page, record):
    await registry.request("PUT", record, json={})
    await ann.open(page)
    await registry.request("DELETE", record)
    for _ in range(2):
        assert "has been deleted since you opened" in await ann.submit(metadata="a=b", title="Test")
    assert not records.service_settings
    assert not records.namespaces


async def test_resubmitting_keeps_a_colleagues_changes_and_shows_the_conflicts(registry, ann, records):
    await registry.request("PUT", SETTINGS, json={"proxy": {"attempts": 2}})
    await ann.open(f"{SERVICE}/settings")
    await registry.request("PUT", SETTINGS, json={"protect_threshold": 0.5, "metadata": {"team": "shop"}})
    page = await ann.submit(protect_threshold="0.3", proxy__timeout="9")
    assert re.findall(r"replace the current value:<br><code>(.*?)<", page) == ["0.5"]
    await ann.submit()
    stored = records.service_settings[ORDERS]
    assert (stored.protect_threshold, stored.metadata) == (0.3, {"team": "shop"})
    assert (stored.proxy.timeout, stored.proxy.attempts) == (9, None)


async def test_resubmitting_keeps_a_role_that_a_colleague_has_created_and_assigned(secured, root):
    await root.open("/console/users/ann")
    by = make_user_identity("root", admin=True)
    await secured.server.roles.update_role("team", lambda _: RoleRecord(users=("ann",)), by=by)
    await root.submit(role__viewer="yes")
    assert root.status == 409
    await root.submit()
    assert [name for name, r in sorted(secured.server.auth_records.roles.items()) if "ann" in r.users] == [
        "team",
        "viewer",
    ]


async def test_bringing_online_stops_if_a_colleague_has_given_another_reason(registry, ann, records):
    key = await register(registry, "orders")
    await registry.request("POST", f"/services/orders/instances/{key}/offline")
    await ann.open(f"{SERVICE}/instances/{key}/online")
    await registry.request("POST", f"/services/orders/instances/{key}/offline", json={"reason": "bad disk"})
    assert "bad disk" in await ann.submit()
    assert records.overrides


async def test_deleting_settings_keeps_the_split(registry, ann, records):
    await registry.request("PUT", SETTINGS, json={"balancing": SPLIT})
    only_split = records.service_settings[ORDERS]
    await registry.request(
        "PUT", SETTINGS, json={"protect_threshold": 0.5, "balancing": {"slow_start": 5, **SPLIT}}
    )
    await ann.open(f"{SERVICE}/settings/delete")
    await ann.submit()
    assert records.service_settings[ORDERS] == only_split


async def test_removing_a_split_keeps_the_service(registry, ann, records):
    await registry.request("PUT", SETTINGS, json={"balancing": SPLIT})
    await ann.open(f"{SERVICE}/settings/split")
    await ann.submit(step="remove-0")
    await ann.submit()
    assert records.service_settings[ORDERS] == ServiceSettings()


@pytest.mark.parametrize("metadata", [{}, {RESOURCE_METADATA_KEY: "shop/db"}], ids=["manual", "managed"])
async def test_removal_deletes_the_override_unless_the_operator_recreates_the_instance(
    registry, ann, records, metadata
):
    key = await register(registry, "orders", metadata=metadata, **PERSISTENT)
    await registry.request("POST", f"/services/orders/instances/{key}/offline")
    page = await ann.open(f"{SERVICE}/instances/{key}/remove")
    assert ("override will remain" if metadata else "override will also be deleted") in page
    assert "Removed 127.0.0.1:8080" in await ann.submit()
    assert not records.persistent_instances
    assert bool(records.overrides) == bool(metadata)


@pytest.mark.parametrize("typed", [{"check__path": "/health"}, {"check__interval": "9"}])
async def test_health_check_options_need_a_type(ann, records, typed):
    await ann.open(f"{SERVICE}/settings")
    assert "Choose a type of health check" in await ann.submit(**typed)
    assert not records.service_settings


async def test_ambiguous_numbers_are_rejected_and_small_weights_are_shown(registry, ann, records):
    await ann.open("/console/new-namespace")
    await ann.submit(namespace="test", max_services="1.000")
    assert ann.status == 400
    key = await register(registry, "orders")
    await register(registry, "orders", port=81, weight=5)
    await ann.open(f"{SERVICE}/instances/{key}/override")
    for text in ("1,000", "2,500", "1,000.5"):
        await ann.submit(weight=text)
        assert ann.status == 400
    assert "<dd>0.001</dd>" in await ann.submit(weight="0,001")
    assert "weight 0.001" in ann.text
    assert ">0.001</td>" in await ann.open(SERVICE)
    assert "&lt;0.1%" in ann.text


async def test_saving_preserves_values_that_were_not_edited(registry, ann, records):
    metadata = {"a": "one\nb=two\r", "c=d": " e ", " f": '"g"', "h": '"i', "j": "", "k": "C:\\new"}
    await registry.request("PUT", SETTINGS, json={"metadata": metadata, "clusters": {"empty": {}}})
    await ann.open(f"{SERVICE}/settings")
    await ann.submit(metadata=ann.form()["metadata"] + "\r\nnew = value")
    await ann.open(f"{SERVICE}/settings/clusters/a")
    await ann.submit(metadata="a=b")
    assert records.service_settings[ORDERS].metadata == {**metadata, "new": "value"}
    assert set(records.service_settings[ORDERS].clusters) == {"empty", "a"}

    await registry.request("PUT", "/namespaces/test", json={"title": " Test ", "description": "a\nb\n"})
    assert "<textarea" in await ann.open("/console/namespaces/test")
    await ann.submit(max_services="5", description="a\r\nb\r\n")
    stored = records.namespaces["test"]
    assert (stored.title, stored.description, stored.max_services) == (" Test ", "a\nb\n", 5)


async def test_an_instance_that_registered_as_disabled_is_not_reported_as_online(registry, ann):
    key = await register(registry, "orders", enabled=False)
    await registry.request("POST", f"/services/orders/instances/{key}/offline")
    await ann.open(f"{SERVICE}/instances/{key}/online")
    assert "is still offline in orders, because it registered as disabled" in await ann.submit()


async def test_the_overview_reports_a_service_whose_instances_are_all_offline(registry, ann):
    await register(registry, "orders", enabled=False)
    page = await ann.open("/console")
    assert "1 service cannot serve calls." in page
    assert SERVICE in page.partition("Needs attention")[2].partition("</section>")[0]


async def test_a_repetition_on_another_replica_does_not_report_a_failure(two_replicas):
    async with visitor(two_replicas[0]) as first, visitor(two_replicas[1]) as second:
        for person in (first, second):
            await person.log_in("root", SECRET)
            await person.open(f"{SERVICE}/settings")
        await first.submit(protect_threshold="0.3")
        await two_replicas[1].server.record_service.confirm_current()
        assert "or the form was submitted twice" in await second.submit(protect_threshold="0.3")
        assert "Nothing was written" not in second.text


async def test_a_bad_or_taken_service_name_returns_to_the_form(registry, ann, records):
    await register(registry, "orders")
    await ann.open("/console/new-service")
    for name, status in (("a@@b", 400), ("orders", 409)):
        await ann.submit(service=name, group="DEFAULT_GROUP")
        assert (ann.status, ann.form()["service"]) == (status, name)
    assert not records.service_settings


async def test_a_bad_selector_returns_to_the_filter(registry, ann):
    await register(registry, "orders")
    await ann.open(f"{SERVICE}?selector=a in (")
    assert (ann.status, ann.form(SERVICE)["selector"]) == (400, "a in (")


async def test_changing_your_own_password_needs_it_twice(secured, root):
    await root.open("/console/users/root/password")
    assert "passwords do not match" in await root.submit(password="another one", confirmation="anohter one")
    await secured.server.logins.log_in("root", SECRET, peer="")


async def test_exact_matches_come_first(registry, ann):
    for n in range(100, 155):
        await register(registry, "orders", ip=f"127.1.1.{n}", alive=False)
    await register(registry, "orders", ip="127.1.1.1")
    await register(registry, "back-orders")
    for path in ("/console/search", SERVICE):
        page = await ann.open(f"{path}?q=127.1.1.1")
        assert re.search(r"<code>(127[^<]*)", page.partition("<tbody>")[2])[1] == "127.1.1.1:8080"
    await register(registry, "order")
    page = await ann.open("/console/services?q=order")
    assert re.search(r'DEFAULT_GROUP/([^"]*)"', page.partition("<tbody>")[2])[1] == "order"


@pytest.mark.parametrize("namespace", ["", "shop"])
async def test_paging_and_timeline_links_keep_the_namespace(registry, ann, namespace):
    for n in range(51):
        await registry.request("PUT", f"/services/s{n}/settings?namespace=shop", json={})
    links = [
        find_link(await ann.open(f"/console/services?namespace={namespace}"), "Next"),
        find_link(
            await ann.open(f"/console?namespace={namespace}"), "View (?:in the timeline|older changes)"
        ),
    ]
    assert [URL(link).query["namespace"] for link in links] == [namespace] * 2
    page = await ann.open("/console/services/shop/DEFAULT_GROUP/s1")
    assert URL(find_link(page, "View in the timeline")).query["namespace"] == "shop"

"""What the console shows during an incident: outages, namespaces, removed instances, and changes."""

import re

import pytest
from tests.support.console.chromium import HTML, fill_with_pods, register
from tests.support.console.shop_data import lose_service
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import until

from rollbook import __version__
from rollbook_common.program.pausable_computations import finish_steps

pytestmark = pytest.mark.slow

PAYMENTS = "/console/services/public/DEFAULT_GROUP/payments"
DOWN = '<span class="state bad">down</span>'
STAGING = {"Cookie": "rollbook-namespace=staging"}


@pytest.fixture
async def registry(start):
    return await start(unhealthy_after=300.0, remove_after=600.0)


async def read(registry, path, headers=None):
    """Return a page without its header, which names every namespace."""
    status, body, _ = await registry.exchange("GET", path, headers=HTML | (headers or {}))
    assert status == 200, body
    return body.decode().partition("</header>")[2]


async def publish(registry, path, content):
    assert (await registry.request("PUT", f"/configs/{path}", data=content.encode()))[0] < 300


async def test_a_down_service_stays_visible_after_it_has_left_the_catalog(registry):
    await register(registry, "orders")
    lose_service(registry, "payments")
    core = registry.server.registry
    core.apply(lambda c, now: finish_steps(c.clean_up_in_steps(now + 100)))
    assert "payments" not in [service.key.name for service in core.catalog.services]

    overview = await read(registry, "/")
    assert "1 service is down." in overview
    assert "are healthy" not in overview
    for query in ("", "?health=unhealthy", "?health=down", "?q=pay"):
        assert DOWN in await read(registry, f"/console/services{query}"), query
    assert "payments" not in await read(registry, "/console/services?health=healthy")
    listed = await read(registry, "/console/services")
    assert listed.index("payments") < listed.rindex("orders")
    assert DOWN in await read(registry, "/console/search?q=pay")
    assert "This service is down: its last pod ended" in await read(registry, PAYMENTS)

    await register(registry, "payments")
    assert "All instances are healthy." in await read(registry, "/")


async def test_a_service_whose_heartbeats_stop_is_shown_as_down(start):
    registry = await start(heartbeat_interval=0.1, unhealthy_after=0.2, remove_after=0.4)
    await register(registry, "payments")
    await until(registry.server.registry.outages.list_outages)
    assert "Its last instance stopped sending heartbeats." in await read(registry, "/")


async def test_viewers_see_only_the_outages_and_actions_that_their_roles_allow(start):
    registry = await start_with_users(lambda **more: start(service_roles=True, **more))
    logins = registry.server.logins
    root, ann = [(await logins.log_in(n, SECRET, peer="127.0.0.1")).access_token for n in ("root", "ann")]
    role = {"users": ["ann"], "service_grants": [{"access": "read", "namespace": "staging"}]}
    assert (await registry.request("PUT", "/roles/team", json=role, token=root))[0] == 200
    lose_service(registry, "preview", namespace="staging")
    lose_service(registry, "payments", namespace="restricted")
    for path in ("/console", "/console/services", "/console/search?q=10.0", "/console?namespace=staging"):
        headers = HTML | {"Authorization": f"Bearer {ann}"}
        text = (await registry.exchange("GET", path, headers=headers))[1].decode()
        assert "preview" in text, path
        assert not re.search("payments|restricted|Dismiss|Register instance|2 services", text), path
    assert "/payments/dismiss" in await read(registry, "/console", {"Authorization": f"Bearer {root}"})


async def test_an_outage_in_another_namespace_does_not_look_healthy(registry):
    await register(registry, "orders", namespace="staging")
    lose_service(registry, "payments")
    for path in ("/", "/console/services", "/console/search?q=payments"):
        text = await read(registry, path, STAGING)
        assert re.search(r"down in other namespaces: <a [^>]+>public</a> \(1\)", text), path
    assert "1 service is down outside staging." in await read(registry, "/", STAGING)


async def test_the_selected_namespace_scopes_lists_recent_changes(registry):
    for namespace in ("public", "staging"):
        await register(registry, f"app-{namespace}", namespace=namespace)
        await publish(registry, f"app-{namespace}.yaml?namespace={namespace}", "a: 1")
    for path in ("/?", "/console/services?", "/console/configs?", "/console/search?q=app&"):
        scoped = await read(registry, path, STAGING)
        assert ("app-staging" in scoped, "app-public" in scoped) == (True, False), path
        assert "app-public" in await read(registry, f"{path}namespace=", STAGING), path
        assert "app-public" in await read(registry, path, {"Cookie": "rollbook-namespace=deleted"}), path
    other = await read(registry, "/console/services/public/DEFAULT_GROUP/app-public", STAGING)
    assert "This page belongs to the namespace <strong>public</strong>" in other


@pytest.mark.parametrize("path", ["/console/namespaces", "/console/new-config", PAYMENTS, "/console/nothing"])
async def test_every_page_has_a_working_switcher_and_the_version(registry, path):
    await register(registry, "orders", namespace="staging")
    text = (await registry.exchange("GET", path, headers=HTML))[1].decode()
    assert f"Rollbook {__version__}" in text
    link = re.search(r'href="([^"]+)">staging</a>', text)[1]
    status, _, headers = await registry.exchange("GET", link, headers=HTML)
    assert status == 200
    assert headers["Set-Cookie"].startswith("rollbook-namespace=staging;")


async def test_the_switcher_stays_small_with_many_namespaces(registry):
    for n in range(201):
        lose_service(registry, "orders", namespace=f"team-{n}", ip=f"10.0.9.{n}")
    header = (await registry.exchange("GET", "/", headers=HTML))[1].decode().partition("</header>")[0]
    assert header.count("namespace=team-") == 200
    assert "More namespaces" in header


async def test_namespaces_are_not_shown_before_a_required_login(start):
    registry = await start(auth="users")
    lose_service(registry, "payments", namespace="staging")
    for path in ("/", "/console/login", "/console/account", "/console/nothing"):
        assert b"staging" not in (await registry.exchange("GET", path, headers=HTML))[1], path


@pytest.mark.parametrize(("ip", "address"), [("10.0.0.7", "10.0.0.7:8080"), ("fd00::7", "[fd00::7]:8080")])
async def test_a_removed_instance_is_found_and_explained(registry, ip, address):
    key = await register(registry, "payments", ip=ip)
    await registry.request("DELETE", f"/services/payments/instances/{key}")
    for query in (ip, address):
        found = await read(registry, f"/console/search?q={query}")
        assert "because its client deregistered it" in found
    page = await read(registry, re.search(r'href="([^"]+/instances/[^"]+)"', found)[1])
    assert "it was removed because its client deregistered it" in page
    assert re.search(r"Removed at <time [^>]+><span data-clock>[-\d: ]+ UTC<", page)

    await register(registry, "payments", ip=ip)
    assert "Removed instances" not in await read(registry, f"/console/search?q={ip}")


async def test_drift_is_reported_only_with_an_operator(registry):
    assert "No drift" not in await read(registry, "/")
    fill_with_pods(registry)
    assert "No drift" in await read(registry, "/")


async def test_configurations_appear_in_recent_changes_without_their_secrets(registry):
    await publish(registry, "db.yaml?note=Move+to+%3Cfra%3E", "port: 1\nhost: <db-7>\npassword: hunter2\n")
    assert "Line 2:</a></small> <code>host: &lt;<mark>db-7</mark>&gt;</code>" in await read(
        registry, "/console/search?q=db-7"
    )
    assert "hunter2" not in await read(registry, "/console/search?q=hunter")
    assert "<q>Move to &lt;fra&gt;</q>" in await read(registry, "/")


async def test_charts_describe_a_dip_and_the_time_without_data(registry):
    await register(registry, "payments")
    await register(registry, "payments", alive=False)
    await register(registry, "payments")
    for path in ("/", PAYMENTS):
        text = await read(registry, path)
        assert ": 0 healthy, 1 unhealthy</title>" in text
        assert "No data before the registry started" in text

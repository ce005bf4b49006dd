"""Namespace titles on console pages, and the data behind the topology diagram."""

import re

import pytest
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor
from tests.support.console.shop_data import connect_caller

from rollbook.model.identifiers import make_service_key
from rollbook_registry.console.framework.namespace_switcher import REFRESH_HEADER
from rollbook_registry.console.views.topology import build_topology

pytestmark = pytest.mark.slow

UUID = "5f1c0a52-7d1e-4c0b-9a57-5c1d3e8f0a11"


async def test_pages_show_the_escaped_title_instead_of_the_id(start):
    registry = await start()
    await registry.request("PUT", f"/namespaces/{UUID}", json={"title": "<Production>"})
    await registry.request("PUT", f"/configs/orders.yaml?namespace={UUID}", data=b"a: 1")
    await register(registry, "orders", namespace=UUID)
    service, config = f"/services/{UUID}/DEFAULT_GROUP/orders", f"/configs/{UUID}/DEFAULT_GROUP/orders.yaml"
    async with visitor(registry) as browser:
        for path in (
            f"?namespace={UUID}",
            "/services",
            service,
            f"{service}/instances/10.0.0.7:8080:DEFAULT",
            "/configs",
            config,
            f"{config}/edit",
            f"{config}/delete",
            f"/configs/compare?from={UUID}&to=public",
            "/search?q=orders",
            f"/namespaces/{UUID}/delete",
        ):
            page = await browser.open(f"/console{path}")
            assert "&lt;Production&gt;" in page.partition("</header>")[2], path
            assert "<Production>" not in page, path
            # Links and code examples need the ID.
            assert UUID not in re.sub(r"<pre.*?</pre>|<[^>]*>", "", page, flags=re.DOTALL), path


async def test_an_ambiguous_title_is_followed_by_the_id(start):
    registry = await start()
    for name, title in (("a", "Test"), ("b", "Test"), ("c", "a")):
        await registry.request("PUT", f"/namespaces/{name}", json={"title": title})
    async with visitor(registry) as browser:
        page = await browser.open("/console")
    for label in ("Test (a)", "Test (b)", "a (c)"):
        assert f">{label}</a>" in page


async def test_the_diagram_omits_unreadable_services_and_calls_to_itself(start):
    web, cart, secret = keys = [make_service_key(name) for name in ("web", "cart", "secret")]
    registry = (await start()).server.registry
    topology = build_topology(registry, web, callers=keys, dependencies=keys, can_read=lambda k: k != secret)
    assert [row.key for row in topology.callers] == [row.key for row in topology.dependencies] == [cart]


@pytest.mark.parametrize("registered", [None, "providers:shop.Greeter::", "providers:shop.Greeter"])
async def test_the_diagram_shows_a_dubbo_interface_once(start, registered):
    current, legacy = "providers:shop.Greeter::", "providers:shop.Greeter"
    registry = await start()
    if registered:
        await register(registry, registered)
    topology = build_topology(
        registry.server.registry,
        make_service_key("web"),
        callers=[],
        dependencies=[make_service_key(current), make_service_key(legacy)],
        can_read=lambda _: True,
    )
    assert [row.key.name for row in topology.dependencies] == [registered or current]


async def test_live_updates_reuse_the_dependencies_but_show_their_current_health(start):
    registry = await start()
    client = await connect_caller(registry, "web", ["orders"])
    await connect_caller(registry, "same-host", ["unrelated"])
    async with visitor(registry) as browser:
        assert "unrelated" not in await browser.open("/console/services/public/DEFAULT_GROUP/web")
        await client.subscribe("payments")
        for ip in ("10.0.0.1", "10.0.0.2"):
            await register(registry, "orders", ip=ip)
        page = await browser.open(browser.path, **{REFRESH_HEADER: ""})
        assert "all 2 healthy" in page
        assert "payments" not in page
        assert "payments" in await browser.open(browser.path)

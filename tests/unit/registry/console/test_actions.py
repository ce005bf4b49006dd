"""Tests for console actions, without JavaScript and with authentication disabled."""

import html
import re
import subprocess
import sys

import msgspec
import pytest
from tests.support.console.chromium import register
from tests.support.console.html_client import visitor

from rollbook.model.identifiers import make_service_key
from rollbook.model.records import ServiceSettings

pytestmark = pytest.mark.slow

ORDERS = make_service_key("orders")
SERVICE = "/console/services/public/DEFAULT_GROUP/orders"


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        yield ann


def extract_curl_command(page):
    """Return the curl command that the page displays."""
    return html.unescape(page.partition("<pre><code>curl")[2].partition("</code>")[0]).join(("curl", ""))


async def get_instance(registry, service="orders"):
    _, body, _ = await registry.request("GET", f"/services/{service}")
    return body["instances"][0] if body["instances"] else None


async def test_an_instance_goes_offline_with_a_reason_and_online_again(registry, ann):
    key = await register(registry, "orders")
    page = await ann.open(f"{SERVICE}/instances/{key}/offline")
    assert "Clients of orders will stop sending requests" in page

    await ann.submit(reason="disk <b>swap</b>")
    assert (await get_instance(registry))["enabled"] is False
    assert "10.0.0.7:8080 is now offline in orders" in ann.text

    page = await ann.open(f"{SERVICE}/instances/{key}/online")
    assert "disk &lt;b&gt;swap&lt;/b&gt;" in page
    await ann.submit()
    assert (await get_instance(registry))["enabled"] is True


async def test_instance_page_shows_that_a_nacos_client_took_it_offline(registry, ann):
    key = await register(registry, "orders")
    change = "serviceName=orders&ip=10.0.0.7&port=8080&enabled=false"
    async with ann.http.put(f"{registry.url}/nacos/v1/ns/instance?{change}") as answer:
        assert answer.status == 200
    page = await ann.open(f"{SERVICE}/instances/{key}")
    assert "because a Nacos client took it offline" in page
    assert "Overridden by a Nacos client" in page


async def test_an_override_keeps_an_instance_offline_until_it_is_deleted(registry, ann):
    key = await register(registry, "orders")
    await ann.open(f"{SERVICE}/instances/{key}/offline")
    await ann.submit(reason="slow")
    await ann.open(f"{SERVICE}/instances/{key}/override")
    assert ann.form()["reason"] == "slow"
    await ann.submit(weight="0,5", metadata="canary=yes")
    found = await get_instance(registry)
    assert (found["weight"], found["enabled"], found["metadata"]) == (0.5, False, {"canary": "yes"})

    await ann.open(f"{SERVICE}/instances/{key}/override/delete")
    await ann.submit()
    found = await get_instance(registry)
    assert (found["weight"], found["enabled"], found["metadata"]) == (1.0, True, {})


async def test_a_bad_value_is_explained_at_its_field(registry, ann):
    key = await register(registry, "orders")
    await ann.open(f"{SERVICE}/instances/{key}/override")
    for weight in ("much", "-1", "nan"):
        page = await ann.submit(weight=weight)
        assert ann.status == 400
        assert re.search(r'id="weight" name="weight".* aria-invalid="true"', page)
        assert ann.form()["weight"] == weight
    assert (await get_instance(registry))["weight"] == 1.0


async def test_a_persistent_instance_is_registered_and_removed(registry, ann):
    await ann.open("/console/register?service=orders")
    filled = {"ip": "10.0.0.9", "port": "5432", "metadata": "team=shop\r\nversion=2", "check__type": "none"}
    await ann.submit(**filled)
    found = await get_instance(registry)
    assert (found["ip"], found["port"], found["ephemeral"]) == ("10.0.0.9", 5432, False)
    assert found["metadata"] == {"team": "shop", "version": "2"}

    page = await ann.open(f"{SERVICE}/instances/{found['key']}/remove")
    assert "permanently deleted" in page
    await ann.submit()
    assert await get_instance(registry) is None
    await ann.open(f"{SERVICE}/instances/{found['key']}/remove")
    assert ann.status == 404


async def test_saving_settings_preserves_fields_that_are_not_in_the_form(registry, ann):
    settings = {"clusters": {"a": {"metadata": {"x": "1"}}}, "ephemeral": False}
    await registry.request("PUT", "/services/orders/settings", json=settings)
    await ann.open(f"{SERVICE}/settings")
    await ann.submit(balancing__strategy="least-connections", protect_threshold="0.3", metadata="a=b")
    stored = registry.catalog.durable_records.service_settings[ORDERS]
    assert stored.balancing.strategy == "least-connections"
    assert (stored.protect_threshold, stored.metadata, stored.ephemeral) == (0.3, {"a": "b"}, False)
    assert stored.clusters["a"].metadata == {"x": "1"}

    await ann.open(f"{SERVICE}/settings/delete")
    await ann.submit()
    assert ORDERS not in registry.catalog.durable_records.service_settings


async def test_proxy_settings_can_be_edited(registry, ann):
    await ann.open(f"{SERVICE}/settings")
    await ann.submit(proxy__timeout="90", proxy__attempts="2")
    await ann.open(f"{SERVICE}/settings")
    await ann.submit(proxy__attempts="")
    proxy = registry.catalog.durable_records.service_settings[ORDERS].proxy
    assert (proxy.timeout, proxy.attempts) == (90, None)


async def test_pages_link_only_to_actions_that_exist(registry, ann):
    key = await register(registry, "orders")
    await registry.request("POST", f"/services/orders/instances/{key}/offline")
    await registry.request("PUT", "/services/orders/settings", json={"protect_threshold": 0.5})
    await registry.request("PUT", "/namespaces/test", json={})
    for path in (
        "/console",
        "/console/services",
        "/console/namespaces",
        SERVICE,
        f"{SERVICE}/settings",
        f"{SERVICE}/instances/{key}",
        f"{SERVICE}/instances/{key}/override",
    ):
        page = await ann.open(path)
        buttons = re.findall(r'<a class="button" href="([^"]*)"|<a href="(/console/namespaces/[^"]*)"', page)
        assert buttons or path == "/console"
        for address in map("".join, buttons):
            await ann.open(html.unescape(address))
            assert ann.status == 200, (path, address)


async def test_concurrent_change_is_reported_instead_of_overwritten(registry, ann):
    await ann.open(f"{SERVICE}/settings")
    await registry.request("PUT", "/services/orders/settings", json={"protect_threshold": 0.5})
    page = await ann.submit(protect_threshold="0.3")
    assert ann.status == 409
    assert "This record has changed since you opened the form" in page
    assert registry.catalog.durable_records.service_settings[ORDERS] == ServiceSettings(protect_threshold=0.5)
    await ann.submit()
    assert registry.catalog.durable_records.service_settings[ORDERS].protect_threshold == 0.3


async def test_namespaces_are_created_changed_and_deleted(registry, ann):
    await ann.open("/console/new-namespace")
    await ann.submit(namespace="staging", title="<i>Staging</i>", max_services="5")
    assert "&lt;i&gt;Staging&lt;/i&gt;" in ann.text
    assert "Namespace created." in ann.text
    assert "Namespace created." not in await ann.open("/console/namespaces")

    await ann.open("/console/namespaces/staging")
    await ann.submit(max_services="")
    assert registry.catalog.durable_records.namespaces["staging"].max_services is None
    await ann.open("/console/namespaces/staging/delete")
    await ann.submit()
    assert "staging" not in registry.catalog.durable_records.namespaces


@pytest.mark.skipif(sys.platform == "win32", reason="the commands are for POSIX shells")
@pytest.mark.parametrize("reason", ['it\'s $HOME `id` "x"', "two\\n words; exit 1", "ümlaut !! \\"])
async def test_displayed_curl_command_has_the_same_effect_as_the_form(registry, ann, reason):
    key = await register(registry, "it's$(orders)", ip="fd00::1")
    page = f"/console/services/public/DEFAULT_GROUP/it's%24(orders)/instances/{key}/offline"
    await ann.open(page)
    await ann.submit(reason=reason, step="preview")
    assert (await get_instance(registry, "it's%24(orders)"))["enabled"] is True

    script = f"curl() {{ printf '%s\\0' \"$@\"; }}\n{extract_curl_command(ann.text)}"
    words = subprocess.run(["sh", "-c", script], capture_output=True, check=True).stdout.decode().split("\0")
    assert words[:2] == ["-X", "POST"]
    assert words[2].startswith(registry.url)
    assert msgspec.json.decode(words[4]) == {"reason": reason}
    path = words[2].removeprefix(registry.url)
    status, _, _ = await registry.request("POST", path, data=words[4].encode())
    assert status == 200
    assert (await get_instance(registry, "it's%24(orders)"))["enabled"] is False


async def test_service_and_cluster_settings_can_be_set_for_a_new_service(registry, ann):
    await ann.open("/console/new-service")
    await ann.submit(service="orders")
    assert "Settings for orders" in ann.text
    await ann.submit(check__type="tcp", metadata="team=shop")
    await ann.open(f"{SERVICE}/settings/clusters/zone-a")
    await ann.submit(check__type="http", check__path="/health")
    settings = registry.server.registry.catalog.durable_records.service_settings[ORDERS]
    assert (settings.check.type, settings.metadata) == ("tcp", {"team": "shop"})
    assert (settings.clusters["zone-a"].check.type, settings.clusters["zone-a"].check.path) == (
        "http",
        "/health",
    )
    assert f"{SERVICE}/settings/clusters/zone-a" in ann.text
    await ann.open(f"{SERVICE}/settings/clusters/zone-a")
    await ann.submit(check__type="")
    assert registry.server.registry.catalog.durable_records.service_settings[ORDERS].clusters == {}


async def test_an_instance_row_offers_offline_or_online_and_explains_only_problems(registry, ann):
    key = await register(registry, "orders")
    page = await ann.open(SERVICE)
    assert '/offline">Take offline<' in page
    assert re.search(r'data-label="Reason"[^>]*></td>', page)

    await ann.open(f"{SERVICE}/instances/{key}/offline")
    await ann.submit(reason="disk <b>swap</b>")
    row = (await ann.open(SERVICE)).partition("<tbody>")[2].partition("</tr>")[0]
    assert '/online">Bring online<' in row
    assert row.count("disk &lt;b&gt;swap&lt;/b&gt;") == 1

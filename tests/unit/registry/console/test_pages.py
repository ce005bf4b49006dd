"""The console's paths, headers and errors."""

import re
import shlex

import pytest
from tests.support.console.chromium import HTML, fill_with_pods, fill_with_samples, register
from tests.support.console.html_client import visitor
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.timeouts import until

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.configs import make_config_key
from rollbook.model.identifiers import ServiceKey
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.console.views.code_examples import make_config_examples, make_service_examples


async def fetch(registry, path, **headers):
    status, body, received = await registry.exchange("GET", path, headers=HTML | headers)
    return status, body.decode(), received


async def test_root_path_serves_the_overview_only_to_browsers(registry):
    await fill_with_samples(registry)

    status, text, headers = await fetch(registry, "/")
    assert status == 200
    assert headers["Content-Type"] == "text/html; charset=utf-8"
    assert "1 service has no healthy instances." in text

    problem = await registry.problem("GET", "/")
    assert problem["code"] == "not_found"


async def test_content_security_policy_blocks_external_resources(registry):
    _, text, headers = await fetch(registry, "/")

    policy = headers["Content-Security-Policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert "style=" not in text
    assert "http" not in text.replace('xmlns="http://www.w3.org/2000/svg"', "")


async def test_versioned_static_files_are_cached_as_immutable(registry):
    _, text, _ = await fetch(registry, "/")
    address = text.partition('rel="stylesheet" href="')[2].partition('"')[0]

    status, _, headers = await registry.exchange("GET", address)
    assert status == 200
    assert headers["Content-Type"] == "text/css; charset=utf-8"
    assert "immutable" in headers["Cache-Control"]


async def test_markup_in_names_is_shown_as_text(registry):
    await register(registry, "<b>orders<b>", alive=False)

    _, text, _ = await fetch(registry, "/")
    assert "&lt;b&gt;orders&lt;b&gt;" in text
    assert "<b>" not in text


@pytest.mark.parametrize("path", ["/console/nothing", "/console/static/nothing.css"])
async def test_not_found_error_uses_the_format_that_the_client_accepts(registry, path):
    status, text, headers = await fetch(registry, path)
    assert status == 404
    assert "<h1>Not found</h1>" in text
    assert "Content-Security-Policy" in headers
    assert (await registry.problem("GET", path))["code"] == "not_found"


async def test_pages_require_a_login_when_the_api_does(start):
    registry = await start(auth="users")

    status, text, _ = await fetch(registry, "/")
    assert status == 200
    assert "<h1>Log in</h1>" in text
    assert (await registry.problem("GET", "/"))["code"] == "unauthenticated"


@pytest.mark.slow
async def test_a_service_shows_the_subscribers_of_all_replicas(tmp_path):
    async with replicas(tmp_path, 3) as cluster:
        first, second = await cluster.ready(0, 1)
        for replica, lease in ((first, "a"), (second, "b")):
            speaker = await replica.open_raw_session()
            await speaker.attach(lease)
            await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
        _, text, _ = await fetch(first, "/console/services/public/DEFAULT_GROUP/orders")
        assert "0 of 2 subscribers are up to date" in text
        assert "127.0.0.1</a>, replica 1" in text
        assert "This list may be incomplete. No response from replica 2." in text


@pytest.mark.slow
async def test_instances_are_filtered_by_node_metadata_and_health(registry):
    fill_with_pods(registry)
    path = "/console/services/public/DEFAULT_GROUP/checkout"
    for query, addresses in {
        "q=worker-0": ["10.244.0.17", "10.244.0.20"],
        "q=worker-0&health=unhealthy": ["10.244.0.20"],
        "selector=version+in+(1.5.0)": ["10.244.0.20"],
        "q=nothing": [],
    }.items():
        _, text, _ = await fetch(registry, f"{path}?{query}")
        listed = text.partition('id="missing"')[0]
        assert [ip for ip in ("10.244.0.17", "10.244.1.18", "10.244.0.20") if ip in listed] == addresses
    assert (await fetch(registry, f"{path}?selector=("))[0] == 400


async def test_node_page_shows_its_instances(registry):
    fill_with_pods(registry)
    _, text, _ = await fetch(registry, "/console/nodes")
    assert text.index("worker-0") < text.index("worker-1"), "nodes with unhealthy instances come first"
    _, text, _ = await fetch(registry, "/console/nodes/worker-0")
    assert "1 of 2 instances on this node is healthy (2 pods)." in text
    assert "shop/checkout-6d8f9c7b5-7wbrs" in text
    _, text, _ = await fetch(registry, "/console/nodes/worker-9")
    assert "No instances are registered on this node" in text


@pytest.mark.slow
async def test_client_page_shows_subscriptions_and_service_page_shows_callers(tmp_path):
    async with replicas(tmp_path, 2) as cluster:
        first, second = await cluster.ready(0, 1)
        speaker = await second.open_raw_session()
        await speaker.attach("a")
        await speaker.register(an_entry(service="web", ip="127.0.0.1"))
        await speaker.ask(protocol.Subscribe(id=1, service="orders"), protocol.Snapshot)
        await speaker.ask(protocol.SubscribeConfig(id=2, data_id="app.yaml"), protocol.Config)
        await until(lambda: first.ports("web"))
        _, text, _ = await fetch(first, "/console/clients/127.0.0.1")
        assert "None of these configurations exist for this client." in text
        for service in ("orders", "web"):
            assert f"/console/services/public/DEFAULT_GROUP/{service}" in text
        _, text, _ = await fetch(first, "/console/services/public/DEFAULT_GROUP/orders")
        assert '/web">web</a>' in text.partition('id="callers"')[2]
        _, text, _ = await fetch(first, "/console/services/public/DEFAULT_GROUP/web")
        assert '/orders">orders</a>' in text.partition('id="dependencies"')[2]
        _, text, _ = await fetch(first, "/console/search?q=127.0.0.1")
        assert "/console/clients/127.0.0.1" in text


async def test_service_page_links_to_its_dashboard(start):
    link = "Dashboard=https://grafana.example/d/x?var-service={service}&ns={namespace}"
    registry = await start(dashboard_links=(link,))
    _, text, _ = await fetch(registry, "/console/services/public/DEFAULT_GROUP/a%22%26b")
    assert 'href="https://grafana.example/d/x?var-service=a%22%26b&amp;ns=public"' in text


@pytest.mark.parametrize(
    "link",
    [
        "https://a.example",
        "x=javascript:1",
        "x=https://{service}.example",
        "x=https://a.example/{pod}",
        "x=https://[",
    ],
)
def test_invalid_dashboard_links_are_rejected(link):
    with pytest.raises(Problem) as refused:
        RegistrySettings(dashboard_links=(link,))
    assert refused.value.field == "--dashboard-links"


@pytest.mark.slow
async def test_code_examples_run(registry, capsys):
    await register(registry, "a'b", namespace="test")
    await registry.request("PUT", "/configs/app.yaml?group=G", data=b"a: 1")
    service = make_service_examples(ServiceKey("test", "DEFAULT_GROUP", "a'b"), registry.url)
    config = make_config_examples(make_config_key("app.yaml", group="G"), registry.url)
    for examples, expected in ((service, "10.0.0.7:8080"), (config, "a: 1")):
        found = {}
        python = next(example.code for example in examples if example.title == "Python SDK")
        # Trusted code from the console's own template.
        exec(python.replace("asyncio.run(main())", ""), found)
        await found["main"]()
        assert expected in capsys.readouterr().out
        curl = shlex.split(examples[1].code)[1].removeprefix(registry.url)
        assert (await registry.exchange("GET", curl))[0] == 200
    # In a pod, the sidecar and the SDK would otherwise use the pod's namespace.
    assert ("namespace=public" in config[0].code, 'namespace="public"' in config[2].code) == (True, True)
    _, text, _ = await fetch(registry, "/console/configs/public/G/app.yaml")
    assert "Code examples" in text


async def test_any_two_configurations_are_compared(registry):
    await registry.request("PUT", "/configs/a.yaml", data=b"a: 1\n")
    await registry.request("PUT", "/configs/b.yaml?group=G", data=b"a: 2\n")
    path = "/console/configs/public/DEFAULT_GROUP/a.yaml/diff?from_data_id=b.yaml&from_group=G"
    _, text, _ = await fetch(registry, path)
    text = re.sub(r"</?(?:span|mark)[^>]*>", "", text)  # syntax highlighting
    assert "+a: 2" in text
    assert "-a: 1" in text


@pytest.mark.slow
async def test_service_page_shows_the_node_reported_by_the_operator(registry):
    operator = await registry.open_raw_session()
    await operator.attach(kind="operator", epoch=1)
    await operator.register(
        an_entry(owner="u", kubernetes="shop/worker-7", instance_id="orders:8080:orders-1")
    )
    _, text, _ = await fetch(registry, "/console/services/public/DEFAULT_GROUP/orders")
    assert "shop/orders-1" in text
    assert "/console/nodes/worker-7" in text


async def test_the_zone_column_shows_a_dash_for_an_instance_without_a_zone(start):
    registry = await start()
    await register(registry, "orders", port=8080)
    await register(registry, "orders", port=8081, cluster="eu-1")
    async with visitor(registry) as browser:
        page = await browser.open("/console/services/public/DEFAULT_GROUP/orders")
    assert sorted(re.findall(r'data-label="Zone"[^>]*>([^<]*)', page)) == ["eu-1", "\N{EN DASH}"]

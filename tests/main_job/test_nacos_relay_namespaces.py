"""Each Nacos API resolves the namespace of a relayed request, and Rollbook reports the result."""

import asyncio
import contextlib
import html
import json
import re
import sys
from urllib.parse import unquote

import msgspec
import pytest
from tests.support.nacos.grpc_client import ports
from tests.support.nacos.relay_scene import INSTANCE_PATH, POD_IP, UID, Scene, register
from tests.support.timeouts import TIMEOUT, until

from rollbook.model.configs import compute_md5
from rollbook_cli.diagnose.doctor.registry.nacos_clients import describe_namespace_uses
from rollbook_common.api.nacos_clients import NacosClientReport, NamespaceUse
from rollbook_common.kubernetes.pod_report_format import WORKLOAD_KEY, ReportedState

pytestmark = pytest.mark.slow

DEFAULT_NAMES = ("", "public", "dev")
"""The names that mean the pod's namespace. An alias covers the last one."""
CONFIG = {"dataId": "app.yaml", "group": "DEFAULT_GROUP"}
OTHER_PORTS = {"public": 1001, "bank": 1002}


@pytest.fixture
async def start_scene(launcher, tmp_path):
    """Start a pod that can use every namespace, so that a request that is not moved would succeed."""
    async with contextlib.AsyncExitStack() as stack:

        async def start(rules=("*=./*", "*=*/*"), settings=(), **variables):
            scene = Scene(launcher, stack, tmp_path)
            await scene.start(variables=variables, kubernetes_namespaces=rules, **dict(settings))
            for namespace in ("shop", "public", "bank"):
                await scene.publish(namespace, f"from: {namespace}")
            for namespace, port in OTHER_PORTS.items():
                await add_instance(scene, namespace, port)
            return scene

        yield start


@pytest.fixture
async def scene(start_scene):
    return await start_scene(NAMESPACE="shop", NACOS_ALIASES="shop/dev=.")


async def add_instance(scene, namespace, port, service="orders"):
    body = json.dumps({"ip": "127.0.0.9", "port": port})
    await scene.as_operator("POST", f"/services/{service}/instances?namespace={namespace}", body)


async def read_config(client, tenant, data_id="app.yaml"):
    _, body = await client.ask("ConfigQueryRequest", **CONFIG | {"dataId": data_id}, tenant=tenant)
    return body.get("content")


async def query_ports(client, namespace):
    return ports((await client.about("ServiceQueryRequest", namespace=namespace))[1]["serviceInfo"])


@pytest.mark.parametrize("default", DEFAULT_NAMES)
async def test_grpc_client_registers_and_discovers_in_the_namespace_of_its_pod(scene, default):
    client = await scene.connect()
    for kind, port in (("InstanceRequest", 8080), ("BatchInstanceRequest", 8081)):
        assert await register(client, namespace=default, kind=kind, port=port) == 0
        assert await query_ports(client, default) == await query_ports(client, "shop") == [port]
    assert scene.instances() == [(POD_IP, True)]
    assert await query_ports(client, "bank") == [1002]

    await add_instance(scene, "shop", 80, "stock")
    _, listed = await client.about("ServiceListRequest", namespace=default, pageNo=1, pageSize=10)
    assert sorted(listed["serviceNames"]) == ["orders", "stock"]

    await client.about("SubscribeServiceRequest", namespace=default, subscribe=True)
    assert ports(await client.pushed()) == [8081]
    await add_instance(scene, "public", 1003)
    await add_instance(scene, "shop", 8082)
    assert ports(await client.pushed()) == [8081, 8082]


@pytest.mark.parametrize("tenant", [*DEFAULT_NAMES, "shop"])
async def test_grpc_client_reads_and_watches_the_configurations_of_its_pod(scene, tenant):
    client = await scene.connect()
    assert await read_config(client, tenant) == "from: shop"
    assert await read_config(client, "bank") == "from: bank"
    context = CONFIG | {"tenant": tenant, "md5": compute_md5(b"from: shop")}
    _, body = await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=[context])
    assert body["changedConfigs"] == []

    # A client ignores a notification unless it spells the namespace as the client's listener does.
    await scene.publish("shop", "from: elsewhere")
    _, push = await client.hear("ConfigChangeNotifyRequest")
    assert (push["dataId"], push.get("tenant", "")) == ("app.yaml", tenant)
    _, body = await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=[context])
    assert [changed.get("tenant", "") for changed in body["changedConfigs"]] == [tenant]


async def test_dubbo_publishes_its_metadata_in_the_namespace_of_its_pod(start_scene):
    scene = await start_scene(NAMESPACE="shop", NACOS_DUBBO="true", NACOS_ALIASES="*/*=.")
    client = await scene.connect()
    for number, default in enumerate(DEFAULT_NAMES):
        _, body = await client.ask(
            "ConfigPublishRequest", dataId=f"Grpc{number}", group="mapping", tenant=default, content="a"
        )
        assert body["errorCode"] == 0
        form = {"dataId": f"Http{number}", "group": "mapping", "tenant": default, "content": "a"}
        assert await scene.http("POST", "/nacos/v1/cs/configs", **form) == (200, "true")
    catalog = scene.registry.server.configs.catalog
    counts = {name: len(list(catalog.iter_configs(name))) for name in ("shop", "public")}
    assert counts == {"shop": 7, "public": 1}


@pytest.mark.parametrize(
    "default", [{}, {"namespaceId": ""}, {"namespaceId": "public"}, {"namespaceId": "dev"}], ids=str
)
async def test_http_client_registers_and_discovers_in_the_namespace_of_its_pod(scene, default):
    async def call(method, path, **parameters):
        status, text = await scene.http(method, path, **{"serviceName": "orders"} | default | parameters)
        assert status == 200, (path, text)
        return text

    own = {"ip": POD_IP, "port": "8080"}
    for path in (INSTANCE_PATH, "/nacos/v2/ns/instance", "/nacos/v3/client/ns/instance"):
        await call("POST", path, **own)
        assert scene.instances() == [(POD_IP, True)], path
        listed = await call("GET", f"{path}/list")
        assert "8080" in listed, path
        assert "127.0.0.9" not in listed, path
        assert "127.0.0.9" in await call("GET", f"{path}/list", namespaceId="bank"), path
        await call("DELETE", path, **own)
        assert scene.instances() == [], path

    # A heartbeat that describes its instance registers it.
    await call("PUT", f"{INSTANCE_PATH}/beat", beat=json.dumps({"ip": POD_IP, "port": 8081}))
    assert scene.instances() == [(POD_IP, True)]
    await add_instance(scene, "shop", 80, "stock")
    for version in ("v1", "v2"):
        assert "stock" in await call("GET", f"/nacos/{version}/ns/service/list", pageNo="1", pageSize="10")


async def test_parameters_in_the_query_string_of_a_write_are_moved_too(scene):
    query = f"serviceName=orders&ip={POD_IP}&port=8080&namespaceId=public"
    assert await scene.http("POST", f"{INSTANCE_PATH}?{query}") == (200, "ok")
    assert scene.instances() == [(POD_IP, True)]


@pytest.mark.parametrize("default", DEFAULT_NAMES)
async def test_http_client_reads_and_polls_the_configurations_of_its_pod(scene, default):
    for path, name in (
        ("/nacos/v1/cs/configs", "tenant"),
        ("/nacos/v2/cs/config", "namespaceId"),
        ("/nacos/v3/client/cs/config", "namespaceId"),
    ):
        for requested, expected in ((default, "shop"), ("bank", "bank")):
            _, text = await scene.http("GET", path, groupName="DEFAULT_GROUP", **CONFIG, **{name: requested})
            assert f"from: {expected}" in text, path

    tenant = [default] if default else []
    entry = "\x02".join([*CONFIG.values(), compute_md5(b"from: shop"), *tenant]) + "\x01"
    headers, form = {"Long-Pulling-Timeout": "30000"}, {"Listening-Configs": entry}
    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as tasks:
        poll = tasks.create_task(scene.http("POST", "/nacos/v1/cs/configs/listener", headers=headers, **form))

        async def is_listening():
            return (await scene.as_operator("GET", "/configs/app.yaml/clients?namespace=shop"))["total"]

        await until(is_listening)
        assert not poll.done()
        await scene.publish("shop", "from: elsewhere")
    assert unquote(poll.result()[1]).strip() == "\x02".join([*CONFIG.values(), *tenant]) + "\x01"


LOOKUPS = [
    f"{INSTANCE_PATH}/list?namespaceId=bank",
    f"{INSTANCE_PATH}/list?namespaceId=bank&tenant=shop",
    f"{INSTANCE_PATH}?namespaceId=bank&ip=127.0.0.9&port=1002",
    "/nacos/v1/ns/service/list?namespaceId=bank&pageNo=1&pageSize=9",
    "/nacos/v1/ns/catalog/instances?namespaceId=bank&clusterName=DEFAULT&pageNo=1&pageSize=9",
    "/nacos/v2/ns/instance/list?namespaceId=bank",
    "/nacos/v3/client/ns/instance/list?namespaceId=bank",
    "/nacos/prometheus/namespaceId/bank",
]


@pytest.mark.parametrize("service_roles", [True, False])
async def test_a_lookup_in_another_namespace_needs_a_rule_or_a_role_for_services(start_scene, service_roles):
    async def look_up():
        statuses = {(await scene.http("GET", path, serviceName="orders"))[0] for path in LOOKUPS}
        watch = {"groupKeyPattern": "bank>>*>>*", "watchType": "WATCH"}
        responses = [
            await client.about("ServiceQueryRequest", namespace="bank"),
            await client.about("ServiceListRequest", namespace="bank", pageNo=1, pageSize=9),
            await client.about("SubscribeServiceRequest", namespace="bank", subscribe=True),
            await client.ask("NamingFuzzyWatchRequest", **watch),
        ]
        return statuses | {body["errorCode"] or 200 for _, body in responses}

    async def grant(**grants):
        await scene.as_operator(
            "PUT", "/roles/r", json.dumps({"service_accounts": ["shop/default"]} | grants)
        )

    scene = await start_scene(["*=./*"], {"service_roles": service_roles}, NAMESPACE="shop")
    client = await scene.connect()
    assert await look_up() == {403}
    # Naming a namespace in the sidecar's own API is a deliberate choice.
    async with scene.launcher.http.get(
        f"http://127.0.0.1:{scene.sidecar.port}/services/orders?namespace=bank"
    ) as response:
        assert [each["port"] for each in (await response.json())["instances"]] == [1002]
    await grant(grants=[{"access": "read", "namespace": "bank"}])
    assert (await read_config(client, "bank"), await look_up()) == ("from: bank", {403})
    await grant(service_grants=[{"access": "read", "namespace": "bank"}])
    # The list of targets for Prometheus is unavailable until the initial sync ends.
    assert await look_up() - {503} == {200}


@pytest.mark.parametrize("denied", ["lookup", "registration", "configuration"])
async def test_a_denial_offers_both_an_alias_and_a_rule(start_scene, denied):
    scene = await start_scene(["*=./*"], NAMESPACE="shop")
    client = await scene.connect()
    match denied:
        case "lookup":
            await client.about("ServiceQueryRequest", namespace="bank")
        case "registration":
            await register(client, namespace="bank")
        case "configuration":
            await read_config(client, "bank")
    (problem,) = await scene.problems()
    alias, rule = problem["remedy"].split(". ")[:2]
    assert (
        'with all the applications in it, add "shop/bank=shop" to the chart value nacosNamespaceAliases'
        in alias
    )
    assert 'with every other environment that uses it, append "shop=bank/*"' in rule
    report = msgspec.convert(await scene.as_operator("GET", "/client-problems"), NacosClientReport)
    ((level, _, detail, _),) = describe_namespace_uses(report)
    assert (level, "asked for bank and was denied" in detail) == ("warning", True)

    await scene.sidecar.end()
    await scene.start_sidecar(NAMESPACE="shop", NACOS_ALIASES="shop/bank=shop")
    assert await read_config(await scene.connect(), "bank") == "from: shop"


@pytest.mark.parametrize(
    ("first", "second", "is_merged"),
    [(["dev"], ["test"], True), (["dev"], ["public"], False), (["dev", "common"], ["dev"], False)],
)
def test_doctor_warns_if_aliases_merge_two_environments(first, second, is_merged):
    uses = [
        NamespaceUse(workload, name, "shop", "alias", "*/*=.")
        for workload, names in (("shop/deployment/a", first), ("shop/deployment/b", second))
        for name in names
    ]
    findings = describe_namespace_uses(NacosClientReport(namespace_uses=uses))
    assert any("into shop: dev, test" in detail for _, _, detail, _ in findings) == is_merged


async def test_a_denial_offers_only_a_rule_if_an_alias_has_led_to_the_namespace(start_scene):
    scene = await start_scene(["*=./*"], NAMESPACE="shop", NACOS_ALIASES="shop/dev=bank")
    await read_config(await scene.connect(), "dev")
    (problem,) = await scene.problems()
    assert '"shop=bank/*"' in problem["remedy"]
    assert "nacosNamespaceAliases" not in problem["remedy"]


async def test_one_connection_receives_a_push_under_each_name_that_it_listens_to(scene):
    client = await scene.connect()
    for tenant in ("dev", "", "shop"):
        context = CONFIG | {"tenant": tenant, "md5": compute_md5(b"from: shop")}
        await client.ask("ConfigBatchListenRequest", listen=True, configListenContexts=[context])
    await scene.publish("shop", "from: elsewhere")
    pushes = [(await client.hear("ConfigChangeNotifyRequest"))[1] for _ in range(3)]
    assert {push.get("tenant", "") for push in pushes} == {"dev", "", "shop"}


async def test_describe_doctor_and_the_console_show_what_each_workload_asked_for(scene, tmp_path):
    async def run_cli(*arguments):
        (tmp_path / "admin").write_text(scene.operator_token)
        options = (
            "--at",
            scene.registry.url,
            "--registry-ca",
            scene.authority.pem,
            "--token-file",
            tmp_path / "admin",
        )
        command = (sys.executable, "-m", "rollbook_cli", *arguments, *options)
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        return (await process.communicate())[0].decode()

    await scene.report_pod(**{WORKLOAD_KEY: "deployment/orders"})
    client = await scene.connect()
    await register(client, namespace="dev")
    await read_config(client, "bank")
    # Requests that concern no namespace must not count as requests for the default one.
    await scene.http("GET", "/nacos/v1/ns/operator/metrics")
    await scene.http("POST", "/nacos/v1/auth/users/login", username="old", password="old")
    assert len((await scene.as_operator("GET", "/client-problems"))["namespace_uses"]) == 2
    await read_config(client, "")

    expected = [
        ("bank", "bank", "no alias matches, so the name is used unchanged"),
        ("dev", "shop", "the alias shop/dev=. applies"),
        ("public", "shop", "the default Nacos namespace maps to the pod's namespace"),
    ]
    for output in await asyncio.gather(run_cli("describe", "orders", "-n", "shop"), run_cli("doctor")):
        for name, namespace, reason in expected:
            assert f"shop/deployment/orders asked for {name} and got {namespace}, because {reason}" in output
    headers = {"Authorization": f"Bearer {scene.operator_token}"}
    url = f"{scene.registry.url}/console/namespaces"
    async with scene.launcher.http.get(url, headers=headers, ssl=scene.registry.tls) as response:
        page = await response.text()
    text = " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())
    for name, namespace, reason in expected:
        assert f"shop/deployment/orders {name} {namespace} {reason[0].upper()}{reason[1:]}" in text

    await scene.report_pod(state=ReportedState.DRAINING)
    await until(lambda: scene.registry.catalog.groups.nacos_pods.find_pod(UID).is_stopping)
    assert (await scene.as_operator("GET", "/client-problems"))["namespace_uses"] == []


async def test_the_namespace_of_a_sidecar_grants_no_permissions(launcher, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        scene = await Scene(launcher, stack, tmp_path).start(variables={"NAMESPACE": "bank"})
        await scene.publish("bank", "from: bank")
        assert await register(await scene.connect(), namespace="") == 403
        assert (await scene.http("GET", "/nacos/v1/cs/configs", **CONFIG))[0] == 403


@pytest.mark.parametrize("spelling", ["public", "shop", "dev"])
@pytest.mark.parametrize(
    ("kind", "field", "template"),
    [("Naming", "serviceKey", "{0}@@DEFAULT_GROUP@@{1}"), ("Config", "groupKey", "{1}+DEFAULT_GROUP+{0}")],
    ids=["services", "configurations"],
)
async def test_fuzzy_watch_reports_the_names_of_its_pod(scene, kind, field, template, spelling):
    async def create(namespace, name):
        await add_instance(scene, namespace, 80, name)
        await scene.publish(namespace, "a", name)

    for namespace, name in (("public", "a-foreign"), ("shop", "a-known"), ("shop", "a-new")):
        await create(namespace, name)
    client = await scene.connect()
    await client.ask(
        f"{kind}FuzzyWatchRequest",
        groupKeyPattern=f"{spelling}>>*>>a-*",
        receivedGroupKeys=[template.format(spelling, "a-known")],
        watchType="WATCH",
        initializing=True,
    )
    # A client ignores a name unless it spells the namespace as the client's pattern does.
    _, sync = await client.hear(f"{kind}FuzzyWatchSyncRequest")
    assert [context[field] for context in sync["contexts"]] == [template.format(spelling, "a-new")]
    await client.hear(f"{kind}FuzzyWatchSyncRequest")
    await create("public", "a-later-foreign")
    await create("shop", "a-later")
    _, change = await client.hear(f"{kind}FuzzyWatchChangeNotifyRequest")
    assert change[field] == template.format(spelling, "a-later")

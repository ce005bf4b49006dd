"""Applications that name an old Nacos server move to Rollbook with only `rollbook.io/nacos-client`.

The release has `values-production.yaml` and the changelog's values for redirected applications. The old
server is a second registry behind the Service `nacos`. Each server has different content, which shows whom a
client asks.
"""

import contextlib
import json
import re
import shlex
import time
import urllib.error
import urllib.request

import pytest
from tests.support.network.certificates import Authority
from tests.support.programs.doc_examples import read_namespace_steps
from tests.support.timeouts import TIMEOUT

from scenes.java_pods import (
    CALLER_PORT,
    GREETING_PORT,
    NACOS_CLIENT,
    PROVIDER,
    deployment,
    java_command,
    java_files,
    post,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.production import manifest, production_release
from scenes.release import RELEASE_NAMESPACE, upgrade
from scenes.stage import POD_SECURITY, Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

INFRA, SHOP = "infra", "shop"
OTHER_PORT = 18848
CONFIGS = "http://nacos.infra:8848/nacos/v1/cs/configs"
ROUTES = {"spring.cloud.gateway.routes": [{"id": "who", "uri": "lb://orders", "predicates": ["Path=/who"]}]}
BLOCK_EVERYTHING = [{"resource": "who", "count": 0}]

# These are in files, as in a real image. They use several spellings, a list, and a Nacos namespace.
GATEWAY_SETTINGS = f"""
spring.application.name=gateway
spring.config.import=nacos:gateway.yaml
spring.cloud.nacos.config.server-addr=nacos.infra:8848
spring.cloud.nacos.config.namespace=dev
spring.cloud.sentinel.eager=true
spring.cloud.sentinel.scg.fallback.mode=response
spring.cloud.sentinel.scg.fallback.response-body=blocked
spring.cloud.sentinel.datasource.ds1.nacos.server-addr=nacos.infra.svc:8848,nacos.infra:{OTHER_PORT}
spring.cloud.sentinel.datasource.ds1.nacos.data-id=limits.json
spring.cloud.sentinel.datasource.ds1.nacos.rule-type=gw-flow
"""
DUBBO_SETTINGS = """
dubbo.application.name=greeter
dubbo.protocol.name=dubbo
dubbo.registry.address=nacos://nacos.infra:8848?namespace=dev
dubbo.config-center.address=nacos://nacos.infra.svc.cluster.local:8848?namespace=dev
dubbo.metadata-report.address=nacos://nacos.infra.svc:8848?namespace=dev
"""


def list_configs(server):
    limits = BLOCK_EVERYTHING if server == "Rollbook" else []
    return [
        ("dev", "gateway.yaml", json.dumps(ROUTES | {"greeting": server})),
        ("dev", "greeting.yaml", f"greeting: {server}"),
        ("public", "limits.json", json.dumps(limits)),
    ]


class OldServer:
    def __init__(self, kubectl, image):
        self._kubectl = kubectl.within(INFRA)
        container = {
            "name": "registry",
            "image": image,
            "args": ["--host=0.0.0.0", "--data-dir=/tmp/data", "--auth=none", "--anonymous-configs=write"],
            "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8848}, "periodSeconds": 1},
        }
        metadata = {"name": "nacos", "labels": {"app": "nacos"}}
        targets = {8848: 8848, 9848: 9848, OTHER_PORT: 8848, OTHER_PORT + 1000: 9848}
        ports = [{"name": f"p{port}", "port": port, "targetPort": target} for port, target in targets.items()]
        pod = {"securityContext": POD_SECURITY, "containers": [container]}
        kubectl.apply(
            manifest("Pod", "nacos", metadata=metadata, spec=pod),
            manifest("Service", "nacos", spec={"selector": {"app": "nacos"}, "ports": ports}),
            namespace=INFRA,
        )
        self._kubectl("wait", "--for=condition=Ready", "pod/nacos", "--timeout=120s")
        self.ip = self._kubectl.json("get", "service", "nacos")["spec"]["clusterIP"]
        for namespace, name, content in list_configs("Nacos"):
            self.call("PUT", f"/configs/{name}?namespace={namespace}", content.encode())

    def call(self, method, path, body=None):
        request = urllib.request.Request(f"http://{self.ip}:8848{path}", body, method=method)
        with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
            return response.read().decode()

    def list_clients(self):
        """Return the addresses of the clients that are connected, or were in the last minute."""
        table = self._kubectl("exec", "nacos", "--", "cat", "/proc/net/tcp").splitlines()[1:]
        remote = [bytes.fromhex(row.split()[2].partition(":")[0]) for row in table]
        return {".".join(map(str, reversed(address))) for address in remote}


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    builds = ("sentinel-gateway", "gateway", "spring-pod", "dubbo-pod", "go")
    with java_files(cluster, tmp_path_factory.mktemp("migration"), *builds) as files:
        (files / "gateway.properties").write_text(GATEWAY_SETTINGS)
        (files / "dubbo.properties").write_text(DUBBO_SETTINGS)
        yield files


@pytest.fixture(scope="module")
def cli(cluster, images, kubectl, helm, tmp_path_factory):
    """Install the release, import the configurations, and yield a function that runs the CLI."""

    def run(*arguments, **options):
        command = ("exec", "-i", "deployment/rollbook-operator", "--", "rollbook", *arguments)
        return kubectl(*command, namespace=RELEASE_NAMESPACE, **options)

    directory = tmp_path_factory.mktemp("release")
    values = {
        "replacedNacosServers": ["nacos.infra.svc:8848", f"nacos.infra:{OTHER_PORT}"],
        "kubernetesNamespaces": ["shop=dev/*", "shop=public/*", "*=./*"],
        **read_namespace_steps()[2],
    }
    (directory / "values.yaml").write_text(json.dumps(values))
    own_values = f"--values={directory / 'values.yaml'}"
    with production_release(cluster, kubectl, helm, Authority(directory), own_values, replicated=False):
        for namespace, name, content in list_configs("Rollbook"):
            run("config", "put", name, "-", "-n", namespace, input=content)
        yield run


@pytest.fixture(scope="module")
def old_server(cli, kubectl, images):
    kubectl.apply(manifest("Namespace", INFRA), manifest("Namespace", SHOP))
    find = ("get", "serviceaccount", "default", "--ignore-not-found")
    for name in (INFRA, SHOP):
        wait_until(lambda name=name: kubectl(*find, namespace=name), what="a service account")
    yield OldServer(kubectl, images["registry"])
    kubectl("delete", "namespace", INFRA, SHOP)


@pytest.fixture
def shop(old_server, kubectl):
    stage = Stage(kubectl, SHOP)
    stage.wait_for_webhook()
    yield stage
    kubectl("delete", "deployments,pods", "--all", "--grace-period=1", namespace=SHOP)


def go_client(name, files, annotations, server):
    """Return a Deployment of a Go application that has no probe, and registers itself in `orders`."""
    options = json.dumps({"server": server, "directory": "/tmp"})
    instance = {"ip": "$(IP)", "port": 8080, "weight": 1, "healthy": True, "enabled": True, "ephemeral": True}
    register = json.dumps({"id": 1, "do": "register", "service": "orders", "instance": instance})
    script = f"{{ echo '{register}'; sleep 9999; }} | /files/go/driver '{options}' & trap exit TERM; wait"
    variable = {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
    return deployment(name, files, annotations, cpu="10m", command=["sh", "-c", script], env=[variable])


def applications(files, *, is_annotated):
    def annotate(kind):
        return {NACOS_CLIENT: kind} if is_annotated else {}

    def java(name, kind, port, command, **fields):
        probe = {"tcpSocket": {"port": port}, "periodSeconds": 1, "timeoutSeconds": 10}
        return deployment(
            name, files, annotate(kind), cpu="200m", command=command, readinessProbe=probe, **fields
        )

    gateway = java_command("sentinel-gateway", {"spring.config.location": "file:/files/gateway.properties"})
    options = {"name": "JAVA_TOOL_OPTIONS", "value": "-Dspring.cloud.nacos.discovery.server-addr=nacos.infra"}
    dubbo = java_command("dubbo-pod", {"dubbo.properties.file": "/files/dubbo.properties"}, "provider")
    return [
        java("gateway", "spring", GREETING_PORT, gateway, env=[options]),
        java(PROVIDER, "dubbo", GREETING_PORT, dubbo),
        go_client("orders", files, annotate("other"), f"nacos.infra:{OTHER_PORT}"),
    ]


def deploy_and_list_ips(stage, deployments):
    names = [each["metadata"]["name"] for each in deployments]
    stage.apply(*deployments)
    for name in names:
        stage.wait_for_rollout(name)
    return {name: stage.pods(name)[0]["status"]["podIP"] for name in names}


def list_warnings(stage, reason=None):
    selector = "--field-selector=type=Warning" + (f",reason={reason}" if reason else "")
    events = stage.kubectl.json("get", "events", selector, namespace=stage.namespace)["items"]
    return [event["message"] for event in events if event["reportingComponent"] == "rollbook.io/operator"]


def test_applications_move_completely_and_move_back(files, cli, old_server, shop):
    def read_greetings(ips):
        return {post(ips[name], GREETING_PORT, "/greeting")[1] for name in ("gateway", PROVIDER)}

    def is_registered(ip, service, namespace):
        with contextlib.suppress(Exception):
            return ip in cli("get", service, "-n", namespace)

    ips = deploy_and_list_ips(shop, applications(files, is_annotated=True))
    assert read_greetings(ips) == {"Rollbook"}
    assert post(ips["gateway"], CALLER_PORT, "/who") == (429, "blocked"), "only Rollbook has this rule"
    # Each client has kept its namespace, although the first rule for these pods names another.
    for name, namespace in (("gateway", "public"), (PROVIDER, "dev"), ("orders", "public")):
        wait_until(lambda n=name, ns=namespace: is_registered(ips[n], n, ns), what=name)
    assert PROVIDER in cli("config", "get", "shop.Greeter", "--group=mapping", "-n", "dev")
    assert old_server.list_clients().isdisjoint(ips.values())
    assert list_warnings(shop) == []

    ips = deploy_and_list_ips(shop, applications(files, is_annotated=False))
    assert read_greetings(ips) == {"Nacos"}
    assert post(ips["gateway"], CALLER_PORT, "/who")[0] not in {0, 429}
    wait_until(lambda: old_server.list_clients() >= set(ips.values()), what="all clients return")


def test_a_client_with_an_ip_address_is_named_and_still_becomes_ready(files, cli, old_server, shop):
    created_at = time.monotonic()
    client = go_client("by-ip", files, {NACOS_CLIENT: "spring"}, f"{old_server.ip}:8848")
    own_address = {
        "name": "JAVA_OPTS",
        "value": f"-Dspring.cloud.nacos.discovery.server-addr={old_server.ip}",
    }
    client["spec"]["template"]["spec"]["containers"][0]["env"].append(own_address)
    shop.apply(client)
    (note,) = wait_until(lambda: list_warnings(shop, "OtherNacosServer"), what="an Event", every=1)
    print(f"After {time.monotonic() - created_at:.0f} s: {note}")
    assert f"{old_server.ip}:9848 (nacos.infra.svc.cluster.local)" in note
    assert "sets spring.cloud.nacos.discovery.server-addr" in list_warnings(shop, "InjectionWarning")[0]
    assert f"another Nacos server at {old_server.ip}:9848" in cli("doctor")
    # The pod has no probe and registers nothing with Rollbook, so its readiness gate has to time out.
    shop.wait_for_rollout("by-ip")
    assert "timed out" in list_warnings(shop, "NotRegistered")[0]


def start_client(stage, name):
    stage.pod(name, "orders.py", {NACOS_CLIENT: "other", "rollbook.io/readiness-gate": "false"})


def wait_for_denial(stage, pod):
    def list_denials():
        return [note for note in list_warnings(stage, "AccessDenied") if f"({pod})" in note]

    (note,) = wait_until(list_denials, what=f"an Event for {pod}", every=1)
    return note


def test_the_command_in_a_denial_grants_access(cli, shop):
    def publish():
        query = "tenant=dev&group=DEFAULT_GROUP&dataId=stock.json&content=7"
        return shop.request("writer", f"{CONFIGS}?{query}", method="POST")[0]

    start_client(shop, "writer")
    assert publish() == 403
    cli(*shlex.split(wait_for_denial(shop, "writer").partition("run: rollbook ")[2]))
    assert publish() == 200
    assert cli("config", "get", "stock.json", "-n", "dev").strip() == "7"


def test_the_chart_value_in_a_denial_grants_access(cli, shop, helm):
    def read(pod):
        return shop.request(pod, f"{CONFIGS}?tenant=payments&group=DEFAULT_GROUP&dataId=limits.json")[0]

    cli("namespace", "set", "payments")
    cli("config", "put", "limits.json", "-", "-n", "payments", input="[]")
    start_client(shop, "reader")
    assert read("reader") == 403
    note = wait_for_denial(shop, "reader")
    (rule,) = re.findall(r'append "(.+?)" to the chart value kubernetesNamespaces', note)
    values = json.loads(helm("get", "values", "rollbook", "--output=json", namespace=RELEASE_NAMESPACE))
    rules = json.dumps([*values["kubernetesNamespaces"], rule])
    upgrade(helm, "--reset-then-reuse-values", f"--set-json=kubernetesNamespaces={rules}")
    shop.wait_for_webhook()
    start_client(shop, "restarted")
    wait_until(lambda: read("restarted") == 200, what="the restarted application reads the configuration")


def test_a_rolling_update_without_a_readiness_probe_fails_no_call(files, shop):
    annotations = {NACOS_CLIENT: "spring"}
    provider = spring_provider(files, annotations, PROVIDER, replicas=1, slow_start=False)
    with under_load(shop, provider, spring_gateway(files, annotations, PROVIDER)) as load:
        load.roll()
    assert not load.problems()

"""Registered services become the EndpointSlices of Kubernetes Services.

The first two tests run the operator as a process, so they must finish before the release exists. The others
install the chart and send real traffic from a pod to a provider on the node.

Instances that receive no traffic use documentation addresses. They back only headless Services, for which
kube-proxy installs no rules.
"""

import asyncio
import contextlib
import json
import shlex
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from benchmarks.cluster import endpoint_slices
from benchmarks.harness.comparison import Options
from tests.support.network.ports import free_port
from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT

from clusters import UnsupportedError, testbed
from rollbook import Client, Entry
from scenes.callers import count_successes, failed_requests
from scenes.config_center import InstalledRegistry
from scenes.local_processes.control_plane import OperatorProcess
from scenes.local_processes.rights_recorder import Permission, Recorder
from scenes.release import CHART, OPEN, RELEASE_NAMESPACE, ROOT, SHARED, installed, upgrade
from scenes.stage import SCRIPTS, Stage, wait_until
from sdks import Sdk, entry

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(900)]

ANNOTATION = "rollbook.io/endpoints-from"
MANAGED_BY = "endpointslice.kubernetes.io/managed-by"
MANAGER = "endpoint-slices.rollbook.io"
ENABLED = "--set=endpointSlices.enabled=true"
HEADLESS = {"clusterIP": "None"}
WRITES = [Permission(verb, "discovery.k8s.io", "endpointslices") for verb in ("create", "update", "delete")]


async def wait_for(read, expected):
    """Poll a blocking function until it returns the expected value."""
    seen = []

    def matches():
        seen[:] = [read()]
        return seen == [expected]

    with contextlib.suppress(AssertionError):
        await asyncio.to_thread(wait_until, matches, what="", seconds=LONG_TIMEOUT, every=0.5)
    assert seen == [expected]


class Services:
    """The Services of one namespace, and their slices and Events."""

    def __init__(self, kubectl, namespace):
        self.kubectl = kubectl.within(namespace)

    def create(self, name, source, **spec):
        metadata = {"name": name, "annotations": {ANNOTATION: source}}
        spec = {"ports": [{"name": "http", "port": 80}]} | spec
        self.kubectl.apply({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})

    def slices(self, name, manager=MANAGER):
        selector = f"--selector=kubernetes.io/service-name={name},{MANAGED_BY}={manager}"
        return self.kubectl.json("get", "endpointslices", selector)["items"]

    def versions(self, name, manager=MANAGER):
        return {s["metadata"]["uid"]: s["metadata"]["resourceVersion"] for s in self.slices(name, manager)}

    def ready(self, name):
        """Return the address and port of each ready endpoint, including duplicates."""
        return sorted(
            (address, port["port"])
            for item in self.slices(name)
            for endpoint in item["endpoints"] or ()
            if endpoint["conditions"]["ready"]
            for address in endpoint["addresses"]
            for port in item["ports"]
        )

    def warnings(self, name):
        selector = f"--field-selector=type=Warning,involvedObject.kind=Service,involvedObject.name={name}"
        return "\n".join(event["message"] for event in self.kubectl.json("get", "events", selector)["items"])

    async def wait_for_ready(self, name, endpoints):
        await wait_for(lambda: self.ready(name), sorted(endpoints))

    async def wait_for_warning(self, name, text):
        await wait_for(lambda: text if text in (found := self.warnings(name)) else found, text)


@pytest.fixture
def services(kubectl, namespace):
    return Services(kubectl, namespace)


@pytest.fixture
def operator_token(helm, kubectl, namespace):
    """A token with exactly the permissions that the chart grants to the operator."""
    parts = ("serviceaccount", "clusterrole", "role")
    templates = [f"--show-only=templates/operator-{part}.yaml" for part in parts]
    objects = helm(
        "template", "rollbook", str(CHART), "--kube-version=1.30.0", ENABLED, *templates, namespace=namespace
    )
    kubectl.apply(objects)
    yield kubectl("create", "token", "rollbook-operator", namespace=namespace).strip()
    kubectl("delete", "--filename=-", input=objects)


async def test_the_api_server_accepts_the_slices_of_a_large_mixed_service(
    control_cluster, services, namespace, operator_token, tmp_path
):
    good = ["192.0.2.1", "192.0.2.2", *(f"2001:db8::{n:x}" for n in range(1, 1051))]
    bad = [
        "127.0.0.1",
        "0.0.0.0",
        "169.254.7.7",
        "224.0.0.7",
        "::1",
        "::",
        "fe80::7",
        "ff02::7",
        "db.invalid",
    ]
    entries = [Entry(service="orders", ip=ip, port=8080) for ip in good + bad]
    entries += [Entry(service="orders", ip="192.0.2.3", port=9090)]
    entries += [Entry(service="orders", ip="192.0.2.4", port=8080, enabled=False)]
    expected = [*((ip, 8080) for ip in good), ("192.0.2.3", 9090)]
    foreign = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": "manual",
            "labels": {"kubernetes.io/service-name": "orders", MANAGED_BY: "staff"},
        },
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.0.2.200"]}],
    }
    services.kubectl.apply(foreign)
    foreign_versions = services.versions("orders", "staff")
    services.create("orders", "orders", ipFamilyPolicy="RequireDualStack", **HEADLESS)
    services.create("carts", "carts", **HEADLESS)
    services.create("misspelled", "not a service", **HEADLESS)

    async with (
        # A heartbeat that is late on a busy machine must not change the slices.
        RegistryProcess(tmp_path, "--heartbeat-interval=1s", "--unhealthy-after=30s") as registry,
        Client(registry.address) as client,
        Recorder(control_cluster.kubeconfig) as recorder,
    ):

        def start_operator():
            return OperatorProcess(
                registry.address,
                recorder.kubeconfig(tmp_path / "kubeconfig", operator_token),
                *(f"--registry-http-port={registry.http_port}", f"--pod-namespace={namespace}"),
                *("--lease-name=rollbook-operator", "--endpoint-slices=true"),
            )

        async def grow_carts(size):
            endpoints = [(f"198.51.100.{n + 1}", 8080) for n in range(size)]
            client.put(*(Entry(service="carts", ip=ip, port=port) for ip, port in endpoints))
            await services.wait_for_ready("carts", endpoints)

        client.put(*entries)
        await client.confirmed(*(item.ref for item in entries))
        async with start_operator():
            await grow_carts(1)
            await services.wait_for_ready("orders", expected)
            await services.wait_for_warning("orders", "127.0.0.1")
            await services.wait_for_warning("misspelled", ANNOTATION)
        slices = await asyncio.to_thread(services.slices, "orders")
        assert {item["addressType"] for item in slices} == {"IPv4", "IPv6"}
        assert {port["name"] for item in slices for port in item["ports"]} == {"http"}
        assert not {e["addresses"][0] for item in slices for e in item["endpoints"]} & {*bad}

        # Changing `carts` proves that the new operator is active, and must cause its only writes. The
        # misspelled annotation forces the operator to read that Service's source from its slice.
        await asyncio.to_thread(services.kubectl, "annotate", "service", "carts", "rollbook.io/grup=eu")
        recorder.requested.clear()
        async with start_operator():
            await services.wait_for_warning("carts", "rollbook.io/grup")
            await grow_carts(2)
            await grow_carts(3)
            assert [recorder.requested[permission] for permission in WRITES] == [0, 2, 0]

            await asyncio.to_thread(services.kubectl, "annotate", "service", "carts", f"{ANNOTATION}-")
            await wait_for(lambda: services.slices("carts"), [])
            await wait_for(lambda: {*WRITES} - recorder.used, set())
        assert recorder.denied == set()

    # Kubernetes removes the slices of a deleted Service even though no operator is running.
    assert services.versions("orders", "staff") == foreign_versions
    services.kubectl("delete", "service", "orders")
    await wait_for(lambda: services.slices("orders"), [])


async def test_a_burst_of_changes_causes_few_writes(control_cluster, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(control_cluster.kubeconfig))
    result = await endpoint_slices.run(Options(rounds=1))
    writes = [row.ours.median for row in result.rows if row.name.endswith("API writes")]
    assert len(writes) == 2
    # Ten slices must be written. A slower machine stretches the burst over more updates.
    assert all(10 <= count <= 200 for count in writes), writes


class Greeter(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(str(self.server.server_port).encode())

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def node_address(cluster, kubectl):
    if cluster.name != "testbed":
        raise UnsupportedError(f"this test needs pods that can reach this machine, unlike {cluster.name}")
    api_server = kubectl.json("get", "endpointslice", "kubernetes", namespace="default")
    return api_server["endpoints"][0]["addresses"][0]


@pytest.fixture
def start_provider(node_address):
    """Start HTTP servers outside the cluster. Each responds with its own port."""
    with contextlib.ExitStack() as stack:

        def start():
            server = stack.enter_context(ThreadingHTTPServer((node_address, 0), Greeter))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
            return server.server_port

        yield start


@pytest.fixture(scope="module")
def registry(node_address, images, kubectl, helm):
    with installed(helm, ENABLED, OPEN, SHARED):
        registry = InstalledRegistry(kubectl)
        registry.wait_until_ready()
        yield registry


class Caller:
    """A pod without a sidecar, which knows only the names of Kubernetes Services."""

    def __init__(self, kubectl, namespace):
        self._kubectl = kubectl.within(namespace)
        self._domain = f"{namespace}.svc.cluster.local."
        Stage(kubectl, namespace).pod("caller", "orders.py", {})

    def _run(self, program, *arguments):
        return self._kubectl(
            "exec", "-i", "caller", "--", "python", "-", *arguments, input=program, check=False
        )

    def resolve(self, kind, name):
        return json.loads(
            self._run((SCRIPTS / "resolver.py").read_text(), kind, f"{name}.{self._domain}") or "null"
        )

    def call(self, name, port=80):
        """Return the ports of the providers that answer 40 requests, or nothing if any request fails."""
        program = (
            "import sys, urllib.request\n"
            "print(*[int(urllib.request.urlopen(sys.argv[1], timeout=20).read()) for _ in range(40)])"
        )
        return set(map(int, self._run(program, f"http://{name}.{self._domain}:{port}/").split()))


@pytest.fixture
def caller(registry, kubectl, namespace):
    return Caller(kubectl, namespace)


async def test_a_pod_reaches_nacos_providers_through_a_cluster_ip_and_dns(
    registry, services, caller, node_address, start_provider, tmp_path
):
    first, second = start_provider(), start_provider()
    services.create("orders", "orders")
    services.create("orders-direct", "orders", **HEADLESS)
    services.create("ledger", "ledger", ipFamilies=["IPv6"], **HEADLESS)
    async with (
        Sdk("python", registry.address, tmp_path / "first") as one,
        Sdk("python", registry.address, tmp_path / "second") as other,
    ):
        await one.register("orders", entry(first, ip=node_address))
        await other.register("orders", entry(second, ip=node_address))
        await one.register("ledger", entry(8080, ip="2001:db8::7"))
        await services.wait_for_ready("orders", [(node_address, first), (node_address, second)])
        await wait_for(lambda: caller.call("orders"), {first, second})

        await wait_for(lambda: caller.resolve("A", "orders-direct"), [node_address])
        await wait_for(lambda: caller.resolve("AAAA", "ledger"), ["2001:db8::7"])
        await wait_for(
            lambda: caller.resolve("SRV", "_http._tcp.orders-direct"),
            sorted(f"{node_address}:{port}" for port in (first, second)),
        )
        await wait_for(lambda: caller.call("orders-direct", first), {first})

        # The first server keeps listening, so only the slices can take it out of rotation.
        await one.kill()
        await wait_for(lambda: caller.call("orders"), {second})
        await wait_for(
            lambda: caller.resolve("SRV", "_http._tcp.orders-direct"), [f"{node_address}:{second}"]
        )
        await wait_for(lambda: caller.resolve("AAAA", "ledger"), [])

        services.kubectl("delete", "service", "orders")
        await wait_for(lambda: services.slices("orders"), [])
        assert services.ready("orders-direct") == [(node_address, second)]


async def test_slices_outlast_an_operator_restart_and_a_registry_outage(
    registry, services, caller, kubectl, node_address, start_provider, tmp_path
):
    release = kubectl.within(RELEASE_NAMESPACE)
    port = start_provider()
    services.create("carts", "carts")

    def restart_operator():
        release("delete", "pods", "--selector=app.kubernetes.io/component=operator")

    def is_settled():
        return json.loads(registry.call("GET", "/services/carts"))["settled"]

    async with Sdk("python", registry.address, tmp_path) as provider:
        await provider.register("carts", entry(port, ip=node_address))
        await wait_for(lambda: caller.call("carts"), {port})
        await wait_for(is_settled, expected=True)
        versions = services.versions("carts")

        await asyncio.to_thread(restart_operator)
        services.create("carts-direct", "carts", **HEADLESS)
        await services.wait_for_ready("carts-direct", [(node_address, port)])
        assert services.versions("carts") == versions

        release("scale", "statefulset/rollbook-registry", "--replicas=0")
        release("wait", "--for=delete", "pod/rollbook-registry-0", f"--timeout={LONG_TIMEOUT}s")

    # The provider's registration is now lost, so the registry will return with an empty list.
    try:
        assert caller.call("carts") == {port}
        restart_operator()
        release(
            "wait",
            "--for=jsonpath={.status.phase}=Running",
            "pods",
            "--selector=app.kubernetes.io/component=operator",
            f"--timeout={LONG_TIMEOUT}s",
        )
        assert caller.call("carts") == {port}
        assert services.versions("carts") == versions
    finally:
        release("scale", "statefulset/rollbook-registry", "--replicas=1")
        registry.wait_until_ready()

    during_initial_sync = []

    def observe():
        # The slices are read first, so a list that is still unsettled afterward was unsettled then, too.
        current = services.versions("carts")
        if not (settled := is_settled()):
            during_initial_sync.append(current)
        return settled

    await wait_for(observe, expected=True)
    assert during_initial_sync
    assert all(current == versions for current in during_initial_sync)
    await services.wait_for_ready("carts", [])


class Comparison:
    """Two pods behind two Services: Rollbook maintains `orders`, and `selected` has a selector."""

    NAMES = ("orders", "selected")

    def __init__(self, kubectl, services, namespace):
        self.stage, self.services = Stage(kubectl, namespace), services
        self.stage.wait_for_webhook()
        self.stage.orders("orders", replicas=2, script="shop.py")
        ports = [{"name": "http", "port": 80, "targetPort": 8080}]
        services.create("orders", "orders", ports=ports)
        spec = {"selector": {"app": "orders"}, "ports": ports}
        self.stage.apply(
            {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "selected"}, "spec": spec}
        )
        self.stage.wait_for_rollout("orders")

    def start_callers(self, make_url):
        for name in self.NAMES:
            self.stage.pod(f"to-{name}", "traffic.py", {}, name, WAY=make_url(name))
        wait_until(
            lambda: all(count_successes(self.stage, f"to-{name}") for name in self.NAMES),
            what="requests succeed",
        )

    def roll(self):
        old = [f"pod/{pod['metadata']['name']}" for pod in self.stage.pods("orders")]
        self.services.kubectl("rollout", "restart", "deployment/orders")
        self.stage.wait_for_rollout("orders")
        self.services.kubectl("wait", "--for=delete", *old, f"--timeout={LONG_TIMEOUT}s")

    def assert_no_call_failed(self):
        failures = {name: failed_requests(self.stage, [f"to-{name}"]) for name in self.NAMES}
        print({name: (len(failures[name]), count_successes(self.stage, f"to-{name}")) for name in self.NAMES})
        assert failures == {"orders": [], "selected": []}
        assert {ip for ip, _ in self.services.ready("orders")} == self.stage.ips("orders")


@pytest.fixture
def comparison(registry, kubectl, services, namespace):
    return Comparison(kubectl, services, namespace)


def test_no_requests_fail_in_rollouts_during_an_outage_and_initial_sync(
    registry, comparison, kubectl, namespace
):
    release = kubectl.within(RELEASE_NAMESPACE)
    comparison.start_callers(lambda name: f"http://{name}.{namespace}.svc.cluster.local./")
    release("scale", "statefulset/rollbook-registry", "--replicas=0")
    try:
        release("wait", "--for=delete", "pod/rollbook-registry-0", f"--timeout={LONG_TIMEOUT}s")
        comparison.roll()
    finally:
        release("scale", "statefulset/rollbook-registry", "--replicas=1")
        registry.wait_until_ready()
    assert not json.loads(registry.call("GET", "/services/orders"))["settled"]
    comparison.roll()
    comparison.assert_no_call_failed()


def test_no_requests_fail_during_a_rollout_behind_traefik(cluster, comparison, namespace, node_address):
    traefik = testbed.Testbed().traefik()
    paths = [
        {
            "path": f"/{name}",
            "pathType": "Prefix",
            "backend": {"service": {"name": name, "port": {"number": 80}}},
        }
        for name in Comparison.NAMES
    ]
    ingress = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "shop"}}
    comparison.stage.apply(ingress | {"spec": {"rules": [{"http": {"paths": paths}}]}})
    address = f"{node_address}:{free_port()}"
    command = [
        *(traefik, f"--entrypoints.web.address={address}", "--global.checknewversion=false"),
        f"--providers.kubernetesingress.namespaces={namespace}",
    ]
    with subprocess.Popen(command, env={"KUBECONFIG": str(cluster.kubeconfig)}) as process:
        try:
            comparison.start_callers(lambda name: f"http://{address}/{name}")
            comparison.roll()
            comparison.roll()
            comparison.assert_no_call_failed()
        finally:
            process.kill()


async def test_the_command_in_the_event_deletes_leftover_slices(cluster, comparison, services):
    def list_managers():
        found = services.kubectl.json("get", "endpointslices", "-l", "kubernetes.io/service-name=selected")
        return {item["metadata"]["labels"][MANAGED_BY] for item in found["items"]}

    (leftover,) = services.slices("selected", "endpointslice-controller.k8s.io")
    services.kubectl("annotate", "service", "selected", f"{ANNOTATION}=orders")
    await services.wait_for_warning("selected", "remove spec.selector")
    services.kubectl("patch", "service", "selected", '--patch={"spec": {"selector": null}}')
    await services.wait_for_warning("selected", leftover["metadata"]["name"])
    (note,) = (line for line in services.warnings("selected").splitlines() if "run: " in line)
    for command in note.partition("run: ")[2].split(" && "):
        services.kubectl(*shlex.split(command)[1:])
    await wait_for(list_managers, {MANAGER})

    services.kubectl("scale", "deployment/orders", "--replicas=0")
    await wait_for(lambda: [item["endpoints"] or [] for item in services.slices("selected")], [[]])


async def test_the_charts_restrictions_admit_the_sample_application(registry, services, helm, namespace):
    limits = f"--set=endpointSlices.namespaces={{{namespace}}},endpointSlices.networks={{10.244.0.0/16}}"
    upgrade(helm, "--reuse-values", limits)
    services.kubectl("apply", "--filename", str(ROOT / "examples/orders"))
    services.create("orders", "orders")
    services.create("ledger", "ledger", **HEADLESS)
    lasting = {"preserved.heart.beat.timeout": "600000", "preserved.ip.delete.timeout": "600000"}
    instance = {"serviceName": "ledger", "ip": "192.0.2.1", "port": "8080", "metadata": json.dumps(lasting)}
    assert registry.nacos("POST", "/ns/instance", **instance) == (200, "ok")
    await services.wait_for_warning("ledger", "--endpoint-slices-networks")
    assert services.slices("ledger") == []

    await wait_for(lambda: len(services.ready("orders")), 3)
    services.kubectl("rollout", "status", "deployment/caller", f"--timeout={LONG_TIMEOUT}s")
    curl = ("exec", "deployment/caller", "-c", "caller", "--", "curl", "-s", "http://orders/")
    await wait_for(lambda: services.kubectl(*curl, check=False).startswith("{"), expected=True)

    elsewhere = Services(services.kubectl, "default")
    elsewhere.create(namespace, "orders", **HEADLESS)
    try:
        await elsewhere.wait_for_warning(namespace, "--endpoint-slices-namespaces")
        assert elsewhere.slices(namespace) == []
    finally:
        elsewhere.kubectl("delete", "service", namespace)

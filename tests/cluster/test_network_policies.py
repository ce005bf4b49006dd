"""With the chart's NetworkPolicies enforced, three replicas work, and other connections are blocked.

An enforcer never blocks the node, so these tests send their requests from pods.
"""

import base64
import contextlib
import json
import os
import socket

import pytest

from clusters import UnsupportedError, testbed
from scenes import etcd
from scenes.release import CHART, OPEN, RELEASE_NAMESPACE, SHARED, installed
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(900)]

SHOP = "policies-shop"
CLIENT_LABEL = "rollbook-client"
RECEIVER_PORT = 9090
VALUES = {
    "networkPolicy": {
        "enabled": True,
        "clients": [{"namespaceSelector": {"matchLabels": {CLIENT_LABEL: "true"}}}],
        # Policies see the port behind a Service, and the testbed does not use the usual ones.
        "apiServerPorts": [testbed.API_PORT],
        "dnsPorts": [testbed.DNS_PORT],
    },
    "registry": {
        "notifications": {"existingSecret": "notify", "actions": ["namespace.*"], "port": RECEIVER_PORT}
    },
    "backups": {"enabled": True},
}

REGISTRY = {"registry:http", "registry:grpc", "registry:session"}
METRICS = {"operator:health", "webhook:health", "etcd:metrics"}
PUBLIC = {*METRICS, "webhook:https"}

CONNECT = """
import json, socket, sys
for name, address in json.load(sys.stdin).items():
    try:
        socket.create_connection(address, timeout=5).close()
        print(name)
    except (ConnectionRefusedError, TimeoutError):
        pass
"""

RECEIVE_A_PUSH = f"""
import os, socket, urllib.request
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("", 0))
udp.settimeout(30)
api = "http://rollbook.{RELEASE_NAMESPACE}:8848/nacos/v1/ns/instance"
query = f"serviceName=legacy&udpPort={{udp.getsockname()[1]}}"
agent = {{"User-Agent": "Nacos-Java-Client:v1.4.8"}}
urllib.request.urlopen(urllib.request.Request(f"{{api}}/list?{{query}}", headers=agent))
urllib.request.urlopen(f"{{api}}?serviceName=legacy&ip={{os.environ['POD_IP']}}&port=8080", data=b"")
print(udp.recv(65536))
"""


def manifest(kind, name, labels=None, **fields):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels or {}}, **fields}


@pytest.fixture(scope="module")
def shop(cluster, images, kubectl, helm):
    """Install three replicas under enforcement, and return a namespace of clients that runs `orders`."""
    if not isinstance(cluster, testbed.Testbed):
        raise UnsupportedError(f"this test runs an enforcer on the node, which it cannot on {cluster.name}")
    etcd.load_etcd_image(cluster)
    options = [f"--values={CHART / 'values-ha.yaml'}", *etcd.SLOW_DISK, f"--set-json={json.dumps(VALUES)}"]
    options += [OPEN, SHARED]  # Only the policies keep these tests' anonymous clients out.
    notify = {"url": f"http://receiver.{SHOP}/", "signing-secret": base64.b64encode(os.urandom(32)).decode()}
    kubectl.apply(
        manifest("Namespace", RELEASE_NAMESPACE), manifest("Namespace", SHOP, {CLIENT_LABEL: "true"})
    )
    kubectl.apply(manifest("Secret", "notify", stringData=notify), namespace=RELEASE_NAMESPACE)
    with contextlib.ExitStack() as stack:
        stack.callback(kubectl, "delete", "secret", "notify", namespace=RELEASE_NAMESPACE)
        stack.callback(kubectl, "delete", "namespace", SHOP)
        stack.enter_context(cluster.network_policies_enforced())
        stack.enter_context(installed(helm, *options))
        stack.callback(kubectl.within(SHOP), "delete", "deployments,pods", "--all", "--grace-period=1")
        shop = Stage(kubectl, SHOP)
        shop.pod("receiver", "receiver.py", {})
        kubectl("label", "pod", "receiver", "app=receiver", namespace=SHOP)
        kubectl("expose", "pod", "receiver", "--port=80", f"--target-port={RECEIVER_PORT}", namespace=SHOP)
        shop.wait_for_webhook()
        shop.orders("orders", replicas=1)
        shop.caller("caller", "orders")
        shop.wait_for_rollout("orders")
        shop.wait_for_instances("caller", lambda seen: any(seen.values()), "a healthy instance", 120)
        yield shop


@pytest.fixture(scope="module")
def release(shop, kubectl):
    return kubectl.within(RELEASE_NAMESPACE)


@pytest.fixture(scope="module")
def ports(release, shop):
    """The address of each TCP port of each component, keyed by `component:port`, and that of `orders`."""
    (orders,) = shop.ips("orders")
    found = {"orders": (orders, 8080)}
    for pod in release.json("get", "pods", "--field-selector=status.phase=Running")["items"]:
        component = pod["metadata"]["labels"]["app.kubernetes.io/component"]
        for port in pod["spec"]["containers"][0]["ports"]:
            if port["protocol"] == "TCP":
                found[f"{component}:{port['name']}"] = (pod["status"]["podIP"], port["containerPort"])
    # All of these ports are open, so only a policy can make a connection from a pod fail.
    for address in found.values():
        socket.create_connection(address, timeout=5).close()
    return found


def reachable(kubectl, pod, ports):
    """Return the names of the ports to which a pod can open a new connection."""
    return set(kubectl("exec", "-i", pod, "--", "python", "-c", CONNECT, input=json.dumps(ports)).split())


def cli(release, *arguments):
    return release("exec", "deployment/rollbook-operator", "--", "rollbook", *arguments)


def test_the_steps_of_the_readme_work(shop, release):
    (ip,) = shop.ips("orders")
    assert shop.last("caller") == {ip: True}
    status, picked = shop.request("caller", "http://localhost:8849/services/orders/pick")
    assert (status, ip in json.dumps(picked)) == (200, True)
    assert shop.request("caller", "http://localhost:8849/proxy/orders/items") == (200, ip)
    cli(release, "doctor")


def test_helm_test_passes(shop, helm):
    helm("test", "rollbook", namespace=RELEASE_NAMESPACE)


def test_every_replica_has_the_instances_and_the_records(shop, release):
    (ip,) = shop.ips("orders")
    cli(release, "namespace", "set", "retail", "--title", "Replicated")
    for ordinal in range(3):
        url = f"http://rollbook-registry-{ordinal}.rollbook-registry-peers.{RELEASE_NAMESPACE}:8848"
        wait_until(
            lambda url=url: (
                ip in str(shop.request("caller", f"{url}/services/orders"))
                and "Replicated" in str(shop.request("caller", f"{url}/namespaces"))
            ),
            what=f"replica {ordinal} has the instance and the namespace",
        )


def test_a_client_can_scrape_every_component(shop, ports):
    for name in (*METRICS, "registry:http"):
        status, text = shop.request("caller", "http://{}:{}/metrics".format(*ports[name]))
        assert (status, "# TYPE" in text) == (200, True), name


def test_a_notification_reaches_its_receiver(shop, release):
    cli(release, "namespace", "set", "announced")
    wait_until(
        lambda: "announced" in [line["object"] for line in shop.lines("receiver")],
        what="the notification arrives",
    )


def test_a_nacos_1_client_receives_a_udp_push(shop, kubectl):
    assert "legacy" in kubectl("exec", "caller", "--", "python", "-c", RECEIVE_A_PUSH, namespace=SHOP)


def test_the_registry_cannot_connect_to_a_nacos_application(shop, release, kubectl):
    shop.pod(
        "spring", "orders.py", {"rollbook.io/nacos-client": "other", "rollbook.io/readiness-gate": "false"}
    )
    ports = {"spring": (kubectl.json("get", "pod", "spring", namespace=SHOP)["status"]["podIP"], 8080)}
    wait_until(lambda: reachable(kubectl.within(SHOP), "caller", ports), what="a connection")
    assert not reachable(release, "rollbook-registry-0", ports)


def test_a_pod_reaches_the_registry_only_while_it_is_a_client(ports, kubectl, namespace):
    Stage(kubectl, namespace).pod("outsider", "orders.py", {})
    kubectl = kubectl.within(namespace)
    for_everyone = {*PUBLIC, "orders"}

    def wait_for_access(expected):
        wait_until(lambda: reachable(kubectl, "outsider", ports) == expected, what=str(expected))

    assert reachable(kubectl, "outsider", ports) == for_everyone
    kubectl("label", "namespace", namespace, f"{CLIENT_LABEL}=true")
    wait_for_access(for_everyone | REGISTRY)
    kubectl("label", "namespace", namespace, f"{CLIENT_LABEL}-")
    wait_for_access(for_everyone)


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        ("rollbook-registry-0", {"kubernetes", "registry:session", "etcd:client", "backups:status"}),
        ("deployment/rollbook-operator", {"kubernetes", "registry:session", "registry:http"}),
        ("deployment/rollbook-webhook", {"kubernetes"}),
        ("deployment/rollbook-backups", {"etcd:client"}),
    ],
)
def test_a_component_reaches_only_what_it_needs(release, ports, pod, expected):
    # A new pod can connect before its rules exist, so a working installation alone would prove too little.
    # If one policy selects both pods, kube-router allows a connection that matches either its ingress or its
    # egress rules, so skip the component's own ports unless it needs them.
    component = pod.split("-")[1]
    others = {name: ports[name] for name in ports if name in expected or not name.startswith(component)}
    assert reachable(release, pod, others | {"kubernetes": ("kubernetes.default", 443)}) == expected

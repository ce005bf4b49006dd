"""Tests that three registry replicas keep their data through scaling, upgrades, drains, and volume loss."""

import asyncio
import contextlib
import json
import re

import pytest

from clusters.tools import CommandError
from scenes import etcd
from scenes.config_center import InstalledRegistry
from scenes.lookups import Lookups
from scenes.release import (
    CHART,
    RELEASE_NAMESPACE,
    delete_leftovers,
    read_login,
    roll_back,
    run_cli,
    uninstall,
    upgrade,
)
from scenes.stage import wait_until
from sdks import Sdk, entry

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]

HA = ("--values", str(CHART / "values-ha.yaml"), *etcd.SLOW_DISK)
REGISTRY = "statefulset/rollbook-registry"


@pytest.fixture(scope="module")
def single_registry(rollbook, cluster, kubectl, helm):
    """A release with one registry, on a cluster that can run etcd."""
    etcd.load_etcd_image(cluster)
    yield
    # A rejected upgrade leaves a failed revision, and Helm uninstalls only the objects of the latest
    # revision. Roll back first so that no workloads remain.
    history = json.loads(helm("history", "rollbook", "--output=json", namespace=RELEASE_NAMESPACE))
    roll_back(helm, max(each["revision"] for each in history if each["status"] == "deployed"))
    uninstall(helm)
    delete_leftovers(kubectl)
    upgrade(helm)  # Later tests expect the default installation.


@pytest.fixture
def three_registries(single_registry, kubectl, helm):
    """Scale the release to three replicas unless an earlier test already has."""
    if kubectl.json("get", REGISTRY, namespace=RELEASE_NAMESPACE)["spec"]["replicas"] == 1:
        upgrade(helm, *HA, "--set", "registry.replicas=1")
        upgrade(helm, *HA)


@pytest.fixture
def registry(rollbook, kubectl):
    return InstalledRegistry(kubectl)


def exec_in_registry(kubectl, *command, ordinal=0, given=None):
    """Run a program in a registry's pod, as an administrator does."""
    pod = f"rollbook-registry-{ordinal}"
    return kubectl(
        "exec", "-i", pod, "-c", "registry", "--", *command, namespace=RELEASE_NAMESPACE, input=given
    )


def register_persistent_instance(kubectl, service, ip):
    run_cli(kubectl, "register", service, f"{ip}:80", "-n", "public")


def ips_on_replica(kubectl, ordinal, service):
    listed = InstalledRegistry(kubectl).replica(ordinal).call("GET", f"/services/{service}")
    return [instance["ip"] for instance in json.loads(listed)["instances"]]


def secret(kubectl):
    return kubectl.json("get", "secret", "rollbook-peers", namespace=RELEASE_NAMESPACE)["data"]["token"]


def assert_none_missing(stage, caller, ips):
    """Assert that, once all instances were healthy, the caller never saw any other state."""
    lines = stage.lines(caller)
    assert [line for line in lines if "error" in line or "status" in line] == []
    states = [line["instances"] for line in lines if "instances" in line]
    begun = states.index(dict.fromkeys(ips, True))
    assert [state for state in states[begun:] if state != dict.fromkeys(ips, True)] == []


def test_scaling_from_one_registry_to_three_keeps_durable_records(
    single_registry, stage, kubectl, helm, registry
):
    stage.orders("orders", replicas=3)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 3, "three healthy orders", 60)
    ips = stage.ips("orders")
    register_persistent_instance(kubectl, "printers", "127.9.8.7")

    with pytest.raises(CommandError, match=r"the same values plus --set registry\.replicas=1"):
        upgrade(helm, *HA)
    upgrade(helm, *HA, "--set", "registry.replicas=1")
    # Right after its restart, the single registry lists only the clients that have reconnected so far.
    whole = frozenset((f"{ip}:8080", True) for ip in ips)
    wait_until(
        lambda: Lookups(registry, "orders", stage.namespace).fetch() == whole, what="all clients reconnect"
    )
    with Lookups(registry, "orders", stage.namespace) as plain, Lookups(registry, "printers") as persistent:
        upgrade(helm, *HA)
    for lookups in (plain, persistent):
        assert lookups.failed == []
        assert lookups.done > 100
    assert plain.lists == [whole], plain.states
    assert {tuple(dict(found)) for found in persistent.lists} == {("127.9.8.7:80",)}, persistent.states
    assert [ips_on_replica(kubectl, n, "printers") for n in range(3)] == [["127.9.8.7"]] * 3
    assert_none_missing(stage, "caller", ips)

    shown = exec_in_registry(kubectl, "rollbook", "cluster")
    assert len(re.findall(r"^\d +ready ", shown, re.MULTILINE)) == 3
    assert "The replicas' instance lists are in sync." in shown


async def test_upgrading_the_image_under_load_loses_no_instance(
    three_registries, cluster, stage, kubectl, helm, registry, tmp_path
):
    await asyncio.to_thread(cluster.build_images, CHART.parents[1], {"rollbook/registry:next": "registry"})
    await asyncio.to_thread(stage.orders, "orders", replicas=3)
    await asyncio.to_thread(stage.caller, "caller", "orders")
    await asyncio.to_thread(stage.wait_for_rollout, "orders")
    await asyncio.to_thread(
        stage.wait_for_instances, "caller", lambda seen: sum(seen.values()) == 3, "three healthy orders", 60
    )
    ips, shared = stage.ips("orders"), secret(kubectl)
    before = {p["metadata"]["uid"] for p in registries(kubectl)}
    async with contextlib.AsyncExitStack() as stack:
        clients = {
            kind: await stack.enter_async_context(
                Sdk(kind, registry.address, tmp_path / kind, namespace=stage.namespace, **read_login(kubectl))
            )
            for kind in ("python", "node")
        }
        for number, client in enumerate(clients.values()):
            await client.register("carts", entry(9000 + number))
            await client.subscribe("orders")
            await client.sees("orders", lambda seen: len(seen.hosts) == 3)
        with Lookups(registry, "carts", stage.namespace) as carts:
            await asyncio.to_thread(
                wait_until, lambda: carts.lists and len(carts.lists[-1]) == 2, what="both carts", seconds=20
            )
        with (
            Lookups(registry, "orders", stage.namespace) as orders,
            Lookups(registry, "carts", stage.namespace) as carts,
        ):
            await asyncio.to_thread(upgrade, helm, *HA, "--set", "registry.image.tag=next")
        for client in clients.values():
            seen = client.seen("orders")
            full = next(n for n, one in enumerate(seen) if len(one.hosts) == 3)
            assert [one for one in seen[full:] if sum(h["healthy"] for h in one.hosts) != 3] == []
    after = registries(kubectl)
    assert {p["spec"]["containers"][0]["image"] for p in after} == {"rollbook/registry:next"}
    assert before.isdisjoint(p["metadata"]["uid"] for p in after)
    for lookups in (orders, carts):
        assert lookups.failed == []
        assert lookups.done > 100
    assert orders.lists == [frozenset((f"{ip}:8080", True) for ip in ips)], orders.states
    assert len(carts.lists) == 1, carts.states
    assert_none_missing(stage, "caller", ips)
    assert secret(kubectl) == shared, "the upgrade must not regenerate the peer secret"


def registries(kubectl):
    selector = "app.kubernetes.io/component=registry"
    return kubectl.json("get", "pods", "-l", selector, namespace=RELEASE_NAMESPACE)["items"]


def test_etcd_version_matches_the_chart(three_registries, kubectl):
    shown = kubectl(
        "exec", "rollbook-etcd-0", "--", "/usr/local/bin/etcd", "--version", namespace=RELEASE_NAMESPACE
    )
    assert f"etcd Version: {etcd.image().rpartition(':v')[2]}\n" in shown


def test_new_replica_copies_thousands_of_records_from_etcd(three_registries, kubectl):
    """SQLite needs temporary storage for such a transaction, and the root file system is read-only."""
    titles = {f"namespace/team-{number}": f"Team {number} " * 10 for number in range(3000)}
    records = "".join(
        json.dumps({"key": key, "value": {"title": title}}) + "\n" for key, title in titles.items()
    )
    exec_in_registry(kubectl, "rollbook-records", "import", given=records)
    kubectl("delete", "pod/rollbook-registry-2", namespace=RELEASE_NAMESPACE)
    kubectl("rollout", "status", REGISTRY, "--timeout=120s", namespace=RELEASE_NAMESPACE)
    # The registry holds an exclusive lock on the copy, so read the file without locking it.
    count = (
        "import os, sqlite3; file = os.environ['ROLLBOOK_DATA_DIR'] + '/etcd-copy.db';"
        "print(sqlite3.connect(f'file:{file}?immutable=1', uri=True).execute("
        "\"select count(*) from records where key like 'namespace/team-%'\").fetchone()[0])"
    )

    def copied():
        with contextlib.suppress(CommandError):  # A checkpoint may be in progress.
            return int(exec_in_registry(kubectl, "python", "-c", count, ordinal=2)) == len(titles)

    wait_until(copied, what="the copy contains all records", every=1)
    log = kubectl("logs", "rollbook-registry-2", "-c", "registry", namespace=RELEASE_NAMESPACE)
    assert "io_error" not in log


def test_a_node_drain_evicts_one_registry_at_a_time(three_registries, kubectl, registry):
    (node,) = {p["spec"]["nodeName"] for p in registries(kubectl)}
    with Lookups(registry, "orders") as lookups:
        try:
            with pytest.raises(CommandError, match="violate the pod's disruption budget"):
                kubectl(
                    *("drain", node, "--pod-selector=app.kubernetes.io/component=registry"),
                    *("--ignore-daemonsets", "--delete-emptydir-data", "--timeout=15s"),
                )
            ready = [p for p in registries(kubectl) if "nodeName" in p["spec"]]
            assert len(ready) == 2
        finally:
            kubectl("uncordon", node)
        kubectl("rollout", "status", REGISTRY, "--timeout=120s", namespace=RELEASE_NAMESPACE)
    assert lookups.failed == []


def test_an_etcd_member_with_a_lost_volume_is_replaced_by_two_commands(three_registries, kubectl, registry):
    register_persistent_instance(kubectl, "scanners", "127.9.8.6")
    kubectl("delete", "pvc/data-rollbook-etcd-1", "--wait=false", namespace=RELEASE_NAMESPACE)
    kubectl("delete", "pod/rollbook-etcd-1", namespace=RELEASE_NAMESPACE)
    kubectl("rollout", "status", "statefulset/rollbook-etcd", "--timeout=120s", namespace=RELEASE_NAMESPACE)
    log = kubectl("logs", "rollbook-etcd-1", "-c", "member", namespace=RELEASE_NAMESPACE)
    assert '"replaced"' in log
    assert "scanners" in exec_in_registry(kubectl, "rollbook-records", "export", ordinal=2)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("registry.replicas=1", r"has 3 replicas.*--set registry\.scaleDown=true"),
        ("etcd.replicas=1", r"etcd\.replicas is 1, but the installed etcd has 3 members"),
        ("etcd.enabled=false,store.required=false,registry.nacos.auth=false", r"back to SQLite first"),
    ],
)
def test_upgrades_that_would_lose_data_are_rejected(three_registries, helm, values, message):
    with pytest.raises(CommandError, match=re.compile(message, re.DOTALL)):
        upgrade(helm, *HA, "--set", values)


def test_reapplying_manifests_preserves_the_peer_secret(three_registries, helm, kubectl):
    before = secret(kubectl)
    manifests = helm(
        *("template", "rollbook", str(CHART), *HA, "--kube-version", "1.30.0"),
        *("--show-only", "templates/peers-secret.yaml"),
        namespace=RELEASE_NAMESPACE,
    )
    for _ in range(2):
        kubectl.apply(manifests, namespace=RELEASE_NAMESPACE)
        assert secret(kubectl) == before

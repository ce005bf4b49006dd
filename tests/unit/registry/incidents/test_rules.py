"""Each rule for suspects, with a harmless change nearby. The manual's page on incidents lists the rules."""

import asyncio
import re
import shlex
import time

import msgspec
import pytest
from click.testing import CliRunner
from tests.support.console.html_client import visitor
from tests.support.console.incident import ORDERS, SETTINGS, put, run_application
from tests.support.registry.replicas import replicas
from tests.support.registry.workloads import format_age, make_pod, report_pods
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model.configs import make_config_key
from rollbook_cli.commands import main
from rollbook_common.api.timeline import Suspects
from rollbook_common.kubernetes.pod_report_format import ReportedState, make_pod_report
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT
from rollbook_registry.incidents.core.reports import UsageQuestion

pytestmark = pytest.mark.slow

PAGE = "/console/services/prod/DEFAULT_GROUP/orders"
ROLLOUT, CONFIG = "deployment/orders", "orders.yml"
# Kubernetes truncates times to seconds, so a pod needs a future time to appear newer than a recent change.
LATER = -2


class Scene:
    """The service `orders`, whose only pod started ten minutes ago with version 1 of its configuration."""

    def __init__(self, registry, pods, monkeypatch):
        self.registry, self.pods, self._monkeypatch = registry, pods, monkeypatch

    async def publish(self, text, *, age=0):
        with self._monkeypatch.context() as patch:
            patch.setattr(self.registry.server.configs.writer._planner, "_wall", lambda: time.time() - age)
            await put(self.registry, CONFIG, text)

    async def report(self, pod, **manager):
        """Report a pod of `orders` that has read the configuration."""
        uid = await self.pods.report_pod(pod, services=["orders"], **manager)
        client = ANY_CLIENT._replace(id=f"pod:{uid}", started_at=1.0)
        await self.registry.server.configs.read_config(make_config_key(CONFIG, namespace="prod"), client)
        return uid

    async def run(self, revision="aaa", **options):
        return await self.report(make_pod("orders", revision, **options))

    async def describe(self, service="orders"):
        return await self.run_cli("describe", service, "-n", "prod")

    async def run_cli(self, *arguments):
        arguments = [*arguments, "--at", self.registry.url]
        return (await asyncio.to_thread(CliRunner().invoke, main, arguments)).output

    async def open(self, path=PAGE):
        async with visitor(self.registry) as ann:
            return await ann.open(path)


async def explain(registry, service="orders"):
    status, body, _ = await registry.request("GET", f"/services/{service}/suspects?namespace=prod")
    assert status == 200, body
    return msgspec.convert(body, Suspects)


def summarize(suspects):
    return [(each.change.workload or each.change.name, each.is_cleared) for each in suspects]


@pytest.fixture
async def registry(start):
    registry = await start(**SETTINGS, expiry_tick=0.02)
    registry.server.registry.complete_initial_sync()
    return registry


@pytest.fixture
async def scene(registry, monkeypatch):
    async with report_pods(registry) as pods:
        scene = Scene(registry, pods, monkeypatch)
        await scene.publish("pool: 1", age=9000)
        scene.old_pod = await scene.run(age=600)
        yield scene


@pytest.mark.parametrize(
    ("path", "value", "difference"),
    [
        (("spec", "imagePullSecrets"), [{"name": "typo"}], "imagePullSecrets"),
        (("spec", "affinity"), {"nodeAffinity": {}}, "affinity"),
        (
            ("spec", "containers", 0, "lifecycle"),
            {"postStart": {"exec": {"command": ["false"]}}},
            "postStart",
        ),
        (("spec", "dnsPolicy"), "None", "other fields"),
        (("metadata", "annotations", "checksum/config"), "2", "annotation checksum/config"),
    ],
)
async def test_every_revision_is_a_suspect_that_says_what_differs(scene, path, value, difference):
    await scene.publish("pool: 2")
    parent = pod = make_pod("orders", "bbb", state="crashing")
    for key in path[:-1]:
        parent = parent[key]
    parent[path[-1]] = value
    await scene.report(pod)
    rollout, _ = (await explain(scene.registry)).suspects
    assert (rollout.change.action, rollout.change.differences) == ("rolled_out", (difference,))
    for text in (await scene.describe(), await scene.open(), await scene.open("/console")):
        assert difference in text
        assert ("may be a ConfigMap or a Secret" in text) == (path[0] == "metadata")


async def test_an_old_untested_change_comes_before_a_new_cleared_one(registry, monkeypatch):
    async with report_pods(registry) as pods:
        scene = Scene(registry, pods, monkeypatch)
        await scene.publish("pool: 1", age=9 * 86400)
        await scene.run(age=8 * 86400)
        await scene.publish("pool: 0", age=7 * 86400)
        await scene.publish("pool: 0\nlevel: debug", age=6 * 86400)
        await scene.run(state="crashing", number=1)
        (suspect,) = (await explain(registry)).suspects
        assert (suspect.is_cleared, suspect.change.version, suspect.previous_version) == (False, 3, 2)


async def test_a_cleared_rollout_follows_an_untested_configuration(scene):
    await scene.run("bbb", image="app:2", age=60)
    await scene.pods.delete_pod(scene.old_pod)
    await scene.publish("pool: 0")
    await scene.run("bbb", image="app:2", age=60, state="crashing")
    found = await explain(scene.registry)
    assert summarize(found.suspects) == [(CONFIG, False), (ROLLOUT, True)]
    assert not found.is_ambiguous


@pytest.mark.parametrize("has_restarted", [True, False])
async def test_only_the_start_of_a_container_clears_a_change(scene, has_restarted):
    await scene.publish("pool: 2", age=300)
    old = make_pod("orders", age=600)
    for condition in old["status"]["conditions"]:
        condition["lastTransitionTime"] = format_age(200)
    if has_restarted:
        old["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] = format_age(200)
    await scene.report(old)
    await scene.run("bbb", image="app:2", state="crashing")
    assert summarize((await explain(scene.registry)).suspects) == [(ROLLOUT, False), (CONFIG, has_restarted)]


@pytest.mark.parametrize("age", [3, 90], ids=["fast-start", "slow-start"])
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_pod_that_passes_its_probe_and_then_exits_clears_nothing(scene, age, is_replaced):
    await scene.publish("pool: 2", age=120)
    pod = make_pod("orders", "bbb", image="app:2", age=age)
    for condition in pod["status"]["conditions"]:
        condition["lastTransitionTime"] = format_age(1)
    uid = await scene.report(pod)
    untested = [(ROLLOUT, False), (CONFIG, False)]
    assert summarize((await explain(scene.registry)).latest_changes) == untested
    await scene.run("bbb", image="app:2", state="crashing", age=age, number=is_replaced)
    if is_replaced:
        await scene.pods.delete_pod(uid)
    found = await explain(scene.registry)
    assert summarize(found.suspects) == untested
    assert "replicaset/orders-aaa" in found.main_suspect.command


async def test_a_revision_that_is_cleared_during_the_next_rollout_becomes_its_undo_target(scene):
    await scene.run("bbb", image="app:2", age=30)
    await scene.run("ccc", image="app:3", state="crashing")
    assert "replicaset/orders-aaa" in (await explain(scene.registry)).main_suspect.command
    await scene.pods.run_pod("orders", "bbb", image="app:2", age=90)  # A minute has passed.
    assert "replicaset/orders-bbb" in (await explain(scene.registry)).main_suspect.command


@pytest.mark.parametrize(
    ("stored", "can_undo", "is_offered"),
    [
        ("aaa bbb", True, True),
        ("bbb", True, False),
        ("bbb zzz", True, False),
        ("", False, False),
        (None, True, True),
    ],
    ids=["stored", "no-history", "deleted", "paused", "older-operator"],
)
async def test_an_undo_is_offered_only_if_kubernetes_can_perform_it(scene, stored, can_undo, is_offered):
    crashing, ready = (
        make_pod("orders", "bbb", number=n, state=s) for n, s in enumerate(["crashing", "ready"])
    )
    await scene.report(crashing, can_undo=can_undo, stored_revisions=stored)
    # This pod's report dates from the start of the rollout.
    await scene.report(ready, can_undo=True, stored_revisions="aaa bbb")
    for text in (await scene.describe(), await scene.open("/console")):
        assert ("--to-revision" in text) == is_offered
        assert ("with your own tools" in text) != is_offered


async def test_an_undone_rollout_comes_last(scene):
    await scene.pods.delete_pod(await scene.run("bbb", image="app:2", state="starting", age=30))
    await scene.publish("pool: 0", age=60)
    await scene.run(age=600, state="crashing")
    suspects = (await explain(scene.registry)).suspects
    assert (suspects[0].change.name, suspects[-1].is_undone, suspects[-1].command) == (CONFIG, True, "")


@pytest.mark.parametrize("state", ["pending", "bad-image", "bad-command"])
@pytest.mark.parametrize("revision", ["aaa", "bbb"])
async def test_a_pod_that_never_ran_does_not_blame_a_configuration(scene, state, revision):
    await scene.publish("pool: 2", age=300)
    await scene.run(revision, state=state, age=200, number=1)
    found = await explain(scene.registry)
    assert found.failure is not None
    assert summarize(found.suspects) == [(ROLLOUT, False)] * (revision == "bbb")


async def test_a_pod_that_waits_for_its_files_can_blame_a_configuration(scene):
    await scene.publish("pool: [", age=300)
    await scene.run(state="missing-config", age=200, number=1)
    assert summarize((await explain(scene.registry)).suspects) == [(CONFIG, False)]


async def test_a_recreate_rollout_precedes_its_outage(scene):
    await scene.publish("pool: 2")
    async with run_application(scene.registry, "gateway", calls=["orders"]):
        await scene.pods.delete_pod(scene.old_pod)
        await until(lambda: scene.registry.server.registry.outages.find_outage(ORDERS))
        await scene.run("bbb", image="app:2", state="bad-image", age=-5)
        found = await explain(scene.registry)
    (suspect,) = found.suspects
    assert suspect.change.at < found.failure.since
    assert "replicaset/orders-aaa" in suspect.command


async def test_a_configuration_stays_untested_after_the_rollout_is_undone(scene):
    await scene.publish("pool: 2", age=100)
    failed = await scene.run("bbb", image="app:2", state="crashing")
    for text in (await scene.describe(), await scene.open(), await scene.open("/console")):
        assert "cannot tell" in text
        assert text.index("rollout undo") < text.index("orders.yml")
    await scene.pods.delete_pod(failed)
    found = await explain(scene.registry)
    assert (found.failure, found.suspects) == (None, [])
    assert (CONFIG, False) in summarize(found.latest_changes)
    assert "config rollback orders.yml 1" in await scene.describe()
    assert "orders.yml/history/1" in await scene.open()
    await scene.run(age=70, number=1)
    assert (CONFIG, True) in summarize((await explain(scene.registry)).latest_changes)


@pytest.mark.parametrize(
    ("manager", "remedy"),
    [
        ({}, "kubectl rollout undo deployment/orders"),
        ({"managed_by": "helm"}, "settings of this workload with helm"),
        ({"managed_by": "argocd-controller"}, "settings of this workload with argocd-controller"),
        ({"managed_by": "unknown"}, "settings of this workload with your own tools"),
        ({"can_undo": False}, "settings of this workload with your own tools"),
    ],
)
async def test_the_remedy_suits_the_tool_that_deploys_the_workload(scene, manager, remedy):
    await scene.publish("pool: 2")
    await scene.report(make_pod("orders", "bbb", image="app:2", state="crashing"), **manager)
    described = await scene.describe()
    assert remedy in described
    for text in (described, await scene.open()):
        assert ("rollout undo" in text) == (not manager)
        assert "helm rollback" not in text
        assert "the last tool" not in text
        assert re.search(r"started successfully with \S*app:1\S* at ", text)


async def test_no_command_is_offered_that_would_also_undo_a_later_working_revision(scene):
    await scene.run("bbb", image="app:2", age=300)
    await scene.run("ccc", image="app:3", state="crashing")
    latest, earlier = (await explain(scene.registry)).suspects
    assert ("replicaset/orders-bbb" in latest.command, earlier.command) == (True, "")


async def test_rollbacks_go_back_one_version_at_a_time(registry, monkeypatch):
    async with report_pods(registry) as pods:
        scene = Scene(registry, pods, monkeypatch)
        await scene.publish("db: old", age=9 * 86400)
        await scene.run(age=8 * 86400)
        await scene.publish("db: new", age=3 * 86400 + 400)
        await scene.publish("db: new\npool: 0", age=300)
        await scene.run(state="crashing", number=1)
        described = await scene.describe()
        assert "Version 2: ran for 3 days\n" in described
        assert "Version 1: ran for 5 days, pods started with it" in described
        assert "Version 2 ran for 3 d" in await scene.open()
        await scene.publish("db: new", age=LATER * 5)
        assert "config rollback orders.yml 2" in described
        await scene.run(state="crashing", number=1, age=LATER * 6)
        assert "config rollback orders.yml 1" in await scene.describe()
        assert "orders.yml/history/1" in await scene.open()


@pytest.mark.parametrize(
    ("state", "started", "exited", "running", "is_tried"),
    [
        pytest.param("crashing", 260, 250, None, False, id="waiting-to-restart"),
        pytest.param("crashing", 210, 197, None, False, id="older-container-exits"),
        pytest.param("ready", 210, 197, 0, False, id="recovering"),
        pytest.param("starting", None, None, 0, False, id="replaced"),
        pytest.param("starting", 210, 197, 190, True, id="never-ready"),
        pytest.param("crashing", 190, 180, None, True, id="newer-container-exits"),
    ],
)
async def test_the_next_version_is_offered_only_after_the_rollback_has_failed(
    scene, state, started, exited, running, is_tried
):
    async def report(state, started, exited, running=None):
        pod = make_pod("orders", state=state, age=600 if running is None else running)
        ended = {"exitCode": 1, "startedAt": format_age(started or 0), "finishedAt": format_age(exited or 0)}
        pod["status"]["containerStatuses"][0]["lastState"] = {"terminated": ended} if exited else {}
        await scene.report(pod)

    await scene.publish("db: new", age=400)
    await scene.publish("db: new\npool: 0", age=300)
    await report("crashing", 600, 290)
    await scene.publish("db: new", age=200)
    await report(state, started, exited, running)
    described, page = await scene.describe(), await scene.open()
    assert ("config rollback orders.yml 1" in described) == ("orders.yml/history/1" in page) == is_tried
    for text in (described, page, " ".join((await scene.run_cli("doctor")).split())):
        assert ("has not been tried yet" in text) != is_tried
        assert is_tried or "cannot tell" not in text


async def test_a_rollback_is_offered_if_only_some_instances_fail(registry):
    scene = Scene(registry, None, None)
    await put(registry, CONFIG, "pool: 1")
    async with run_application(registry, "orders"):
        await put(registry, CONFIG, "pool: 0")
        await until(lambda: registry.server.usage.describe_usage(UsageQuestion(reached=["orders"])).reached)
        assert "config rollback" not in await scene.describe()
        path = "/nacos/v1/ns/instance?namespaceId=prod&serviceName=orders&port=80"
        for ip in ("127.0.0.8", "127.0.0.9"):
            await registry.exchange("POST", f"{path}&ip={ip}&metadata=preserved.heart.beat.timeout%3D1000")
        await until(lambda: registry.catalog.get_service(ORDERS).healthy == 1)
        assert "config rollback orders.yml 1" in await scene.describe()
        assert "orders.yml/history/1" in await scene.open()


async def test_a_cleared_change_is_never_called_the_cause(scene):
    await scene.publish("level: debug", age=300)
    await scene.run(age=200, number=1)
    await scene.run("bbb", state="crashing")  # Someone has changed a Secret and restarted the pods.
    diagnosis = " ".join((await scene.run_cli("doctor")).split())
    assert "main suspect" not in diagnosis
    for text in (diagnosis, await scene.describe(), await scene.open(), await scene.open("/console")):
        assert "cannot tell" in text
        assert "does not see Secrets or ordinary ConfigMaps" in text
    assert "If you suspect it anyway: rollbook config rollback" in await scene.describe()
    assert "If you suspect it anyway" in await scene.open()


async def test_a_cleared_fix_is_not_rolled_back_to_the_version_that_it_fixed(scene):
    await scene.publish("pool: 0", age=400)
    await scene.publish("pool: 2", age=300)
    await scene.run(age=200, number=1)
    await scene.run(state="crashing", number=2)
    (suspect,) = (await explain(scene.registry)).suspects
    assert (suspect.is_cleared, suspect.change.version, suspect.previous_version) == (True, 3, 1)
    assert "Roll back to version 1" in await scene.open("/console")


async def test_a_service_whose_instances_are_offline_is_brought_online(scene):
    await scene.publish("level: debug")
    async with run_application(scene.registry, "gateway", calls=["orders"]):
        await scene.run_cli("offline", "orders", scene.old_pod, "-n", "prod")
        await until(lambda: scene.registry.server.registry.outages.find_outage(ORDERS))
        diagnosis = " ".join((await scene.run_cli("doctor")).split())
        assert ("main suspect" in diagnosis, "rollbook online" in diagnosis) == (False, True)
        assert "Bring online" in await scene.open("/console")
        (command,) = re.findall(r"rollbook (online .*)", await scene.describe())
        await scene.run_cli(*shlex.split(command))
        await until(lambda: not scene.registry.server.registry.outages.find_outage(ORDERS))


async def test_a_release_that_registers_under_a_wrong_name_is_listed_under_both(scene):
    async with run_application(scene.registry, "gateway", calls=["orders"]):
        await scene.pods.run_pod("orders", "bbb", image="app:2", services=["order"], age=60)
        await scene.pods.delete_pod(scene.old_pod)
        await until(lambda: scene.registry.server.registry.outages.find_outage(ORDERS))
        suspect = (await explain(scene.registry)).main_suspect
    assert "replicaset/orders-aaa" in suspect.command
    for name in ("orders", "order"):
        assert "app:2" in await scene.run_cli("timeline", name, "-n", "prod", "--kind", "rollout")


async def test_a_new_workload_is_listed_under_the_service_that_it_joins(scene):
    await scene.pods.run_pod("canary", image="app:2", services=["orders"], state="crashing")
    change = (await explain(scene.registry)).main_suspect.change
    assert (change.workload, change.action, change.images) == ("deployment/canary", "rolled_out", ("app:2",))


@pytest.mark.parametrize(
    ("owner", "label", "workload"),
    [
        (
            ("apps.kruise.io/v1beta1", "StatefulSet", "db"),
            "controller-revision-hash",
            "statefulset.apps.kruise.io/db",
        ),
        (("apps.kruise.io/v1alpha1", "CloneSet", "db"), "controller-revision-hash", "cloneset/db"),
        (("apps/v1", "ReplicaSet", "db"), "rollouts-pod-template-hash", "rollout/db"),
    ],
)
async def test_another_controller_gets_no_command_even_if_it_updates_a_pod_in_place(
    scene, owner, label, workload
):
    async def report(revision, state):
        pod = make_pod("db", image=revision, state=state, age=7200)
        pod["metadata"]["labels"] = {label: revision}
        pod["metadata"]["ownerReferences"][0] |= dict(zip(("apiVersion", "kind", "name"), owner, strict=True))
        await scene.pods.report_pod(pod, services=["db"])

    await report("aaa", "ready")
    await report("bbb", "ready")  # The old container runs until the kubelet replaces it.
    await report("bbb", "bad-image")
    (suspect,) = (await explain(scene.registry, "db")).suspects
    assert (suspect.change.workload, suspect.command, suspect.working_revision) == (workload, "", "aaa")
    assert (suspect.is_cleared, suspect.change.at > time.time() - 3600) == (False, True)


async def test_a_healthy_service_shows_its_latest_changes(scene):
    await scene.run("bbb", image="app:2", age=60)
    await scene.publish("feature: broken")
    assert summarize((await explain(scene.registry)).latest_changes) == [(CONFIG, False), (ROLLOUT, True)]
    for text in (await scene.describe(), await scene.open()):
        assert "Latest rollouts and configuration changes" in text
        assert "cannot see whether calls succeed" in text
        assert "app:2" in text


async def test_an_evicted_pod_does_not_keep_its_workload_failing(scene):
    await scene.run(state="evicted", age=2 * 86400, number=1)
    assert (await explain(scene.registry)).failure is None


async def wait_for_call(registry, caller):
    await until(lambda: registry.server.usage.describe_usage(UsageQuestion(callers=[caller])).calls)


async def test_a_cascade_is_traced_to_its_root_after_the_callers_are_gone(tmp_path):
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, etcd_endpoints=(url,), **SETTINGS) as group,
    ):
        first, second, third = await group.ready()
        async with report_pods(first) as pods:
            for name in ("orders", "checkout", "gateway"):
                await pods.run_pod(name, services=[name], age=600)
            async with (
                run_application(second, "checkout", calls=["orders"]),
                run_application(second, "gateway", calls=["checkout"]),
            ):
                await wait_for_call(second, "checkout")
                await wait_for_call(second, "gateway")
            await pods.run_pod("gateway", "bbb", services=["gateway"], image="harmless:2", age=60)
            await pods.run_pod("orders", "bbb", image="app:2", state="crashing")
            await pods.run_pod("checkout", state="crashing", age=600)
            await pods.run_pod("gateway", "bbb", image="harmless:2", state="crashing", age=60)

            found = await explain(third, "gateway")
            assert [each.service for each in found.failed_dependencies] == ["orders", "checkout"]
            assert (await explain(third)).failed_dependencies == []
            scene = Scene(third, pods, None)
            described = await scene.describe("gateway")
            assert described.index("@@orders since") < described.index("harmless:2")
            overview = await scene.open("/console")
            assert overview.count('class="incident"') == 1
            assert overview.index("app:2") < overview.index("harmless:2")


async def test_a_nacos_pod_that_calls_through_its_sidecar_is_linked_to_its_dependency(scene):
    registry, pods = scene.registry, scene.pods
    uid = await pods.run_pod("gateway", age=600)
    pods._client.put(make_pod_report(uid, "10.0.0.2", ReportedState.READY))
    sidecar = Client(registry.address)
    sidecar._describe_client(pod=uid)
    async with run_application(registry, "gateway"), sidecar:
        await sidecar.subscribe("orders", namespace="prod")
        await wait_for_call(registry, "gateway")
    await pods.run_pod("orders", state="crashing", age=600)
    await pods.run_pod("gateway", state="crashing", age=600)
    assert [each.key for each in (await explain(registry, "gateway")).failed_dependencies] == [ORDERS]


async def test_only_a_dependency_that_stopped_first_is_named(scene):
    registry, pods = scene.registry, scene.pods
    await pods.run_pod("gateway", services=["gateway"], age=600)
    async with run_application(registry, "gateway", calls=["orders"]):
        await wait_for_call(registry, "gateway")
    failed = await pods.run_pod("gateway", state="bad-image", age=60, number=1)
    await pods.delete_pod(scene.old_pod)
    assert (await explain(registry, "gateway")).failed_dependencies == []
    await pods.delete_pod(failed)
    await pods.run_pod("gateway", state="crashing", age=600)
    assert [each.key for each in (await explain(registry, "gateway")).failed_dependencies] == [ORDERS]

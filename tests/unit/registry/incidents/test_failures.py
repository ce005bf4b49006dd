"""Failing services and their suspects, as the API reports them."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest
from tests.support.console.incident import COMMON, ORDERS, SETTINGS, put, run_application
from tests.support.registry.replicas import replicas
from tests.support.registry.workloads import report_pods
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook.model.configs import make_config_key
from rollbook_registry.configs.core.gray_release_matching import ANY_CLIENT
from rollbook_registry.incidents import usage
from rollbook_registry.incidents.core.reports import UsageQuestion

pytestmark = pytest.mark.slow

CRASHING = "CrashLoopBackOff"
UNDO = (
    "kubectl rollout undo deployment/orders -n shop --to-revision=$(kubectl get replicaset/orders-aaa "
    r"'-o=jsonpath={.metadata.annotations.deployment\.kubernetes\.io/revision}' -n shop)"
)


@pytest.fixture
async def registry(start):
    registry = await start(**SETTINGS, expiry_tick=0.02)
    registry.server.registry.complete_initial_sync()
    return registry


@pytest.fixture
async def pods(registry):
    async with report_pods(registry) as cluster:
        yield cluster


async def get(registry, path):
    status, body, _ = await registry.request("GET", path)
    assert status == 200, body
    return body


async def list_failing(registry):
    return [failure["service"] for failure in (await get(registry, "/failures"))["failures"]]


async def list_suspects(registry, service="orders"):
    found = await get(registry, f"/services/{service}/suspects?namespace=prod")
    return [(s["change"]["name"], s["command"] or s["previous_version"]) for s in found["suspects"]]


async def list_rollouts(registry):
    rows = (await get(registry, "/timeline?kind=rollout"))["rows"]
    return sorted(entry["action"] for row in rows for entry in row["entries"])


async def read_at_startup(registry, uid, data_id, group="DEFAULT_GROUP"):
    client = ANY_CLIENT._replace(id=f"pod:{uid}", started_at=1.0)
    await registry.server.configs.read_config(make_config_key(data_id, namespace="prod", group=group), client)


async def wait_until_reached(registry, service, count):
    question = UsageQuestion(reached=[service])
    await until(lambda: len(registry.server.usage.describe_usage(question).reached) == count)


async def test_a_restart_that_crashes_is_blamed_on_the_configuration_through_any_replica(tmp_path):
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path, etcd_endpoints=(url,), **SETTINGS) as group,
    ):
        first, second, third = await group.ready()
        async with report_pods(first) as pods:
            await pods.run_pod("orders", services=["orders"], age=600)
            for size in (10, "ten"):
                await put(third, "orders.yml", f"pool: {size}")
            uid = await pods.run_pod("orders", "bbb", state=CRASHING)
            await read_at_startup(second, uid, "orders.yml")
            (failure,) = (await get(third, "/failures"))["failures"]
            assert [(pod["name"], pod["detail"]) for pod in failure["pods"]] == [(uid, "exit code 1")]
            assert await list_suspects(third) == [("orders.yml", 1), ("orders", UNDO)]
            assert await list_rollouts(third) == ["restarted"]
            assert (await get(third, "/outages"))["outages"] == []
            assert first.server.usage.pod_health.describe_pods([uid]).pods[uid].details is None


@pytest.mark.parametrize("state", [CRASHING, "ImagePullBackOff"])
async def test_a_bad_image_comes_before_an_earlier_change(registry, pods, state):
    await pods.run_pod("orders", services=["orders"], age=600)
    for level in ("info", "debug"):
        await put(registry, "orders.yml", f"level: {level}")
    uid = await pods.run_pod("orders", "bbb", image="app:2", state=state)
    await read_at_startup(registry, uid, "orders.yml")
    configs = [("orders.yml", 1)] if state == CRASHING else []
    assert await list_suspects(registry) == [("orders", UNDO), *configs]
    await pods.run_pod("orders", services=["orders"], number=1)
    assert await list_rollouts(registry) == ["rolled_out"], "a new pod of the old revision is not an undo"
    await pods.delete_pod(uid)
    assert await list_failing(registry) == []
    assert await list_rollouts(registry) == ["rolled_out", "rollout_undone"]


async def test_the_metadata_that_dubbo_publishes_is_not_a_suspect(registry, pods):
    names = "orders.yml", "shop.Orders:::provider:orders"
    for name, version in itertools.product(names, "12"):
        await put(registry, name, f"version: {version}")
    uid = await pods.run_pod("orders", services=["orders"], state=CRASHING)
    for name in names:
        await read_at_startup(registry, uid, name)
    assert await list_suspects(registry) == [("orders.yml", 1)]


@pytest.mark.parametrize(
    ("name", "content", "is_suspect"),
    [("pricing.lua", "return %s", True), ("orders", '{"services":%s}', False)],
)
async def test_the_content_decides_whether_a_name_like_dubbos_is_a_suspect(
    registry, pods, name, content, is_suspect
):
    for version in "12":
        await put(registry, name, content % version, "group=100001")
    uid = await pods.run_pod("orders", services=["orders"], state=CRASHING)
    await read_at_startup(registry, uid, name, group="100001")
    assert await list_suspects(registry) == ([(name, 1)] if is_suspect else [])


@pytest.mark.parametrize("second_image", ["app:2", "app:3"])
async def test_the_undo_skips_a_revision_that_also_failed(registry, pods, second_image):
    await pods.run_pod("orders", services=["orders"], age=600)
    failed = await pods.run_pod("orders", "bbb", image="app:2", state=CRASHING, age=60)
    await pods.run_pod("orders", "ccc", image=second_image, state=CRASHING)
    await pods.delete_pod(failed)
    assert await list_suspects(registry) == [("orders", UNDO)] * 2


async def test_the_undo_of_a_stateful_set_deletes_the_stuck_pod(registry, pods):
    await pods.run_pod("orders", stateful=True, age=600)
    await pods.run_pod("orders", "bbb", stateful=True, image="app:2", state=CRASHING)
    ((_, command),) = await list_suspects(registry)
    assert "controllerrevision/orders-aaa" in command
    assert command.endswith(" && kubectl delete pod orders-0 -n shop")


async def test_a_failure_lasts_until_a_replacement_pod_is_ready(registry, pods):
    failed = await pods.run_pod("orders", state=CRASHING)
    await pods.run_pod("orders", state="starting", number=1)
    await pods.delete_pod(failed)
    assert await list_failing(registry) == ["orders"]
    await pods.run_pod("orders", number=1)
    assert await list_failing(registry) == []


async def test_a_workload_keeps_its_services_after_its_old_pods_are_gone(registry, pods):
    await pods.delete_pod(await pods.run_pod("backend", services=["orders", "providers:Orders::"], age=600))
    await pods.run_pod("backend", "bbb", image="app:2", state=CRASHING)
    assert await list_failing(registry) == ["orders"]
    assert len(await list_suspects(registry, "providers:Orders::")) == 1


async def test_a_worker_without_a_service_is_reported_under_its_own_name(registry, pods):
    uid = await pods.run_pod("worker", age=600)
    for size in (10, 0):
        await put(registry, "worker.yml", f"threads: {size}")
    await read_at_startup(registry, uid, "worker.yml")
    await pods.run_pod("worker", age=600, state=CRASHING)
    assert await list_suspects(registry, "worker") == [("worker.yml", 1)]


async def test_neither_a_scale_to_zero_nor_an_ordinary_start_is_a_failure(registry, pods):
    uid = await pods.run_pod("orders", services=["orders"], age=600)
    async with run_application(registry, "gateway", calls=["orders"]):
        await pods.delete_pod(uid)
        await until(lambda: registry.server.registry.outages.find_outage(ORDERS))
        assert await list_failing(registry) == []
    await until(lambda: not registry.server.registry.outages.find_outage(ORDERS))
    await pods.run_pod("orders", services=["orders"], state="starting", number=1)
    assert (await list_failing(registry), await list_rollouts(registry)) == ([], [])
    await pods.run_pod("orders", services=["orders"], state="starting", number=1, age=200)
    assert await list_failing(registry) == ["orders"]


async def test_a_service_without_callers_fails_when_it_loses_its_healthy_instances(registry):
    path = "/nacos/v1/ns/instance?namespaceId=prod&serviceName=legacy&ip=127.0.0.9&port=80"
    await registry.exchange("POST", f"{path}&metadata=preserved.heart.beat.timeout%3D1000")
    service = registry.catalog.get_service(ORDERS._replace(name="legacy"))
    await until(lambda: not service.healthy)
    assert await list_failing(registry) == ["legacy"]
    assert (await get(registry, "/outages"))["outages"] == []


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("pool: -1", [("common.yml", 1), ("orders.yml", 3)]),
        ("pool:\n\tsize: 1", [("orders.yml", 3), ("common.yml", 1)]),
    ],
)
async def test_broken_content_comes_first_and_a_shared_change_keeps_its_place(registry, content, expected):
    await put(registry, "orders.yml", "pool: 10")
    await put(registry, "common.yml", COMMON)
    async with run_application(registry, "gateway", calls=["orders"]):
        async with run_application(registry, "orders"):
            for text in ("pool: 0", "pool: 10", content):
                await put(registry, "orders.yml", text)
            await put(registry, "common.yml", "harmless: true")
            await wait_until_reached(registry, "orders", 2)
        await until(lambda: registry.server.registry.outages.find_outage(ORDERS))

        async def has_expected_order():
            return await list_suspects(registry) == expected

        await until(has_expected_order)  # The syntax is checked in the background.


async def test_an_unknown_kind_is_rejected(registry):
    assert (await registry.problem("GET", "/timeline?kind=pods"))["field"] == "kind"


@pytest.mark.parametrize(("cost", "pause"), [(0.01, 3.0), (10.0, 60.0)])
async def test_the_pause_after_a_scan_is_limited_and_ignores_other_tasks(monkeypatch, cost, pause):
    used = []
    clocks = SimpleNamespace(thread_time=lambda: sum(used), perf_counter=itertools.count().__next__)
    monkeypatch.setattr("rollbook_common.program.pacing.time", clocks)

    def scan():
        for _ in range(3):
            used.append(cost)
            asyncio.get_running_loop().call_soon(used.append, 5.0)
            yield

    assert await usage._run_scan(scan()) == (None, pytest.approx(pause))

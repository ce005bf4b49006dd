"""The operator, a sidecar, and the registry make the instances of a Nacos client follow its pod."""

import asyncio
import contextlib
import datetime as dt

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs
from tests.support import timeouts
from tests.support.kubernetes.injected_pods import SETTINGS, apply
from tests.support.kubernetes.rollbook_processes import pod_at, sidecar_variables, until
from tests.support.nacos.bridged_registries import Sides
from tests.support.nacos.grpc_client import connected, ports
from tests.support.network.ports import free_port
from tests.support.registry.catalog import ORDERS, an_entry
from tests.support.registry.replicas import replicas

from rollbook.model.protect_threshold import eligible
from rollbook.model.records import ServiceSettings
from rollbook_cli.commands import main as cli
from rollbook_common.kubernetes.pod_report_format import READINESS_TTL, ReportedState, make_pod_report
from rollbook_operator.webhook.core.injection import inject_sidecar
from rollbook_registry.naming.model.record_kinds import ServiceSettingsChange
from rollbook_registry.runtime.essential_tasks import stop_task

pytestmark = pytest.mark.slow

POD_PORT, OTHER_PORT = 8080, 8081
SPRING = {"preserved.register.source": "SPRING_CLOUD"}


async def run_cli(*arguments):
    # The runner replaces standard output, so the logs of the other components would end up in its result.
    with capture_logs():
        result = await asyncio.to_thread(CliRunner().invoke, cli, arguments, catch_exceptions=False)
    return result.output


class Scene:
    """Two replicas, an operator, and one healthy instance outside Kubernetes.

    The operator and the sidecar use the first replica, and all Nacos clients use the second.
    """

    def __init__(self, launcher, stack, first, second):
        self.launcher, self.kube, self._stack = launcher, launcher.kube, stack
        self.first, self.second = first, second
        first.http_port = first.server.http_port

    async def start(self):
        self.operator = await self.launcher.in_process_operator(self.first, "--reconcile-interval=1s")
        self.other = await self.connect()
        await self.other.register(OTHER_PORT)

    async def connect(self):
        client = await self._stack.enter_async_context(connected(self.second.server.grpc_port))
        self._stack.push_async_callback(stop_task, asyncio.create_task(client.keep_alive()))
        return client

    async def create_pod(self, *, ready=True, kinds="dubbo", **annotations):
        pod = pod_at("orders-1", POD_PORT)
        annotations = {"nacos-client": kinds, "linger": "100ms", **annotations}
        pod["metadata"]["annotations"] = {f"rollbook.io/{name}": value for name, value in annotations.items()}
        self.pod = apply(pod, inject_sidecar(pod, SETTINGS, "secret").patch)
        self.set_ready(ready)
        await timeouts.until(lambda: self.second.catalog.groups.nacos_pods.by_address)

    def set_ready(self, ready):
        # The pod as a whole is not ready, as if its sidecar were restarting.
        status = {"conditions": [], "containerStatuses": [{"name": "app", "ready": ready}]}
        self.pod = self.kube.put(self.pod | {"status": self.pod["status"] | status})

    def set_time(self, field, seconds):
        at = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds)
        self.pod = self.kube.put(self.pod | {"metadata": self.pod["metadata"] | {field: at.isoformat()}})

    async def start_application(self, **fields):
        application = await self.connect()
        await application.register(POD_PORT, ip="127.0.0.1", **fields)
        return application

    async def start_sidecar(self, **variables):
        self.hooks_port = free_port()
        variables |= {
            "HOOKS_PORT": str(self.hooks_port),
            "HOOKS_HOST": "127.0.0.1",
            "REGISTRY": self.first.address,
        }
        sidecar = await self.launcher.in_process_sidecar(
            self.first, **sidecar_variables(self.pod) | variables
        )
        await until(lambda: sidecar.instances("orders"), bool, "the sidecar is connected")
        return sidecar

    async def call_hook(self, name):
        url = f"http://127.0.0.1:{self.hooks_port}/drain/{name}"
        async with self.launcher.http.get(url, headers={"X-Rollbook-Drain": "secret"}) as response:
            return (await response.json()).get("outcome")

    async def offered(self):
        return ports((await self.other.about("ServiceQueryRequest"))[1]["serviceInfo"])

    async def wait_until_offered(self, *wanted):
        await until(self.offered, lambda seen: seen == list(wanted), f"the ports {wanted}")

    async def wait_for_event(self, reason):
        await timeouts.until(lambda: any(event["reason"] == reason for event in self.kube.events))

    async def run_cli(self, *arguments):
        return await run_cli("--at", self.first.url, *arguments)


@pytest.fixture
async def scene(launcher, tmp_path):
    expiry = {"unhealthy_after": timeouts.NEVER / 2, "remove_after": timeouts.NEVER}
    async with (
        replicas(tmp_path, 2, nacos_grpc=True, grpc_port=0, **expiry) as group,
        contextlib.AsyncExitStack() as stack,
    ):
        scene = Scene(launcher, stack, *await group.ready())
        await timeouts.until(lambda: scene.second.server.grpc_port)
        await scene.start()
        yield scene


async def test_instance_is_offered_only_between_readiness_and_termination(scene):
    await scene.create_pod(ready=False)
    await scene.start_sidecar()
    await scene.start_application()
    assert await scene.offered() == [OTHER_PORT]
    assert "its pod shop/orders-1 is not ready" in await scene.run_cli("explain", "orders", "orders-1")
    page = await scene.first.text("/console/services/public/DEFAULT_GROUP/orders")
    assert "ts pod shop/orders-1 is not ready" in page
    scene.set_ready(True)
    await scene.wait_until_offered(POD_PORT, OTHER_PORT)

    caller = await scene.connect()
    await caller.subscribe()
    await scene.call_hook("self")
    drain = asyncio.create_task(scene.call_hook("wait"))
    scene.set_time("deletionTimestamp", 30)
    _, push = await caller.hear("NotifySubscriberRequest")
    assert ports(push["serviceInfo"]) == [OTHER_PORT]
    assert not (await asyncio.wait([drain], timeout=1))[0], "the drain did not wait for the caller"
    await caller.acknowledge(push["requestId"])
    assert await drain == "acknowledged"

    # A pod that is stuck long after its grace period no longer affects its address.
    scene.set_time("deletionTimestamp", -29)
    await scene.wait_until_offered(POD_PORT, OTHER_PORT)


async def test_sidecar_drains_without_the_operator_and_lets_a_restarted_container_serve(scene):
    await scene.create_pod()
    sidecar = await scene.start_sidecar()
    assert await scene.call_hook("wait") == "nothing"
    application = await scene.start_application()
    assert await scene.call_hook("wait?auxiliary") == "nothing"
    assert await scene.offered() == [POD_PORT, OTHER_PORT]
    await scene.operator.end()
    assert await scene.call_hook("wait") == "acknowledged"
    assert await scene.offered() == [OTHER_PORT]
    await application.close()
    pods = scene.second.catalog.groups.nacos_pods
    await timeouts.until(
        lambda: pods.find_pod_at("127.0.0.1").sidecar_reports[0].entry.metadata["state"] == "stopped"
    )
    await scene.start_application()
    await scene.wait_until_offered(POD_PORT, OTHER_PORT)
    await scene.call_hook("self")
    assert await scene.call_hook("wait?auxiliary") == "acknowledged"
    await sidecar.end()
    assert await scene.offered() == [OTHER_PORT]


async def test_readiness_applies_for_as_long_as_the_operator_sends_heartbeats(scene):
    await scene.create_pod(ready=False)
    await scene.start_application()
    service = scene.second.catalog.get_service(ORDERS)
    version = service.version
    await asyncio.sleep(READINESS_TTL + 1)
    assert (service.healthy, service.version) == (1, version)
    await scene.operator.end()
    await timeouts.until(lambda: service.healthy == 2)


async def test_pod_is_served_after_the_operator_is_lost_together_with_its_replica(tmp_path):
    async with replicas(tmp_path, 3, orphan_ttl=600, unhealthy_after=600, remove_after=1200) as group:
        first, *others = await group.ready()
        operator = await first.client(kind="operator", epoch=1)
        operator.put(make_pod_report("pod", "10.0.0.1", ReportedState.UNREADY))
        (await others[0].client()).put(an_entry())

        def count_healthy():
            return [(service := r.catalog.get_service(ORDERS)) and service.healthy for r in others]

        await timeouts.until(lambda: count_healthy() == [0, 0])
        first.halt_replication()
        await timeouts.until(lambda: count_healthy() == [1, 1])


async def test_only_a_pod_that_has_been_ready_counts_toward_the_protection_threshold(scene):
    settings = ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=0.5))
    scene.second.core.apply(
        lambda catalog, now: catalog.record_changes.apply_durable_records([settings], now)
    )
    await scene.create_pod(ready=False, **{"readiness-gate": "false"})
    await scene.start_application()
    assert await scene.offered() == [OTHER_PORT]
    await scene.wait_for_event("NoReadinessProbe")
    scene.set_ready(True)
    await scene.wait_until_offered(POD_PORT, OTHER_PORT)
    scene.set_ready(False)
    await timeouts.until(lambda: scene.second.catalog.get_service(ORDERS).healthy == 1)
    assert await scene.offered() == [POD_PORT, OTHER_PORT]


@pytest.mark.parametrize("is_pod", [False, True])
async def test_drained_instance_receives_no_calls_at_the_protection_threshold(scene, application, is_pod):
    def find_eligible_ports():
        service = scene.second.catalog.get_service(ORDERS)
        return sorted(i.port for i in eligible(list(service.instances.values()), 1.0))

    settings = ServiceSettingsChange(ORDERS, ServiceSettings(protect_threshold=1.0))
    scene.second.core.apply(
        lambda catalog, now: catalog.record_changes.apply_durable_records([settings], now)
    )
    pod = pod_at("orders-1", application.port)
    scene.pod = apply(pod, inject_sidecar(pod, SETTINGS, "secret").patch)
    if is_pod:
        scene.kube.put(scene.pod)
    await scene.start_sidecar(LINGER="100ms", GRACE_PERIOD="3s", **{} if is_pod else {"OWNER": ""})
    await timeouts.until(lambda: scene.second.catalog.get_service(ORDERS).healthy == 2)
    assert await scene.call_hook("wait") == "acknowledged"
    assert await scene.offered() == find_eligible_ports() == [OTHER_PORT]
    # The application is never stopped, so it returns to service after the grace period.
    await timeouts.until(lambda: find_eligible_ports() == [OTHER_PORT, application.port])


async def test_pod_that_is_not_connected_gets_an_event_and_a_warning_from_doctor(scene):
    await scene.create_pod()
    scene.set_time("creationTimestamp", -61)
    running = {"startedAt": scene.pod["metadata"]["creationTimestamp"]}
    status = {"containerStatuses": [{"name": "app", "ready": True, "state": {"running": running}}]}
    scene.kube.put(scene.pod | {"status": scene.pod["status"] | status})
    await scene.other.close()  # the registry would take this client for the pod's application
    for replica in (scene.first, scene.second):
        replica.server.nacos_context.relayed_pods.recorded_since -= 120
    await scene.wait_for_event("NotConnected")
    assert "pod shop/orders-1: the application's Nacos client has not" in await scene.run_cli("doctor")


async def test_drain_of_a_pod_that_the_operator_has_not_reported_does_not_succeed(scene):
    await scene.create_pod()
    await scene.start_sidecar(OWNER="unreported", DRAIN_TIMEOUT="1s")
    await scene.start_application()
    assert await scene.call_hook("wait") == "timeout"


async def test_gate_waits_for_an_instance_at_the_address_of_the_pod(scene):
    def is_gate_open():
        return scene.kube.count("PATCH", "/api/v1/namespaces/shop/pods/orders-1/status")

    await scene.create_pod(**{"readiness-gate": "true"})
    # The other instance was registered from the pod's address, but under a different one.
    await scene.wait_for_event("ForeignAddress")
    assert "pod shop/orders-1: the application registered" in await scene.run_cli("doctor")
    disabled = await scene.start_application(enabled=False)
    await asyncio.sleep(4)
    assert not is_gate_open()
    await disabled.close()
    await scene.start_application()
    await timeouts.until(is_gate_open)


async def test_host_network_pod_gets_a_warning_and_stays_in_service(scene):
    pod = pod_at("orders-1", POD_PORT)
    pod["metadata"]["annotations"] = {"rollbook.io/nacos-client": "spring"}
    pod["spec"]["hostNetwork"], pod["status"]["conditions"] = True, []
    scene.kube.put(pod)
    await scene.wait_for_event("HostNetwork")
    await scene.start_application()
    assert await scene.offered() == [POD_PORT, OTHER_PORT]


async def test_doctor_names_spring_callers_until_their_pod_is_annotated(scene):
    async def callers():
        return (await scene.first.request("GET", "/client-problems"))[1]["spring_callers"]

    application = await scene.start_application(service="gateway", metadata=SPRING)
    await application.subscribe("gateway")
    assert await callers() == []
    await application.subscribe("orders")
    assert "gateway (at 127.0.0.1)" in await scene.run_cli("doctor")
    await scene.create_pod(kinds="spring")
    assert await callers() == []


async def test_linger_that_exceeds_the_grace_period_keeps_the_instance_out_of_service(scene, application):
    await scene.create_pod(linger="4s", register="true", service="orders", port=str(application.port))
    scene.pod = scene.kube.put(scene.pod | {"status": pod_at("orders-1", 1)["status"]})
    await scene.start_sidecar(GRACE_PERIOD="2s")
    await (await scene.connect()).register(application.port, ip="127.0.0.1")
    await scene.wait_until_offered(OTHER_PORT, application.port)
    caller = await scene.connect()
    await caller.subscribe()
    drain = asyncio.create_task(scene.call_hook("wait"))
    assert ports(await caller.pushed()) == [OTHER_PORT]
    # The pod has two instances, whose changes can arrive in separate pushes. The drain waits for both.
    while ports(await caller.pushed()) == [OTHER_PORT]:
        pass
    # The application is never stopped, so it returns to service, but only after the drain has ended.
    await timeouts.until(lambda: scene.second.catalog.get_service(ORDERS).healthy == 2)
    assert drain.result() == "acknowledged"


@pytest.mark.thorough
async def test_bridge_exports_only_while_the_pod_is_ready_and_overrides_end_with_the_pod(launcher, tmp_path):
    async def get(registry, path):
        async with launcher.http.get(f"http://127.0.0.1:{registry.http_port}{path}") as response:
            return await response.json()

    async def wait_for_exports(count):
        await until(
            lambda: get(sides.remote, "/services/orders"),
            lambda seen: len(seen["instances"]) == count,
            f"{count} exports",
        )

    async def take_offline():
        url = f"http://127.0.0.1:{sides.local.http_port}/nacos/v1/ns/instance"
        query = {"serviceName": "orders", "ip": "127.0.0.1", "port": POD_PORT, "enabled": "false"}
        async with launcher.http.put(url, params=query) as response:
            assert response.ok

    async def wait_for_no_overrides():
        await until(
            lambda: get(sides.local, "/overrides"), lambda seen: not seen["overrides"], "no overrides"
        )

    pod = pod_at("orders-1", POD_PORT)
    pod["metadata"]["annotations"] = {"rollbook.io/nacos-client": "other"}
    async with Sides(tmp_path) as sides:
        await launcher.in_process_operator(sides.local)
        await sides.bridge()
        (await sides.client(sides.local)).put(an_entry(POD_PORT, ip="127.0.0.1"))
        await wait_for_exports(1)
        launcher.kube.put(pod | {"status": pod["status"] | {"conditions": []}})
        await wait_for_exports(0)
        launcher.kube.put(pod)
        await wait_for_exports(1)

        at = f"--at=127.0.0.1:{sides.local.http_port}"
        await run_cli(at, "offline", "orders", "orders-1")
        assert (await get(sides.local, "/overrides"))["overrides"]
        launcher.kube.delete("shop", "orders-1")
        await wait_for_no_overrides()
        await take_offline()
        later = (dt.datetime.now(dt.UTC) + dt.timedelta(minutes=1)).isoformat()
        launcher.kube.put(pod | {"metadata": pod["metadata"] | {"uid": "next", "creationTimestamp": later}})
        await wait_for_no_overrides()


async def test_the_nodes_zone_reaches_every_replica_without_changing_the_instance_cluster(scene):
    def list_zones(replica):
        instances = replica.catalog.get_service(ORDERS).instances.values()
        return sorted((each.port, each.cluster, each.zone) for each in instances)

    await scene.create_pod()
    await scene.start_application()
    expected = [(POD_PORT, "DEFAULT", "zone-a"), (OTHER_PORT, "DEFAULT", "")]
    await timeouts.until(lambda: list_zones(scene.first) == list_zones(scene.second) == expected)
    for replica in (scene.first, scene.second):
        assert replica.catalog.groups.nacos_pods.placements.ready_pods == {"shop/pod/orders-1": {"zone-a": 1}}

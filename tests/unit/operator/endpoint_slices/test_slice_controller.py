"""The operator maintains EndpointSlices, with a real registry and an emulated API server."""

import asyncio
import contextlib
import itertools
import subprocess
import sys

import pytest
from aiohttp.test_utils import TestServer
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.fake_endpoint_slices import (
    MANAGED_BY,
    SERVICES,
    SLICES,
    SliceKube,
    list_endpoints,
    make_service,
)
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.network.ports import free_port
from tests.support.registry.catalog import an_entry
from tests.support.registry.servers import starter
from tests.support.timeouts import NEVER, TIMEOUT, until

from rollbook.errors import Problem
from rollbook_operator import retry
from rollbook_operator.app import OperatorApp
from rollbook_operator.endpoint_slices import controller
from rollbook_operator.registry_client import RegistryClient
from rollbook_operator.settings import OperatorSettings
from rollbook_registry.api.sessions.core import message_handlers
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.discovery.subscriptions import subscriptions

pytestmark = pytest.mark.slow

SHOP_SLICES = "/apis/discovery.k8s.io/v1/namespaces/shop/endpointslices"
SLOW_EXPIRY = {"unhealthy_after": 600.0, "remove_after": 1200.0}
VALID = {"rollbook.io/endpoints-from": "orders"}
TERMINATING = {"metadata__deletionTimestamp": "2026-01-01T00:00:00Z"}
TYPO = VALID | {"rollbook.io/namspace": "prod"}


@pytest.fixture
async def kube_server(monkeypatch):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.01)
    fake = SliceKube()
    async with TestServer(fake.app(), host="127.0.0.1") as server:
        fake.url = str(server.make_url("")).rstrip("/")
        yield fake
        fake.end_watches()


class Scene:
    def __init__(self, kube, api, directory):
        self.kube, self.api, self.directory = kube, api, directory
        self.registry = self.provider = None
        self.token = "anybody"
        self._numbers = itertools.count()

    @contextlib.asynccontextmanager
    async def running_registry(self, *, settled=True, **settings):
        # Each registry starts without the snapshots of its predecessor.
        async with starter(self.directory / f"registry-{next(self._numbers)}") as start:
            self.registry = await start(**SLOW_EXPIRY, **settings)
            if settled:
                self.registry.core.complete_initial_sync()
            self.provider = await self.registry.client(token=lambda: self.token)
            yield self.registry

    @contextlib.asynccontextmanager
    async def running_operator(self, **settings):
        (self.directory / "token").write_text(self.token)
        chosen = OperatorSettings(
            registry=(self.registry.address,),
            registry_http_port=self.registry.server.http_port,
            token_file=self.directory / "token",
            pod_namespace="rollbook",
            health_port=0,
            **{"endpoint_slices": True, **settings},
        )
        operator = OperatorApp(chosen, self.kube, health_host="127.0.0.1")
        task = asyncio.create_task(operator.run_until_stopped())
        try:
            yield operator
        finally:
            operator.stop()
            await task

    async def register(self, *ips, **fields):
        entries = [an_entry(ip=ip, **fields) for ip in ips]
        self.provider.put(*entries)
        await self.provider.confirmed(*(entry.ref for entry in entries))

    async def expect(self, *ips, service="orders"):
        await until(lambda: [e[0] for e in list_endpoints(self.api.slices(service))] == sorted(ips))

    async def expect_empty_slice(self):
        await until(lambda: [item["endpoints"] for item in self.api.slices()] == [[]])

    def put_pod(self, number, *, ready=True, **fields):
        ip, conditions = f"10.1.0.{number}", [{"type": "Ready", "status": str(ready)}]
        status = {"status__podIP": ip, "status__podIPs": [{"ip": ip}], "status__conditions": conditions}
        self.api.put(make_pod(f"orders-{number}", **status, **fields))

    async def catch_up(self):
        """Wait until the controller has handled the earlier changes, by giving it something to report."""
        for _ in range(3):
            name = f"marker-{next(self._numbers)}"
            self.api.store(make_service(name, type="ExternalName"))
            await until(lambda name=name: any(e["regarding"]["name"] == name for e in self.api.events))


@pytest.fixture
def scene(kube, kube_server, tmp_path):
    kube_server.store(make_service())
    return Scene(kube, kube_server, tmp_path)


@pytest.fixture
async def operator(scene):
    """A running operator that has written the slice of one instance."""
    async with scene.running_registry(), scene.running_operator() as operator:
        await scene.register("10.0.0.1")
        await scene.expect("10.0.0.1")
        yield operator


def read_metric(operator, name, **labels):
    return operator.metrics.collector.get_sample_value(f"rollbook_operator_endpoint_slice_{name}", labels)


async def test_slices_are_kept_in_sync_with_the_registry(scene, operator):
    await scene.register("10.0.0.2", "127.0.0.1")
    await scene.expect("10.0.0.1", "10.0.0.2")
    assert "127.0.0.1:8080" in (await until(lambda: scene.api.notes("InstancesSkipped")))[0]
    assert (read_metric(operator, "services"), read_metric(operator, "skipped_instances")) == (1, 1)
    await scene.register("10.0.0.2", alive=False)
    await scene.expect("10.0.0.1")
    await scene.registry.request("PUT", "/services/orders/settings", json={"protect_threshold": 0.9})
    await scene.expect("10.0.0.1", "10.0.0.2")
    await scene.provider.aclose()
    await scene.expect_empty_slice()
    assert scene.api.conditions("10.0.0.1") == [{"ready", "serving"}, {"terminating"}]
    assert scene.api.writes == ["POST", *["PUT"] * 5]
    await until(lambda: read_metric(operator, "writes_total", operation="update") == 5)


async def test_a_subset_at_zero_percent_is_ready_only_as_a_last_resort(scene, operator):
    async def set_split(percent):
        body = {"balancing": {"split": [{"selector": "version=v2", "percent": percent}]}}
        await scene.registry.request("PUT", "/services/orders/settings", json=body)

    await scene.register("10.0.0.1")
    await scene.register("10.0.0.2", metadata={"version": "v2"})
    for percent, ready in ((0, ["10.0.0.1"]), (5, ["10.0.0.1", "10.0.0.2"]), (100, ["10.0.0.2"])):
        await set_split(percent)
        await scene.expect(*ready)
    await scene.register("10.0.0.2", metadata={"version": "v2"}, alive=False)
    await scene.expect("10.0.0.1")
    scene.api.store(make_service(publishNotReadyAddresses=True))
    await scene.expect("10.0.0.2")


async def test_a_new_operator_follows_a_policy_that_a_new_registry_does_not_have_yet(scene, monkeypatch):
    async def fail(*_):
        raise Problem("not_ready", "the policy cannot be written yet")

    monkeypatch.setattr(RegistryClient, "save_service_settings", fail)
    scene.api.custom.install("servicepolicies")
    split = [{"selector": "version=v2", "percent": 0}]
    scene.api.custom.put("servicepolicies", "orders", {"service": "orders", "balancing": {"split": split}})
    async with scene.running_registry(settled=False):
        await scene.register("10.0.0.1")
        await scene.register("10.0.0.2", metadata={"version": "v2"})
        async with scene.running_operator():
            await scene.expect("10.0.0.1")
            assert scene.api.writes == ["POST"]


async def test_slices_are_deleted_when_the_service_no_longer_qualifies(scene, operator):
    scene.api.store(make_service("twin"))
    for change in ({"selector": {"app": "a"}}, {"annotations": {}}, {"type": "ExternalName"}):
        scene.api.store(make_service(**change))
        await until(lambda: not scene.api.slices())
        scene.api.store(make_service())
        await scene.expect("10.0.0.1")
    scene.api.remove(make_service())
    await scene.register("10.0.0.2")
    await scene.expect("10.0.0.1", "10.0.0.2", service="twin")
    await until(lambda: not scene.api.slices())
    scene.api.remove(make_service("twin"))
    await until(lambda: not scene.api.slices("twin"))
    assert operator._components.client.session.views == {}


@pytest.mark.parametrize(
    "annotations", [TYPO, VALID | {"rollbook.io/group": "a b"}, {"rollbook.io/endpoint-from": "orders"}]
)
async def test_a_malformed_annotation_changes_nothing(scene, operator, annotations):
    scene.api.store(make_service(annotations=annotations))
    (note,) = await until(lambda: scene.api.notes("BadAnnotation"))
    assert note.endswith("the endpoints still come from public/DEFAULT_GROUP@@orders")
    await scene.register("10.0.0.2")
    await scene.expect("10.0.0.1", "10.0.0.2")
    assert scene.api.writes == ["POST", "PUT"]
    scene.api.store(make_service(annotations={"rollbook.io/namspace": "prod"}))
    await until(lambda: not scene.api.slices())


async def test_last_valid_source_survives_a_restart(scene):
    chosen = VALID | {"rollbook.io/group": "eu", "rollbook.io/cluster": "b, a"}
    scene.api.store(make_service(annotations=chosen))
    scene.api.page_size = 1
    async with scene.running_registry():
        await scene.register("10.0.0.1", group="eu", cluster="a")
        await scene.register("10.0.0.8", group="eu", cluster="c")
        await scene.register("10.0.0.9")
        async with scene.running_operator():
            await scene.expect("10.0.0.1")
        scene.api.store(make_service(annotations=TYPO))
        scene.api.failures["GET", SLICES] = [500] * 3  # lets the Service list finish first
        async with scene.running_operator():
            await until(lambda: scene.api.notes("BadAnnotation"))
            await scene.register("10.0.0.2", group="eu", cluster="b")
            await scene.expect("10.0.0.1", "10.0.0.2")
            scene.api.store(make_service())
            await scene.expect("10.0.0.9")
    assert scene.api.writes == ["POST", "PUT", "PUT"]


@pytest.mark.parametrize(
    ("restriction", "reason", "remaining"),
    [
        ({"endpoint_slices_namespaces": ("lab",)}, "EndpointsNotAllowed", []),
        ({"kubernetes_namespaces": ("shop=public/carts",)}, "EndpointsNotAllowed", []),
        ({"endpoint_slices_networks": ("10.0.0.0/24",)}, "InstancesSkipped", ["10.0.0.1"]),
    ],
)
async def test_a_malformed_annotation_does_not_evade_restrictions(scene, restriction, reason, remaining):
    async with scene.running_registry():
        await scene.register("10.0.0.1", "10.0.1.1")
        async with scene.running_operator():
            await scene.expect("10.0.0.1", "10.0.1.1")
        # The rules allow the service that the annotations name, but not the one that the slices came from.
        scene.api.store(make_service(annotations=TYPO | {"rollbook.io/endpoints-from": "carts"}))
        async with scene.running_operator(**restriction):
            await scene.expect(*remaining)
            await until(lambda: scene.api.notes(reason))


async def test_a_recreated_service_does_not_inherit_a_source(scene, operator):
    scene.api.store(make_service(uid="recreated", annotations=TYPO))
    await until(lambda: scene.api.notes("BadAnnotation") and not scene.api.slices())
    assert scene.api.writes == ["POST", "DELETE"]


async def test_a_service_can_switch_to_another_source(scene, operator):
    await scene.register("10.0.0.9", service="carts")
    scene.api.store(make_service(annotations={"rollbook.io/endpoints-from": "carts"}))
    await scene.expect("10.0.0.9")
    assert scene.api.writes == ["POST", "PUT"]


async def test_changes_that_the_watches_missed_are_found(scene, operator):
    await until(lambda: scene.api.count("WATCH", SERVICES) and scene.api.count("WATCH", SLICES))
    watches = scene.api.count("WATCH", SLICES)
    scene.api.store(make_service(uid="recreated"), silently=True)
    scene.api.expire_watches()
    await until(
        lambda: [s["metadata"]["ownerReferences"][0]["uid"] for s in scene.api.slices()] == ["recreated"]
    )
    # Only a watch that is open can expire.
    await until(lambda: scene.api.count("WATCH", SLICES) > watches)
    scene.api.remove(scene.api.slices()[0], silently=True)
    scene.api.expire_watches()
    await scene.expect("10.0.0.1")


async def test_manual_changes_are_repaired(scene, operator):
    def describe():
        fields = ("labels", "annotations", "ownerReferences")
        return [(*map(s["metadata"].get, fields), s["ports"], s["endpoints"]) for s in scene.api.slices()]

    expected = describe()
    for edit in (
        lambda item: item.update(endpoints=None),
        lambda item: item.update(ports=[{}]),
        lambda item: item["endpoints"].append({"addresses": ["10.6.6.6"]}),
        lambda item: item["metadata"].pop("ownerReferences"),
        lambda item: item["metadata"].pop("annotations"),
        lambda item: item["metadata"]["labels"].update({"kubernetes.io/service-name": "other"}),
    ):
        (item,) = scene.api.slices()
        edit(item)
        scene.api.store(item)
        await until(lambda: describe() == expected)
    scene.api.remove(scene.api.slices()[0])
    await until(lambda: describe() == expected)


@pytest.mark.parametrize(
    "takeover",
    [
        {"labels": {MANAGED_BY: "staff", "kubernetes.io/service-name": "orders"}},
        {"ownerReferences": [{"apiVersion": "a/v1", "kind": "Mirror", "name": "orders", "controller": True}]},
    ],
)
async def test_slices_of_other_controllers_are_never_touched(scene, operator, takeover):
    (item,) = scene.api.slices()
    item["metadata"].update(takeover)
    foreign = scene.api.store(item)
    await until(lambda: scene.api.writes == ["POST", "POST"])
    scene.api.remove(make_service())
    await until(lambda: "DELETE" in scene.api.writes)
    await scene.catch_up()
    assert [item for item in scene.api.stored.values() if item["kind"] == "EndpointSlice"] == [foreign]


async def test_a_restart_writes_only_what_has_changed(scene):
    scene.api.page_size = 1
    scene.api.store(make_service("banned", namespace="lab"))
    ips = [f"10.0.0.{n}" for n in range(1, 251)]
    async with scene.running_registry():
        await scene.register(*ips)
        async with scene.running_operator():
            await scene.expect(*ips)
            await scene.expect(*ips, service="banned")
        scene.api.writes.clear()
        async with scene.running_operator(endpoint_slices_namespaces=("shop",)):
            await until(lambda: scene.api.notes("EndpointsNotAllowed") and not scene.api.slices("banned"))
            await scene.register("10.0.1.1")
            await scene.expect(*ips, "10.0.1.1")
    assert scene.api.writes == ["DELETE", "DELETE", "DELETE", "PUT"]


async def test_slices_are_kept_until_the_registry_has_settled(scene):
    async def wait_for_unsettled_list(operator):
        await until(lambda: operator._components)
        views = operator._components.client.session.views
        await until(lambda: any(view.confirmed and not view.settled for view in views.values()))
        await scene.catch_up()

    ports = {"session_port": free_port(), "http_port": free_port()}
    async with contextlib.AsyncExitStack() as first_operator:
        async with scene.running_registry(**ports):
            await first_operator.enter_async_context(scene.running_operator())
            await scene.register("10.0.0.1")
            await scene.expect("10.0.0.1")
            await scene.provider.aclose(release=False)
        # The last complete list is still good enough for repairs.
        scene.api.remove(scene.api.slices()[0])
        await scene.expect("10.0.0.1")
    async with scene.running_operator() as operator:
        await scene.catch_up()
        async with scene.running_registry(settled=False, **ports) as registry:
            await scene.register("10.0.0.2")
            await wait_for_unsettled_list(operator)
            await scene.expect("10.0.0.1", "10.0.0.2")
            await scene.register("10.0.0.3")
            await scene.expect("10.0.0.1", "10.0.0.2", "10.0.0.3")
            await scene.provider.deregister(an_entry(ip="10.0.0.3").ref)
            await scene.expect("10.0.0.1", "10.0.0.2")
            assert scene.api.writes == ["POST", "POST", "PUT", "PUT", "PUT"]
            registry.core.complete_initial_sync()
            await scene.expect("10.0.0.2")


@pytest.mark.parametrize("restarts_operator", [False, True])
@pytest.mark.parametrize("phase", ["outage", "initial sync"])
async def test_pod_changes_update_slices_while_the_registry_is_down_or_syncing(
    scene, phase, restarts_operator
):
    ports = {"session_port": free_port(), "http_port": free_port()}
    async with contextlib.AsyncExitStack() as registry, contextlib.AsyncExitStack() as operator:
        await registry.enter_async_context(scene.running_registry(**ports))
        await operator.enter_async_context(scene.running_operator())
        scene.put_pod(1)
        scene.put_pod(2)
        await scene.register("10.0.0.1")
        await scene.expect("10.0.0.1", "10.1.0.1", "10.1.0.2")
        await scene.provider.aclose(release=False)
        await registry.aclose()
        if restarts_operator:
            await operator.aclose()
        scene.api.delete("shop", "orders-1")
        scene.put_pod(3, ready=False)
        if phase == "initial sync":
            await registry.enter_async_context(scene.running_registry(settled=False, **ports))
        if restarts_operator:
            await operator.enter_async_context(scene.running_operator())
        await scene.expect("10.0.0.1", "10.1.0.2")
        scene.put_pod(3)
        await scene.expect("10.0.0.1", "10.1.0.2", "10.1.0.3")
        scene.put_pod(2, **TERMINATING)
        await scene.expect("10.0.0.1", "10.1.0.3")
        scene.put_pod(3, ready=False)
        await scene.expect("10.0.0.1")


async def test_excluded_pods_are_not_added_during_a_registry_outage(scene):
    rules = {"kubernetes_namespaces": ("shop=public/orders", "lab=public/carts")}
    async with contextlib.AsyncExitStack() as registry, contextlib.AsyncExitStack() as operator:
        await registry.enter_async_context(scene.running_registry())
        await operator.enter_async_context(scene.running_operator(**rules))
        scene.put_pod(1)
        await scene.expect("10.1.0.1")
        (instance,) = (await scene.provider.subscribe("orders")).instances
        await scene.registry.request(
            "PUT", f"/services/orders/instances/{instance.key}/override", json={"enabled": False}
        )
        await scene.expect()
        await registry.aclose()
        scene.put_pod(2, namespace="lab")
        scene.put_pod(
            3, annotations=make_pod()["metadata"]["annotations"] | {"rollbook.io/register": "false"}
        )
        scene.put_pod(4)
        await scene.expect("10.1.0.4")
        await operator.aclose()
        scene.put_pod(5)
        async with scene.running_operator(**rules):
            await scene.expect("10.1.0.4", "10.1.0.5")


async def test_slices_follow_an_extra_service_of_a_pod(scene):
    main = make_pod()["metadata"]["annotations"] | {"rollbook.io/service": "main"}
    async with scene.running_registry(), scene.running_operator():
        for number in (1, 2):
            scene.put_pod(number, annotations=main | {"services.rollbook.io/orders": "9090"})
        await scene.expect("10.1.0.1", "10.1.0.2")
        assert [port["port"] for item in scene.api.slices() for port in item["ports"]] == [9090]
        scene.put_pod(1, annotations=main)
        await scene.expect("10.1.0.2")


async def test_the_last_pod_serves_until_it_is_gone(scene):
    async with scene.running_registry(), scene.running_operator():
        scene.put_pod(1)
        await scene.expect("10.1.0.1")
        scene.put_pod(1, **TERMINATING)
        await scene.expect()
        await scene.catch_up()
        assert [e["nodeName"] for e in scene.api.slices()[0]["endpoints"]] == ["node-1"]
        scene.api.delete("shop", "orders-1")
        await scene.expect_empty_slice()
    assert scene.api.conditions("10.1.0.1") == [{"ready", "serving"}, {"serving", "terminating"}]


@pytest.mark.parametrize(
    ("annotations", "text"),
    [
        ({"rollbook.io/endpoints-from": "ordres"}, "public/DEFAULT_GROUP@@ordres has no instances;"),
        (VALID | {"rollbook.io/cluster": "b"}, "@@orders has no instances in cluster b;"),
    ],
)
async def test_a_misspelled_source_is_reported(scene, operator, annotations, text):
    scene.api.store(make_service(annotations=annotations))
    await until(lambda: any(text in note for note in scene.api.notes("NoInstances")))
    await scene.expect_empty_slice()


async def test_slices_that_kubernetes_left_behind_are_reported(scene, operator):
    scene.api.store(make_service("carts", selector={"app": "carts"}))
    for name, manager in {"carts-a": "endpointslice-controller.k8s.io", "carts-b": "staff"}.items():
        labels = {"kubernetes.io/service-name": "carts", MANAGED_BY: manager}
        scene.api.store(
            {"kind": "EndpointSlice", "metadata": {"namespace": "shop", "name": name, "labels": labels}}
        )
    scene.api.store(make_service("carts"))
    (note,) = await until(lambda: scene.api.notes("LeftoverSlices"))
    assert "(carts-a)" in note
    assert "kubectl -n shop delete --ignore-not-found endpoints carts" in note


async def test_deleting_an_external_instance_keeps_the_shared_subscription(scene):
    scene.api.custom.install("externalinstances")
    scene.api.custom.put(
        "externalinstances", "legacy", {"service": "orders", "ip": "127.0.0.1", "port": free_port()}
    )
    async with scene.running_registry(), scene.running_operator() as operator:
        await until(lambda: scene.api.notes("InstancesSkipped"))
        resources = operator._components.tasks["resource controller"].__self__
        await until(lambda: resources._subscribed_services and scene.api.custom.watches["externalinstances"])
        view = operator._components.client.session.views[an_entry().service_key]
        scene.api.custom.delete("externalinstances", "legacy")
        await until(lambda: not resources._subscribed_services)
        assert operator._components.client.session.views[an_entry().service_key] is view
        await scene.register("10.0.0.1")
        await scene.expect("10.0.0.1")


@pytest.fixture
def endless_proxy_delay(monkeypatch):
    """Make the proxy delay endless.

    A barrier's timeout caps that delay, so the fixture also raises the maximum timeout of a barrier.
    """
    monkeypatch.setattr(subscriptions, "PROXY_DELAY", NEVER)
    monkeypatch.setattr(message_handlers, "MAX_BARRIER_TIMEOUT", NEVER)


async def test_an_external_instance_does_not_make_drains_wait_for_proxies(scene, endless_proxy_delay):
    carts = an_entry(service="carts").service_key
    scene.api.custom.install("externalinstances")
    scene.api.custom.put(
        "externalinstances", "legacy", {"service": "carts", "ip": "127.0.0.1", "port": free_port()}
    )
    async with scene.running_registry(), scene.running_operator():
        await until(lambda: carts in scene.registry.core.subscriptions._topics)
        await scene.register("10.0.0.9", service="carts")
        async with asyncio.timeout(TIMEOUT):
            assert await scene.provider.barrier(carts, timeout=NEVER)


async def test_only_drains_of_exposed_services_wait_for_proxies(
    scene, operator, endless_proxy_delay, monkeypatch
):
    await scene.provider.subscribe("carts")
    await scene.register("10.0.0.9", service="carts")
    async with asyncio.timeout(TIMEOUT):
        assert await scene.provider.barrier(an_entry(service="carts").service_key, timeout=NEVER)
    await scene.register("10.0.0.2")
    await scene.expect("10.0.0.1", "10.0.0.2")  # the proxy delay does not hold up slice updates
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(scene.provider.barrier(an_entry().service_key, timeout=60), 0.2)
    monkeypatch.setattr(subscriptions, "PROXY_DELAY", 0.2)
    await scene.register("10.0.0.3")
    assert await scene.provider.barrier(an_entry().service_key, timeout=30)


@pytest.mark.parametrize("count", [300, pytest.param(1000, marks=pytest.mark.thorough)])
async def test_a_burst_is_coalesced_and_its_events_are_bounded(scene, operator, count):
    ips = [f"10.1.{n // 250}.{n % 250 + 1}" for n in range(count)]
    started = asyncio.get_running_loop().time()
    for n, ip in enumerate(ips):
        await scene.register(ip, *([f"127.0.0.{n // 10 + 1}"] if n % 10 == 0 else []))
    await scene.expect("10.0.0.1", *ips)
    # Expect at most one write per pause, plus the writes that create slices. Deriving the bound from the
    # elapsed time keeps it valid on slow machines.
    pauses = (asyncio.get_running_loop().time() - started) / controller.MIN_PAUSE
    assert len(scene.api.writes) <= min(pauses + 13, 250)
    assert len(await until(lambda: scene.api.notes("InstancesSkipped"))) <= controller.MAX_WARNINGS


async def test_a_lagging_watch_causes_no_duplicate_slices(scene, operator, monkeypatch):
    monkeypatch.setattr(subscriptions, "PROXY_DELAY", 0)
    await scene.catch_up()
    scene.api.silence_watches()
    await scene.register("10.0.0.2", port=9090)
    await scene.expect("10.0.0.1", "10.0.0.2")
    await scene.register("10.0.0.3", port=9090)
    assert await scene.provider.barrier(an_entry().service_key, timeout=30)
    scene.api.end_watches()
    await scene.expect("10.0.0.1", "10.0.0.2", "10.0.0.3")
    assert scene.api.writes == ["POST", "POST", "PUT"]


async def test_failed_writes_are_reported_and_retried(scene, operator):
    scene.api.failures["POST", SHOP_SLICES] = [409, 403, 403, 500]
    await scene.register("10.0.0.2", port=9090)
    await scene.expect("10.0.0.1", "10.0.0.2")
    await scene.catch_up()
    assert [note.split(": ")[1] for note in scene.api.notes("SliceWriteFailed")] == [
        "403 Broken",
        "500 Broken",
    ]


async def test_a_rejected_subscription_is_reported(scene):
    scene.api.store(make_service("carts", annotations={"rollbook.io/endpoints-from": "carts"}))
    async with scene.running_registry(max_subscriptions=1), scene.running_operator():
        assert "--max-subscriptions" in (await until(lambda: scene.api.notes("SubscriptionFailed")))[0]


async def test_the_operator_can_subscribe_when_service_roles_are_enforced(scene):
    key = Key("k1")
    scene.token = key.token(account="rollbook/operator")
    async with ApiServer(key).server as server:
        api = ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own")
        settings = {"auth": "kubernetes", "service_roles": True, "operator_account": "rollbook/operator"}
        async with scene.running_registry(api=api, **settings), scene.running_operator():
            await scene.register("10.0.0.1")
            await scene.expect("10.0.0.1")


async def test_services_and_slices_are_not_requested_when_the_feature_is_disabled(scene):
    assert not OperatorSettings(registry=("registry",)).endpoint_slices
    async with scene.running_registry(), scene.running_operator(endpoint_slices=False) as operator:
        await until(lambda: operator._components and operator._components.reconciler.complete)
    assert not {SERVICES, SLICES} & {path for _, path, _ in scene.api.requests}


@pytest.mark.thorough
def test_the_package_is_imported_on_demand():
    program = (
        "import sys, rollbook_operator.cli; sys.exit('rollbook_operator.endpoint_slices' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.parametrize(
    ("setting", "value"), [("networks", "10.0.0.1/8"), ("networks", "lan"), ("namespaces", "Shop")]
)
def test_invalid_restrictions_are_rejected(setting, value):
    with pytest.raises(Problem, match=f"--endpoint-slices-{setting}"):
        OperatorSettings(registry=("registry",), **{f"endpoint_slices_{setting}": (value,)})

"""Tests for the complete operator, run against a fake API server and a fake registry."""

import asyncio
import contextlib
import json
import os
import signal

import aiohttp
import pytest
from tests.support.timeouts import NEVER, TIMEOUT
from yarl import URL

from rollbook.errors import Problem
from rollbook_common.kubernetes import kubernetes_api as kube_module
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY
from rollbook_operator import retry
from rollbook_operator.app import OperatorApp
from rollbook_operator.core.resource_kinds import ResourceKind
from rollbook_operator.custom_resources import tracker
from rollbook_operator.kopf_runtime import runner
from rollbook_operator.kube_clients.leader_election import OperatorSuperseded
from rollbook_operator.pods import reconciler
from rollbook_operator.pods.pod_and_node_reader import DataRestoredError
from rollbook_operator.settings import OperatorSettings

pytestmark = pytest.mark.slow

LEASE = "/apis/coordination.k8s.io/v1/namespaces/rollbook/leases/rollbook-operator"


def settings(registry, tmp_path, *, interval=NEVER, **more):
    token = tmp_path / "token"
    token.write_text("proof\n")
    return OperatorSettings(
        registry=(registry.address,),
        registry_http_port=int(registry.address.rpartition(":")[2]),
        token_file=token,
        pod_namespace="rollbook",
        health_port=0,
        reconcile_interval=interval,
        **more,
    )


@contextlib.asynccontextmanager
async def running(kube, kube_server, registry, tmp_path, *, interval=NEVER, **more):
    chosen = settings(registry, tmp_path, interval=interval, **more)
    operator = OperatorApp(chosen, kube, health_host="127.0.0.1")
    task = operator.task = asyncio.create_task(operator.run_until_stopped())
    started = asyncio.create_task(operator.started.wait())
    await asyncio.wait([task, started], return_when=asyncio.FIRST_COMPLETED)
    # Wait until both pod watches are open, so that they see every change that the test makes.
    await kube_server.until(lambda: task.done() or operator._stop.is_set() or len(kube_server.watchers) == 2)
    try:
        yield operator
    finally:
        started.cancel()
        operator.stop()
        async with asyncio.timeout(TIMEOUT):
            await task


async def get(operator, path):
    async with (
        aiohttp.ClientSession() as http,
        http.get(f"http://127.0.0.1:{operator.health_port}{path}") as response,
    ):
        return response.status, await response.text()


async def test_annotated_pods_are_registered(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        (entry,) = registry.entries.values()
        assert (entry.service, entry.ip, entry.port) == ("orders", "10.1.0.1", 8080)
        assert (entry.cluster, entry.owner, entry.ready) == ("zone-a", "uid-a-1", True)
        attach, identity = registry.attached[0]
        assert (attach.kind, attach.epoch, identity) == ("operator", 1, "Bearer proof")


async def test_namespace_comes_from_the_rules_without_an_annotation(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("quiet"))
    named = pod("named", status__podIPs=[{"ip": "10.1.0.2"}])
    named["metadata"]["annotations"]["rollbook.io/namespace"] = "test"
    kube_server.put(named)
    async with running(kube, kube_server, registry, tmp_path, kubernetes_namespaces=("*=./*",)):
        await eventually(lambda: registry.synced)
        found = {e.owner: (e.namespace, e.kubernetes) for e in registry.entries.values()}
        assert found == {"uid-quiet": ("shop", "shop/node-1"), "uid-named": ("test", "shop/node-1")}


async def test_changes_are_registered_immediately_and_latency_is_recorded(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced)
        kube_server.put(pod("a-1", status__conditions=[{"type": "Ready", "status": "False"}]))
        await eventually(lambda: [e.ready for e in registry.entries.values()] == [False])
        kube_server.put(pod("a-1"))
        await eventually(lambda: [e.ready for e in registry.entries.values()] == [True])
        await eventually(
            lambda: (
                operator.metrics.collector.get_sample_value(
                    "rollbook_operator_pod_event_to_registered_seconds_count"
                )
                == 2
            )
        )


async def test_terminating_pod_is_fenced_when_it_is_confirmed_gone(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.services() == ["orders"])
        kube_server.put(pod("a-1", metadata__deletionTimestamp="2026-01-01T00:00:00Z"))
        await eventually(lambda: registry.closed == ["uid-a-1"] and not registry.entries)
        assert not registry.fenced
        kube_server.delete("shop", "a-1")
        await eventually(lambda: registry.fenced == {"uid-a-1": ["10.1.0.1"]})


async def test_pod_that_loses_the_label_is_not_fenced(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.services() == ["orders"])
        changed = pod("a-1", labels={})
        changed["metadata"]["annotations"]["rollbook.io/weight"] = "7"
        kube_server.put(changed)
        await eventually(lambda: [e.weight for e in registry.entries.values()] == [7.0])
        assert not registry.fenced


async def test_pods_without_the_label_are_found_by_annotation(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("early", labels={}))
    kube_server.put(pod("other", labels={"app": "other"}, annotations={}))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        assert {e.owner for e in registry.entries.values()} == {"uid-early"}
        kube_server.put(pod("late", labels={}))
        await eventually(lambda: {e.owner for e in registry.entries.values()} == {"uid-early", "uid-late"})
        assert kube_server.count("GET", "/api/v1/namespaces/shop/pods/other") == 0


async def test_reconciler_finds_a_missed_deletion(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path, interval=1.0) as operator:
        await eventually(lambda: registry.synced)
        kube_server.delete("shop", "a-1", silently=True)
        await eventually(lambda: registry.fenced == {"uid-a-1": ["10.1.0.1"]})
        await eventually(
            lambda: (
                operator.metrics.collector.get_sample_value(
                    "rollbook_operator_reconcile_diff", {"kind": "vanished"}
                )
                == 1
            )
        )
        assert not registry.entries


async def test_reconciler_requests_only_pods_with_a_new_version(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    for name in ("a-1", "b-1"):
        kube_server.put(pod(name))
    async with running(kube, kube_server, registry, tmp_path, interval=1.0):
        await eventually(lambda: registry.synced)
        changed = pod("a-1")
        changed["metadata"]["annotations"]["rollbook.io/weight"] = "7"
        kube_server.put(changed, silently=True)
        await eventually(lambda: {e.owner: e.weight for e in registry.entries.values()}["uid-a-1"] == 7.0)
        assert kube_server.count("GET", "/api/v1/namespaces/shop/pods/b-1") == 0


async def test_reconciler_finds_a_changed_zone(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path, interval=1.0):
        await eventually(lambda: registry.synced)
        kube_server.nodes["node-1"]["metadata"]["labels"]["topology.kubernetes.io/zone"] = "zone-b"
        await eventually(lambda: [e.cluster for e in registry.entries.values()] == ["zone-b"])


async def test_initial_sync_is_reported_after_the_last_page(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.page_size = 2
    for n in range(7):
        kube_server.put(pod(f"p-{n}", status__podIPs=[{"ip": f"10.1.0.{n + 1}"}]))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        assert len(registry.entries) == 7
        names = [type(f).__name__ for f in registry.received_frames]
        assert names.index("Synced") > max(i for i, n in enumerate(names) if n == "Register")


async def test_failed_list_is_retried(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.failures["GET", "/api/v1/nodes"] = [500, 503]
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced)
        assert registry.services() == ["orders"]
        assert (await get(operator, "/readyz"))[0] == 200


async def test_invalid_annotation_creates_one_event(kube, kube_server, registry, tmp_path, pod, eventually):
    bad = pod("a-1", labels={})
    bad["metadata"]["annotations"]["rollbook.io/weight"] = "heavy"
    kube_server.put(bad)
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced and kube_server.events)
        kube_server.put(bad)
        kube_server.put(pod("b-1"))
        await eventually(lambda: registry.services() == ["orders"])
        (event,) = kube_server.events
        assert (event["reason"], event["type"]) == ("BadAnnotation", "Warning")
        assert event["regarding"]["uid"] == "uid-a-1"
        assert "rollbook.io/weight 'heavy': must be a number between 0 and 10000" in event["note"]


async def test_missing_sidecar_creates_an_event(kube, kube_server, registry, tmp_path, pod, eventually):
    without = pod("a-1")
    without["metadata"]["annotations"]["status.rollbook.io/no-sidecar"] = "no sidecar: no room"
    kube_server.put(without)
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.services() == ["orders"] and kube_server.events)
        (event,) = kube_server.events
        assert (event["reason"], event["note"]) == ("NoSidecar", "no sidecar: no room")
        assert event["regarding"]["uid"] == "uid-a-1"


@pytest.mark.parametrize("annotation", ["register", "inject", "xds"])
async def test_pod_that_bypassed_the_webhook_gets_an_event(
    kube, kube_server, registry, tmp_path, pod, eventually, annotation
):
    bypassed = pod("a-1", labels={"app": "orders"})
    bypassed["metadata"]["annotations"] |= {
        "rollbook.io/register": "false",
        f"rollbook.io/{annotation}": "true",
    }
    async with running(kube, kube_server, registry, tmp_path):
        kube_server.put(bypassed)
        await eventually(lambda: kube_server.events)
        (event,) = kube_server.events
        assert (event["reason"], event["type"]) == ("NoSidecar", "Warning")
        assert "recreate the pod" in event["note"]


async def test_rejected_entry_creates_an_event_and_is_retried(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    registry.register_errors["orders"] = "limit_reached"
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path, interval=1.0):
        await eventually(lambda: kube_server.events)
        assert kube_server.events[0]["reason"] == "RegistrationRefused"
        assert "not that one" in kube_server.events[0]["note"]
        registry.register_errors.clear()
        await eventually(lambda: registry.services() == ["orders"])


async def test_all_entries_are_resent_after_a_registry_restart(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced == 1)
        registry.entries.clear()
        registry.boot = "boot-2"
        await registry.disconnect()
        await eventually(lambda: registry.services() == ["orders"] and registry.synced == 2)


async def test_each_start_has_a_higher_epoch(kube, kube_server, registry, tmp_path, eventually):
    for epoch in (1, 2):
        async with running(kube, kube_server, registry, tmp_path):
            await eventually(lambda: registry.synced)
        assert registry.attached[-1][0].epoch == epoch
        registry.synced = 0
    assert kube_server.objects[LEASE]["spec"]["leaseTransitions"] == 2


async def test_standby_responds_to_probes_and_can_be_stopped(
    kube, kube_server, registry, tmp_path, monkeypatch, eventually
):
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        monkeypatch.setenv("HOSTNAME", "another")
        chosen = settings(registry, tmp_path)
        waiting = OperatorApp(chosen, kube, health_host="127.0.0.1")
        task = asyncio.create_task(waiting.run_until_stopped())
        await eventually(lambda: waiting.health_port)
        assert (await get(waiting, "/readyz"))[0] == 200
        assert (await get(waiting, "/healthz"))[1] == '{"status": "ok", "epoch": 0}'
        waiting.stop()
        async with asyncio.timeout(TIMEOUT):
            await task
    assert len(registry.attached) == 1


async def test_operator_stopped_while_taking_the_lease_releases_it(
    kube, kube_server, registry, tmp_path, eventually
):
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
    kube_server.objects[LEASE]["metadata"]["annotations"] = {"rollbook.io/entries": "7"}
    answered = kube_server.slow["PUT", LEASE] = asyncio.Event()
    late = OperatorApp(settings(registry, tmp_path), kube, health_host="127.0.0.1")
    task = asyncio.create_task(late.run_until_stopped())
    await kube_server.until(lambda: kube_server.objects[LEASE]["spec"]["holderIdentity"])
    late.stop()
    await asyncio.sleep(0.05)
    answered.set()
    async with asyncio.timeout(TIMEOUT):
        await task
    assert not kube_server.objects[LEASE]["spec"]["holderIdentity"]
    assert kube_server.objects[LEASE]["metadata"]["annotations"]["rollbook.io/entries"] == "7"
    assert len(registry.attached) == 1


@pytest.fixture
def forbidden_kinds(kube_server, monkeypatch):
    """Install the CRDs, but deny the operator access to the custom resources."""
    monkeypatch.setattr(tracker, "MISSING_KIND_DELAY", 0.1)
    path = "/apis/rollbook.io/v1alpha1"
    kube_server.custom.install(*(kind.value for kind in ResourceKind))
    kube_server.forbidden |= {f"{path}/{kind.value}" for kind in ResourceKind}


async def test_forbidden_kinds_are_reported_and_block_nothing(
    kube, kube_server, registry, tmp_path, pod, forbidden_kinds, eventually
):
    """Simulate the RBAC rules of a chart version that predates custom resources."""
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path, interval=1.0) as operator:
        await eventually(
            lambda: operator._components.reconciler.complete and registry.services() == ["orders"]
        )
        assert (await get(operator, "/readyz"))[0] == 200
        value = operator.metrics.collector.get_sample_value
        metric = ("rollbook_operator_resources_withheld", {"kind": "ServiceRegistration"})
        assert value(*metric) == 1
        # Reporting a complete sync would remove the entries that the previous operator created for
        # ServiceRegistrations.
        assert registry.synced == 0
        kube_server.forbidden.clear()
        await eventually(lambda: registry.synced == 1)
        assert value(*metric) == 0


async def test_gate_opens_when_registrations_can_be_read(
    kube, kube_server, registry, tmp_path, pod, forbidden_kinds, eventually
):
    waits = {"spec__readinessGates": [{"conditionType": "rollbook.io/registered"}]}
    waits["status__conditions"] = [{"type": "ContainersReady", "status": "True"}]
    status_paths = []
    for name, labels in (("labelled", None), ("plain", {})):
        kube_server.put(pod(name, annotations={"rollbook.io/weight": "3"}, labels=labels, **waits))
        status_paths.append(f"/api/v1/namespaces/shop/pods/{name}/status")
    async with running(kube, kube_server, registry, tmp_path, interval=1.0) as operator:
        await eventually(
            lambda: (
                operator._components.reconciler.complete
                and len(operator._components.pod_controller.pods) == 2
            )
        )
        assert not any(kube_server.count("PATCH", pod) for pod in status_paths), (
            "another controller may own them"
        )
        kube_server.forbidden.clear()
        await eventually(lambda: all(kube_server.count("PATCH", pod) for pod in status_paths))


async def test_kinds_that_are_not_installed_are_not_reported(
    kube, kube_server, registry, tmp_path, eventually
):
    kube_server.forbidden |= {f"/apis/rollbook.io/v1alpha1/{kind.value}" for kind in ResourceKind}
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced == 1)
        value = operator.metrics.collector.get_sample_value
        assert value("rollbook_operator_resources_withheld", {"kind": "ServicePolicy"}) == 0


@pytest.mark.parametrize("status", [401, 403])
async def test_watches_retry_auth_errors_with_bounded_backoff(
    kube, kube_server, registry, tmp_path, pod, monkeypatch, eventually, status
):
    kube_server.refusal = status
    # The first delay is endless, so a request is retried only if the backoff is capped at `MAX_DELAY`.
    monkeypatch.setattr(retry, "FIRST_DELAY", NEVER)
    monkeypatch.setattr(retry, "MAX_DELAY", 0.2)
    kube_server.put(pod("goes"))
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced)
        kube_server.forbidden |= {"/api/v1/pods", "/api/v1/nodes"}
        kube_server.end_watches()
        operator._components.reconciler.request_reconcile()
        kube_server.delete("shop", "goes", silently=True)
        kube_server.put(pod("new"))
        # Both watches and the reconciler keep retrying, however often they have failed.
        await eventually(lambda: kube_server.count("REFUSED", "/api/v1/nodes") > 9)
        await eventually(lambda: kube_server.count("REFUSED", "/api/v1/pods") > 18)
        assert {e.owner for e in registry.entries.values()} == {"uid-goes"}, (
            "a rejected request does not confirm a deletion"
        )
        assert kube_server.count("REFUSED", "/api/v1/pods") < 100, "requests are throttled"
        kube_server.forbidden.clear()
        await eventually(lambda: {e.owner for e in registry.entries.values()} == {"uid-new"})
        # No further reconcile is due, so only the watches can detect the following changes.
        await eventually(lambda: len(kube_server.watchers) == 2)
        kube_server.put(pod("labelled"))
        kube_server.put(pod("plain", labels={}))
        await eventually(lambda: len(registry.entries) == 3)


async def test_healthz_reports_time_since_the_last_watch_and_reconcile(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    ages = ("seconds_since_watch", "seconds_since_reconcile")
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path) as operator, asyncio.timeout(TIMEOUT):
        await eventually(lambda: registry.synced)

        async def read_health():
            return json.loads((await get(operator, "/healthz"))[1])

        before = await read_health()
        assert (before["pods"], before["queued"], before["epoch"]) == (1, 0, 1)
        while min(before[age] for age in ages) < 0.5:
            before = await read_health()
        kube_server.expire_watches()
        for age in ages:
            while (await read_health())[age] >= before[age]:
                await asyncio.sleep(0.02)


async def test_reconcile_removes_only_a_limited_fraction_of_pods(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    """An API server that has lost its data confirms the deletion of every pod."""
    for n in range(8):
        kube_server.put(pod(f"p-{n}"))
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced and len(registry.entries) == 8)
        for n in range(8):
            kube_server.delete("shop", f"p-{n}", silently=True)
        operator._components.reconciler.request_reconcile()
        value = operator.metrics.collector.get_sample_value
        await eventually(lambda: value("rollbook_operator_reconcile_diff", {"kind": "held_back"}) == 3)
        await eventually(lambda: len(registry.entries) == 3)


async def test_much_shorter_pod_list_is_trusted_only_after_another_reconcile(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    for n in range(8):
        kube_server.put(pod(f"p-{n}"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced == 1)
    kube_server.pods.clear()
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: operator._components.reconciler.complete)
        kube_server.put(pod("new"))
        # This entry is sent after every request from the first reconcile.
        await eventually(lambda: "uid-new" in {entry.owner for entry in registry.entries.values()})
        assert registry.synced == 1
        operator._components.reconciler.request_reconcile()
        await eventually(lambda: registry.synced == 2)


async def test_changes_missed_by_an_expired_watch_are_found_immediately(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("a-1"))
    kube_server.put(pod("b-1", labels={}))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: len(registry.entries) == 2 and registry.synced)
        kube_server.delete("shop", "a-1", silently=True)
        kube_server.delete("shop", "b-1", silently=True)
        kube_server.expire_watches()
        await eventually(lambda: set(registry.fenced) == {"uid-a-1", "uid-b-1"})


async def test_finalizers_and_annotations_of_kopf_operators_are_left_alone(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    """Another operator may use kopf's default finalizer and store anything in kopf's annotations."""
    theirs = pod("a-1", metadata__finalizers=["kopf.zalando.org/KopfFinalizerMarker"])
    theirs["metadata"]["annotations"]["kopf.zalando.org/last-handled-configuration"] = "{"
    kube_server.put(theirs)
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        theirs["metadata"]["annotations"]["rollbook.io/weight"] = "7"
        kube_server.put(theirs)
        await eventually(lambda: [e.weight for e in registry.entries.values()] == [7.0])
        assert kube_server.count("PATCH", "/api/v1/namespaces/shop/pods/a-1") == 0


@pytest.mark.parametrize("labels", [{"rollbook.io/managed": "true"}, {}], ids=["managed", "other"])
async def test_stalled_watch_is_replaced(
    kube, kube_server, registry, tmp_path, pod, monkeypatch, eventually, labels
):
    monkeypatch.setattr(kube_module, "WATCH_READ_TIMEOUT", 0.5)
    # Postpone the second reconcile, which would also detect the changes.
    monkeypatch.setattr(reconciler, "SECOND_RECONCILE_DELAY", 3600.0)
    kube_server.put(pod("goes", labels=labels))
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced)
        kube_server.silence_watches()
        kube_server.delete("shop", "goes")
        kube_server.put(pod("comes", labels=labels))
        await eventually(lambda: set(registry.fenced) == {"uid-goes"})
        await eventually(lambda: {entry.owner for entry in registry.entries.values()} == {"uid-comes"})
        value = operator.metrics.collector.get_sample_value
        assert value("rollbook_operator_reconcile_seconds_count") == 1


async def test_idle_watch_is_renewed_before_its_read_timeout(
    kube, kube_server, registry, tmp_path, monkeypatch, eventually
):
    """Some versions of Kubernetes send no bookmarks while nothing changes."""
    assert kube_module.WATCH_TIMEOUT < kube_module.WATCH_READ_TIMEOUT
    monkeypatch.setattr(kube_module, "WATCH_TIMEOUT", 1)
    monkeypatch.setattr(kube_module, "WATCH_READ_TIMEOUT", NEVER)
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: kube_server.count("WATCH", "/api/v1/pods") >= 6)
        value = operator.metrics.collector.get_sample_value
        assert not value("rollbook_operator_api_retries_total", {"request": "watch"})


async def test_operator_exits_when_the_api_server_is_restored_from_a_backup(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("a-1"))
    with pytest.raises(RuntimeError, match="exited unexpectedly") as ended:  # noqa: PT012  # raised on leaving the block
        async with running(kube, kube_server, registry, tmp_path) as operator:
            await eventually(lambda: registry.synced)
            kube_server.restore(50)
            changed = pod("a-1")
            changed["metadata"]["annotations"]["rollbook.io/weight"] = "7"
            kube_server.put(changed)
            operator._components.reconciler.request_reconcile()
            await eventually(operator.task.done)
    assert isinstance(ended.value.__cause__, DataRestoredError)
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: [e.weight for e in registry.entries.values()] == [7.0])


async def test_debug_copy_without_labels_or_annotations_is_found(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    env = {"ROLLBOOK_SERVICE": "orders", "ROLLBOOK_PORTS": "8080"}
    sidecar = {"name": "rollbook-sidecar", "env": [{"name": n, "value": v} for n, v in env.items()]}
    written = {"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": {}}}
    more = {"spec__initContainers": [sidecar], "metadata__managedFields": [written]}
    kube_server.put(pod("early", annotations={}, labels={}, **more))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        kube_server.put(pod("late", annotations={}, labels={}, **more))
        await eventually(lambda: {e.owner for e in registry.entries.values()} == {"uid-early", "uid-late"})
        assert all(NOT_LISTED_KEY in e.metadata for e in registry.entries.values())
        kube_server.delete("shop", "late")
        await eventually(lambda: set(registry.fenced) == {"uid-late"})


async def test_kopf_requests_are_recognized_behind_a_path_prefix(monkeypatch):
    gaps = []
    watch = runner.KopfRunner(None, {}, crd_retry_interval=60.0, on_pod_gap=lambda: gaps.append(1))
    started = watch.last_request_at
    monkeypatch.setattr(runner.time, "monotonic", lambda: started + 5)
    watch.record_request(URL("https://rancher/k8s/clusters/c-1/api/v1/namespaces"))
    assert watch.last_request_at == started
    watch.record_request(URL("https://rancher/k8s/clusters/c-1/api/v1/pods?watch=true"))
    assert watch.last_request_at == started + 5
    for _ in range(2):
        watch.record_request(URL("https://rancher/k8s/clusters/c-1/api/v1/pods"))
    assert gaps == [1]


async def test_operator_exits_when_kopf_stops_watching(
    kube, kube_server, registry, tmp_path, monkeypatch, eventually
):
    monkeypatch.setattr(runner, "KOPF_TIMEOUT", 1.0)
    with pytest.raises(RuntimeError, match="'kopf' exited unexpectedly") as ended:  # noqa: PT012  # raised on leaving the block
        async with running(kube, kube_server, registry, tmp_path) as operator:
            await eventually(lambda: registry.synced)
            kube_server.expire_watches(code=500)  # kopf logs this error instead of raising it
            await eventually(operator.task.done)
    assert isinstance(ended.value.__cause__, runner.KopfStoppedError)


async def test_sigterm_stops_the_operator_and_all_kopf_tasks(
    kube, kube_server, registry, tmp_path, eventually
):
    async with running(kube, kube_server, registry, tmp_path) as operator:
        await eventually(lambda: registry.synced)
        os.kill(os.getpid(), signal.SIGTERM)
        await eventually(operator.task.done)
    left = asyncio.all_tasks() - {asyncio.current_task()}
    # Only the request handlers of the fake servers may still be running.
    assert {task.get_coro().__qualname__ for task in left} <= {"RequestHandler.start"}


async def test_superseded_operator_exits_with_the_reason(kube, kube_server, registry, tmp_path, eventually):
    registry.attach_error = Problem("epoch_superseded", "epoch 9 has spoken")
    with pytest.raises(OperatorSuperseded, match="epoch 9 has spoken"):
        async with running(kube, kube_server, registry, tmp_path) as operator:
            await eventually(operator._stop.is_set)


async def test_epoch_is_recovered_from_the_registry_after_the_lease_is_deleted(
    kube, kube_server, registry, tmp_path, eventually
):
    registry.attach_error = Problem("epoch_superseded", "epoch is 1", limit=9)
    with pytest.raises(OperatorSuperseded):
        async with running(kube, kube_server, registry, tmp_path) as operator:
            await eventually(operator._stop.is_set)
    registry.attach_error = None
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
    assert registry.attached[-1][0].epoch == 10


async def test_stopping_keeps_all_entries(kube, kube_server, registry, tmp_path, pod, eventually):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
    assert registry.services() == ["orders"]
    assert not any(type(f).__name__ in {"Release", "Deregister"} for f in registry.received_frames)


async def test_operator_writes_only_its_lease_and_events(
    kube, kube_server, registry, tmp_path, pod, eventually
):
    kube_server.put(pod("a-1"))
    async with running(kube, kube_server, registry, tmp_path):
        await eventually(lambda: registry.synced)
        kube_server.put(pod("a-1", metadata__deletionTimestamp="2026-01-01T00:00:00Z"))
        kube_server.delete("shop", "a-1")
        await eventually(lambda: registry.fenced)
    writes = {(m, p) for m, p, _ in kube_server.requests if m not in {"GET", "WATCH"}}
    assert writes == {("POST", LEASE.rsplit("/", 1)[0]), ("PUT", LEASE)}
    read = {p for m, p, _ in kube_server.requests if m in {"GET", "WATCH"}}
    others = {p for p in read if "namespaces" in p and "pods" not in p and "leases" not in p}
    assert others == {"/api/v1/namespaces/kube-system"}

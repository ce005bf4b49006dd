"""The loop that reconciles the registry with custom resources."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from tests.support.timeouts import TIMEOUT

from rollbook import events
from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.core.resource_kinds import ResourceKind, ResourceName
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.custom_resources.controller import ResourceController
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.registry_client import RegistryRecords

PODS = {"shop": ["web-1", "db-1"]}


def resource(name, **spec):
    metadata = {"name": name, "namespace": "shop", "uid": name, "resourceVersion": "1", "generation": 1}
    return {"metadata": metadata, "spec": spec}


class StatusRecordingKubeApi:
    """Lists pods and records status writes. Rejects invalid selectors and the resource "forbidden"."""

    def __init__(self):
        self.written = asyncio.Queue()

    async def list_pages(self, path, *, labelSelector):  # noqa: N803
        if " " in labelSelector:
            raise KubeError(400, "BadRequest", f"unable to parse requirement: {labelSelector}")
        yield {"items": PODS[path.split("/")[4]]}

    async def request(self, method, path, *, body, **_):
        if body["metadata"]["name"] == "forbidden":
            raise KubeError(403, "Forbidden", "admission webhook denied the request")
        self.written.put_nowait((method, path.rsplit("/", 2)[1], body["status"]["conditions"][0]["status"]))
        return {**resource(body["metadata"]["name"]), "status": body["status"]}


class FakeRegistryClient:
    """Accepts all writes."""

    async def read_records(self):
        return RegistryRecords({}, {})

    async def save_service_settings(self, key, settings):
        pass

    async def discard_persistent_instance(self, ref):
        pass


@pytest.fixture
async def run(monkeypatch):
    """Return a context manager that runs a controller with the given resources.

    It yields the queue of written statuses, the rechecked pods and the controller.
    """
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)

    @contextlib.asynccontextmanager
    async def run(**found):
        kube, seen = StatusRecordingKubeApi(), []
        controller = ResourceController(
            kube,
            client=None,
            registry_client=FakeRegistryClient(),
            event_recorder=SimpleNamespace(record_event=lambda *_, **__: None),
            metrics=OperatorMetrics(),
            registrations=ServiceRegistrations(),
            pod_controller=SimpleNamespace(observe_pod=seen.append, pods={}),
            interval=60.0,
            pods_counted=lambda: True,
        )
        controller.handle_session_event(events.Connected("ws://registry"))
        for kind in ResourceKind:
            controller.replace_resources(
                kind, {ResourceName("shop", r["metadata"]["name"]): r for r in found.get(kind.value, ())}
            )
        task = asyncio.create_task(controller.reconcile_resources())
        try:
            async with asyncio.timeout(TIMEOUT):
                yield kube.written, seen, controller
        finally:
            task.cancel()

    return run


async def test_invalid_selector_does_not_block_other_resources(run):
    odd = resource("odd", selector={"matchLabels": {"app": "no label"}}, service="web")
    policy = resource("orders", service="orders", protectThreshold=0.5)
    async with run(serviceregistrations=[odd], servicepolicies=[policy]) as (written, seen, _):
        found = {(await written.get())[1:] for _ in range(2)}
    assert found == {("odd", "True"), ("orders", "True")}
    assert seen == PODS["shop"]


async def test_rejected_status_write_does_not_block_other_resources(run):
    policies = [resource(name, service=name) for name in ("forbidden", "orders", "stock")]
    async with run(servicepolicies=policies) as (written, _, _):
        found = {(await written.get())[1:] for _ in range(2)}
    assert found == {("orders", "True"), ("stock", "True")}


async def test_malformed_resources_do_not_block_other_resources(run):
    found = {
        "serviceregistrations": [
            resource("no-selector", service="web"),
            resource("no-port", selector={"matchLabels": {"app": "web"}}, ports=[{"name": "http"}]),
        ],
        "externalinstances": [resource("no-address", service="db")],
        "servicepolicies": [resource("orders", service="orders")],
    }
    async with run(**found) as (written, _, _):
        statuses = {(await written.get())[1:] for _ in range(2)}
    assert statuses == {("no-address", "False"), ("orders", "True")}


@pytest.mark.slow
async def test_status_written_by_another_operator_does_not_cause_an_update_loop(run):
    def with_other_operator_status(version):
        found = resource("orders", service="orders")
        found["metadata"]["resourceVersion"] = str(version)
        condition = {"type": "Ready", "status": "Unknown", "reason": "RegistryUnavailable", "message": ""}
        return {**found, "status": {"conditions": [condition]}}

    async with run(servicepolicies=[resource("orders", service="orders")]) as (written, _, controller):
        assert (await written.get())[1:] == ("orders", "True")
        for version in (2, 3):
            controller.observe_resource(ResourceKind.POLICY, with_other_operator_status(version))
            controller.observe_resource(
                ResourceKind.POLICY, resource(f"new-{version}", service=f"new-{version}")
            )
            assert (await written.get())[1:] == (f"new-{version}", "True")
    assert written.empty()

"""Tests for the webhook's cache of LimitRanges and ResourceQuotas."""

import asyncio

import pytest

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator.webhook.quota_watch import NamespacePolicies


def an_object(name, namespace="shop", **spec):
    return {"metadata": {"name": name, "namespace": namespace}, "spec": spec}


class ListWatchKubeApi:
    """Returns one item per list page, and streams the watch events that a test queues."""

    def __init__(self):
        self.lists = {"/api/v1/limitranges": [], "/api/v1/resourcequotas": []}
        self.events = {path: asyncio.Queue() for path in self.lists}
        self.forbidden = set()

    async def list_pages(self, path, **_):
        if path in self.forbidden:
            raise KubeError(403, "Forbidden", f"cannot list {path}")
        for item in self.lists[path] or [None]:
            yield {"metadata": {"resourceVersion": "7"}, "items": [item] if item else []}

    async def watch(self, path, **params):
        assert params["resourceVersion"] == "7"
        while (event := await self.events[path].get()) is not None:
            yield event


@pytest.fixture
async def policy_watch():
    server = ListWatchKubeApi()
    server.lists["/api/v1/resourcequotas"] = [an_object("a"), an_object("b", "other"), an_object("c")]
    policies = NamespacePolicies(server)
    task = asyncio.create_task(policies.follow_policies())
    yield server, policies
    task.cancel()
    await asyncio.wait([task])


@pytest.fixture(autouse=True)
def short_pause(monkeypatch):
    monkeypatch.setattr("rollbook_operator.kube_clients.object_watch.WATCH_PAUSE", 0.01)


def names(objects):
    return [item["metadata"]["name"] for item in objects]


async def test_policies_are_cached_by_namespace(policy_watch, eventually):
    server, policies = policy_watch
    await eventually(lambda: policies.get_policies("shop").is_complete)
    assert names(policies.get_policies("shop").quotas) == ["a", "c"]
    assert names(policies.get_policies("other").quotas) == ["b"]
    events = server.events["/api/v1/limitranges"]
    events.put_nowait({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": "8"}}})
    events.put_nowait({"type": "ADDED", "object": an_object("small", "new")})
    await eventually(lambda: names(policies.get_policies("new").limit_ranges) == ["small"])
    events.put_nowait({"type": "DELETED", "object": an_object("small", "new")})
    await eventually(lambda: not policies.get_policies("new").limit_ranges)


async def test_annotations_and_managed_fields_are_not_cached(policy_watch, eventually):
    server, policies = policy_watch
    bulky = an_object("bulky", "new")
    bulky["metadata"] |= {"annotations": {"note": "x" * 1000}, "managedFields": [{"manager": "kubectl"}]}
    server.lists["/api/v1/resourcequotas"].append(bulky)
    server.events["/api/v1/resourcequotas"].put_nowait(None)
    server.events["/api/v1/limitranges"].put_nowait({"type": "ADDED", "object": bulky})
    await eventually(
        lambda: policies.get_policies("new").limit_ranges and policies.get_policies("new").quotas
    )
    found = policies.get_policies("new")
    assert found.limit_ranges == found.quotas == (an_object("bulky", "new"),)


async def test_policies_are_relisted_when_a_watch_closes(policy_watch, eventually):
    server, policies = policy_watch
    await eventually(lambda: policies.get_policies("shop").is_complete)
    server.lists["/api/v1/resourcequotas"] = [an_object("z")]
    server.events["/api/v1/resourcequotas"].put_nowait(None)
    await eventually(lambda: names(policies.get_policies("shop").quotas) == ["z"])


async def test_forbidden_policies_are_incomplete_until_allowed(policy_watch, eventually, monkeypatch):
    monkeypatch.setattr("rollbook_operator.retry.MAX_DELAY", 0.01)
    server, _ = policy_watch
    server.forbidden = {"/api/v1/limitranges"}
    policies = NamespacePolicies(server)
    task = asyncio.create_task(policies.follow_policies())
    await eventually(lambda: policies.get_policies("shop").quotas)
    assert not policies.get_policies("shop").is_complete
    server.forbidden.clear()
    await eventually(lambda: policies.get_policies("shop").is_complete)
    task.cancel()
    await asyncio.wait([task])

"""How the tracker orders kopf's events relative to its own lists."""

import asyncio

import pytest

from rollbook_operator.core.resource_kinds import ResourceKind
from rollbook_operator.custom_resources.tracker import ResourceTracker
from rollbook_operator.metrics import OperatorMetrics


def resource(name, version, uid=None):
    metadata = {"name": name, "namespace": "shop", "uid": uid or name, "resourceVersion": str(version)}
    return {"metadata": metadata}


class Rig:
    """Acts as both the API server and the controller. ``cache`` maps names to resource versions."""

    def __init__(self):
        self.cache = {}
        self.tracker = ResourceTracker(ResourceKind.POLICY, self, self, OperatorMetrics(), interval=60.0)
        self._responses, self._listed = asyncio.Queue(), asyncio.Queue()
        self.requested = asyncio.Queue()

    async def list_pages(self, path):
        self.requested.put_nowait(path)
        yield await self._responses.get()

    def observe_resource(self, kind, item):
        self.cache[item["metadata"]["name"]] = int(item["metadata"]["resourceVersion"])

    def remove_resource(self, kind, item):
        self.cache.pop(item["metadata"]["name"], None)

    def replace_resources(self, kind, found):
        self.cache = {name.name: int(item["metadata"]["resourceVersion"]) for name, item in found.items()}

    async def run(self):
        await self.tracker.list_periodically(self._listed.put)

    async def respond(self, version, *items):
        self._responses.put_nowait({"metadata": {"resourceVersion": str(version)}, "items": items})
        await self._listed.get()


@pytest.fixture
async def listing():
    """A tracker that is waiting for the response to its first list request."""
    rig = Rig()
    task = asyncio.create_task(rig.run())
    await rig.requested.get()
    yield rig
    task.cancel()


async def test_slow_list_does_not_undo_newer_events(listing):
    listing.tracker.handle_event(resource("created", 11), is_deleted=False)
    listing.tracker.handle_event(resource("changed", 12), is_deleted=False)
    listing.tracker.handle_event(resource("deleted", 13), is_deleted=True)
    await listing.respond(10, resource("changed", 5), resource("deleted", 6), resource("other", 7))
    assert listing.cache == {"created": 11, "changed": 12, "other": 7}


@pytest.mark.parametrize("is_list_first", [True, False])
async def test_delayed_events_do_not_undo_a_newer_list(listing, is_list_first):
    if is_list_first:
        await listing.respond(10, resource("changed", 9))
    listing.tracker.handle_event(resource("changed", 5), is_deleted=False)
    listing.tracker.handle_event(resource("deleted", 6), is_deleted=False)
    if not is_list_first:
        await listing.respond(10, resource("changed", 9))
    assert listing.cache == {"changed": 9}


async def test_events_of_a_predecessor_do_not_remove_a_recreated_resource(listing):
    await listing.respond(10, resource("orders", 5, uid="old"))
    listing.tracker.handle_event(resource("orders", 13, uid="new"), is_deleted=False)
    listing.tracker.handle_event(resource("orders", 11, uid="old"), is_deleted=False)
    listing.tracker.handle_event(resource("orders", 12, uid="old"), is_deleted=True)
    assert listing.cache == {"orders": 13}


async def test_list_from_a_restored_api_server_replaces_earlier_events(listing):
    await listing.respond(100)
    listing.tracker.handle_event(resource("lost", 101), is_deleted=False)
    listing.tracker.handle_gap()
    await listing.requested.get()
    await listing.respond(50, resource("restored", 40))
    listing.tracker.handle_event(resource("new", 51), is_deleted=False)
    assert listing.cache == {"restored": 40, "new": 51}

"""Adds Services and EndpointSlices to the emulated API server."""

import copy
import itertools
import re

from aiohttp import web
from tests.support.kubernetes.fake_api_server import FakeKube

MANAGED_BY = "endpointslice.kubernetes.io/managed-by"
SERVICES = "/api/v1/services"
SLICES = "/apis/discovery.k8s.io/v1/endpointslices"
_KINDS = {SERVICES: "Service", SLICES: "EndpointSlice"}


def make_service(name="orders", *, namespace="shop", uid=None, annotations=None, labels=None, **spec):
    metadata = {
        "name": name,
        "namespace": namespace,
        "uid": uid or f"uid-{name}",
        "labels": labels or {},
        "annotations": {"rollbook.io/endpoints-from": "orders"} if annotations is None else annotations,
    }
    ports = [{"name": "http", "port": 80, "targetPort": 80, "protocol": "TCP"}]
    return {"kind": "Service", "metadata": metadata, "spec": {"ports": ports, **spec}}


def list_endpoints(slices, *, ready=True):
    """Return ``(address, port name, port number)`` for each endpoint, including any duplicates."""
    return sorted(
        (endpoint["addresses"][0], port["name"], port["port"])
        for item in slices
        for endpoint in item["endpoints"] or ()
        if endpoint["conditions"]["ready"] is ready
        for port in item["ports"]
    )


class SliceKube(FakeKube):
    """Records the method of each successful slice write in ``writes``. There is no garbage collector."""

    def __init__(self):
        super().__init__()
        self.stored = {}
        self.writes = []

    def store(self, item, *, silently=False):
        item = copy.deepcopy(item)
        self.version += 1
        item["metadata"]["resourceVersion"] = str(self.version)
        old, self.stored[_key(item)] = self.stored.get(_key(item)), item
        if not silently:
            self._notify_watchers(old, item)
        return item

    def remove(self, item, *, silently=False):
        self.version += 1
        old = self.stored.pop(_key(item))
        if not silently:
            self._notify_watchers(old, None, old)

    def slices(self, service="orders"):
        return [
            copy.deepcopy(item)
            for item in self.stored.values()
            if item["metadata"]["labels"].get("kubernetes.io/service-name") == service and _is_ours(item)
        ]

    def conditions(self, address):
        """Return the successive conditions of an endpoint, each as the set of conditions that are true."""
        slices = [new for _, _, new, _ in self.history if new and new["kind"] == "EndpointSlice"]
        found = [
            {name for name, is_true in endpoint["conditions"].items() if is_true}
            for item in slices
            for endpoint in item["endpoints"]
            if endpoint["addresses"] == [address]
        ]
        return [conditions for conditions, _ in itertools.groupby(found)]

    def notes(self, reason):
        return [event["note"] for event in self.events if event["reason"] == reason]

    def _watch_filter(self, request):
        if request.path in _KINDS:
            assert request.path == SERVICES or request.query["labelSelector"] == _OUR_SELECTOR
            return lambda item: (
                item["kind"] == _KINDS[request.path] and (request.path == SERVICES or _is_ours(item))
            )
        wants = super()._watch_filter(request)
        return lambda item: item["kind"] not in _KINDS.values() and wants(item)

    def _select_slices(self, namespace, request):
        pattern = rf"kubernetes.io/service-name=(.*),{MANAGED_BY} in \((.*)\)"
        service, managers = re.fullmatch(pattern, request.query["labelSelector"]).groups()
        return [
            item
            for item in self.stored.values()
            if item["metadata"]["namespace"] == namespace
            and item["metadata"]["labels"].get("kubernetes.io/service-name") == service
            and item["metadata"]["labels"][MANAGED_BY] in managers.split(",")
        ]

    def _answer(self, request, path, body):  # noqa: PLR0911  # one response per kind of request
        if path in _KINDS:
            return self._list(list(filter(self._watch_filter(request), self.stored.values())), request, "")
        if "/endpointslices" not in path:
            return super()._answer(request, path, body)
        if request.method == "GET":
            return self._list(self._select_slices(path.split("/")[5], request), request, "")
        name = body["metadata"]["name"] if request.method == "POST" else path.split("/")[-1]
        old = self.stored.get(("EndpointSlice", path.split("/")[5], name))
        if old is None and request.method != "POST":
            return self._missing(path)
        expected = body.get("preconditions") or body["metadata"]
        if old and expected.get("resourceVersion") != old["metadata"]["resourceVersion"]:
            return self._status(409, "Conflict", path)
        self.writes.append(request.method)
        if request.method == "DELETE":
            self.remove(old)
            return web.json_response({"kind": "Status"})
        return web.json_response(self.store(body))


_OUR_SELECTOR = f"{MANAGED_BY}=endpoint-slices.rollbook.io"


def _is_ours(item):
    return f"{MANAGED_BY}={item['metadata']['labels'].get(MANAGED_BY)}" == _OUR_SELECTOR


def _key(item):
    return item["kind"], item["metadata"]["namespace"], item["metadata"]["name"]

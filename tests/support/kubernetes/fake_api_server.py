"""A fake Kubernetes API server, and a factory for test pods."""

import asyncio
import copy
import json

from aiohttp import web
from tests.support.kubernetes.fake_custom_resources import FakeCustomResources
from tests.support.timeouts import until

MANAGED = "rollbook.io/managed"
PUBLISH = "rollbook.io/publish"
CONFIG_MAPS = "/api/v1/configmaps"


def make_pod(name="orders-1", *, namespace="shop", uid=None, annotations=None, labels=None, **more):
    """Return a running, ready pod that is annotated for registration."""
    given = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": uid or f"uid-{name}",
            "labels": {MANAGED: "true"} if labels is None else labels,
            "annotations": given if annotations is None else annotations,
        },
        "spec": {
            "nodeName": "node-1",
            "containers": [{"name": "app", "ports": [{"name": "http", "containerPort": 8080}]}],
        },
        "status": {
            "phase": "Running",
            "podIP": "10.1.0.1",
            "podIPs": [{"ip": "10.1.0.1"}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }
    for path, value in more.items():
        where = pod
        *parents, last = path.split("__")
        for part in parents:
            where = where.setdefault(part, {})
        where[last] = value
    return pod


class FakeKube:
    """Serves list, watch, get, and patch requests, with label selectors, paging, and resource versions."""

    def __init__(self):
        self.version = 100
        self.pods = {}
        self.config_maps = {}
        self.nodes = {
            "node-1": {"metadata": {"name": "node-1", "labels": {"topology.kubernetes.io/zone": "zone-a"}}}
        }
        self.objects = {}
        self.events = []
        self.history = []
        self.watchers = []
        self.silent = []
        self.requests = []
        self.failures = {}
        self.forbidden = set()
        self.refusal = 403
        self.custom = FakeCustomResources()
        self.slow = {}
        self.page_size = None
        self.until = until

    # --- test controls ---

    def put(self, pod, *, silently=False):
        pod = copy.deepcopy(pod)
        key = (pod["metadata"]["namespace"], pod["metadata"]["name"])
        old = self.pods.get(key)
        self.version += 1
        pod["metadata"]["resourceVersion"] = str(self.version)
        self.pods[key] = pod
        if not silently:
            self._notify_watchers(old, pod)
        return pod

    def put_config_map(self, config_map):
        metadata = config_map["metadata"]
        key = (metadata["namespace"], metadata["name"])
        self.version += 1
        new = {
            **config_map,
            "kind": "ConfigMap",
            "metadata": {**metadata, "resourceVersion": str(self.version)},
        }
        old, self.config_maps[key] = self.config_maps.get(key), new
        self._notify_watchers(old, new)

    def put_secret(self, secret):
        metadata = secret["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/secrets/{metadata['name']}"
        old = self.objects.get(path)
        self._store(path, {**secret, "kind": "Secret"}, 200)
        self._notify_watchers(old, self.objects[path])

    def delete_config_map(self, namespace, name):
        self.version += 1
        old = self.config_maps.pop((namespace, name))
        self._notify_watchers(old, None, old)

    def delete(self, namespace, name, *, silently=False):
        old = self.pods.pop((namespace, name))
        self.version += 1
        gone = copy.deepcopy(old)
        gone["metadata"]["resourceVersion"] = str(self.version)
        if not silently:
            self._notify_watchers(old, None, gone)

    def restore(self, version):
        """Simulate restoring a backup. Existing watches stay open but receive no more events."""
        self.version = version
        self.history.clear()
        for pod in self.pods.values():
            pod["metadata"]["resourceVersion"] = str(version)
        self.silence_watches()

    def silence_watches(self):
        """Stop sending events to the existing watches without closing them."""
        self.silent = list(self.watchers)

    def end_watches(self):
        for queue, _ in self.watchers:
            queue.put_nowait(None)

    def expire_watches(self, code=410):
        """Close all watches with an error event."""
        status = {"kind": "Status", "code": code, "reason": "Expired", "message": "as the test wanted"}
        self.history.clear()
        for queue, _ in self.watchers:
            queue.put_nowait({"type": "ERROR", "object": status})
            queue.put_nowait(None)

    def count(self, method, path):
        return sum(1 for m, p, _ in self.requests if m == method and p == path)

    # --- internals ---

    def _notify_watchers(self, old, new, gone=None):
        self.history.append((self.version, old, new, gone))
        for queue, wants in self.watchers:
            event = self._event(old, new, gone, wants)
            if event and (queue, wants) not in self.silent:
                queue.put_nowait(event)

    @staticmethod
    def _event(old, new, gone, wants):
        was, is_ = old is not None and wants(old), new is not None and wants(new)
        if is_:
            return {"type": "MODIFIED" if was else "ADDED", "object": new}
        if was:
            return {"type": "DELETED", "object": gone or new}
        return None

    @staticmethod
    def _selector(text):
        if not text:
            return lambda pod: True
        if text == PUBLISH:
            return lambda item: PUBLISH in item["metadata"].get("labels", {})
        if text == f"{MANAGED}=true":
            return lambda pod: pod["metadata"].get("labels", {}).get(MANAGED) == "true"
        if text.startswith("app="):
            return lambda pod: pod["metadata"].get("labels", {}).get("app") == text.removeprefix("app=")
        assert text == f"{MANAGED}!=true", text
        return lambda pod: pod["metadata"].get("labels", {}).get(MANAGED) != "true"

    @staticmethod
    def _shape(obj, accept):
        if "PartialObjectMetadata" in accept:
            return {
                "apiVersion": "meta.k8s.io/v1",
                "kind": "PartialObjectMetadata",
                "metadata": obj["metadata"],
            }
        return obj

    def app(self):
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", self._handle)
        return app

    async def _handle(self, request):
        path = request.path
        body = await request.json() if request.can_read_body else None
        if path in self.forbidden:
            self.requests.append(("REFUSED", path, body))
            return self._status(self.refusal, "Refused", path)
        if request.query.get("watch") == "true":
            self.requests.append(("WATCH", path, body))
            return await (self.custom.watch(request) if self.custom.handles(path) else self._watch(request))
        self.requests.append((request.method, path, body))
        if slow := self.slow.get((request.method, path)):
            answer = self._answer(request, path, body)
            await slow.wait()
            return answer
        failures = self.failures.get((request.method, path))
        if failures:
            return self._status(failures.pop(0), "Broken", "as the test wanted")
        return self._answer(request, path, body)

    def _answer(self, request, path, body):  # noqa: PLR0911  # one response per resource kind
        discovery = self._discovery(path)
        if path == "/apis":
            discovery["groups"] += self.custom.api_groups()
        if discovery is not None:
            return web.json_response(discovery)
        accept = request.headers.get("Accept", "")
        if self.custom.handles(path):
            return self.custom.respond(request, body)
        if path.endswith("/pods"):
            wants = self._selector(request.query.get("labelSelector"))
            return self._list([p for p in self.pods.values() if wants(p)], request, accept)
        if path.endswith("/configmaps"):
            return self._list(self._select_config_maps(request), request, accept)
        if (
            path.endswith(("/secrets", "/replicasets", "/controllerrevisions"))
            and "labelSelector" in request.query
        ):
            wanted = {tuple(term.split("=")) for term in request.query["labelSelector"].split(",")}
            stored = (item for name, item in self.objects.items() if name.startswith(f"{path}/"))
            found = [item for item in stored if wanted <= item.get("metadata", {}).get("labels", {}).items()]
            return self._list(found, request, accept)
        if path.endswith("/secrets") and request.method == "GET":
            found = self.objects.get(
                f"{path}/{request.query['fieldSelector'].removeprefix('metadata.name=')}"
            )
            return self._list([found] if found else [], request, accept)
        if path == "/api/v1/nodes":
            return self._list(list(self.nodes.values()), request, accept)
        parts = path.strip("/").split("/")
        if path.startswith("/api/v1/nodes/"):
            found = self.nodes.get(parts[-1])
            return web.json_response(self._shape(found, accept)) if found else self._missing(path)
        if parts[-2:-1] == ["pods"]:
            found = self.pods.get((parts[3], parts[5]))
            return web.json_response(found) if found else self._missing(path)
        if parts[-3:-2] == ["pods"] and "annotations" in body["metadata"]:
            return self._annotate_pod(path, self.pods.get((parts[3], parts[5])), body["metadata"])
        if path.endswith("/events") and request.method == "POST":
            self.events.append(body)
            return web.json_response(body, status=201)
        return self._object(request, path, body)

    def _annotate_pod(self, path, pod, patch):
        if pod is None or pod["metadata"]["uid"] != patch["uid"]:
            return self._missing(path)
        metadata = pod["metadata"] | {"annotations": pod["metadata"]["annotations"] | patch["annotations"]}
        return web.json_response(self.put(pod | {"metadata": metadata}))

    def _select_config_maps(self, request):
        wants = self._selector(request.query.get("labelSelector"))
        items = self.config_maps.values()
        if request.path != CONFIG_MAPS:
            key = request.path.split("/")[4], request.query["fieldSelector"].removeprefix("metadata.name=")
            items = [self.config_maps[key]] if key in self.config_maps else []
        return [item for item in items if wants(item)]

    def _object(self, request, path, body):  # noqa: PLR0911  # one response per method
        """Handle any other object: leases, secrets, webhook configurations."""
        if request.method == "POST":
            path = f"{path}/{body['metadata']['name']}"
            if path in self.objects:
                return self._status(409, "AlreadyExists", path)
            return self._store(path, body, 201)
        old = self.objects.get(path)
        if old is None:
            return self._missing(path)
        if request.method == "DELETE":
            return web.json_response(self.objects.pop(path))
        if request.method == "PUT":
            if body["metadata"].get("resourceVersion") != old["metadata"]["resourceVersion"]:
                return self._status(409, "Conflict", path)
            return self._store(path, body, 200)
        if request.method == "PATCH" and "data" in body:
            return self._store(path, old | {"data": old.get("data", {}) | body["data"]}, 200)
        if request.method == "PATCH":
            assert request.content_type == "application/strategic-merge-patch+json"
            new = copy.deepcopy(old)
            for change in body["webhooks"]:
                hook = next(h for h in new["webhooks"] if h["name"] == change["name"])
                hook["clientConfig"].update(change["clientConfig"])
            return self._store(path, new, 200)
        return web.json_response(old)

    def _store(self, path, body, status):
        body = copy.deepcopy(body)
        self.version += 1
        body["metadata"]["resourceVersion"] = str(self.version)
        self.objects[path] = body
        return web.json_response(body, status=status)

    def _list(self, items, request, accept):
        size = self.page_size or int(request.query.get("limit") or 500)
        start = int(request.query.get("continue") or 0)
        metadata = {"resourceVersion": str(self.version)}
        if start + size < len(items):
            metadata["continue"] = str(start + size)
        shaped = [self._shape(i, accept) for i in items[start : start + size]]
        return web.json_response({"kind": "List", "apiVersion": "v1", "metadata": metadata, "items": shaped})

    def _watch_filter(self, request):
        selects = self._selector(request.query.get("labelSelector"))
        kind = {"configmaps": "ConfigMap", "secrets": "Secret"}.get(request.path.rpartition("/")[2], "Pod")
        return lambda item: item.get("kind", "Pod") == kind and selects(item)

    async def _watch(self, request):
        accept = request.headers.get("Accept", "")
        wants = self._watch_filter(request)
        response = web.StreamResponse()
        response.content_type = "application/json"
        await response.prepare(request)
        queue = asyncio.Queue()
        since = int(request.query.get("resourceVersion") or 0)
        for version, old, new, gone in self.history:
            if version > since and (event := self._event(old, new, gone, wants)):
                queue.put_nowait(event)
        self.watchers.append((queue, wants))
        # Close the watch after its timeout, without sending a bookmark.
        ends = asyncio.get_running_loop().call_later(
            float(request.query.get("timeoutSeconds") or 3600), queue.put_nowait, None
        )
        try:
            while (event := await queue.get()) is not None:
                status = event["type"] == "ERROR"
                seen = event["object"] if status else self._shape(event["object"], accept)
                shaped = {"type": event["type"], "object": seen}
                await response.write(json.dumps(shaped).encode() + b"\n")
        finally:
            ends.cancel()
            self.watchers.remove((queue, wants))
        return response

    @staticmethod
    def _discovery(path):
        verbs = ["get", "list", "watch", "patch"]
        groups = {
            "apiextensions.k8s.io": [("customresourcedefinitions", "CustomResourceDefinition", False)],
            "admissionregistration.k8s.io": [],
        }
        if path == "/api":
            return {"versions": ["v1"]}
        if path == "/apis":
            return {
                "groups": [
                    {"name": g, "versions": [{"version": "v1"}], "preferredVersion": {"version": "v1"}}
                    for g in groups
                ]
            }
        kinds = {
            "/api/v1": [("pods", "Pod", True), ("namespaces", "Namespace", False), ("events", "Event", True)]
        }
        kinds |= {f"/apis/{g}/v1": k for g, k in groups.items()}
        if path not in kinds:
            return None
        return {
            "resources": [
                {"name": n, "singularName": n[:-1], "kind": k, "namespaced": ns, "verbs": verbs}
                for n, k, ns in kinds[path]
            ]
        }

    def _missing(self, path):
        return self._status(404, "NotFound", path)

    @staticmethod
    def _status(code, reason, message):
        return web.json_response(
            {"kind": "Status", "code": code, "reason": reason, "message": message}, status=code
        )

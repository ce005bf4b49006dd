"""Rollbook's CRDs and custom resources for the emulated API server. No CRD is installed at first."""

import asyncio
import json
from collections import defaultdict

from aiohttp import web

GROUP_PATH = "/apis/rollbook.io/v1alpha1"
CRDS = "customresourcedefinitions"
CRDS_PATH = f"/apis/apiextensions.k8s.io/v1/{CRDS}"
KINDS = {
    "serviceregistrations": "ServiceRegistration",
    "externalinstances": "ExternalInstance",
    "servicepolicies": "ServicePolicy",
}


class FakeCustomResources:
    """Serves lists, watches and status patches. Objects and watches are keyed by the kind's plural name.

    A change made with ``silently=True`` is never reported to a watch.
    """

    def __init__(self):
        self.version = 100
        self.objects = {CRDS: {}}
        self.watches = defaultdict(list)
        self.crd_selectors = set()
        self.close_watches_immediately = False
        self._history = defaultdict(list)

    def install(self, *plurals, silently=False):
        for plural in plurals:
            self.objects[plural] = {}
            crd = {"metadata": {"name": plural, "uid": plural}, "spec": {"group": "rollbook.io"}}
            self._change(CRDS, "ADDED", crd, silently=silently)

    def uninstall(self, plural):
        """Delete a CRD without reporting the deletion of its resources."""
        del self.objects[plural]
        self.end_watches(plural)
        self.delete(CRDS, plural)

    def put(self, plural, name, spec, *, silently=False, **metadata):
        metadata = {"name": name, "namespace": "shop", "uid": f"uid-{name}", "generation": 1, **metadata}
        item = {"kind": KINDS[plural], "metadata": metadata, "spec": spec}
        self._change(plural, "MODIFIED" if name in self.objects[plural] else "ADDED", item, silently=silently)

    def delete(self, plural, name, *, silently=False):
        self._change(plural, "DELETED", self.objects[plural][name], silently=silently)

    def end_watches(self, *plurals, error=None):
        for plural in plurals or list(self.watches):
            for queue in self.watches[plural]:
                if error:
                    queue.put_nowait({"type": "ERROR", "object": {"kind": "Status", "code": error}})
                queue.put_nowait(None)

    def _change(self, plural, change, item, *, silently=False):
        self.version += 1
        item = {**item, "metadata": {**item["metadata"], "resourceVersion": str(self.version)}}
        self.objects[plural][item["metadata"]["name"]] = item
        if change == "DELETED":
            del self.objects[plural][item["metadata"]["name"]]
        if not silently:
            event = {"type": change, "object": item}
            self._history[plural].append((self.version, event))
            for queue in self.watches[plural]:
                queue.put_nowait(event)
        return item

    # --- the API ---

    @staticmethod
    def handles(path):
        return path.startswith((GROUP_PATH, CRDS_PATH))

    def api_groups(self):
        version = {"version": "v1alpha1"}
        group = {"name": "rollbook.io", "versions": [version], "preferredVersion": version}
        return [group] if self.objects[CRDS] else []

    def respond(self, request, body):
        parts = request.path.split("/")
        if request.path == GROUP_PATH and self.objects[CRDS]:
            common = {"singularName": "", "namespaced": True, "verbs": ["list", "watch", "patch"]}
            found = [{"name": plural, "kind": KINDS[plural], **common} for plural in self.objects[CRDS]]
            return web.json_response({"resources": found})
        if parts[-1] == "status" and (item := self.objects.get(parts[-3], {}).get(parts[-2])):
            return web.json_response(self._change(parts[-3], "MODIFIED", {**item, "status": body["status"]}))
        if parts[-1] == CRDS:
            self.crd_selectors.add(request.query.get("labelSelector"))
        if parts[-1] not in self.objects:
            return web.Response(status=404, text="404 page not found")
        items = list(self.objects[parts[-1]].values())
        return web.json_response({"metadata": {"resourceVersion": str(self.version)}, "items": items})

    async def watch(self, request):
        plural = request.url.name
        if plural not in self.objects:
            return web.Response(status=404, text="404 page not found")
        queue = asyncio.Queue()
        for version, event in self._history[plural]:
            if version > int(request.query["resourceVersion"]):
                queue.put_nowait(event)
        if self.close_watches_immediately:
            queue.put_nowait(None)
        self.watches[plural].append(queue)
        try:
            response = web.StreamResponse()
            await response.prepare(request)
            while (event := await queue.get()) is not None:
                await response.write(json.dumps(event).encode() + b"\n")
        finally:
            self.watches[plural].remove(queue)
        return response

"""Reads pods and nodes from the API server, and caches each node's zone and region."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from rollbook_common.kubernetes.kubernetes_api import ACCEPT_METADATA, KubeApi
from rollbook_operator.core.pod_annotations import MANAGED_LABEL

PODS_PATH: Final = "/api/v1/pods"
NODES_PATH: Final = "/api/v1/nodes"
MANAGED_SELECTOR: Final = f"{MANAGED_LABEL}=true"
UNMANAGED_SELECTOR: Final = f"{MANAGED_LABEL}!=true"  # also matches pods that do not have the label

ZONE_LABEL: Final = "topology.kubernetes.io/zone"
REGION_LABEL: Final = "topology.kubernetes.io/region"


class DataRestoredError(Exception):
    """The API server's resource versions went backward, typically after a restore from backup.

    Existing watches receive no events until the versions catch up, so the operator has to restart.
    """


class ClusterReader:
    def __init__(self, kube: KubeApi) -> None:
        self._kube = kube
        self._zones: dict[str, str] = {}
        self._regions: dict[str, str] = {}
        self._zone_locks: dict[str, asyncio.Lock] = {}
        self._list_versions: dict[str, int] = {}

    async def get_pod(self, namespace: str, name: str) -> dict[str, Any] | None:
        """Fetch the current state of a pod with a quorum read. Return ``None`` if it does not exist."""
        return await self._kube.find(f"/api/v1/namespaces/{namespace}/pods/{name}")

    async def get_workload(self, path: str) -> Mapping[str, Any]:
        workload: Mapping[str, Any] = await self._kube.get(path)
        return workload

    async def list_revisions(self, workload: Mapping[str, Any]) -> list[str]:
        """Return the hashes of a workload's stored revisions, starting with the least recently changed."""
        resource = "replicasets" if workload["kind"] == "Deployment" else "controllerrevisions"
        path = f"/apis/apps/v1/namespaces/{workload['metadata']['namespace']}/{resource}"
        labels = workload["spec"]["selector"].get("matchLabels") or {}
        selector = ",".join(f"{name}={value}" for name, value in labels.items())
        found = {}
        async for page in self._kube.list_pages(path, metadata_only=True, labelSelector=selector):
            for metadata in (item["metadata"] for item in page["items"]):
                owner, _, revision = metadata["name"].rpartition("-")
                if owner == workload["metadata"]["name"]:
                    found[revision] = int(metadata["resourceVersion"])
        return sorted(found, key=found.__getitem__)

    async def list_objects(
        self, path: str, *, metadata_only: bool = False, **query: Any
    ) -> AsyncIterator[dict[str, Any]]:
        """Yield all objects at an API path.

        Raises:
            KubeError: A page could not be fetched, so the list is incomplete.
            DataRestoredError: The list has an older resource version than a previous list.
        """
        # Compare only with versions seen before this list began. Concurrent lists can arrive in any order.
        before = self._list_versions.get(path, 0)
        async for page in self._kube.list_pages(path, metadata_only=metadata_only, **query):
            version = page["metadata"].get("resourceVersion") or ""
            if version.isascii() and version.isdigit():
                if int(version) < before:
                    raise DataRestoredError(
                        f"the resource version of {path} went back from {before} to {version}"
                    )
                self._list_versions[path] = max(self._list_versions.get(path, 0), int(version))
            for item in page["items"]:
                yield item

    async def refresh_zones(self) -> bool:
        """Reload the zones and regions of all nodes, and return whether any cached value changed."""
        zones, regions = {}, {}
        async for node in self.list_objects(NODES_PATH, metadata_only=True):
            name = node["metadata"]["name"]
            zones[name], regions[name] = _read_topology(node)
        changed = any(
            new.get(node, value) != value
            for old, new in ((self._zones, zones), (self._regions, regions))
            for node, value in old.items()
        )
        self._zones, self._regions = zones, regions
        return changed

    def cached_zone(self, node: str) -> str | None:
        """Return a node's zone, an empty string if it has none, or ``None`` if the node is not cached."""
        return self._zones.get(node) if node else ""

    def cached_region(self, node: str) -> str:
        return self._regions.get(node, "")

    async def fetch_zone(self, node: str) -> None:
        """Fetch a node's zone and region, and add them to the cache."""
        async with self._zone_locks.setdefault(node, asyncio.Lock()):
            if node not in self._zones:
                found = await self._kube.find(f"{NODES_PATH}/{node}", accept=ACCEPT_METADATA)
                self._zones[node], self._regions[node] = _read_topology(found) if found else ("", "")
        self._zone_locks.pop(node, None)


def _read_topology(node: Mapping[str, Any]) -> tuple[str, str]:
    labels = node["metadata"].get("labels") or {}
    return labels.get(ZONE_LABEL, ""), labels.get(REGION_LABEL, "")

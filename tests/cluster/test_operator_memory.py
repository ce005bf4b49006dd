"""The operator's peak memory with many large ConfigMaps on a real API server."""

import asyncio
import base64
import contextlib
import json
import random
import re
from pathlib import Path

import pytest

from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH
from scenes.local_processes.control_plane import ControlPlane

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1800)]

CONFIG_MAP_BYTES = 1_000_000
MAX_GROWTH_MIB = 80
"""The allowed growth over an operator without ConfigMaps, regardless of their number."""

TIMEOUT = 600


def read_peak_mib(operator):
    status = Path(f"/proc/{operator.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+) kB", status)[1]) // 1024


class ConfigMaps:
    """The labeled ConfigMaps of one namespace. Each defines a configuration with the same name."""

    def __init__(self, plane, namespace):
        self._plane = plane
        self.path = f"/api/v1/namespaces/{namespace}/configmaps"

    async def create(self, name, content, *, annotations=None, **fields):
        metadata = {"name": name, "labels": {"rollbook.io/publish": "true"}, "annotations": annotations}
        body = {"metadata": metadata, "data": {name: content}, **fields}
        await self._plane.kube.request("POST", self.path, body=body, timeout=120)

    async def create_large(self, numbers):
        for number in numbers:
            content = base64.b64encode(random.Random(number).randbytes(CONFIG_MAP_BYTES * 3 // 4))
            await self.create(f"large-{number}", content.decode())

    async def create_unpublishable(self, number):
        """Create large ConfigMaps that cannot be published: binary, conflicting, and with too many keys."""
        last_applied = {"kubectl.kubernetes.io/last-applied-configuration": "x" * 250_000}
        binary = {"blob": base64.b64encode(bytes(CONFIG_MAP_BYTES)).decode()}
        await self.create(f"binary-{number}", " ", annotations=last_applied, binaryData=binary)
        # This conflicts with the older ConfigMap, and each character takes six bytes in JSON.
        await self.create(f"conflict-{number}", "", data={"small": "<" * CONFIG_MAP_BYTES})
        await self.create(f"keys-{number}", "", data={f"key-{number}-{n}": "value" for n in range(20_000)})

    async def publish_change(self, name, content):
        body = {"data": {name: content}}
        await self._plane.kube.request("PATCH", f"{self.path}/{name}", body=body, content_type=MERGE_PATCH)
        async with asyncio.timeout(TIMEOUT):
            while await self._plane.registry.get(f"/configs/{name}") != (200, content.encode()):
                await asyncio.sleep(0.1)

    async def wait_for_versions(self, count):
        """Wait until this many large configurations exist, and return their version numbers."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                _, body = await self._plane.registry.get("/configs?search=large-&size=1000")
                if len(configs := json.loads(body)["configs"]) == count:
                    return {config["version"] for config in configs}
                await asyncio.sleep(0.5)


@contextlib.asynccontextmanager
async def config_maps(plane, namespace):
    maps = ConfigMaps(plane, namespace)
    try:
        yield maps
    finally:
        # Other tests run operators that would publish any ConfigMaps that are left behind.
        async for page in plane.kube.list_pages(maps.path, metadata_only=True):
            for item in page["items"]:
                await plane.kube.request("DELETE", f"{maps.path}/{item['metadata']['name']}")


@pytest.mark.parametrize("count", [120, 400])
async def test_peak_memory_does_not_depend_on_the_size_of_the_config_maps(
    control_cluster, namespace, tmp_path, count
):
    flags = ("--configs=true", "--reconcile-interval=5s")
    peaks = {}
    async with (
        ControlPlane(tmp_path, control_cluster.kubeconfig) as plane,
        config_maps(plane, namespace) as maps,
    ):
        await maps.create("small", "0")
        async with plane.operator(*flags) as operator:
            await maps.publish_change("small", "1")
            await operator.wait_until_reconciled()
            idle = read_peak_mib(operator)

            # The operator learns about these ConfigMaps from its watch, and cannot publish them yet.
            plane.registry.stop()
            await maps.create_large(range(count))
            plane.registry.resume_process()
            await maps.wait_for_versions(count)
            peaks["outage and first publication"] = read_peak_mib(operator)

        async with plane.operator(*flags) as operator:
            await maps.publish_change("small", "2")
            await maps.publish_change("small", "3")
            assert await maps.wait_for_versions(count) == {1}
            notes = [entry["note"] for entry in operator.find_log_events("resource_event")]
            assert [note for note in notes if "large" in note] == [], "a restart writes nothing"
            peaks["restart"] = read_peak_mib(operator)
    print(f"peak MiB with {count} ConfigMaps: {peaks}; without them: {idle}")
    assert max(peaks.values()) <= idle + MAX_GROWTH_MIB


async def test_peak_memory_does_not_depend_on_config_maps_that_cannot_be_published(
    control_cluster, namespace, tmp_path
):
    count, peaks = 30, {}

    async def wait_for_warnings(operator):
        def count_warned():
            return len(
                {e["name"] for e in operator.find_log_events("resource_event") if e["level"] == "warning"}
            )

        async with asyncio.timeout(TIMEOUT):
            while count_warned() < 3 * count:
                await asyncio.sleep(0.5)

    async with (
        ControlPlane(tmp_path, control_cluster.kubeconfig, "--max-configs=100") as plane,
        config_maps(plane, namespace) as maps,
    ):
        await maps.create("small", "0")
        async with plane.operator("--configs=true") as operator:
            await maps.publish_change("small", "1")
            await operator.wait_until_reconciled()
            idle = read_peak_mib(operator)
            for number in range(count):
                await maps.create_unpublishable(number)
            await wait_for_warnings(operator)
            peaks["watch"] = read_peak_mib(operator)
        async with plane.operator("--configs=true") as operator:
            await maps.publish_change("small", "2")
            await wait_for_warnings(operator)
            peaks["restart"] = read_peak_mib(operator)
    print(f"peak MiB with {3 * count} ConfigMaps: {peaks}; without them: {idle}")
    assert max(peaks.values()) <= idle + 2 * MAX_GROWTH_MIB

"""Official clients send long URLs, request large pages, and leave stored metadata alone."""

import asyncio
import json

import pytest
from tests.support.configs.zip_files import make_zip, upload_zip
from tests.support.nacos.http_client import Nacos

from sdks.client_process import entry

METHODS = ",".join(f"findCustomerOrdersByRegionAndStatus{n}" for n in range(280))


async def test_java_1_registers_a_dubbo_service_with_280_methods(start_registry, service):
    registry, clients = await start_registry()
    metadata = {"methods": METHODS, "side": "provider", "preserved.heart.beat.interval": "500"}
    java = await clients.start_client("java1")
    await java.register(service, entry(20880, metadata=metadata))
    assert [host["metadata"] for host in await java.list(service)] == [metadata]
    # Only a heartbeat can bring the instance back.
    (instance,) = await registry.native_instances(service)
    await registry.v1("DELETE", "instance", serviceName=service, ip=instance["ip"], port=20880)
    await registry.wait_for_native_instances(
        service, lambda found: [one["metadata"] for one in found] == [metadata]
    )


@pytest.mark.parametrize("size", [7_000, 100_000])
async def test_curl_example_from_the_nacos_manual_publishes_content(registry, service, size):
    content = ("a: {b: 1}\n" * size)[:size]
    url = f"http://{registry.server}/nacos/v1/cs/configs?dataId={service}&group=G"
    # With -G, curl appends the content to the URL, as in the manual.
    curl = await asyncio.create_subprocess_exec(
        "curl", "-sS", "--noproxy", "*", "-X", "POST", "-G", "--data-urlencode", "content@-", url,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert (await curl.communicate(content.encode()))[0] == b"true"
    assert await Nacos(registry).ok("GET", "/cs/configs", dataId=service, group="G") == content


async def test_python_lists_620_configurations(registry, client_pool, service):
    assert (await upload_zip(registry, make_zip({f"{service}/{n}": "a" for n in range(620)})))[0] == 200
    python = await client_pool.client("python1")
    assert len((await python.do("get_configs", group=service))["pageItems"]) == 620


async def test_publishing_keeps_the_stored_metadata(registry, client_pool, kind, service):
    nacos, key = Nacos(registry), {"dataId": service, "group": "DEFAULT_GROUP"}
    details = {"type": "json", "desc": "Orders", "configTags": "a,b", "appName": "shop"}
    await nacos.ok("POST", "/cs/configs", form=key | details | {"content": "1"})
    assert await (await client_pool.client(kind)).publish_config(service, "2")
    shown = await nacos.ok("GET", "/cs/configs", show="all", **key)
    assert {name: shown[name] for name in (*details, "content")} == details | {"content": "2"}


@pytest.mark.parametrize("sdk", ["python1", "node"])
async def test_sdk_without_a_default_type_can_choose_text(registry, client_pool, service, sdk):
    assert await (await client_pool.client(sdk)).publish_config(f"{service}.yaml", "a", form="text")
    shown = await Nacos(registry).ok(
        "GET", "/cs/configs", show="all", dataId=f"{service}.yaml", group="DEFAULT_GROUP"
    )
    assert shown["type"] == "text"


async def test_persistent_instances_survive_a_restart(start_registry, service):
    registry, _ = await start_registry("--check-type", "none")
    metadata = {f"k{n}": "v" for n in range(150)} | {"methods": METHODS}
    addresses = ["fe80::1%eth0", "db.example."]
    for ip in addresses:
        await Nacos(registry).ok(
            "POST",
            "/ns/instance",
            serviceName=service,
            ip=ip,
            port=1,
            ephemeral="false",
            metadata=json.dumps(metadata),
        )
    await registry.stop()
    await registry.start()
    found = {instance["ip"]: instance["metadata"] for instance in await registry.native_instances(service)}
    assert found == dict.fromkeys(addresses, metadata)

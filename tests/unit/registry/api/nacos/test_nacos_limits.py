"""Values and sizes that Nacos accepts are accepted too, and read back as they were written."""

import asyncio
import json
from urllib.parse import quote

import pytest
from tests.support.configs.zip_files import make_zip, upload_zip
from tests.support.nacos.http_client import JAVA, Nacos
from tests.support.network.raw_clients import fill
from tests.support.registry.catalog import an_entry
from tests.support.registry.replicas import replicas
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook.model.identifiers import check_ip
from rollbook.model.limits import MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from rollbook_common.net.address_filter import AddressFilter
from rollbook_registry.api.nacos.http.configs import zip_uploads
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.configs import parse_and_diff_queue
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.discovery.checks.core.verdict import ProbeOutcome, ProbeTarget
from rollbook_registry.discovery.checks.probes import Prober

pytestmark = pytest.mark.slow

# --- instances ---------------------------------------------------------------------------------------------

LARGEST_METADATA = {
    f"{n:04}": "v" * (MAX_METADATA_BYTES // MAX_METADATA_PAIRS - 4) for n in range(MAX_METADATA_PAIRS)
}
INSTANCES = {
    "10.0.0.1": LARGEST_METADATA,
    "db.example.": {f"k{n}": "v" for n in range(150)},
    "fe80::1%eth0": {},
    "fe80::1%25": {},
}


async def register_all(registry, **parameters):
    for ip, metadata in INSTANCES.items():
        await Nacos(registry).ok(
            "POST",
            "/ns/instance",
            serviceName="orders",
            ip=ip,
            port=80,
            metadata=json.dumps(metadata),
            **parameters,
        )


async def list_instances(registry):
    found = await Nacos(registry).ok("GET", "/ns/instance/list", serviceName="orders")
    return {host["ip"]: host["metadata"] for host in found["hosts"]}


async def test_instances_are_replicated(tmp_path):
    async with replicas(tmp_path, count=2) as cluster:
        first, second = await cluster.ready(0, 1)
        await register_all(first)
        await until(lambda: len(second.ports()) == len(INSTANCES))
        assert await list_instances(second) == INSTANCES


async def test_sdk_registers_more_metadata_than_fits_in_one_frame(registry):
    client = await registry.client()
    async with client.register(*(an_entry(n + 1, metadata=LARGEST_METADATA) for n in range(130))):
        assert len((await registry.request("GET", "/services/orders"))[1]["instances"]) == 130


async def test_batch_update_has_a_limit_for_all_copies_of_the_metadata(registry):
    fill(registry, instances=250)
    form = {"serviceName": "orders", "metadata": json.dumps(LARGEST_METADATA)}
    answer = await Nacos(registry).ask("PUT", "/ns/instance/metadata/batch", form=form)
    assert (answer.status, "update fewer instances" in answer.body) == (400, True)


async def test_instances_can_be_inspected_and_removed(registry):
    await register_all(registry)
    assert await list_instances(registry) == INSTANCES
    listed = (await registry.request("GET", "/services/orders"))[1]
    page = "/console/services/public/DEFAULT_GROUP/orders"
    for instance in listed["instances"]:
        key = quote(instance["key"], safe="")
        assert instance["ip"] in await registry.text(page)
        assert instance["ip"] in await registry.text(f"{page}/instances/{key}")
        assert (await registry.request("GET", f"/services/orders/instances/{key}/explain"))[0] == 200
        await Nacos(registry).ok("DELETE", "/ns/instance", serviceName="orders", ip=instance["ip"], port=80)
    assert await list_instances(registry) == {}


@pytest.mark.parametrize("ip", ["10.0.0.1.", "a..", ".", "10.0.0.1%eth0", "a%eth0", "fe80::1%", "fe80::1%a]"])
def test_malformed_addresses_are_rejected(ip):
    with pytest.raises(Problem, match="invalid ip"):
        check_ip(ip)


async def test_health_check_of_an_address_with_a_zone():
    heads = []

    async def respond(reader, writer):
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "::1", 0) as server:
        target = ProbeTarget("http", "::1%elsewhere0", server.sockets[0].getsockname()[1], "/")
        with Prober(AddressFilter()) as prober:
            assert (await prober.probe_target(target, timeout=TIMEOUT)).outcome is ProbeOutcome.FORBIDDEN
        with Prober(AddressFilter(allow=["::1/128"])) as prober:
            assert (await prober.probe_target(target, timeout=TIMEOUT)).outcome is ProbeOutcome.PASSED
    assert b"Host: [::1]:" in heads[0]


@pytest.mark.parametrize("host", ["127.0.0.2", "127.255.255.254", "0:0:0:0:0:0:0:1", "LOCALHOST"])
def test_every_loopback_address_needs_no_authentication(host):
    assert RegistrySettings(host=host).is_loopback_only


# --- pages -------------------------------------------------------------------------------------------------


async def test_service_lists_return_the_requested_page_size(registry):
    registry.core.apply(
        lambda catalog, now: [
            catalog.http_instances.register_http_instance(
                f"http/{n}", an_entry(80, service=f"s{n}"), term=0, now=now
            )
            for n in range(620)
        ]
    )
    page = {"pageNo": 1, "pageSize": 1000}
    assert len((await Nacos(registry, "v2").ok("GET", "/ns/service/list", **page))["services"]) == 620
    assert len(await Nacos(registry).ok("GET", "/ns/catalog/services", withInstances="true", **page)) == 620


async def test_configuration_lists_return_the_requested_page_size(registry):
    assert (await upload_zip(registry, make_zip({f"G/{n}": "a" for n in range(620)})))[0] == 200
    for version, path in (
        ("v1", "/cs/configs"),
        ("v2", "/cs/config/searchDetail"),
        ("v3", "/admin/cs/config/list"),
    ):
        for number, count in ((1, 600), (2, 20)):
            page = await Nacos(registry, version).ok("GET", path, search="blur", pageNo=number, pageSize=600)
            assert (len(page["pageItems"]), page["pagesAvailable"]) == (count, 2)


# --- configuration metadata --------------------------------------------------------------------------------

APP = {"dataId": "app.yaml", "group": "G"}
PUBLISH_PATHS = {"v1": "/cs/configs", "v2": "/cs/config", "v3": "/admin/cs/config"}
DETAILS = {"desc": "d", "configTags": "a,b", "appName": "shop", "use": "u", "effect": "e", "schema": "s"}
EMPTY = dict.fromkeys(DETAILS, "")


async def republish(registry, version, fields, headers=None):
    """Publish ``fields`` over a JSON configuration that has all details, and return the stored details."""
    await Nacos(registry).ok("POST", "/cs/configs", form=APP | DETAILS | {"content": "1", "type": "json"})
    form = APP | fields | {"content": "1"}
    await Nacos(registry, version).ok("POST", PUBLISH_PATHS[version], form=form, headers=headers)
    shown = await Nacos(registry).ok("GET", "/cs/configs", show="all", **APP)
    return {name: shown[name] or "" for name in (*DETAILS, "type")}


@pytest.mark.parametrize("version", PUBLISH_PATHS)
@pytest.mark.parametrize("fields", [{}, {"type": "text"}, {"desc": ""}, {"desc": " "}, EMPTY], ids=str)
async def test_given_fields_are_stored_and_omitted_ones_are_kept(registry, version, fields):
    assert await republish(registry, version, fields) == DETAILS | {"type": "json"} | fields


async def test_empty_config_tags_clears_the_tags(registry):
    assert (await republish(registry, "v1", {"config_tags": ""}))["configTags"] == ""


@pytest.mark.parametrize(
    ("headers", "stored_type"),
    [
        ({"User-Agent": JAVA}, "json"),
        ({"User-Agent": "Java/17", "exConfigInfo": "true"}, "json"),
        ({"User-Agent": "Nacos-Python-Client:v1.0.0"}, "text"),
    ],
)
async def test_default_values_sent_by_sdks_do_not_clear_stored_details(registry, headers, stored_type):
    stored = await republish(registry, "v1", EMPTY | {"type": "text"}, headers)
    assert stored == DETAILS | {"type": stored_type}


# --- imports and exports -----------------------------------------------------------------------------------


@pytest.mark.thorough
async def test_concurrent_imports_and_exports_all_succeed(registry):
    imports = [upload_zip(registry, make_zip({f"G/{n}": "a" * 100_000})) for n in range(20)]
    assert [body["data"]["succCount"] for _, body in await asyncio.gather(*imports)] == [1] * 20
    exports = [registry.exchange("GET", "/nacos/v1/cs/configs?exportV2=true") for _ in range(60)]
    assert [response[0] for response in await asyncio.gather(*exports)] == [200] * 60


async def test_stalled_upload_does_not_block_other_imports(registry, connect, monkeypatch):
    monkeypatch.setattr(zip_uploads, "UPLOAD_IDLE_TIMEOUT", 0.5)
    stalled = await connect(registry.server.http_port)
    await stalled.say(
        b"POST /nacos/v1/cs/configs?import=true HTTP/1.1\r\nHost: x\r\nContent-Length: 9999\r\n"
        b"Content-Type: multipart/form-data; boundary=b\r\n\r\n--b\r\n"
    )
    assert (await upload_zip(registry, make_zip({"G/a": "a"})))[0] == 200
    assert b"no progress for 0.5 s" in (await stalled.answer())[1]


async def test_queue_timeout_applies_only_to_waiting_requests(monkeypatch):
    monkeypatch.setattr(parse_and_diff_queue, "MAX_WAIT_SECONDS", 0.01)
    queue = RequestQueue("imports", max_running=1)
    async with queue.take_turn():
        with pytest.raises(Problem, match="other imports were still in progress"):
            async with queue.take_turn():
                pytest.fail("two imports ran at the same time")
    async with queue.take_turn():
        pass

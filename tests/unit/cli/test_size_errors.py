"""Oversized input is rejected with the limit of the field, however it arrives and however large it is."""

import json
import random
from urllib.parse import urlencode

import aiohttp
import grpc.aio
import pytest
from tests.support.configs.manifests import Cli, config, manifest
from tests.support.console.html_client import visitor
from tests.support.nacos.grpc_client import connected
from tests.support.nacos.http_client import Nacos
from tests.support.registry.catalog import an_entry

from rollbook import protocol
from rollbook.errors import Problem
from rollbook.model.limits import (
    MAX_CONFIG_BYTES,
    MAX_DESCRIPTION_LENGTH,
    MAX_METADATA_BYTES,
    MAX_METADATA_PAIRS,
)
from rollbook_operator.configs.core.config_map_parser import PUBLISH_LABEL, parse_config_map
from rollbook_operator.custom_resources.core.specs import parse_external_instance

FORM = {"Content-Type": "application/x-www-form-urlencoded"}
INSTANCE = {"ip": "127.0.0.1", "port": 1}
RESOURCE = {"name": "a", "namespace": "shop", "uid": "", "creationTimestamp": ""}
LARGER_THAN_ANY_REQUEST = 11 * 1024 * 1024

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("cli"),
    pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning"),
]


@pytest.fixture
async def registry(start):
    return await start(nacos_grpc=True, grpc_port=0)


async def send(registry, method, path, data, headers=None):
    status, body, _ = await registry.exchange(method, path, data=data, headers=headers)
    assert status in {400, 413}, body[:200]
    return body.decode()


async def send_grpc(registry, kind, **body):
    async with connected(registry.server.grpc_port) as client:
        try:
            return (await client.ask(kind, **body))[1]["message"]
        except grpc.aio.AioRpcError as error:
            return error.details()


async def submit(registry, page, **fields):
    async with visitor(registry) as browser:
        await browser.open(page)
        await browser.submit(**fields)
        return browser.text


def assert_limit(errors, limit):
    assert {interface: text[:300] for interface, text in errors.items() if f" {limit} " not in text} == {}


@pytest.mark.parametrize("size", [MAX_CONFIG_BYTES + 1, LARGER_THAN_ANY_REQUEST])
async def test_oversized_content_error_states_the_content_limit(registry, tmp_path, size):
    text, cli = "x" * size, Cli(registry)
    await registry.request("PUT", "/configs/a", data="x")
    (tmp_path / "in").mkdir()
    (tmp_path / "in/a").write_text(text)
    fields = {"dataId": "a", "group": "G", "content": text}
    config_map = {"metadata": RESOURCE | {"labels": {PUBLISH_LABEL: "true"}}, "data": {"a": text}}
    with pytest.raises(Problem) as from_sdk:
        await (await registry.client()).publish_config("a", text)
    errors = {
        "put": (await cli.run("config", "put", "a", input=text, status=1)).stderr,
        "apply": (await cli.apply([config("a", text=text)], status=1)).stderr,
        "import": (await cli.run("config", "import", tmp_path / "in", "--yes", status=1)).stderr,
        "HTTP": await send(registry, "PUT", "/configs/a", text),
        "gray": await send(registry, "PUT", "/configs/a/gray/tag_a", text),
        "batch": await send(
            registry, "POST", "/configs", json.dumps({"configs": [{"data_id": "a", "text": text}]})
        ),
        "Nacos form": await send(registry, "POST", "/nacos/v1/cs/configs", urlencode(fields), FORM),
        "Nacos multipart": await send(
            registry, "POST", "/nacos/v2/cs/config", aiohttp.FormData(fields, default_to_multipart=True)
        ),
        "Nacos gRPC": await send_grpc(registry, "ConfigPublishRequest", **fields),
        "console": await submit(registry, "/console/configs/public/DEFAULT_GROUP/a/edit", text=text),
        "SDK": from_sdk.value.detail,
        "ConfigMap": parse_config_map(config_map).problems[0],
    }
    assert_limit(errors, MAX_CONFIG_BYTES)
    assert [interface for interface, error in errors.items() if "request body" in error] == []


@pytest.mark.parametrize(
    ("pairs", "length", "limit"),
    [
        (1, MAX_METADATA_BYTES, MAX_METADATA_BYTES),
        (1, 2 * MAX_CONFIG_BYTES, MAX_METADATA_BYTES),
        (MAX_METADATA_PAIRS + 1, 1, MAX_METADATA_PAIRS),
        pytest.param(30_000, 5, MAX_METADATA_PAIRS, marks=pytest.mark.thorough),
    ],
)
async def test_oversized_metadata_error_states_the_metadata_limit(registry, pairs, length, limit):
    instance = INSTANCE | {"metadata": {str(n): "x" * length for n in range(pairs)}}
    form = urlencode(instance | {"serviceName": "s", "metadata": json.dumps(instance["metadata"])})
    with pytest.raises(Problem) as from_operator:
        parse_external_instance({"metadata": RESOURCE, "spec": instance | {"service": "s"}})
    session = await registry.open_raw_session()
    await session.attach()
    errors = {
        "apply": (
            await Cli(registry).apply([manifest("ExternalInstance", service="s", **instance)], status=1)
        ).stderr,
        "HTTP": await send(registry, "POST", "/services/s/instances", json.dumps(instance)),
        "settings": await send(
            registry, "PUT", "/services/s/settings", json.dumps({"metadata": instance["metadata"]})
        ),
        "Nacos HTTP": await send(registry, "POST", "/nacos/v1/ns/instance", form, FORM),
        "Nacos gRPC": await send_grpc(
            registry,
            "InstanceRequest",
            type="registerInstance",
            serviceName="s",
            groupName="G",
            instance=instance,
        ),
        "session": (await session.refused(protocol.Register(id=1, entries=[an_entry(**instance)]))).detail,
        "custom resource": from_operator.value.detail,
    }
    assert_limit(errors, limit)


@pytest.mark.parametrize("length", [MAX_DESCRIPTION_LENGTH + 1, 2 * MAX_CONFIG_BYTES])
async def test_long_description_error_states_the_description_limit(registry, length):
    text, cli = "x" * length, Cli(registry)
    errors = {
        "put": (await cli.run("config", "put", "a", "--description", text, input="x", status=1)).stderr,
        "apply": (await cli.apply([config("a", description=text)], status=1)).stderr,
        "namespace": (await cli.apply([manifest("Namespace", "a", description=text)], status=1)).stderr,
        "offline": await send(
            registry, "POST", "/services/s/instances/127.0.0.1:1/offline", json.dumps({"reason": text})
        ),
    }
    assert_limit(errors, MAX_DESCRIPTION_LENGTH)


async def test_oversized_store_write_error_explains_how_to_reduce_it(registry):
    batch = [{"data_id": name, "text": random.Random(name).randbytes(500_000).hex()} for name in "abc"]
    assert "content at a time" in await send(registry, "POST", "/configs", json.dumps({"configs": batch}))
    nacos = Nacos(registry)
    await nacos.ok("POST", "/ns/service", serviceName="s")
    form = {
        "serviceName": "s",
        "checkPort": 1,
        "useInstancePort4Check": "true",
        "healthChecker": "{}",
        "metadata": f"a={'x' * 32_000}",
    }
    answers = [await nacos.ask("PUT", "/ns/cluster", form=form, clusterName=n) for n in range(25)]
    assert "including cluster metadata" in answers[-1].body

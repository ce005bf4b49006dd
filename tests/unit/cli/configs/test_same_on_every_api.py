"""Tests for the rules about masks, gray releases, and zip files that apply to every API."""

import json
from urllib.parse import urlencode

import aiohttp
import pytest
from tests.support.configs.zip_files import make_entry, make_zip, upload_zip
from tests.support.nacos.grpc_client import RawGrpcClient
from tests.support.sidecar.config_delivery import running_application, running_sidecar
from tests.support.timeouts import until

from rollbook import Client
from rollbook.model.configs import ENCRYPTED_DATA_KEY_HEADER

pytestmark = pytest.mark.slow

PATH = "/configs/app"
NAMES = {"dataId": "app", "group": "DEFAULT_GROUP"}
NACOS = f"/nacos/v1/cs/configs?{urlencode(NAMES)}"


@pytest.fixture
async def registry(start, cli, monkeypatch):
    registry = await start(nacos_grpc=True, grpc_port=0)
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)
    return registry


@pytest.fixture
async def grpc(registry):
    client = RawGrpcClient(registry.server.grpc_port)
    await client.set_up()
    yield client
    await client.close()


async def test_no_api_or_command_publishes_a_mask(registry, grpc, cli, tmp_path):
    await cli("config", "put", "app", input="password: ******\nhint: ••••••\n")
    await cli("config", "propose", "app", input="password: hunter2\n")
    masked = json.loads((await cli("config", "proposal", "show", "app", "-o", "json")).stdout)["content"]
    archive = make_zip({"DEFAULT_GROUP/app": masked})
    (tmp_path / "a.zip").write_bytes(archive)
    manifest = {
        "apiVersion": "rollbook.io/v1alpha1",
        "kind": "Configuration",
        "metadata": {"name": "app"},
        "spec": {"dataId": "app", "text": masked},
    }

    responses = [
        (await registry.exchange("PUT", PATH + path, data=content.encode()))[1].decode()
        for path in ("", "?import=true", "/gray/beta?ips=127.0.0.1", "/proposal")
        for content in (masked, json.dumps({"copy": masked}))
    ]
    for path in ("v1/cs/configs", "v2/cs/config", "v3/admin/cs/config"):
        form = NAMES | {"groupName": "DEFAULT_GROUP", "content": masked}
        responses.append((await registry.exchange("POST", f"/nacos/{path}", data=form))[1].decode())
    responses.append(await grpc.ask("ConfigPublishRequest", **NAMES, content=masked))
    responses.append(await upload_zip(registry, archive, "/v1/cs/configs?import=true&policy=OVERWRITE"))
    for command, text in [
        (["config", "put", "app"], masked),
        (["config", "rollout", "app"], masked),
        (["config", "import", str(tmp_path / "a.zip"), "--yes"], ""),
        (["apply", "-f", "-"], json.dumps(manifest)),
    ]:
        responses.append((await cli(*command, input=text, status=1)).stderr)
    assert [response for response in responses if "contains the mask" not in str(response)] == []
    assert await registry.text(PATH) == "password: ******\nhint: ••••••\n"


async def describe_responses(registry, grpc, tag):
    """Return what each API serves, without the fields that identify a gray release."""
    found = {}
    for path in (f"{PATH}?", NACOS, NACOS.replace("v1/cs/configs", "v2/cs/config")):
        _, body, headers = await registry.exchange("GET", path + f"&tag={tag}" * bool(tag))
        ignored = {"Date", "isBeta", "tag", "Config-Gray", "Config-Version"}
        found[path] = {name: value for name, value in headers.items() if name not in ignored} | {"body": body}
    v3 = f"/nacos/v3/client/cs/config?dataId=app&groupName=DEFAULT_GROUP&tag={tag}"
    found["v3"] = (await registry.request("GET", v3))[1]["data"] | {"beta": None, "tag": None}
    found["grpc"] = (await grpc.ask("ConfigQueryRequest", **NAMES, tag=tag))[1] | {"beta": None}
    async with Client(registry.address) as client, client.config("app", tag=tag) as config:
        current = config.current
    found["sdk"] = {"text": current.text, "type": current.format, "key": current.encrypted_data_key}
    assert current.changed_at
    for fields in found.values():
        for name in fields.keys() & {"Last-Modified", "lastModified"}:
            fields[name] = bool(fields[name])
    return found


@pytest.mark.parametrize(("gray", "tag"), [("beta?ips=127.0.0.1", ""), ("tag_blue", "blue")])
@pytest.mark.parametrize("repeats_key", [False, True])
async def test_a_gray_release_is_served_like_the_regular_version(registry, grpc, gray, tag, repeats_key):
    key = {ENCRYPTED_DATA_KEY_HEADER: "a2V5"}
    await registry.request("PUT", f"{PATH}?type=json", data=b"{}", headers=key)
    regular = await describe_responses(registry, grpc, "")
    assert regular["sdk"] == {"text": "{}", "type": "json", "key": "a2V5"}

    await registry.request("PUT", f"{PATH}?type=text", data=b"{}")
    await registry.request("PUT", f"{PATH}/gray/{gray}", data=b"{}", headers=key if repeats_key else {})
    await registry.request("PUT", f"{PATH}?type=json", data=b"[]")
    assert await describe_responses(registry, grpc, tag) == regular


async def test_a_sidecar_follows_the_type_of_the_regular_version_during_a_gray_release(registry, tmp_path):
    await registry.request("PUT", PATH, data=b"[]")
    await registry.request(
        "PUT", f"{PATH}/gray/beta?ips=127.0.0.1", data=b"{}", headers={ENCRYPTED_DATA_KEY_HEADER: "a2V5"}
    )
    async with (
        running_application() as application,
        running_sidecar(registry.address, tmp_path / "files", application, configs=("app",)) as sidecar,
        aiohttp.ClientSession() as http,
        Client(registry.address) as client,
        client.config("app") as config,
    ):
        await until((tmp_path / "files/app").exists)
        assert (tmp_path / "files/app").read_text() == "{}"
        await registry.request("PUT", f"{PATH}?type=json", data=b"[]")
        await until(lambda: config.format == "json")
        async with http.get(f"http://127.0.0.1:{sidecar.lookup_port}{PATH}") as response:
            assert (await response.json(), response.headers[ENCRYPTED_DATA_KEY_HEADER]) == ({}, "a2V5")


@pytest.mark.parametrize("encoding", ["utf-8", "gbk"])
async def test_a_zip_file_that_claims_ms_dos_is_imported_with_its_names(registry, cli, tmp_path, encoding):
    entry = make_entry("G/系统.yaml", encoding)
    entry.create_system = 0
    archive = make_zip([(entry, "a: 1"), (".metadata.yml", "metadata:\n- {group: G, dataId: 系统.yaml}")])
    (tmp_path / "a.zip").write_bytes(archive)
    await upload_zip(registry, archive)
    await cli("config", "import", str(tmp_path / "a.zip"), "--yes", "-n", "cli")
    for namespace in ("public", "cli"):
        assert await registry.text(f"/configs/系统.yaml?group=G&namespace={namespace}") == "a: 1"

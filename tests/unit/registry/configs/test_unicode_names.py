"""Data IDs and groups in any script work through every API, the SDK, the sidecar and the store."""

import base64
import re
import unicodedata
from urllib.parse import quote, unquote

import aiohttp
import pytest
from tests.support.configs.config_center import ALICE, open_config_center
from tests.support.console.html_client import visitor
from tests.support.nacos.grpc_client import RawGrpcClient
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import until
from yarl import URL

from rollbook.errors import Problem
from rollbook.model.configs import make_config_key
from rollbook_common.configs.mount_options import parse_config_files
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings

pytestmark = pytest.mark.slow

GROUP, DATA_ID = "订单组", "订单服务-é.yaml"
KEY = make_config_key(DATA_ID, group=GROUP)
PATH = f"/configs/{quote(DATA_ID)}?group={quote(GROUP)}"


async def send(url, method="GET", **options):
    async with (
        aiohttp.ClientSession() as http,
        http.request(method, URL(url, encoded=True), **options) as response,
    ):
        return response.status, response.headers, await response.text()


@pytest.mark.parametrize("name", ["a b", "订单（旧）", "a\u200b", "😀", "a\n", "\ud800", "订" * 257])  # noqa: RUF001
def test_unsupported_characters_and_overlong_names_are_rejected(name):
    for names in ({"data_id": name}, {"data_id": "a", "group": name}):
        with pytest.raises(Problem, match="letters, digits"):
            make_config_key(**names)


def test_the_error_for_a_decomposed_name_states_the_cause():
    with pytest.raises(Problem, match="composed form"):
        make_config_key(unicodedata.normalize("NFD", DATA_ID))


def test_a_mounted_file_name_is_limited_in_bytes():
    assert parse_config_files("订" * 85, "--configs", "public")[0].path == "订" * 85
    with pytest.raises(Problem, match="at most 255 bytes in UTF-8; use =PATH"):
        parse_config_files("订" * 86, "--configs", "public")


async def test_the_longest_names_survive_a_restart(tmp_path):
    key = make_config_key("订" * 256, group="组" * 128)
    async with open_config_center(tmp_path) as center:
        for content in (b"1", b"2"):
            await center.writer.publish(key, content, author=ALICE)
    async with open_config_center(tmp_path) as center:
        config = center.catalog.find_config(key)
        assert (config.content, len(center.catalog.history(config.key))) == (b"2", 1)


async def test_native_api_sdk_and_sidecar_support_unicode_names(registry, tmp_path):
    assert (await send(registry.url + PATH, "PUT", data="a: 1"))[0] == 201
    settings = SidecarSettings(
        registry=(registry.address,),
        lookup_port=0,
        hooks_port=0,
        configs=(str(KEY),),
        configs_dir=tmp_path / "mounted",
    )
    sidecar, file = Sidecar(settings), tmp_path / "mounted" / DATA_ID
    client = await registry.client()
    async with sidecar.running(), client.config(DATA_ID, group=GROUP) as config:
        await send(registry.url + PATH, "PUT", data="a: 2")
        await until(lambda: config.text == "a: 2" and file.exists() and file.read_text() == "a: 2")
        assert (await send(f"http://127.0.0.1:{sidecar.lookup_port}{PATH}"))[2] == "a: 2"
    old_side = f"group={quote(GROUP)}&from_group={quote(GROUP)}&from=1"
    assert "+a: 2" in (await send(f"{registry.url}/configs/{quote(DATA_ID)}/diff?{old_side}"))[2]


async def test_nacos_apis_support_unicode_names(start):
    registry = await start(nacos_grpc=True, grpc_port=0)
    url, names = f"{registry.url}/nacos/v1/cs/configs", {"dataId": DATA_ID, "group": GROUP}
    assert (await send(url, "POST", data=names | {"content": "a: 1"}))[2] == "true"
    assert (await send(f"{url}?dataId={quote(DATA_ID)}&group={quote(GROUP)}"))[2] == "a: 1"
    poll = {"Listening-Configs": f"{DATA_ID}\x02{GROUP}\x02\x01"}
    _, _, text = await send(f"{url}/listener", "POST", data=poll, headers={"Long-Pulling-Timeout": "30000"})
    assert text == quote(f"{DATA_ID}\x02{GROUP}\x01") + "\n"
    _, headers, _ = await send(f"{url}/listener", "POST", data=poll)
    assert headers["Probe-Modify-Response"].isascii()
    assert unquote(headers["Probe-Modify-Response"]) == f"{DATA_ID}:{GROUP};"
    client = RawGrpcClient(registry.server.grpc_port)
    try:
        await client.set_up()
        await client.ask("ConfigPublishRequest", **names, content="a: 2")
        assert (await client.ask("ConfigQueryRequest", **names))[1]["content"] == "a: 2"
        _, body = await client.ask(
            "ConfigBatchListenRequest", listen=True, configListenContexts=[names | {"md5": ""}]
        )
        assert body["changedConfigs"][0].items() >= names.items()
    finally:
        await client.close()


async def test_console_supports_unicode_names(registry):
    await registry.server.configs.writer.publish(KEY, b"a: 1", author=ALICE)
    page = quote(f"/console/configs/{KEY}")
    async with visitor(registry) as ann:
        assert page in await ann.open("/console/configs")
        for path in (page, f"{page}/edit"):
            assert "a: 1" in re.sub("<[^>]*>", "", await ann.open(path))
    _, headers, text = await send(f"{registry.url}{page}/text")
    assert (text, headers["Content-Disposition"]) == (
        "a: 1",
        f"attachment; filename*=UTF-8''{quote(DATA_ID)}",
    )


async def test_a_role_can_grant_access_by_name(start):
    registry = await start_with_users(start)
    root, ann = (
        {"Authorization": "Basic " + base64.b64encode(f"{n}:{SECRET}".encode()).decode()}
        for n in ("root", "ann")
    )
    role = {"users": ["ann"], "grants": [{"access": "write", "group": GROUP, "data_id": "订单*"}]}
    assert (await send(f"{registry.url}/roles/a", "PUT", json=role, headers=root))[0] == 200
    assert (await send(registry.url + PATH, "PUT", data="1", headers=ann))[0] == 201
    assert (await send(f"{registry.url}/configs/{quote(DATA_ID)}", "PUT", data="1", headers=ann))[0] == 403

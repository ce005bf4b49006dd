"""Tests that streamed zip exports are consistent, and that slow clients cannot block others or pin memory."""

import asyncio
import base64
import contextlib
import io
import random
import socket
import tracemalloc
import zipfile

import aiohttp
import pytest
import structlog.testing
from tests.support.configs.config_center import ALICE
from tests.support.timeouts import TIMEOUT

from rollbook.model.configs import make_config_key
from rollbook_common.configs.archive import ArchiveWriter
from rollbook_common.program import pacing
from rollbook_registry.api.nacos.http.configs import zip_exports

pytestmark = pytest.mark.slow

NACOS = "/nacos/v1/cs/configs?exportV2=true"
CONSOLE = "/console/configs/export?namespace=public"
COUNT = 16
CONTENT = base64.b64encode(random.Random(0).randbytes(120_000))
"""Even when compressed, the configurations together are too large to fit into a download's buffers."""
BUFFER_BYTES = 65_536


async def publish(registry, numbers, content):
    for number in numbers:
        key = make_config_key(f"{number:02}", group="G")
        await registry.server.configs.writer.publish(key, content, author=ALICE)


@pytest.fixture
async def download(registry, monkeypatch):
    """Start a download, and return the response without reading its body."""

    def make_socket(address):
        connection = socket.socket(*address[:3])
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        return connection

    def send_with_small_buffer(download, export):
        connection = download._request.transport.get_extra_info("socket")
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        return send(download, export)

    # With small buffers and one configuration in each chunk, even a small export has to wait for its client.
    send = zip_exports._Download.send
    monkeypatch.setattr(zip_exports._Download, "send", send_with_small_buffer)
    monkeypatch.setattr(pacing, "SLICE_SECONDS", 0.0)
    await publish(registry, range(COUNT), CONTENT)
    async with contextlib.AsyncExitStack() as stack:
        connector = aiohttp.TCPConnector(socket_factory=make_socket)
        http = aiohttp.ClientSession(connector=connector, read_bufsize=BUFFER_BYTES)
        await stack.enter_async_context(http)
        yield lambda path, method="GET": stack.enter_async_context(http.request(method, registry.url + path))


async def read_contents(response):
    archive = zipfile.ZipFile(io.BytesIO(await response.read()))
    return [archive.read(name) for name in archive.namelist() if name.startswith("G/")]


@pytest.mark.parametrize("path", [NACOS, pytest.param(CONSOLE, marks=pytest.mark.thorough)])
async def test_a_stalled_download_keeps_its_selection_and_does_not_delay_others(registry, download, path):
    stalled = await download(path)
    await publish(registry, [COUNT - 1, COUNT], b"new")
    await registry.server.configs.writer.delete(make_config_key(f"{COUNT - 2}", group="G"), author=ALICE)
    assert await read_contents(await download(f"{path}&dataId={COUNT}&q={COUNT}")) == [b"new"]
    assert await read_contents(stalled) == [CONTENT] * COUNT


@pytest.mark.thorough
async def test_memory_does_not_grow_with_the_size_of_an_export(registry, download):
    await publish(registry, range(COUNT), base64.b64encode(random.Random(1).randbytes(750_000)))
    await (await download(f"{NACOS}&dataId=00")).read()
    tracemalloc.start()
    try:
        response = await download(NACOS)
        size = sum([len(chunk) async for chunk in response.content.iter_any()])
        assert tracemalloc.get_traced_memory()[1] < 4_000_000
    finally:
        tracemalloc.stop()
    assert size > 12_000_000


async def test_an_export_is_compressed_once_in_a_layout_that_java_can_stream(download, monkeypatch):
    added, add = [], ArchiveWriter.add
    monkeypatch.setattr(ArchiveWriter, "add", lambda *arguments: added.append(add(*arguments)))
    response = await download(NACOS)
    assert len(added) < COUNT
    entries = zipfile.ZipFile(io.BytesIO(await response.read())).infolist()
    assert (len(added), len(entries)) == (COUNT, COUNT + 1)
    assert {entry.compress_type for entry in entries} == {zipfile.ZIP_DEFLATED}


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_an_export_that_fails_midway_does_not_look_complete(registry, monkeypatch, version):
    await publish(registry, range(2), CONTENT)
    monkeypatch.setattr(ArchiveWriter, "_write_metadata", lambda _: 1 / 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", registry.server.http_port)
    writer.write(f"GET {NACOS} HTTP/{version}\r\nHost: localhost\r\n\r\n".encode())
    with structlog.testing.capture_logs(), contextlib.closing(writer), pytest.raises(ConnectionResetError):
        await reader.read()


async def test_an_export_over_http_1_0_ends_with_the_connection(registry):
    await publish(registry, range(2), CONTENT)
    async with (
        asyncio.timeout(TIMEOUT),
        aiohttp.ClientSession(version=aiohttp.HttpVersion10) as http,
        http.get(registry.url + NACOS, headers={"Connection": "keep-alive"}) as response,
    ):
        assert await read_contents(response) == [CONTENT] * 2


async def test_downloads_with_fast_clients_wait_instead_of_being_canceled(download, monkeypatch):
    async def fetch():
        return len(await read_contents(await download(f"{NACOS}&dataId=0*")))

    monkeypatch.setattr(zip_exports, "MAX_DOWNLOADS", 1)
    monkeypatch.setattr(zip_exports, "MAX_BUSY_STALL_SECONDS", 5)
    assert await asyncio.gather(fetch(), fetch()) == [10, 10]


async def wait_until_no_downloads():
    async with asyncio.timeout(TIMEOUT):
        while zip_exports._DOWNLOADS:  # The end of a request has no event to await.
            await asyncio.sleep(0.01)


async def test_a_stalled_download_is_canceled_and_fails_visibly(download, monkeypatch):
    monkeypatch.setattr(zip_exports, "MAX_STALL_SECONDS", 0.2)
    stalled = await download(NACOS)
    await wait_until_no_downloads()
    with pytest.raises(aiohttp.ClientPayloadError):
        await stalled.read()


async def test_one_stalled_download_makes_room_for_a_new_one(download, monkeypatch):
    monkeypatch.setattr(zip_exports, "MAX_DOWNLOADS", 2)
    monkeypatch.setattr(zip_exports, "MAX_BUSY_STALL_SECONDS", 0.2)
    stalled = [await download(NACOS), await download(CONSOLE)]
    assert await read_contents(await download(f"{NACOS}&dataId=00")) == [CONTENT]
    results = await asyncio.gather(*map(read_contents, stalled), return_exceptions=True)
    assert {type(result) for result in results} == {aiohttp.ClientPayloadError, list}


async def test_abandoned_downloads_and_head_requests_release_their_selection(download):
    head = await download(NACOS, "HEAD")
    abandoned = await download(NACOS)
    assert (head.status, await head.read()) == (200, b"")
    abandoned.close()
    await wait_until_no_downloads()

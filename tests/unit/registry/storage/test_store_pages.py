"""Reading a SQLite store in pages, directly and through the socket of a running registry."""

import asyncio
import random
import tracemalloc

import msgspec
import pytest

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.sqlite import snapshot
from rollbook_registry.storage.sqlite import store as sqlite
from rollbook_registry.storage.sqlite.local_socket import SocketStore, serve_store_socket, store_socket_path
from rollbook_registry.storage.sqlite.store import SqliteStore

MIB = 1024 * 1024


@pytest.fixture
async def database(tmp_path):
    store = SqliteStore(tmp_path / "rulings.db", timeout=60)
    await store.open_store(None)
    yield store
    await store.close()


@pytest.fixture(params=["file", "socket"])
async def store(request, database):
    if request.param == "file":
        yield database
        return
    async with serve_store_socket(database):
        client = SocketStore(database.path)
        await client.open_store(None)
        yield client
        await client.close()


async def test_an_empty_store_has_no_pages(store):
    assert [page async for page in store.read_pages()] == []
    assert await store.read_value("a") is None


async def test_pages_show_one_snapshot_while_writes_continue(store, monkeypatch):
    monkeypatch.setattr(sqlite, "LOAD_CHUNK_SIZE", 3)
    rng = random.Random(3)
    keys = ["", "a", "a/b", "\uffff", "\U0001f600", *(f"key{n}" for n in range(30))]
    current = {}

    async def change_some():
        changes = [KeyChange(key, rng.choice([None, b"", rng.randbytes(4)])) for key in rng.sample(keys, 12)]
        await store.write_batch(changes)
        current.update(changes)

    for _ in range(5):
        await change_some()
        expected = sorted(item for item in current.items() if item[1] is not None)
        found = []
        async for page in store.read_pages():
            found += page
            await change_some()
        assert found == expected
    assert {key: await store.read_value(key) for key in current} == current


async def test_a_snapshot_expires_instead_of_growing_or_blocking_writes(store, monkeypatch):
    monkeypatch.setattr(sqlite, "LOAD_CHUNK_SIZE", 1)
    monkeypatch.setattr(snapshot, "MAX_SAVED_BYTES", 5000)
    await store.write_batch([KeyChange(key, b"v" * 3000) for key in "abc"])
    pages = store.read_pages()
    await anext(pages)
    await store.write_batch([KeyChange(key, b"new") for key in "abc"])
    with pytest.raises(Problem, match="changed before they could be read"):
        await anext(pages)
    assert [record.value async for page in store.read_pages() for record in page] == [b"new"] * 3


@pytest.mark.thorough
@pytest.mark.slow
async def test_paged_read_does_not_load_all_records_into_memory(store):
    for number in range(40):
        await store.write_batch([KeyChange(f"key{number}", bytes(MIB))])
    tracemalloc.start()
    try:
        sizes = [len(record.value) async for page in store.read_pages() for record in page]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sizes == [MIB] * 40
    assert peak < 16 * MIB


@pytest.mark.slow
async def test_many_concurrent_writes_do_not_inflate_the_log(database, tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "CHECKPOINT_DELAY", 600)
    value = bytes(MIB)
    await asyncio.gather(*(database.write_batch([KeyChange(f"key{n}", value)]) for n in range(48)))
    assert (tmp_path / "rulings.db-wal").stat().st_size < 24 * MIB


async def test_a_write_on_a_lost_connection_is_reported_as_not_acknowledged(database):
    client = SocketStore(database.path)
    async with serve_store_socket(database):
        await client.open_store(None)
    with pytest.raises(Problem) as caught:
        await client.write_batch([KeyChange("a", b"1")])
    await client.close()
    assert caught.value.code == "store_unavailable"
    assert caught.value.detail.startswith("not acknowledged")


async def test_socket_protocol_version_mismatch_is_reported(database, monkeypatch):
    def send_all_records(_, writer):
        message = msgspec.msgpack.encode({})
        writer.write(len(message).to_bytes(8, "big") + message)
        writer.close()

    monkeypatch.chdir(database.path.parent)  # The absolute path can be too long for a Unix socket.
    async with await asyncio.start_unix_server(send_all_records, store_socket_path(database.path).name):
        with pytest.raises(Problem, match="runs a different version"):
            await SocketStore(database.path).open_store(None)

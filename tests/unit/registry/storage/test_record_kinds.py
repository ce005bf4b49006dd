"""Tests that declaring a record kind is enough for stores, exports and imports to support it."""

import contextlib
from typing import NamedTuple

import msgspec
import pytest
from aiohttp import web
from tests.support.network.ports import free_port
from tests.support.storage.fake_etcd import ScriptedEtcd
from tests.support.storage.record_exports import encode_export, parse_export

from rollbook.errors import Problem, bad_value
from rollbook_registry.storage.core.codec import RecordCodec
from rollbook_registry.storage.core.record_kind import RecordKind
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_registry.tools.records import record_validation


class Note(msgspec.Struct, frozen=True, omit_defaults=True):
    text: str
    pinned: bool = False


class NoteChange(NamedTuple):
    title: str
    note: Note | None


def check_note(note):
    if len(note.text) > 10:
        raise bad_value("text", note.text, "at most 10 characters")


NOTES = RecordKind(
    name="note",
    key_format="TITLE",
    change=NoteChange,
    model=Note,
    format_key=str,
    parse_key=lambda parts: parts[0],
    check_limits=check_note,
)
CODEC = RecordCodec(NOTES)


@pytest.fixture
async def etcd_url():
    etcd = ScriptedEtcd()
    runner = web.AppRunner(etcd.application("m"), shutdown_timeout=0.1)
    await runner.setup()
    port = free_port()
    await web.TCPSite(runner, "127.0.0.1", port).start()
    yield f"http://127.0.0.1:{port}"
    etcd.release()
    await runner.cleanup()


@pytest.fixture(params=["sqlite", "etcd"])
def make_store(request, tmp_path):
    if request.param == "sqlite":
        return lambda: SqliteStore(tmp_path / "records.db")
    access = EtcdAccess(endpoints=(request.getfixturevalue("etcd_url"),))
    return lambda: EtcdStore(access, prefix="/rollbook/", directory=None)


@contextlib.asynccontextmanager
async def open_service(store):
    service, notes = RecordService(store, CODEC), {}
    service.listeners.append(notes.update)
    await service.load_records()
    try:
        yield service, notes
    finally:
        await service.close()


async def test_new_record_kind_can_be_written_updated_deleted_and_reloaded(make_store):
    changes = []
    async with open_service(make_store()) as (service, notes):
        service.listeners.append(changes.extend)
        await service.write_records(NoteChange("a", Note("one")), NoteChange("b", Note("two")))
        await service.update_record(
            NoteChange("a", None), lambda found: NoteChange("a", Note(found.note.text + "!", pinned=True))
        )
        await service.write_records(NoteChange("b", None))
        assert notes == {"a": Note("one!", pinned=True), "b": None}
        assert [change.title for change in changes] == ["a", "b", "a", "b"]
    async with open_service(make_store()) as (_, notes):
        assert notes == {"a": Note("one!", pinned=True)}


def test_new_record_kind_can_be_exported_and_imported(monkeypatch):
    monkeypatch.setattr(record_validation, "RECORD_CODEC", CODEC)
    records = {"note/a": b'{"text":"one"}'}
    lines = b"".join(encode_export(records))
    assert parse_export(lines) == (records, [])
    with pytest.raises(Problem, match="at most 10 characters"):
        parse_export(b'{"key":"note/a","value":{"text":"much too long"}}')
    with pytest.raises(Problem, match="keys must have the form note/TITLE"):
        parse_export(b'{"key":"note/a/b","value":{"text":"one"}}')

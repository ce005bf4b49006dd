"""Formats of what is stored and of what replicas send: every version reads what the others have written.

``tests/fixtures/format-1`` has what the first released version wrote of the samples in ``format_samples``.
"""

from __future__ import annotations

import shutil
from types import SimpleNamespace

import msgspec
import pytest
from tests.support.storage import format_samples
from tests.support.storage.format_samples import (
    CONFIG,
    CONFIG_CHANGES,
    FIXTURES,
    HEADER,
    LEASES,
    LISTS,
    MESSAGES,
    PODS,
    RECORD_CHANGES,
    REMOVED,
)
from tests.support.storage.record_exports import parse_export

from rollbook.errors import Problem
from rollbook.model import Entry, EntryRef
from rollbook.model.records import Check
from rollbook_registry.auth.core.user_records import UserChange
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, HistoryKey
from rollbook_registry.discovery.snapshots.core import journal_format, snapshot_format
from rollbook_registry.discovery.snapshots.core.snapshot_format import UnusableFileError
from rollbook_registry.discovery.snapshots.save_and_load import SnapshotDirectory
from rollbook_registry.naming.record_kinds import PersistentInstanceChange
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.replication.core import digest_encoding, messages, peer_handshake
from rollbook_registry.storage.core import codec
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_sidecar.discovery import cache_file
from rollbook_sidecar.discovery.cache_file import CorruptCacheError


def golden(name: str) -> bytes:
    return (FIXTURES / name).read_bytes()


# --- the first released version --------------------------------------------------------------------------


# An export is ASCII, which the released version reads and does not write: see test_records_command.py.
@pytest.mark.parametrize("name", sorted(format_samples.files().keys() - {"records.jsonl"}))
def test_the_released_version_can_read_what_is_written(name):
    # It has written the very same bytes.
    assert format_samples.files()[name] == golden(name)


def test_what_the_released_version_has_written_is_read_whole():
    assert snapshot_format.decode_snapshot(golden("snapshot")) == (HEADER, LEASES, PODS)
    assert journal_format.decode_journal(golden("journal-7")) == (REMOVED, 0)
    sent = msgspec.msgpack.decode(golden("peer-messages"), type=list[bytes])
    assert [messages.decode_peer_message(data) for data in sent] == MESSAGES
    assert cache_file.decode_cache_file(golden("lists")) == LISTS
    exported = parse_export(golden("records.jsonl")).records
    assert RECORD_CODEC.decode_records(
        [KeyChange(key, exported[key]) for key, _ in format_samples.changes()]
    ) == (
        RECORD_CHANGES,
        [],
    )


def test_configurations_are_read_whole():
    exported = parse_export(golden("configs.jsonl")).records
    records, unreadable = RECORD_CODEC.decode_records(KeyChange(*record) for record in exported.items())
    assert (sorted(records, key=str), unreadable) == (sorted(CONFIG_CHANGES, key=str), [])
    catalog = ConfigCatalog()
    catalog.apply_changes(records)
    assert catalog.find_config(CONFIG).content == b"stock: 1\n"
    assert catalog.find_config(CONFIG, ConfigClient(ip="10.0.0.9")).content == 3 * b"stock: 1\n"
    assert catalog.restore_version(HistoryKey(CONFIG, FORMAL, 2)).content == b"stock: 2\n"


async def test_its_store_opens_unchanged(tmp_path):
    path = shutil.copy(FIXTURES / "rulings.db", tmp_path)
    found = []
    store = SqliteStore(tmp_path / path)
    await store.open_store(found.extend)
    await store.close()
    assert sorted(found) == sorted(format_samples.changes())


def test_its_data_directory_is_loaded_without_a_complaint(tmp_path):
    for name in ("snapshot", "journal-7"):
        shutil.copy(FIXTURES / name, tmp_path)
    loaded = SnapshotDirectory(tmp_path).load_files(HEADER.saved + 10)
    assert loaded.problems == []
    assert loaded.state.header == HEADER
    assert {write.id: len(write.put) for _, write in loaded.state.writes} == {"session-1": 2, "session-2": 0}
    assert sorted(pod.uid for pod in loaded.state.pods) == ["1f", "2f"]


@pytest.mark.parametrize(
    ("type_", "fields"),
    [
        (Entry, digest_encoding.DIGESTED_FIELDS[Entry]),
        (EntryRef, "service ip port namespace group cluster owner"),
        (Check, "type path port interval timeout failures successes"),
    ],
)
def test_what_the_released_version_reads_without_unknown_fields_has_none(type_, fields):
    # It would close a peer's connection. See docs/development/replication.md for how to add a field.
    assert list(type_.__struct_fields__) == fields.split()


# --- a later version, and an earlier one -----------------------------------------------------------------


def rebuilt(value, struct):
    """Return a value with each struct in it replaced by what a function makes of it and its fields."""
    match value:
        case msgspec.Struct():
            return struct(value, {f: rebuilt(getattr(value, f), struct) for f in value.__struct_fields__})
        case tuple(_fields=_):
            return type(value)(*(rebuilt(each, struct) for each in value))
        case list() | tuple():
            return type(value)(rebuilt(each, struct) for each in value)
        case dict():
            return {key: rebuilt(each, struct) for key, each in value.items()}
    return value


def spelled(value, fields):
    """Return a struct as it is written, with these fields."""
    config = value.__struct_config__
    if config.array_like:
        return list(fields.values())
    present = {name: each for name, each in fields.items() if each is not msgspec.UNSET}
    return ({config.tag_field: config.tag} if config.tag_field else {}) | present


def as_later(value):
    """Return what a version writes that has a field more in every struct."""
    return rebuilt(
        value, lambda one, fields: spelled(one, fields | {"later": {"deep": [1, None, {"er": 2}]}})
    )


def lacking(type_, name):
    """Return what writes like a version that does not have a field."""

    def struct(one, fields):
        return spelled(one, {f: v for f, v in fields.items() if (type(one), f) != (type_, name)})

    return lambda value: rebuilt(value, struct)


def defaulting(type_, name):
    """Return what gives a field its default."""

    def struct(one, fields):
        given = {f: v for f, v in fields.items() if (type(one), f) != (type_, name)}
        return type(one)(**given)

    return lambda value: rebuilt(value, struct)


def written(module, encoder, write, spell):
    """Have a format written as another version does."""

    def encode(value):
        return msgspec.msgpack.encode(spell(value))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, encoder, SimpleNamespace(encode=encode) if encoder == "_encoder" else encode)
        return write()


FORMATS = {
    "snapshot": (
        (HEADER, LEASES, PODS),
        lambda spell: written(
            snapshot_format,
            "_encoder",
            lambda: b"".join(snapshot_format.encode_snapshot(HEADER, leases=LEASES, pods=PODS)),
            spell,
        ),
        snapshot_format.decode_snapshot,
    ),
    "journal": (
        REMOVED,
        lambda spell: written(
            journal_format,
            "_encoder",
            lambda: (
                journal_format.JOURNAL_HEADER + b"".join(map(journal_format.encode_journal_entry, REMOVED))
            ),
            spell,
        ),
        lambda data: journal_format.decode_journal(data).entries,
    ),
    "peer messages": (
        MESSAGES,
        lambda spell: [msgspec.msgpack.encode(spell(message)) for message in MESSAGES],
        lambda sent: [messages.decode_peer_message(data) for data in sent],
    ),
    "the sidecar's lists": (
        LISTS,
        lambda spell: written(
            cache_file, "_msgpack_encode", lambda: cache_file.encode_cache_file(LISTS), spell
        ),
        cache_file.decode_cache_file,
    ),
    "records": (
        RECORD_CHANGES,
        lambda spell: [
            KeyChange(change.key, msgspec.json.encode(spell(record)))
            for change, (_, record) in zip(format_samples.changes(), RECORD_CHANGES, strict=True)
        ],
        lambda changes: RECORD_CODEC.decode_records(changes)[0],
    ),
    "configurations": (
        CONFIG_CHANGES,
        lambda spell: [
            KeyChange(change.key, msgspec.json.encode(spell(record)))
            for change, (_, record) in zip(format_samples.config_changes(), CONFIG_CHANGES, strict=True)
        ],
        lambda changes: RECORD_CODEC.decode_records(changes)[0],
    ),
}


def optional_fields(sample):
    """Return the fields that another version may lack, of all structs in a sample."""
    found = {}

    def struct(one, fields):
        optional = [f.name for f in msgspec.structs.fields(type(one)) if not f.required]
        # Of an array only the last can be lacking.
        found[type(one)] = optional[-1:] if one.__struct_config__.array_like else optional
        return one

    rebuilt(sample, struct)
    return [(type_, name) for type_, names in found.items() for name in names]


@pytest.mark.parametrize("name", FORMATS)
def test_a_field_more_is_passed_over_at_any_depth(name):
    sample, write, read = FORMATS[name]
    assert read(write(as_later)) == sample


@pytest.mark.parametrize(
    ("name", "type_", "field"),
    [
        pytest.param(name, type_, field, id=f"{name}-{type_.__name__}-{field}")
        for name, (sample, _, _) in FORMATS.items()
        for type_, field in optional_fields(sample)
        # A record's key names its instance, too. A gray version always has a rule.
        if not (name == "records" and field in {"namespace", "group", "cluster"})
        and not (type_ is ConfigRecord and field == "rule")
    ],
)
def test_a_field_less_has_its_default(name, type_, field):
    sample, write, read = FORMATS[name]
    assert read(write(lacking(type_, field))) == defaulting(type_, field)(sample)


@pytest.mark.parametrize(
    "said",
    [
        peer_handshake.HandshakeChallenge(nonce=b"n"),
        peer_handshake.HandshakeGreeting(ordinal=1, boot="b", nonce=b"n", proof=b"p", certificate=b"c"),
        peer_handshake.HandshakeAnswer(ordinal=1, boot="b", proof=b"p", refused="r", detail="d"),
    ],
    ids=lambda said: type(said).__name__,
)
def test_so_it_is_in_the_handshake_of_peers(said):
    assert peer_handshake.decode_handshake_message(msgspec.msgpack.encode(as_later(said)), type(said)) == said


def test_an_item_more_in_a_tuple_is_passed_over_too():
    digest = {"t": "digest", "boot": "b", "visible": 1, "streams": {1: ["b", 2, 3, "later"]}}
    assert messages.decode_peer_message(msgspec.msgpack.encode(digest)).streams == {
        1: messages.StreamDigest("b", 2, 3)
    }


def test_a_known_field_with_a_wrong_value_is_an_error_and_named():
    said = as_later(MESSAGES[3])
    said["writes"][0]["put"][0]["entry"]["port"] = "8080"
    with pytest.raises(Problem) as caught:
        messages.decode_peer_message(msgspec.msgpack.encode(said))
    assert (caught.value.code, caught.value.field) == ("bad_frame", "writes[0].put[0].entry.port")


@pytest.mark.parametrize(
    ("data", "read", "message"),
    [
        (
            golden("snapshot"),
            snapshot_format.decode_snapshot,
            "format version 2 is newer than the supported version 1",
        ),
        (
            golden("journal-7"),
            journal_format.decode_journal,
            "format version 2 is newer than the supported version 1",
        ),
        (golden("lists"), cache_file.decode_cache_file, r"unsupported format version 2 \(expected 1\)"),
    ],
)
def test_a_format_that_an_older_version_would_misunderstand_is_refused_by_its_number(data, read, message):
    newer = data[:8] + b"\x00\x02" + data[10:]
    with pytest.raises((UnusableFileError, CorruptCacheError), match=message):
        read(newer)


def test_so_is_a_record():
    key, value = format_samples.changes()[0]
    found = RECORD_CODEC.decode_record(KeyChange(key, b'{"format":2,' + value[1:]))
    assert found.reason is codec.UnreadableReason.FUTURE
    assert RECORD_CODEC.decode_record(KeyChange(key, b'{"format":1,' + value[1:])) == RECORD_CHANGES[0]


# --- records that are changed --------------------------------------------------------------------------


def later_record(index):
    """Return a record as a later version writes it."""
    change = format_samples.changes()[index]
    return KeyChange(change.key, msgspec.json.encode(as_later(RECORD_CHANGES[index][1])))


def test_a_changed_record_keeps_the_fields_of_a_later_version():
    ref, definition = RECORD_CHANGES[0]
    _, before = later_record(0)
    lighter = msgspec.structs.replace(
        definition, entry=msgspec.structs.replace(definition.entry, weight=0.5, metadata={})
    )
    after = RECORD_CODEC.encode_record(PersistentInstanceChange(ref, lighter), previous=before)
    was, now = msgspec.json.decode(before), msgspec.json.decode(after.value)
    assert now["later"] == now["entry"]["later"] == now["check"]["later"] == was["later"]
    assert RECORD_CODEC.decode_record(after) == PersistentInstanceChange(ref, lighter)


def test_what_is_replaced_as_a_whole_keeps_none():
    # The unknown field may say how the old hash was made, or what the old check sends.
    name, user = RECORD_CHANGES[4]
    _, before = later_record(4)
    anew = msgspec.structs.replace(
        user, password=msgspec.structs.replace(user.password, salt=b"another salt")
    )
    now = msgspec.json.decode(RECORD_CODEC.encode_record(UserChange(name, anew), previous=before).value)
    assert "later" in now
    assert "later" not in now["password"]


def test_in_a_map_of_records_each_is_replaced_by_itself():
    before = b'{"gone":{"later":1},"same":{"type":"none","later":1},"changed":{"later":1}}'
    after = b'{"new":{},"same":{"type":"none"},"changed":{"port":1}}'
    kept = b'{"new":{},"same":{"type":"none","later":1},"changed":{"port":1}}'
    assert RECORD_CODEC._keep_unknown_fields(before, after, dict[str, Check]) == kept


def test_without_unknown_fields_a_changed_record_is_written_as_ever():
    for record_change, (_, value) in zip(RECORD_CHANGES, format_samples.changes(), strict=True):
        assert RECORD_CODEC.encode_record(record_change, previous=value).value == value


def test_two_records_are_the_same_only_with_the_same_unknown_fields():
    key, value = format_samples.changes()[3]
    explicit = b'{"title":"Shop",  "description":"what it is","max_instances":50,"max_services":5}'
    assert RECORD_CODEC.is_same_record(key, value, explicit)
    assert not RECORD_CODEC.is_same_record(key, value, later_record(3).value)
    assert RECORD_CODEC.is_same_record(key, later_record(3).value, later_record(3).value + b" ")
    assert not RECORD_CODEC.is_same_record(key, b"?", b"??")


# --- digests -------------------------------------------------------------------------------------------


def test_replicas_that_do_not_know_a_field_find_the_same_digest():
    # As if "silent" and "kubernetes" had come later: who does not know them has their defaults.
    digested = {
        type_: " ".join(set(names.split()) - {"silent", "kubernetes"})
        for type_, names in digest_encoding.DIGESTED_FIELDS.items()
    }
    encode = digest_encoding.make_digest_encoder(digested)
    record = format_samples.RECORDS[0]
    older = msgspec.structs.replace(
        record, silent=False, entry=msgspec.structs.replace(record.entry, kubernetes="")
    )
    assert record != older
    assert encode(record) == encode(older)
    assert encode(msgspec.structs.replace(record, down=False)) != encode(older)

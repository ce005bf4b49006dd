"""Tests the backward and forward compatibility of the storage and replication formats.

``tests/fixtures/format-1`` contains the samples from ``format_samples`` as the first release wrote them.
"""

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
    ORDERS,
    PODS,
    RECORD_CHANGES,
    REMOVED,
)
from tests.support.storage.record_exports import parse_export

from rollbook.configs import ConfigRef, ConfigVersion
from rollbook.errors import Problem
from rollbook.model import EntryRef
from rollbook.model.records import NACOS_OVERRIDE_REASON, Check, Override
from rollbook_common.files.envelope import UnusableFileError
from rollbook_registry.auth.core.user_records import UserChange
from rollbook_registry.configs.core.catalog import ConfigCatalog
from rollbook_registry.configs.core.gray_release_matching import ConfigClient
from rollbook_registry.configs.core.records import FORMAL, ConfigRecord, HistoryKey
from rollbook_registry.discovery.offline_undo import restore_online_state
from rollbook_registry.discovery.outage_detection import OutageRecord
from rollbook_registry.discovery.outage_persistence import OutageFile
from rollbook_registry.discovery.snapshots.core import journal_format, snapshot_format
from rollbook_registry.discovery.snapshots.save_and_load import SnapshotDirectory
from rollbook_registry.naming.model.leases import EntryRecord
from rollbook_registry.naming.model.record_kinds import OverrideChange, PersistentInstanceChange
from rollbook_registry.naming.model.registrants import get_registrant_pod
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.replication.core import digest_encoding, messages, peer_handshake
from rollbook_registry.storage.core import codec
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_sidecar.configs.disk_cache import decode_copy
from rollbook_sidecar.discovery import cache_file


def golden(name: str) -> bytes:
    return (FIXTURES / name).read_bytes()


# --- the first released version --------------------------------------------------------------------------


def test_files_from_the_first_release_are_decoded_completely():
    assert snapshot_format.decode_snapshot(golden("snapshot")) == (HEADER, LEASES, PODS)
    assert journal_format.decode_journal(golden("journal-7")) == (REMOVED, 0)
    sent = msgspec.msgpack.decode(golden("peer-messages"), type=list[bytes])
    assert [messages.decode_peer_message(data) for data in sent] == MESSAGES
    assert cache_file.decode_cache_file(golden("lists")) == LISTS
    assert decode_copy(golden("deleted-config")) == (ConfigRef(CONFIG), ConfigVersion())
    exported = parse_export(golden("records.jsonl")).records
    assert RECORD_CODEC.decode_records(
        [KeyChange(key, exported[key]) for key, _ in format_samples.changes()]
    ) == (
        RECORD_CHANGES,
        [],
    )


async def test_outage_file_stays_byte_identical(tmp_path):
    # The first release did not write this file, so it is not among the fixtures.
    data = bytes.fromhex(
        "524c424b444f574e0001d8ed3d32a93de3360d288395e447b74e9186a77365727669636593a473686f70a3776562a66f7264"
        "657273a573696e6365cb3ff8000000000000a9696e7374616e63657391ab31302e302e302e373a3830a46c6f7373a7657870"
        "69726564a76c6f73745f6174cb4004000000000000ac6469736d69737365645f6174cb400c000000000000"
    )
    state = SimpleNamespace(records=[OutageRecord(ORDERS, 1.5, ("10.0.0.7:80",), "expired", 2.5, 3.5)])
    file = OutageFile(tmp_path, SimpleNamespace(export_state=lambda: state), timeout=60)
    await file.save_outages()
    assert (tmp_path / "outages").read_bytes() == data
    assert await file.load_outages() == state.records
    await file.close()


@pytest.mark.parametrize(
    ("fields", "restored"),
    [
        ('"pod":"1f","pod_at":2.0,"pod_values":true', (None, NACOS_OVERRIDE_REASON, "")),
        (
            '"online_state":{"enabled":true,"reason":"warm","made_by":"pod:a","at":2.0}',
            (True, "warm", "pod:a"),
        ),
        # Here, an older version has changed the override and copied the fields that it does not know.
        ('"pod":"1f","pod_at":1.0,"pod_values":true', (None, "leak", "")),
        ('"online_state":{"enabled":true,"made_by":"pod:a","at":1.0}', (None, "leak", "")),
    ],
)
def test_online_undoes_an_offline_override_written_by_any_version(fields, restored):
    ref = EntryRef(service="orders", ip="10.0.0.7", port=80)
    plain = RECORD_CODEC.encode_record(
        OverrideChange(ref, Override(enabled=False, weight=3.0, reason="leak", at=2.0))
    )
    stored = RECORD_CODEC.decode_record(KeyChange(plain.key, plain.value[:-1] + f",{fields}}}".encode()))
    online = restore_online_state(stored.override)
    assert (online.enabled, online.reason, online.made_by, online.weight) == (*restored, 3.0)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ('"made_by":"pod:a","made_at":2.0,"pod":"1f","pod_at":2.0', ("pod:a", "1f")),
        ('"made_by":"pod:a","made_at":1.0,"pod":"1f","pod_at":1.0', ("", "")),
        ('"made_by":"pod:a","pod":"1f"', ("", "")),
    ],
)
def test_stored_author_and_pod_apply_only_to_their_own_change(fields, expected):
    key = "override/public/DEFAULT_GROUP/orders/10.0.0.7:80:DEFAULT"
    value = f'{{"weight":3.0,"at":2.0,"later":1,{fields}}}'.encode()
    stored = RECORD_CODEC.decode_record(KeyChange(key, value))
    assert (stored.override.made_by, stored.override.pod) == expected
    # The normalized record can be written back, and the unknown field survives.
    rewritten = RECORD_CODEC.encode_record(stored, previous=value)
    assert (rewritten.record, msgspec.json.decode(rewritten.value)["later"]) == (stored, 1)


@pytest.mark.parametrize(
    "added", [{}, {"private_to": ()}, {"private_to": ("192.0.2.5", "fd01::1")}, {"port_closed": True}]
)
def test_optional_entry_fields_are_stored_and_replicated_but_not_digested(added):
    # An empty tuple means private to an unidentified machine, so it must stay distinct from None.
    shared = format_samples.RECORDS[1]
    record = msgspec.structs.replace(shared, **added)
    assert msgspec.to_builtins(record) == msgspec.to_builtins(shared) | added
    write = msgspec.structs.replace(format_samples.WRITE, put=[record])
    snapshot = b"".join(snapshot_format.encode_snapshot(HEADER, leases=[(1, write)], pods=PODS))
    assert snapshot_format.decode_snapshot(snapshot) == (HEADER, [(1, write)], PODS)
    message = messages.LeaseChanges(boot="b00t", seq=1, writes=[write])
    assert messages.decode_peer_message(messages.encode_peer_message(message)) == message
    encode = digest_encoding.make_digest_encoder(digest_encoding.DIGESTED_FIELDS)
    assert encode(record) == encode(shared)


def test_stored_registrant_of_an_entry_names_its_pod():
    entry = {"service": "orders", "ip": "10.0.0.7", "port": 80}
    stored = {"entry": entry, "order": 1, "since": 1, "registrant": "pod:1f 10.0.0.7"}
    assert get_registrant_pod(msgspec.convert(stored, EntryRecord).registrant) == "1f"


def test_stored_configurations_are_decoded_completely():
    exported = parse_export(golden("configs.jsonl")).records
    records, unreadable = RECORD_CODEC.decode_records(KeyChange(*record) for record in exported.items())
    assert (sorted(records, key=str), unreadable) == (sorted(CONFIG_CHANGES, key=str), [])
    catalog = ConfigCatalog()
    catalog.apply_changes(records)
    assert catalog.find_config(CONFIG).content == b"stock: 1\n"
    assert catalog.find_config(CONFIG, ConfigClient(ip="10.0.0.9")).content == 3 * b"stock: 1\n"
    assert catalog.restore_version(HistoryKey(CONFIG, FORMAL, 2)).content == b"stock: 2\n"


async def test_database_from_the_first_release_opens_unchanged(tmp_path):
    path = shutil.copy(FIXTURES / "rulings.db", tmp_path)
    found = []
    store = SqliteStore(tmp_path / path)
    await store.open_store(found.extend)
    await store.close()
    assert sorted(found) == sorted(format_samples.changes())


def test_data_directory_from_the_first_release_loads_without_problems(tmp_path):
    for name in ("snapshot", "journal-7"):
        shutil.copy(FIXTURES / name, tmp_path)
    loaded = SnapshotDirectory(tmp_path).load_files(HEADER.saved + 10)
    assert loaded.problems == []
    assert loaded.state.header == HEADER
    assert {write.id: len(write.put) for _, write in loaded.state.writes} == {"session-1": 2, "session-2": 0}
    assert sorted(pod.uid for pod in loaded.state.pods) == ["1f", "2f"]


# --- newer and older versions ------------------------------------------------------------------------------


def map_structs(value, struct):
    """Recursively replace each struct in a value with the result of ``struct(original, fields)``."""
    match value:
        case msgspec.Struct():
            return struct(value, {f: map_structs(getattr(value, f), struct) for f in value.__struct_fields__})
        case tuple(_fields=_):
            return type(value)(*(map_structs(each, struct) for each in value))
        case list() | tuple():
            return type(value)(map_structs(each, struct) for each in value)
        case dict():
            return {key: map_structs(each, struct) for key, each in value.items()}
    return value


def to_wire_form(value, fields):
    """Return the list or dictionary that would represent a struct with these fields on the wire."""
    config = value.__struct_config__
    if config.array_like:
        return list(fields.values())
    present = {name: each for name, each in fields.items() if each is not msgspec.UNSET}
    return ({config.tag_field: config.tag} if config.tag_field else {}) | present


def add_unknown_fields(value):
    """Simulate the output of a newer version by adding an unknown field to every struct."""
    return map_structs(
        value,
        lambda original, fields: to_wire_form(original, fields | {"later": {"deep": [1, None, {"er": 2}]}}),
    )


def omit_field(type_, name):
    """Return a transform that simulates an older version by omitting a field."""

    def struct(original, fields):
        return to_wire_form(
            original, {f: v for f, v in fields.items() if (type(original), f) != (type_, name)}
        )

    return lambda value: map_structs(value, struct)


def reset_field(type_, name):
    """Return a transform that resets a field to its default."""

    def struct(original, fields):
        given = {f: v for f, v in fields.items() if (type(original), f) != (type_, name)}
        return type(original)(**given)

    return lambda value: map_structs(value, struct)


def write_transformed(module, encoder, write, transform):
    """Call ``write`` with the module's encoder patched to transform each value first."""

    def encode(value):
        return msgspec.msgpack.encode(transform(value))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, encoder, SimpleNamespace(encode=encode) if encoder == "_encoder" else encode)
        return write()


FORMATS = {
    "snapshot": (
        (HEADER, LEASES, PODS),
        lambda transform: write_transformed(
            snapshot_format,
            "_encoder",
            lambda: b"".join(snapshot_format.encode_snapshot(HEADER, leases=LEASES, pods=PODS)),
            transform,
        ),
        snapshot_format.decode_snapshot,
    ),
    "journal": (
        REMOVED,
        lambda transform: write_transformed(
            journal_format,
            "_encoder",
            lambda: (
                journal_format.JOURNAL_HEADER + b"".join(map(journal_format.encode_journal_entry, REMOVED))
            ),
            transform,
        ),
        lambda data: journal_format.decode_journal(data).entries,
    ),
    "peer messages": (
        MESSAGES,
        lambda transform: [msgspec.msgpack.encode(transform(message)) for message in MESSAGES],
        lambda sent: [messages.decode_peer_message(data) for data in sent],
    ),
    "the sidecar's lists": (
        LISTS,
        lambda transform: write_transformed(
            cache_file, "_msgpack_encode", lambda: cache_file.encode_cache_file(LISTS), transform
        ),
        cache_file.decode_cache_file,
    ),
    "records": (
        RECORD_CHANGES,
        lambda transform: [
            KeyChange(change.key, msgspec.json.encode(transform(record)))
            for change, (_, record) in zip(format_samples.changes(), RECORD_CHANGES, strict=True)
        ],
        lambda changes: RECORD_CODEC.decode_records(changes)[0],
    ),
    "configurations": (
        CONFIG_CHANGES,
        lambda transform: [
            KeyChange(change.key, msgspec.json.encode(transform(record)))
            for change, (_, record) in zip(format_samples.config_changes(), CONFIG_CHANGES, strict=True)
        ],
        lambda changes: RECORD_CODEC.decode_records(changes)[0],
    ),
}


def optional_fields(sample):
    """Return a ``(struct type, field name)`` pair for each field that an older version could omit."""
    found = {}

    def struct(original, fields):
        optional = [f.name for f in msgspec.structs.fields(type(original)) if not f.required]
        # A struct that is encoded as an array can omit only its last field.
        found[type(original)] = optional[-1:] if original.__struct_config__.array_like else optional
        return original

    map_structs(sample, struct)
    return [(type_, name) for type_, names in found.items() for name in names]


@pytest.mark.parametrize("name", FORMATS)
def test_unknown_field_is_ignored_at_any_depth(name):
    sample, write, read = FORMATS[name]
    assert read(write(add_unknown_fields)) == sample


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "type_", "field"),
    [
        pytest.param(name, type_, field, id=f"{name}-{type_.__name__}-{field}")
        for name, (sample, _, _) in FORMATS.items()
        for type_, field in optional_fields(sample)
        # Skip fields that must match the record's key, and the rule that every gray release requires.
        if not (name == "records" and field in {"namespace", "group", "cluster"})
        and not (type_ is ConfigRecord and field == "rule")
    ],
)
def test_missing_field_takes_its_default(name, type_, field):
    sample, write, read = FORMATS[name]
    assert read(write(omit_field(type_, field))) == reset_field(type_, field)(sample)


@pytest.mark.parametrize(
    "message",
    [
        peer_handshake.HandshakeChallenge(nonce=b"n"),
        peer_handshake.HandshakeGreeting(ordinal=1, boot="b", nonce=b"n", proof=b"p", certificate=b"c"),
        peer_handshake.HandshakeAnswer(ordinal=1, boot="b", proof=b"p", refused="r", detail="d"),
    ],
    ids=lambda message: type(message).__name__,
)
def test_unknown_field_is_ignored_in_the_peer_handshake(message):
    assert (
        peer_handshake.decode_handshake_message(
            msgspec.msgpack.encode(add_unknown_fields(message)), type(message)
        )
        == message
    )


def test_extra_tuple_item_is_ignored():
    digest = {"t": "digest", "boot": "b", "visible": 1, "streams": {1: ["b", 2, 3, "later"]}}
    assert messages.decode_peer_message(msgspec.msgpack.encode(digest)).streams == {
        1: messages.StreamDigest("b", 2, 3)
    }


def test_invalid_value_of_a_known_field_is_reported_with_its_path():
    message = add_unknown_fields(MESSAGES[3])
    message["writes"][0]["put"][0]["entry"]["port"] = "8080"
    with pytest.raises(Problem) as caught:
        messages.decode_peer_message(msgspec.msgpack.encode(message))
    assert (caught.value.code, caught.value.field) == ("bad_frame", "writes[0].put[0].entry.port")


@pytest.mark.parametrize(
    ("data", "read"),
    [
        (golden("snapshot"), snapshot_format.decode_snapshot),
        (golden("journal-7"), journal_format.decode_journal),
        (golden("lists"), cache_file.decode_cache_file),
    ],
)
def test_file_with_a_newer_format_version_is_rejected(data, read):
    newer = data[:8] + b"\x00\x02" + data[10:]
    with pytest.raises(UnusableFileError, match="format version 2 is newer than the supported version 1"):
        read(newer)


def test_record_with_a_newer_format_version_is_unreadable():
    key, value = format_samples.changes()[0]
    found = RECORD_CODEC.decode_record(KeyChange(key, b'{"format":2,' + value[1:]))
    assert found.reason is codec.UnreadableReason.FUTURE
    assert RECORD_CODEC.decode_record(KeyChange(key, b'{"format":1,' + value[1:])) == RECORD_CHANGES[0]


# --- record updates ----------------------------------------------------------------------------------------


def later_record(index):
    """Return a record as a later version writes it."""
    change = format_samples.changes()[index]
    return KeyChange(change.key, msgspec.json.encode(add_unknown_fields(RECORD_CHANGES[index][1])))


def test_updated_record_keeps_unknown_fields():
    ref, definition = RECORD_CHANGES[0]
    _, before = later_record(0)
    lighter = msgspec.structs.replace(
        definition, entry=msgspec.structs.replace(definition.entry, weight=0.5, metadata={})
    )
    after = RECORD_CODEC.encode_record(PersistentInstanceChange(ref, lighter), previous=before)
    was, now = msgspec.json.decode(before), msgspec.json.decode(after.value)
    assert now["later"] == now["entry"]["later"] == now["check"]["later"] == was["later"]
    assert RECORD_CODEC.decode_record(after) == PersistentInstanceChange(ref, lighter)


def test_replaced_nested_struct_drops_unknown_fields():
    # The unknown field could describe the old value, such as how the old hash was computed.
    name, user = RECORD_CHANGES[4]
    _, before = later_record(4)
    updated = msgspec.structs.replace(
        user, password=msgspec.structs.replace(user.password, salt=b"another salt")
    )
    now = msgspec.json.decode(RECORD_CODEC.encode_record(UserChange(name, updated), previous=before).value)
    assert "later" in now
    assert "later" not in now["password"]


def test_only_unchanged_map_entries_keep_unknown_fields():
    before = b'{"gone":{"later":1},"same":{"type":"none","later":1},"changed":{"later":1}}'
    after = b'{"new":{},"same":{"type":"none"},"changed":{"port":1}}'
    kept = b'{"new":{},"same":{"type":"none","later":1},"changed":{"port":1}}'
    assert RECORD_CODEC._keep_unknown_fields(before, after, dict[str, Check]) == kept


def test_update_without_unknown_fields_uses_the_normal_encoding():
    for record_change, (_, value) in zip(RECORD_CHANGES, format_samples.changes(), strict=True):
        assert RECORD_CODEC.encode_record(record_change, previous=value).value == value


def test_record_comparison_includes_unknown_fields():
    key, value = format_samples.changes()[3]
    explicit = b'{"title":"Shop",  "description":"what it is","max_instances":50,"max_services":5}'
    assert RECORD_CODEC.is_same_record(key, value, explicit)
    assert not RECORD_CODEC.is_same_record(key, value, later_record(3).value)
    assert RECORD_CODEC.is_same_record(key, later_record(3).value, later_record(3).value + b" ")
    assert not RECORD_CODEC.is_same_record(key, b"?", b"??")


# --- digests -------------------------------------------------------------------------------------------


def test_digest_is_the_same_on_replicas_that_lack_a_newer_field():
    # Pretend that "silent" and "kubernetes" are new fields, so an older replica has only their defaults.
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

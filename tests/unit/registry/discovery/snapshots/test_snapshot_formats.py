"""Tests for the snapshot and journal file formats."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import a_ref, an_entry

from rollbook.model import EntryRef
from rollbook.model.identifiers import LeaseId
from rollbook_common.files.envelope import FileFault, UnusableFileError
from rollbook_common.program.pausable_computations import ITEMS_PER_STEP
from rollbook_registry.discovery.snapshots.core import journal_format, snapshot_format
from rollbook_registry.discovery.snapshots.core.journal_format import JournalEntry, LeaseRemoval, Removals
from rollbook_registry.discovery.snapshots.core.snapshot_format import SnapshotHeader
from rollbook_registry.naming.model.leases import EntryRecord, LeaseKind, LeaseWrite, PodRecord

HEADER = SnapshotHeader(saved=1000.0, boot="abcd", ordinal=2, generation=7)


def a_record(port=8080, **fields):
    return EntryRecord(entry=an_entry(port), order=port, since=port, **fields)


def a_write(id_="a", *, term=1, n=1, ports=(), **fields):
    put = [a_record(port) for port in ports]
    return LeaseWrite(id=LeaseId(id_), kind=LeaseKind.SESSION, term=term, n=n, put=put, **fields)


ports = st.lists(st.integers(1, 65535), max_size=5, unique=True)
writes = st.builds(
    lambda id_, ports, **fields: a_write(id_, ports=ports, **fields),
    st.text(max_size=5),
    ports,
    term=st.integers(0, 2**40),
    n=st.integers(0, 2**40),
    owner=st.text(max_size=5),
    epoch=st.integers(0, 2**40),
    attached=st.booleans(),
    whole=st.booleans(),
)
pods = st.builds(
    PodRecord,
    uid=st.text(max_size=5),
    fenced=st.booleans(),
    age=st.floats(0, 1e6),
    ips=st.lists(st.text(max_size=5), max_size=2),
)
leases = st.lists(st.tuples(st.integers(0, 5), writes), max_size=10)


def encoded(leases=(), pods=()):
    return b"".join(snapshot_format.encode_snapshot(HEADER, leases=leases, pods=pods))


VALID_SNAPSHOT = encoded(
    [(0, a_write("a", ports=[1, 2])), (1, a_write("b"))], [PodRecord(uid="p", fenced=True)]
)


@pytest.mark.slow
@given(leases, st.lists(pods, max_size=10))
def test_snapshot_round_trip(leases, pods):
    assert snapshot_format.decode_snapshot(encoded(leases, pods)) == (HEADER, leases, pods)


def test_snapshot_is_encoded_lazily_in_bounded_chunks():
    encoded_leases = []

    def lease_writes():
        for n in range(5 * ITEMS_PER_STEP):
            encoded_leases.append(n)
            yield 0, a_write(str(n), ports=[1])

    before = 0
    for part in snapshot_format.encode_snapshot(HEADER, leases=lease_writes(), pods=[]):
        assert len(encoded_leases) - before <= ITEMS_PER_STEP
        assert len(part) < 500 * ITEMS_PER_STEP
        before = len(encoded_leases)
    assert before == 5 * ITEMS_PER_STEP


@given(st.data())
def test_a_changed_byte_makes_a_snapshot_unusable(data):
    place = data.draw(st.integers(0, len(VALID_SNAPSHOT) - 1))
    by = data.draw(st.integers(1, 255))
    bad = bytearray(VALID_SNAPSHOT)
    bad[place] ^= by
    with pytest.raises(UnusableFileError):
        snapshot_format.decode_snapshot(bytes(bad))


def test_a_truncated_snapshot_is_unusable():
    for length in range(len(VALID_SNAPSHOT)):
        with pytest.raises(UnusableFileError):
            snapshot_format.decode_snapshot(VALID_SNAPSHOT[:length])


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        (b"", FileFault.TRUNCATED),
        (b"RLBK", FileFault.TRUNCATED),
        (b"PK\x03\x04 something else entirely", FileFault.FOREIGN),
        (snapshot_format.ENVELOPE.magic + b"\x00\x09" + VALID_SNAPSHOT[10:], FileFault.FUTURE),
        (snapshot_format.ENVELOPE.magic + b"\x00\x00" + VALID_SNAPSHOT[10:], FileFault.DAMAGED),
        (VALID_SNAPSHOT[:-1], FileFault.DAMAGED),
        (VALID_SNAPSHOT + b"\x00", FileFault.DAMAGED),
    ],
)
def test_decoding_error_reports_the_fault(data, fault):
    with pytest.raises(UnusableFileError) as caught:
        snapshot_format.decode_snapshot(data)
    assert caught.value.fault is fault
    assert str(caught.value)


def test_valid_checksums_do_not_make_invalid_contents_usable(monkeypatch):
    class Other(msgspec.Struct, array_like=True):
        leases: str
        pods: int

    begin = snapshot_format.ENVELOPE.header + snapshot_format._encode_snapshot_frame(HEADER)
    for other in (Other("x", 1), {"a": 1}, [[[0, {"id": 7}]]]):
        parts = [begin, snapshot_format._encode_snapshot_frame(other)]
        monkeypatch.setattr(snapshot_format, "_encode_snapshot_parts", lambda *_, parts=parts: iter(parts))
        with pytest.raises(UnusableFileError) as caught:
            snapshot_format.decode_snapshot(encoded())
        assert caught.value.fault is FileFault.DAMAGED


# --- The journal ---------------------------------------------------------------------------------------

refs = ports.map(lambda ports: [a_ref(port) for port in ports])
removals = st.lists(
    st.builds(
        JournalEntry,
        at=st.floats(0, 1e9),
        leases=st.lists(
            st.builds(
                LeaseRemoval,
                id=st.text(max_size=5),
                term=st.integers(0, 9),
                n=st.integers(0, 9),
                drop=refs,
                ended=st.booleans(),
            ),
            max_size=4,
        ),
        pods=st.lists(pods, max_size=4),
    ),
    max_size=6,
)


@pytest.mark.slow
@given(removals)
def test_journal_round_trip(removals):
    data = journal_format.JOURNAL_HEADER + b"".join(map(journal_format.encode_journal_entry, removals))
    assert journal_format.decode_journal(data) == (removals, 0)


@pytest.mark.slow
@given(removals, st.data())
def test_a_torn_journal_is_read_up_to_the_torn_entry(removals, data):
    frames = [journal_format.encode_journal_entry(removed) for removed in removals]
    whole = journal_format.JOURNAL_HEADER + b"".join(frames)
    length = data.draw(st.integers(0, len(whole)))
    found = journal_format.decode_journal(whole[:length])
    complete = 0
    end = len(journal_format.JOURNAL_HEADER)
    while complete < len(frames) and end + len(frames[complete]) <= length:
        end += len(frames[complete])
        complete += 1
    assert found.entries == removals[:complete]
    assert found.torn_bytes == (length - end if length >= len(journal_format.JOURNAL_HEADER) else length)


@pytest.mark.slow
@given(removals, st.data())
def test_a_damaged_journal_yields_only_written_entries(removals, data):
    whole = bytearray(
        journal_format.JOURNAL_HEADER + b"".join(map(journal_format.encode_journal_entry, removals))
    )
    place = data.draw(st.integers(0, len(whole) - 1))
    whole[place] ^= data.draw(st.integers(1, 255))
    try:
        found = journal_format.decode_journal(bytes(whole))
    except UnusableFileError:
        assert place < len(journal_format.JOURNAL_HEADER)
    else:
        assert found.entries == removals[: len(found.entries)]
        assert len(found.entries) < len(removals)
        assert found.torn_bytes > 0


def test_only_removals_are_journaled():
    assert journal_format.make_lease_removal(a_write(ports=[1], whole=True)) is None
    assert journal_format.make_lease_removal(a_write(attached=True)) is None
    assert journal_format.make_lease_removal(a_write(term=2, n=3, drop=[a_ref(1)])) == LeaseRemoval(
        "a", 2, 3, [a_ref(1)]
    )
    assert journal_format.make_lease_removal(a_write(term=2, n=3, ended=True)) == LeaseRemoval(
        "a", 2, 3, [], ended=True
    )


def test_yielded_lease_is_not_journaled_as_a_removal():
    assert journal_format.make_lease_removal(a_write(ended=True, reason="yielded")) is None


# --- Removals ------------------------------------------------------------------------------------------


def make_removals(*gone, at=0.0, pods=(), age=0.0):
    removals = Removals()
    removals.add_journal_entry(JournalEntry(at, list(gone), list(pods)), age=age)
    return removals


def restored_leases(pieces, *gone):
    return [
        (origin, write.id, [record.entry.port for record in write.put])
        for origin, write in make_removals(*gone).restore_whole_leases(pieces)
    ]


def test_a_removal_applies_to_older_entries_only():
    piece = (0, a_write(term=2, n=5, ports=[1, 2]))
    assert restored_leases([piece]) == [(0, "a", [1, 2])]
    for version in ((2, 6), (3, 1)):
        assert restored_leases([piece], LeaseRemoval("a", *version, [a_ref(1)])) == [(0, "a", [2])]
    for version in ((2, 5), (2, 4), (1, 9)):
        assert restored_leases([piece], LeaseRemoval("a", *version, [a_ref(1)])) == [(0, "a", [1, 2])]
    assert restored_leases([piece], LeaseRemoval("b", 9, 9, [a_ref(1)])) == [(0, "a", [1, 2])]


def test_latest_removal_applies_regardless_of_order():
    piece = (0, a_write(term=2, n=5, ports=[1]))
    early, late = LeaseRemoval("a", 2, 4, [a_ref(1)]), LeaseRemoval("a", 2, 6, [a_ref(1)])
    assert restored_leases([piece], early, late) == restored_leases([piece], late, early) == [(0, "a", [])]


def test_a_lease_that_ended_later_is_removed():
    assert restored_leases([(0, a_write(n=5, ports=[1]))], LeaseRemoval("a", 1, 6, ended=True)) == []
    assert restored_leases([(0, a_write(term=2, n=1, ports=[1]))], LeaseRemoval("a", 1, 6, ended=True)) == [
        (0, "a", [1])
    ]


def test_pieces_of_a_lease_are_joined_by_their_versions():
    pieces = [
        (1, a_write(n=5, ports=[1, 2])),
        (0, a_write("b", ports=[9])),
        # Between the pieces, this replica took over the lease, ports 1 and 3 were removed, and port 3 was
        # registered again.
        (0, a_write(term=2, n=8, ports=[3], epoch=4)),
        (0, a_write(term=2, n=8, ports=[4], epoch=4)),
    ]
    removals = make_removals(LeaseRemoval("a", 2, 7, [a_ref(1), a_ref(3)]))
    whole = {write.id: (origin, write) for origin, write in removals.restore_whole_leases(pieces)}
    origin, write = whole["a"]
    assert origin == 0
    assert write.version == (2, 8)
    assert write.epoch == 4
    assert write.whole
    assert [record.entry.port for record in write.put] == [2, 3, 4]
    assert [record.entry.port for record in whole["b"][1].put] == [9]


def test_the_age_of_pods_includes_the_downtime():
    record = PodRecord(uid="p", age=5.0)
    assert make_removals(pods=[record], age=60.0).terminating_pods == [PodRecord(uid="p", age=65.0)]
    assert make_removals(pods=[record], age=-60.0).terminating_pods == [record]


def test_a_fenced_pod_stays_fenced():
    fenced, closed = PodRecord(uid="p", fenced=True, ips=["10.0.0.1"]), PodRecord(uid="p", age=9.0)
    assert (
        make_removals(pods=[closed, fenced]).terminating_pods
        == make_removals(pods=[fenced, closed]).terminating_pods
        == [fenced]
    )


def test_duplicate_pod_records_keep_the_greatest_age():
    ages = [PodRecord(uid="p", age=age) for age in (3.0, 8.0, 5.0)]
    assert make_removals(pods=ages).terminating_pods == [PodRecord(uid="p", age=8.0)]


def test_decoded_entry_reference_matches_the_original_entry():
    ref = msgspec.msgpack.decode(msgspec.msgpack.encode(a_ref(1)), type=EntryRef)
    assert restored_leases([(0, a_write(ports=[1]))], LeaseRemoval("a", 1, 2, [ref])) == [(0, "a", [])]

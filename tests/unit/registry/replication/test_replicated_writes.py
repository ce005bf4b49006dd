"""Tests for applying the writes of other replicas: conflict resolution, orphans and restored snapshots."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import (
    ORDERS,
    TICK,
    Disk,
    SimulatedCatalog,
    a_ref,
    a_write,
    an_entry,
    full_lease_write,
    result_or_error_code,
)
from tests.support.registry.events import take_events

from rollbook.errors import Problem
from rollbook.model.records import PersistentInstance
from rollbook.protocol import GonePod
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import EntryEvent, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import EntryRecord, LeaseKind, PodRecord, http_lease_id
from rollbook_registry.naming.model.record_kinds import Override, OverrideChange, PersistentInstanceChange
from rollbook_registry.naming.model.write_conflicts import saved_write_wins

HTTP = http_lease_id(a_ref())


def end_write(lease="a", *, reason="released", **fields):
    return a_write(lease=lease, ended=True, whole=False, reason=reason, **fields)


def take_writes(state):
    return [e.write for e in state.take() if isinstance(e, LeaseWritten)]


# --- Conflict resolution -------------------------------------------------------------------------------


def test_writes_of_another_replica_are_listed_and_not_forwarded(state):
    assert state.apply_write(a_write(an_entry(weight=3.0))) == "taken"
    assert state.only().weight == 3.0
    assert state.catalog.get_lease("a").origin == 1
    assert list(state.catalog.leases.own_lease_ids()) == []
    assert take_writes(state) == []


class _CatalogWithoutFastPath(Catalog):
    """A catalog with the single-entry fast path disabled."""

    def __init__(self, timings):
        super().__init__(timings)
        self.single_entries.single_entry_ref = lambda _write: None


def _outcome(catalog):
    """Return a command's events and the resulting state."""
    events = take_events(catalog)
    changed = {
        e.service: ({i.key: i for i in e.put}, set(e.drop)) for e in events if isinstance(e, ServiceChanged)
    }
    others = [e for e in events if not isinstance(e, ServiceChanged)]
    leases = {id_: catalog.get_lease(id_) for id_ in "abcdefghi"}
    state = {
        id_: (
            msgspec.structs.replace(lease, holder=None, _entries=None),
            list(map(_fields, lease.entries.values())),
        )
        for id_, lease in leases.items()
        if lease is not None
    }
    state = {id_: (_fields(lease), entries) for id_, (lease, entries) in state.items()}
    records = [full_lease_write(catalog, id_) for id_ in leases]
    lists = {service.key: (dict(service.instances), service.healthy) for service in catalog.services}
    return changed, others, state, records, lists, catalog.services.instance_count, catalog.catalog_digest


def _fields(struct):
    return {name: getattr(struct, name) for name in struct.__struct_fields__}


_RECORDS = st.builds(
    lambda port, service, owner, weight, order, flags: EntryRecord(
        entry=an_entry(port, service=service, owner=owner, weight=weight),
        order=order,
        since=order,
        silent=flags[0],
        down=flags[1],
        proven=flags[2],
    ),
    port=st.integers(80, 83),
    service=st.sampled_from(["orders", "invoices"]),
    owner=st.sampled_from(["", "", "", "u"]),
    weight=st.sampled_from([1.0, 2.0]),
    order=st.integers(1, 9),
    flags=st.tuples(st.booleans(), st.booleans(), st.booleans()),
)
_WRITES = st.builds(
    lambda lease, kind, put, version, whole, ended: a_write(
        lease=lease,
        kind=kind,
        put=[] if ended else list({record.entry.ref: record for record in put}.values()),
        term=version[0],
        n=version[1],
        whole=whole and not ended,
        ended=ended,
    ),
    lease=st.sampled_from("abcdef"),
    kind=st.sampled_from([LeaseKind.HTTP, LeaseKind.SESSION]),
    put=st.lists(_RECORDS, min_size=1, max_size=2),
    version=st.tuples(st.integers(1, 3), st.integers(1, 3)),
    whole=st.sampled_from([True, True, True, False]),
    ended=st.sampled_from([False, False, False, False, True]),
)


@pytest.mark.slow
@given(
    commands=st.lists(
        st.tuples(
            st.sampled_from(["replicate", "restore"]), st.integers(0, 2), st.lists(_WRITES, max_size=6)
        ),
        max_size=4,
    )
)
def test_fast_path_matches_the_general_path_for_random_writes(commands):
    short, long = Catalog(ExpiryTimings()), _CatalogWithoutFastPath(ExpiryTimings())
    for now, (command, origin, writes) in enumerate(commands, 1):
        for catalog in (short, long):
            if command == "replicate":
                catalog.replicated_writes.apply_lease_writes(writes, origin=origin or 1, now=float(now))
            else:
                catalog.restoration.restore_leases(
                    [(origin, w) for w in writes if not w.ended], (), float(now)
                )
        assert _outcome(short) == _outcome(long)


@pytest.mark.parametrize("way", ["replicated", "restored", "restored as one's own"])
def test_fast_path_matches_the_general_path_for_edge_cases(way):
    first = a_write(an_entry(), an_entry(81), order=5)
    writes = [
        a_write(an_entry(), lease="b", order=7),
        a_write(an_entry(82, owner="u"), lease="c", order=8),
        a_write(an_entry(83), lease="d", order=9),
        a_write(an_entry(83, weight=2.0), lease="e", order=10),  # A duplicate endpoint in one command.
        a_write(an_entry(84), lease="f", order=11),
        a_write(an_entry(85, service="invoices"), lease="g", order=12),
        a_write(lease="f", n=2, ended=True, whole=False),
    ]
    put = [EntryRecord(entry=an_entry(86), order=13, since=13, silent=True, down=True)]
    writes.append(a_write(lease="h", put=put))
    writes.append(a_write(an_entry(87), lease="i", term=9, order=14))
    found = []
    for make in (Catalog, _CatalogWithoutFastPath):
        catalog = make(ExpiryTimings())
        catalog.record_changes.apply_durable_records([OverrideChange(a_ref(83), Override(weight=7.0))], 0.0)
        catalog.replicated_writes.apply_lease_writes([first], origin=1, now=1.0)
        # The client of lease "i" was connected here and reported an unregistered entry as down.
        term = catalog.registrations.attach_lease(
            "i", kind=LeaseKind.SESSION, term=0, holder=object(), now=1.0
        ).term
        catalog.registrations.renew_lease("i", term=term, down=frozenset([a_ref(87)]), now=1.0)
        take_events(catalog)
        if way == "replicated":
            catalog.replicated_writes.apply_lease_writes(writes, origin=1, now=2.0)
        else:
            origin = 0 if "own" in way else 1
            catalog.restoration.restore_leases(
                [(origin, write) for write in writes if not write.ended], (), 2.0
            )
        found.append(_outcome(catalog))
    assert found[0] == found[1]


def test_partial_write_changes_only_its_own_entries(state):
    state.apply_write(a_write(an_entry(), an_entry(81)))
    put = [EntryRecord(entry=an_entry(82), order=3, since=3)]
    assert (
        state.apply_write(a_write(n=2, whole=False, put=put, drop=[a_ref()], reason="deregistered"))
        == "taken"
    )
    assert [i.port for i in state.shown().values()] == [81, 82]


def test_full_write_removes_the_entries_that_it_omits(state):
    state.apply_write(a_write(an_entry(), an_entry(81)))
    state.apply_write(a_write(an_entry(81), n=2))
    assert state.only().port == 81


def test_partial_write_to_an_unknown_lease_requests_the_full_record(state):
    put = [EntryRecord(entry=an_entry(), order=1, since=1)]
    assert state.apply_write(a_write(whole=False, put=put)) == "needs_whole"
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_higher_term_wins(state):
    state.apply_write(a_write(an_entry(weight=3.0), term=3), origin=1)
    assert state.apply_write(a_write(an_entry(weight=2.0), term=2), origin=2) == "older"
    assert state.only().weight == 3.0
    assert state.apply_write(a_write(an_entry(weight=4.0), term=4), origin=2) == "taken"
    assert state.only().weight == 4.0
    assert state.catalog.get_lease("a").origin == 2


def test_attached_lease_wins_when_terms_are_equal(state):
    state.apply_write(a_write(an_entry(weight=3.0), attached=False), origin=1)
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=2) == "taken"
    assert state.only().weight == 4.0
    assert state.apply_write(a_write(an_entry(weight=3.0), attached=False), origin=1) == "older"


def test_lower_ordinal_wins_when_term_and_attachment_are_equal(state):
    state.apply_write(a_write(an_entry(weight=3.0)), origin=2)
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=3) == "older"
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=1) == "taken"
    assert state.only().weight == 4.0


@pytest.mark.parametrize(
    ("kind", "winner", "loser"),
    [
        pytest.param(LeaseKind.HTTP, {"order": 9}, {"term": 5}, id="a later registration, over HTTP"),
        pytest.param(LeaseKind.HTTP, {"term": 2}, {}, id="then a higher term"),
        pytest.param(LeaseKind.SESSION, {"term": 2}, {"order": 9}, id="a higher term first, in a session"),
        pytest.param(LeaseKind.SESSION, {"term": 2, "attached": False}, {}, id="the term before attachment"),
        pytest.param(LeaseKind.SESSION, {}, {"attached": False}, id="attachment before the ordinal"),
    ],
)
@pytest.mark.parametrize("origins", [(1, 2), (2, 1)])
def test_conflict_has_the_same_winner_in_either_order(state, kind, winner, loser, origins):
    writes = {
        1: a_write(an_entry(weight=1.0), kind=kind, **loser),
        2: a_write(an_entry(weight=2.0), kind=kind, **winner),
    }
    for origin in origins:
        state.apply_write(writes[origin], origin)
    assert state.only().weight == 2.0


def test_local_session_keeps_its_lease_against_a_detached_record_of_the_same_term():
    state = SimulatedCatalog(ordinal=2)
    state.enter("a", an_entry())
    assert state.apply_write(a_write(an_entry(), attached=False)) == "older"


@pytest.mark.parametrize(
    ("origin", "fields", "wins"),
    [(2, {"n": 6}, True), (2, {"n": 5}, False), (1, {"n": 6}, False), (3, {"term": 2}, True)],
)
def test_saved_record_wins_only_if_it_is_newer_because_its_session_is_gone(state, origin, fields, wins):
    state.apply_write(a_write(an_entry(), n=5), origin=2)
    assert saved_write_wins(a_write(an_entry(), **fields), origin, state.catalog.get_lease("a")) == wins


def test_only_the_owner_can_change_a_session_lease(state):
    state.apply_write(a_write(an_entry()))
    state.release("a")
    state.deregister("a", a_ref())
    assert result_or_error_code(state.send_heartbeat)[1] == "lease_ended"
    assert result_or_error_code(lambda: state.register("a", an_entry(81)))[1] == "lease_ended"
    assert state.apply_write(a_write(an_entry(81), term=2, whole=False), origin=2) == "needs_whole"
    assert state.only().port == 8080


@pytest.mark.parametrize(
    "command",
    [lambda state: state.register(HTTP, an_entry(weight=2.0)), lambda state: state.deregister(HTTP, a_ref())],
)
def test_changing_an_http_instance_of_another_replica_takes_its_lease_over(state, command):
    state.apply_write(a_write(an_entry(), lease=HTTP, kind=LeaseKind.HTTP, attached=False))
    assert not state.do(lambda c, now: c.single_entries.deregister_single_entry(HTTP, a_ref(), now))
    command(state)
    assert [(write.id, write.term) for write in take_writes(state)] == [(HTTP, 2)]


def test_only_own_leases_can_be_overruled_after_a_restart(state):
    state.enter("own", an_entry(1))
    state.apply_write(a_write(an_entry(2)))
    state.do(lambda c, now: c.restoration.end_overruled_leases(["own", "a", "unknown"], now))
    assert state.only().port == 2


def test_follower_receives_updates_and_removals_as_partial_writes(state):
    follower = SimulatedCatalog(ordinal=1)
    state.enter("a", an_entry(1), an_entry(2))
    state.register("a", an_entry(1, weight=2.0))
    state.deregister("a", a_ref(2))
    for write in take_writes(state):
        follower.apply_write(write, origin=0)
    assert follower.only() == state.only()


def test_end_of_isolation_does_not_revive_the_leases_of_a_lost_replica(state):
    state.apply_write(a_write(an_entry()))
    state.do(lambda c, now: c.orphans.suspend_session_expiry(now))
    assert not state.catalog.get_lease("a").orphan
    state.orphan()
    state.do(lambda c, now: c.orphans.resume_session_expiry(now))
    assert state.catalog.get_lease("a").orphan


def test_lease_that_is_taken_over_gets_a_full_timeout(state):
    state.apply_write(a_write(an_entry(owner="u"), lease="op", kind=LeaseKind.OPERATOR, epoch=1))
    state.wait(60.0)
    state.orphan()
    state.do(lambda c, now: c.orphans.take_over_operators(1, now))
    state.wait(15.0 - TICK)
    assert not state.only().unconfirmed
    state.wait(TICK)
    assert state.only().unconfirmed


@pytest.mark.parametrize("other", ["at another port", "the operator", "on a lost replica"])
def test_superseded_entry_stays_although_its_pod_has_an_entry_that_cannot_replace_it(state, other):
    entry = an_entry(owner="u")
    state.apply_write(a_write(entry))
    kind = LeaseKind.OPERATOR if other == "the operator" else LeaseKind.SESSION
    port = 81 if other == "at another port" else entry.port
    state.apply_write(a_write(an_entry(port, owner="u"), lease="b", kind=kind), origin=2)
    if other == "on a lost replica":
        state.orphan(2)
    state.apply_write(end_write(reason="superseded", n=2))
    assert state.catalog.get_lease("a").find_entry(entry.ref).orphan


def test_replica_that_yields_a_lease_does_not_freeze_the_record_of_its_successor(state):
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    state.apply_write(end_write(reason="yielded", successor=2), origin=1)
    assert not state.catalog.get_lease("a").orphan


@pytest.mark.parametrize(("synced", "ports"), [(True, [2]), (False, [1, 2])])
def test_older_operator_is_restored_only_if_its_successor_has_not_synced(state, synced, ports):
    disk = Disk()
    for epoch in 1, 2:
        fields = {"kind": LeaseKind.OPERATOR, "epoch": epoch, "synced": synced or epoch == 1}
        disk.write(0, a_write(an_entry(epoch, owner=f"u{epoch}"), lease=f"op{epoch}", **fields))
    state.restore(disk)
    assert sorted(i.port for i in state.shown().values()) == ports
    assert not state.catalog.operators.has_operator
    state.attach("op2", operator=True, epoch=2)
    assert state.catalog.operators.has_operator


def test_writes_say_whether_a_session_is_attached(state):
    state.enter("a", an_entry())
    assert take_writes(state)[-1].attached
    state.detach("a")
    assert [write.attached for write in take_writes(state)] == [False]


def test_operator_on_another_replica_is_recognized_and_fences_older_epochs(state):
    operators = state.catalog.operators
    state.enter("a", an_entry())
    assert not operators.has_operator
    state.apply_write(
        a_write(an_entry(81, owner="u"), lease="op", kind=LeaseKind.OPERATOR, epoch=2, synced=True)
    )
    assert operators.has_operator
    assert result_or_error_code(lambda: state.attach("old", operator=True, epoch=1))[1] == "epoch_superseded"
    assert state.apply_write(a_write(an_entry(82, owner="v"), lease="sidecar")) == "taken"
    state.orphan()
    assert not operators.has_operator


def test_only_the_operator_leases_of_a_lost_replica_are_taken_over(state):
    state.apply_write(a_write(an_entry(owner="u"), lease="op", kind=LeaseKind.OPERATOR, epoch=1))
    state.apply_write(a_write(an_entry(81)))
    state.do(lambda c, now: c.orphans.take_over_operators(1, now))
    assert take_writes(state) == [], "the replica is not lost yet"
    state.orphan()
    state.do(lambda c, now: c.orphans.take_over_operators(1, now))
    assert [write.id for write in take_writes(state)] == ["op"]


def test_end_of_isolation_keeps_the_grace_period_of_a_redirected_nacos_client(state):
    state.attach("a", kind=LeaseKind.CONNECTION)
    state.register("a", an_entry())
    state.wait(8.0)
    state.do(lambda c, now: c.orphans.suspend_session_expiry(now))
    state.detach("a", sent_away=True)
    state.wait(4.0)
    state.do(lambda c, now: c.orphans.resume_session_expiry(now))
    state.wait(33.0 - TICK)
    assert state.only().healthy
    state.wait(2 * TICK)
    assert not state.only().healthy


def test_isolated_replica_suspends_the_expiry_of_sessions_but_not_of_http_clients(state):
    state.enter("a", an_entry(81))
    state.register_http(an_entry())
    state.do(lambda c, now: c.orphans.suspend_session_expiry(now))
    state.wait(60.0)
    state.do(lambda c, now: c.orphans.resume_session_expiry(now))
    state.wait(15.0 - TICK)
    assert (state.only().port, state.only().healthy) == (81, True)
    state.wait(15.0 + TICK)
    assert state.shown() == {}


@pytest.mark.parametrize(("is_lost", "count"), [(False, 1), (True, 0)])
def test_fencing_an_address_leaves_the_entries_of_a_live_replica_to_that_replica(state, is_lost, count):
    state.apply_write(a_write(an_entry()))
    if is_lost:
        state.orphan()
    state.fence(GonePod(uid="u", ips=["10.0.0.1"]))
    assert len(state.shown()) == count


def test_ending_a_pod_removes_its_entries_on_all_replicas_at_once(state):
    state.apply_write(a_write(an_entry(owner="u")))
    state.apply_write(a_write(an_entry(owner="v"), lease="b"))
    state.close("u")
    state.fence(GonePod(uid="v", ips=[]))
    assert state.shown() == {}


def test_lost_replica_keeps_the_ports_that_no_other_publisher_reports(state):
    state.apply_write(a_write(an_entry(80, owner="u"), an_entry(81, owner="u")))
    state.orphan()
    state.enter("b", an_entry(80, owner="u", weight=2.0))
    assert {i.port: i.weight for i in state.shown().values()} == {80: 2.0, 81: 1.0}


@pytest.mark.parametrize("owner", ["", "u"])
@pytest.mark.parametrize("orders", [(1, 2), (2, 1)])
def test_merged_instance_does_not_depend_on_the_order_of_arrival(state, owner, orders):
    for order in orders:
        state.apply_write(a_write(an_entry(weight=order, owner=owner), lease=f"l{order}", order=order), order)
    assert state.shown()[a_ref(owner=owner).key].weight == (2 if owner else 1)


def test_writes_of_the_owner_are_applied_with_any_version(state):
    """A replica that lost its disk starts again at term 1, and still owns its leases."""
    state.apply_write(a_write(an_entry(weight=3.0), term=7, n=70))
    assert state.apply_write(a_write(an_entry(weight=4.0), term=1, n=1)) == "taken"
    assert state.only().weight == 4.0


# --- Yielding ------------------------------------------------------------------------------------------


def test_local_lease_is_yielded_without_a_gap_when_its_client_moves(state):
    state.enter("a", an_entry())
    state.take()
    assert state.apply_write(a_write(an_entry(), term=2)) == "taken"
    events = state.take()
    assert not any(isinstance(e, ServiceChanged) for e in events), "subscribers get no change"
    (write,) = [e.write for e in events if isinstance(e, LeaseWritten)]
    assert (write.ended, write.yielded, write.term, write.successor) == (True, True, 1, 2)
    lease = state.catalog.get_lease("a")
    assert (lease.origin, lease.term, lease.holder) == (1, 2, None)
    # This replica is no longer responsible for expiring the lease.
    state.wait(60.0)
    assert state.only().healthy


def test_heartbeats_of_the_previous_session_get_lease_ended(state):
    state.enter("a", an_entry())
    state.apply_write(a_write(an_entry(), term=2))
    with pytest.raises(Problem) as refused:
        state.send_heartbeat("a", term=1)
    assert refused.value.code == "lease_ended"
    state.detach("a")
    assert state.only().healthy


def test_local_lease_is_not_yielded_to_an_older_record(state):
    state.attach("a", term=4)
    state.register("a", an_entry(weight=2.0))
    assert state.apply_write(a_write(an_entry(), term=4)) == "older"
    assert state.catalog.get_lease("a").origin == 0
    assert state.only().weight == 2.0


def test_a_third_replica_keeps_a_yielded_lease_until_its_new_owner_writes_it(state):
    state.apply_write(a_write(an_entry()), origin=1)
    state.take()
    state.apply_write(end_write(reason="yielded", n=2, successor=2), origin=1)
    assert state.only().healthy
    assert state.catalog.get_lease("a").orphan
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    assert state.only().healthy
    assert not state.catalog.get_lease("a").orphan
    assert state.changes() == []


def test_yielded_lease_ended_by_its_new_owner_is_removed(state):
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    state.apply_write(end_write(term=2, n=2), origin=2)
    # The former owner's writes arrive late.
    state.apply_write(a_write(an_entry(), term=1), origin=1)
    state.apply_write(end_write(term=1, n=2, reason="yielded", successor=2), origin=1)
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_a_yielded_lease_without_entries_is_not_kept(state):
    state.close("u")
    state.apply_write(a_write(an_entry(owner="u")))
    state.apply_write(end_write(n=2, reason="yielded", successor=2))
    assert state.catalog.lease_count == 0


def test_a_yielded_lease_that_ended_before_it_was_known_is_not_kept(state):
    state.apply_write(end_write(term=2, n=2), origin=2)
    state.apply_write(a_write(an_entry(), term=1), origin=1)
    state.apply_write(end_write(term=1, n=2, reason="yielded", successor=2), origin=1)
    assert state.catalog.lease_count == 0


def test_a_late_write_of_an_older_term_does_not_lower_the_remembered_term(state):
    state.apply_write(end_write(term=5), origin=1)
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    state.apply_write(end_write(term=2, n=2), origin=2)
    assert state.attach("a").term == 6


def test_replicated_lease_end_removes_its_entries(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(end_write(n=2, reason="expired"))
    assert state.shown() == {}
    assert "expired" in state.reasons()


def test_an_end_by_a_replica_that_never_owned_the_lease_is_ignored(state):
    state.enter("a", an_entry())
    state.apply_write(end_write(term=1, reason="released"), origin=1)
    state.apply_write(end_write(term=9, reason="yielded"), origin=1)
    assert state.only().healthy


def test_lease_end_with_an_unknown_reason_is_applied(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(end_write(n=2, reason="something_new"))
    assert state.shown() == {}


# --- Orphans -------------------------------------------------------------------------------------------


def test_leases_of_a_lost_replica_keep_their_last_known_state(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(a_write(an_entry(81), lease="b", order=5, put=[
        EntryRecord(entry=an_entry(81), order=5, since=5, down=True),
    ]))  # fmt: skip
    state.orphan()
    state.take()
    state.wait(120.0)
    assert {i.port: i.healthy for i in state.shown().values()} == {8080: True, 81: False}
    assert state.changes() == []


def test_an_attaching_client_takes_over_its_orphan_with_all_entries(state):
    state.apply_write(a_write(an_entry(), an_entry(81), term=3))
    state.orphan()
    state.take()
    assert state.attach("a", term=3) == (4, True)
    assert state.catalog.get_lease("a").origin == 0
    (write,) = take_writes(state)
    assert (write.whole, write.term, len(write.put), write.attached) == (True, 4, 2, True)
    state.wait(15.0 - TICK)
    assert all(i.healthy for i in state.shown().values())
    state.wait(TICK)
    assert not any(i.healthy for i in state.shown().values())


def test_a_plain_http_clients_heartbeat_takes_its_orphan_over(state):
    state.apply_write(a_write(an_entry(), lease=HTTP, kind=LeaseKind.HTTP, attached=False, term=2))
    state.orphan()
    state.send_http_heartbeat(a_ref(), term=2)
    lease = state.catalog.get_lease(HTTP)
    assert (lease.origin, lease.term, lease.orphan) == (0, 3, False)
    state.wait(30.0)
    assert state.shown() == {}


def test_a_live_lease_with_the_same_instance_hides_the_orphan(state):
    state.apply_write(a_write(an_entry(weight=5.0)))
    state.enter("b", an_entry())
    assert len(state.shown()) == 2
    state.orphan()
    assert state.only().weight == 1.0
    state.adopted()
    assert len(state.shown()) == 2


def test_a_live_lease_of_a_pod_hides_its_newer_orphan(state):
    state.enter("b", an_entry(owner="u"))
    state.apply_write(a_write(an_entry(owner="u"), order=9, put=[
        EntryRecord(entry=an_entry(owner="u"), order=9, since=9, down=True),
    ]))  # fmt: skip
    assert not state.only().healthy
    state.orphan()
    assert state.only().healthy


def test_losing_a_replica_orphans_only_its_own_leases(state):
    state.apply_write(a_write(an_entry()), origin=1)
    state.apply_write(a_write(an_entry(81), lease="b"), origin=2)
    state.orphan(1)
    assert state.catalog.get_lease("a").orphan
    assert not state.catalog.get_lease("b").orphan
    state.orphan(0)
    assert not state.catalog.get_lease("b").orphan


def test_a_write_of_a_returning_owner_replaces_its_orphan(state):
    state.apply_write(a_write(an_entry(), term=3, n=9))
    state.orphan()
    assert state.apply_write(a_write(an_entry(weight=2.0), term=3, n=10)) == "taken"
    assert not state.catalog.get_lease("a").orphan
    assert state.only().weight == 2.0


def test_equal_term_from_another_replica_replaces_an_orphan(state):
    state.apply_write(a_write(an_entry(), term=3), origin=1)
    state.orphan(1)
    assert state.apply_write(a_write(an_entry(weight=2.0), term=3, attached=False), origin=2) == "taken"


def test_hidden_leases_are_not_recorded_as_ended(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(a_write(an_entry(81), lease="http/10.0.0.1:81", kind=LeaseKind.HTTP, attached=False))
    state.orphan()
    state.take()
    state.forget("a", "http/10.0.0.1:81")
    assert state.shown() == {}
    assert state.reasons().count("hidden") == 4
    assert state.catalog.ended_leases.ended_term("a") is None
    # A heartbeat returns unknown_instance instead of lease_ended, so the client registers immediately.
    assert not state.catalog.ended_leases.has_http_instance_ended("http/10.0.0.1:81")
    assert state.apply_write(a_write(an_entry())) == "taken"


def test_hiding_affects_only_leases_of_the_given_replica(state):
    state.enter("a", an_entry())
    state.apply_write(a_write(an_entry(81), lease="b"), origin=2)
    state.forget("a", "b", "unknown", origin=1)
    state.forget("a", origin=0)
    assert len(state.shown()) == 2


def test_deleting_an_instance_of_a_lost_replica_removes_it_at_all_replicas(state):
    state.apply_write(a_write(an_entry(), an_entry(81), term=2))
    assert not state.delete(a_ref()), "only the owning replica can remove the instance"
    state.orphan()
    state.take()
    assert state.delete(a_ref())
    assert state.only().port == 81
    (write,) = take_writes(state)
    assert (write.term, write.whole, [r.entry.port for r in write.put]) == (3, True, [81])


def test_takeover_with_immediate_deletion_ends_the_lease_on_all_replicas(state):
    """An instance registered over plain HTTP can be deregistered through any replica."""
    owner = SimulatedCatalog(ordinal=1)
    owner.register_http(an_entry())
    state.apply_write(full_lease_write(owner.catalog, HTTP), origin=1)
    state.take()
    assert state.delete(a_ref())
    (write,) = take_writes(state)
    assert (write.ended, write.term) == (True, 2)
    owner.apply_write(write, origin=0)
    assert owner.shown() == {}
    third = SimulatedCatalog(ordinal=2)
    third.apply_write(a_write(an_entry(), lease=HTTP, kind=LeaseKind.HTTP, attached=False), origin=1)
    third.apply_write(write, origin=0)
    assert third.shown() == {}


def test_an_end_of_an_older_term_does_not_end_a_later_registration(state):
    state.register_http(an_entry(), term=5)
    state.apply_write(end_write(HTTP, kind=LeaseKind.HTTP, term=6), origin=1)
    assert state.only().healthy


def test_a_newer_process_at_another_replica_supersedes_a_detached_one(state):
    state.enter("old", an_entry(owner="u"))
    state.detach("old")
    state.take()
    state.apply_write(a_write(an_entry(owner="u"), lease="new", order=9))
    assert state.catalog.get_lease("old") is None
    (write,) = take_writes(state)
    assert (write.ended, write.reason) == (True, "superseded")
    assert state.only().healthy


def supersede_entries(state, origin=1):
    """Replicate the removal of two superseded entries before the entries that replace them."""
    state.apply_write(a_write(an_entry(), an_entry(81), lease="old"), origin)
    state.take()
    fields = {"lease": "old", "whole": False, "reason": "superseded"}
    state.apply_write(a_write(n=2, drop=[a_ref()], **fields), origin)
    state.apply_write(a_write(n=3, ended=True, **fields), origin)


def test_a_superseded_entry_stays_until_its_successors_replica_writes(state):
    supersede_entries(state)
    assert len(state.shown()) == 2
    state.apply_write(a_write(an_entry(), lease="new", order=9), origin=2)
    assert len(state.shown()) == 2
    state.apply_write(a_write(an_entry(), an_entry(81), lease="new", n=2, order=9), origin=2)
    assert len(state.shown()) == 2
    assert state.changes() == []
    assert state.catalog.get_lease("old") is None


def test_a_superseded_entry_without_a_successor_is_removed_after_all_writes(state):
    supersede_entries(state)
    state.do(lambda c, now: c.superseded.remove_unclaimed_entries(2, now))
    assert len(state.shown()) == 2
    state.do(lambda c, now: c.superseded.remove_unclaimed_entries(1, now))
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_a_superseded_entry_with_a_known_successor_is_removed_immediately(state):
    state.apply_write(a_write(an_entry(), an_entry(81), lease="old"))
    state.apply_write(a_write(an_entry(), lease="new", order=9), origin=2)
    state.apply_write(a_write(lease="old", n=2, whole=False, drop=[a_ref()], reason="superseded"))
    assert list(state.catalog.get_lease("old").entries) == [a_ref(81)]


# --- Pods ----------------------------------------------------------------------------------------------


def test_replicated_pod_termination_is_applied_and_emitted_once(state):
    state.apply_write(a_write(an_entry(owner="u")))
    state.mark(PodRecord(uid="u"))
    assert state.shown() == {}
    assert [e.pods[0].uid for e in state.take() if isinstance(e, PodsEnded)] == ["u"]
    state.mark(PodRecord(uid="u", age=3.0))
    assert [e for e in state.take() if isinstance(e, PodsEnded)] == []


def test_entries_of_terminating_and_fenced_pods_are_ignored(state):
    state.close("u")
    state.fence(GonePod(uid="v"))
    state.apply_write(a_write(an_entry(owner="u"), an_entry(81, owner="v"), an_entry(82)))
    assert state.only().port == 82
    state.apply_write(
        a_write(n=2, whole=False, put=[EntryRecord(entry=an_entry(owner="u"), order=5, since=5)])
    )
    assert state.only().port == 82


def test_an_address_that_was_fenced_long_ago_may_belong_to_another_pod(state):
    state.enter("a", an_entry())
    state.mark(PodRecord(uid="u", fenced=True, age=31.0, ips=["10.0.0.1"]))
    assert state.only().healthy
    state.mark(PodRecord(uid="v", fenced=True, age=1.0, ips=["10.0.0.1"]))
    assert state.shown() == {}


def test_fencing_an_address_keeps_verdicts_of_persistent_instances(state):
    entry = an_entry(ephemeral=False)
    state.apply_records(PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)))
    state.attach("checker/0", kind=LeaseKind.CHECKER)
    state.register("checker/0", an_entry(ephemeral=False, alive=False))
    state.fence(GonePod(uid="u", ips=["10.0.0.1"]))
    assert not state.only().healthy


# --- Restore -------------------------------------------------------------------------------------------


def restarted(state):
    new = SimulatedCatalog(ordinal=state.catalog.ordinal, now=state.now)
    new.restore(state.disk)
    return new


def test_restart_resets_the_timeouts_of_all_leases(state):
    state.enter("a", an_entry())
    state.register_http(an_entry(81))
    state.wait(14.0)
    new = restarted(state)
    assert new.listed_instances() == state.listed_instances()
    assert new.catalog.get_lease("a").holder is None
    new.wait(15.0 - TICK)
    assert all(i.healthy for i in new.shown().values())
    new.wait(TICK)
    assert not any(i.healthy for i in new.shown().values())
    new.wait(15.0)
    assert new.shown() == {}


def test_silent_entries_stay_unhealthy_after_a_restart_but_can_recover(state):
    state.enter("a", an_entry())
    state.wait(29.0)
    new = restarted(state)
    assert not new.only().healthy
    new.wait(29.0)
    new.send_heartbeat("a")
    assert new.only().healthy


def test_terms_keep_increasing_after_a_restart(state):
    state.attach("a", term=6)
    state.register("a", an_entry())
    new = restarted(state)
    assert new.attach("a") == (8, True)


def test_newest_publisher_still_takes_precedence_after_a_restart(state):
    for _ in range(5):
        state.enter("old", an_entry(owner="u"))
    new = restarted(state)
    new.attach("old")
    new.enter("new", an_entry(owner="u", alive=False))
    assert not new.only().healthy


def test_entries_of_terminating_or_fenced_pods_are_not_restored(state):
    state.enter("a", an_entry(owner="u"), an_entry(81, owner="v"), an_entry(82))
    disk = Disk()
    disk.leases = dict(state.disk.leases)  # from before the pods ended
    disk.mark((PodRecord(uid="u"), PodRecord(uid="v", fenced=True)), 0.0)
    new = SimulatedCatalog()
    new.restore(disk)
    assert new.only().port == 82
    with pytest.raises(Problem) as refused:
        new.enter("a", an_entry(owner="v"))
    assert refused.value.code == "pod_gone"
    assert {p.uid for p in new.catalog.pods.iterate_pod_records(new.now)} == {"u", "v"}


def test_restart_keeps_both_leases_at_a_shared_endpoint(state):
    """Neither lease can supersede the other, because both are detached and restored in arbitrary order."""
    state.enter("old", an_entry(owner="u"))
    state.enter("new", an_entry(owner="u", weight=2.0))
    new = restarted(state)
    assert (new.catalog.lease_count, new.only().weight) == (2, 2.0)


def test_leases_of_other_replicas_are_restored_as_orphans(state):
    disk = Disk()
    disk.write(1, a_write(an_entry()))
    state.restore(disk)
    assert state.only().healthy
    assert state.catalog.get_lease("a").orphan
    assert list(state.catalog.leases.own_lease_ids()) == []
    state.adopted(1)
    assert not state.catalog.get_lease("a").orphan


def test_newer_leases_are_not_replaced_by_restored_ones(state):
    disk = Disk()
    disk.write(0, a_write(an_entry(weight=9.0), term=1, n=50))
    state.attach("a", term=1)
    state.register("a", an_entry())
    state.restore(disk)
    assert state.only().weight == 1.0
    assert state.catalog.get_lease("a").holder is not None


def test_older_leases_are_replaced_by_restored_ones(state):
    state.enter("a", an_entry(), an_entry(81))
    disk = Disk()
    disk.write(0, a_write(an_entry(weight=9.0), term=5))
    state.restore(disk)
    assert state.only().weight == 9.0
    assert state.catalog.get_lease("a").term == 5


def test_restored_leases_are_rewritten_in_full(state):
    state.enter("a", an_entry())
    new = restarted(state)
    (write,) = take_writes(new)
    assert write.whole
    assert write.n > state.catalog.get_lease("a").n


def test_empty_lease_is_not_restored(state):
    state.attach("a")
    new = restarted(state)
    assert new.catalog.lease_count == 0
    assert [w.ended for w in take_writes(new)] == [True]


# --- Operators -----------------------------------------------------------------------------------------


def operator_write(*entries, lease="op", epoch=1, synced=False, **fields):
    put = [EntryRecord(entry=e, order=i + 1, since=i + 1, epoch=epoch) for i, e in enumerate(entries)]
    return a_write(lease=lease, kind=LeaseKind.OPERATOR, epoch=epoch, synced=synced, put=put, **fields)


def test_operator_sync_on_another_replica_ends_older_local_operator_leases(state):
    state.enter("old", an_entry(owner="u"), an_entry(81, owner="v"), operator=True, epoch=1)
    state.apply_write(operator_write(an_entry(owner="u"), epoch=2))
    assert len(state.shown()) == 2
    state.apply_write(operator_write(an_entry(owner="u"), epoch=2, n=2, synced=True, whole=False))
    assert state.only().owner == "u"
    assert state.catalog.get_lease("old") is None


def test_a_late_write_of_an_older_operator_is_rejected(state):
    state.apply_write(operator_write(an_entry(owner="u"), epoch=2, synced=True))
    assert (
        state.apply_write(operator_write(an_entry(81, owner="v"), lease="old", epoch=1), origin=2)
        == "superseded"
    )
    assert state.only().owner == "u"


def test_a_late_write_of_an_older_operator_is_rejected_after_a_restart(state):
    state.enter("new", an_entry(owner="u"), operator=True, epoch=2)
    state.synced("new")
    new = restarted(state)
    assert new.apply_write(operator_write(an_entry(81, owner="v"), lease="old", epoch=1)) == "superseded"
    with pytest.raises(Problem):
        new.attach("old", operator=True, epoch=1)


def test_two_operators_of_one_epoch_do_not_remove_each_other(state):
    """Otherwise, instances that only operators publish would be removed at both replicas."""
    state.enter("new", an_entry(owner="u"), operator=True, epoch=1)
    state.synced("new")
    assert state.apply_write(operator_write(an_entry(owner="u"), lease="old", synced=True)) == "taken"
    assert state.catalog.get_lease("new") is not None
    state.apply_write(end_write("old", n=2, kind=LeaseKind.OPERATOR, reason="superseded"))
    assert state.only().owner == "u"


def test_operator_sync_ends_detached_leases_of_the_same_epoch(state):
    state.enter("old", an_entry(81, owner="v"), operator=True, epoch=1)
    state.detach("old")
    state.apply_write(operator_write(an_entry(owner="u"), lease="new", synced=True))
    assert state.only().owner == "u"


def test_new_epoch_resets_the_synced_flag(state):
    state.enter("op", an_entry(owner="u"), operator=True, epoch=1)
    state.synced("op")
    state.attach("op", operator=True, epoch=2)
    assert not full_lease_write(state.catalog, "op").synced
    state.synced("op")
    assert full_lease_write(state.catalog, "op").synced


def test_replicated_entries_keep_their_original_epoch(state):
    state.enter("first", an_entry(owner="u", weight=1.0), operator=True, epoch=1)
    state.enter("second", an_entry(owner="u", weight=2.0), operator=True, epoch=2)
    state.attach("first", operator=True, epoch=3)
    follower = SimulatedCatalog(ordinal=1)
    for id_ in state.catalog.leases.own_lease_ids():
        follower.apply_write(full_lease_write(state.catalog, id_), origin=0)
    assert follower.only().weight == state.only().weight == 2.0


def test_higher_operator_epoch_wins_regardless_of_entry_order(state):
    """During a partition, the older operator's replica can assign higher order numbers."""
    old = operator_write(an_entry(owner="u", weight=1.0), lease="old", epoch=1)
    old.put[0] = msgspec.structs.replace(old.put[0], order=9)
    new = operator_write(an_entry(owner="u", weight=2.0), lease="new", epoch=2)
    state.apply_write(old, origin=1)
    state.apply_write(new, origin=2)
    assert state.only().weight == 2.0
    third = SimulatedCatalog(ordinal=3)
    third.apply_write(full_lease_write(state.catalog, "old"), origin=1)
    third.apply_write(full_lease_write(state.catalog, "new"), origin=2)
    assert third.only().weight == 2.0


# --- Emitted writes ------------------------------------------------------------------------------------


def test_commands_emit_one_write_and_unchanged_heartbeats_emit_none(state):
    state.enter("a", an_entry(), an_entry(81))
    assert len(take_writes(state)) == 2
    state.send_heartbeat("a")
    assert take_writes(state) == []
    state.send_heartbeat("a", down=[a_ref()])
    (write,) = take_writes(state)
    assert [(r.entry.port, r.down) for r in write.put] == [(8080, True)]
    state.wait(15.0)
    (write,) = take_writes(state)
    assert [(r.entry.port, r.silent) for r in write.put] == [(8080, True), (81, True)]


def test_one_write_can_contain_both_a_silent_and_an_expired_entry(state):
    state.enter(
        "a",
        an_entry(metadata={"preserved.heart.beat.timeout": "4000"}),
        an_entry(81, metadata={"preserved.ip.delete.timeout": "4000"}),
    )
    state.take()
    state.wait(4.0)
    (write,) = take_writes(state)
    assert ([r.entry.port for r in write.put], [ref.port for ref in write.drop]) == ([8080], [81])
    assert list(state.disk.leases["a"][1].put) == list(full_lease_write(state.catalog, "a").put)


def test_a_replicated_recovery_is_one_event(state):
    state.apply_write(a_write(put=[EntryRecord(entry=an_entry(), order=1, since=1, silent=True)]))
    state.take()
    state.apply_write(a_write(an_entry(), n=2))
    assert [e.reason.value for e in state.take() if isinstance(e, EntryEvent)] == ["recovered"]
    assert state.only(ORDERS).healthy

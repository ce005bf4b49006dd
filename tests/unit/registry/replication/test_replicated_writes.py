"""Writes of other replicas: which record wins, orphans, and restored snapshots."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.registry.catalog import ORDERS, TICK, Disk, SimulatedCatalog, a_ref, a_write, an_entry

from rollbook.errors import Problem
from rollbook.model.records import PersistentInstance
from rollbook.protocol import GonePod
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.events import EntryEvent, LeaseWritten, PodsEnded, ServiceChanged
from rollbook_registry.naming.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.leases import EntryRecord, LeaseKind, PodRecord, http_lease_id
from rollbook_registry.naming.record_kinds import Override, OverrideChange, PersistentInstanceChange

HTTP = http_lease_id(a_ref())


@pytest.fixture
def state():
    return SimulatedCatalog()


def an_end(lease="a", *, reason="released", **fields):
    return a_write(lease=lease, ended=True, whole=False, reason=reason, **fields)


def written(state):
    return [e.write for e in state.take() if isinstance(e, LeaseWritten)]


# --- whose record counts --------------------------------------------------------------------------------


def test_writes_of_another_replica_are_listed_and_not_forwarded(state):
    assert state.apply_write(a_write(an_entry(weight=3.0))) == "taken"
    assert state.only().weight == 3.0
    assert state.catalog.get_lease("a").origin == 1
    assert list(state.catalog.leases.own_lease_ids()) == []
    assert written(state) == []


class _LongWay(Catalog):
    """Applies first entries without the shortcut for them."""

    def __init__(self, timings):
        super().__init__(timings)
        self.single_entries.single_entry_ref = lambda _write: None


def _outcome(catalog):
    """Return a command's events and the resulting state."""
    events = catalog.take_events()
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
    records = [catalog.leases.full_lease_write(id_) for id_ in leases]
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


@given(
    commands=st.lists(
        st.tuples(
            st.sampled_from(["replicate", "restore"]), st.integers(0, 2), st.lists(_WRITES, max_size=6)
        ),
        max_size=4,
    )
)
def test_first_entries_have_the_result_of_any_others_when_applied_at_once(commands):
    short, long = Catalog(ExpiryTimings()), _LongWay(ExpiryTimings())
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
def test_the_first_entry_for_an_endpoint_has_the_result_of_any_other(way):
    first = a_write(an_entry(), an_entry(81), order=5)
    writes = [
        a_write(an_entry(), lease="b", order=7),
        a_write(an_entry(82, owner="u"), lease="c", order=8),
        a_write(an_entry(83), lease="d", order=9),
        a_write(an_entry(83, weight=2.0), lease="e", order=10),  # the same, in the same command
        a_write(an_entry(84), lease="f", order=11),
        a_write(an_entry(85, service="invoices"), lease="g", order=12),
        a_write(lease="f", n=2, ended=True, whole=False),
    ]
    put = [EntryRecord(entry=an_entry(86), order=13, since=13, silent=True, down=True)]
    writes.append(a_write(lease="h", put=put))
    writes.append(a_write(an_entry(87), lease="i", term=9, order=14))
    found = []
    for make in (Catalog, _LongWay):
        catalog = make(ExpiryTimings())
        catalog.record_changes.apply_durable_records([OverrideChange(a_ref(83), Override(weight=7.0))], 0.0)
        catalog.replicated_writes.apply_lease_writes([first], origin=1, now=1.0)
        # Its client was here before, and has named as down what it had yet to enter.
        term = catalog.registrations.attach_lease(
            "i", kind=LeaseKind.SESSION, term=0, holder=object(), now=1.0
        ).term
        catalog.registrations.renew_lease("i", term=term, down=frozenset([a_ref(87)]), now=1.0)
        catalog.take_events()
        if way == "replicated":
            catalog.replicated_writes.apply_lease_writes(writes, origin=1, now=2.0)
        else:
            origin = 0 if "own" in way else 1
            catalog.restoration.restore_leases(
                [(origin, write) for write in writes if not write.ended], (), 2.0
            )
        found.append(_outcome(catalog))
    assert found[0] == found[1]


def test_a_difference_changes_only_its_entries(state):
    state.apply_write(a_write(an_entry(), an_entry(81)))
    put = [EntryRecord(entry=an_entry(82), order=3, since=3)]
    assert (
        state.apply_write(a_write(n=2, whole=False, put=put, drop=[a_ref()], reason="deregistered"))
        == "taken"
    )
    assert [i.port for i in state.shown().values()] == [81, 82]


def test_a_whole_record_removes_missing_entries(state):
    state.apply_write(a_write(an_entry(), an_entry(81)))
    state.apply_write(a_write(an_entry(81), n=2))
    assert state.only().port == 81


def test_a_difference_to_an_unknown_lease_asks_for_the_whole_one_and_changes_nothing(state):
    put = [EntryRecord(entry=an_entry(), order=1, since=1)]
    assert state.apply_write(a_write(whole=False, put=put)) == "needs_whole"
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_the_higher_term_counts(state):
    state.apply_write(a_write(an_entry(weight=3.0), term=3), origin=1)
    assert state.apply_write(a_write(an_entry(weight=2.0), term=2), origin=2) == "older"
    assert state.only().weight == 3.0
    assert state.apply_write(a_write(an_entry(weight=4.0), term=4), origin=2) == "taken"
    assert state.only().weight == 4.0
    assert state.catalog.get_lease("a").origin == 2


def test_of_equal_terms_the_one_that_a_session_holds_counts(state):
    state.apply_write(a_write(an_entry(weight=3.0), attached=False), origin=1)
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=2) == "taken"
    assert state.only().weight == 4.0
    assert state.apply_write(a_write(an_entry(weight=3.0), attached=False), origin=1) == "older"


def test_of_equal_terms_both_held_or_neither_the_lower_ordinal_counts(state):
    state.apply_write(a_write(an_entry(weight=3.0)), origin=2)
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=3) == "older"
    assert state.apply_write(a_write(an_entry(weight=4.0)), origin=1) == "taken"
    assert state.only().weight == 4.0


def test_writes_of_the_owner_are_applied_with_any_version(state):
    """A replica that lost its disk starts again at term 1, and still owns its leases."""
    state.apply_write(a_write(an_entry(weight=3.0), term=7, n=70))
    assert state.apply_write(a_write(an_entry(weight=4.0), term=1, n=1)) == "taken"
    assert state.only().weight == 4.0


# --- yielding -------------------------------------------------------------------------------------------


def test_an_own_lease_whose_client_went_on_elsewhere_is_yielded_without_a_gap(state):
    state.enter("a", an_entry())
    state.take()
    assert state.apply_write(a_write(an_entry(), term=2)) == "taken"
    events = state.take()
    assert not any(isinstance(e, ServiceChanged) for e in events), "subscribers get no change"
    (write,) = [e.write for e in events if isinstance(e, LeaseWritten)]
    assert (write.ended, write.yielded, write.term, write.successor) == (True, True, 1, 2)
    lease = state.catalog.get_lease("a")
    assert (lease.origin, lease.term, lease.holder) == (1, 2, None)
    # And its silence is not this replica's to judge any more.
    state.wait(60.0)
    assert state.only().healthy


def test_heartbeats_of_the_former_session_get_lease_ended(state):
    state.enter("a", an_entry())
    state.apply_write(a_write(an_entry(), term=2))
    with pytest.raises(Problem) as refused:
        state.send_heartbeat("a", term=1)
    assert refused.value.code == "lease_ended"
    state.detach("a")
    assert state.only().healthy


def test_an_own_lease_is_not_yielded_to_an_older_record(state):
    state.attach("a", term=4)
    state.register("a", an_entry(weight=2.0))
    assert state.apply_write(a_write(an_entry(), term=4)) == "older"
    assert state.catalog.get_lease("a").origin == 0
    assert state.only().weight == 2.0


def test_a_third_replica_keeps_a_yielded_lease_until_its_new_owner_writes_it(state):
    state.apply_write(a_write(an_entry()), origin=1)
    state.take()
    state.apply_write(an_end(reason="yielded", n=2, successor=2), origin=1)
    assert state.only().healthy
    assert state.catalog.get_lease("a").orphan
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    assert state.only().healthy
    assert not state.catalog.get_lease("a").orphan
    assert state.changes() == []


def test_a_yielded_lease_that_its_new_owner_has_ended_does_not_stay(state):
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    state.apply_write(an_end(term=2, n=2), origin=2)
    # The former owner's writes arrive late.
    state.apply_write(a_write(an_entry(), term=1), origin=1)
    state.apply_write(an_end(term=1, n=2, reason="yielded", successor=2), origin=1)
    assert state.shown() == {}
    assert state.catalog.lease_count == 0


def test_a_yielded_lease_without_entries_is_not_kept(state):
    state.close("u")
    state.apply_write(a_write(an_entry(owner="u")))
    state.apply_write(an_end(n=2, reason="yielded", successor=2))
    assert state.catalog.lease_count == 0


def test_a_yielded_lease_that_ended_before_it_was_known_is_not_kept(state):
    state.apply_write(an_end(term=2, n=2), origin=2)
    state.apply_write(a_write(an_entry(), term=1), origin=1)
    state.apply_write(an_end(term=1, n=2, reason="yielded", successor=2), origin=1)
    assert state.catalog.lease_count == 0


def test_a_late_write_of_an_older_term_does_not_lower_the_remembered_term(state):
    state.apply_write(an_end(term=5), origin=1)
    state.apply_write(a_write(an_entry(), term=2), origin=2)
    state.apply_write(an_end(term=2, n=2), origin=2)
    assert state.attach("a").term == 6


def test_another_replicas_end_takes_its_entries_out(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(an_end(n=2, reason="expired"))
    assert state.shown() == {}
    assert "expired" in state.reasons()


def test_an_end_by_a_replica_that_never_owned_the_lease_is_ignored(state):
    state.enter("a", an_entry())
    state.apply_write(an_end(term=1, reason="released"), origin=1)
    state.apply_write(an_end(term=9, reason="yielded"), origin=1)
    assert state.only().healthy


def test_a_reason_of_a_newer_version_is_understood_as_an_end(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(an_end(n=2, reason="something_new"))
    assert state.shown() == {}


# --- orphans --------------------------------------------------------------------------------------------


def test_leases_of_a_lost_replica_stay_as_last_known(state):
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
    (write,) = written(state)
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


def test_orphans_of_one_replica_are_not_anothers(state):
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


def test_an_equal_term_from_elsewhere_replaces_an_orphan_too(state):
    state.apply_write(a_write(an_entry(), term=3), origin=1)
    state.orphan(1)
    assert state.apply_write(a_write(an_entry(weight=2.0), term=3, attached=False), origin=2) == "taken"


def test_forgetting_hides_a_lost_replicas_leases_and_remembers_no_end(state):
    state.apply_write(a_write(an_entry()))
    state.apply_write(a_write(an_entry(81), lease="http/10.0.0.1:81", kind=LeaseKind.HTTP, attached=False))
    state.orphan()
    state.take()
    state.forget("a", "http/10.0.0.1:81")
    assert state.shown() == {}
    assert state.reasons().count("hidden") == 4
    assert state.catalog.ended_leases.ended_term("a") is None
    # A heartbeat gets unknown_instance, not lease_ended, so the client registers at once.
    assert not state.catalog.ended_leases.has_http_instance_ended("http/10.0.0.1:81")
    assert state.apply_write(a_write(an_entry())) == "taken"


def test_hiding_leases_affects_only_those_of_that_replica(state):
    state.enter("a", an_entry())
    state.apply_write(a_write(an_entry(81), lease="b"), origin=2)
    state.forget("a", "b", "unknown", origin=1)
    state.forget("a", origin=0)
    assert len(state.shown()) == 2


def test_deleting_an_instance_of_a_lost_replica_removes_it_at_all_replicas(state):
    state.apply_write(a_write(an_entry(), an_entry(81), term=2))
    assert not state.delete(a_ref()), "what another replica owns, only that one can take out"
    state.orphan()
    state.take()
    assert state.delete(a_ref())
    assert state.only().port == 81
    (write,) = written(state)
    assert (write.term, write.whole, [r.entry.port for r in write.put]) == (3, True, [81])


def test_a_lease_that_was_taken_over_and_ended_at_once_ends_at_its_former_owner(state):
    """A plain HTTP client's instance may be taken out at any replica."""
    owner = SimulatedCatalog(ordinal=1)
    owner.register_http(an_entry())
    state.apply_write(owner.catalog.leases.full_lease_write(HTTP), origin=1)
    state.take()
    assert state.delete(a_ref())
    (write,) = written(state)
    assert (write.ended, write.term) == (True, 2)
    owner.apply_write(write, origin=0)
    assert owner.shown() == {}
    third = SimulatedCatalog(ordinal=2)
    third.apply_write(a_write(an_entry(), lease=HTTP, kind=LeaseKind.HTTP, attached=False), origin=1)
    third.apply_write(write, origin=0)
    assert third.shown() == {}


def test_an_end_of_an_older_term_does_not_end_a_later_registration(state):
    state.register_http(an_entry(), term=5)
    state.apply_write(an_end(HTTP, kind=LeaseKind.HTTP, term=6), origin=1)
    assert state.only().healthy


def test_a_newer_process_at_another_replica_supersedes_a_detached_one(state):
    state.enter("old", an_entry(owner="u"))
    state.detach("old")
    state.take()
    state.apply_write(a_write(an_entry(owner="u"), lease="new", order=9))
    assert state.catalog.get_lease("old") is None
    (write,) = written(state)
    assert (write.ended, write.reason) == (True, "superseded")
    assert state.only().healthy


def supersede_entries(state, origin=1):
    """A third replica receives two superseded entries, one after the other, without their successor."""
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


def test_a_superseded_entry_with_a_known_successor_is_removed_at_once(state):
    state.apply_write(a_write(an_entry(), an_entry(81), lease="old"))
    state.apply_write(a_write(an_entry(), lease="new", order=9), origin=2)
    state.apply_write(a_write(lease="old", n=2, whole=False, drop=[a_ref()], reason="superseded"))
    assert list(state.catalog.get_lease("old").entries) == [a_ref(81)]


# --- pods -----------------------------------------------------------------------------------------------


def test_pods_that_another_replica_reports_as_terminating_are_terminating_here_with_one_event(state):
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


def test_a_fenced_address_takes_no_persistent_instances_verdict_with_it(state):
    entry = an_entry(ephemeral=False)
    state.apply_records(PersistentInstanceChange(entry.ref, PersistentInstance(entry=entry)))
    state.attach("checker/0", kind=LeaseKind.CHECKER)
    state.register("checker/0", an_entry(ephemeral=False, alive=False))
    state.fence(GonePod(uid="u", ips=["10.0.0.1"]))
    assert not state.only().healthy


# --- restore --------------------------------------------------------------------------------------------


def restarted(state):
    new = SimulatedCatalog(ordinal=state.catalog.ordinal, now=state.now)
    new.restore(state.disk)
    return new


def test_after_a_restart_all_leases_have_their_full_time(state):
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


def test_silent_entries_stay_silent_after_a_restart_and_have_time_to_come_back(state):
    state.enter("a", an_entry())
    state.wait(29.0)
    new = restarted(state)
    assert not new.only().healthy
    new.wait(29.0)
    new.send_heartbeat("a")
    assert new.only().healthy


def test_terms_go_on_after_a_restart(state):
    state.attach("a", term=6)
    state.register("a", an_entry())
    new = restarted(state)
    assert new.attach("a") == (8, True)


def test_the_order_continues_after_a_restart_so_that_the_newest_publisher_counts(state):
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


def test_of_two_processes_at_one_endpoint_a_restart_ends_neither(state):
    """The order on disk means nothing, and no client is attached yet."""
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


def test_restored_leases_are_written_again_whole(state):
    state.enter("a", an_entry())
    new = restarted(state)
    (write,) = written(new)
    assert write.whole
    assert write.n > state.catalog.get_lease("a").n


def test_a_lease_that_held_nothing_does_not_come_back(state):
    state.attach("a")
    new = restarted(state)
    assert new.catalog.lease_count == 0
    assert [w.ended for w in written(new)] == [True]


# --- operators ------------------------------------------------------------------------------------------


def an_operators(*entries, lease="op", epoch=1, synced=False, **fields):
    put = [EntryRecord(entry=e, order=i + 1, since=i + 1, epoch=epoch) for i, e in enumerate(entries)]
    return a_write(lease=lease, kind=LeaseKind.OPERATOR, epoch=epoch, synced=synced, put=put, **fields)


def test_another_replicas_operator_whose_list_is_complete_ends_older_ones_here(state):
    state.enter("old", an_entry(owner="u"), an_entry(81, owner="v"), operator=True, epoch=1)
    state.apply_write(an_operators(an_entry(owner="u"), epoch=2))
    assert len(state.shown()) == 2
    state.apply_write(an_operators(an_entry(owner="u"), epoch=2, n=2, synced=True, whole=False))
    assert state.only().owner == "u"
    assert state.catalog.get_lease("old") is None


def test_a_late_write_of_an_older_operator_is_refused(state):
    state.apply_write(an_operators(an_entry(owner="u"), epoch=2, synced=True))
    assert (
        state.apply_write(an_operators(an_entry(81, owner="v"), lease="old", epoch=1), origin=2)
        == "superseded"
    )
    assert state.only().owner == "u"


def test_a_late_write_of_an_older_operator_is_refused_after_a_restart(state):
    state.enter("new", an_entry(owner="u"), operator=True, epoch=2)
    state.synced("new")
    new = restarted(state)
    assert new.apply_write(an_operators(an_entry(81, owner="v"), lease="old", epoch=1)) == "superseded"
    with pytest.raises(Problem):
        new.attach("old", operator=True, epoch=1)


def test_two_operators_of_one_epoch_do_not_remove_each_other(state):
    """Otherwise, instances that only operators publish would be removed at both replicas."""
    state.enter("new", an_entry(owner="u"), operator=True, epoch=1)
    state.synced("new")
    assert state.apply_write(an_operators(an_entry(owner="u"), lease="old", synced=True)) == "taken"
    assert state.catalog.get_lease("new") is not None
    state.apply_write(an_end("old", n=2, kind=LeaseKind.OPERATOR, reason="superseded"))
    assert state.only().owner == "u"


def test_a_complete_list_ends_detached_leases_of_its_own_epoch(state):
    state.enter("old", an_entry(81, owner="v"), operator=True, epoch=1)
    state.detach("old")
    state.apply_write(an_operators(an_entry(owner="u"), lease="new", synced=True))
    assert state.only().owner == "u"


def test_a_list_that_was_complete_under_another_epoch_need_not_be_any_more(state):
    state.enter("op", an_entry(owner="u"), operator=True, epoch=1)
    state.synced("op")
    state.attach("op", operator=True, epoch=2)
    assert not state.catalog.leases.full_lease_write("op").synced
    state.synced("op")
    assert state.catalog.leases.full_lease_write("op").synced


def test_entries_of_an_older_epoch_stay_older_at_other_replicas(state):
    state.enter("first", an_entry(owner="u", weight=1.0), operator=True, epoch=1)
    state.enter("second", an_entry(owner="u", weight=2.0), operator=True, epoch=2)
    state.attach("first", operator=True, epoch=3)
    follower = SimulatedCatalog(ordinal=1)
    for id_ in state.catalog.leases.own_lease_ids():
        follower.apply_write(state.catalog.leases.full_lease_write(id_), origin=0)
    assert follower.only().weight == state.only().weight == 2.0


def test_of_operators_at_two_replicas_the_higher_epoch_wins_in_any_order(state):
    """Cut off from each other, the older one's replica may have counted further."""
    old = an_operators(an_entry(owner="u", weight=1.0), lease="old", epoch=1)
    old.put[0] = msgspec.structs.replace(old.put[0], order=9)
    new = an_operators(an_entry(owner="u", weight=2.0), lease="new", epoch=2)
    state.apply_write(old, origin=1)
    state.apply_write(new, origin=2)
    assert state.only().weight == 2.0
    third = SimulatedCatalog(ordinal=3)
    third.apply_write(state.catalog.leases.full_lease_write("old"), origin=1)
    third.apply_write(state.catalog.leases.full_lease_write("new"), origin=2)
    assert third.only().weight == 2.0


# --- written changes ------------------------------------------------------------------------------------


def test_a_command_makes_one_write_and_an_unchanged_heartbeat_none(state):
    state.enter("a", an_entry(), an_entry(81))
    assert len(written(state)) == 2
    state.send_heartbeat("a")
    assert written(state) == []
    state.send_heartbeat("a", down=[a_ref()])
    (write,) = written(state)
    assert [(r.entry.port, r.down) for r in write.put] == [(8080, True)]
    state.wait(15.0)
    (write,) = written(state)
    assert [(r.entry.port, r.silent) for r in write.put] == [(8080, True), (81, True)]


def test_one_check_may_find_a_silent_and_an_expired_entry(state):
    state.enter(
        "a",
        an_entry(metadata={"preserved.heart.beat.timeout": "4000"}),
        an_entry(81, metadata={"preserved.ip.delete.timeout": "4000"}),
    )
    state.take()
    state.wait(4.0)
    (write,) = written(state)
    assert ([r.entry.port for r in write.put], [ref.port for ref in write.drop]) == ([8080], [81])
    assert list(state.disk.leases["a"][1].put) == list(state.catalog.leases.full_lease_write("a").put)


def test_a_replicated_recovery_is_one_event(state):
    state.apply_write(a_write(put=[EntryRecord(entry=an_entry(), order=1, since=1, silent=True)]))
    state.take()
    state.apply_write(a_write(an_entry(), n=2))
    assert [e.reason.value for e in state.take() if isinstance(e, EntryEvent)] == ["recovered"]
    assert state.only(ORDERS).healthy

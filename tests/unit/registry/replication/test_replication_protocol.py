"""The replication protocol, one rule at a time. ``tests/simulation`` tests it as a whole."""

from __future__ import annotations

import random

import msgspec
import pytest
from tests.support.registry.catalog import ORDERS, a_ref, an_entry

from rollbook.errors import Problem
from rollbook.protocol import GonePod
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.events import (
    EventReason,
    LeaseDeadline,
    LeaseWritten,
    PodsEnded,
    ServiceChanged,
)
from rollbook_registry.naming.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.leases import LeaseKind, http_lease_id
from rollbook_registry.replication.core import distro, membership
from rollbook_registry.replication.core.bootstrap import ReadinessReason, SavedReplicaState
from rollbook_registry.replication.core.distro import DIGESTS_PER_TICK, DistroProtocol
from rollbook_registry.replication.core.full_sync import MAX_PARTS_AHEAD, make_stream_parts
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.messages import (
    MERGE_RULES_VERSION,
    PROTOCOL_VERSION,
    DeliveriesRequest,
    Hello,
    LeaseChanges,
    PeerPing,
    PullPart,
    PullRequest,
    Refusal,
    RefusalReason,
    ReplicaRank,
    decode_peer_message,
    encode_peer_message,
)
from rollbook_registry.replication.core.outbox import ClusterEvent
from rollbook_registry.replication.core.write_stream import LeaseCopy, ReplicationStream, RingLog


class Replica:
    """A protocol instance and its catalog. Its messages stay in ``out`` until the network delivers them."""

    def __init__(self, net, ordinal, members, boot, *, saved=None, **config):
        self.net = net
        self.catalog = Catalog(ExpiryTimings(), ordinal=ordinal)
        self.ordinal = ordinal
        self.out = []
        self.cluster_events = []
        self.put = []
        """Ports that came into its lists, or were changed there."""
        self.distro = DistroProtocol(
            ordinal=ordinal,
            boot=boot,
            expected_replicas=frozenset(members),
            catalog=self.catalog,
            config=DistroConfig(**config),
            hide_share=0.15,
            rng=random.Random(ordinal),
            now=net.now,
            saved=saved,
        )
        self.pump()

    def do(self, command):
        try:
            return command(self)
        finally:
            self.pump()

    def pump(self):
        while events := self.catalog.take_events():
            writes = [e.write for e in events if isinstance(e, LeaseWritten)]
            pods = [pod for e in events if isinstance(e, PodsEnded) for pod in e.pods]
            self.put += [i.port for e in events if isinstance(e, ServiceChanged) for i in e.put]
            self.distro.replicate_writes(writes, pods, self.net.now)
        self.cluster_events += self.distro.outbox.take_cluster_events()
        for send in self.distro.outbox.take_messages():
            self.out += [
                (to, decode_peer_message(encode_peer_message(send.message))) for to in send.recipients
            ]

    def enter(self, lease, *entries, kind=LeaseKind.SESSION):
        now = self.net.now
        self.do(
            lambda r: r.catalog.registrations.attach_lease(
                lease, kind=kind, term=0, holder=lease, now=now, epoch=1
            )
        )
        self.do(lambda r: r.catalog.registrations.register_entries(lease, entries, now))

    @property
    def shown(self):
        return {i.port: i for s in self.catalog.services for i in s.instances.values()}

    def turns(self):
        return [t.event for t in self.cluster_events]


class Net:
    """Replicas and a network that a test can interrupt."""

    def __init__(self):
        self.now = 100.0
        self.replicas = {}
        self.cut = set()
        self.lost = ()
        """Types of messages that do not arrive."""
        self.carried = []

    def start(self, ordinal, members=(0, 1, 2), boot=None, **options):
        replica = Replica(self, ordinal, members, boot or f"{ordinal}.1", **options)
        self.replicas[ordinal] = replica
        for other in list(self.replicas.values()):
            if other is not replica:
                other.do(lambda r: r.distro.add_peer_connection(ordinal, self.now))
                replica.do(lambda r, o=other.ordinal: r.distro.add_peer_connection(o, self.now))
        return replica

    def carry(self):
        """Deliver all messages."""
        while any(r.out for r in self.replicas.values()):
            for replica in list(self.replicas.values()):
                out, replica.out = replica.out, []
                for to, message in out:
                    if to in self.replicas and (replica.ordinal, to) not in self.cut:
                        self.carried.append((replica.ordinal, to, message))
                        if isinstance(message, self.lost):
                            continue
                        peer = self.replicas[to]
                        peer.do(
                            lambda r, s=replica.ordinal, m=message: r.distro.handle_peer_message(
                                s, m, self.now
                            )
                        )

    def run(self, seconds):
        end = self.now + seconds
        while self.now < end - 1e-9:
            self.now += 0.25
            for replica in list(self.replicas.values()):
                replica.do(lambda r: r.distro.run_timers(self.now))
            self.carry()

    def kill(self, ordinal, *, seen=False):
        """End a replica; with ``seen`` its connections are closed, as when a process dies."""
        del self.replicas[ordinal]
        for other in self.replicas.values() if seen else ():
            other.do(lambda r: r.distro.remove_peer_connection(ordinal, process_died=True))

    def isolate(self, ordinal):
        for other in self.replicas:
            self.cut |= {(ordinal, other), (other, ordinal)}

    def of(self, kind, sender=None):
        return [m for s, _, m in self.carried if isinstance(m, kind) and sender in {None, s}]


@pytest.fixture
def net():
    return Net()


@pytest.fixture
def three(net):
    """Three ready replicas."""
    for ordinal in range(3):
        net.start(ordinal)
    net.run(40.0)
    assert [r.distro.rank for r in net.replicas.values()] == [ReplicaRank.READY] * 3
    net.carried.clear()
    return net


def three_with_small_parts(net, owner, *, leases):
    """Return three ready replicas with more leases than fit into a part."""
    for ordinal in range(3):
        net.start(ordinal, part_entries=4)
    net.run(40.0)
    for n in range(leases):
        net.replicas[owner].enter(f"lease{n}", an_entry(n + 1))


# --- messages -----------------------------------------------------------------------------------------------


def test_unknown_message_types_are_ignored():
    assert decode_peer_message(msgspec.msgpack.encode({"t": "gossip", "x": 1})) is None


def test_unknown_fields_are_ignored():
    data = msgspec.msgpack.encode({"t": "hello", "proto": 2, "ordinal": 1, "boot": "b", "mood": "good"})
    assert decode_peer_message(data) == Hello(proto=2, ordinal=1, boot="b")


@pytest.mark.parametrize(
    "data",
    [b"", b"\xff\x00", msgspec.msgpack.encode({"t": "hello"}), msgspec.msgpack.encode([1]), b"\x81" * 5000],
)
def test_damaged_messages_raise_a_clear_error(data):
    with pytest.raises(Problem) as caught:
        decode_peer_message(data)
    assert caught.value.code == "bad_frame"


# --- greetings ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("proto", "refused"),
    [
        (PROTOCOL_VERSION - 2, RefusalReason.PROTO_TOO_OLD),
        (PROTOCOL_VERSION - 1, None),
        (PROTOCOL_VERSION, None),
        (PROTOCOL_VERSION + 1, None),
        (PROTOCOL_VERSION + 2, RefusalReason.PROTO_TOO_NEW),
    ],
)
def test_adjacent_protocol_versions_are_accepted(net, proto, refused):
    replica = net.start(0)
    replica.do(lambda r: r.distro.add_peer_connection(1, net.now))
    replica.out.clear()
    replica.do(lambda r: r.distro.handle_peer_message(1, Hello(proto=proto, ordinal=1, boot="x"), net.now))
    refusals = [m.reason for _, m in replica.out if isinstance(m, Refusal)]
    assert refusals == ([refused] if refused else [])
    assert replica.distro.membership.get_or_add_peer(1).boot == ("" if refused else "x")


def test_mutual_refusals_do_not_loop(net):
    old = net.start(0)
    new = net.start(1)
    for replica in (old, new):
        replica.distro._check_hello = lambda *_: RefusalReason.PROTO_TOO_NEW
    net.run(10.0)
    assert old.distro.membership.linked_ordinals(net.now) == []
    assert len(net.carried) < 300  # a Hello, its refusal and a ping in each direction, twice a second


def test_an_ordinal_in_use_cannot_be_taken(three):
    replica = three.replicas[0]
    replica.do(
        lambda r: r.distro.handle_peer_message(
            1, Hello(proto=PROTOCOL_VERSION, ordinal=1, boot="other"), three.now
        )
    )
    assert [m.reason for _, m in replica.out if isinstance(m, Refusal)] == [RefusalReason.ORDINAL_TAKEN]
    assert replica.distro.membership.get_or_add_peer(1).boot == "1.1"


def test_a_replaced_replica_is_not_ready_until_a_peer_knows_it(three):
    replica = three.replicas[1]
    replica.do(
        lambda r: r.distro.handle_peer_message(0, Refusal(reason=RefusalReason.ORDINAL_TAKEN), three.now)
    )
    assert replica.distro.readiness(three.now) == (False, ReadinessReason.REPLACED)
    three.run(1.0)
    assert replica.distro.readiness(three.now).ready


def test_messages_before_the_hello_are_ignored(net):
    replica = net.start(0)
    replica.do(lambda r: r.distro.handle_peer_message(1, LeaseChanges(boot="x", seq=1, writes=[]), net.now))
    replica.do(lambda r: r.distro.handle_peer_message(1, PullRequest(n=1, origin=0), net.now))
    assert replica.out == []


# --- changes ------------------------------------------------------------------------------------------------


def test_a_change_reaches_all_peers_in_one_message(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    assert all(8080 in r.shown for r in three.replicas.values())
    assert len(three.of(LeaseChanges)) == 4  # attached, registered; each to two peers
    assert not three.of(PullRequest)


def test_a_lost_change_is_pulled_after_the_next_ping(three):
    three.cut = {(0, 1)}
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.cut = set()
    assert 8080 not in three.replicas[1].shown
    three.run(0.5)
    assert 8080 in three.replicas[1].shown
    (answer,) = [m for m in three.of(PullPart) if m.writes]
    assert not answer.whole  # only the missing writes
    assert three.replicas[1].distro.outbox.event_counts[ClusterEvent.PULLED_CHANGES] >= 1


def test_a_full_copy_is_pulled_if_the_log_is_too_short(net):
    for ordinal in range(3):
        net.start(ordinal, log_writes=2)
    net.run(40.0)
    net.cut = {(0, 1)}
    for port in range(1, 6):
        net.replicas[0].enter(f"lease{port}", an_entry(port))
    net.carry()
    net.cut = set()
    net.run(1.0)
    assert set(net.replicas[1].shown) == {1, 2, 3, 4, 5}
    assert any(m.whole and m.writes for m in net.of(PullPart))


def test_pulls_are_sent_one_at_a_time_and_retried_slowly(three):
    three.cut = {(0, 1)}
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.cut, three.lost = set(), PullPart
    three.run(10.0)
    # From one of two peers. Requests are repeated after 2 s, and go to the other peer after three attempts.
    assert 4 <= len(three.of(PullRequest, sender=1)) <= 10
    three.lost = ()
    three.run(2.5)
    assert 8080 in three.replicas[1].shown


def test_a_different_copy_is_found_and_replaced_within_two_digests(three):
    three.replicas[0].enter("a", an_entry(weight=1.0))
    three.carry()
    stream = three.replicas[1].distro.anti_entropy.streams[0]
    copy = stream.copies["a"]
    before = stream.digest
    stream.digest ^= copy.digest
    (record,) = copy.entries()
    copy.put_entry(msgspec.structs.replace(record, entry=an_entry(weight=9.0)))
    stream.digest ^= copy.digest
    assert stream.digest != before
    three.run(10.0)
    assert stream.digest == before
    assert three.replicas[1].distro.outbox.event_counts[ClusterEvent.DIVERGED] == 1


def test_different_lists_of_equal_leases_are_reported_and_rebuilt(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.run(6.0)
    lost = three.replicas[1]
    lost.do(lambda r: r.catalog.orphans.hide_leases(["a"], origin=0, now=three.now))
    assert 8080 not in lost.shown
    three.run(25.0)
    assert 8080 in lost.shown
    assert (
        sum(r.distro.outbox.event_counts[ClusterEvent.LISTS_DIVERGED] for r in three.replicas.values()) >= 1
    )


def test_lists_are_not_compared_between_merge_rule_versions(monkeypatch):
    # Replica 2 is of the first release, which does not send its rules.
    net = Net()
    for ordinal in range(3):
        monkeypatch.setattr(distro, "MERGE_RULES_VERSION", 1 if ordinal == 2 else MERGE_RULES_VERSION)
        net.start(ordinal)
        net.carry()
    net.run(40.0)
    net.replicas[0].enter("a", an_entry())
    net.run(6.0)
    hides = net.replicas[2]
    hides.do(lambda r: r.catalog.orphans.hide_leases(["a"], origin=0, now=net.now))
    net.run(25.0)
    assert 8080 not in hides.shown
    assert not any(r.distro.outbox.event_counts[ClusterEvent.LISTS_DIVERGED] for r in net.replicas.values())


# --- loss ---------------------------------------------------------------------------------------------------


def test_a_silent_peer_is_lost_after_two_seconds_and_its_leases_are_frozen(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.kill(0)
    three.run(1.5)
    assert ClusterEvent.ORPHANED not in three.replicas[1].turns()
    three.run(1.0)
    assert ClusterEvent.ORPHANED in three.replicas[1].turns()
    three.run(40.0)
    assert three.replicas[1].shown[8080].healthy


def test_a_majority_hides_orphans_after_60_seconds(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.kill(0)
    three.run(61.0)
    assert 8080 in three.replicas[1].shown
    three.run(2.0)
    assert all(r.shown == {} for r in three.replicas.values())


def test_entries_of_operators_survive_a_lost_replica(three):
    """Both may be on one node."""
    three.replicas[0].enter("a", an_entry(1))
    three.replicas[0].enter("operator", an_entry(2, owner="u"), kind=LeaseKind.OPERATOR)
    three.carry()
    three.kill(0)
    three.run(75.0)
    left = list(three.replicas.values())
    assert [set(r.shown) for r in left] == [{2}, {2}]
    assert [r.catalog.get_lease("operator").origin for r in left] == [1, 1], "one of them judges its silence"
    assert silence(left[0], "operator", three.now) is None
    three.run(515.0)
    assert silence(left[0], "operator", three.now) == "turns"
    three.carry()
    assert all(r.shown[2].healthy and r.shown[2].unconfirmed for r in left)
    three.run(75.0)
    assert silence(left[0], "operator", three.now) == "goes"


def test_an_isolated_replica_keeps_its_catalog_and_redirects_sessions(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.isolate(2)
    three.run(7.0)
    assert ClusterEvent.ISOLATED not in three.replicas[2].turns()
    three.run(2.0)
    assert ClusterEvent.ISOLATED in three.replicas[2].turns()
    three.run(600.0)
    assert 8080 in three.replicas[2].shown
    assert ClusterEvent.HIDING_HELD_BACK in three.replicas[2].turns()
    assert all(ClusterEvent.ISOLATED not in three.replicas[o].turns() for o in (0, 1))


def test_clients_that_left_an_isolated_replica_stay_healthy_there(three):
    """The last heartbeats came just before the next ones were due."""
    alone = three.replicas[2]
    alone.enter("a", an_entry())
    three.carry()
    three.run(4.9)
    three.isolate(2)
    for _ in range(60):
        three.run(1.0)
        assert silence(alone, "a", three.now) is None


@pytest.mark.parametrize("dead", [False, True])
def test_sessions_are_not_redirected_if_all_peers_have_died(three, dead):
    three.carry()
    if dead:
        three.kill(0, seen=True)
        three.kill(1, seen=True)
    else:
        three.isolate(2)
    three.run(11.0)
    assert three.replicas[2].distro.membership.may_have_unheard_replicas(three.now) is not dead


def test_a_minority_hides_a_small_share_of_orphans(three):
    three.replicas[0].enter("a", an_entry(1))
    three.replicas[2].enter("b", *(an_entry(port) for port in range(100, 110)))
    for n in range(9):
        three.replicas[2].enter(f"c{n}", an_entry(200 + n))
    three.carry()
    three.kill(0, seen=True)
    three.kill(1, seen=True)
    three.run(65.0)
    assert 1 not in three.replicas[2].shown


def test_a_minority_hides_no_orphans_of_replicas_that_may_be_alive(three):
    three.replicas[0].enter("a", an_entry(1))
    for n in range(19):
        three.replicas[2].enter(f"b{n}", an_entry(200 + n))
    three.carry()
    three.isolate(2)
    three.run(600.0)
    assert 1 in three.replicas[2].shown


def silence(replica, lease, now):
    """Effect of a lease's silence: ``None``, ``"turns"`` or ``"goes"``."""
    if replica.do(lambda r: r.catalog.expiry.find_overdue_leases([lease], now)):
        return "goes"
    held = replica.catalog.get_lease(lease).entries.values()
    return "turns" if any(h.silent for h in held) else None


def test_redirected_clients_stay_listed_until_the_peers_are_heard_again(three):
    alone = three.replicas[2]
    alone.enter("a", an_entry(1))
    alone.enter("b", an_entry(2))
    three.carry()
    three.isolate(2)
    three.run(13.0)
    # Sent before it died.
    alone.do(lambda r: r.catalog.registrations.renew_lease("a", term=1, down=frozenset(), now=three.now))
    # One client comes back, because there is no other replica; the other may be anywhere.
    alone.enter("b", an_entry(2))
    three.run(600.0)
    assert silence(alone, "a", three.now) is None
    assert silence(alone, "b", three.now) == "goes"
    three.cut.clear()
    three.run(10.0)
    assert silence(alone, "a", three.now) is None
    three.run(30.0)
    assert silence(alone, "a", three.now) == "goes"


@pytest.mark.parametrize(("dead", "after_20", "after_35"), [(True, "turns", "goes"), (False, None, None)])
def test_http_clients_get_longer_timeouts_while_a_replica_is_unheard(three, dead, after_20, after_35):
    here = three.replicas[0]
    entry = an_entry()
    lease = http_lease_id(entry.ref)
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=three.now))
    three.carry()
    if dead:
        three.kill(2, seen=True)
    else:
        three.isolate(2)
    three.run(20.0)
    assert silence(here, lease, three.now) == after_20
    three.run(15.0)
    assert silence(here, lease, three.now) == after_35
    three.run(90.0)
    assert silence(here, lease, three.now) == "goes"


def test_longer_timeouts_end_after_all_clients_sent_a_heartbeat(three):
    here = three.replicas[0]
    entry = an_entry()
    lease = http_lease_id(entry.ref)
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=three.now))
    three.carry()
    three.isolate(2)
    three.run(20.0)
    three.cut.clear()
    three.run(10.0)
    assert silence(here, lease, three.now) is None
    three.run(10.0)
    assert silence(here, lease, three.now) == "goes"


def test_leases_with_longer_timeouts_are_checked_as_often(three):
    here = three.replicas[0]
    entry = an_entry()
    here.do(
        lambda r: r.catalog.http_instances.register_http_instance(
            http_lease_id(entry.ref), entry, term=0, now=three.now
        )
    )
    three.carry()
    three.isolate(2)
    three.run(16.0)
    here.catalog.expiry.find_overdue_leases([http_lease_id(entry.ref)], three.now)
    (again,) = [e for e in here.catalog.take_events() if isinstance(e, LeaseDeadline)]
    assert again.at <= three.now + 15.0


def test_a_reconnected_replica_waits_for_all_peers_before_hiding_orphans(three):
    three.replicas[0].enter("a", an_entry(1))
    three.carry()
    three.isolate(2)
    three.run(100.0)
    three.cut = {(0, 2), (2, 0), (0, 1), (1, 0)}  # 1 and 2 are a majority now
    three.run(55.0)
    assert 1 in three.replicas[2].shown
    three.run(10.0)
    assert 1 not in three.replicas[2].shown


def test_a_peer_that_announces_its_end_is_lost_at_once(three):
    three.replicas[0].enter("a", an_entry())
    three.replicas[0].do(lambda r: r.distro.announce_shutdown())
    three.carry()
    assert three.replicas[1].distro.anti_entropy.streams[0].orphaned_at is not None
    assert three.replicas[0].distro.readiness(three.now) == (False, ReadinessReason.LEAVING)


def test_a_peer_that_only_another_replica_reaches_is_alive(three):
    three.replicas[0].enter("a", an_entry(1))
    three.carry()
    three.cut = {(0, 1), (1, 0)}
    three.run(60.0)
    three.replicas[0].enter("b", an_entry(2))
    three.run(1.5)
    assert set(three.replicas[1].shown) == {1, 2}
    assert ClusterEvent.ORPHANED not in three.replicas[1].turns()


@pytest.mark.parametrize("stays", [True, False], ids=["stays", "goes again"])
def test_a_client_that_returns_with_a_new_lease_is_listed_everywhere(three, stays):
    former, present, third = three.replicas.values()
    former.enter("before", an_entry(1))
    three.carry()
    former.do(lambda r: r.catalog.registrations.detach_lease("before", "before", three.now))
    three.carry()
    # The third replica gets the end of the lease before the new lease.
    three.cut.add((1, 2))
    present.enter("after", an_entry(1))
    three.carry()
    assert former.catalog.get_lease("before") is None
    assert set(third.shown) == {1}
    if not stays:
        present.do(lambda r: r.catalog.registrations.release_lease("after", three.now))
        three.carry()
        assert former.shown == {}
    three.cut.clear()
    three.run(1.0)
    assert set(third.shown) == ({1} if stays else set())
    assert third.catalog.get_lease("before") is None


def test_a_stall_of_this_process_loses_no_peer(three):
    """The clock leaves out the process's own stalls."""
    replica = three.replicas[1]
    for _ in range(3):
        replica.do(lambda r: r.distro.run_timers(three.now))
    assert replica.distro.membership.linked_ordinals(three.now) == [0, 2]


# --- starting -----------------------------------------------------------------------------------------------


def test_bootstrap_continues_as_soon_as_all_are_linked(net):
    for ordinal in range(3):
        net.start(ordinal)
    net.carry()
    assert [r.distro.readiness(net.now).reason for r in net.replicas.values()].count(
        ReadinessReason.NO_DATA_ANYWHERE
    ) >= 1
    assert [r.distro.rank for r in net.replicas.values()] == [ReplicaRank.PROVISIONAL] * 3
    net.run(1.0)
    net.replicas[0].enter("lease", an_entry(1))
    net.carry()
    net.kill(2)
    net.run(3.0)
    newcomer = net.start(2, boot="2.2")
    net.carry()
    assert newcomer.distro.readiness(net.now).reason is ReadinessReason.FROM_PEER
    assert set(newcomer.shown) == {1}


def test_a_single_replica_is_provisional_until_clients_could_reconnect(net):
    alone = net.start(0, members=[0])
    assert alone.distro.readiness(net.now) == (True, ReadinessReason.ALONE)
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.PROVISIONAL
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.READY


def test_the_first_start_waits_for_an_empty_majority(net):
    first = net.start(0)
    net.run(20.0)
    assert first.distro.readiness(net.now) == (False, ReadinessReason.NO_MAJORITY)
    net.start(1)
    net.run(6.0)
    assert first.distro.readiness(net.now) == (True, ReadinessReason.NO_DATA_ANYWHERE)


def test_an_empty_replica_waits_for_a_peers_snapshot(net):
    donor = net.start(0)
    net.start(1)
    net.run(8.0)
    donor.enter("a", an_entry())
    saved = SavedReplicaState([(0, donor.catalog.leases.full_lease_write("a"))], [])
    net.replicas.clear()
    empty = net.start(1, boot="1.2", bootstrap_wait=1.0)
    net.start(0, boot="0.2", saved=saved)
    net.run(2.0)
    assert empty.distro.readiness(net.now) == (False, ReadinessReason.WAITING_FOR_DISK)
    net.run(6.0)
    assert empty.distro.readiness(net.now) == (True, ReadinessReason.FROM_PEER)
    assert 8080 in empty.shown


def test_a_restarted_replica_gets_its_own_leases_from_a_peer(three):
    three.replicas[0].enter("a", an_entry())
    three.carry()
    three.kill(0)
    three.run(3.0)
    again = three.start(0, boot="0.2")
    numbers = {o: three.replicas[o].catalog.get_service(an_entry().service_key).version for o in (1, 2)}
    three.run(1.0)
    assert again.distro.readiness(three.now) == (True, ReadinessReason.FROM_PEER)
    lease = again.catalog.get_lease("a")
    assert (lease.origin, lease.holder, lease.orphan) == (0, None, False)
    three.run(2.0)
    assert all(not three.replicas[o].catalog.get_lease("a").orphan for o in (1, 2))
    assert numbers == {
        o: three.replicas[o].catalog.get_service(an_entry().service_key).version for o in (1, 2)
    }


def test_a_limited_number_of_parts_is_requested_ahead(net):
    three_with_small_parts(net, 0, leases=30)
    net.carry()
    net.kill(2)
    net.run(3.0)
    net.carried.clear()
    net.start(2, boot="2.2", part_entries=4)
    net.run(1.0)
    ahead, requested = [], 0
    for _, _, message in net.carried:
        if isinstance(message, PullRequest) and message.origin == 0:
            requested = message.index
        elif isinstance(message, PullPart) and message.origin == 0:
            ahead.append(requested - message.index)
    assert len(ahead) == 15
    assert max(ahead) == MAX_PARTS_AHEAD - 1
    assert set(net.replicas[2].shown) == set(range(1, 31))


def test_lost_parts_are_requested_again(net):
    three_with_small_parts(net, 0, leases=30)
    net.carry()
    net.kill(2)
    net.run(3.0)
    again = net.start(2, boot="2.2", part_entries=4)
    receive = again.distro.handle_peer_message
    missed = []

    def receive_some(ordinal, message, now):
        # All messages after the third part.
        behind = isinstance(message, PullPart) and message.origin == 0 and message.index >= 3
        if behind and len(missed) < MAX_PARTS_AHEAD:
            missed.append(message.index)
        else:
            receive(ordinal, message, now)

    again.distro.handle_peer_message = receive_some
    net.run(DistroConfig().pull_retry + 1.0)
    assert missed == [3, 4, 5, 6]
    assert again.turns().count(ClusterEvent.PULL_RETRIED) == 1
    assert ClusterEvent.PULL_GIVEN_UP not in again.turns()
    assert set(again.shown) == set(range(1, 31))


def test_a_change_that_arrives_before_its_lease_leaves_no_gap(net):
    three_with_small_parts(net, 1, leases=8)
    net.carry()
    net.kill(2)
    net.run(3.0)
    again = net.start(2, boot="2.2", part_entries=4)
    receive = again.distro.handle_peer_message
    at_ready = []

    def receive_late(ordinal, message, now):
        # The part comes from replica 0, the change directly from replica 1.
        if isinstance(message, PullPart) and (message.origin, message.index) == (1, 2):
            assert ordinal == 0
            (write,) = [w for w in message.writes if w.id == "lease5"]
            one = net.replicas[1]
            one.do(lambda r: r.catalog.registrations.register_entries("lease5", [an_entry(6, weight=7)], now))
            (change,) = [m for to, m in one.out if to == 2 and isinstance(m, LeaseChanges)]
            assert change.writes[0].version > write.version
            receive(1, change, now)
        receive(ordinal, message, now)
        if again.distro.rank is ReplicaRank.READY and not at_ready:
            at_ready.append({port: i.weight for port, i in again.shown.items()})

    again.distro.handle_peer_message = receive_late
    net.run(1.0)
    (shown,) = at_ready
    assert set(shown) == set(range(1, 9))
    assert again.shown[6].weight == 7


def test_digests_of_a_new_catalog_are_computed_in_steps(net):
    replica = net.start(0)
    replica.enter("a", *[an_entry(service=f"s{n}") for n in range(2 * DIGESTS_PER_TICK + 1)])
    left = []
    for _ in range(3):
        net.run(0.25)
        left.append(replica.catalog.services.update_digests(0))
    assert left == [DIGESTS_PER_TICK + 1, 1, 0]


def test_own_leases_are_restored_part_by_part(net):
    three_with_small_parts(net, 0, leases=9)
    net.replicas[0].enter("large", *(an_entry(n + 100) for n in range(10)))
    net.carry()
    net.kill(0)
    net.run(3.0)
    again = net.start(0, boot="0.2", part_entries=4)
    steps = []
    restore = again.catalog.restoration.restore_leases

    def counted(writes, pods, now):
        steps.append(sum(len(write.put) for _, write in writes))
        restore(writes, pods, now)

    again.catalog.restoration.restore_leases = counted
    net.run(1.0)
    assert set(again.shown) == {*range(1, 10), *range(100, 110)}
    # A lease that is larger than a part is one step.
    assert sum(steps) == 19
    assert sorted(steps)[-2:] == [2, 10]


def test_leases_of_an_interrupted_copy_end_if_the_complete_one_lacks_them(net):
    three_with_small_parts(net, 2, leases=9)
    net.carry()
    # The end of the first lease reaches only replica 1.
    net.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    net.replicas[2].do(lambda r: r.catalog.registrations.release_lease("lease0", net.now))
    net.carry()
    net.kill(2)
    net.run(3.0)
    net.cut = {(0, 1), (1, 0), (1, 2), (2, 1)}
    again = net.start(2, boot="2.2", part_entries=4)
    take = again.distro.anti_entropy.on_own_leases

    def take_once(part, now):
        take(part, now)
        net.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}

    again.distro.anti_entropy.on_own_leases = take_once
    net.run(0.5)
    assert 1 in again.shown
    again.distro.anti_entropy.on_own_leases = take
    net.run(5.0)
    assert again.distro.readiness(net.now) == (True, ReadinessReason.FROM_PEER)
    assert set(again.shown) == set(range(2, 10))


def test_an_old_snapshot_restores_no_lease_that_a_ready_peer_saw_end(three):
    replica = three.replicas[0]
    replica.enter("a", an_entry(1))
    replica.enter("b", an_entry(2))
    three.carry()
    saved = SavedReplicaState([(0, replica.catalog.leases.full_lease_write(i)) for i in ("a", "b")], [])
    replica.do(lambda r: r.catalog.registrations.release_lease("a", three.now))
    three.carry()
    three.kill(0)
    three.run(5.0)
    again = three.start(0, boot="0.2", saved=saved)
    three.run(2.0)
    assert set(again.shown) == {2}
    assert set(three.replicas[1].shown) == {2}


@pytest.fixture(params=[0.5, 3.0], ids=["before-it-is-lost", "when-it-is-lost"])
def moved_and_gone(three, request):
    """The first replica has died. Its client continued at the second and released its lease there."""
    three.replicas[0].enter("a", an_entry(1))
    three.replicas[0].enter("b", an_entry(2))
    three.carry()
    three.kill(0, seen=True)
    three.run(request.param)
    three.replicas[1].enter("a", an_entry(1))
    three.carry()
    three.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", three.now))
    three.carry()
    return three


def nobody_comes_back(three, seconds=20.0):
    """Check all lists at every step."""
    for _ in range(int(seconds * 4)):
        three.run(0.25)
        assert all(set(r.shown) <= {2} for r in three.replicas.values()), three.now
    assert all(set(r.shown) == {2} for r in three.replicas.values())


def test_a_lease_that_ended_elsewhere_stays_ended_while_its_replica_is_lost(moved_and_gone):
    nobody_comes_back(moved_and_gone)


def test_a_lease_that_ended_elsewhere_stays_ended_when_its_replica_returns(moved_and_gone):
    moved_and_gone.start(0, boot="0.2")
    nobody_comes_back(moved_and_gone)


def test_a_lease_that_ended_elsewhere_is_not_restored_from_a_used_snapshot(three):
    old = three.replicas[0]
    old.enter("a", an_entry(1))
    old.enter("b", an_entry(2))
    three.carry()
    saved = SavedReplicaState([(0, old.catalog.leases.full_lease_write(i)) for i in ("a", "b")], [])
    three.kill(0, seen=True)
    three.run(3.0)
    three.replicas[1].enter("a", an_entry(1))
    three.carry()
    three.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", three.now))
    three.carry()
    again = three.start(0, boot="0.2", saved=saved)
    three.isolate(0)
    three.run(6.0)
    assert set(again.shown) == {1, 2}
    three.cut.clear()
    three.run(1.0)
    nobody_comes_back(three)


def test_ends_known_to_provisional_replicas_count_against_snapshots(net):
    old, other, _ = (net.start(ordinal) for ordinal in range(3))
    net.run(8.0)
    old.enter("a", an_entry(1))
    old.enter("b", an_entry(2))
    other.enter("c", an_entry(3))
    net.carry()
    saved = SavedReplicaState(
        [(0, old.catalog.leases.full_lease_write(i)) for i in ("a", "b")]
        + [(1, old.catalog.leases.full_lease_write("c"))],
        [],
    )
    net.kill(0, seen=True)
    net.run(3.0)
    other.enter("a", an_entry(1))
    net.carry()
    for lease in ("a", "c"):
        other.do(lambda r, i=lease: r.catalog.registrations.release_lease(i, net.now))
    net.carry()
    again = net.start(0, boot="0.2", saved=saved)
    assert {r.distro.rank for r in net.replicas.values()} == {ReplicaRank.PROVISIONAL, ReplicaRank.SAVED}
    while not again.distro.readiness(net.now).ready:
        net.run(0.25)
    nobody_comes_back(net, 10.0)


def test_a_snapshot_used_in_isolation_restores_no_ended_lease_even_briefly(young):
    old, other, third = young.replicas.values()
    saved = on_disk(old)
    young.kill(0, seen=True)
    young.run(3.0)
    other.enter("a", an_entry(1))
    young.carry()
    other.do(lambda r: r.catalog.registrations.release_lease("a", young.now))
    young.carry()
    young.isolate(0)
    again = young.start(0, boot="0.2", saved=saved)
    young.run(6.0)
    assert set(again.shown) == {1, 2}
    assert {r.distro.rank for r in young.replicas.values()} == {ReplicaRank.PROVISIONAL}
    other.put.clear()
    third.put.clear()
    young.cut.clear()
    young.run(10.0)
    assert [set(r.shown) for r in young.replicas.values()] == [{2}] * 3
    assert 1 not in {*other.put, *third.put}


def test_a_lease_that_ended_elsewhere_stays_ended_when_a_third_replica_restarts(moved_and_gone):
    moved_and_gone.kill(2, seen=True)
    moved_and_gone.run(3.0)
    moved_and_gone.start(2, boot="2.2")
    nobody_comes_back(moved_and_gone)


def test_a_lease_that_ended_elsewhere_stays_ended_after_a_partition(three):
    three.replicas[0].enter("a", an_entry(1))
    three.replicas[0].enter("b", an_entry(2))
    three.carry()
    three.isolate(0)
    three.run(20.0)
    three.replicas[1].enter("a", an_entry(1))
    three.carry()
    three.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", three.now))
    three.run(10.0)
    three.cut.clear()
    three.run(0.5)
    nobody_comes_back(three)


def test_a_ready_catalog_overrules_a_used_snapshot(three):
    replica = three.replicas[0]
    replica.enter("a", an_entry(1))
    replica.enter("b", an_entry(2))
    three.carry()
    saved = SavedReplicaState([(0, replica.catalog.leases.full_lease_write(i)) for i in ("a", "b")], [])
    replica.do(lambda r: r.catalog.registrations.release_lease("a", three.now))
    three.carry()
    three.kill(0)
    three.run(5.0)
    three.isolate(0)
    again = three.start(0, boot="0.2", saved=saved)
    three.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    three.run(6.0)
    assert again.distro.readiness(three.now) == (True, ReadinessReason.FROM_DISK)
    assert set(again.shown) == {1, 2}
    three.cut = set()
    three.run(2.0)
    assert set(again.shown) == {2}
    assert set(three.replicas[1].shown) == {2}
    assert ClusterEvent.DISK_OVERRULED in again.turns()


def test_renewed_leases_are_not_overruled(three):
    saved = SavedReplicaState([], [])
    three.kill(0)
    three.run(3.0)
    three.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    again = three.start(0, boot="0.2", saved=saved)
    three.run(6.0)
    again.enter("new", an_entry(7))
    three.cut = set()
    three.run(2.0)
    assert all(set(r.shown) == {7} for r in three.replicas.values())


def test_two_snapshots_are_merged(net):
    donor = net.start(0)
    net.start(1)
    net.run(8.0)
    donor.enter("a", an_entry(1))
    donor.enter("b", an_entry(2))
    older, newer = donor.catalog.leases.full_lease_write("a"), donor.catalog.leases.full_lease_write("b")
    net.replicas.clear()
    net.start(1, boot="1.2", saved=SavedReplicaState([(0, older), (0, newer)], []))
    net.run(6.0)
    again = net.start(0, boot="0.2", saved=SavedReplicaState([(0, older)], []))
    net.run(7.0)
    assert set(again.shown) == {1, 2}
    assert set(net.replicas[1].shown) == {1, 2}


def on_disk(replica):
    """Return the state that a replica would save now."""
    leases = list(replica.catalog.leases.by_id.values())
    writes = [(lease.origin, replica.catalog.leases.full_lease_write(lease.id)) for lease in leases]
    return SavedReplicaState(writes, [], replica.distro.anti_entropy.positions_to_save())


def die(net, *disks):
    """Kill all replicas at once and restart them one after the other, each with its disk.

    Returns:
        All lists that any replica had while it was ready.
    """
    net.replicas.clear()
    seen = set()
    for ordinal, disk in enumerate(disks):
        net.start(ordinal, boot=f"{ordinal}.2", saved=disk)
        net.run(0.25)
    for _ in range(40):
        net.run(0.25)
        seen |= {tuple(r.shown) for r in net.replicas.values() if r.distro.readiness(net.now).ready}
    return seen


@pytest.fixture
def young(net):
    """Three replicas, the first with leases."""
    first, *_ = [net.start(ordinal) for ordinal in range(3)]
    net.run(8.0)
    first.enter("a", an_entry(1))
    first.enter("b", an_entry(2))
    net.carry()
    return net


def test_newer_copies_of_peers_are_listed_from_the_start(young):
    first, *others = young.replicas.values()
    older = on_disk(first)
    first.enter("c", an_entry(3))
    young.carry()
    assert die(young, older, *map(on_disk, others)) == {(1, 2, 3)}


def test_writes_during_saving_are_kept_although_the_positions_are_equal(young):
    first, *others = young.replicas.values()
    older = on_disk(first)
    first.enter("c", an_entry(3))
    young.carry()
    # The positions are saved before the leases.
    later = [on_disk(other)._replace(positions=older.positions) for other in others]
    assert die(young, older, *later) == {(1, 2, 3)}


def test_leases_whose_owner_noted_their_end_stay_ended(young):
    first, *others = young.replicas.values()
    older = on_disk(first)
    first.enter("c", an_entry(3))
    young.carry()
    # It was killed after it had journalled the end, before any other replica got it.
    older = older._replace(
        writes=[(0, write) for _, write in older.writes if write.id != "b"],
        apply_removals=lambda write: write if write.id != "b" else None,
    )
    die(young, older, *map(on_disk, others))
    assert {tuple(replica.shown) for replica in young.replicas.values()} == {(1, 3)}


def test_older_copies_of_peers_restore_no_ended_lease(young):
    first, *others = young.replicas.values()
    older = [on_disk(other) for other in others]
    first.do(lambda r: r.catalog.registrations.release_lease("b", young.now))
    die(young, on_disk(first), *older)
    assert {tuple(replica.shown) for replica in young.replicas.values()} == {(1,)}


# --- pods ---------------------------------------------------------------------------------------------------


def test_a_fenced_pod_is_known_to_all_replicas_even_after_an_absence(three):
    three.replicas[1].enter("zombie", an_entry(owner="u"))
    three.carry()
    three.isolate(1)
    fence = [GonePod(uid="u", ips=["10.0.0.1"])]
    three.replicas[0].do(lambda r: r.catalog.pod_removal.fence_pods(fence, three.now))
    three.run(5.0)
    assert "u" in three.replicas[2].catalog.pods
    assert 8080 in three.replicas[1].shown
    three.cut = set()
    three.run(1.5)
    assert all("u" in r.catalog.pods and r.shown == {} for r in three.replicas.values())


def test_a_restarted_replica_knows_fenced_pods_before_it_is_ready(three):
    three.replicas[0].do(lambda r: r.catalog.pod_removal.mark_pods_terminating(["u"], three.now))
    three.carry()
    three.kill(2)
    three.run(3.0)
    again = three.start(2, boot="2.2")
    three.run(1.0)
    assert again.distro.readiness(three.now).ready
    assert "u" in again.catalog.pods


# --- plain HTTP ---------------------------------------------------------------------------------------------


def owned_by(ordinal, replicas=(0, 1, 2)):
    """An entry whose lease belongs to the given replica."""
    entries = (an_entry(port) for port in range(1, 1000))
    return next(
        e for e in entries if membership.choose_lease_owner(http_lease_id(e.ref), replicas) == ordinal
    )


def test_a_registration_moves_to_its_owner_with_the_next_heartbeat(three):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    here = three.replicas[0]
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=three.now))
    assert here.catalog.get_lease(lease).origin == 0
    three.carry()
    here.do(
        lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
            lease, entry.ref, term=0, now=three.now
        )
    )
    three.run(1.0)
    assert {r.catalog.get_lease(lease).origin for r in three.replicas.values()} == {1}
    assert all(entry.port in r.shown for r in three.replicas.values())


def test_a_heartbeat_for_an_unknown_instance_is_answered_by_its_receiver(three):
    entry = owned_by(1)
    with pytest.raises(Problem) as caught:
        three.replicas[0].do(
            lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
                http_lease_id(entry.ref), entry.ref, term=0, now=three.now
            )
        )
    assert caught.value.code == "unknown_instance"


def test_the_next_heartbeat_finds_a_new_owner_if_the_old_one_is_lost(three):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    three.replicas[1].do(
        lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=three.now)
    )
    three.carry()
    three.kill(1)
    three.run(3.0)
    assert three.replicas[0].catalog.get_lease(lease).orphan
    for ordinal in (0, 2):
        three.replicas[ordinal].do(
            lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
                lease, entry.ref, term=0, now=three.now
            )
        )
        three.run(1.0)
    heir = membership.choose_lease_owner(lease, (0, 2))
    assert {r.catalog.get_lease(lease).origin for r in three.replicas.values()} == {heir}
    assert not three.replicas[0].catalog.get_lease(lease).orphan


def test_a_heartbeat_takes_another_way_if_the_direct_link_is_down(three):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    three.replicas[1].do(
        lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=three.now)
    )
    three.carry()
    three.cut = {(0, 1), (1, 0)}
    three.run(5.0)
    seen = three.replicas[1].catalog.get_lease(lease).entries[entry.ref].last_heartbeat
    three.replicas[0].do(
        lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
            lease, entry.ref, term=0, now=three.now
        )
    )
    three.run(1.0)
    assert three.replicas[1].catalog.get_lease(lease).entries[entry.ref].last_heartbeat > seen
    assert three.replicas[0].catalog.get_lease(lease).origin == 1


def test_simultaneous_registrations_of_one_address_are_both_kept(three):
    entries = [an_entry(service="orders"), an_entry(service="users")]
    for ordinal, entry in enumerate(entries):
        three.replicas[ordinal].do(
            lambda r, e=entry: r.catalog.http_instances.register_http_instance(
                http_lease_id(e.ref), e, term=0, now=three.now
            )
        )
    three.carry()
    for replica in three.replicas.values():
        assert {s.key.name for s in replica.catalog.services if s.instances} == {"orders", "users"}


def test_rendezvous_hashing_moves_only_the_leases_of_a_lost_replica():
    leases = [http_lease_id(a_ref(port)) for port in range(1, 2001)]
    before = {lease: membership.choose_lease_owner(lease, [0, 1, 2]) for lease in leases}
    after = {lease: membership.choose_lease_owner(lease, [0, 2]) for lease in leases}
    assert all(after[lease] == before[lease] for lease in leases if before[lease] != 1)
    share = [list(before.values()).count(o) / len(leases) for o in (0, 1, 2)]
    assert all(0.28 < s < 0.39 for s in share)


# --- bounds -------------------------------------------------------------------------------------------------


def writes_of(catalog):
    return [e.write for e in catalog.take_events() if isinstance(e, LeaseWritten)]


def test_the_log_is_limited_by_count_and_by_bytes():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
    (write,) = writes_of(catalog)
    log = RingLog(max_changes=10, max_bytes=1000)
    for seq in range(1, 101):
        log.append_write(seq, write, 300)
    assert len(log) == 3
    assert log.bytes == 900
    assert log.writes_after(97, max_records=99, max_bytes=9999) == [write] * 3
    assert log.writes_after(96, max_records=99, max_bytes=9999) is None
    assert log.writes_after(100, max_records=99, max_bytes=9999) is None
    assert log.writes_after(97, max_records=99, max_bytes=1) == [write]
    log.append_write(200, write, 1)
    assert log.writes_after(198, max_records=99, max_bytes=9999) is None
    assert log.writes_after(199, max_records=99, max_bytes=9999) == [write]


def test_a_lease_larger_than_a_message_is_split_and_joined(three):
    source, target = three.replicas[0], three.replicas[1]
    source.enter("large", *(an_entry(port) for port in range(1, 5001)))
    three.carry()
    three.kill(1)
    three.run(3.0)
    target = three.start(1, boot="1.2")
    three.carried.clear()
    three.run(3.0)
    assert len(target.shown) == 5000
    parts = [m for m in three.of(PullPart) if m.origin == 0]
    assert len(parts) > 2
    assert all(len(w.put) <= 2000 for m in parts for w in m.writes)
    assert max(len(encode_peer_message(m)) for m in parts) < 512 * 1024
    assert (
        target.distro.anti_entropy.streams[0].position_digest
        == source.distro.anti_entropy.own_stream.position_digest
    )


def test_a_full_copy_includes_changes_during_its_transfer():
    """The content is the same for every order of parts and later writes on one connection."""
    rng = random.Random(5)
    for _ in range(200):
        catalog = Catalog(ExpiryTimings())
        own = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
        held: dict[str, set[int]] = {}

        def write(catalog=catalog, own=own, held=held):
            id_ = f"lease{rng.randrange(6)}"
            if id_ in held and rng.random() < 0.15:
                catalog.registrations.release_lease(id_, 0.0)
                del held[id_]
            else:
                if id_ not in held:
                    catalog.registrations.attach_lease(id_, kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
                    held[id_] = set()
                port = rng.randrange(1, 9)
                catalog.registrations.register_entries(
                    id_, [an_entry(port, ip=f"10.0.0.{id_[-1]}", weight=rng.random())], 0.0
                )
                held[id_].add(port)
                if rng.random() < 0.3:
                    gone = rng.choice(sorted(held[id_]))
                    catalog.registrations.deregister_entries(id_, [a_ref(gone, ip=f"10.0.0.{id_[-1]}")], 0.0)
                    held[id_].discard(gone)
            new = writes_of(catalog)
            for one in new:
                own.apply_next_write(one)
            return new

        for _ in range(30):
            write()
        copy = ReplicationStream(0, boot="old", max_changes=1000, max_bytes=10**6)
        for id_ in list(own.copies)[:3]:
            copy.add_saved_lease(own.copies[id_].as_lease_write())
        parts = make_stream_parts(own, 1, max_records=3, max_bytes=10**6)
        for part in parts:
            if part.index == 0:
                copy.begin_full_sync(part.boot, part.seq)
            for at, one in enumerate(part.writes):
                copy.add_synced_lease(one, split=part.split and at == len(part.writes) - 1)
            if part.last:
                copy.finish_full_sync()
                break
            for _ in range(rng.randrange(3)):
                for one in write():
                    copy.apply_next_write(one)
        assert copy.complete
        assert copy.position_digest == own.position_digest
        assert {i: c.as_lease_write() for i, c in copy.copies.items()}.keys() == own.copies.keys()


def test_an_end_is_remembered_although_another_replica_has_the_lease():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
    catalog.registrations.register_entries("a", [an_entry()], 0.0)
    own = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
    copy = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
    for one in writes_of(catalog):
        own.apply_next_write(one)
        copy.apply_next_write(one)
    # It moved to another replica, and ended there.
    copy.mark_ended_elsewhere(msgspec.structs.replace(own.copies["a"].lease, term=2, ended=True))
    assert not copy.has_current_lease("a")
    for part in make_stream_parts(own, 1, max_records=100, max_bytes=10**6):
        copy.begin_full_sync(part.boot, part.seq)
        for one in part.writes:
            copy.add_synced_lease(one, split=False)
        copy.finish_full_sync()
    assert not copy.has_current_lease("a"), "its owner has not received it yet, and decides then"
    copy.begin_full_sync("in another life", 1)
    assert copy.has_current_lease("a"), "it began with what others had"


def test_new_replicas_agree_about_leases_that_ended_elsewhere(net):
    for ordinal in range(3):
        net.start(ordinal, log_writes=1)
    net.run(40.0)
    net.replicas[0].enter("a", an_entry(1))
    net.carry()
    net.isolate(0)
    net.run(5.0)
    net.replicas[1].enter("a", an_entry(1))
    net.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", net.now))
    # So many writes follow that replica 0 does not get the end.
    for port in range(2, 9):
        net.replicas[1].enter(f"b{port}", an_entry(port))
    net.run(5.0)
    # The replica that ended it restarts and copies replica 0's leases from 2; 0 returns at the same time.
    net.kill(1, seen=True)
    net.cut.clear()
    net.start(1, boot="1.2", log_writes=1)
    net.run(5.0)
    assert [1 in replica.shown for replica in net.replicas.values()] == [True, True, True]


def test_the_digest_covers_the_content():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
    catalog.registrations.register_entries("a", [an_entry(port) for port in range(1, 30)], 0.0)
    record = catalog.leases.full_lease_write("a")
    copy, other = LeaseCopy(record), LeaseCopy(record)
    for entry in record.put:
        copy.put_entry(entry)
    for entry in reversed(record.put):
        other.put_entry(entry)
        other.put_entry(entry)
    assert copy.digest == other.digest
    assert copy.size == other.size
    copy.put_entry(msgspec.structs.replace(record.put[0], silent=True))
    assert copy.digest != other.digest
    copy.put_entry(record.put[0])
    assert copy.digest == other.digest
    copy.discard_entry(record.put[3].entry.ref)
    assert copy.digest != other.digest
    assert len(copy) == 28


def test_an_idle_cluster_sends_little(three):
    for n in range(100):
        three.replicas[0].enter(f"lease{n}", an_entry(n + 1))
    three.carry()
    three.run(6.0)
    three.carried.clear()
    three.run(10.0)
    size = sum(len(encode_peer_message(m)) for _, _, m in three.carried)
    assert not three.of(LeaseChanges)
    assert len(three.of(PeerPing)) == 6 * 20
    assert size / 10.0 / 3 < 2048  # bytes per second and replica, for any size of the catalog


# --- requests through a third replica -----------------------------------------------------------------------


@pytest.fixture(params=[{(0, 2), (2, 0)}, {(0, 2)}, {(2, 0)}], ids=["both ways", "outbound", "inbound"])
def indirect(three, request):
    """Three replicas, of which 0 and 2 are linked only through 1."""
    three.cut |= request.param
    three.run(6.0)
    return three


def test_a_barrier_waits_for_the_subscribers_of_an_indirectly_reachable_replica(indirect):
    near, far, waiting, done = indirect.replicas[0], indirect.replicas[2], [], []
    far.distro.barriers.wait_for_subscribers = lambda _, answer, _delay: waiting.append(answer) or (lambda: 0)
    near.enter("a", an_entry())
    near.do(lambda r: r.distro.barriers.start_barrier([ORDERS], [], lambda: done.append(True), indirect.now))
    indirect.run(3.0)
    assert (list(far.shown), len(waiting), done) == ([8080], 1, [])
    far.do(lambda _: waiting[0]())
    indirect.carry()
    assert done


def test_a_query_reaches_an_indirectly_reachable_replica(indirect):
    query = indirect.replicas[0].do(
        lambda r: r.distro.client_queries.start_query(
            lambda n: DeliveriesRequest(n=n), on_complete=lambda: None, now=indirect.now
        )
    )
    indirect.carry()
    assert set(query.reports) == {1, 2}


def test_a_removal_reaches_an_indirectly_reachable_replica_and_spares_a_later_registration(indirect):
    near, far = indirect.replicas[0], indirect.replicas[2]
    far.enter("a", an_entry())
    indirect.run(2.0)
    (found,) = near.catalog.registrations.find_registrations(a_ref(), include_operators=True)
    for expected in ([], [8080]):
        near.do(
            lambda r: r.distro.request_removal(found, origin=2, reason=EventReason.FORCED, now=indirect.now)
        )
        indirect.run(2.0)
        assert list(near.shown) == list(far.shown) == expected
        far.enter("a", an_entry())

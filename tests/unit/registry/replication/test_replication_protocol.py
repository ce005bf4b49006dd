"""The replication protocol, one rule at a time. ``tests/simulation`` tests it as a whole."""

import itertools
import random

import msgspec
import pytest
from tests.support.programs.retained_memory import measure_retained_mib
from tests.support.registry.catalog import ORDERS, a_ref, a_write, an_entry, full_lease_write
from tests.support.registry.events import take_events

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.config_responses import PodDeliveries
from rollbook.protocol import GonePod
from rollbook_common.program.pausable_computations import REMOVALS_PER_STEP
from rollbook_registry.naming.catalog import Catalog
from rollbook_registry.naming.model.events import (
    EventReason,
    LeaseDeadline,
    LeaseWritten,
    PodsEnded,
    ServiceChanged,
)
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings
from rollbook_registry.naming.model.leases import EntryRecord, LeaseKind, LeaseWrite, http_lease_id
from rollbook_registry.replication.core import distro, membership
from rollbook_registry.replication.core.anti_entropy import RECHECK_DELAY
from rollbook_registry.replication.core.bootstrap import ReadinessReason, SavedReplicaState
from rollbook_registry.replication.core.distro import DIGESTS_PER_TICK, DistroProtocol
from rollbook_registry.replication.core.full_sync import MAX_PARTS_AHEAD, make_stream_parts
from rollbook_registry.replication.core.intervals_and_limits import DistroConfig
from rollbook_registry.replication.core.messages import (
    MERGE_RULES_VERSION,
    PROTOCOL_VERSION,
    DeliveriesAnswer,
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

pytestmark = pytest.mark.slow


class ProtocolReplica:
    """A protocol instance and its catalog. Its messages stay in ``out`` until the network delivers them."""

    def __init__(self, net, ordinal, members, boot, *, saved=None, **config):
        self.net = net
        self.catalog = Catalog(ExpiryTimings(), ordinal=ordinal)
        self.ordinal = ordinal
        self.out = []
        self.cluster_events = []
        self.put = []
        """The ports of the instances that were added to or updated in this replica's lists."""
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
        while events := take_events(self.catalog):
            writes = [e.write for e in events if isinstance(e, LeaseWritten)]
            pods = [pod for e in events if isinstance(e, PodsEnded) for pod in e.pods]
            self.put += [i.port for e in events if isinstance(e, ServiceChanged) for i in e.put]
            self.distro.replicate_writes(writes, pods, self.net.now)
        self.cluster_events += self.distro.outbox.take_cluster_events()
        for send in self.distro.outbox.take_messages():
            self.out += [
                (to, decode_peer_message(encode_peer_message(send.message))) for to in send.recipients
            ]

    def register(self, lease, *entries, kind=LeaseKind.SESSION):
        now = self.net.now
        self.do(
            lambda r: r.catalog.registrations.attach_lease(
                lease, kind=kind, term=0, holder=lease, now=now, epoch=1
            )
        )
        self.do(lambda r: r.catalog.registrations.register_entries(lease, entries, now))

    @property
    def instances(self):
        return {i.port: i for s in self.catalog.services for i in s.instances.values()}

    def event_types(self):
        return [t.event for t in self.cluster_events]


class SimulatedNetwork:
    """Replicas and a network that a test can interrupt."""

    def __init__(self):
        self.now = 100.0
        self.replicas = {}
        self.cut = set()
        self.dropped_types = ()
        """Message types that the network drops."""
        self.messages = []

    def start(self, ordinal, members=(0, 1, 2), boot=None, **options):
        replica = ProtocolReplica(self, ordinal, members, boot or f"{ordinal}.1", **options)
        self.replicas[ordinal] = replica
        for other in list(self.replicas.values()):
            if other is not replica:
                other.do(lambda r: r.distro.add_peer_connection(ordinal, self.now))
                replica.do(lambda r, o=other.ordinal: r.distro.add_peer_connection(o, self.now))
        return replica

    def deliver(self):
        """Deliver all messages."""
        while any(r.out for r in self.replicas.values()):
            for replica in list(self.replicas.values()):
                out, replica.out = replica.out, []
                for to, message in out:
                    if to in self.replicas and (replica.ordinal, to) not in self.cut:
                        self.messages.append((replica.ordinal, to, message))
                        if isinstance(message, self.dropped_types):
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
            self.deliver()

    def kill(self, ordinal, *, seen=False):
        """Kill a replica. If ``seen`` is true, its peers see the connections close, as after a crash."""
        del self.replicas[ordinal]
        for other in self.replicas.values() if seen else ():
            other.do(lambda r: r.distro.remove_peer_connection(ordinal, process_died=True))

    def isolate(self, ordinal):
        for other in self.replicas:
            self.cut |= {(ordinal, other), (other, ordinal)}

    def messages_of_type(self, kind, sender=None):
        return [m for s, _, m in self.messages if isinstance(m, kind) and sender in {None, s}]


@pytest.fixture
def net():
    return SimulatedNetwork()


@pytest.fixture
def cluster(net):
    """Three ready replicas."""
    for ordinal in range(3):
        net.start(ordinal)
    net.run(40.0)
    assert [r.distro.rank for r in net.replicas.values()] == [ReplicaRank.READY] * 3
    net.messages.clear()
    return net


def start_cluster_with_small_parts(net, owner, *, leases):
    """Start three replicas and give ``owner`` more leases than fit in one part of a pull response."""
    for ordinal in range(3):
        net.start(ordinal, part_entries=4)
    net.run(40.0)
    for n in range(leases):
        net.replicas[owner].register(f"lease{n}", an_entry(n + 1))


# --- Messages ------------------------------------------------------------------------------------------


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


# --- Handshakes ----------------------------------------------------------------------------------------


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


def test_mutual_rejections_do_not_loop(net):
    old = net.start(0)
    new = net.start(1)
    for replica in (old, new):
        replica.distro._check_hello = lambda *_: RefusalReason.PROTO_TOO_NEW
    net.run(10.0)
    assert old.distro.membership.linked_ordinals(net.now) == []
    assert len(net.messages) < 300  # A Hello, a Refusal and a ping in each direction, twice per second.


def test_an_ordinal_in_use_cannot_be_taken(cluster):
    replica = cluster.replicas[0]
    replica.do(
        lambda r: r.distro.handle_peer_message(
            1, Hello(proto=PROTOCOL_VERSION, ordinal=1, boot="other"), cluster.now
        )
    )
    assert [m.reason for _, m in replica.out if isinstance(m, Refusal)] == [RefusalReason.ORDINAL_TAKEN]
    assert replica.distro.membership.get_or_add_peer(1).boot == "1.1"


def test_replaced_replica_is_not_ready_until_a_peer_accepts_it(cluster):
    replica = cluster.replicas[1]
    replica.do(
        lambda r: r.distro.handle_peer_message(0, Refusal(reason=RefusalReason.ORDINAL_TAKEN), cluster.now)
    )
    assert replica.distro.readiness(cluster.now) == (False, ReadinessReason.REPLACED)
    cluster.run(1.0)
    assert replica.distro.readiness(cluster.now).ready


def test_messages_before_the_hello_are_ignored(net):
    replica = net.start(0)
    replica.do(lambda r: r.distro.handle_peer_message(1, LeaseChanges(boot="x", seq=1, writes=[]), net.now))
    replica.do(lambda r: r.distro.handle_peer_message(1, PullRequest(n=1, origin=0), net.now))
    assert replica.out == []


# --- Changes -------------------------------------------------------------------------------------------


def test_a_change_reaches_all_peers_in_one_message(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    assert all(8080 in r.instances for r in cluster.replicas.values())
    assert (
        len(cluster.messages_of_type(LeaseChanges)) == 4
    )  # One attach and one registration, each sent to two peers.
    assert not cluster.messages_of_type(PullRequest)


def test_a_lost_change_is_pulled_after_the_next_ping(cluster):
    cluster.cut = {(0, 1)}
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.cut = set()
    assert 8080 not in cluster.replicas[1].instances
    cluster.run(0.5)
    assert 8080 in cluster.replicas[1].instances
    (answer,) = [m for m in cluster.messages_of_type(PullPart) if m.writes]
    assert not answer.whole  # only the missing writes
    assert cluster.replicas[1].distro.outbox.event_counts[ClusterEvent.PULLED_CHANGES] >= 1


def test_a_full_copy_is_pulled_if_the_log_is_too_short(net):
    for ordinal in range(3):
        net.start(ordinal, log_writes=2)
    net.run(40.0)
    net.cut = {(0, 1)}
    for port in range(1, 6):
        net.replicas[0].register(f"lease{port}", an_entry(port))
    net.deliver()
    net.cut = set()
    net.run(1.0)
    assert set(net.replicas[1].instances) == {1, 2, 3, 4, 5}
    assert any(m.whole and m.writes for m in net.messages_of_type(PullPart))


def test_pulls_are_sent_one_at_a_time_and_retried_slowly(cluster):
    cluster.cut = {(0, 1)}
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.cut, cluster.dropped_types = set(), PullPart
    cluster.run(10.0)
    # A request goes to one peer, is retried every 2 seconds, and moves to the other peer after three
    # attempts.
    assert 4 <= len(cluster.messages_of_type(PullRequest, sender=1)) <= 10
    cluster.dropped_types = ()
    cluster.run(2.5)
    assert 8080 in cluster.replicas[1].instances


def test_diverged_copy_is_repaired_within_two_digest_rounds(cluster):
    cluster.replicas[0].register("a", an_entry(weight=1.0))
    cluster.deliver()
    stream = cluster.replicas[1].distro.anti_entropy.streams[0]
    copy = stream.copies["a"]
    before = stream.digest
    stream.digest ^= copy.digest
    (record,) = copy.entries()
    copy.put_entry(msgspec.structs.replace(record, entry=an_entry(weight=9.0)))
    stream.digest ^= copy.digest
    assert stream.digest != before
    cluster.run(10.0)
    assert stream.digest == before
    assert cluster.replicas[1].distro.outbox.event_counts[ClusterEvent.DIVERGED] == 1


def test_diverged_lists_with_equal_leases_are_reported_and_rebuilt(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.run(6.0)
    lost = cluster.replicas[1]
    lost.do(lambda r: r.catalog.orphans.hide_leases(["a"], origin=0, now=cluster.now))
    assert 8080 not in lost.instances
    cluster.run(25.0)
    assert 8080 in lost.instances
    assert (
        sum(r.distro.outbox.event_counts[ClusterEvent.LISTS_DIVERGED] for r in cluster.replicas.values()) >= 1
    )


def test_lists_are_not_compared_between_merge_rule_versions(monkeypatch):
    # Replica 2 uses another version of the merge rules.
    net = SimulatedNetwork()
    for ordinal in range(3):
        monkeypatch.setattr(distro, "MERGE_RULES_VERSION", 1 if ordinal == 2 else MERGE_RULES_VERSION)
        net.start(ordinal)
        net.deliver()
    net.run(40.0)
    net.replicas[0].register("a", an_entry())
    net.run(6.0)
    hides = net.replicas[2]
    hides.do(lambda r: r.catalog.orphans.hide_leases(["a"], origin=0, now=net.now))
    net.run(25.0)
    assert 8080 not in hides.instances
    assert not any(r.distro.outbox.event_counts[ClusterEvent.LISTS_DIVERGED] for r in net.replicas.values())


# --- Replica loss --------------------------------------------------------------------------------------


def test_a_silent_peer_is_lost_after_two_seconds_and_its_leases_are_frozen(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.kill(0)
    cluster.run(1.5)
    assert ClusterEvent.ORPHANED not in cluster.replicas[1].event_types()
    cluster.run(1.0)
    assert ClusterEvent.ORPHANED in cluster.replicas[1].event_types()
    cluster.run(40.0)
    assert cluster.replicas[1].instances[8080].healthy


def test_a_quorum_hides_orphans_after_60_seconds(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.kill(0)
    cluster.run(61.0)
    assert 8080 in cluster.replicas[1].instances
    cluster.run(2.0)
    assert all(r.instances == {} for r in cluster.replicas.values())


@pytest.mark.parametrize("overloaded", [1, 2])
def test_orphans_are_kept_while_any_replica_turns_their_clients_away(cluster, overloaded):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.kill(0)
    cluster.run(10.0)
    for _ in range(20):
        cluster.replicas[overloaded].catalog.overloads.record_rejection("session", cluster.now)
        cluster.run(5.0)
    cluster.run(50.0)
    assert all(8080 in replica.instances for replica in cluster.replicas.values())
    cluster.run(10.0)
    assert all(replica.instances == {} for replica in cluster.replicas.values())


def test_a_restarted_replica_keeps_its_leases_while_a_peer_turns_their_clients_away(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.kill(0)
    cluster.run(3.0)
    restarted = cluster.start(0, boot="0.2")
    for _ in range(20):
        cluster.replicas[1].catalog.overloads.record_rejection("session", cluster.now)
        cluster.run(5.0)
    assert expiry_state(restarted, "a", cluster.now) is None
    cluster.run(45.0)
    assert expiry_state(restarted, "a", cluster.now) == "goes"


@pytest.mark.slow
@pytest.mark.parametrize("returns", [False, True], ids=["stays down", "returns"])
def test_the_leases_of_a_lost_replica_are_removed_in_steps_after_their_clients_have_moved(
    cluster, returns, monkeypatch
):
    ports = range(1, 3 * REMOVALS_PER_STEP + 1)
    for port in ports:
        cluster.replicas[0].register(f"old-{port}", an_entry(port))
    cluster.deliver()
    cluster.kill(0)
    cluster.run(5.0)
    for port in ports:
        cluster.replicas[1].register(f"new-{port}", an_entry(port))
    cluster.run(1.0 if returns else 55.0)
    if returns:
        cluster.start(0, boot="0.2")

    observer, counts, reasons = cluster.replicas[2], [], set()
    entries = observer.catalog.orphans._entries
    monkeypatch.setattr(entries, "emit_entry_event", lambda _, reason: reasons.add(reason.value))
    for _ in range(40):
        counts.append(len(observer.catalog.orphans.foreign_lease_ids(0)))
        cluster.run(0.25)
        assert set(observer.instances) == set(ports)
    assert sorted(set(counts)) == [0, REMOVALS_PER_STEP, 2 * REMOVALS_PER_STEP, 3 * REMOVALS_PER_STEP]
    assert "superseded" in reasons
    assert "hidden" not in reasons


def test_entries_of_operators_survive_a_lost_replica(cluster):
    """A node failure can take down the operator and its replica together."""
    cluster.replicas[0].register("a", an_entry(1))
    cluster.replicas[0].register("operator", an_entry(2, owner="u"), kind=LeaseKind.OPERATOR)
    cluster.deliver()
    cluster.kill(0)
    cluster.run(75.0)
    left = list(cluster.replicas.values())
    assert [set(r.instances) for r in left] == [{2}, {2}]
    assert [r.catalog.get_lease("operator").origin for r in left] == [1, 1], "replica 1 must take over"
    assert expiry_state(left[0], "operator", cluster.now) is None
    cluster.run(515.0)
    assert expiry_state(left[0], "operator", cluster.now) == "turns"
    cluster.deliver()
    assert all(r.instances[2].healthy and r.instances[2].unconfirmed for r in left)
    cluster.run(75.0)
    assert expiry_state(left[0], "operator", cluster.now) == "goes"


def test_an_isolated_replica_keeps_its_catalog_and_redirects_sessions(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(7.0)
    assert ClusterEvent.ISOLATED not in cluster.replicas[2].event_types()
    cluster.run(2.0)
    assert ClusterEvent.ISOLATED in cluster.replicas[2].event_types()
    cluster.run(600.0)
    assert 8080 in cluster.replicas[2].instances
    assert ClusterEvent.HIDING_HELD_BACK in cluster.replicas[2].event_types()
    assert all(ClusterEvent.ISOLATED not in cluster.replicas[o].event_types() for o in (0, 1))


def test_clients_that_left_an_isolated_replica_stay_healthy_there(cluster):
    """This is the worst case, in which the partition starts just before the next heartbeat is due."""
    alone = cluster.replicas[2]
    alone.register("a", an_entry())
    cluster.deliver()
    cluster.run(4.9)
    cluster.isolate(2)
    for _ in range(60):
        cluster.run(1.0)
        assert expiry_state(alone, "a", cluster.now) is None


@pytest.mark.parametrize("idle", [0.0, 4.9, 9.9])
@pytest.mark.parametrize("seconds", [3.5, 7.6, 11.0])
@pytest.mark.parametrize("sees_the_close", [False, True])
def test_a_grpc_client_that_leaves_during_a_partition_has_time_to_register_again(
    cluster, idle, seconds, sees_the_close
):
    """The Python SDK can be idle for 10 seconds, gives up after 3 more, and registers within another 30."""
    alone = cluster.replicas[2]
    alone.register("a", an_entry(), kind=LeaseKind.CONNECTION)
    cluster.run(idle)
    cluster.isolate(2)
    start = cluster.now
    cluster.run(seconds)
    cluster.cut.clear()
    if sees_the_close:
        alone.do(lambda r: r.catalog.registrations.detach_lease("a", "a", cluster.now, redirected=True))
    while cluster.now < start + 43.0:
        assert expiry_state(alone, "a", cluster.now) is None
        cluster.run(1.0)
    # A client that has not registered by now has failed, and it receives no second grace period.
    cluster.run(seconds + 18.0)
    assert expiry_state(alone, "a", cluster.now) == "goes"


def test_a_partition_does_not_delay_the_expiry_of_clients_that_cannot_have_moved_unnoticed(cluster):
    alone = cluster.replicas[2]
    alone.register("stayed", an_entry(1), kind=LeaseKind.CONNECTION)
    alone.register("crashed", an_entry(2), kind=LeaseKind.CONNECTION)
    alone.do(lambda r: r.catalog.registrations.detach_lease("crashed", "crashed", cluster.now))
    cluster.isolate(2)
    cluster.run(4.0)
    cluster.cut.clear()
    cluster.run(2.0)
    renew = alone.catalog.registrations.renew_lease
    alone.do(lambda _: renew("stayed", term=1, down=frozenset(), now=cluster.now))
    cluster.run(16.0)
    assert [expiry_state(alone, lease, cluster.now) for lease in ("stayed", "crashed")] == ["turns"] * 2


@pytest.mark.parametrize("dead", [False, True])
def test_sessions_are_not_redirected_if_all_peers_have_died(cluster, dead):
    cluster.deliver()
    if dead:
        cluster.kill(0, seen=True)
        cluster.kill(1, seen=True)
    else:
        cluster.isolate(2)
    cluster.run(11.0)
    assert cluster.replicas[2].distro.membership.may_have_unheard_replicas(cluster.now) is not dead


def test_a_replica_is_considered_cut_off_until_it_redirects_its_clients(cluster):
    cluster.deliver()
    start = cluster.now
    cluster.isolate(2)
    cluster.run(4.0)
    assert [r.catalog.orphans.cut_off_at > start for r in cluster.replicas.values()] == [False, False, True]
    cluster.run(60.0)
    assert cluster.replicas[2].catalog.orphans.cut_off_at < start + 10.0


def test_a_replica_whose_peers_have_died_is_not_considered_cut_off(cluster):
    cluster.deliver()
    start = cluster.now
    cluster.kill(0, seen=True)
    cluster.kill(1, seen=True)
    cluster.run(4.0)
    assert cluster.replicas[2].catalog.orphans.cut_off_at < start


def test_a_starting_replica_that_waits_for_its_first_ping_is_not_considered_cut_off(net):
    start = net.now
    net.dropped_types = (PeerPing,)
    replicas = [net.start(ordinal) for ordinal in range(3)]
    net.run(1.0)
    assert all(r.distro.membership.count_unheard_replicas(net.now) == 2 for r in replicas)
    net.dropped_types = ()
    net.run(4.0)
    assert all(r.catalog.orphans.cut_off_at < start for r in replicas)


def test_a_minority_hides_a_small_share_of_orphans(cluster):
    cluster.replicas[0].register("a", an_entry(1))
    cluster.replicas[2].register("b", *(an_entry(port) for port in range(100, 110)))
    for n in range(9):
        cluster.replicas[2].register(f"c{n}", an_entry(200 + n))
    cluster.deliver()
    cluster.kill(0, seen=True)
    cluster.kill(1, seen=True)
    cluster.run(65.0)
    assert 1 not in cluster.replicas[2].instances


def test_a_minority_hides_no_orphans_of_replicas_that_may_be_alive(cluster):
    cluster.replicas[0].register("a", an_entry(1))
    for n in range(19):
        cluster.replicas[2].register(f"b{n}", an_entry(200 + n))
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(600.0)
    assert 1 in cluster.replicas[2].instances


def expiry_state(replica, lease, now):
    """Run expiry for a lease. Return "goes" if it is due for removal, "turns" if it is unhealthy, or None."""
    if replica.do(lambda r: r.catalog.expiry.find_overdue_leases([lease], now)):
        return "goes"
    held = replica.catalog.get_lease(lease).entries.values()
    return "turns" if any(h.silent for h in held) else None


def test_redirected_clients_stay_listed_until_the_partition_heals(cluster):
    alone = cluster.replicas[2]
    alone.register("a", an_entry(1))
    alone.register("b", an_entry(2))
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(13.0)
    # This heartbeat was already in flight when the session closed.
    alone.do(lambda r: r.catalog.registrations.renew_lease("a", term=1, down=frozenset(), now=cluster.now))
    # Client "b" returns because it finds no other replica. Client "a" may have connected elsewhere.
    alone.register("b", an_entry(2))
    cluster.run(600.0)
    assert expiry_state(alone, "a", cluster.now) is None
    assert expiry_state(alone, "b", cluster.now) == "goes"
    cluster.cut.clear()
    cluster.run(10.0)
    assert expiry_state(alone, "a", cluster.now) is None
    cluster.run(30.0)
    assert expiry_state(alone, "a", cluster.now) == "goes"


@pytest.mark.parametrize(("dead", "after_20", "after_35"), [(True, "turns", "goes"), (False, None, None)])
def test_http_timeouts_are_extended_while_a_replica_is_unreachable(cluster, dead, after_20, after_35):
    here = cluster.replicas[0]
    entry = an_entry()
    lease = http_lease_id(entry.ref)
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=cluster.now))
    cluster.deliver()
    if dead:
        cluster.kill(2, seen=True)
    else:
        cluster.isolate(2)
    cluster.run(20.0)
    assert expiry_state(here, lease, cluster.now) == after_20
    cluster.run(15.0)
    assert expiry_state(here, lease, cluster.now) == after_35
    cluster.run(90.0)
    assert expiry_state(here, lease, cluster.now) == "goes"


def test_extended_timeouts_end_once_clients_had_time_to_send_heartbeats(cluster):
    here = cluster.replicas[0]
    entry = an_entry()
    lease = http_lease_id(entry.ref)
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=cluster.now))
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(20.0)
    cluster.cut.clear()
    cluster.run(10.0)
    assert expiry_state(here, lease, cluster.now) is None
    cluster.run(10.0)
    assert expiry_state(here, lease, cluster.now) == "goes"


def test_leases_with_extended_timeouts_are_checked_at_the_normal_interval(cluster):
    here = cluster.replicas[0]
    entry = an_entry()
    here.do(
        lambda r: r.catalog.http_instances.register_http_instance(
            http_lease_id(entry.ref), entry, term=0, now=cluster.now
        )
    )
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(16.0)
    here.catalog.expiry.find_overdue_leases([http_lease_id(entry.ref)], cluster.now)
    (again,) = [e for e in take_events(here.catalog) if isinstance(e, LeaseDeadline)]
    assert again.at <= cluster.now + 15.0


def test_a_reconnected_replica_waits_for_all_peers_before_hiding_orphans(cluster):
    cluster.replicas[0].register("a", an_entry(1))
    cluster.deliver()
    cluster.isolate(2)
    cluster.run(100.0)
    cluster.cut = {(0, 2), (2, 0), (0, 1), (1, 0)}  # 1 and 2 are a majority now
    cluster.run(55.0)
    assert 1 in cluster.replicas[2].instances
    cluster.run(10.0)
    assert 1 not in cluster.replicas[2].instances


def test_peer_that_announces_shutdown_is_marked_lost_immediately(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.replicas[0].do(lambda r: r.distro.announce_shutdown())
    cluster.deliver()
    assert cluster.replicas[1].distro.anti_entropy.streams[0].orphaned_at is not None
    assert cluster.replicas[0].distro.readiness(cluster.now) == (False, ReadinessReason.LEAVING)


def test_indirectly_reachable_peer_is_considered_alive(cluster):
    cluster.replicas[0].register("a", an_entry(1))
    cluster.deliver()
    cluster.cut = {(0, 1), (1, 0)}
    cluster.run(60.0)
    cluster.replicas[0].register("b", an_entry(2))
    cluster.run(1.5)
    assert set(cluster.replicas[1].instances) == {1, 2}
    assert ClusterEvent.ORPHANED not in cluster.replicas[1].event_types()


@pytest.mark.parametrize("stays", [True, False], ids=["stays", "goes again"])
def test_a_client_that_returns_with_a_new_lease_is_listed_everywhere(cluster, stays):
    former, present, third = cluster.replicas.values()
    former.register("before", an_entry(1))
    cluster.deliver()
    former.do(lambda r: r.catalog.registrations.detach_lease("before", "before", cluster.now))
    cluster.deliver()
    # The third replica gets the end of the lease before the new lease.
    cluster.cut.add((1, 2))
    present.register("after", an_entry(1))
    cluster.deliver()
    assert former.catalog.get_lease("before") is None
    assert set(third.instances) == {1}
    if not stays:
        present.do(lambda r: r.catalog.registrations.release_lease("after", cluster.now))
        cluster.deliver()
        assert former.instances == {}
    cluster.cut.clear()
    cluster.run(1.0)
    assert set(third.instances) == ({1} if stays else set())
    assert third.catalog.get_lease("before") is None


def test_local_stall_does_not_mark_peers_as_lost(cluster):
    """The protocol's clock does not advance while the process is stalled."""
    replica = cluster.replicas[1]
    for _ in range(3):
        replica.do(lambda r: r.distro.run_timers(cluster.now))
    assert replica.distro.membership.linked_ordinals(cluster.now) == [0, 2]


# --- Starting ------------------------------------------------------------------------------------------


def test_bootstrap_proceeds_as_soon_as_all_replicas_are_connected(net):
    for ordinal in range(3):
        net.start(ordinal)
    net.deliver()
    assert [r.distro.readiness(net.now).reason for r in net.replicas.values()].count(
        ReadinessReason.NO_DATA_ANYWHERE
    ) >= 1
    assert [r.distro.rank for r in net.replicas.values()] == [ReplicaRank.PROVISIONAL] * 3
    net.run(1.0)
    net.replicas[0].register("lease", an_entry(1))
    net.deliver()
    net.kill(2)
    net.run(3.0)
    newcomer = net.start(2, boot="2.2")
    net.deliver()
    assert newcomer.distro.readiness(net.now).reason is ReadinessReason.FROM_PEER
    assert set(newcomer.instances) == {1}


def test_a_single_replica_is_provisional_until_clients_could_reconnect(net):
    alone = net.start(0, members=[0])
    assert alone.distro.readiness(net.now) == (True, ReadinessReason.ALONE)
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.PROVISIONAL
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.READY


def test_a_replica_stays_provisional_while_it_turns_clients_away(net):
    alone = net.start(0, members=[0])
    for _ in range(8):
        alone.catalog.overloads.record_rejection("session", net.now)
        net.run(5.0)
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.PROVISIONAL
    net.run(20.0)
    assert alone.distro.rank is ReplicaRank.READY


def test_first_start_waits_for_a_quorum_of_empty_replicas(net):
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
    donor.register("a", an_entry())
    saved = SavedReplicaState([(0, full_lease_write(donor.catalog, "a"))], [])
    net.replicas.clear()
    empty = net.start(1, boot="1.2", bootstrap_wait=1.0)
    net.start(0, boot="0.2", saved=saved)
    net.run(2.0)
    assert empty.distro.readiness(net.now) == (False, ReadinessReason.WAITING_FOR_DISK)
    net.run(6.0)
    assert empty.distro.readiness(net.now) == (True, ReadinessReason.FROM_PEER)
    assert 8080 in empty.instances


def test_a_restarted_replica_gets_its_own_leases_from_a_peer(cluster):
    cluster.replicas[0].register("a", an_entry())
    cluster.deliver()
    cluster.kill(0)
    cluster.run(3.0)
    again = cluster.start(0, boot="0.2")
    numbers = {o: cluster.replicas[o].catalog.get_service(an_entry().service_key).version for o in (1, 2)}
    cluster.run(1.0)
    assert again.distro.readiness(cluster.now) == (True, ReadinessReason.FROM_PEER)
    lease = again.catalog.get_lease("a")
    assert (lease.origin, lease.holder, lease.orphan) == (0, None, False)
    cluster.run(2.0)
    assert all(not cluster.replicas[o].catalog.get_lease("a").orphan for o in (1, 2))
    assert numbers == {
        o: cluster.replicas[o].catalog.get_service(an_entry().service_key).version for o in (1, 2)
    }


def test_a_limited_number_of_parts_is_requested_ahead(net):
    start_cluster_with_small_parts(net, 0, leases=30)
    net.deliver()
    net.kill(2)
    net.run(3.0)
    net.messages.clear()
    net.start(2, boot="2.2", part_entries=4)
    net.run(1.0)
    ahead, requested = [], 0
    for _, _, message in net.messages:
        if isinstance(message, PullRequest) and message.origin == 0:
            requested = message.index
        elif isinstance(message, PullPart) and message.origin == 0:
            ahead.append(requested - message.index)
    assert len(ahead) == 15
    assert max(ahead) == MAX_PARTS_AHEAD - 1
    assert set(net.replicas[2].instances) == set(range(1, 31))


def test_lost_parts_are_requested_again(net):
    start_cluster_with_small_parts(net, 0, leases=30)
    net.deliver()
    net.kill(2)
    net.run(3.0)
    again = net.start(2, boot="2.2", part_entries=4)
    receive = again.distro.handle_peer_message
    missed = []

    def receive_some(ordinal, message, now):
        # Drop one full window of parts, starting with the fourth.
        behind = isinstance(message, PullPart) and message.origin == 0 and message.index >= 3
        if behind and len(missed) < MAX_PARTS_AHEAD:
            missed.append(message.index)
        else:
            receive(ordinal, message, now)

    again.distro.handle_peer_message = receive_some
    net.run(DistroConfig().pull_retry + 1.0)
    assert missed == [3, 4, 5, 6]
    assert again.event_types().count(ClusterEvent.PULL_RETRIED) == 1
    assert ClusterEvent.PULL_GIVEN_UP not in again.event_types()
    assert set(again.instances) == set(range(1, 31))


def test_a_change_that_arrives_before_its_lease_leaves_no_gap(net):
    start_cluster_with_small_parts(net, 1, leases=8)
    net.deliver()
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
            at_ready.append({port: i.weight for port, i in again.instances.items()})

    again.distro.handle_peer_message = receive_late
    net.run(1.0)
    (shown,) = at_ready
    assert set(shown) == set(range(1, 9))
    assert again.instances[6].weight == 7


def test_digests_of_a_new_catalog_are_computed_in_steps(net):
    replica = net.start(0)
    replica.register("a", *[an_entry(service=f"s{n}") for n in range(2 * DIGESTS_PER_TICK + 1)])
    left = []
    for _ in range(3):
        net.run(0.25)
        left.append(replica.catalog.services.update_digests(0))
    assert left == [DIGESTS_PER_TICK + 1, 1, 0]


def test_own_leases_are_restored_part_by_part(net):
    start_cluster_with_small_parts(net, 0, leases=9)
    net.replicas[0].register("large", *(an_entry(n + 100) for n in range(10)))
    net.deliver()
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
    assert set(again.instances) == {*range(1, 10), *range(100, 110)}
    # A lease that spans several parts is still restored in one step.
    assert sum(steps) == 19
    assert sorted(steps)[-2:] == [2, 10]


def test_leases_from_an_interrupted_copy_end_if_the_full_copy_omits_them(net):
    start_cluster_with_small_parts(net, 2, leases=9)
    net.deliver()
    # The end of the first lease reaches only replica 1.
    net.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    net.replicas[2].do(lambda r: r.catalog.registrations.release_lease("lease0", net.now))
    net.deliver()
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
    assert 1 in again.instances
    again.distro.anti_entropy.on_own_leases = take
    net.run(5.0)
    assert again.distro.readiness(net.now) == (True, ReadinessReason.FROM_PEER)
    assert set(again.instances) == set(range(2, 10))


def test_old_snapshot_does_not_restore_leases_ended_on_a_ready_peer(cluster):
    replica = cluster.replicas[0]
    replica.register("a", an_entry(1))
    replica.register("b", an_entry(2))
    cluster.deliver()
    saved = SavedReplicaState([(0, full_lease_write(replica.catalog, i)) for i in ("a", "b")], [])
    replica.do(lambda r: r.catalog.registrations.release_lease("a", cluster.now))
    cluster.deliver()
    cluster.kill(0)
    cluster.run(5.0)
    again = cluster.start(0, boot="0.2", saved=saved)
    cluster.run(2.0)
    assert set(again.instances) == {2}
    assert set(cluster.replicas[1].instances) == {2}


@pytest.fixture(params=[0.5, 3.0], ids=["before-it-is-lost", "when-it-is-lost"])
def cluster_with_ended_lease(cluster, request):
    """A cluster in which replica 0 died, and client "a" moved to replica 1 and released its lease there."""
    cluster.replicas[0].register("a", an_entry(1))
    cluster.replicas[0].register("b", an_entry(2))
    cluster.deliver()
    cluster.kill(0, seen=True)
    cluster.run(request.param)
    cluster.replicas[1].register("a", an_entry(1))
    cluster.deliver()
    cluster.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", cluster.now))
    cluster.deliver()
    return cluster


def assert_no_lease_is_revived(cluster, seconds=20.0):
    """Assert at every tick that no replica lists anything but the surviving instance on port 2."""
    for _ in range(int(seconds * 4)):
        cluster.run(0.25)
        assert all(set(r.instances) <= {2} for r in cluster.replicas.values()), cluster.now
    assert all(set(r.instances) == {2} for r in cluster.replicas.values())


def test_a_lease_that_ended_elsewhere_stays_ended_while_its_replica_is_lost(cluster_with_ended_lease):
    assert_no_lease_is_revived(cluster_with_ended_lease)


def test_a_lease_that_ended_elsewhere_stays_ended_when_its_replica_returns(cluster_with_ended_lease):
    cluster_with_ended_lease.start(0, boot="0.2")
    assert_no_lease_is_revived(cluster_with_ended_lease)


def test_lease_ended_elsewhere_is_removed_after_an_isolated_restore(cluster):
    old = cluster.replicas[0]
    old.register("a", an_entry(1))
    old.register("b", an_entry(2))
    cluster.deliver()
    saved = SavedReplicaState([(0, full_lease_write(old.catalog, i)) for i in ("a", "b")], [])
    cluster.kill(0, seen=True)
    cluster.run(3.0)
    cluster.replicas[1].register("a", an_entry(1))
    cluster.deliver()
    cluster.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", cluster.now))
    cluster.deliver()
    again = cluster.start(0, boot="0.2", saved=saved)
    cluster.isolate(0)
    cluster.run(6.0)
    assert set(again.instances) == {1, 2}
    cluster.cut.clear()
    cluster.run(1.0)
    assert_no_lease_is_revived(cluster)


def test_lease_ends_known_to_provisional_replicas_override_snapshots(net):
    old, other, _ = (net.start(ordinal) for ordinal in range(3))
    net.run(8.0)
    old.register("a", an_entry(1))
    old.register("b", an_entry(2))
    other.register("c", an_entry(3))
    net.deliver()
    saved = SavedReplicaState(
        [(0, full_lease_write(old.catalog, i)) for i in ("a", "b")]
        + [(1, full_lease_write(old.catalog, "c"))],
        [],
    )
    net.kill(0, seen=True)
    net.run(3.0)
    other.register("a", an_entry(1))
    net.deliver()
    for lease in ("a", "c"):
        other.do(lambda r, i=lease: r.catalog.registrations.release_lease(i, net.now))
    net.deliver()
    again = net.start(0, boot="0.2", saved=saved)
    assert {r.distro.rank for r in net.replicas.values()} == {ReplicaRank.PROVISIONAL, ReplicaRank.SAVED}
    while not again.distro.readiness(net.now).ready:
        net.run(0.25)
    assert_no_lease_is_revived(net, 10.0)


def test_snapshot_restored_in_isolation_never_revives_a_lease_on_peers(new_cluster):
    old, other, third = new_cluster.replicas.values()
    saved = saved_state(old)
    new_cluster.kill(0, seen=True)
    new_cluster.run(3.0)
    other.register("a", an_entry(1))
    new_cluster.deliver()
    other.do(lambda r: r.catalog.registrations.release_lease("a", new_cluster.now))
    new_cluster.deliver()
    new_cluster.isolate(0)
    again = new_cluster.start(0, boot="0.2", saved=saved)
    new_cluster.run(6.0)
    assert set(again.instances) == {1, 2}
    assert {r.distro.rank for r in new_cluster.replicas.values()} == {ReplicaRank.PROVISIONAL}
    other.put.clear()
    third.put.clear()
    new_cluster.cut.clear()
    new_cluster.run(10.0)
    assert [set(r.instances) for r in new_cluster.replicas.values()] == [{2}] * 3
    assert 1 not in {*other.put, *third.put}


def test_a_lease_that_ended_elsewhere_stays_ended_when_a_third_replica_restarts(cluster_with_ended_lease):
    cluster_with_ended_lease.kill(2, seen=True)
    cluster_with_ended_lease.run(3.0)
    cluster_with_ended_lease.start(2, boot="2.2")
    assert_no_lease_is_revived(cluster_with_ended_lease)


def test_a_lease_that_ended_elsewhere_stays_ended_after_a_partition(cluster):
    cluster.replicas[0].register("a", an_entry(1))
    cluster.replicas[0].register("b", an_entry(2))
    cluster.deliver()
    cluster.isolate(0)
    cluster.run(20.0)
    cluster.replicas[1].register("a", an_entry(1))
    cluster.deliver()
    cluster.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", cluster.now))
    cluster.run(10.0)
    cluster.cut.clear()
    cluster.run(0.5)
    assert_no_lease_is_revived(cluster)


def test_catalog_of_a_ready_peer_overrides_a_restored_snapshot(cluster):
    replica = cluster.replicas[0]
    replica.register("a", an_entry(1))
    replica.register("b", an_entry(2))
    cluster.deliver()
    saved = SavedReplicaState([(0, full_lease_write(replica.catalog, i)) for i in ("a", "b")], [])
    replica.do(lambda r: r.catalog.registrations.release_lease("a", cluster.now))
    cluster.deliver()
    cluster.kill(0)
    cluster.run(5.0)
    cluster.isolate(0)
    again = cluster.start(0, boot="0.2", saved=saved)
    cluster.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    cluster.run(6.0)
    assert again.distro.readiness(cluster.now) == (True, ReadinessReason.FROM_DISK)
    assert set(again.instances) == {1, 2}
    cluster.cut = set()
    cluster.run(2.0)
    assert set(again.instances) == {2}
    assert set(cluster.replicas[1].instances) == {2}
    assert ClusterEvent.DISK_OVERRULED in again.event_types()


def test_leases_registered_after_an_isolated_restore_are_kept(cluster):
    saved = SavedReplicaState([], [])
    cluster.kill(0)
    cluster.run(3.0)
    cluster.cut = {(0, 1), (1, 0), (0, 2), (2, 0)}
    again = cluster.start(0, boot="0.2", saved=saved)
    cluster.run(6.0)
    again.register("new", an_entry(7))
    cluster.cut = set()
    cluster.run(2.0)
    assert all(set(r.instances) == {7} for r in cluster.replicas.values())


def test_two_snapshots_are_merged(net):
    donor = net.start(0)
    net.start(1)
    net.run(8.0)
    donor.register("a", an_entry(1))
    donor.register("b", an_entry(2))
    older, newer = full_lease_write(donor.catalog, "a"), full_lease_write(donor.catalog, "b")
    net.replicas.clear()
    net.start(1, boot="1.2", saved=SavedReplicaState([(0, older), (0, newer)], []))
    net.run(6.0)
    again = net.start(0, boot="0.2", saved=SavedReplicaState([(0, older)], []))
    net.run(7.0)
    assert set(again.instances) == {1, 2}
    assert set(net.replicas[1].instances) == {1, 2}


def saved_state(replica):
    """Return the state that a replica would save now."""
    leases = list(replica.catalog.leases.by_id.values())
    writes = [(lease.origin, full_lease_write(replica.catalog, lease.id)) for lease in leases]
    return SavedReplicaState(writes, [], replica.distro.anti_entropy.positions_to_save())


def crash_and_restart_all(net, *disks):
    """Kill all replicas together, then restart them one at a time from the given saved states.

    Return every instance list that a ready replica served afterward.
    """
    net.replicas.clear()
    seen = set()
    for ordinal, disk in enumerate(disks):
        net.start(ordinal, boot=f"{ordinal}.2", saved=disk)
        net.run(0.25)
    for _ in range(40):
        net.run(0.25)
        seen |= {tuple(r.instances) for r in net.replicas.values() if r.distro.readiness(net.now).ready}
    return seen


@pytest.fixture
def new_cluster(net):
    """A recently started cluster of three provisional replicas, with two leases on replica 0."""
    first, *_ = [net.start(ordinal) for ordinal in range(3)]
    net.run(8.0)
    first.register("a", an_entry(1))
    first.register("b", an_entry(2))
    net.deliver()
    return net


def list_leases_at_endpoint(net):
    """Return, for each replica, the leases that contain the instance on port 9."""
    found = (
        r.catalog.registrations.find_registrations(an_entry(9).ref, include_operators=True)
        for r in net.replicas.values()
    )
    return [[registration.lease for registration in registrations] for registrations in found]


def register_as(replica, kind, lease):
    """Register the instance on port 9 as a client of the given kind would, and return its lease."""
    entry, now, catalog = an_entry(9), replica.net.now, replica.catalog
    if kind is LeaseKind.HTTP:
        lease = http_lease_id(entry)
        replica.do(lambda _: catalog.http_instances.register_http_instance(lease, entry, term=0, now=now))
        return lease
    epoch = 1 if lease == "old" else 2
    catalog.registrations.attach_lease(lease, kind=kind, term=0, holder=lease, now=now, epoch=epoch)
    replica.do(lambda _: catalog.registrations.register_entries(lease, [entry], now))
    if kind is LeaseKind.OPERATOR:
        replica.do(lambda _: catalog.registrations.complete_operator_sync(lease, now))
    return lease


@pytest.mark.parametrize("moves_to", [1, 2])
@pytest.mark.parametrize("history", ["saved", "unsaved", "saved-with-successor", "known-to-one-peer"])
@pytest.mark.parametrize(
    "kind", [LeaseKind.CONNECTION, LeaseKind.SESSION, LeaseKind.OPERATOR, LeaseKind.HTTP]
)
def test_a_restart_after_a_cold_start_does_not_revive_a_client_that_moved(
    new_cluster, kind, history, moves_to
):
    net = new_cluster
    old, other = net.replicas[0], net.replicas[moves_to]
    saved = saved_state(old)
    if history == "known-to-one-peer":
        net.cut = {(0, moves_to)}
        # Another client advances that peer's counter past the registration that it misses.
        other.register("c", an_entry(1))
    register_as(old, kind, "old")
    net.deliver()
    if history == "saved":
        saved = saved_state(old)
    if history == "saved-with-successor":
        # The replica does not notice that the client's first connection has broken.
        lease = register_as(other, kind, "new")
        net.deliver()
        saved = saved_state(old)
    net.kill(0, seen=True)
    # The peers cannot catch up with each other before the restarted replica asks for their copies.
    net.cut = {(1, 2), (2, 1)} if history == "known-to-one-peer" else set()
    if history != "saved-with-successor":
        lease = register_as(other, kind, "new")
    net.start(0, boot="0.2", saved=saved)
    net.run(7.0)
    net.cut.clear()
    net.run(3.0)
    assert {r.distro.rank for r in net.replicas.values()} == {ReplicaRank.PROVISIONAL}
    assert list_leases_at_endpoint(net) == [[lease]] * 3
    other.do(lambda r: r.catalog.registrations.deregister_entries(lease, [an_entry(9).ref], net.now))
    net.deliver()
    assert [set(r.instances) for r in net.replicas.values()] == [{1, 2}] * 3


def test_a_second_copy_does_not_restore_a_lease_whose_successor_has_deregistered(new_cluster):
    net = new_cluster
    old, other, _ = net.replicas.values()
    register_as(old, LeaseKind.CONNECTION, "old")
    net.deliver()
    saved = saved_state(old)
    net.kill(0, seen=True)
    register_as(other, LeaseKind.CONNECTION, "new")
    again = net.start(0, boot="0.2", saved=saved)
    # The restarted replica merges one peer's copy of its leases in each tick.
    while again.catalog.get_lease("new") is None:
        net.run(0.25)
    other.do(lambda r: r.catalog.registrations.release_lease("new", net.now))
    net.deliver()
    net.run(5.0)
    assert list_leases_at_endpoint(net) == [[]] * 3


def test_newer_peer_snapshots_are_applied_before_a_replica_is_ready(new_cluster):
    first, *others = new_cluster.replicas.values()
    older = saved_state(first)
    first.register("c", an_entry(3))
    new_cluster.deliver()
    assert crash_and_restart_all(new_cluster, older, *map(saved_state, others)) == {(1, 2, 3)}


def test_writes_during_saving_are_kept_although_the_positions_are_equal(new_cluster):
    first, *others = new_cluster.replicas.values()
    older = saved_state(first)
    first.register("c", an_entry(3))
    new_cluster.deliver()
    # The positions are saved before the leases.
    later = [saved_state(other)._replace(positions=older.positions) for other in others]
    assert crash_and_restart_all(new_cluster, older, *later) == {(1, 2, 3)}


def test_leases_whose_end_was_journaled_stay_ended(new_cluster):
    first, *others = new_cluster.replicas.values()
    older = saved_state(first)
    first.register("c", an_entry(3))
    new_cluster.deliver()
    # Replica 0 was killed after it journaled the end of lease "b" but before it replicated it.
    older = older._replace(
        writes=[(0, write) for _, write in older.writes if write.id != "b"],
        apply_removals=lambda write: write if write.id != "b" else None,
    )
    crash_and_restart_all(new_cluster, older, *map(saved_state, others))
    assert {tuple(replica.instances) for replica in new_cluster.replicas.values()} == {(1, 3)}


def test_older_peer_snapshots_do_not_restore_an_ended_lease(new_cluster):
    first, *others = new_cluster.replicas.values()
    older = [saved_state(other) for other in others]
    first.do(lambda r: r.catalog.registrations.release_lease("b", new_cluster.now))
    crash_and_restart_all(new_cluster, saved_state(first), *older)
    assert {tuple(replica.instances) for replica in new_cluster.replicas.values()} == {(1,)}


# --- Pods ----------------------------------------------------------------------------------------------


def test_pod_fence_reaches_a_replica_after_a_partition(cluster):
    cluster.replicas[1].register("zombie", an_entry(owner="u"))
    cluster.deliver()
    cluster.isolate(1)
    fence = [GonePod(uid="u", ips=["10.0.0.1"])]
    cluster.replicas[0].do(lambda r: r.catalog.pod_removal.fence_pods(fence, cluster.now))
    cluster.run(5.0)
    assert "u" in cluster.replicas[2].catalog.pods
    assert 8080 in cluster.replicas[1].instances
    cluster.cut = set()
    cluster.run(1.5)
    assert all("u" in r.catalog.pods and r.instances == {} for r in cluster.replicas.values())


def test_a_restarted_replica_knows_fenced_pods_before_it_is_ready(cluster):
    cluster.replicas[0].do(lambda r: r.catalog.pod_removal.mark_pods_terminating(["u"], cluster.now))
    cluster.deliver()
    cluster.kill(2)
    cluster.run(3.0)
    again = cluster.start(2, boot="2.2")
    cluster.run(1.0)
    assert again.distro.readiness(cluster.now).ready
    assert "u" in again.catalog.pods


# --- Plain HTTP ----------------------------------------------------------------------------------------


def owned_by(ordinal, replicas=(0, 1, 2)):
    """An entry whose lease belongs to the given replica."""
    entries = (an_entry(port) for port in range(1, 1000))
    return next(
        e for e in entries if membership.choose_lease_owner(http_lease_id(e.ref), replicas) == ordinal
    )


def test_a_registration_moves_to_its_owner_with_the_next_heartbeat(cluster):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    here = cluster.replicas[0]
    here.do(lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=cluster.now))
    assert here.catalog.get_lease(lease).origin == 0
    cluster.deliver()
    here.do(
        lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
            lease, entry.ref, term=0, now=cluster.now
        )
    )
    cluster.run(1.0)
    assert {r.catalog.get_lease(lease).origin for r in cluster.replicas.values()} == {1}
    assert all(entry.port in r.instances for r in cluster.replicas.values())


class RacingClient:
    """An HTTP client whose requests race with the messages between replicas, which arrive in random order."""

    def __init__(self, net, seed):
        self.net, self.rng = net, random.Random(seed)
        self.entry = an_entry(seed + 1)
        self.lease = http_lease_id(self.entry.ref)

    def is_listed_by(self, ordinal):
        return self.entry.port in self.net.replicas[ordinal].instances

    def deliver_one(self):
        """Deliver the oldest message of a random link, and return whether there was any message."""
        links = sorted({(r.ordinal, to) for r in self.net.replicas.values() for to, _ in r.out})
        if not links:
            return False
        sender, to = self.rng.choice(links)
        out = self.net.replicas[sender].out
        _, message = out.pop([recipient for recipient, _ in out].index(to))
        self.net.replicas[to].do(lambda r: r.distro.handle_peer_message(sender, message, self.net.now))
        return True

    def request(self, ordinal, command):
        for _ in range(self.rng.randrange(3)):
            self.deliver_one()
        self.net.replicas[ordinal].do(command)

    def register(self, ordinal, **options):
        self.net.replicas[ordinal].do(
            lambda r: r.catalog.http_instances.register_http_instance(
                self.lease, self.entry, term=0, now=self.net.now, **options
            )
        )

    def send_heartbeat(self, ordinal, *, with_instance):
        def handle(replica):
            forwarder = replica.distro.heartbeat_forwarder
            try:
                forwarder.record_or_forward_heartbeat(self.lease, self.entry.ref, term=0, now=self.net.now)
            except Problem:
                if with_instance:
                    self.register(ordinal, from_heartbeat=True)
            forwarder.send_heartbeat_batches()

        self.request(ordinal, handle)

    def deregister(self, ordinal):
        """Deregister as soon as the replica has received the registration."""
        catalog = self.net.replicas[ordinal].catalog
        while not (self.is_listed_by(ordinal) and catalog.get_lease(self.lease).entries[self.entry.ref].term):
            if not self.deliver_one():
                break

        def handle(_):
            if not catalog.single_entries.deregister_single_entry(self.lease, self.entry.ref, self.net.now):
                catalog.registrations.deregister_entries(self.lease, [self.entry.ref], self.net.now)

        self.request(ordinal, handle)


RACES = list(enumerate(list(itertools.product(range(3), repeat=3)) * 40))
"""A seed, and the replicas that receive the registration, the heartbeat, and the deregistration."""


@pytest.mark.parametrize("with_instance", [False, True])
def test_a_heartbeat_never_undoes_a_later_deregistration(cluster, with_instance):
    for seed, (first, second, third) in RACES:
        client = RacingClient(cluster, seed)
        client.register(first)
        # Other clients advance this replica's clock, so a registration by the heartbeat looks newer.
        cluster.replicas[second].catalog.leases._entries._order += 5
        client.send_heartbeat(second, with_instance=with_instance)
        client.deregister(third)
        while client.deliver_one():
            assert not client.is_listed_by(third), f"the instance came back with seed {seed}"
        assert not any(map(client.is_listed_by, range(3))), f"the instance stayed with seed {seed}"
        for replica in cluster.replicas.values():
            assert replica.catalog.ended_leases.was_deregistered(client.lease, since=0), seed
    cluster.run(10.0)
    assert not any(replica.instances for replica in cluster.replicas.values())


def test_a_registration_right_after_a_deregistration_is_kept(cluster):
    for seed, (first, second, third) in RACES:
        client = RacingClient(cluster, seed)
        client.register(first)
        cluster.deliver()
        client.send_heartbeat(second, with_instance=False)
        client.deregister(third)
        client.register(client.rng.randrange(3))
        while client.deliver_one():
            pass
    cluster.run(5.0)
    assert [len(replica.instances) for replica in cluster.replicas.values()] == [len(RACES)] * 3


def test_a_heartbeat_cannot_take_over_a_registration_that_arrives_after_its_end(cluster):
    client = RacingClient(cluster, owned_by(1).port - 1)
    cluster.cut = {(0, 1)}
    client.register(0)
    late = [message for to, message in cluster.replicas[0].out if to == 1]
    cluster.deliver()
    client.deregister(2)
    cluster.deliver()
    cluster.now += RECHECK_DELAY
    for message in late:
        cluster.replicas[1].do(lambda r, m=message: r.distro.handle_peer_message(0, m, cluster.now))
    client.send_heartbeat(1, with_instance=False)
    cluster.cut.clear()
    cluster.run(10.0)
    assert not any(map(client.is_listed_by, range(3)))


def test_replicas_agree_if_a_replica_ignores_the_deregistration(cluster):
    client = RacingClient(cluster, owned_by(1).port - 1)
    client.register(0)
    cluster.deliver()
    client.send_heartbeat(1, with_instance=False)
    client.deregister(0)
    writes_of_peers = cluster.replicas[1].catalog.replicated_writes
    apply = writes_of_peers.apply_lease_writes
    writes_of_peers.apply_lease_writes = lambda writes, **options: apply(
        [msgspec.structs.replace(write, deregistered_order=0) for write in writes], **options
    )
    cluster.run(5.0)
    assert len(set(map(client.is_listed_by, range(3)))) == 1


def test_heartbeat_for_an_unknown_instance_is_rejected_locally(cluster):
    entry = owned_by(1)
    with pytest.raises(Problem) as caught:
        cluster.replicas[0].do(
            lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
                http_lease_id(entry.ref), entry.ref, term=0, now=cluster.now
            )
        )
    assert caught.value.code == "unknown_instance"


def test_the_next_heartbeat_finds_a_new_owner_if_the_old_one_is_lost(cluster):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    cluster.replicas[1].do(
        lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=cluster.now)
    )
    cluster.deliver()
    cluster.kill(1)
    cluster.run(3.0)
    assert cluster.replicas[0].catalog.get_lease(lease).orphan
    for ordinal in (0, 2):
        cluster.replicas[ordinal].do(
            lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
                lease, entry.ref, term=0, now=cluster.now
            )
        )
        cluster.run(1.0)
    new_owner = membership.choose_lease_owner(lease, (0, 2))
    assert {r.catalog.get_lease(lease).origin for r in cluster.replicas.values()} == {new_owner}
    assert not cluster.replicas[0].catalog.get_lease(lease).orphan


def test_heartbeat_is_relayed_if_the_direct_link_is_down(cluster):
    entry = owned_by(1)
    lease = http_lease_id(entry.ref)
    cluster.replicas[1].do(
        lambda r: r.catalog.http_instances.register_http_instance(lease, entry, term=0, now=cluster.now)
    )
    cluster.deliver()
    cluster.cut = {(0, 1), (1, 0)}
    cluster.run(5.0)
    seen = cluster.replicas[1].catalog.get_lease(lease).entries[entry.ref].last_heartbeat
    cluster.replicas[0].do(
        lambda r: r.distro.heartbeat_forwarder.record_or_forward_heartbeat(
            lease, entry.ref, term=0, now=cluster.now
        )
    )
    cluster.run(1.0)
    assert cluster.replicas[1].catalog.get_lease(lease).entries[entry.ref].last_heartbeat > seen
    assert cluster.replicas[0].catalog.get_lease(lease).origin == 1


def test_simultaneous_registrations_of_one_address_are_both_kept(cluster):
    entries = [an_entry(service="orders"), an_entry(service="users")]
    for ordinal, entry in enumerate(entries):
        cluster.replicas[ordinal].do(
            lambda r, e=entry: r.catalog.http_instances.register_http_instance(
                http_lease_id(e.ref), e, term=0, now=cluster.now
            )
        )
    cluster.deliver()
    for replica in cluster.replicas.values():
        assert {s.key.name for s in replica.catalog.services if s.instances} == {"orders", "users"}


def test_rendezvous_hashing_moves_only_the_leases_of_a_lost_replica():
    leases = [http_lease_id(a_ref(port)) for port in range(1, 2001)]
    before = {lease: membership.choose_lease_owner(lease, [0, 1, 2]) for lease in leases}
    after = {lease: membership.choose_lease_owner(lease, [0, 2]) for lease in leases}
    assert all(after[lease] == before[lease] for lease in leases if before[lease] != 1)
    share = [list(before.values()).count(o) / len(leases) for o in (0, 1, 2)]
    assert all(0.28 < s < 0.39 for s in share)


# --- Bounds --------------------------------------------------------------------------------------------


def writes_of(catalog):
    return [e.write for e in take_events(catalog) if isinstance(e, LeaseWritten)]


@pytest.mark.parametrize("whole", [False, True])
def test_the_log_counts_the_metadata_that_its_writes_keep_alive(whole):
    stream = ReplicationStream(1, boot="a", max_changes=8192, max_bytes=256 * 1024)

    def update(n):
        entry = an_entry(metadata={f"{n}-{pair}": "" for pair in range(500)})
        stream.apply_next_write(a_write(entry, n=n + 1, whole=whole or n == 0))

    assert measure_retained_mib(update, 50) < 0.5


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


def test_a_lease_larger_than_a_message_is_split_and_joined(cluster):
    source, target = cluster.replicas[0], cluster.replicas[1]
    source.register("large", *(an_entry(port) for port in range(1, 5001)))
    cluster.deliver()
    cluster.kill(1)
    cluster.run(3.0)
    target = cluster.start(1, boot="1.2")
    cluster.messages.clear()
    cluster.run(3.0)
    assert len(target.instances) == 5000
    parts = [m for m in cluster.messages_of_type(PullPart) if m.origin == 0]
    assert len(parts) > 2
    assert all(len(w.put) <= 2000 for m in parts for w in m.writes)
    assert max(len(encode_peer_message(m)) for m in parts) < 512 * 1024
    assert (
        target.distro.anti_entropy.streams[0].position_digest
        == source.distro.anti_entropy.own_stream.position_digest
    )


@pytest.mark.parametrize("rounds", [40, pytest.param(200, marks=pytest.mark.thorough)])
def test_a_full_copy_includes_changes_during_its_transfer(rounds):
    """The copy must match the source for any interleaving of parts and later writes."""
    rng = random.Random(5)
    for _ in range(rounds):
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


def test_ended_elsewhere_mark_survives_a_full_sync_until_the_owner_restarts():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
    catalog.registrations.register_entries("a", [an_entry()], 0.0)
    own = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
    copy = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
    for one in writes_of(catalog):
        own.apply_next_write(one)
        copy.apply_next_write(one)
    # The lease moved to another replica and ended there.
    copy.mark_ended_elsewhere(msgspec.structs.replace(own.copies["a"].lease, term=2, ended=True))
    assert not copy.has_current_lease("a")
    for part in make_stream_parts(own, 1, max_records=100, max_bytes=10**6):
        copy.begin_full_sync(part.boot, part.seq)
        for one in part.writes:
            copy.add_synced_lease(one, split=False)
        copy.finish_full_sync()
    assert not copy.has_current_lease("a"), "the mark must stay until the owner learns of the end"
    copy.begin_full_sync("in another life", 1)
    assert copy.has_current_lease("a"), "the owner's restart must clear the mark"


@pytest.mark.parametrize("explicit", [{"weight": 1.0}, {"namespace": "public"}], ids=str)
def test_a_full_sync_repairs_the_digest_when_equal_entries_are_encoded_differently(explicit):
    def make_write(**fields):
        entry = msgspec.json.decode(
            msgspec.json.encode({"service": "a", "ip": "10.0.0.1", "port": 80} | fields), type=Entry
        )
        record = EntryRecord(entry=entry, order=1, since=1)
        return LeaseWrite(id="a", kind=LeaseKind.SESSION, term=1, n=1, whole=True, put=[record])

    own = ReplicationStream(0, boot="b", max_changes=1000, max_bytes=10**6)
    copy = ReplicationStream(0, boot="", max_changes=1000, max_bytes=10**6)
    own.apply_next_write(make_write(**explicit))
    copy.add_saved_lease(make_write())
    assert copy.digest != own.digest

    (part,) = make_stream_parts(own, 1, max_records=100, max_bytes=10**6)
    copy.begin_full_sync(part.boot, part.seq)
    assert [copy.add_synced_lease(one, split=False) for one in part.writes] == [None]
    assert copy.finish_full_sync() == []
    assert copy.position_digest == own.position_digest


def test_new_replicas_agree_about_leases_that_ended_elsewhere(net):
    for ordinal in range(3):
        net.start(ordinal, log_writes=1)
    net.run(40.0)
    net.replicas[0].register("a", an_entry(1))
    net.deliver()
    net.isolate(0)
    net.run(5.0)
    net.replicas[1].register("a", an_entry(1))
    net.replicas[1].do(lambda r: r.catalog.registrations.release_lease("a", net.now))
    # Push the end of the lease out of the log, so that replica 0 never receives it.
    for port in range(2, 9):
        net.replicas[1].register(f"b{port}", an_entry(port))
    net.run(5.0)
    # Replica 1 restarts and copies the leases of replica 0 from replica 2, just as replica 0 rejoins.
    net.kill(1, seen=True)
    net.cut.clear()
    net.start(1, boot="1.2", log_writes=1)
    net.run(5.0)
    assert [1 in replica.instances for replica in net.replicas.values()] == [True, True, True]


def test_the_digest_covers_the_content():
    catalog = Catalog(ExpiryTimings())
    catalog.registrations.attach_lease("a", kind=LeaseKind.SESSION, term=0, holder=1, now=0.0)
    catalog.registrations.register_entries("a", [an_entry(port) for port in range(1, 30)], 0.0)
    record = full_lease_write(catalog, "a")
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


def test_idle_cluster_uses_little_bandwidth(cluster):
    for n in range(100):
        cluster.replicas[0].register(f"lease{n}", an_entry(n + 1))
    cluster.deliver()
    cluster.run(6.0)
    cluster.messages.clear()
    cluster.run(10.0)
    size = sum(len(encode_peer_message(m)) for _, _, m in cluster.messages)
    assert not cluster.messages_of_type(LeaseChanges)
    assert len(cluster.messages_of_type(PeerPing)) == 6 * 20
    assert size / 10.0 / 3 < 2048  # Bytes per second per replica, regardless of the catalog size.


# --- Requests through a third replica ------------------------------------------------------------------


@pytest.fixture(params=[{(0, 2), (2, 0)}, {(0, 2)}, {(2, 0)}], ids=["both ways", "outbound", "inbound"])
def relayed_cluster(cluster, request):
    """Three replicas, of which 0 and 2 are linked only through 1."""
    cluster.cut |= request.param
    cluster.run(6.0)
    return cluster


def test_a_barrier_waits_for_the_subscribers_of_an_indirectly_reachable_replica(relayed_cluster):
    near, far, waiting, done = relayed_cluster.replicas[0], relayed_cluster.replicas[2], [], []
    far.distro.barriers.wait_for_subscribers = lambda _, answer, _delay: waiting.append(answer) or (lambda: 0)
    near.register("a", an_entry())
    near.do(
        lambda r: r.distro.barriers.start_barrier(
            [ORDERS], [], lambda: done.append(True), relayed_cluster.now
        )
    )
    relayed_cluster.run(3.0)
    assert (list(far.instances), len(waiting), done) == ([8080], 1, [])
    far.do(lambda _: waiting[0]())
    relayed_cluster.deliver()
    assert done


def test_a_query_reaches_an_indirectly_reachable_replica(relayed_cluster):
    for replica in relayed_cluster.replicas.values():
        replica.distro.client_queries.answer_question = lambda q: DeliveriesAnswer(
            n=q.n, report=PodDeliveries()
        )
    query = relayed_cluster.replicas[0].do(
        lambda r: r.distro.client_queries.start_query(
            lambda n: DeliveriesRequest(n=n), on_complete=lambda: None, now=relayed_cluster.now
        )
    )
    relayed_cluster.deliver()
    assert set(query.answers) == {1, 2}


def test_relayed_removal_is_applied_but_spares_a_later_registration(relayed_cluster):
    near, far = relayed_cluster.replicas[0], relayed_cluster.replicas[2]
    far.register("a", an_entry())
    relayed_cluster.run(2.0)
    (found,) = near.catalog.registrations.find_registrations(a_ref(), include_operators=True)
    for expected in ([], [8080]):
        near.do(
            lambda r: r.distro.request_removal(
                found, origin=2, reason=EventReason.FORCED, now=relayed_cluster.now
            )
        )
        relayed_cluster.run(2.0)
        assert list(near.instances) == list(far.instances) == expected
        far.register("a", an_entry())


def test_rolling_upgrade_recovers_the_fields_that_an_older_peer_dropped(monkeypatch):
    net, registrant = SimulatedNetwork(), "pod:uid 10.0.0.1"
    older, _, origin = (net.start(ordinal) for ordinal in range(3))
    net.run(60)
    handle, send = older.distro.handle_peer_message, older.pump

    def drop_registrants(sender, message, now):
        encoded = encode_peer_message(message).replace(b"registrant", b"new_field_")
        handle(sender, decode_peer_message(encoded), now)

    def announce_older_rules():
        send()
        older.out = [
            (to, msgspec.structs.replace(m, rules=1) if isinstance(m, Hello) else m) for to, m in older.out
        ]

    monkeypatch.setattr(older.distro, "handle_peer_message", drop_registrants)
    monkeypatch.setattr(older, "pump", announce_older_rules)
    origin.register("a")
    origin.do(
        lambda r: r.catalog.registrations.register_entries("a", [an_entry()], net.now, registrant=registrant)
    )
    net.run(1)
    assert older.catalog.get_lease("a").find_entry(a_ref()).registrant == ""
    for ordinal in (1, 0):
        upgraded = net.start(ordinal, boot=f"{ordinal}.2")
        net.run(10)
        assert upgraded.catalog.get_lease("a").find_entry(a_ref()).registrant == registrant

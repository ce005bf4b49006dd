"""Stateful tests that replicas converge once all writes are delivered.

Writes between each pair of replicas arrive in order but with arbitrary delays. Clients move between replicas,
and messages from their previous sessions can arrive late. The simulation tests cover lost messages and
crashes.
"""

from collections import deque

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from tests.support.registry.catalog import (
    SimulatedCatalog,
    a_ref,
    an_entry,
    full_lease_write,
    result_or_error_code,
)

from rollbook.protocol import GonePod
from rollbook_registry.naming.model.events import PodsEnded

REPLICAS = 3
CLIENTS = ("a", "b")
PODS = ("u", "v")
ACCEPTABLE_CODES = {None, "pod_terminating", "pod_gone"}
"""Error codes that are acceptable for any command, where None means success."""

replicas = st.integers(0, REPLICAS - 1)
clients = st.sampled_from(CLIENTS)
entries = st.builds(
    an_entry,
    st.sampled_from([1, 2]),
    owner=st.sampled_from(["", *PODS]),
    weight=st.sampled_from([1.0, 2.0]),
    alive=st.sampled_from([None, True, False]),
)
operator_entries = st.builds(
    an_entry, st.sampled_from([1, 2]), owner=st.sampled_from(PODS), beats_required=st.booleans()
)


class ReplicatedCatalogMachine(RuleBasedStateMachine):
    """Catalogs that exchange their writes over links whose delays Hypothesis chooses."""

    def __init__(self):
        super().__init__()
        self.replicas = [SimulatedCatalog(ordinal=n) for n in range(REPLICAS)]
        self.links = {(a, b): deque() for a in range(REPLICAS) for b in range(REPLICAS) if a != b}
        self.terms: dict[str, int] = {}
        """The last term that each client received."""
        self.connected_to: dict[str, int] = {}
        """The replica that each client is connected to."""
        self.operators: list[str] = []
        self.complete: set[str] = set()
        """Operators that have completed their initial sync."""
        self.ended: set[str] = set()

    # --- The network -----------------------------------------------------------------------------------

    def queue_writes(self):
        for n, replica in enumerate(self.replicas):
            writes, replica.writes = replica.writes, []
            for other in range(REPLICAS):
                if other != n:
                    self.links[n, other].extend(writes)

    def deliver_one(self, link):
        """Deliver one message."""
        origin, to = link
        message = self.links[link].popleft()
        replica = self.replicas[to]
        if isinstance(message, PodsEnded):
            replica.mark(*message.pods)
        elif replica.apply_write(message, origin=origin) == "needs_whole":
            # The receiver requests the full record, which is queued behind the owner's other writes.
            self.queue_writes()
            owner = self.replicas[origin].catalog
            if message.id in set(owner.leases.own_lease_ids()):
                self.links[link].append(full_lease_write(owner, message.id))
        self.queue_writes()

    @rule(a=replicas, b=replicas, most=st.integers(1, 4))
    def deliver(self, a, b, most):
        if a != b:
            for _ in range(min(most, len(self.links[a, b]))):
                self.deliver_one((a, b))

    @rule()
    def deliver_all(self):
        while busy := [link for link, messages in self.links.items() if messages]:
            self.deliver_one(busy[0])
        self.assert_converged()

    # --- Clients ---------------------------------------------------------------------------------------

    def attach(self, name, n, **how):
        attachment = self.replicas[n].attach(name, term=self.terms.get(name, 0), holder=f"{name}@{n}", **how)
        assert attachment.term > self.terms.get(name, 0)
        self.terms[name] = attachment.term
        self.connected_to[name] = n

    @rule(name=clients, n=replicas)
    def connect(self, name, n):
        self.attach(name, n)

    @rule(name=clients, n=replicas)
    def disconnect(self, name, n):
        """Make replica ``n`` detect that the client's connection to it has closed."""
        self.replicas[n].detach(name, f"{name}@{n}")
        if self.connected_to.get(name) == n:
            del self.connected_to[name]

    @rule(name=clients, registered=st.lists(entries, min_size=1, max_size=2))
    def register(self, name, registered):
        if name not in self.connected_to:
            return
        self.run_for_client(name, lambda replica: replica.register(name, *registered))

    @rule(
        name=clients,
        down=st.sets(st.builds(a_ref, st.sampled_from([1, 2]), owner=st.sampled_from(["", *PODS]))),
    )
    def send_heartbeat(self, name, down):
        if name not in self.connected_to:
            return
        self.run_for_client(
            name, lambda replica: replica.send_heartbeat(name, term=self.terms[name], down=down)
        )

    def run_for_client(self, name, command):
        """Run a client's command. The client disconnects if its lease has ended."""
        _, code = result_or_error_code(lambda: command(self.replicas[self.connected_to[name]]))
        assert code in {*ACCEPTABLE_CODES, "lease_ended"}
        if code == "lease_ended":
            del self.connected_to[name]

    @rule(name=clients, port=st.sampled_from([1, 2]), owner=st.sampled_from(["", *PODS]))
    def deregister(self, name, port, owner):
        if name in self.connected_to:
            self.replicas[self.connected_to[name]].deregister(name, a_ref(port, owner=owner))

    @rule(name=clients, n=replicas)
    def release_lease(self, name, n):
        self.replicas[n].release(name)
        if self.connected_to.get(name) == n:
            del self.connected_to[name]

    @rule(n=replicas, entry=entries)
    def register_http(self, n, entry):
        _, code = result_or_error_code(lambda: self.replicas[n].register_http(entry))
        assert code in ACCEPTABLE_CODES

    @rule(n=replicas, port=st.sampled_from([1, 2]), owner=st.sampled_from(["", *PODS]))
    def send_http_heartbeat(self, n, port, owner):
        _, code = result_or_error_code(lambda: self.replicas[n].send_http_heartbeat(a_ref(port, owner=owner)))
        assert code in {*ACCEPTABLE_CODES, "unknown_instance", "lease_ended"}

    @rule(n=replicas, port=st.sampled_from([1, 2]), owner=st.sampled_from(["", *PODS]))
    def delete(self, n, port, owner):
        self.replicas[n].delete(a_ref(port, owner=owner))

    # --- Operators and pods ----------------------------------------------------------------------------

    @rule(n=replicas)
    def operator_starts(self, n):
        """Start a new operator process with a new lease and a new epoch."""
        self.operators.append(f"operator {len(self.operators)}")
        self.attach(self.operators[-1], n, operator=True, epoch=len(self.operators))

    @precondition(lambda self: self.operators)
    @rule(which=st.integers(0, 9), n=replicas)
    def operator_moves(self, which, n):
        """Reconnect an operator, and repeat its initial sync if it had completed one."""
        name, epoch = self.operator(which)
        _, code = result_or_error_code(lambda: self.attach(name, n, operator=True, epoch=epoch))
        assert code in {None, "epoch_superseded"}
        if not code and name in self.complete:
            self.replicas[n].synced(name)

    @precondition(lambda self: self.operators)
    @rule(which=st.integers(0, 9), registered=st.lists(operator_entries, max_size=2), complete=st.booleans())
    def register_operator_entries(self, which, registered, complete):
        name, _ = self.operator(which)
        if name in self.connected_to:
            replica = self.replicas[self.connected_to[name]]
            _, code = result_or_error_code(lambda: replica.register(name, *registered))
            assert code in {*ACCEPTABLE_CODES, "epoch_superseded", "lease_ended"}
            if not code and complete:
                replica.synced(name)
                self.complete.add(name)

    def operator(self, which):
        """Return the name and epoch of one of the two most recent operators."""
        which = max(0, len(self.operators) - 1 - which % 2)
        return self.operators[which], which + 1

    @precondition(lambda self: len(self.ended) == 0)
    @rule(n=replicas, uid=st.sampled_from(PODS), gone=st.booleans())
    def end_pod(self, n, uid, gone):
        self.ended.add(uid)
        if gone:
            self.replicas[n].fence(GonePod(uid=uid, ips=["10.0.0.1"]))
        else:
            self.replicas[n].close(uid)

    @rule(ticks=st.sampled_from([1, 61, 121]))
    def wait(self, ticks):
        for _ in range(ticks):
            for replica in self.replicas:
                replica.step()
        assert len({replica.now for replica in self.replicas}) == 1
        self.queue_writes()

    # --- Invariants ------------------------------------------------------------------------------------

    @invariant()
    def queue_writes_after_each_step(self):
        self.queue_writes()

    def assert_converged(self):
        lists = [replica.listed_instances() for replica in self.replicas]
        assert lists[0] == lists[1] == lists[2]
        owned = [dict.fromkeys(r.catalog.leases.own_lease_ids(), n) for n, r in enumerate(self.replicas)]
        owners = {**owned[0], **owned[1], **owned[2]}
        assert len(owners) == sum(map(len, owned)), "each lease has one owner"
        for replica in self.replicas:
            assert {id_: lease.origin for id_, lease in replica.catalog.leases.by_id.items()} == owners
            assert not any(lease.orphan for lease in replica.catalog.leases.by_id.values())
            for id_, n in owners.items():
                ours, theirs = (
                    full_lease_write(replica.catalog, id_),
                    full_lease_write(self.replicas[n].catalog, id_),
                )
                assert _comparable_fields(ours) == _comparable_fields(theirs)
            for uid in self.ended:
                assert replica.catalog.groups.get(uid) is None

    def teardown(self):
        self.deliver_all()
        self.wait(164)
        for replica in self.replicas:
            for name in (*CLIENTS, *self.operators):
                for n in range(REPLICAS):
                    replica.detach(name, f"{name}@{n}")
        self.wait(2410)
        self.deliver_all()
        for replica in self.replicas:
            assert replica.listed_instances() == {}
            assert replica.catalog.lease_count == 0, "no lease is left without an owner"


def _comparable_fields(write):
    return (write.version, write.kind, write.attached, sorted(write.put, key=lambda r: r.order))


TestReplicas = pytest.mark.thorough(ReplicatedCatalogMachine.TestCase)
TestReplicas.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)

"""Stateful tests that compare the catalog with a reference model and a follower under random commands.

The model (``tests/support/registry/catalog_oracle.py``) computes the expected lists from the commands. The
follower is a second catalog that applies the writes of the catalog under test, which is occasionally
restarted from its records.
"""

import math
from collections import defaultdict, deque

import msgspec
import pytest
import xxhash
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from tests.support.registry import catalog_oracle
from tests.support.registry.catalog import (
    SimulatedCatalog,
    an_entry,
    full_lease_write,
    key_of,
    result_or_error_code,
)
from tests.support.registry.catalog_oracle import CHECKER, OPERATOR, SESSION, Oracle

from rollbook.model.records import PersistentInstance, ServiceSettings
from rollbook.protocol import GonePod
from rollbook_common.program.pausable_computations import finish_steps
from rollbook_registry.naming.containers.staggered_index import PADDING
from rollbook_registry.naming.model.events import PodsEnded
from rollbook_registry.naming.model.leases import PERSISTENT_LEASE_ID, LeaseKind, http_lease_id
from rollbook_registry.naming.model.merge import group_key
from rollbook_registry.naming.model.record_kinds import (
    Namespace,
    NamespaceChange,
    Override,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.naming.quotas import Quotas
from rollbook_registry.naming.self_preservation import SelfPreservationLimits

SESSIONS = ("a", "b", "c")
OPERATORS = ("op1", "op2")
CHECKS = "checker/0"
PODS = ("u", "v")
SERVICES = ("orders", "invoices")
# Per-instance timeouts. They cover an instance that can become unhealthy several times before its removal
# deadline, and an instance that is removed before it would become unhealthy.
TIMINGS = [
    {},
    {"preserved.heart.beat.timeout": "2000"},
    {"preserved.heart.beat.timeout": "2000", "preserved.ip.delete.timeout": "60000"},
    {"preserved.ip.delete.timeout": "4000"},
]
HISTORY_LENGTH = 5
"""The number of earlier versions of each service from which deltas are verified."""

sessions = st.sampled_from(SESSIONS)
operators = st.sampled_from(OPERATORS)
pods = st.sampled_from(PODS)
# Use few distinct values, so that commands often target the same instance.
ports = st.sampled_from([1, 1, 2])
ips = st.sampled_from(["10.0.0.1", "10.0.0.1", "10.0.0.1", "10.0.0.2"])
services = st.sampled_from([SERVICES[0], *SERVICES])
own_entries = st.builds(
    an_entry,
    ports,
    ip=ips,
    service=services,
    cluster=st.sampled_from(["DEFAULT", "DEFAULT", "z"]),
    weight=st.sampled_from([1.0, 2.0]),
    owner=st.sampled_from(["", PODS[0], *PODS]),
    alive=st.sampled_from([None, True, False]),
    metadata=st.sampled_from(TIMINGS),
)
operator_entries = st.builds(
    an_entry,
    ports,
    ip=ips,
    service=services,
    owner=st.sampled_from([PODS[0], *PODS]),
    ready=st.sampled_from([None, True, False]),
    beats_required=st.booleans(),
    probed=st.booleans(),
)
defined_entries = st.builds(
    an_entry,
    ports,
    service=st.sampled_from(SERVICES),
    ephemeral=st.just(False),
    alive=st.sampled_from([True, False]),
)


class CatalogMachine(RuleBasedStateMachine):
    protected: SelfPreservationLimits | None = None
    quotas: Quotas | None = None

    def __init__(self):
        super().__init__()
        self.oracle = Oracle()
        self.state = SimulatedCatalog(protected=self.protected, quotas=self.quotas)
        self.follower = SimulatedCatalog(ordinal=1)
        self.epoch = 0
        self.terms: dict[str, int] = defaultdict(int)
        self.settings: dict = {}
        self.namespace_quota: Namespace | None = None
        self.past: dict = defaultdict(lambda: deque(maxlen=HISTORY_LENGTH))
        """The recent versions of each service, with the instance list at each version."""
        self.window = None

    # --- Client commands -------------------------------------------------------------------------------

    def lease(self, name):
        return self.state.catalog.get_lease(name)

    def expected_codes(self, lease, entries):
        """Return the acceptable error codes for a registration, where None means success."""
        if any(e.owner in self.oracle.ended_pods for e in entries):
            return {"pod_gone", "pod_terminating"}
        if self.exceeds_quota(lease, entries):
            return {"limit_reached"}
        return {None}

    def exceeds_quota(self, lease, entries):
        shown = self.oracle.shown()
        instances, names = self.oracle.new(lease, entries)
        known = {s.key for s in self.state.catalog.services}
        quotas = self.quotas or Quotas()
        limits = [(quotas.max_instances, quotas.max_services)]
        if self.namespace_quota is not None:
            limits.append((self.namespace_quota.max_instances, self.namespace_quota.max_services))
        return any(
            (most is not None and instances and len(shown) + len(instances) > most)
            or (names_most is not None and names - known and len(known | names) > names_most)
            for most, names_most in limits
        )

    @rule(name=sessions, term=st.integers(0, 5), holder=st.integers(0, 1))
    def attach(self, name, term, holder):
        held = self.oracle.of(name)
        attachment = self.state.attach(name, term=term, holder=f"{name}{holder}")
        assert attachment.term > max(self.terms[name], term)
        assert attachment.resumed is (bool(held) and name not in self.oracle.misinformed)
        self.terms[name] = attachment.term
        self.oracle.attach(name, SESSION, holder=f"{name}{holder}")

    @rule()
    def read_catalog_digest(self):
        """The catalog digest is computed lazily, so read it at random times instead of after every step."""
        assert self.state.catalog.catalog_digest == whole_digest(self.state.catalog)

    @rule(name=operators, ahead=st.integers(-1, 1))
    def attach_operator(self, name, ahead):
        epoch = self.epoch + ahead
        if epoch < self.epoch and self.state.catalog.operators.epoch < self.epoch:
            # A restarted registry can forget the epoch of an operator that registered nothing. The Kubernetes
            # Lease still records that epoch, so skip this case.
            return
        attachment, code = result_or_error_code(lambda: self.state.attach(name, operator=True, epoch=epoch))
        assert code == ("epoch_superseded" if ahead < 0 else None)
        if code:
            return
        self.terms[name] = attachment.term
        self.epoch = epoch
        self.oracle.attach(name, OPERATOR, holder=f"session of {name}", epoch=epoch)

    @rule(name=st.sampled_from([*SESSIONS, *OPERATORS]), holder=st.integers(0, 1))
    def detach(self, name, holder):
        who = f"session of {name}" if name in OPERATORS else f"{name}{holder}"
        self.state.detach(name, who)
        self.oracle.detach(name, who)

    @rule(name=sessions, entries=st.lists(own_entries, min_size=1, max_size=3), afresh=st.booleans())
    def register(self, name, entries, afresh):
        if afresh and name not in self.oracle.kinds:
            self.attach(name, 0, 0)
        self.enter(name, entries)

    @rule(name=operators, entries=st.lists(operator_entries, min_size=1, max_size=3), afresh=st.booleans())
    def register_operator_entries(self, name, entries, afresh):
        if afresh and name not in self.oracle.kinds:
            self.attach_operator(name, 0)
        self.enter(name, entries)

    def enter(self, name, entries):
        if name not in self.oracle.kinds:
            expected = {"lease_ended"}
        elif self.oracle.kinds[name][0] == OPERATOR and self.oracle.kinds[name][1] < self.epoch:
            expected = {"epoch_superseded"}
        else:
            expected = self.expected_codes(name, entries)
        _, code = result_or_error_code(lambda: self.state.register(name, *entries))
        assert code in expected
        if not code:
            self.oracle.register(name, entries)

    @rule(entry=own_entries)
    def register_http(self, entry):
        name = http_lease_id(entry.ref)
        expected = self.expected_codes(name, [entry])
        term, code = result_or_error_code(lambda: self.state.register_http(entry))
        assert code in expected
        if not code:
            assert term > self.terms[name]
            self.terms[name] = term
            self.oracle.register_http(name, entry)

    @rule(entry=own_entries)
    def send_http_heartbeat(self, entry):
        name = http_lease_id(entry.ref)
        known = (name, entry.ref) in self.oracle.said
        _, code = result_or_error_code(lambda: self.state.send_http_heartbeat(entry.ref))
        if known:
            assert code is None
            self.oracle.beat_http(name, entry.ref)
        else:
            pod_ended = {"pod_gone", "pod_terminating"}
            unknown = {"unknown_instance", "lease_ended"}
            assert code in (pod_ended if entry.owner in self.oracle.ended_pods else unknown)

    @rule(name=st.sampled_from([*SESSIONS, *OPERATORS]), behind=st.integers(0, 1), data=st.data())
    def send_heartbeat(self, name, behind, data):
        held = [s.entry.ref for s in self.oracle.of(name)]
        down = data.draw(st.sets(st.sampled_from(held))) if held else set()
        owner = self.lease(name).owner if self.lease(name) else ""
        _, code = result_or_error_code(
            lambda: self.state.send_heartbeat(name, term=self.terms[name] - behind, down=down)
        )
        if code:
            assert code in {"lease_ended", "pod_gone", "pod_terminating"}
            is_current = name in self.oracle.kinds and name not in self.oracle.misinformed
            assert behind or not is_current or owner in self.oracle.ended_pods
            if code == "lease_ended" and not behind and name in self.oracle.kinds:
                self.oracle.beat(name, down)  # The heartbeat still renews the remaining instances.
            return
        assert name in self.oracle.kinds
        assert name not in self.oracle.misinformed
        assert not behind
        self.oracle.beat(name, down)

    @rule(name=sessions, data=st.data())
    def deregister(self, name, data):
        held = [s.entry.ref for s in self.oracle.of(name)]
        if held:
            refs = data.draw(st.lists(st.sampled_from(held), max_size=2))
            self.state.deregister(name, *refs)
            self.oracle.deregister(name, refs)

    @rule(entry=own_entries, everyone=st.booleans())
    def delete(self, entry, everyone):
        before = set(self.oracle.said)
        gone = self.state.delete(entry.ref, operators=everyone)
        self.oracle.deregister_everywhere(entry.ref, operators=everyone)
        assert gone is (set(self.oracle.said) != before)

    @rule(name=st.sampled_from([*SESSIONS, *OPERATORS]))
    def release(self, name):
        self.state.release(name)
        self.oracle.release(name)

    @rule(name=operators)
    def synced(self, name):
        known = name in self.oracle.kinds
        current = known and self.oracle.kinds[name][1] == self.epoch
        _, code = result_or_error_code(lambda: self.state.synced(name))
        assert code == (None if current else "epoch_superseded" if known else "lease_ended")
        if current:
            self.oracle.synced(name)

    # Terminate pods rarely, so that the other rules still have pods to work with.
    @precondition(lambda self: len(self.oracle.ended_pods) < 1 or self.state.now > 200)
    @rule(uid=pods, how=st.sampled_from(["close", "fence", "fence with address"]))
    def end_pod(self, uid, how):
        if how == "close":
            self.state.close(uid)
            self.oracle.close(uid)
            return
        ips = ["10.0.0.1"] if "address" in how else []
        news = self.state.catalog.pods.pod_state(uid) != "fenced"
        self.state.fence(GonePod(uid=uid, ips=ips))
        self.oracle.fence(uid, ips if news else [])

    # --- Durable records and health check verdicts -----------------------------------------------------

    def apply_records(self, *records):
        self.state.apply_records(*records)
        self.follower.apply_records(*records)

    @rule(entry=defined_entries, deleted=st.booleans())
    def define(self, entry, deleted):
        definition = None if deleted else PersistentInstance(entry=entry)
        self.apply_records(PersistentInstanceChange(entry.ref, definition))
        self.oracle.definitions.pop(entry.ref, None)
        if definition:
            self.oracle.definitions[entry.ref] = definition

    @rule(
        entry=st.one_of(own_entries, operator_entries, defined_entries),
        override=st.sampled_from(
            [None, Override(enabled=False), Override(weight=5.0), Override(enabled=True)]
        ),
    )
    def override(self, entry, override):
        self.apply_records(OverrideChange(entry.ref, override))
        self.oracle.overrides.pop(entry.ref, None)
        if override:
            self.oracle.overrides[entry.ref] = override

    @rule(service=st.sampled_from([*SERVICES, "empty"]), threshold=st.sampled_from([None, 0.5, "deleted"]))
    def configure(self, service, threshold):
        found = None if threshold == "deleted" else ServiceSettings(protect_threshold=threshold)
        key = key_of(service)
        before = self.state.catalog.durable_records.protect_threshold(key)
        self.state.take()
        self.apply_records(ServiceSettingsChange(key, found))
        after = self.state.catalog.durable_records.protect_threshold(key)
        assert after == (found.protect_threshold if found else None)
        assert [c.service for c in self.state.changes()] == ([key] if after != before else [])
        self.settings[key] = found

    @precondition(lambda self: self.quotas is not None)
    @rule(most=st.sampled_from([None, 1, 2]), names=st.sampled_from([None, 1]))
    def set_namespace_quota(self, most, names):
        self.namespace_quota = Namespace(max_instances=most, max_services=names)
        self.apply_records(NamespaceChange("public", self.namespace_quota))

    @rule(entry=defined_entries)
    def verdict(self, entry):
        if CHECKS not in self.oracle.holders:
            self.state.attach(CHECKS, kind=LeaseKind.CHECKER)
            self.oracle.attach(CHECKS, CHECKER, holder=f"session of {CHECKS}")
        self.state.register(CHECKS, entry)
        self.oracle.register(CHECKS, [entry])

    @rule(entry=defined_entries)
    def remove_verdict(self, entry):
        self.state.deregister(CHECKS, entry.ref)
        self.oracle.deregister(CHECKS, [entry.ref])

    # --- Time ------------------------------------------------------------------------------------------

    @rule(ticks=st.sampled_from([1, 4, 20, 61, 121, 300]))
    def wait(self, ticks):
        for _ in range(ticks):
            self.tick()
        self.state.do(lambda c, now: finish_steps(c.clean_up_in_steps(now)))

    def tick(self):
        speaking = self.oracle.speaking()
        self.state.step()
        self.oracle.now = self.state.now
        overdue = {(s.lease, s.entry.ref) for s in self.oracle.overdue()}
        kept = {lease for lease, ref in overdue if ref in getattr(self.lease(lease), "entries", ())}
        self.check_expirations({lease for lease, _ in overdue}, kept, speaking)
        self.oracle.turn(self.state.now, kept=kept)

    def check_expirations(self, overdue, kept, speaking):
        """Assert that every overdue lease has expired, since self-preservation is disabled."""
        assert not kept

    # --- Restarts --------------------------------------------------------------------------------------

    @rule(records_first=st.booleans())
    def restart(self, records_first):
        """Restart the registry, keeping only its persisted state."""
        self.deliver()
        records = [
            *(PersistentInstanceChange(ref, d) for ref, d in self.oracle.definitions.items()),
            *(OverrideChange(ref, o) for ref, o in self.oracle.overrides.items()),
            *(ServiceSettingsChange(key, found) for key, found in self.settings.items()),
            *([NamespaceChange("public", self.namespace_quota)] if self.namespace_quota is not None else []),
        ]
        former = self.state
        self.state = SimulatedCatalog(protected=self.protected, quotas=self.quotas, now=former.now)
        self.state.disk.mark(tuple(former.disk.pods(former.now)), former.now)
        if records_first:
            self.state.apply_records(*records)
        self.state.restore(former.disk)
        if not records_first:
            self.state.apply_records(*records)
        self.oracle.restart()
        # A restarted registry does not remember operators whose leases have ended.
        held = [epoch for kind, epoch in self.oracle.kinds.values() if kind == OPERATOR]
        assert max(held, default=0) <= self.state.catalog.operators.epoch <= self.epoch
        # The restarted registry forgets operators that registered nothing, but the follower may remember
        # their initial sync. Epochs come from a Kubernetes Lease and never decrease.
        self.epoch = max(self.state.catalog.operators.epoch, self.follower.catalog.operators.synced_epoch)
        self.terms = defaultdict(int, {id_: w.term for id_, (_, w) in former.disk.leases.items()})
        self.past.clear()
        self.window = None
        before = self.follower.listed_instances()
        self.follower.orphan(0)
        assert self.follower.listed_instances() == before, "the follower must keep orphaned instances"

    @rule()
    def replace_follower(self):
        """Start a new follower from full lease records. It must reach the same state as its predecessor."""
        self.deliver()
        records = self.state.catalog.durable_records
        self.follower = SimulatedCatalog(ordinal=1)
        self.follower.apply_records(
            *(PersistentInstanceChange(ref, d) for ref, d in records.persistent_instances.items()),
            *(OverrideChange(ref, o) for ref, o in records.overrides.items()),
        )
        self.follower.mark(*self.state.catalog.pods.iterate_pod_records(self.state.now))
        for id_ in list(self.state.catalog.leases.own_lease_ids()):
            assert self.follower.apply_write(full_lease_write(self.state.catalog, id_), origin=0) == "taken"

    def deliver(self):
        writes, self.state.writes = self.state.writes, []
        self.follower.now = self.state.now
        for event in writes:
            if isinstance(event, PodsEnded):
                self.follower.mark(*event.pods)
            else:
                assert self.follower.apply_write(event, origin=0) == "taken"
        # There is no third replica whose writes about the same entries could still arrive.
        self.follower.do(lambda catalog, now: catalog.superseded.remove_unclaimed_entries(0, now))

    # --- Invariants ------------------------------------------------------------------------------------

    def held(self):
        leases = self.state.catalog.leases.by_id.values()
        return [(lease, ref, held) for lease in leases for ref, held in lease.entries.items()]

    @invariant()
    def lists_match_the_oracle(self):
        seen = {
            (service, key): {f: getattr(i, f) for f in catalog_oracle.FIELDS}
            for service, listed in self.state.listed_instances().items()
            for key, i in listed.items()
        }
        assert seen == self.oracle.shown()

    @invariant()
    def leases_match_the_oracle_and_silence_is_noticed_in_time(self):
        held = {
            (lease.id, ref): (lease.last_heartbeat_of(h), h.silent, h.down, h.proven, h.entry)
            for lease, ref, h in self.held()
            if lease.kind not in {LeaseKind.PERSISTENT, LeaseKind.CHECKER}
        }
        assert held == {
            name: (s.heard, s.silent, s.down, s.proven, s.entry)
            for name, s in self.oracle.said.items()
            if s.kind != CHECKER
        }
        leases = self.state.catalog.leases.by_id
        assert set(leases) - {PERSISTENT_LEASE_ID} == set(self.oracle.kinds), (set(leases), self.oracle.kinds)
        for lease in leases.values():
            assert (lease.holder is not None) is (lease.id in self.oracle.holders)
            assert lease.silent_count == sum(h.silent for h in lease.entries.values())
            if lease.kind is not LeaseKind.HTTP:
                assert {r for r, h in lease.entries.items() if h.down} == lease.down & set(lease.entries)

    @invariant()
    def follower_matches_catalog(self):
        self.deliver()
        assert self.follower.listed_instances() == self.state.listed_instances()
        ours, theirs = self.state.catalog, self.follower.catalog
        assert {i: full_lease_write(ours, i) for i in ours.leases.own_lease_ids()} == {
            i: full_lease_write(theirs, i) for i in theirs.leases.by_id if i != PERSISTENT_LEASE_ID
        }
        assert list(theirs.leases.own_lease_ids()) == []
        assert self.follower.writes == [] or all(isinstance(t, PodsEnded) for t in self.follower.writes)

    @invariant()
    def disk_matches_catalog(self):
        catalog = self.state.catalog
        on_disk = {id_: _sorted(w) for id_, (_, w) in self.state.disk.leases.items()}
        assert on_disk == {
            id_: _sorted(full_lease_write(catalog, id_)) for id_ in catalog.leases.own_lease_ids()
        }
        assert {p.uid for p in self.state.disk.pods(0.0)} == self.oracle.ended_pods

    @invariant()
    def deltas_from_an_older_list_lead_to_the_current_list(self):
        for service in self.state.catalog.services:
            service.start_change_log()
            for life, number, listed in self.past[service.key]:
                found = service.changes_since(number)
                if found is None:
                    assert life is not service
                    continue
                put, drop = found
                now = {**listed, **{i.key: i for i in put}}
                for key in drop:
                    now.pop(key, None)
                assert now == service.instances
            if not self.past[service.key] or self.past[service.key][-1][1] != service.version:
                self.past[service.key].append((service, service.version, dict(service.instances)))

    @invariant()
    def indexes_and_counts_match_entries(self):
        catalog = self.state.catalog
        by_group = defaultdict(set)
        addresses = defaultdict(set)
        for lease, ref, held in self.held():
            assert held.lease == lease.id
            assert held.entry.ref == ref
            assert held.ref is ref, "the entry and its key must share one reference object"
            by_group[group_key(ref)].add(held)
            addresses[ref.ip].add(group_key(ref))
        groups = catalog.groups._groups.keys() - PADDING
        assert {key: set(catalog.groups.get(key).entries) for key in groups} == by_group
        assert catalog.groups._at_address.keys() - PADDING == set(addresses)
        for ip, there in addresses.items():
            assert set(catalog.groups.groups_at_address(ip)) == there
        usage = catalog.services.namespace_usage("public")
        assert usage.instances == catalog.services.instance_count == len(self.oracle.shown())
        assert usage.services == len(catalog.services) == len(list(catalog.services))
        for namespace, counts in catalog.services.namespace_counts.items():
            listed = [i for s in catalog.services.services_in(namespace) for i in s.instances.values()]
            assert counts.healthy == sum(i.healthy for i in listed)
            assert counts.persistent == sum(not i.ephemeral for i in listed)
            assert counts.persistent_healthy == sum(i.healthy and not i.ephemeral for i in listed)
        for key, found in self.settings.items():
            assert found is None or catalog.get_service(key) is not None

    def teardown(self):
        for name in (*SESSIONS, *OPERATORS):
            lease = self.lease(name)
            if lease is not None:
                self.state.detach(name, lease.holder)
        records = self.state.catalog.durable_records
        self.state.deregister(CHECKS, *(s.entry.ref for s in self.oracle.of(CHECKS)))
        self.state.detach(CHECKS, f"session of {CHECKS}")
        self.apply_records(
            *(PersistentInstanceChange(ref, None) for ref in list(records.persistent_instances)),
            *(ServiceSettingsChange(key, None) for key in list(records.service_settings)),
        )
        for _ in range(4):
            self.state.wait(610.0)
        catalog = self.state.catalog
        assert self.held() == []
        assert set(catalog.leases.by_id) <= {CHECKS}
        assert (len(catalog.ended_leases._ended), catalog.ended_leases.removed_instances) == (0, {})
        assert (
            catalog.groups._groups.keys() - PADDING,
            catalog.groups._at_address.keys() - PADDING,
            catalog.groups.pending_merges,
            catalog.instance_lists._empty_services,
        ) == (set(), set(), {}, {})
        assert len(catalog.services) == 0
        assert catalog.catalog_digest == 0
        assert (catalog.services._service_digests, catalog.services._outdated_digests) == ({}, {})
        assert len(self.state.timer_wheel) == 0
        assert not any(self.state.mirror.values())


def whole_digest(catalog):
    digest = 0
    for service in catalog.services:
        if service.digest:
            digest ^= xxhash.xxh64_intdigest(f"{service.key} {service.digest}".encode())
    return digest


def _sorted(write):
    put = sorted(write.put, key=lambda r: r.order)
    return msgspec.structs.replace(write, put=put, reason="")


class SelfPreservationMachine(CatalogMachine):
    """Verify that self-preservation limits the number of leases that expire in each window."""

    protected = SelfPreservationLimits(share=0.5, floor=1, window=60.0)

    def check_expirations(self, overdue, kept, speaking):
        now, limits = self.state.now, self.protected
        # If a window kept a lease, the next window starts immediately, even if that lease has recovered.
        has_kept = self.window is not None and self.window.get("has_kept", False)
        if (overdue or has_kept) and (self.window is None or now >= self.window["ends"]):
            self.window = {"ends": now + limits.window, "leases": len(speaking), "spent": 0, "kept": set()}
        window = self.window
        if window is None:
            assert not kept
            return
        base = min(window["leases"], len(speaking) + window["spent"])
        allowed = max(limits.floor, math.floor(limits.share * base))
        gone = overdue - kept
        window["spent"] += len(gone)
        assert not gone or window["spent"] <= allowed
        assert kept <= window["kept"] or window["spent"] >= allowed, "kept a lease despite spare budget"
        window["kept"] = kept
        if kept:
            window["has_kept"] = True


class QuotaMachine(CatalogMachine):
    """Run the same rules with quotas low enough to be reached."""

    quotas = Quotas(max_instances=3, max_services=2)


TestCatalogMachine = pytest.mark.thorough(CatalogMachine.TestCase)
TestCatalogMachine.settings = settings(max_examples=80, stateful_step_count=40, deadline=None)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [10, pytest.param(30, marks=pytest.mark.thorough)])
@pytest.mark.parametrize(
    ("machine", "steps"),
    [(SelfPreservationMachine, 40), (QuotaMachine, 30)],
    ids=["self-preservation", "quotas"],
)
def test_catalog_with_limits(machine, steps, examples):
    run_state_machine_as_test(
        machine, settings=settings(max_examples=examples, stateful_step_count=steps, deadline=None)
    )

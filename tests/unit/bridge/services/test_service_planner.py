"""The rules that select copies, checked by example and on random networks of registries."""

import dataclasses
import random

import msgspec
import pytest

from rollbook.errors import Problem
from rollbook.model import Instance, check_metadata
from rollbook.model.identifiers import ServiceKey, format_instance_key
from rollbook_bridge.services.copy_repair import (
    MAX_REPAIRS,
    REJECTION_RETRY_INTERVAL,
    STABLE_TIME,
    Publication,
)
from rollbook_bridge.services.copy_rules import RemoteList, find_drift, is_service_selected
from rollbook_bridge.services.remote_connection_pool import send_accepted
from rollbook_common.nacos_client.copy_marks import (
    EXPORT_KEY,
    IMPORT_KEY,
    get_origin,
    mark_export,
    mark_import,
)

NACOS_SYNC = {"sourceClusterId": "third", "destClusterId": "west", "syncSource": "NACOS"}


def make(n, origin="", **fields):
    ip, cluster, owner = f"10.0.0.{n}", fields.get("cluster", "DEFAULT"), fields.get("owner", "")
    fields = {"port": 80, "metadata": {"sourceClusterId": origin} if origin else {}} | fields
    key = format_instance_key(ip=ip, port=fields["port"], cluster=cluster, owner=owner)
    return Instance(key=key, ip=ip, **fields)


def exported(n, origin="east", **fields):
    return mark_export(make(n, origin, **fields))


def imported(n, origin="west", **fields):
    return mark_import(make(n, origin, **fields))


def edited(instance, edit):
    """Apply the metadata that an edit of another instance has saved for the address."""
    return msgspec.structs.replace(instance, metadata=instance.metadata | edit.metadata)


def by_key(*instances):
    return {i.key: i for i in instances}


def listing(*instances, is_protected=False):
    remote = RemoteList()
    remote.update(instances, is_protected=is_protected)
    return remote


def imports(remote, *local, previous=()):
    selected = remote.select_imports(local, name="east", remote_name="west", previous=by_key(*previous))
    return list(selected.values())


def exports(remote, *local):
    return list(remote.select_exports(local, name="east").values())


def test_copy_omits_pod_specific_and_replica_specific_fields():
    values = {"cluster": "zone-a", "weight": 3.0}
    kept = {"v": "1", "preserved.register.source": "SPRING_CLOUD"}
    dropped = {"preserved.ip.delete.timeout": "5", "preserved.instance.id.generator": "snowflake"}
    pod = make(1, owner="uid", instance_id="pod-1", metadata=kept | dropped, **values)
    assert exports(listing(), pod) == [exported(1, metadata=kept | {"sourceClusterId": "east"}, **values)]
    assert imports(listing(pod)) == [imported(1, metadata=kept | {"sourceClusterId": "west"}, **values)]


@pytest.mark.parametrize(
    ("patterns", "is_selected"),
    [([("shop", "stock"), ("*", "ord*")], True), ([("shop", "stock")], False), ([("pay", "orders")], False)],
)
def test_a_service_is_selected_if_one_pattern_matches_its_group_and_name(patterns, is_selected):
    assert is_service_selected(ServiceKey("public", "shop", "orders"), patterns) == is_selected


def test_copies_of_bridges_and_instances_without_a_port_are_not_copied():
    others = make(1, "east"), make(2, "west"), make(3, "north"), make(4, port=0)
    assert imports(listing(*others)) == exports(listing(), *others) == []


def test_unhealthy_instances_are_imported_but_not_exported():
    assert imports(listing(make(1, healthy=False))) == [imported(1, healthy=False)]
    assert exports(listing(), make(1, healthy=False)) == []


@pytest.mark.parametrize("instance_id", ["", "10.0.0.1#80#DEFAULT#DEFAULT_GROUP@@orders", "custom"])
@pytest.mark.parametrize("origin", ["east", "north"])
def test_an_instance_that_inherits_the_edit_of_a_copy_is_native(instance_id, origin):
    remote = listing(edited(make(1, instance_id=instance_id), exported(1, origin)))
    assert imports(remote) == [imported(1)]
    assert exports(remote, make(1)) == []
    assert find_drift({}, remote.instances, "east") is None


@pytest.mark.parametrize("earlier", [imported(1), exported(1, "west")])
def test_a_local_instance_that_inherits_the_edit_of_a_copy_is_native(earlier):
    native = edited(make(1, instance_id="orders:80:10.0.0.1"), earlier)
    assert exports(listing(), native) == [exported(1)]
    assert imports(listing(make(1)), native) == []
    assert (get_origin(native), get_origin(earlier)) == ("", "west")


def test_imported_copies_are_not_copied_again_even_after_an_edit():
    for copy in imported(1), edited(imported(1), exported(1, "north")), make(1, "west"):
        assert exports(listing(), copy) == imports(listing(copy)) == []
        assert imports(listing(make(1)), copy) == [imported(1)]


@pytest.mark.parametrize(
    ("metadata", "has_key"),
    [({"v": "x" * 1000}, True), ({"v": "é" * 16370}, False), ({str(n): "" for n in range(1023)}, False)],
)
def test_the_import_key_never_pushes_metadata_over_the_rollbook_limit(metadata, has_key):
    (copy,) = imports(listing(make(1, metadata=metadata)))
    check_metadata(copy.metadata)
    assert (IMPORT_KEY in copy.metadata) == has_key


@pytest.mark.parametrize("earlier", [exported(1, "a"), make(1, metadata=NACOS_SYNC)])
def test_a_copy_that_inherits_the_edit_of_another_copy_keeps_its_origin(earlier):
    remote = listing(edited(exported(1), earlier))
    assert imports(remote) == []
    assert exports(remote, make(1)) == [exported(1)]
    assert find_drift(by_key(exported(1)), remote.instances, "east") is None


def test_a_copy_is_recognized_if_its_id_is_truncated_or_replaced_by_r_nacos():
    name = "n" * 253
    for copy in exported(1, name), msgspec.structs.replace(exported(1, name), instance_id="10.0.0.1#80"):
        assert len(copy.instance_id) <= 256
        assert imports(listing(copy)) == []
        assert find_drift(by_key(copy), [copy], name) is None


@pytest.mark.parametrize(("size", "has_key"), [(1010, True), (1011, False), (1024, False), (1025, True)])
def test_the_export_key_never_pushes_metadata_over_the_nacos_limit(size, has_key):
    (copy,) = exports(listing(), make(1, metadata={"v": "x" * (size - len("vsourceClusterIdeast"))}))
    assert (EXPORT_KEY in copy.metadata) == has_key


@pytest.mark.parametrize(
    "fields",
    [
        {"cluster": "other"},
        {"enabled": False},
        {"healthy": False, "enabled": False},
        {"healthy": False, "ready": False},
        {"healthy": False, "owner": "uid"},
        {"healthy": False, "ephemeral": False},
    ],
)
def test_an_address_that_registered_on_the_target_is_not_copied(fields):
    assert exports(listing(make(1, **fields)), make(1)) == imports(listing(make(1)), make(1, **fields)) == []


def test_only_a_usable_copy_is_listed_next_to_the_registration_of_a_killed_process():
    killed = make(1, healthy=False)
    assert exports(listing(killed), make(1)) == [exported(1)]
    assert imports(listing(make(1)), killed) == [imported(1)]
    for unusable in killed, make(1, enabled=False):
        assert exports(listing(killed), unusable) == imports(listing(unusable), killed) == []


@pytest.mark.parametrize(
    ("origin", "listed", "source", "is_imported"),
    [
        ("north", {}, {}, False),
        ("west", {}, {}, True),
        ("zenith", {}, {}, True),
        ("north", {"healthy": False}, {}, True),
        ("north", {"enabled": False}, {}, True),
        ("zenith", {}, {"healthy": False}, False),
        ("west", {}, {"healthy": False}, True),
        ("north", {"healthy": False}, {"healthy": False}, False),
        ("zenith", {"healthy": False}, {"healthy": False}, True),
    ],
)
def test_a_usable_copy_wins_and_then_the_origin_that_sorts_first(origin, listed, source, is_imported):
    selected = imports(listing(make(1, **source)), imported(1, origin, **listed))
    assert selected == ([imported(1, **source)] if is_imported else [])


@pytest.mark.parametrize(
    ("export", "is_imported"),
    [(exported(1, "west"), False), (exported(1, "west", healthy=False), True), (exported(1, "zenith"), True)],
)
def test_an_instance_that_the_remote_bridge_exports_is_not_also_imported(export, is_imported):
    assert imports(listing(make(1)), export) == ([imported(1)] if is_imported else [])


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        ({"enabled": False, "weight": 2.0}, {"healthy": False}),
        ({"healthy": False, "weight": 2.0}, {}),
        ({"metadata": {"v": "2"}}, {"weight": 2.0}),
        ({"metadata": {"v": "1"}}, {"metadata": {"v": "2"}}),
    ],
)
def test_versions_of_an_instance_rank_by_enabled_health_weight_and_metadata(worse, better):
    first = make(1, **worse)
    second = msgspec.structs.replace(make(1, **better), key=f"{first.key}~1f")
    expected = imports(listing(make(1, **better)))
    assert imports(listing(first, second)) == imports(listing(second, first)) == expected


def test_replicas_choose_the_same_version_of_an_instance_that_is_listed_twice():
    versions = [make(1, owner="old", healthy=False), make(1, owner="new"), make(1, owner="x", weight=0.5)]
    assert exports(listing(), *versions) == exports(listing(), *reversed(versions)) == [exported(1)]


def test_a_copy_from_nacos_sync_is_imported_unless_it_came_from_here():
    assert imports(listing(make(1, metadata=NACOS_SYNC))) == [imported(1)]
    assert imports(listing(make(1, metadata=NACOS_SYNC | {"sourceClusterId": "east"}))) == []
    assert exports(listing(), make(1, metadata=NACOS_SYNC)) == []


def test_nacos_sync_copy_does_not_resurrect_its_original():
    remote = listing(make(1, metadata=NACOS_SYNC))
    assert imports(remote, make(1)) == exports(remote, make(1)) == []
    assert imports(remote) == []


def test_a_copy_from_nacos_sync_is_an_echo_only_until_it_disappears():
    forwarded = make(1, metadata=NACOS_SYNC)
    remote = listing(forwarded)
    assert imports(remote, make(1)) == []
    remote.update([])
    assert imports(remote) == []
    remote.update([forwarded])
    assert imports(remote) == imports(remote, imported(1)) == imports(remote) == [imported(1)]


def test_the_bridge_takes_over_when_a_copy_from_nacos_sync_turns_unhealthy():
    assert exports(listing(make(1, metadata=NACOS_SYNC, healthy=False)), make(1)) == [exported(1)]


def test_the_last_known_health_applies_while_the_protection_threshold_is_reached():
    remote, down = listing(make(1), make(2), is_protected=True), imported(1, healthy=False)
    assert imports(remote, previous=[down]) == imports(remote, down) == [down, imported(2)]


def test_instances_are_retained_after_reconnecting_until_seen_or_expired():
    remote = listing(make(1), make(2))
    remote.retain(until=45)
    remote.update([make(1, weight=2.0)])
    remote.expire(44)
    assert imports(remote) == [imported(1, weight=2.0), imported(2)]
    remote.update([])
    assert imports(remote) == [imported(2)]
    remote.expire(45)
    assert imports(remote) == []


def test_copies_are_neither_retained_nor_taken_for_a_returning_instance():
    remote = listing(make(1), exported(2))
    remote.retain(until=45)
    remote.update([exported(1, "north")])
    assert imports(remote) == [imported(1)]
    remote.update([make(1)])
    remote.update([])
    assert remote.is_empty


def test_retained_instances_expire_even_if_the_remote_side_never_answers():
    remote = listing(make(1))
    assert not remote.is_empty
    remote.retain(until=45)
    assert not remote.is_empty
    remote.expire(45)
    assert (imports(remote), remote.is_empty) == ([], True)


def test_drift_lists_missing_doubled_and_stray_copies():
    missing, doubled, stray = (make(n, "east") for n in (1, 2, 3))
    target = [doubled, make(2, "east", weight=2.0), stray, make(4, "east", enabled=False)]
    drift = find_drift(by_key(missing, doubled), target, "east")
    assert drift == ([missing.key], [doubled.key], by_key(make(3, "east", enabled=False)), [])


def test_drift_ignores_overrides_and_the_copies_of_other_origins():
    published = by_key(make(1, "east"), make(2, "east", enabled=False))
    assert find_drift(published, [make(1, "east", weight=9.0), make(3, "north"), make(4)], "east") is None


@pytest.mark.slow
def test_a_hidden_copy_is_reported_after_one_repair_has_failed_and_repairs_stop():
    publication, copy = Publication(), make(1, "east")
    repairs = []
    for now in range(10_000):
        publication.record_drift(find_drift(by_key(copy), [], "east"), now)
        if publication.start_repair(now):
            repairs.append([reason for _, reason, _ in publication.list_problems()])
    assert repairs == [[], *[["hidden"]] * (MAX_REPAIRS - 1)]


def test_repairs_that_help_only_for_a_moment_stop_without_affecting_other_copies():
    publication, repairs = Publication(), 0
    lost = find_drift(by_key(make(1, "east")), [], "east")
    for now in range(1000):
        publication.record_drift(None, now)
        publication.record_drift(lost, now, is_urgent=True)
        repairs += bool(publication.start_repair(now))
    assert repairs == MAX_REPAIRS
    assert [reason for _, reason, _ in publication.list_problems()] == ["not_converging"]
    assert not publication.is_due(2000)

    publication.record_drift(find_drift(by_key(make(1, "east"), make(2, "east")), [], "east"), 2000)
    assert publication.start_repair(2010)

    publication.record_drift(None, 2011)
    publication.record_drift(lost, 2011 + STABLE_TIME, is_urgent=True)
    assert publication.start_repair(2011 + STABLE_TIME)


def test_repairs_resume_only_when_a_copy_is_republished():
    publication, wanted = Publication(), by_key(make(1, "east"))
    publication.copies = wanted
    publication.record_drift(find_drift(wanted, [], "east"), 0)
    for now in range(1000):
        publication.reset_repairs(wanted)
        publication.start_repair(now)
    assert not publication.is_due(2000)

    publication.copies = {}  # the instance was unhealthy for a moment, or the connection was lost
    publication.reset_repairs(wanted)
    assert publication.start_repair(2000)


def test_a_rejected_copy_is_offered_again_when_it_changes_or_after_a_while():
    publication, copy = Publication(), make(1, "east")
    for wanted, now in (by_key(make(1, "east", weight=2.0)), 1), (by_key(copy), REJECTION_RETRY_INTERVAL):
        publication.record_rejection(copy, Problem("bad_value", "no"), 0)
        assert publication.omit_rejected(by_key(copy), 1) == {}
        assert publication.omit_rejected(wanted, now) == wanted


@pytest.mark.parametrize("seed", range(20))
async def test_finding_rejected_instances_never_removes_a_good_one(seed):
    rng = random.Random(seed)
    listed = by_key(*(make(n) for n in rng.sample(range(40), 20)))
    wanted = by_key(*(make(n, weight=rng.choice([1.0] * 5 + [2.0, 13.0])) for n in rng.sample(range(40), 30)))
    good = {key: i for key, i in wanted.items() if i.weight != 13}
    accepted = [listed]

    async def send(batch):
        if any(i.weight == 13 for i in batch.values()):
            raise Problem("bad_value", "unlucky")
        assert batch.keys() >= good.keys() & listed.keys()
        accepted.append(batch)

    assert (await send_accepted(send, wanted, listed)).keys() == wanted.keys() - good.keys()
    assert accepted[-1] == good


@dataclasses.dataclass
class InstanceListModel:
    """One side's native instances and the batches that bridges have written to it."""

    native: dict = dataclasses.field(default_factory=dict)
    batches: dict = dataclasses.field(default_factory=dict)

    @property
    def instances(self):
        """As in Nacos and Rollbook, only identical instances are merged."""
        found = [*self.native.values(), *(i for batch in self.batches.values() for i in batch.values())]
        return [i for n, i in enumerate(found) if i not in found[:n]]


@dataclasses.dataclass(eq=False)
class PlanningBridge:
    """A bridge replica that only selects imports and exports, one read or write at a time."""

    local: InstanceListModel
    remote: InstanceListModel
    name: str
    remote_name: str
    local_list: list = dataclasses.field(default_factory=list)
    remote_list: RemoteList = dataclasses.field(default_factory=RemoteList)

    def read_local(self):
        self.local_list = self.local.instances

    def read_remote(self):
        self.remote_list.update(self.remote.instances)

    def write_local(self):
        self.local.batches[self] = self.remote_list.select_imports(
            self.local_list, name=self.name, remote_name=self.remote_name, previous={}
        )

    def write_remote(self):
        self.remote.batches[self] = self.remote_list.select_exports(self.local_list, name=self.name)


TOPOLOGIES = {
    "one bridge": [(0, 1)],
    "two remote sides": [(0, 1), (0, 2)],
    "shared remote side": [(0, 2), (1, 2)],
    "ring": [(0, 1), (1, 2), (2, 0)],
    "pointing at each other": [(0, 1), (1, 0)],
    "the same registry": [(0, 0)],
}


@pytest.mark.slow
@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(n, marks=pytest.mark.thorough) for n in range(5, 25))]
)
def test_random_changes_converge_without_loops_or_duplicates(topology, seed):
    rng, edges = random.Random(seed), TOPOLOGIES[topology]
    registries = [InstanceListModel() for _ in range(3)]
    steps = []
    for a, b in edges:
        # A bridge need not know the remote side by the name that it uses for itself.
        remote_name = rng.choice([f"name-{b}", f"host-{b}", f"other-{b}"])
        for _ in range(2):
            replica = PlanningBridge(registries[a], registries[b], f"name-{a}", remote_name)
            steps += replica.read_local, replica.read_remote, replica.write_local, replica.write_remote

    def settle():
        for _ in range(8):
            for step in rng.sample(steps, len(steps)):
                step()
        for n, registry in enumerate(registries):
            neighbors = [registries[a + b - n] for a, b in edges if n in {a, b}]
            expected = {i.ip for r in neighbors for i in r.native.values() if i.healthy}
            imported = [registries[b] for a, b in edges if a == n]
            expected |= {i.ip for r in (registry, *imported) for i in r.native.values()}
            # A healthy copy is also listed next to an unhealthy native instance.
            healthy = {i.ip for r in neighbors for i in r.native.values() if i.healthy}
            doubled = [i.ip for i in registry.native.values() if not i.healthy and i.ip in healthy]
            assert sorted(i.ip for i in registry.instances) == sorted([*expected, *doubled])
            for copy in (i for i in registry.instances if i.metadata):
                sources = [(i.weight, i.healthy) for r in neighbors if (i := r.native.get(copy.key))]
                assert (copy.weight, copy.healthy) in sources
                assert copy.healthy == any(healthy for _, healthy in sources)

    for _ in range(3):
        for _ in range(60):
            native = rng.choice(registries).native
            instance = make(rng.randrange(4), weight=rng.choice([1.0, 2.0]), healthy=rng.random() < 0.7)
            native[instance.key] = instance
            if rng.random() < 0.4:
                del native[instance.key]
            for step in rng.sample(steps, 3):
                step()
        settle()
    for registry in registries:
        registry.native.clear()
    settle()


def test_a_rejection_by_a_persistent_service_warns_that_the_instance_still_receives_traffic():
    publication = Publication()
    problem = Problem(
        "bad_value", "Current service db is persistent service, can't register ephemeral instance."
    )
    publication.record_rejection(Instance(key="127.0.0.1:1:DEFAULT", ip="127.0.0.1", port=1), problem, 0)

    [(_, reason, detail)] = publication.list_problems()

    assert reason == "rejected"
    assert all(text in detail for text in (problem.detail, "still receives traffic", "rollbook offline"))


@pytest.mark.parametrize("ephemeral", [True, False])
def test_a_copy_is_withdrawn_while_its_instance_is_offline_and_always_returns(ephemeral):
    publication = Publication()
    for enabled in [True, False] * (MAX_REPAIRS + 1):
        local = [make(1, enabled=enabled, ephemeral=ephemeral)]
        publication.copies = publication.omit_contested(by_key(*exports(listing(), *local)), local, 0)
        assert publication.copies == (by_key(exported(1)) if enabled else {})


@pytest.mark.parametrize("remedy", [{"weight": 0.0}, {"enabled": False}])
def test_an_edit_that_defeats_a_weight_of_zero_is_reported_until_it_is_corrected(remedy):
    publication, published, reports = Publication(), by_key(exported(1, weight=0.0)), []
    for now in range(200):
        publication.record_drift(find_drift(published, [exported(1)], "east"), now)
        if publication.start_repair(now):
            reports.append([reason for _, reason, _ in publication.list_problems()])
    assert reports == [[], *[["overridden"]] * (MAX_REPAIRS - 1)]

    publication.record_drift(find_drift(published, [exported(1, **remedy)], "east"), 200)
    assert not list(publication.list_problems())

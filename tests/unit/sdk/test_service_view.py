"""Tests for a subscriber's view of a service, which retains instances during a registry's initial sync."""

import msgspec
import pytest
from tests.support.registry.catalog import ORDERS

from rollbook import protocol
from rollbook.model import Instance
from rollbook.model.balancing_settings import DEFAULT_BALANCING, Balancing
from rollbook.model.digest import compute_instance_digest, compute_list_digest, format_digest
from rollbook.model.identifiers import format_instance_key
from rollbook.model.proxy_settings import DEFAULT_PROXY_SETTINGS, ProxySettings
from rollbook.model.traffic_split import Subset
from rollbook.service_view import InstanceChanges, RevisionMismatchError, ServiceView


def make_instance(n, *, owner="", port=8080, **fields):
    ip = f"10.0.0.{n}"
    key = format_instance_key(ip=ip, port=port, cluster="DEFAULT", owner=owner)
    return Instance(**{"key": key, "ip": ip, "port": port, "owner": owner, **fields})


def snapshot(revision, *instances, settled=True):
    return protocol.Snapshot(
        service="orders", revision=revision, settled=settled,
        digest=format_digest(compute_list_digest(instances)),
        instances=list(instances),
    )  # fmt: skip


def delta(base, revision, result, put=(), drop=()):
    return protocol.Delta(
        service="orders", base=base, revision=revision, put=list(put),
        digest=format_digest(compute_list_digest(result)),
        drop=[i.key for i in drop],
    )  # fmt: skip


def current(revision, *instances, settled=True):
    return protocol.Current(
        service="orders",
        revision=revision,
        settled=settled,
        digest=format_digest(compute_list_digest(instances)),
    )


def visible_instances(view):
    return {i.key: i for i in view.instances}


def by_key(*instances):
    return {i.key: i for i in instances}


@pytest.fixture
def view():
    return ServiceView(ORDERS)


A, B, C = make_instance(1), make_instance(2), make_instance(3)


def test_digest_depends_on_every_field_but_not_on_order():
    base = make_instance(1, metadata={"a": "1", "b": "2"})
    assert compute_instance_digest(base) == compute_instance_digest(
        make_instance(1, metadata={"b": "2", "a": "1"})
    )
    assert compute_list_digest([A, B]) == compute_list_digest([B, A])
    assert compute_list_digest([]) == 0
    assert format_digest(0) == "0" * 16
    different = {
        "key": "k", "ip": "10.0.0.9", "port": 9, "cluster": "c", "weight": 2.0, "enabled": False,
        "healthy": False, "ready": False, "alive": False, "unconfirmed": True, "ephemeral": False,
        "instance_id": "i", "owner": "o", "metadata": {"a": "1"},
    }  # fmt: skip
    # The algorithm is part of the protocol, so it cannot cover a field that older clients do not know.
    assert set(different) == set(Instance.__struct_fields__) - {"pod_zone"}
    for field, value in different.items():
        fields = {name: getattr(base, name) for name in Instance.__struct_fields__}
        assert compute_instance_digest(Instance(**{**fields, field: value})) != compute_instance_digest(
            base
        ), field


def test_snapshot_and_deltas_reproduce_the_registry_state(view):
    assert not view.known
    assert view.apply_snapshot(snapshot("b.1", A, B)) == InstanceChanges([A, B], [])
    assert view.known
    sick = make_instance(2, healthy=False)
    assert view.apply_delta(delta("b.1", "b.2", [sick, C], [sick, C], [A])) == InstanceChanges(
        [sick, C], [A.key]
    )
    assert visible_instances(view) == by_key(sick, C)
    assert (view.revision, view.digest) == ("b.2", format_digest(compute_list_digest([sick, C])))
    assert view.apply_snapshot(snapshot("b.3", B, C)) == InstanceChanges([B], [])


@pytest.mark.parametrize(
    "bad",
    [
        delta("b.0", "b.2", [A, B, C], [C]),
        delta("b.1", "b.2", [A, B], [C]),
        delta("b.1", "b.2", [B, C], [C, make_instance(2, healthy=False)], [A]),
        current("b.2", A),
    ],
    ids=["another base", "another digest", "put and drop", "current with another digest"],
)
def test_mismatching_frame_changes_nothing(view, bad):
    view.apply_snapshot(snapshot("b.1", A, B))
    with pytest.raises(RevisionMismatchError):
        view.apply_delta(bad) if isinstance(bad, protocol.Delta) else view.apply_current(bad)
    assert visible_instances(view) == by_key(A, B)
    assert (view.revision, view.digest) == ("b.1", format_digest(compute_list_digest([A, B])))


def test_current_updates_the_revision(view):
    view.apply_snapshot(snapshot("b.1", A))
    assert not view.apply_current(current("c.7", A))
    assert view.revision == "c.7"
    # The digest check is skipped if the registry sends no digest.
    view.apply_current(protocol.Current(service="orders", revision="c.8", settled=True))
    assert view.revision == "c.8"


def test_unknown_key_may_be_dropped(view):
    view.apply_snapshot(snapshot("b.1", A))
    assert view.apply_delta(delta("b.1", "b.2", [A], drop=[B])) == InstanceChanges([], [])
    assert view.revision == "b.2"


def test_unsettled_snapshot_retains_missing_instances(view):
    view.apply_snapshot(snapshot("b.1", A, B))
    assert view.apply_snapshot(snapshot("c.0", settled=False)) == InstanceChanges([], [])
    assert visible_instances(view) == by_key(A, B)
    # Retained instances are not part of the digest that is compared with the registry's.
    assert view.digest == format_digest(0)


def test_retained_instances_are_dropped_when_the_registry_is_settled(view):
    view.apply_snapshot(snapshot("b.1", A, B))
    view.apply_snapshot(snapshot("c.1", B, settled=False))
    assert view.drop_retained() == InstanceChanges([], [A.key])
    assert visible_instances(view) == by_key(B)
    assert view.settled


@pytest.mark.parametrize("way", ["snapshot", "current"])
def test_settled_response_drops_retained_instances(view, way):
    view.apply_snapshot(snapshot("b.1", A, B))
    view.apply_snapshot(snapshot("c.1", B, settled=False))
    frame = snapshot("c.2", B) if way == "snapshot" else current("c.2", B)
    assert getattr(view, f"apply_{way}")(frame) == InstanceChanges([], [A.key])


def test_delta_can_drop_a_retained_instance(view):
    view.apply_snapshot(snapshot("b.1", A, B))
    view.apply_snapshot(snapshot("c.1", settled=False))
    assert view.apply_delta(delta("c.1", "c.2", [], drop=[A])) == InstanceChanges([], [A.key])
    assert visible_instances(view) == by_key(B)


def test_retained_instances_of_a_gone_pod_are_dropped(view):
    owned, listed = make_instance(7, owner="u"), make_instance(8, owner="u")
    view.apply_snapshot(snapshot("b.1", owned, listed, B))
    view.apply_snapshot(snapshot("c.1", listed, settled=False))
    # Instances in the registry's snapshot stay until the registry removes them.
    assert view.drop_retained_of({"u"}) == InstanceChanges([], [owned.key])
    assert visible_instances(view) == by_key(listed, B)
    assert not view.drop_retained_of({"u"})


def test_instances_of_a_pod_reported_gone_before_are_not_retained(view):
    owned = make_instance(7, owner="u")
    view.apply_snapshot(snapshot("b.1", owned, B))
    view.reset_confirmation()
    assert not view.drop_retained_of({"u"})
    assert view.apply_snapshot(snapshot("c.0", settled=False)) == InstanceChanges([], [owned.key])
    assert visible_instances(view) == by_key(B)


def test_instance_that_returns_is_not_retained_any_more(view):
    view.apply_snapshot(snapshot("b.1", A, B))
    view.apply_snapshot(snapshot("c.1", settled=False))
    assert view.apply_delta(delta("c.1", "c.2", [A], [A])) == InstanceChanges([A], [])
    assert visible_instances(view) == by_key(A, B)
    assert view.drop_retained() == InstanceChanges([], [B.key])


@pytest.mark.parametrize("way", ["snapshot", "delta"])
def test_new_instance_at_the_same_address_replaces_a_retained_one(view, way):
    old, new = make_instance(1, owner="old"), make_instance(1, owner="new")
    view.apply_snapshot(snapshot("b.1", old, B))
    if way == "snapshot":
        change = view.apply_snapshot(snapshot("c.1", new, settled=False))
    else:
        view.apply_snapshot(snapshot("c.0", settled=False))
        change = view.apply_delta(delta("c.0", "c.1", [new], [new]))
    assert change == InstanceChanges([new], [old.key])
    assert visible_instances(view) == by_key(new, B)


def test_new_instance_at_another_port_replaces_nothing(view):
    view.apply_snapshot(snapshot("b.1", A))
    view.apply_snapshot(snapshot("c.1", make_instance(1, port=9), settled=False))
    assert visible_instances(view) == by_key(A, make_instance(1, port=9))


def test_cached_list_is_shown_until_the_registry_sends_another(view):
    view.restore_from_cache([A, B], "b.1")
    assert view.known
    assert visible_instances(view) == by_key(A, B)
    assert view.apply_snapshot(snapshot("c.1", B)) == InstanceChanges([], [A.key])


def test_additions_come_before_removals_in_a_rollout(view):
    view.apply_snapshot(snapshot("b.1", A))
    change = view.apply_delta(delta("b.1", "b.2", [B], [B], [A]))
    held = {A.key}
    for key in (i.key for i in change.put):
        held.add(key)
    assert held == {A.key, B.key}
    held -= set(change.drop)
    assert held == {B.key}


SETTINGS = {
    "protect_threshold": 0.5,
    "balancing": Balancing(split=(Subset(selector="version=v2", percent=0),)),
    "proxy": ProxySettings(timeout=3.0),
}
DEFAULTS = {"protect_threshold": None, "balancing": DEFAULT_BALANCING, "proxy": DEFAULT_PROXY_SETTINGS}


def read_settings(view):
    return {name: getattr(view, name) for name in SETTINGS}


def with_unknown_settings(frame):
    return msgspec.structs.replace(frame, settings_unknown=True)


@pytest.fixture
def retaining_view(view):
    """A view that has loaded settings from its disk cache, and whose registry has lost them."""
    view.restore_from_cache([A], "old.1", **SETTINGS)
    view.apply_snapshot(with_unknown_settings(snapshot("new.1", settled=False)))
    return view


def test_settings_are_retained_until_the_initial_sync_ends(retaining_view):
    retaining_view.apply_delta(with_unknown_settings(delta("new.1", "new.2", [A], put=[A])))
    retaining_view.apply_current(with_unknown_settings(current("new.2", A, settled=False)))
    assert read_settings(retaining_view) == SETTINGS
    retaining_view.drop_retained()
    assert read_settings(retaining_view) == DEFAULTS


@pytest.mark.parametrize("settings", [DEFAULTS, SETTINGS, SETTINGS | {"protect_threshold": 0.1}])
def test_known_settings_replace_retained_settings_and_outlast_the_initial_sync(retaining_view, settings):
    retaining_view.apply_delta(msgspec.structs.replace(delta("new.1", "new.2", []), **settings))
    assert read_settings(retaining_view) == settings
    retaining_view.drop_retained()
    assert read_settings(retaining_view) == settings


def test_retained_settings_survive_a_reconnection_until_the_next_list_arrives(retaining_view):
    retaining_view.reset_confirmation()
    retaining_view.drop_retained()
    assert read_settings(retaining_view) == SETTINGS
    retaining_view.apply_snapshot(snapshot("other.1"))
    assert read_settings(retaining_view) == DEFAULTS

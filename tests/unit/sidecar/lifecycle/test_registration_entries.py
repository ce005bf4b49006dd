import pytest

from rollbook.errors import Problem
from rollbook_sidecar.lifecycle import registration
from rollbook_sidecar.settings import SidecarSettings


def make(**fields):
    return SidecarSettings(registry=("r",), **{"service": "orders", "ports": "8080", **fields})


def entries(**fields):
    return make(**fields).make_entries(ip="10.0.0.7", host="machine")


def test_no_entries_without_a_service():
    settings = SidecarSettings(registry=("r",))
    assert settings.make_entries(ip="10.0.0.7", host="machine") == ()
    assert registration.list_registered_services(settings) == ()


def test_one_port_makes_one_entry_with_all_settings():
    (entry,) = entries(
        namespace="prod", group="blue", cluster="zone-a", weight=2.5, metadata="version=2", owner="uid-1"
    )
    assert (entry.service, entry.namespace, entry.group, entry.cluster) == (
        "orders",
        "prod",
        "blue",
        "zone-a",
    )
    assert (entry.ip, entry.port, entry.weight, entry.owner) == ("10.0.0.7", 8080, 2.5, "uid-1")
    assert entry.metadata == {"version": "2"}
    assert entry.ready is None
    assert entry.beats_required is False


def test_each_named_port_makes_an_entry_with_its_name():
    found = {e.port: e.metadata for e in entries(ports="http=8080,grpc=9090", metadata="version=2")}
    assert found == {
        8080: {"version": "2", "port-name": "http"},
        9090: {"version": "2", "port-name": "grpc"},
    }


def test_checked_entries_start_unhealthy():
    assert [e.alive for e in entries(health_check="tcp")] == [None]
    assert [e.alive for e in entries(health_check="http:/ready")] == [None]
    assert [e.alive for e in entries(health_check="none")] == [True]


def test_instance_id_has_the_host_or_pod_name():
    assert entries()[0].instance_id == "orders:8080:machine"
    assert entries(pod_name="orders-0")[0].instance_id == "orders:8080:orders-0"


def test_instance_id_template():
    (entry,) = entries(instance_id="{namespace}.{pod}@{node}", pod_name="p", node_name="n", namespace="prod")
    assert entry.instance_id == "prod.p@n"


def test_overlong_instance_id_is_rejected():
    with pytest.raises(Problem) as refused:
        entries(instance_id="{service}" * 50)
    assert "instance_id" in refused.value.field


def test_timings_are_nacos_metadata_in_milliseconds():
    (entry,) = entries(heartbeat_interval=0.5, unhealthy_after=1.5, remove_after=3.0)
    assert entry.metadata == {
        "preserved.heart.beat.interval": "500",
        "preserved.heart.beat.timeout": "1500",
        "preserved.ip.delete.timeout": "3000",
    }


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, None),
        ({"heartbeat_interval": 2.0}, 2.0),
        ({"unhealthy_after": 3.0}, 1.0),
        ({"heartbeat_interval": 2.0, "unhealthy_after": 3.0}, 1.0),
        ({"heartbeat_interval": 2.0, "unhealthy_after": 60.0}, 2.0),
    ],
)
def test_short_timings_need_frequent_heartbeats(fields, expected):
    assert registration.find_heartbeat_interval(make(**fields)) == expected

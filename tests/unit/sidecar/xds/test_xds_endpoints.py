"""Tests for converting instances to xDS endpoints, including parity with the sidecar's load balancer."""

import collections
import random
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rollbook import balance
from rollbook.model import Instance
from rollbook.model.balancing_settings import Balancing
from rollbook_sidecar.xds.core.endpoints import find_grpc_instances, group_into_subsets


def make_instance(ip="10.0.0.1", port=80, **fields):
    return Instance(key=f"{ip}:{port}:{fields.get('cluster')}", ip=ip, port=port, **fields)


def make_localities(instances, *, zone="", prefer_zone=0.0, protect_threshold=None):
    found, _ = find_grpc_instances(instances)
    subsets = group_into_subsets(
        found, protect_threshold=protect_threshold, zone=zone, prefer_zone=prefer_zone
    )
    return [locality for subset in subsets for locality in subset.localities]


def compute_shares(instances, **options):
    """Return the fraction of calls that a client sends to each address."""
    first = [each for each in make_localities(instances, **options) if each.priority == 0]
    total = sum(each.weight for each in first)
    return {a: each.weight / total / len(each.addresses) for each in first for a in each.addresses}


def draw_instances(weights, ports):
    return st.lists(
        st.builds(
            make_instance,
            port=ports,
            weight=weights,
            cluster=st.sampled_from(["east", "west", "north"]),
            healthy=st.booleans(),
            enabled=st.sampled_from([True, True, False]),
        ),
        max_size=10,
        unique_by=lambda i: i.key,
    )


@settings(deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(
    instances=draw_instances(st.sampled_from([0.0, 0.01, 0.5, 1.0, 3.0, 10_000.0]), st.integers(1, 100)),
    prefer_zone=st.sampled_from([0.0, 0.3, 0.8, 1.0]),
    threshold=st.sampled_from([None, 0.0, 0.5]),
)
def test_shares_equal_those_of_the_picker(instances, prefer_zone, threshold):
    instances = tuple({i.port: i for i in instances}.values())
    weighted = []
    balancer = balance.Balancer(
        balance.Surroundings(random.Random(0), lambda: 0.0, zone=lambda: "east"),
        Balancing(prefer_zone=prefer_zone),
        strategy=SimpleNamespace(pick=lambda offered, _: weighted.extend(offered)),
    )
    balancer.pick(balance.eligible(instances, threshold), instances)
    expected = {(i.ip, i.port): i.weight / sum(each.weight for each in weighted) for i in weighted}
    zone = "east" if prefer_zone else ""
    shares = compute_shares(instances, zone=zone, prefer_zone=prefer_zone, protect_threshold=threshold)
    assert shares == pytest.approx(expected, abs=1e-7)


@pytest.mark.slow
@settings(deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(instances=draw_instances(st.floats(0, 10_000), st.integers(0, 5)), prefer_zone=st.floats(0, 1))
def test_localities_meet_the_requirements_of_clients(instances, prefer_zone):
    localities = make_localities(instances, zone="east", prefer_zone=prefer_zone)
    addresses = [address for each in localities for address in each.addresses]
    assert sorted(addresses) == sorted({(i.ip, i.port) for i in balance.eligible(instances)})
    assert len({(each.zone, each.sub_zone) for each in localities}) == len(localities)
    totals = collections.Counter()
    for each in localities:
        assert each.weight > 0
        totals[each.priority] += each.weight
    assert sorted(totals) == list(range(len(totals)))
    assert all(total < 2**31 for total in totals.values())


def test_weights_of_a_large_service_do_not_overflow():
    instances = [make_instance(port=port, weight=10_000 - port / 7) for port in range(1, 5001)]
    assert sum(each.weight for each in make_localities(instances)) < 2**31


def test_duplicate_address_counts_once_with_its_highest_eligible_weight():
    instances = [
        make_instance(cluster="a", weight=3.0),
        make_instance(cluster="b", weight=2.0),
        make_instance(cluster="c", weight=9.0, healthy=False),
        make_instance(port=81),
    ]
    assert compute_shares(instances) == {("10.0.0.1", 80): 0.75, ("10.0.0.1", 81): 0.25}


@pytest.mark.parametrize(
    ("fields", "address"),
    [
        ({"ip": "fd00::1"}, ("fd00::1", 80)),
        ({"ip": "fd00::1%eth0"}, ("fd00::1", 80)),
        ({"ip": "::ffff:a00:1"}, ("10.0.0.1", 80)),
        ({"metadata": {"grpc-port": "1", "gRPC_port": "2"}}, ("10.0.0.1", 1)),
        ({"metadata": {"gRPC.port": " 65535 "}}, ("10.0.0.1", 65535)),
        ({"port": 0, "metadata": {"gRPC_port": "9090"}}, ("10.0.0.1", 9090)),
    ],
)
def test_grpc_address(fields, address):
    assert compute_shares([make_instance(**fields)]) == {address: 1.0}


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"ip": "db.example"}, "host names"),
        ({"ip": "fe80::1%eth0"}, "routable address"),
        *(
            ({"metadata": {"gRPC_port": text}}, "metadata.gRPC_port")
            for text in ("", "0", "-1", "65536", "grpc", "80.0", "²", "9" * 5000)
        ),
    ],
)
def test_unusable_instance_is_skipped_with_a_reason(fields, reason):
    bad, good = make_instance(**fields), make_instance(port=81)
    found, skipped = find_grpc_instances([bad, good])
    assert found == [good]
    assert reason in skipped[bad.key]


def test_port_named_grpc_excludes_the_other_named_ports_of_its_address():
    instances = [
        make_instance(port=8080, metadata={"port-name": "http"}),
        make_instance(port=9090, metadata={"port-name": "grpc"}),
        make_instance("10.0.0.2", 8080, metadata={"port-name": "http"}),
        make_instance("10.0.0.2", 9090, metadata={"port-name": "grpc"}, healthy=False),
        make_instance("10.0.0.3", 7070, metadata={"port-name": "api"}),
    ]
    assert compute_shares(instances) == {("10.0.0.1", 9090): 0.5, ("10.0.0.3", 7070): 0.5}

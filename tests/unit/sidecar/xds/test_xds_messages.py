"""The handwritten protobuf encoding, checked against Envoy's generated classes."""

import contextlib

import pytest
from envoy.config.cluster.v3.cluster_pb2 import Cluster
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.config.listener.v3.listener_pb2 import Listener
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import (
    HttpConnectionManager,
)
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rollbook.balance.outlier_detection import Rules
from rollbook_sidecar.xds.core import messages
from rollbook_sidecar.xds.core.endpoints import Locality

NAME = "订单" * 50  # long enough for lengths of several bytes

WEIGHTED = {
    "clusters": [{"name": "a", "weight": {"value": 10**9}}, {"name": "b", "weight": {"value": 1}}],
    "total_weight": {"value": 10**9 + 1},
}


@pytest.mark.parametrize(
    ("clusters", "action"),
    [({"a": 1}, {"cluster": "a"}), ({"a": 10**9, "b": 1}, {"weighted_clusters": WEIGHTED})],
)
def test_listener(clusters, action):
    listener, manager = Listener.FromString(messages.encode_listener(NAME, clusters)), HttpConnectionManager()
    assert listener.name == NAME
    assert listener.api_listener.api_listener.Unpack(manager)
    route = {"match": {"prefix": ""}, "route": action}
    host = {"name": NAME, "domains": ["*"], "routes": [route]}
    assert manager.route_config == type(manager.route_config)(name=NAME, virtual_hosts=[host])
    assert [each.typed_config.Is(Router.DESCRIPTOR) for each in manager.http_filters] == [True]


def test_cluster():
    source = {"ads": {}, "resource_api_version": "V3"}
    breakers = {"thresholds": [{"max_requests": {"value": 2**31 - 1}}]}
    expected = Cluster(
        name=NAME, type="EDS", eds_cluster_config={"eds_config": source}, circuit_breakers=breakers
    )
    assert Cluster.FromString(messages.encode_cluster(NAME, Rules(failures=0))) == expected


@pytest.mark.parametrize(("share", "percent"), [(0, 1), (0.29, 29), (1, 50)])
def test_outlier_detection(share, percent):
    rules = Rules(failures=7, ejection=12.5, share=share)
    detection = Cluster.FromString(messages.encode_cluster(NAME, rules)).outlier_detection
    assert detection == type(detection)(
        interval={"seconds": 5},
        base_ejection_time={"seconds": 12, "nanos": 500_000_000},
        max_ejection_time={"seconds": 300},
        max_ejection_percent={"value": percent},
        enforcing_success_rate={"value": 0},
        failure_percentage_threshold={"value": 85},
        enforcing_failure_percentage={"value": 100},
        failure_percentage_minimum_hosts={"value": 2},
        failure_percentage_request_volume={"value": 7},
    )


def test_endpoints():
    encoded = messages.encode_endpoints(NAME, [Locality("east", "w", 1, 10**9, [("fd00::1", 65535)])])
    address = {"socket_address": {"address": "fd00::1", "port_value": 65535}}
    locality = {
        "locality": {"zone": "east", "sub_zone": "w"},
        "lb_endpoints": [{"endpoint": {"address": address}}],
        "load_balancing_weight": {"value": 10**9},
        "priority": 1,
    }
    expected = ClusterLoadAssignment(cluster_name=NAME, endpoints=[locality])
    assert ClusterLoadAssignment.FromString(encoded) == expected


@pytest.mark.parametrize(("detail", "error"), [(None, None), ({}, ""), ({"code": -1, "message": "no"}, "no")])
def test_request_is_decoded_and_unknown_fields_are_skipped(detail, error):
    request = DiscoveryRequest(
        node={"id": "a", "user_agent_name": "go"},
        version_info="6",
        type_url="t",
        resource_names=[NAME, "b", "b"],
        response_nonce="7",
        error_detail=detail,
    )
    unknown = b"\x78\x96\x01" + b"\x79" + bytes(8) + b"\x7d" + bytes(4)
    decoded = messages.decode_request(unknown + request.SerializeToString())
    assert decoded == ("t", {NAME, "b"}, "7", error, "go", "6")


@pytest.mark.parametrize("data", [b"\x1a", b"\x1a\x02a", b"\x1a\x01\xff", b"\xff" * 11, b"\x0b", b"\x09a"])
def test_malformed_request_is_rejected(data):
    with pytest.raises(ValueError):
        messages.decode_request(data)


@settings(deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(st.binary())
def test_decoding_raises_no_other_error(data):
    with contextlib.suppress(ValueError):
        assert isinstance(messages.decode_request(data), messages.DiscoveryRequest)

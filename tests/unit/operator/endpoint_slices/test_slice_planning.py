"""Tests for planning EndpointSlice writes from a Service and its instances."""

import itertools
import random

import pytest
from tests.support.kubernetes.fake_endpoint_slices import list_endpoints, make_service

from rollbook.model import Instance
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_operator.core.resource_kinds import resource_name
from rollbook_operator.endpoint_slices.core.endpoints import EndpointBuilder
from rollbook_operator.endpoint_slices.core.planner import plan_writes
from rollbook_operator.endpoint_slices.core.service_annotations import ENDPOINTS_FROM, parse_service

SUFFIXES = itertools.count()
SPECIAL_IPV4 = ("127.0.0.1", "0.0.0.0", "169.254.7.7", "224.0.0.7", "240.0.0.7")
SPECIAL_IPV6 = ("::", "::1", "fe80::7%eth0", "ff02::7", "::ffff:7f00:1")


def instance(ip="10.0.0.1", port=8080, name="", **fields):
    key = f"{ip}:{port}:{fields.get('cluster')}"
    return Instance(key=key, ip=ip, port=port, metadata={"port-name": name} if name else {}, **fields)


def parse(service, rules=(), allowed=(), last_path=""):
    rules = NamespaceRules.parse_rules(rules, "")
    return parse_service(service, rules=rules, allowed_namespaces=allowed, last_path=last_path)


def annotated(**annotations):
    given = {f"rollbook.io/{key}": value for key, value in annotations.items()}
    return make_service(annotations={ENDPOINTS_FROM: "orders", **given})


def plan(instances, service=None, existing=(), threshold=None):
    service = service or make_service()
    desired = EndpointBuilder().build_endpoints(parse(service), instances, threshold)
    return plan_writes(
        resource_name(service),
        parse(service),
        groups=desired.groups,
        existing=existing,
        make_suffix=lambda: f"{next(SUFFIXES):08x}",
    )


def build(*arguments, **options):
    return [write.body for write in plan(*arguments, **options)]


def test_annotations_select_the_source_service():
    assert str(parse(annotated()).source) == "public/DEFAULT_GROUP@@orders"
    assert str(parse(annotated(register="true"), ["*=./*"]).source) == "shop/DEFAULT_GROUP@@orders"
    assert str(parse(annotated(namespace=" prod ", group="eu")).source) == "prod/eu@@orders"
    instances = [instance(f"10.0.0.{n}", cluster=cluster) for n, cluster in enumerate("abc", 1)]
    assert [e[0] for e in list_endpoints(build(instances, annotated(cluster="a, c")))] == [
        "10.0.0.1",
        "10.0.0.3",
    ]


@pytest.mark.parametrize(
    ("service", "text"),
    [
        (make_service(annotations={ENDPOINTS_FROM: ""}), "invalid annotation rollbook.io/endpoints-from"),
        (make_service(annotations={ENDPOINTS_FROM: "eu@@orders"}), "'@@'"),
        (make_service(annotations={"rollbook.io/endpoint-from": "orders"}), "unknown annotation"),
        (annotated(namspace="prod"), "unknown annotation rollbook.io/namspace"),
        (annotated(namespace="a b"), "invalid annotation rollbook.io/namespace"),
        (annotated(group=""), "invalid annotation rollbook.io/group"),
        (annotated(cluster="a,"), "invalid annotation rollbook.io/cluster"),
        (make_service(selector={"app": "orders"}), "remove spec.selector"),
        (make_service(type="ExternalName"), "ExternalName"),
    ],
)
def test_invalid_service_is_explained(service, text):
    assert parse(service).reason == "BadAnnotation"
    assert text in parse(service).note


@pytest.mark.parametrize("path", ["prod", "prod/eu", "prod/eu/a b", "prod/eu/orders/,"])
def test_a_damaged_record_of_the_last_source_is_not_used(path):
    assert "rollbook.io/namspace" in parse(annotated(namspace="prod"), last_path=path).note


def test_a_typo_does_not_hide_a_selector():
    service = annotated(namspace="prod")
    service["spec"]["selector"] = {"app": "orders"}
    assert "remove spec.selector" in parse(service, last_path="prod/eu/orders").note


def test_terminating_and_unrelated_services_are_ignored():
    terminating = make_service()
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    assert parse(terminating) is None
    assert parse(make_service(annotations={"rollbook.io/service": "a", "rollbook.io/other": "b"})) is None


def test_administrators_restrict_namespaces():
    assert "--endpoint-slices-namespaces" in parse(make_service(), allowed=["edge"]).note
    assert "--kubernetes-namespaces" in parse(annotated(namespace="bank"), ["*=./*"]).note
    assert parse(annotated(namespace="bank"), ["shop=bank/ord*"], ["shop"]).source.namespace == "bank"


@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        *[
            (instance(ip), "loopback, link-local, multicast, or reserved")
            for ip in (*SPECIAL_IPV4, *SPECIAL_IPV6)
        ],
        (instance("db.invalid"), "not a host name"),
        (instance("10.0.0.2", 0), "no port"),
        (instance("192.0.2.1"), "--endpoint-slices-networks"),
        (instance("::ffff:192.0.2.1"), "--endpoint-slices-networks"),
        (instance("fd00::1"), "ipFamilies do not include IPv6"),
        (instance("10.96.0.7"), "own cluster IP"),
        (instance("10.0.0.2", name="grpc"), "no Service port matches"),
    ],
)
def test_unusable_instance_is_skipped_without_affecting_others(bad, cause):
    service = parse(make_service(ipFamilies=["IPv4"], clusterIPs=["10.96.0.7"]))
    builder = EndpointBuilder(["10.0.0.0/8", "127.0.0.0/8", "fd00::/8"])
    desired = builder.build_endpoints(service, [bad, instance()])
    assert [list(group) for group in desired.groups.values()] == [["10.0.0.1"]]
    assert f"skipped 1 instance ({bad.url_host})" in desired.describe_skipped()
    assert cause in desired.describe_skipped()


def test_equivalent_addresses_become_one_endpoint_that_is_ready_if_any_instance_is():
    instances = [instance(healthy=False), instance("::ffff:a00:1"), instance(cluster="b", enabled=False)]
    slices = build([*instances, instance("FD00:0::1"), instance("fd00::1%eth0")])
    assert list_endpoints(slices) == [("10.0.0.1", "http", 8080), ("fd00::1", "http", 8080)]
    assert [(s["addressType"], len(s["endpoints"])) for s in slices] == [("IPv4", 1), ("IPv6", 1)]


@pytest.mark.parametrize(
    ("threshold", "publishes", "ready"), [(None, False, 1), (0.5, False, 1), (0.7, False, 2), (None, True, 2)]
)
def test_endpoint_readiness_reflects_instance_state(threshold, publishes, ready):
    states = [{}, {"healthy": False}, {"enabled": False}, {"weight": 0}]
    instances = [instance(f"10.0.0.{n}", **state) for n, state in enumerate(states, 1)]
    slices = build(instances, make_service(publishNotReadyAddresses=publishes), threshold=threshold)
    assert [e["conditions"]["ready"] for e in slices[0]["endpoints"]] == [n < ready for n in range(4)]


NAMED = [instance(port=8080, name="http"), instance(port=9090, name="grpc")]
UNNAMED = [instance(port=8080), instance(port=9090)]


@pytest.mark.parametrize(
    ("instances", "targets", "expected"),
    [
        (UNNAMED, {"": 80}, [("", 8080), ("", 9090)]),
        (UNNAMED, {"web": "http"}, [("web", 8080), ("web", 9090)]),
        (UNNAMED, {"web": 8080, "rpc": 9090, "metrics": 9100}, [("rpc", 9090), ("web", 8080)]),
        (UNNAMED[:1], {"a": "http", "b": "http"}, [("a", 8080), ("b", 8080)]),
        (NAMED, {"web": "http", "rpc": "grpc"}, [("rpc", 9090), ("web", 8080)]),
        (NAMED, {"http": 80, "grpc": 81}, [("grpc", 9090), ("http", 8080)]),
        (NAMED, {"": 9090}, [("", 9090)]),
        (NAMED, {"http": 9090}, [("http", 8080)]),
        (NAMED, {"http": "grpc"}, [("http", 9090)]),
        (NAMED, {"": 80}, []),
    ],
)
def test_service_ports_select_instances(instances, targets, expected):
    service = make_service(ports=[{"name": n, "port": 1, "targetPort": t} for n, t in targets.items()])
    assert [endpoint[1:] for endpoint in list_endpoints(build(instances, service))] == expected
    assert bool(EndpointBuilder().build_endpoints(parse(service), instances).skipped) is not bool(expected)


def test_slices_describe_their_service():
    ports = [
        {"name": "tcp", "port": 53, "appProtocol": "dns"},
        {"name": "udp", "port": 53, "protocol": "UDP"},
    ]
    service = make_service("x" * 63, uid="u", labels={"team": "a"}, ports=ports, clusterIP="None")
    four, six = build([instance(), instance("fd00::")], service)
    assert four["metadata"].pop("name").startswith("x" * 63 + "-")
    assert four["metadata"] == {
        "namespace": "shop",
        "labels": {
            "team": "a",
            "kubernetes.io/service-name": "x" * 63,
            "endpointslice.kubernetes.io/managed-by": "endpoint-slices.rollbook.io",
            "service.kubernetes.io/headless": "",
        },
        "annotations": {"status.rollbook.io/source": "public/DEFAULT_GROUP/orders"},
        "ownerReferences": [
            {"apiVersion": "v1", "kind": "Service", "name": "x" * 63, "uid": "u", "controller": True}
        ],
    }
    assert four["ports"] == [
        {"name": "tcp", "port": 8080, "protocol": "TCP", "appProtocol": "dns"},
        {"name": "udp", "port": 8080, "protocol": "UDP"},
    ]
    assert four["endpoints"][0]["hostname"] == "10-0-0-1"
    assert six["endpoints"][0]["hostname"] == "fd00" + "-0000" * 7


def test_a_slice_records_a_new_source_and_keeps_other_annotations():
    (item,) = build([instance(cluster="a")])
    item["metadata"]["annotations"]["team"] = "a"
    assert plan([instance(cluster="a")], existing=[item]) == []
    (item,) = build([instance(cluster="a")], annotated(group="eu", cluster="b,a"), [item])
    assert item["metadata"]["annotations"] == {
        "status.rollbook.io/source": "public/eu/orders/a,b",
        "team": "a",
    }


def test_a_headless_service_needs_no_ports():
    (item,) = build(NAMED, make_service(ports=None, clusterIP="None"))
    assert (item["ports"], len(item["endpoints"])) == ([], 1)


@pytest.mark.slow
def test_each_change_to_a_large_service_rewrites_one_slice():
    rng = random.Random(1)
    spare = [f"10.0.{n // 250}.{n % 250 + 1}" for n in range(1100)]
    instances = [instance(spare.pop()) for _ in range(1050)]
    slices = {item["metadata"]["name"]: item for item in build(instances)}
    assert sorted(len(item["endpoints"]) for item in slices.values()) == [50, *[100] * 10]
    for step in range(12):
        rng.shuffle(instances)
        assert plan(instances, existing=slices.values()) == []
        old, new = instances.pop(), instance(spare.pop())
        instances += [[], [new], [old, new], [instance(old.ip, healthy=not old.healthy)]][step % 4]
        (write,) = plan(instances, existing=slices.values())
        slices[write.body["metadata"]["name"]] = write.body
        assert [e[0] for e in list_endpoints(slices.values())] == sorted(i.ip for i in instances if i.healthy)


def test_duplicate_slices_are_emptied_and_deletions_come_last():
    kept, duplicate = [*build([instance()]), *build([instance()])]
    (duplicate,) = build([instance()], existing=[kept, duplicate])
    assert duplicate["endpoints"] == []
    assert plan([instance()], existing=[kept, duplicate]) == [("delete", duplicate)]
    assert [w.operation for w in plan([instance(port=1)], existing=[duplicate, kept])] == [
        "create",
        "update",
        "delete",
    ]


def test_a_service_without_instances_keeps_one_empty_slice():
    emptied = build([], existing=build([instance(port=1), instance(port=2)]))
    assert [item["endpoints"] for item in emptied] == [[], []]
    assert plan([], existing=emptied) == [("delete", emptied[1])]
    assert plan([], existing=emptied[:1]) == []

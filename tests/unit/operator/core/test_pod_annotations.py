"""Parsing of pod annotations."""

import ipaddress

import pytest

from rollbook_common.kubernetes.pod_service_and_ports import InstancePort
from rollbook_operator.core.pod_annotations import (
    KNOWN_ANNOTATIONS,
    AnnotationProblem,
    PodConfig,
    has_rollbook_annotations,
    parse_annotations,
)

BASE = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}


def read(pod, annotations=None, *, without=(), **more):
    given = {k: v for k, v in (BASE | (annotations or {})).items() if k not in without}
    return parse_annotations(pod(annotations=given, **more))


def only_problem(result):
    assert isinstance(result, list), result
    (problem,) = result
    return problem


def test_missing_annotations_have_defaults(pod):
    config = read(pod)
    assert config == PodConfig(register=True, service="orders", ports=(InstancePort("", 8080),))
    assert (config.namespace, config.group, config.weight) == ("public", "DEFAULT_GROUP", 1.0)
    assert config.instance_id == "{service}:{port}:{pod}"


def test_all_annotations_are_parsed(pod):
    config = read(
        pod,
        {
            "rollbook.io/namespace": "prod",
            "rollbook.io/group": "G1",
            "rollbook.io/cluster": "zone-1",
            "rollbook.io/weight": "0.5",
            "metadata.rollbook.io/version": "2",
            "rollbook.io/instance-id": "{service}@{node}",
            "rollbook.io/preferred-networks": "10.0.0.0/8, fd00::/8",
            "rollbook.io/health-check": "http:/ready",
            "rollbook.io/heartbeat-interval": "500ms",
            "rollbook.io/unhealthy-after": "3",
            "rollbook.io/remove-after": "1m",
            "rollbook.io/subscribe": "stock, G@@users, ns/G@@mail",
            "rollbook.io/inject": "false",
            "rollbook.io/drain-timeout": "20s",
            "rollbook.io/linger": "0s",
            "rollbook.io/configs": "app.yaml, prod/DB/main.yaml=db.yaml?",
            "rollbook.io/configs-path": "/config/",
            "rollbook.io/configs-containers": "app, worker",
            "rollbook.io/configs-reload": "http://localhost:8080/actuator/refresh",
        },
    )
    assert config == PodConfig(
        register=True,
        inject=False,
        service="orders",
        ports=(InstancePort("", 8080),),
        namespace="prod",
        group="G1",
        cluster="zone-1",
        weight=0.5,
        metadata={
            "version": "2",
            "preserved.heart.beat.interval": "500",
            "preserved.heart.beat.timeout": "3000",
            "preserved.ip.delete.timeout": "60000",
        },
        instance_id="{service}@{node}",
        preferred_networks=(ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_network("fd00::/8")),
        health_check="http:/ready",
        heartbeat_interval=0.5,
        unhealthy_after=3.0,
        remove_after=60.0,
        subscribe=("stock", "G@@users", "ns/G@@mail"),
        drain_timeout=20.0,
        linger=0.0,
        configs=("app.yaml", "prod/DB/main.yaml=db.yaml?"),
        configs_path="/config",
        configs_containers=("app", "worker"),
        configs_reload="http://localhost:8080/actuator/refresh",
    )


@pytest.mark.parametrize(
    ("labels", "service"),
    [
        ({"app.kubernetes.io/name": "shop", "app": "x"}, "shop"),
        ({"app": "x"}, "x"),
    ],
)
def test_service_comes_from_labels_without_an_annotation(pod, labels, service):
    assert read(pod, without=["rollbook.io/service"], labels=labels).service == service


def test_missing_service_names_the_annotation(pod):
    problem = only_problem(read(pod, without=["rollbook.io/service"], labels={}))
    assert problem.annotation == "rollbook.io/service"
    assert "app.kubernetes.io/name, app" in problem.accepted


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("8080", (InstancePort("", 8080),)),
        ("http", (InstancePort("", 8080),)),
        ("http=8080,grpc=9090", (InstancePort("http", 8080), InstancePort("grpc", 9090))),
        ("web = http , 1 = 9090".replace(" ", ""), (InstancePort("web", 8080), InstancePort("1", 9090))),
        ("http=http, grpc=9090", (InstancePort("http", 8080), InstancePort("grpc", 9090))),
    ],
)
def test_ports_are_numbers_names_or_lists(pod, text, ports):
    assert read(pod, {"rollbook.io/port": text}).ports == ports


@pytest.mark.parametrize(
    "text",
    [
        "",
        "0",
        "65536",
        "99999999999999999999",
        "-1",
        "8080,9090",
        "http=8080,grpc=",
        "=80",
        "a=1,a=2",
        "a=1,b=1",
    ],
)
def test_invalid_ports_are_rejected(pod, text):
    problem = only_problem(read(pod, {"rollbook.io/port": text}))
    assert (problem.annotation, problem.value) == ("rollbook.io/port", text)


def test_unknown_port_name_error_lists_the_declared_names(pod):
    problem = only_problem(read(pod, {"rollbook.io/port": "grpc"}))
    assert problem.accepted.endswith("(declared port names: http)")


def test_named_ports_of_native_sidecars_are_resolved(pod):
    init = [
        {"name": "s", "restartPolicy": "Always", "ports": [{"name": "admin", "containerPort": 1}]},
        {"name": "i", "ports": [{"name": "gone", "containerPort": 2}]},
    ]
    assert read(pod, {"rollbook.io/port": "admin"}, spec__initContainers=init).ports == (InstancePort("", 1),)
    assert isinstance(read(pod, {"rollbook.io/port": "gone"}, spec__initContainers=init), list)


def test_port_defaults_to_the_only_declared_tcp_port(pod):
    assert read(pod, without=["rollbook.io/port"]).ports == (InstancePort("", 8080),)
    udp = [{"ports": [{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 80}]}]
    assert read(pod, without=["rollbook.io/port"], spec__containers=udp).ports == (InstancePort("", 80),)


@pytest.mark.parametrize("ports", [[], [{"containerPort": 1}, {"containerPort": 2}]])
def test_port_is_required_unless_exactly_one_is_declared(pod, ports):
    result = read(pod, without=["rollbook.io/port"], spec__containers=[{"ports": ports}])
    problem = only_problem(result)
    assert problem.annotation == "rollbook.io/port"
    assert f"the pod declares {len(ports)} TCP ports" in problem.accepted


@pytest.mark.parametrize(
    ("name", "value", "accepted"),
    [
        ("register", "yes", '"true" or "false"'),
        ("inject", "True", '"true" or "false"'),
        ("service", "a b", "without whitespace"),
        ("service", "", "without whitespace"),
        ("namespace", "a.b", "letters, digits"),
        ("group", "a b", "letters, digits"),
        ("cluster", "a_b", "letters, digits"),
        ("weight", "heavy", "a number between 0 and 10000"),
        ("weight", "nan", "a number between 0 and 10000"),
        ("weight", "10001", "a number between 0 and 10000"),
        ("instance-id", "{uid}", "{service}"),
        ("instance-id", "{service", "{service}"),
        ("instance-id", "{service!r}", "{service}"),
        ("instance-id", "{port:>9}", "{service}"),
        ("instance-id", "", "1 to 256 characters"),
        ("preferred-networks", "10.0.0.0/40", "10.0.0.0/8"),
        ("health-check", "http", "http:/path"),
        ("health-check", "http:/a b", "http:/path"),
        ("health-check", "http://localhost/x", "http:/path"),
        ("health-check", "https:/x", "http:/path"),
        ("heartbeat-interval", "fast", "500ms, 15s or 2m"),
        ("unhealthy-after", "0s", "at least 1ms"),
        ("remove-after", "25h", "at most 24h"),
        ("subscribe", "a b", "[namespace/][group@@]name"),
        ("subscribe", "/orders", "[namespace/][group@@]name"),
        ("drain-timeout", "2h", "at most 1h"),
        ("linger", "-1s", "500ms, 15s or 2m"),
        ("heartbeat-interval", "1e3", "500ms, 15s or 2m"),
        ("configs", "", "dataId or namespace/group/dataId"),
        ("configs", "DB/main.yaml", "dataId or namespace/group/dataId"),
        ("configs", "a b", "letters, digits"),
        ("configs", "app.yaml=../x", "a relative path"),
        ("configs", "app.yaml=/etc/x", "a relative path"),
        ("configs", "app.yaml=..data", "a relative path"),
        ("configs", "app.yaml,p/g/app.yaml", "unique file names"),
        ("configs", "a,b=a/b", "as both a file and a directory"),
        ("configs-path", "config", "an absolute path"),
        ("configs-path", "/", "an absolute path"),
        ("configs-path", "/a/../b", "an absolute path"),
        ("configs-containers", "App", "container names"),
        ("configs-reload", "http://example.com/refresh", "http://localhost:PORT/PATH"),
        ("configs-reload", "https://localhost/refresh", "http://localhost:PORT/PATH"),
        ("configs-reload", "signal:KILL", "HUP"),
        ("configs-reload", "signal:HUP:/run/app.pid", "HUP"),
    ],
)
def test_error_for_an_invalid_value_shows_the_annotation_and_expected_format(pod, name, value, accepted):
    problem = only_problem(read(pod, {f"rollbook.io/{name}": value}))
    assert (problem.annotation, problem.value) == (f"rollbook.io/{name}", value)
    assert accepted in problem.accepted
    shown = repr(value) if value else "(missing or empty)"
    assert str(problem).startswith(f"invalid annotation rollbook.io/{name} {shown}: must be ")


def test_all_invalid_annotations_are_reported(pod):
    result = read(pod, {"rollbook.io/weight": "x", "rollbook.io/linger": "y", "rollbook.io/prot": "80"})
    assert {p.annotation for p in result} == {"rollbook.io/weight", "rollbook.io/linger", "rollbook.io/prot"}


@pytest.mark.parametrize(
    ("unknown", "hint"),
    [
        ("rollbook.io/prot", "did you mean rollbook.io/port?"),
        ("rollbook.io/Service", "did you mean rollbook.io/service?"),
        ("rollbook.io/xyz", "check the spelling (supported: rollbook.io/register"),
    ],
)
def test_unknown_annotation_suggests_the_nearest_known_one(pod, unknown, hint):
    problem = only_problem(read(pod, {unknown: "1"}))
    assert problem.annotation == unknown
    assert str(problem).startswith(f"unknown annotation {unknown}: {hint}")


def test_unrelated_annotations_are_ignored(pod):
    assert isinstance(read(pod, {"prometheus.io/port": "x", "xrollbook.io/port": "x"}), PodConfig)
    assert not has_rollbook_annotations({"prometheus.io/port": "x", "xrollbook.io/port": "x"})
    assert has_rollbook_annotations({"rollbook.io/anything": ""})
    assert has_rollbook_annotations({"metadata.rollbook.io/version": ""})


@pytest.mark.parametrize(
    ("timings", "blamed"),
    [
        ({"unhealthy-after": "30s", "remove-after": "15s"}, "unhealthy-after"),
        ({"heartbeat-interval": "15s", "unhealthy-after": "15s"}, "heartbeat-interval"),
    ],
)
def test_timings_are_checked_against_each_other(pod, timings, blamed):
    problem = only_problem(read(pod, {f"rollbook.io/{k}": v for k, v in timings.items()}))
    assert problem.annotation == f"rollbook.io/{blamed}"


def test_oversized_metadata_error_states_the_limits(pod):
    many = {f"metadata.rollbook.io/k{n}": "v" for n in range(1025)}
    assert "at most 1024 pairs and 32768 bytes" in only_problem(read(pod, many)).accepted
    assert only_problem(read(pod, {"metadata.rollbook.io/k": "v" * 33_000})).value == "1 pair, 33001 bytes"


def test_nacos_timing_keys_are_milliseconds(pod):
    key = "metadata.rollbook.io/preserved.heart.beat.timeout"
    assert read(pod, {key: "3000"}).metadata == {"preserved.heart.beat.timeout": "3000"}
    assert only_problem(read(pod, {key: "3s"})).annotation == key


def test_pod_that_does_not_register_needs_no_service_or_port(pod):
    config = parse_annotations(
        pod(annotations={"rollbook.io/inject": "true"}, labels={}, spec__containers=[])
    )
    assert config == PodConfig(inject=True)
    problem = only_problem(
        parse_annotations(pod(annotations={"rollbook.io/inject": "true", "rollbook.io/port": "x"}))
    )
    assert problem.annotation == "rollbook.io/port"


def test_empty_pod_is_parsed():
    assert parse_annotations({}) == PodConfig()


def test_long_values_are_shortened_in_messages():
    assert "x" * 81 not in str(AnnotationProblem("a", "x" * 200, "b"))


def test_known_annotations_are_unique():
    assert len(set(KNOWN_ANNOTATIONS)) == len(KNOWN_ANNOTATIONS)

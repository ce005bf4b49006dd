"""Tests for pods in several services, from the annotations to the sidecar and the registry."""

import asyncio
import dataclasses
import json

import jsonpatch
import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.network.ports import free_port
from tests.support.registry.servers import starter

from rollbook.errors import Problem
from rollbook.events import Confirmed, Rejected
from rollbook.model.identifiers import ServiceKey
from rollbook_cli.diagnose.pod_comparison import (
    CatalogInstance,
    find_drift,
    format_drift_table,
    summarize_pod,
)
from rollbook_common.kubernetes.extra_services import MAX_EXTRA_SERVICES, MAX_VALUE_BYTES
from rollbook_common.kubernetes.pod_namespace import read_sidecar_environment
from rollbook_common.kubernetes.pods import NOT_LISTED_KEY, REGISTERED_CONDITION
from rollbook_operator.core.desired_state import compute_desired_state
from rollbook_operator.core.service_registrations import ServiceRegistrations
from rollbook_operator.webhook.core.injection import InjectedSidecarSettings, inject_sidecar
from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.lifecycle.health_checks import list_check_targets
from rollbook_sidecar.lifecycle.registration import list_registered_services
from rollbook_sidecar.settings import SidecarSettings

MAIN = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}
WEBHOOK = InjectedSidecarSettings(
    image="sidecar", pull_policy="Never", registry="127.0.0.1", audience="rollbook", resources={}
)


def pod_with(services, more=None, **fields):
    extras = {f"services.rollbook.io/{name}": value for name, value in services.items()}
    return make_pod("a", annotations=MAIN | extras | (more or {}), **fields)


def admit(pod):
    return jsonpatch.apply_patch(pod, inject_sidecar(pod, WEBHOOK, "secret").patch)


def sidecar_of(pod):
    variables = read_sidecar_environment(pod)
    fields = ("service", "ports", "namespace", "group", "metadata", "extra_services", "health_check")
    given = {f: variables[name] for f in fields if (name := f"ROLLBOOK_{f.upper()}") in variables}
    return SidecarSettings(
        registry=("127.0.0.1",), **{field: text.replace("$$", "$") for field, text in given.items()}
    )


def endpoints(entries):
    return sorted((entry.service, entry.port) for entry in entries)


async def observe(rig, pod):
    rig.controller.observe_pod(pod)
    await rig.controller.wait_until_idle()
    return rig.controller.pods["uid-a"].entries


def test_each_service_has_its_own_port_and_inherits_the_other_settings():
    dubbo = {"service": "rpc@@providers:shop.Farewell::", "port": 20880, "metadata": {"path": "Farewell"}}
    pod = pod_with(
        {"checkout": "", "admin": "9090", "farewell": json.dumps(dubbo)},
        {
            "rollbook.io/group": "shop",
            "rollbook.io/weight": "3",
            "rollbook.io/grpc-port": "50051",
            "metadata.rollbook.io/path": "Greeter",
        },
    )
    desired = compute_desired_state(pod, "")
    assert not desired.problems
    main_metadata = desired.entries[0].metadata
    assert len(main_metadata) == 2
    assert {(e.group, e.service, e.port): e.metadata for e in desired.entries} == {
        ("shop", "orders", 8080): main_metadata,
        ("shop", "checkout", 8080): main_metadata,
        ("shop", "admin", 9090): {"path": "Greeter"},
        ("rpc", "providers:shop.Farewell::", 20880): {"path": "Farewell"},
    }
    assert {(e.weight, e.cluster, e.ready) for e in desired.entries} == {(3, "DEFAULT", True)}
    own = sidecar_of(admit(pod)).make_entries(ip="10.1.0.1", host="a")
    assert {(e.service_key, e.port): e.metadata for e in own} == {
        (e.service_key, e.port): e.metadata for e in desired.entries
    }


def test_service_that_repeats_the_main_service_is_registered_once():
    pod = admit(pod_with({"orders": ""}))
    assert endpoints(compute_desired_state(pod, "").entries) == [("orders", 8080)]
    assert endpoints(sidecar_of(pod).make_entries(ip="10.1.0.1", host="a")) == [("orders", 8080)]


@pytest.mark.parametrize(
    ("value", "accepted"),
    [
        ("0", "a port number between 1 and 65535"),
        ("nowhere", "declared port names"),
        ("{", "a JSON object"),
        ('{"prot": 1}', "unknown field `prot`"),
        ('{"port": true}', "a JSON object"),
        ('{"service": ""}', "whose name"),
        ('{"service": "a b"}', "whose name"),
        ('{"service": "\\ud800"}', "a JSON object"),
        ('{"metadata": {"a": 1}}', "a JSON object"),
        ('{"metadata": {"preserved.heart.beat.timeout": "1"}}', "applies to the whole pod"),
        (json.dumps({"metadata": {NOT_LISTED_KEY: "x"}}), "applies to the whole pod"),
        pytest.param("9" * (MAX_VALUE_BYTES + 1), "at most 2048 bytes", id="long"),
    ],
)
async def test_invalid_service_rejects_a_new_pod_and_is_reported_on_a_running_one(rig, value, accepted):
    pod = pod_with({"bad": value, "admin": "9090"})
    assert accepted in inject_sidecar(pod, WEBHOOK, "secret").denial
    pod = admit(pod_with({"admin": "9090"}))
    pod["metadata"]["annotations"]["services.rollbook.io/bad"] = value
    assert [key.name for key in list_registered_services(sidecar_of(pod))] == ["orders", "admin"]
    assert endpoints(await observe(rig, pod)) == [("admin", 9090), ("orders", 8080)]
    ((_, reason, note),) = rig.events.notes
    assert reason == "BadAnnotation"
    assert note.startswith("invalid annotation services.rollbook.io/bad ")
    assert note.endswith("the pod's other services are not affected")


@pytest.mark.parametrize(
    ("invalid", "expected"),
    [
        ({"rollbook.io/service": "a b"}, [("admin", 9090), ("checkout", 8080)]),
        ({"rollbook.io/port": "0"}, [("admin", 9090)]),
        ({"rollbook.io/namespace": "a b"}, []),
    ],
)
def test_extra_services_register_unless_they_inherit_an_invalid_value(invalid, expected):
    desired = compute_desired_state(pod_with({"admin": "9090", "checkout": ""}, invalid), "")
    assert endpoints(desired.entries) == expected
    assert desired.problems[0].annotation in invalid


def test_services_beyond_the_limit_are_reported_and_the_rest_fit_the_environment():
    value = json.dumps({"metadata": {"a": "é" * (MAX_VALUE_BYTES // 2 - 20)}}, ensure_ascii=False)
    pod = admit(pod_with({f"{n:063}": value for n in range(MAX_EXTRA_SERVICES)}))
    pod["metadata"]["annotations"] |= {f"services.rollbook.io/extra-{n}": value for n in range(5)}
    desired = compute_desired_state(pod, "")
    assert len(desired.entries) == MAX_EXTRA_SERVICES + 1
    (problem,) = desired.problems
    assert "at most 32 extra services (the pod has 37)" in str(problem)
    assert len(read_sidecar_environment(pod)["ROLLBOOK_EXTRA_SERVICES"].encode()) < 128 * 1024


async def test_typo_on_a_running_pod_keeps_that_service_while_others_change(rig):
    await observe(rig, pod_with({"admin": "9090", "old": ""}))
    unready = {"status__conditions": [{"type": "Ready", "status": "False"}]}
    entries = await observe(rig, pod_with({"admin": "9o9o", "new": ""}, **unready))
    assert endpoints(entries) == [("admin", 9090), ("new", 8080), ("orders", 8080)]
    assert not any(entry.ready for entry in entries.values())
    assert endpoints(await observe(rig, pod_with({}))) == [("orders", 8080)]


def gated(services):
    conditions = [{"type": "ContainersReady", "status": "True"}, {"type": "Ready", "status": "False"}]
    gates = [{"conditionType": REGISTERED_CONDITION}]
    return pod_with(services, spec__readinessGates=gates, status__conditions=conditions)


async def test_denied_service_holds_the_gate_until_it_is_removed(rig):
    main, denied = await observe(rig, gated({"admin": "9090"}))
    rig.controller.handle_entry_event(Rejected(denied, Problem("forbidden", "not here")))
    rig.controller.begin_reconcile()
    rig.controller.handle_entry_event(Confirmed((main,)))
    known = rig.controller.pods["uid-a"]
    assert known.entries[main].ready
    assert "not here" in known.refusal
    assert not rig.gates.opened
    assert [note for *_, note in rig.events.notes] == ["the registry rejected admin:9090: not here"]
    await observe(rig, gated({}))
    assert rig.gates.opened
    assert not known.refusal


async def test_invalid_service_holds_the_gate_until_it_is_fixed(rig):
    rig.controller.handle_entry_event(Confirmed(tuple(await observe(rig, gated({"admin": "0"})))))
    assert not rig.gates.opened
    rig.controller.handle_entry_event(Confirmed(tuple(await observe(rig, gated({"admin": "9090"})))))
    assert rig.gates.opened


def test_only_the_oldest_registration_supplies_extra_services():
    registrations = ServiceRegistrations()
    for day, extras in enumerate(
        ([{"service": "ops/G@@admin", "port": 9090}, {"service": "a b"}], [{"service": "newer"}]), 1
    ):
        metadata = {"namespace": "shop", "name": f"r{day}", "uid": f"r{day}"}
        spec = {"selector": {"matchLabels": {"app": "web"}}, "ports": [{"port": 80}], "extraServices": extras}
        registrations.add_registration(
            {"metadata": metadata | {"creationTimestamp": f"2026-01-0{day}T00:00:00Z"}, "spec": spec}
        )
    pod = make_pod("a", annotations={"services.rollbook.io/own": ""}, metadata__labels={"app": "web"})
    desired = compute_desired_state(pod, "", selection=registrations.select_for(pod["metadata"]))
    assert endpoints(desired.entries) == [("admin", 9090), ("own", 80), ("web", 80)]
    assert ServiceKey("ops", "G", "admin") in {entry.service_key for entry in desired.entries}
    (problem,) = desired.problems
    assert str(problem).startswith(
        "invalid service 'a b' in spec.extraServices of ServiceRegistration shop/r1"
    )


def test_opting_out_excludes_the_pod_even_if_its_main_service_is_denied():
    pod = admit(pod_with({"admin": "9090"}))
    pod["metadata"]["annotations"]["rollbook.io/register"] = "false"
    entries = compute_desired_state(pod, "").entries
    assert {e.service for e in entries if NOT_LISTED_KEY in e.metadata} == {"orders", "admin"}


@pytest.mark.parametrize(
    ("check", "main_check"), [("tcp", "tcp 127.0.0.1 port 8080"), ("http:/up", "http://127.0.0.1:8080/up")]
)
def test_sidecar_checks_each_port_once(check, main_check):
    settings = sidecar_of(admit(pod_with({"admin": "9090", "new": ""}, {"rollbook.io/health-check": check})))
    targets = list_check_targets(settings, settings.make_entries(ip="127.0.0.1", host="a"))
    assert {target.description: [ref.service for ref in target.refs] for target in targets} == {
        main_check: ["orders", "new"],
        "tcp 127.0.0.1 port 9090": ["admin"],
    }


@pytest.mark.slow
async def test_port_that_never_opens_is_unhealthy_despite_the_readiness_probe(tmp_path, eventually):
    def health():
        group = registry.catalog.groups.get("uid-a")
        return {one.service.name: one.instance.healthy for one in group.listed} if group else {}

    application = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = str(application.sockets[0].getsockname()[1])
    pod = pod_with(
        {"admin": str(free_port()), "checkout": ""},
        {"rollbook.io/port": port},
        status__podIP="127.0.0.1",
        status__podIPs=[{"ip": "127.0.0.1"}],
        spec__containers=[{"name": "app", "readinessProbe": {"tcpSocket": {"port": int(port)}}}],
    )
    pod = admit(pod)
    async with application, starter(tmp_path) as start:
        registry = await start(auth="none")
        operator = await registry.open_raw_session()
        await operator.attach("operator", kind="operator", epoch=1)
        await operator.register(*compute_desired_state(pod, "").entries)
        settings = dataclasses.replace(
            sidecar_of(pod),
            registry=(registry.address,),
            ip="127.0.0.1",
            owner="uid-a",
            lookup_port=0,
            hooks_port=0,
            linger=0.0,
        )
        sidecar = Sidecar(settings)
        async with sidecar.running():
            await eventually(lambda: health() == {"orders": True, "checkout": True, "admin": False})
            assert (await sidecar.drain.wait_until_drained()).outcome == "acknowledged"
            assert health() == {"orders": False, "checkout": False, "admin": False}


def test_sidecar_rejects_malformed_extra_services():
    with pytest.raises(Problem, match="--extra-services"):
        SidecarSettings(registry=("127.0.0.1",), service="orders", ports="80", extra_services="admin=9090")


def test_diff_compares_every_service():
    def instance(service, port):
        return CatalogInstance(
            namespace="public",
            group="DEFAULT_GROUP",
            service=service,
            address=f"10.1.0.1:{port}",
            ready=True,
            healthy=True,
            owner="uid-a",
        )

    pods = [summarize_pod(pod_with({"admin": "9090", "new": ""}))]
    complete = [instance("orders", 8080), instance("new", 8080), instance("admin", 9090)]
    assert find_drift(pods, complete) == []
    for wrong in (complete[:2], [*complete, instance("old", 8080)], [*complete[:2], instance("admin", 8080)]):
        assert "expects orders:8080 admin:9090 new:8080" in format_drift_table(find_drift(pods, wrong))

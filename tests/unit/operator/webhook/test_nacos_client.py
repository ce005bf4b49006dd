"""What the webhook adds to a pod with the annotation ``rollbook.io/nacos-client``."""

import dataclasses

import pytest
from click.testing import CliRunner
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod

from rollbook_common.kubernetes.pod_report_format import RELAY_KEY, ReportedState
from rollbook_common.kubernetes.pods import has_lost_readiness
from rollbook_common.settings.declarations import settings_command
from rollbook_operator.core.pod_report_builder import (
    create_pod_reports,
    find_setup_problems,
)
from rollbook_operator.core.readiness_gate_rules import has_default_gate
from rollbook_operator.core.spring_cache_detection import has_short_cache
from rollbook_operator.webhook.core.injection import _SIDECAR_DEFAULTS, inject_sidecar
from rollbook_operator.webhook.core.nacos_snapshots import SNAPSHOT_VARIABLE
from rollbook_operator.webhook.core.spring_and_dubbo_variables import (
    CACHE_VARIABLE,
    HEALTH_VARIABLES,
    RIBBON_VARIABLE,
)
from rollbook_sidecar.settings import SidecarSettings


def admit(kinds, annotations=(), **fields):
    annotations = {"rollbook.io/nacos-client": kinds, **dict(annotations)}
    pod = make_unscheduled_pod(make_pod, annotations=annotations, **fields)
    result = inject_sidecar(pod, SETTINGS, "secret")
    return apply(pod, result.patch), result


def variables(pod):
    return {each["name"]: each.get("value") for each in pod["spec"]["containers"][0].get("env", [])}


@pytest.mark.parametrize(
    ("kinds", "is_spring"), [("spring", True), ("dubbo", False), ("other", False), ("Dubbo, Spring", True)]
)
def test_annotation_adds_the_drain_hook_and_shortens_the_spring_cache(kinds, is_spring):
    pod, _ = admit(kinds)
    assert pod["spec"]["containers"][0]["lifecycle"]["preStop"]["httpGet"]["path"] == "/drain/wait"
    assert env_of(pod)["ROLLBOOK_NACOS_CLIENT"] == "true"
    assert has_short_cache(pod["spec"]) is is_spring
    assert inject_sidecar(pod, SETTINGS, "another").patch == []


def test_pod_gets_one_container_without_the_settings_that_have_their_default_value():
    pod, _ = admit("spring", {"rollbook.io/register": "false"})
    assert [container["name"] for container in pod["spec"]["initContainers"]] == ["rollbook-sidecar"]
    assert pod["metadata"]["labels"]["rollbook.io/nacos-pod"] == "true"
    assert {name.removeprefix("ROLLBOOK_") for name in env_of(pod)} == {
        "HOME_NAMESPACE",  # It records the namespace of a pod whose sidecar registers no service.
        *("OWNER", "IP", "DRAIN_SECRET", "REGISTRY", "TOKEN_FILE", "CACHE_DIR", "NACOS_CLIENT", "NACOS_PORT"),
        "NACOS_SPRING",
    }


def test_omitted_settings_have_the_same_default_in_the_sidecar():
    def describe(variables):
        parsed = []
        command = settings_command("sidecar", SidecarSettings, summary="", version="0")(parsed.append)
        required = {"REGISTRY": "registry", "SERVICE": "orders", "PORTS": "80", "POD_NAME": "orders-1"}
        CliRunner().invoke(command, env={f"ROLLBOOK_{n}": text for n, text in (required | variables).items()})
        entries = parsed[0].make_entries(ip="10.0.0.1", host="host")
        return entries, dataclasses.replace(parsed[0], instance_id="")

    assert describe(_SIDECAR_DEFAULTS) == describe({})


@pytest.mark.parametrize("kinds", ["", "true", "spring,", "spring dubbo"])
def test_invalid_value_changes_nothing_and_names_the_accepted_values(kinds):
    _, result = admit(kinds)
    assert result.patch == []
    assert "must be spring, dubbo, other" in (result.denial if kinds else result.warnings[0])


@pytest.mark.parametrize("name", [CACHE_VARIABLE["name"], "spring.cloud.loadbalancer.cache.ttl"])
def test_container_keeps_its_own_cache_setting(name):
    pod, _ = admit("spring", spec__containers=[{"name": "app", "env": [{"name": name, "value": "20s"}]}])
    assert CACHE_VARIABLE not in pod["spec"]["containers"][0]["env"]
    assert not has_short_cache(pod["spec"])


def test_container_without_a_port_or_a_probe_is_auxiliary():
    pod, _ = admit(
        "other", spec__containers=[{"name": "logs"}, {"name": "app", "readinessProbe": {"exec": {}}}]
    )
    paths = [each["lifecycle"]["preStop"]["httpGet"]["path"] for each in pod["spec"]["containers"]]
    assert paths == ["/drain/wait?auxiliary", "/drain/wait"]
    assert list(find_setup_problems(pod)) == []


@pytest.mark.parametrize(
    ("probed", "gate", "has_gate"),
    [
        ("", None, True),
        ("istio-proxy", None, True),
        ("app", None, False),
        ("", "false", False),
        ("app", "true", True),
    ],
)
def test_pod_without_a_readiness_probe_gets_the_gate_by_default(probed, gate, has_gate):
    containers = [
        {"name": n, "readinessProbe": {"exec": {}} if n == probed else None} for n in ("app", "istio-proxy")
    ]
    pod, _ = admit(
        "spring", {"rollbook.io/readiness-gate": gate} if gate else {}, spec__containers=containers
    )
    assert ("readinessGates" in pod["spec"]) is has_gate
    assert has_default_gate(pod) is (has_gate and gate is None)


@pytest.mark.parametrize(
    ("probed", "default_container", "has_gate"),
    [
        (["exporter"], "", True),
        (["exporter"], "app", True),
        (["app"], "", True),
        (["app"], "app", False),
        (["app"], "missing", True),
        (["app", "exporter"], "", False),
    ],
)
def test_the_gate_is_omitted_only_if_the_application_certainly_has_a_probe(
    probed, default_container, has_gate
):
    containers = [
        {"name": n, "readinessProbe": {"exec": {}} if n in probed else None} for n in ("exporter", "app")
    ]
    annotations = {"kubectl.kubernetes.io/default-container": default_container}
    pod, _ = admit("spring", annotations, spec__containers=containers)
    assert ("readinessGates" in pod["spec"]) is has_gate
    pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] = "app"
    assert has_default_gate(pod) or not has_gate


def test_settings_that_can_fail_calls_are_reported():
    app = {"name": "app", "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}
    annotations = {"rollbook.io/linger": "36s", "rollbook.io/readiness-gate": "false"}
    pod, _ = admit("other", annotations, spec__containers=[app], spec__terminationGracePeriodSeconds=30)
    assert [reason for reason, _ in find_setup_problems(pod)] == [
        "NoReadinessProbe",
        *["IncompleteDrain"] * 2,
    ]


def test_variables_for_xds_and_spring_are_both_set():
    pod, _ = admit("spring", {"rollbook.io/xds": "true"})
    assert variables(pod).keys() >= {"GRPC_XDS_BOOTSTRAP_CONFIG", CACHE_VARIABLE["name"]}


@pytest.mark.parametrize(
    "options", [{"annotations": {"rollbook.io/inject": "false"}}, {"spec__hostNetwork": True}]
)
def test_caller_without_a_sidecar_still_gets_the_spring_variables(options):
    pod, _ = admit("spring", **options)
    assert "initContainers" not in pod["spec"]
    assert pod["spec"]["containers"][0]["env"] == [CACHE_VARIABLE, RIBBON_VARIABLE, *HEALTH_VARIABLES]


LOCAL = "127.0.0.1:8848"
DISCOVERY, CONFIG = "SPRING_CLOUD_NACOS_DISCOVERY", "SPRING_CLOUD_NACOS_CONFIG"


def nacos_variables(pod):
    others = {
        each["name"] for each in (CACHE_VARIABLE, RIBBON_VARIABLE, SNAPSHOT_VARIABLE, *HEALTH_VARIABLES)
    }
    return {name: value for name, value in variables(pod).items() if name not in others}


def admit_with_variables(kinds, own):
    app = {"name": "app", "env": [{"name": name, "value": value} for name, value in own.items()]}
    return admit(kinds, spec__containers=[app])


def test_clients_are_pointed_at_the_relay():
    pod, result = admit("spring,dubbo")
    assert nacos_variables(pod) == {
        f"{DISCOVERY}_SERVERADDR": LOCAL,
        f"{CONFIG}_SERVERADDR": LOCAL,
        "SPRING_CLOUD_NACOS_SERVERADDR": LOCAL,
        "DUBBO_REGISTRY_ADDRESS": f"nacos://{LOCAL}",
    }
    assert (env_of(pod)["ROLLBOOK_NACOS_PORT"], env_of(pod)["ROLLBOOK_NACOS_DUBBO"]) == ("8848", "true")
    assert result.warnings == inject_sidecar(pod, SETTINGS, "another").warnings == []


def test_the_namespace_annotation_changes_none_of_the_nacos_variables_of_the_application():
    pod, _ = admit("spring,dubbo", {"rollbook.io/namespace": "shop"})
    assert variables(pod) == variables(admit("spring,dubbo")[0]) | {"ROLLBOOK_POD_NAMESPACE": "shop"}


def test_other_clients_get_only_the_relay():
    pod, _ = admit("other")
    assert variables(pod) == {}
    assert {name for name in env_of(pod) if "NACOS" in name} == {
        "ROLLBOOK_NACOS_CLIENT",
        "ROLLBOOK_NACOS_PORT",
    }


@pytest.mark.parametrize(
    ("kinds", "own", "added"),
    [
        ("dubbo", {"DUBBO_REGISTRY_ADDRESS": "nacos://old:8848"}, []),
        ("spring", {"SPRING_CLOUD_NACOS_SERVER_ADDR": "old:8848"}, []),
        ("spring", {"JAVA_TOOL_OPTIONS": "-Dnacos.remote.client.rpc.tls.enable=true"}, []),
        (
            "spring",
            {"spring.cloud.nacos.config.server-addr": "old:8848"},
            [f"{DISCOVERY}_SERVERADDR"],
        ),
    ],
)
def test_container_that_names_another_server_keeps_it_and_gets_a_warning(kinds, own, added):
    pod, result = admit_with_variables(kinds, own)
    assert list(nacos_variables(pod)) == [*own, *added]
    (warning,) = result.warnings
    assert "keeps its own Nacos settings" in warning


def test_container_keeps_its_own_namespace():
    own = {f"{DISCOVERY}_NAMESPACE": "dev", f"{CONFIG}_SERVER_ADDR": "localhost:8848"}
    pod, result = admit_with_variables("spring", own)
    assert nacos_variables(pod) == own | {
        "SPRING_CLOUD_NACOS_SERVERADDR": LOCAL,
        f"{DISCOVERY}_SERVERADDR": LOCAL,
    }
    assert result.warnings == []


@pytest.mark.parametrize(
    "use", [{"ports": [{"containerPort": 9848}]}, {"livenessProbe": {"grpc": {"port": 9848}}}]
)
def test_pod_that_uses_a_nacos_port_itself_gets_no_relay(use):
    pod, result = admit("spring", spec__containers=[{"name": "app", **use}])
    assert ("ROLLBOOK_NACOS_PORT" in env_of(pod), nacos_variables(pod)) == (False, {})
    assert "uses port 9848" in result.warnings[0]


@pytest.mark.parametrize(("host", "count"), [("", 1), ("database", 0)])
def test_a_probe_on_the_port_of_the_sidecar_is_reported_unless_it_names_another_host(host, count):
    app = {"name": "app", "readinessProbe": {"httpGet": {"port": 8849, "host": host}}}
    _, result = admit("spring", spec__containers=[app])
    assert sum("uses port 8849, which is reserved" in note for note in result.notes) == count


@pytest.mark.parametrize(("is_ready", "state"), [(True, "up"), (False, "down")])
def test_report_says_whether_the_relay_is_running(is_ready, state):
    pod, _ = admit("other")
    pod["metadata"] |= {"uid": "u", "name": "orders-1", "namespace": "shop"}
    sidecar = {"name": "rollbook-sidecar", "ready": is_ready}
    pod["status"] = {"podIP": "10.0.0.1", "initContainerStatuses": [sidecar]}
    (report,) = create_pod_reports(pod, ReportedState.READY)
    assert report.metadata[RELAY_KEY] == state


def test_pod_without_the_annotation_gets_no_relay():
    pod = make_unscheduled_pod(make_pod)
    pod = apply(pod, inject_sidecar(pod, SETTINGS, "secret").patch)
    assert not [name for name in (*env_of(pod), *variables(pod)) if "NACOS" in name]


@pytest.mark.parametrize(
    ("port", "probe", "auxiliary"),
    [("8080", {"exec": {}}, ["logs", "exporter"]), ("8081", {"exec": {}}, ["logs"]), ("8081", None, [])],
)
def test_registered_pod_is_drained_only_for_the_containers_that_can_be_its_application(
    port, probe, auxiliary
):
    containers = [
        {"name": "logs"},
        {"name": "exporter", "ports": [{"containerPort": 9100}]},
        {"name": "backend", "readinessProbe": probe},
        {"name": "app", "ports": [{"containerPort": 8080}]},
    ]
    annotations = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": port}
    pod = make_unscheduled_pod(make_pod, annotations=annotations, spec__containers=containers)
    pod = apply(pod, inject_sidecar(pod, SETTINGS, "secret").patch)
    paths = {c["name"]: c["lifecycle"]["preStop"]["httpGet"]["path"] for c in pod["spec"]["containers"]}
    assert [name for name, path in paths.items() if path.endswith("?auxiliary")] == auxiliary


@pytest.mark.parametrize(("seconds", "was_ready"), [("00", False), ("01", False), ("40", True)])
def test_status_shows_whether_an_unready_pod_has_been_ready(seconds, was_ready):
    condition = {"type": "Ready", "status": "False", "lastTransitionTime": f"2026-01-01T00:00:{seconds}Z"}
    status = {"startTime": "2026-01-01T00:00:00Z", "conditions": [condition]}
    assert has_lost_readiness({"status": status}) is was_ready


def test_the_plain_lists_annotation_is_passed_to_the_sidecar():
    pod, _ = admit("spring", {"rollbook.io/plain-lists": "true"})
    assert env_of(pod)["ROLLBOOK_NACOS_PLAIN_LISTS"] == "true"

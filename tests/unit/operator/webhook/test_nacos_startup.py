"""What the webhook adds so that a Nacos application starts with its real settings and keeps running."""

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, make_unscheduled_pod, sidecar_of

from rollbook_common.kubernetes.pod_report_format import STARTED_KEY, ReportedState
from rollbook_operator.core.pod_report_builder import create_pod_reports
from rollbook_operator.webhook.core.config_volume import make_config_probe
from rollbook_operator.webhook.core.injection import inject_sidecar

WAIT = "rollbook.io/wait-for-registry"
APP, LATE_PROXY = {"name": "app"}, {"name": "istio-proxy"}


def inject(pod):
    return apply(pod, inject_sidecar(pod, SETTINGS, "secret").patch)


def admit(*containers, kinds="spring", annotations=(), **fields):
    annotations = {"rollbook.io/nacos-client": kinds, **dict(annotations)}
    pod = make_unscheduled_pod(make_pod, annotations=annotations, spec__containers=list(containers), **fields)
    pod = inject(pod)
    assert inject(pod) == pod
    return pod


def waits(pod):
    (sidecar,) = (each for each in pod["spec"]["initContainers"] if each["name"] == "rollbook-sidecar")
    return "/startup?registry" in sidecar["startupProbe"].get("exec", {}).get("command", ())


def variables(container):
    return {each["name"]: each.get("value") for each in container.get("env", [])}


def mounts(container):
    return {each["mountPath"]: each["name"] for each in container.get("volumeMounts", [])}


@pytest.mark.parametrize("kinds", ["spring", "dubbo", "other"])
def test_a_nacos_pod_waits_for_the_registry_unless_it_opts_out(kinds):
    pod = admit(APP, kinds=kinds)
    assert waits(pod)
    assert sidecar_of(pod)["startupProbe"]["failureThreshold"] > 3600
    assert not waits(admit(APP, kinds=kinds, annotations={WAIT: "false"}))


def test_a_pod_without_a_relay_does_not_wait():
    assert not waits(admit(APP | {"ports": [{"containerPort": 8848}]}))


def test_a_pod_with_configuration_files_waits_for_those_files():
    pod = admit(APP, annotations={"rollbook.io/configs": "app.yaml"})
    assert sidecar_of(pod)["startupProbe"] == make_config_probe()
    assert mounts(pod["spec"]["containers"][0]).keys() >= {"/etc/rollbook/configs", "/rollbook/nacos"}
    assert len(pod["spec"]["volumes"]) == 4


def test_a_pod_does_not_wait_by_default_if_its_proxy_starts_after_the_wait():
    assert not waits(admit(APP, LATE_PROXY))
    assert waits(admit(APP, LATE_PROXY, annotations={WAIT: "true"}))
    assert waits(admit(APP, spec__initContainers=[LATE_PROXY | {"restartPolicy": "Always"}]))
    forwarded = [{"ip": "127.0.0.1", "hostnames": ["rollbook.rollbook.svc"]}]
    assert not waits(admit(APP, {"name": "forwarder"}, spec__hostAliases=forwarded))


def test_the_wait_is_reconsidered_when_another_webhook_adds_a_proxy():
    regular, native = admit(APP), admit(APP)
    regular["spec"]["containers"].append(LATE_PROXY)
    native["spec"]["initContainers"].append(LATE_PROXY | {"restartPolicy": "Always"})
    assert [waits(inject(regular)), waits(inject(native))] == [False, True]


@pytest.mark.parametrize("kinds", ["spring", "dubbo"])
def test_each_container_has_a_private_snapshot_in_memory(kinds):
    pod = admit(
        APP, {"name": "exporter"}, LATE_PROXY, kinds=kinds, spec__volumes=[{"name": "rollbook-nacos-0"}]
    )
    app, exporter, proxy = pod["spec"]["containers"]
    volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
    names = [mounts(each)[variables(each)["JM_SNAPSHOT_PATH"] + "/nacos"] for each in (app, exporter)]
    assert len(set(names) - set(mounts(sidecar_of(pod)).values())) == 2
    assert [volumes[name]["emptyDir"]["medium"] for name in names] == ["Memory"] * 2
    assert mounts(proxy) == {}


@pytest.mark.parametrize(
    ("pod_context", "context", "is_root"),
    [({}, {}, True), ({"runAsUser": 5}, {"runAsUser": 0}, True), ({"runAsNonRoot": True}, {}, False)],
)
def test_older_clients_that_run_as_root_find_the_snapshot_in_their_home(pod_context, context, is_root):
    pod = admit(APP | {"securityContext": context}, spec__securityContext=pod_context)
    assert ("/root/nacos/config" in mounts(pod["spec"]["containers"][0])) is is_root


@pytest.mark.parametrize(
    "own",
    [
        {"env": [{"name": "JM_SNAPSHOT_PATH", "value": "/data"}]},
        {"env": [{"name": "JM.SNAPSHOT.PATH", "value": "/data"}]},
        {"volumeMounts": [{"name": "home", "mountPath": "/root/"}]},
        {"volumeMounts": [{"name": "failover", "mountPath": "/root/nacos/config/a_nacos/data"}]},
    ],
)
def test_a_container_with_its_own_snapshot_directory_gets_no_volume(own):
    pod = admit(APP | own)
    assert variables(pod["spec"]["containers"][0]).get("JM_SNAPSHOT_PATH", "/data") == "/data"
    assert not any("emptyDir" in volume for volume in pod["spec"]["volumes"])


@pytest.mark.parametrize(
    "name", ["MANAGEMENT_HEALTH_NACOSCONFIG_ENABLED", "management.health.nacos-config.enabled"]
)
def test_a_container_keeps_its_own_health_setting(name):
    (app,) = admit(APP | {"env": [{"name": name, "value": "true"}]})["spec"]["containers"]
    assert {key: text for key, text in variables(app).items() if key.upper().startswith("MANAGEMENT")} == {
        name: "true",
        "MANAGEMENT_HEALTH_NACOSDISCOVERY_ENABLED": "false",
        "MANAGEMENT_ENDPOINT_HEALTH_VALIDATEGROUPMEMBERSHIP": "false",
    }


@pytest.mark.parametrize(
    ("restarted", "default_container", "expected"),
    [
        ("", "", "10"),
        ("app", "", "10"),
        ("exporter", "", "10,20"),
        ("exporter", "app", "10"),
        ("", "exporter", "20"),
    ],
)
def test_the_report_contains_the_start_of_each_process_that_can_be_the_application(
    restarted, default_container, expected
):
    annotations = {"kubectl.kubernetes.io/default-container": default_container}
    pod = admit(APP, {"name": "exporter"}, annotations=annotations)
    pod["metadata"] |= {"uid": "u", "name": "orders-1", "namespace": "shop"}
    statuses = [
        {
            "name": name,
            "restartCount": int(name == restarted),
            "state": {"running": {"startedAt": f"1970-01-01T00:00:{second}Z"}},
        }
        for name, second in (("exporter", 20), ("app", 10))
    ]
    pod["status"] = {"podIP": "10.0.0.1", "containerStatuses": statuses}
    assert create_pod_reports(pod, ReportedState.READY)[0].metadata[STARTED_KEY] == expected

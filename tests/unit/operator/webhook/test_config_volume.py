"""Tests for the volume that delivers configurations to a pod as files."""

import copy
import dataclasses
import socket
import subprocess
import sys

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod, sidecar_of

from rollbook_operator.webhook.admission_review import make_review_response, review_pod
from rollbook_operator.webhook.core.injection import inject_sidecar

MOUNT = {"name": "rollbook-configs", "mountPath": "/etc/rollbook/configs", "readOnly": True}


def with_configs(pod, spec=None, **annotations):
    """Return a pod that requests configurations but does not register a service."""
    given = {f"rollbook.io/{name.replace('_', '-')}": value for name, value in annotations.items()}
    more = {f"spec__{name}": value for name, value in (spec or {}).items()}
    return make_unscheduled_pod(
        pod, annotations={"rollbook.io/configs": "app.yaml, prod/DB/main.yaml=db.yaml?"} | given, **more
    )


def inject(made):
    result = inject_sidecar(made, SETTINGS, "s3cret")
    return apply(made, result.patch), result.warnings


def mounts_of(pod):
    containers = [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]
    return {c["name"]: [m["name"] for m in c.get("volumeMounts", [])] for c in containers}


def test_volume_is_memory_backed_and_writable_only_by_the_sidecar(pod):
    made = with_configs(pod, {"initContainers": [{"name": "migrate"}], "containers": [{"name": "app"}]})
    injected, warnings = inject(made)
    assert warnings == []
    (volume,) = (v for v in injected["spec"]["volumes"] if v["name"] == "rollbook-configs")
    assert volume["emptyDir"] == {"medium": "Memory", "sizeLimit": "104Mi"}
    sidecar, migrate = injected["spec"]["initContainers"]
    assert sidecar["volumeMounts"][1] == {"name": "rollbook-configs", "mountPath": "/etc/rollbook/configs"}
    assert migrate["volumeMounts"] == injected["spec"]["containers"][0]["volumeMounts"] == [MOUNT]
    env = env_of(injected)
    assert env["ROLLBOOK_CONFIGS"] == "app.yaml,prod/DB/main.yaml=db.yaml?"
    assert env["ROLLBOOK_CONFIGS_DIR"] == "/etc/rollbook/configs"
    assert "ROLLBOOK_CONFIGS_RELOAD" not in env


def test_application_waits_for_its_files(pod):
    probe = sidecar_of(inject(with_configs(pod))[0])["startupProbe"]
    assert "/etc/rollbook/configs.state/..waiting" in probe["exec"]["command"][-1]
    assert probe["failureThreshold"] * probe["periodSeconds"] == 86_400


def test_reinvocation_only_adds_mounts_to_new_containers(pod):
    injected, _ = inject(with_configs(pod, {"containers": [{"name": "app"}]}, configs_path="/config/"))
    assert inject_sidecar(injected, SETTINGS, "other").patch == []
    more = copy.deepcopy(injected)
    more["spec"]["containers"].append({"name": "worker"})
    again, _ = inject(more)
    assert again["spec"]["containers"][1]["volumeMounts"] == [{**MOUNT, "mountPath": "/config"}]


def test_volume_is_mounted_only_in_the_selected_containers(pod):
    containers = [{"name": "app"}, {"name": "worker"}, {"name": "proxy"}]
    made = with_configs(pod, {"containers": containers}, configs_containers="worker, app, ap")
    injected, warnings = inject(made)
    assert mounts_of(injected) | {"rollbook-sidecar": []} == {
        "rollbook-sidecar": [],
        "app": ["rollbook-configs"],
        "worker": ["rollbook-configs"],
        "proxy": [],
    }
    assert warnings == ["rollbook.io/configs-containers lists ap, but the pod has no such container"]


def test_existing_volumes_are_kept(pod):
    own = {"name": "rollbook-configs", "mountPath": "/etc/rollbook/configs/"}
    containers = [{"name": "app"}, {"name": "other", "volumeMounts": [own]}]
    made = with_configs(pod, {"containers": containers, "volumes": [{"name": "rollbook-configs"}]})
    injected, warnings = inject(made)
    app, other = injected["spec"]["containers"]
    assert other["volumeMounts"] == [own]
    assert app["volumeMounts"] == [{**MOUNT, "name": "rollbook-configs-2"}]
    (warning,) = warnings
    assert (
        "cannot be mounted in container other, because volume rollbook-configs is already mounted" in warning
    )
    assert "choose another path with rollbook.io/configs-path" in warning


def test_signal_reaches_only_the_main_container_by_default(pod):
    user = {"securityContext": {"runAsUser": 1000}}
    spec = {
        "shareProcessNamespace": True,
        "containers": [{"name": "proxy", "securityContext": {"runAsUser": 1337}}, {"name": "app", **user}],
    }
    made = with_configs(pod, spec, configs_reload="signal:HUP")
    made["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] = "app"
    injected, warnings = inject(made)
    assert warnings == []
    found = mounts_of(injected)
    assert (found["proxy"], found["app"]) == ([], ["rollbook-configs"])
    # The sidecar must run as the same user as the application in order to signal it.
    assert sidecar_of(injected)["securityContext"]["runAsUser"] == 1000
    assert env_of(injected)["ROLLBOOK_CONFIGS_RELOAD"] == "signal:HUP"


def test_unmet_requirements_for_signal_reload_cause_warnings(pod):
    made = with_configs(pod, {"containers": [{"name": "app"}]}, configs_reload="signal:HUP")
    process_namespace, user = inject(made)[1]
    assert "requires shareProcessNamespace: true" in process_namespace
    assert "container app" in user
    assert "runAsUser" in user


@pytest.mark.parametrize(("inject_", "has_sidecar"), [("true", True), ("false", False)])
def test_inject_annotation_takes_precedence_over_configs(pod, inject_, has_sidecar):
    made = with_configs(pod, inject=inject_)
    injected, warnings = inject(made)
    assert ("initContainers" in injected["spec"]) is has_sidecar
    assert bool(warnings) is not has_sidecar


def test_host_network_pod_is_annotated_with_the_reason_for_missing_files(pod):
    injected, warnings = inject(with_configs(pod, {"hostNetwork": True}))
    assert "host network" in injected["metadata"]["annotations"]["status.rollbook.io/no-sidecar"]
    assert "sidecar not injected" in warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "listens", "status", "output"),
    [
        ("", True, 0, ""),
        ("", False, 1, "the sidecar is starting\n"),  # the file is left over from before a restart
        ("waiting for configurations: app.yaml", True, 1, "waiting for configurations: app.yaml\n"),
        (None, True, 1, "the sidecar is starting\n"),
    ],
)
def test_startup_probe_prints_the_reason_for_waiting(pod, tmp_path, state, listens, status, output):
    """The kubelet includes the output of a failed probe in an Event."""
    _, *flags, program = sidecar_of(inject(with_configs(pod))[0])["startupProbe"]["exec"]["command"]
    if state is not None:
        (tmp_path / "configs.state").mkdir()
        (tmp_path / "configs.state" / "..waiting").write_text(state)
    with socket.socket() as hooks:
        hooks.bind(("127.0.0.1", 0))
        if listens:
            hooks.listen()
        program = program.replace("8850", str(hooks.getsockname()[1])).replace("/etc/rollbook", str(tmp_path))
        command, environment = [sys.executable, *flags, program], {"ROLLBOOK_IP": "127.0.0.1"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (status, output)


@pytest.mark.parametrize(
    ("files", "limits", "annotations", "expected"),
    [
        (12, {"memory": "256Mi"}, {}, "256Mi"),
        (13, {"memory": "256Mi"}, {}, "266Mi"),
        (64, {"memory": "256Mi"}, {}, "776Mi"),
        (64, {"memory": "256Mi"}, {"sidecar_resources": "limits.memory=100Mi"}, "100Mi"),
        (64, {}, {}, None),
    ],
)
def test_the_default_memory_limit_grows_with_many_files(pod, files, limits, annotations, expected):
    settings = dataclasses.replace(SETTINGS, resources={"requests": {"memory": "64Mi"}, "limits": limits})
    made = with_configs(pod, configs=",".join(f"file-{n}" for n in range(files)), **annotations)
    resources = sidecar_of(apply(made, inject_sidecar(made, settings, "s3cret").patch))["resources"]
    assert resources.get("limits", {}).get("memory") == expected
    assert resources["requests"]["memory"] == "64Mi"


@pytest.mark.parametrize(
    ("files", "limit", "size"),
    [
        (1, "256Mi", "112Mi"),
        (1, "1Gi", "880Mi"),
        (1, "64Mi", "11Mi"),
        (12, "256Mi", "44Mi"),
        (64, "776Mi", "200Mi"),
    ],
)
def test_volume_size_is_derived_from_the_sidecar_memory_limit(pod, files, limit, size):
    configs = ",".join(f"file-{n}" for n in range(files))
    injected, _ = inject(with_configs(pod, configs=configs, sidecar_resources=f"limits.memory={limit}"))
    (volume,) = (v for v in injected["spec"]["volumes"] if v["name"] == "rollbook-configs")
    assert volume["emptyDir"]["sizeLimit"] == size


SECRET = {"secret": {"secretName": "tls"}}
ITEMS = {"name": "x", "items": [{"key": "a", "path": "dir/a"}]}


def with_mounts(pod, *containers, volume=SECRET, **annotations):
    """Create a pod with one container for each list of mounts. All but the last are init containers."""
    made = [
        {"name": f"c{n}", "volumeMounts": [{"name": "other", **mount} for mount in mounts]}
        for n, mounts in enumerate(containers)
    ]
    spec = {"initContainers": made[:-1], "containers": made[-1:], "volumes": [{"name": "other", **volume}]}
    return with_configs(pod, spec, configs="app.yaml,db.yaml=conf/db.yaml?", configs_path="/c", **annotations)


@pytest.mark.parametrize(
    ("volume", "mount", "points", "read_only"),
    [
        (SECRET, {"mountPath": "/c/tls/"}, "tls/", True),
        (SECRET, {"mountPath": "c//conf/./a, $(b)"}, "conf/a%2C%20%24%28b%29/", True),
        (SECRET, {"mountPath": "/c/app.yaml.d"}, "app.yaml.d/", True),
        (SECRET, {"mountPath": "/cache"}, None, True),
        (SECRET, {"mountPath": "/c/a/key", "subPath": "key"}, "a/key", True),
        (SECRET, {"mountPath": "/c/a/key", "subPathExpr": "$(KEY)"}, "a/", False),
        (
            {"secret": {"secretName": "x", "optional": True}},
            {"mountPath": "/c/a", "subPath": "a"},
            None,
            False,
        ),
        ({"configMap": ITEMS}, {"mountPath": "/c/a", "subPath": "dir"}, "a/", True),
        (
            {"projected": {"sources": [{"secret": ITEMS}]}},
            {"mountPath": "/c/a", "subPath": "dir/a"},
            "a",
            True,
        ),
        ({"emptyDir": {}}, {"mountPath": "/c/a"}, "a/", True),
        ({"emptyDir": {}}, {"mountPath": "/c/conf/a", "subPath": "a"}, "conf/", False),
        ({"hostPath": {"path": "/a", "type": "Socket"}}, {"mountPath": "/c/a"}, "a", True),
        ({"hostPath": {"path": "/a", "type": ""}}, {"mountPath": "/c/a"}, None, False),
    ],
)
def test_the_sidecar_creates_mount_points_for_other_volumes(pod, volume, mount, points, read_only):
    injected, warnings = inject(with_mounts(pod, [mount], [], volume=volume))
    assert (env_of(injected).get("ROLLBOOK_CONFIGS_MOUNT_POINTS"), warnings) == (points, [])
    assert injected["spec"]["initContainers"][1]["volumeMounts"][-1]["readOnly"] is read_only
    assert injected["spec"]["containers"][0]["volumeMounts"][-1]["readOnly"]
    assert inject_sidecar(injected, SETTINGS, "other").patch == []


def test_mounts_that_are_not_directly_in_the_volume_need_no_mount_points(pod):
    mounts = [{"mountPath": "/c/a/b", "subPathExpr": "$(B)"}, {"mountPath": "/c/a-b"}, {"mountPath": "/c/a"}]
    injected, _ = inject(with_mounts(pod, [{"mountPath": "/c/app.yaml"}], mounts, configs_containers="c1"))
    assert env_of(injected)["ROLLBOOK_CONFIGS_MOUNT_POINTS"] == "a-b/,a/"
    assert injected["spec"]["containers"][0]["volumeMounts"][-1]["readOnly"]


def test_mounts_that_another_webhook_adds_get_mount_points(pod):
    injected, _ = inject(with_mounts(pod, [{"mountPath": "/c/a"}]))
    mount = {"name": "other", "mountPath": "/c/b/c", "subPathExpr": "$(C)"}
    injected["spec"]["containers"][0]["volumeMounts"].append(mount)
    again, _ = inject(injected)
    assert env_of(again) == env_of(injected) | {"ROLLBOOK_CONFIGS_MOUNT_POINTS": "a/,b/"}
    assert not again["spec"]["containers"][0]["volumeMounts"][1]["readOnly"]


@pytest.mark.parametrize(
    ("path", "obstacle"),
    [
        ("/c/app.yaml", "the configuration file app.yaml"),
        ("/c/app.yaml/x", "the configuration file app.yaml"),
        ("/c/conf", "the configuration file conf/db.yaml"),
        ("/c/..data", "the reserved names"),
        ("/c/key", "the single file that container c0 mounts at /c/key"),
        ("/c/key/x", "the single file that container c0 mounts at /c/key"),
    ],
)
def test_a_pod_with_a_colliding_mount_is_rejected(pod, path, obstacle):
    made = with_mounts(pod, [{"mountPath": "/c/key", "subPath": "key"}], [{"mountPath": path}])
    request = {"operation": "CREATE", "kind": {"kind": "Pod"}, "object": made}
    response = make_review_response("uid", review_pod(request, SETTINGS, "s3cret"))["response"]
    assert not response["allowed"]
    message = response["status"]["message"]
    assert f"container c1 mounts volume other at {path}, which collides with {obstacle}" in message

"""How a pod gets configurations as files."""

import copy
import dataclasses
import subprocess
import sys

import pytest

from injectionkit import SETTINGS, apply, env_of, fresh, sidecar_of
from rollbook_operator.webhook.injection import inject_sidecar

MOUNT = {"name": "rollbook-configs", "mountPath": "/etc/rollbook/configs", "readOnly": True}


def with_configs(pod, spec=None, **annotations):
    """A pod that gets configurations, and registers nothing."""
    given = {f"rollbook.io/{name.replace('_', '-')}": value for name, value in annotations.items()}
    more = {f"spec__{name}": value for name, value in (spec or {}).items()}
    return fresh(
        pod, annotations={"rollbook.io/configs": "app.yaml, prod/DB/main.yaml=db.yaml?"} | given, **more
    )


def inject(made):
    result = inject_sidecar(made, SETTINGS, "s3cret")
    return apply(made, result.patch), result.warnings


def mounts_of(pod):
    containers = [*pod["spec"].get("initContainers", []), *pod["spec"]["containers"]]
    return {c["name"]: [m["name"] for m in c.get("volumeMounts", [])] for c in containers}


def test_containers_have_a_volume_in_memory_that_only_the_sidecar_writes(pod):
    made = with_configs(pod, {"initContainers": [{"name": "migrate"}], "containers": [{"name": "app"}]})
    injected, warnings = inject(made)
    assert warnings == []
    (volume,) = (v for v in injected["spec"]["volumes"] if v["name"] == "rollbook-configs")
    assert volume["emptyDir"] == {"medium": "Memory", "sizeLimit": "5Mi"}
    sidecar, migrate = injected["spec"]["initContainers"]
    assert sidecar["volumeMounts"][1] == {"name": "rollbook-configs", "mountPath": "/etc/rollbook/configs"}
    assert migrate["volumeMounts"] == injected["spec"]["containers"][0]["volumeMounts"] == [MOUNT]
    env = env_of(injected)
    assert env["ROLLBOOK_CONFIGS"] == "app.yaml,prod/DB/main.yaml=db.yaml?"
    assert env["ROLLBOOK_CONFIGS_DIR"] == "/etc/rollbook/configs"
    assert "ROLLBOOK_CONFIGS_RELOAD" not in env


def test_application_waits_for_its_files(pod):
    probe = sidecar_of(inject(with_configs(pod))[0])["startupProbe"]
    assert "/etc/rollbook/configs/..waiting" in probe["exec"]["command"][-1]
    assert probe["failureThreshold"] * probe["periodSeconds"] == 86_400


def test_second_injection_changes_nothing_and_serves_new_containers(pod):
    injected, _ = inject(with_configs(pod, {"containers": [{"name": "app"}]}, configs_path="/config/"))
    assert inject_sidecar(injected, SETTINGS, "other").patch == []
    more = copy.deepcopy(injected)
    more["spec"]["containers"].append({"name": "worker"})
    again, _ = inject(more)
    assert again["spec"]["containers"][1]["volumeMounts"] == [{**MOUNT, "mountPath": "/config"}]


def test_chosen_containers_have_the_files(pod):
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
    containers = [{"name": "app", "volumeMounts": [own]}, {"name": "other"}]
    made = with_configs(pod, {"containers": containers, "volumes": [{"name": "rollbook-configs"}]})
    injected, warnings = inject(made)
    app, other = injected["spec"]["containers"]
    assert app["volumeMounts"] == [own]
    assert other["volumeMounts"] == [{**MOUNT, "name": "rollbook-configs-2"}]
    (warning,) = warnings
    assert "not mounted in container app, because volume rollbook-configs is already mounted" in warning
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
    # Only the same user may send a signal.
    assert sidecar_of(injected)["securityContext"]["runAsUser"] == 1000
    assert env_of(injected)["ROLLBOOK_CONFIGS_RELOAD"] == "signal:HUP"


def test_creator_of_the_pod_learns_what_a_signal_needs(pod):
    made = with_configs(pod, {"containers": [{"name": "app"}]}, configs_reload="signal:HUP")
    process_namespace, user = inject(made)[1]
    assert "requires shareProcessNamespace: true" in process_namespace
    assert "container app" in user
    assert "runAsUser" in user


@pytest.mark.parametrize(("inject_", "has_sidecar"), [("true", True), ("false", False)])
def test_inject_decides_first(pod, inject_, has_sidecar):
    made = with_configs(pod, inject=inject_)
    injected, warnings = inject(made)
    assert ("initContainers" in injected["spec"]) is has_sidecar
    assert bool(warnings) is not has_sidecar


def test_pod_on_the_hosts_network_says_why_it_has_no_files(pod):
    injected, warnings = inject(with_configs(pod, {"hostNetwork": True}))
    assert "host network" in injected["metadata"]["annotations"]["status.rollbook.io/no-sidecar"]
    assert "sidecar not injected" in warnings[0]


@pytest.mark.parametrize(
    ("state", "status", "output"),
    [
        ("", 0, ""),
        ("waiting for configurations: app.yaml", 1, "waiting for configurations: app.yaml\n"),
        (None, 1, "the sidecar is starting\n"),
    ],
)
def test_probe_prints_what_the_pod_waits_for(pod, tmp_path, state, status, output):
    """The kubelet shows it in an Event."""
    _, *flags, program = sidecar_of(inject(with_configs(pod))[0])["startupProbe"]["exec"]["command"]
    if state is not None:
        (tmp_path / "..waiting").write_text(state)
    program = program.replace("/etc/rollbook/configs", str(tmp_path))
    done = subprocess.run([sys.executable, *flags, program], capture_output=True, text=True, check=False)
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

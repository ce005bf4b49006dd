"""The chart derives or rejects limits so that configurations fit in memory and on disk. No cluster needed."""

import json
import re

import pytest

import test_chart_rendering as rendering

helm, render, objects = rendering.helm, rendering.render, rendering.objects

MIB = 1024 * 1024
NO_VOLUME = "registry.persistence.enabled=false"
SQLITE = ("registry.persistence.enabled=true",)
BUNDLED = (NO_VOLUME, "etcd.enabled=true")
EXTERNAL = (NO_VOLUME, "store.etcd.endpoints={https://etcd.example:2379}")
NEW_VOLUME = "registry.persistence.size=2Gi"
"""The size that the chart chooses for a new installation if it has access to the cluster."""
REGISTRY_MEMORY = "registry.resources.limits.memory"
ETCD_MEMORY = "etcd.resources.limits.memory"
QUOTA = "etcd.settings.quota-backend-bytes"


def set_values(*assignments):
    return [f"--set={assignment}" for assignment in assignments]


def get_pod(found, component):
    return found[f"StatefulSet/rollbook-{component}"]["spec"]["template"]["spec"]


def get_max_size(found):
    return int(rendering.flags_of(found, "StatefulSet/rollbook-registry")["--max-config-bytes"])


def get_data_size_limit(found):
    (data,) = (volume for volume in get_pod(found, "registry")["volumes"] if volume["name"] == "data")
    return data["emptyDir"]["sizeLimit"]


def get_etcd_settings(found):
    return json.loads(get_pod(found, "etcd")["initContainers"][0]["args"][-1].removeprefix("--settings="))


def get_go_memory_limit(found):
    return rendering.variables(get_pod(found, "etcd")["containers"][0]).get("GOMEMLIMIT")


def test_the_defaults_fit_with_sqlite(objects):
    found = objects(more=set_values(*SQLITE))
    assert get_max_size(found) == 512 * MIB
    assert "--etcd-maintenance" not in rendering.flags_of(found, "StatefulSet/rollbook-registry")


def test_the_defaults_fit_with_high_availability(objects):
    values = f"--values={rendering.CHART / 'values-ha.yaml'}"
    assert get_max_size(objects(more=[values])) == 512 * MIB
    found = objects(more=[values, *set_values(NO_VOLUME)])
    assert (get_max_size(found), get_data_size_limit(found)) == (512 * MIB, "2560Mi")
    assert (get_etcd_settings(found), get_go_memory_limit(found)) == ({}, str(1536 * MIB))
    assert rendering.flags_of(found, "StatefulSet/rollbook-registry")["--etcd-maintenance"] == "true"


def test_an_explicit_data_size_limit_is_not_derived(objects):
    found = objects(more=set_values(*EXTERNAL, "registry.dataSizeLimit=512Mi"))
    assert get_data_size_limit(found) == "512Mi"


def test_an_external_etcd_is_not_maintained(objects):
    found = objects({"store": {"etcd": {"endpoints": ["https://etcd.example:2379"]}}})
    assert "--etcd-maintenance" not in rendering.flags_of(found, "StatefulSet/rollbook-registry")


def test_nothing_is_rejected_or_derived_without_configurations(objects):
    small = (f"{REGISTRY_MEMORY}=64Mi", f"{ETCD_MEMORY}=64Mi", "etcd.persistence.size=1Mi")
    found = objects(more=set_values(*BUNDLED, "configs.enabled=false", "configs.maxSize=9Ti", *small))
    assert (get_data_size_limit(found), get_etcd_settings(found)) == ("1Gi", {})


@pytest.mark.parametrize(
    ("store", "small"),
    [
        (SQLITE, f"{REGISTRY_MEMORY}=256Mi"),
        (SQLITE, "registry.persistence.size=512Mi"),
        (BUNDLED, "registry.dataSizeLimit=600Mi"),
        (BUNDLED, f"{ETCD_MEMORY}=512Mi"),
        (BUNDLED, f"{QUOTA}=536870912"),
        (BUNDLED, "etcd.persistence.size=1Gi"),
    ],
)
def test_max_size_is_validated_if_set_and_derived_otherwise(render, objects, store, small):
    too_large = set_values(*store, small, "configs.maxSize=512Mi")
    error = render(more=too_large).stderr
    raised, lowered = re.findall(r"--set (\S+)", error)
    assert raised.partition("=")[0] == small.partition("=")[0]
    assert get_max_size(objects(more=[*too_large, *set_values(raised)])) == 512 * MIB

    largest = int(lowered.removeprefix("configs.maxSize=").removesuffix("Mi"))
    assert get_max_size(objects(more=[*too_large, *set_values(lowered)])) == largest * MIB
    assert render(more=[*too_large, f"--set=configs.maxSize={largest + 1}Mi"]).returncode != 0

    assert get_max_size(objects(more=set_values(*store, small))) == largest * MIB
    assert render(more=[*too_large, "--is-upgrade"]).stderr == error


def test_memory_check_includes_the_configuration_count(render):
    more = set_values(*SQLITE, f"{REGISTRY_MEMORY}=1Gi", "configs.maxSize=512Mi", "configs.maxCount=1000000")
    error = render(more=more).stderr
    assert "configs.maxCount=1000000" in error
    assert f"{REGISTRY_MEMORY} is 1024Mi" in error


@pytest.mark.parametrize("small", [f"{REGISTRY_MEMORY}=64Mi", f"{ETCD_MEMORY}=256Mi", f"{QUOTA}=8589934592"])
def test_suggested_values_are_valid_when_no_size_fits(render, small):
    more = set_values(*BUNDLED, small)
    suggestions = re.findall(r"--set (\S+)", render(more=more).stderr)
    assert suggestions
    for suggestion in suggestions:
        done = render(more=[*more, *set_values(suggestion)])
        assert done.returncode == 0, done.stderr


def test_etcd_quota_is_derived_from_volume_size_and_max_size(objects):
    found = objects(more=set_values(*BUNDLED, "etcd.persistence.size=3Gi"))
    assert get_etcd_settings(found) == {"quota-backend-bytes": (3072 - 768 - 384) * MIB}
    large = (f"{REGISTRY_MEMORY}=4Gi", f"{ETCD_MEMORY}=4Gi", "etcd.persistence.size=20Gi")
    found = objects(more=set_values(*BUNDLED, *large, "configs.maxSize=2Gi"))
    assert get_etcd_settings(found) == {"quota-backend-bytes": 8192 * MIB}


@pytest.mark.parametrize(
    ("quantity", "size"),
    [
        ("1G", 10**9),
        ("1.5Gi", 1536 * MIB),
        (".5Gi", 512 * MIB),
        ("1e9", 10**9),
        ("12E8", 12 * 10**8),
        ("1000000k", 10**9),
        ("1000000000000m", 10**9),
        ("1073741824", 1024 * MIB),
        (1073741824, 1024 * MIB),
        (1e9, 10**9),
    ],
)
def test_all_quantity_formats_are_parsed(objects, quantity, size):
    found = objects(
        {
            "configs": {"enabled": True, "maxSize": quantity},
            "registry": {"resources": {"limits": {"memory": "8Gi"}}, "persistence": {"enabled": False}},
            "store": {"etcd": {"endpoints": ["https://etcd.example:2379"]}},
        }
    )
    assert get_max_size(found) == size
    settings = {"quota-backend-bytes": quantity}
    found = objects(
        {"etcd": {"enabled": True, "resources": {"limits": {"memory": quantity}}, "settings": settings}},
        more=set_values("configs.enabled=false"),
    )
    assert get_go_memory_limit(found) == str(size * 3 // 4)
    assert get_etcd_settings(found) == {"quota-backend-bytes": size}


@pytest.mark.parametrize("removed", ["resources", "resources.limits", "resources.limits.memory"])
def test_without_a_memory_limit_any_size_fits_in_memory(objects, removed):
    unlimited = (f"registry.{removed}=null", f"etcd.{removed}=null", "etcd.persistence.size=100Gi")
    found = objects(more=set_values(*BUNDLED, *unlimited, "configs.maxSize=10Gi"))
    assert (get_max_size(found), get_go_memory_limit(found)) == (10240 * MIB, None)


@pytest.mark.parametrize(("claimed", "passes"), [("1Gi", False), ("4Gi", True)])
def test_capacity_check_uses_the_current_size_of_an_expanded_volume(objects, render, claimed, passes):
    values = {"configs": {"enabled": True}, "registry": {"persistence": {"enabled": True}}}
    claims = {"name": "persistentvolumeclaims", "namespaced": True, "kind": "PersistentVolumeClaim"}
    answers = {
        "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": [claims]},
        "/api/v1/namespaces/rollbook/persistentvolumeclaims/data-rollbook-registry-0": {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "spec": {"resources": {"requests": {"storage": claimed}}},
        },
    }
    # This object stops Helm before it validates the objects, which the fake API server does not support.
    stop = {"extraObjects": [{"stop": "{{ include `rollbook.checkCapacity` $ }}{{ fail `checks passed` }}"}]}
    larger = set_values("configs.maxSize=1Gi", f"{REGISTRY_MEMORY}=4Gi")
    with rendering.api_server(objects, values, answers) as url:
        error = render(values | stop, more=[*larger, "--dry-run=server", "--kube-apiserver", url]).stderr
    assert ("checks passed" if passes else "expand the PersistentVolumeClaims") in error


def test_configurations_cannot_take_the_whole_default_memory_limit(render):
    more = set_values(*SQLITE, "registry.persistence.size=10Gi", "configs.maxSize=2Gi")
    assert f"{REGISTRY_MEMORY} is 3072Mi" in render(more=more).stderr


@pytest.fixture
def render_notes(objects):
    notes = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "notes"}}
    notes["data"] = {"text": "{{ include `rollbook.capacityNote` $ | replace (printf `%c` 10) ` ` }}"}

    def rendered(*assignments):
        found = objects({"extraObjects": [notes]}, more=set_values(*assignments))
        return found["ConfigMap/notes"]["data"]["text"]

    return rendered


def test_notes_warn_about_reduced_max_size_and_low_etcd_memory(render_notes):
    text = render_notes(*BUNDLED, f"{ETCD_MEMORY}=512Mi")
    assert "limited to 165Mi" in text
    assert f"set {ETCD_MEMORY}=734Mi" in text


@pytest.mark.parametrize(
    "values",
    [
        (NEW_VOLUME,),
        (NEW_VOLUME, "etcd.enabled=true"),
        (NEW_VOLUME, "registry.resources=null"),
        ("configs.enabled=false",),
        EXTERNAL,
        BUNDLED,
    ],
)
def test_there_are_no_notes_if_all_limits_fit(render_notes, values):
    assert render_notes(*values) == ""


@pytest.mark.parametrize(
    ("store", "small"),
    [
        ((NEW_VOLUME,), f"{REGISTRY_MEMORY}=1Gi"),
        ((*EXTERNAL, "configs.enabled=false"), "registry.dataSizeLimit=600Mi"),
        (BUNDLED, f"{REGISTRY_MEMORY}=1Gi"),
        (BUNDLED, "registry.dataSizeLimit=1Gi"),
    ],
)
def test_the_notes_suggest_a_value_that_fits_all_limits(render_notes, store, small):
    (suggestion,) = re.findall(rf"{small.partition('=')[0]}=\d+Mi", render_notes(*store, small))
    assert render_notes(*store, suggestion) == ""


def test_the_notes_mention_a_persistent_volume_that_could_fill_up(render_notes):
    assert "expand its PersistentVolumeClaims to 1499Mi" in render_notes(*SQLITE)


@pytest.mark.parametrize("more", [[], ["values-nacos.yaml"]], ids=["alone", "nacos"])
def test_the_values_for_small_clusters_fit_a_2_gib_node_without_notes(objects, more):
    notes = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "notes"}}
    notes["data"] = {"text": "{{ include `rollbook.capacityNote` $ | replace (printf `%c` 10) ` ` }}"}
    files = [f"--values={rendering.CHART / name}" for name in ("values-small.yaml", *more)]
    found = objects({"extraObjects": [notes]}, more=files)
    assert found["ConfigMap/notes"]["data"]["text"] == ""
    assert found["Deployment/rollbook-webhook"]["spec"]["replicas"] == 1
    assert not [key for key in found if key.startswith("PodDisruptionBudget")]
    del found["Pod/rollbook-test"], found["Job/rollbook-setup"]  # These pods run only briefly.
    limits = [container["resources"]["limits"]["memory"] for *_, container in rendering.containers(found)]
    assert sum(int(limit.removesuffix("Mi")) for limit in limits) <= 1280


def test_without_cluster_access_the_volume_keeps_the_size_of_existing_installations(objects):
    registry = objects(more=set_values(*SQLITE))["StatefulSet/rollbook-registry"]
    (claim,) = registry["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"]["storage"] == "1Gi"

"""What the webhook adds to a pod with the annotation ``rollbook.io/nacos-client``."""

from __future__ import annotations

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod

from rollbook_operator.core.nacos_pods import find_setup_problems
from rollbook_operator.core.spring_cache import CACHE_VARIABLE, has_short_cache
from rollbook_operator.webhook.core.injection import inject_sidecar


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
    assert "readinessGates" not in pod["spec"]
    assert inject_sidecar(pod, SETTINGS, "another").patch == []


@pytest.mark.parametrize("kinds", ["", "true", "spring,", "spring dubbo"])
def test_invalid_value_changes_nothing_and_names_the_accepted_values(kinds):
    _, result = admit(kinds)
    assert result.patch == []
    assert "must be spring, dubbo, other" in result.warnings[0]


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


def test_settings_that_can_fail_calls_are_reported():
    app = {"name": "app", "lifecycle": {"preStop": {"sleep": {"seconds": 1}}}}
    pod, _ = admit(
        "other", {"rollbook.io/linger": "36s"}, spec__containers=[app], spec__terminationGracePeriodSeconds=30
    )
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
def test_caller_without_a_sidecar_still_gets_a_short_cache(options):
    pod, _ = admit("spring", **options)
    assert "initContainers" not in pod["spec"]
    assert variables(pod) == {CACHE_VARIABLE["name"]: "1s"}

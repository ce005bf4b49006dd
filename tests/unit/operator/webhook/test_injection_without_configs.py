"""Tests for pods that request configurations while the feature is disabled."""

import dataclasses

import pytest
from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod

from rollbook_operator.core.pod_annotations import CONFIGS, NO_CONFIGS
from rollbook_operator.webhook.core.injection import inject_sidecar

OFF = dataclasses.replace(SETTINGS, configs=False)


def test_sidecar_is_injected_without_configurations_and_with_a_warning(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"] |= {CONFIGS: "app.yaml", f"{CONFIGS}-path": "/config"}
    result = inject_sidecar(made, OFF, "s")
    injected = apply(made, result.patch)
    assert (result.reason, len(result.warnings)) == ("injected", 1)
    assert "configs.enabled" in result.warnings[0]
    assert "configs.enabled" in injected["metadata"]["annotations"][NO_CONFIGS]
    assert "ROLLBOOK_CONFIGS" not in env_of(injected)
    assert [volume["name"] for volume in injected["spec"]["volumes"]] == ["rollbook-token"]
    assert inject_sidecar(injected, OFF, "s").patch == []


@pytest.mark.parametrize(
    "annotations", [{CONFIGS: "app.yaml"}, {CONFIGS: "app.yaml", "rollbook.io/inject": "true"}]
)
def test_pod_that_only_requests_configurations_is_annotated_with_the_reason(pod, annotations):
    made = make_unscheduled_pod(pod, annotations=annotations)
    injected = apply(made, inject_sidecar(made, OFF, "s").patch)
    assert injected["metadata"]["annotations"].keys() == {*annotations, NO_CONFIGS}
    assert ("initContainers" in injected["spec"]) is ("rollbook.io/inject" in annotations)


def test_stale_no_configs_annotation_is_removed_when_the_feature_is_enabled(pod):
    made = make_unscheduled_pod(pod)
    made["metadata"]["annotations"] |= {CONFIGS: "app.yaml", NO_CONFIGS: "off"}
    assert NO_CONFIGS not in apply(made, inject_sidecar(made, SETTINGS, "s").patch)["metadata"]["annotations"]

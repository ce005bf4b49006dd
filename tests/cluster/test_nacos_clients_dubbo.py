"""With `rollbook.io/nacos-client`, a Dubbo provider receives calls only while its pod is ready.

Two consumers, one for each kind of discovery, call the providers continuously and without retries. Each test
installs the chart with `values-nacos.yaml`.
"""

from __future__ import annotations

import contextlib

import pytest

from scenes import etcd
from scenes.java_pods import dubbo_consumers, dubbo_provider, java_files, under_load
from scenes.release import CHART, RELEASE_NAMESPACE, installed
from scenes.stage import Stage, wait_until
from scenes.volumes import volumes

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

ANNOTATED = {"rollbook.io/nacos-client": "dubbo"}


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("dubbo"), "dubbo-pod") as files:
        yield files


@pytest.fixture
def dubbo(files, cluster, images, kubectl, helm, namespace):
    """Return a function that installs the chart, and puts two providers and the consumers under load."""

    def dubbo(annotations, *more_values):
        values = [f"--values={CHART / name}" for name in ("values-nacos.yaml", *more_values)]
        stack.enter_context(installed(helm, *values))
        provider = dubbo_provider(files, annotations, replicas=2)
        return under_load(Stage(kubectl, namespace), provider, *dubbo_consumers(files, annotations))

    with volumes(cluster, kubectl), contextlib.ExitStack() as stack:
        yield dubbo


@pytest.mark.parametrize("more", [(), ("values-ha.yaml",)], ids=["single", "replicated"])
def test_dubbo_calls_follow_a_readiness_failure_rolling_updates_and_a_scale_down(cluster, dubbo, more):
    if more:
        etcd.load_etcd_image(cluster)
    with dubbo(ANNOTATED, *more) as load:
        assert load.fail_readiness() == set()
        load.roll()
        load.scale(1)
        load.roll()
    assert not load.problems()


def test_dubbo_calls_fail_without_the_annotation(dubbo):
    with dubbo({}) as load:
        assert load.fail_readiness() == set(load.callers)
        assert not load.problems()
        load.roll()
        load.scale(1)
        load.roll()
    for caller in load.callers:
        assert load.problems()[caller, "before ready"] > 0


def test_ready_pods_stay_in_service_when_the_registry_restarts_without_the_operator(dubbo, kubectl):
    release = kubectl.within(RELEASE_NAMESPACE)
    with dubbo(ANNOTATED) as load:
        release("scale", "deployment/rollbook-operator", "--replicas=0")
        wait_until(
            lambda: "rollbook-operator" not in release("get", "pods", "--output=name"),
            what="the operator terminates",
            seconds=120,
            every=1,
        )
        release("delete", "pod", "rollbook-registry-0")
        release("rollout", "status", "statefulset/rollbook-registry", "--timeout=180s")
        # The consumers could be relying on their caches, but new consumers start only if the registry serves
        # a provider.
        for caller in load.callers:
            kubectl("scale", f"deployment/{caller}", "--replicas=2", namespace=load.stage.namespace)
            load.stage.wait_for_rollout(caller)
        load.wait_for_calls()
    assert not load.problems()

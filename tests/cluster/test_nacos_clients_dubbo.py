"""With `rollbook.io/nacos-client`, a Dubbo provider receives calls only while its pod is ready.

Two consumers, one for each kind of discovery, call the providers continuously and without retries. Each test
installs its own release.
"""

import contextlib

import pytest
from tests.support.network.certificates import Authority
from tests.support.programs.doc_examples import blocks

from scenes import etcd
from scenes.java_pods import dubbo_consumers, dubbo_provider, java_files, under_load
from scenes.production import production_release
from scenes.release import CHART, RELEASE_NAMESPACE, installed
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

ANNOTATED = {"rollbook.io/nacos-client": "dubbo"}
HA = (f"--values={CHART / 'values-ha.yaml'}", *etcd.SLOW_DISK)


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("dubbo"), "dubbo-pod") as files:
        yield files


@pytest.fixture
def dubbo(files, cluster, images, kubectl, helm, namespace):
    """Return a function that installs the chart, and puts two providers and the consumers under load."""

    def dubbo(annotations, *options):
        stack.enter_context(installed(helm, *options))
        provider = dubbo_provider(files, annotations, replicas=2)
        return under_load(Stage(kubectl, namespace), provider, *dubbo_consumers(files, annotations))

    with contextlib.ExitStack() as stack:
        yield dubbo


@pytest.mark.parametrize("more", [(), HA], ids=["single", "replicated"])
def test_dubbo_calls_follow_a_readiness_failure_rolling_updates_and_a_scale_down(cluster, dubbo, more):
    if more:
        etcd.load_etcd_image(cluster)
    with dubbo(ANNOTATED, *more) as load:
        assert load.fail_readiness() == set()
        load.roll()
        load.scale(1)
        load.roll()
    assert not load.problems()


def test_dubbo_starts_without_a_restart_in_the_public_namespace_with_the_documented_values(
    files, cluster, images, kubectl, helm, namespace, tmp_path
):
    (example,) = [
        each.text
        for each in blocks("docs/guides/nacos-applications.md")
        if "replacedNacosServers:" in each.text
    ]
    values = tmp_path / "values.yaml"
    values.write_text(example.replace("shop=", f"{namespace}="))
    properties = {"dubbo.registry.address": "nacos://nacos.infra.svc:8848"}
    provider = dubbo_provider(files, ANNOTATED, replicas=1, properties=properties)
    consumers = dubbo_consumers(files, ANNOTATED, properties=properties)
    with (
        production_release(
            cluster, kubectl, helm, Authority(tmp_path), f"--values={values}", replicated=False
        ),
        under_load(Stage(kubectl, namespace), provider, *consumers) as load,
    ):
        assert [pod["status"]["containerStatuses"][0]["restartCount"] for pod in load.pods()] == [0] * 3
        # Consumers never register, so they could appear to be still starting. Restart the registry, and check
        # that `rollbook doctor` does not report an interrupted start for them.
        release = kubectl.within(RELEASE_NAMESPACE)
        release("delete", "pod", "rollbook-registry-0")
        release("rollout", "status", "statefulset/rollbook-registry", "--timeout=180s")
        load.roll()
        findings = release("exec", "deployment/rollbook-operator", "--", "rollbook", "doctor", check=False)
        assert ("ok " in findings, f"pod {namespace}/" in findings) == (True, False), findings
    assert not load.problems()


def test_dubbo_calls_fail_without_the_annotation(dubbo):
    with dubbo({}, f"--values={CHART / 'values-nacos.yaml'}") as load:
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

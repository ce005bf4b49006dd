"""With the chart's default values, the same manifests in two Kubernetes namespaces share nothing."""

import contextlib
import json

import pytest

from clusters.tools import CommandError
from scenes.java_pods import (
    NACOS_CLIENT,
    PROVIDER,
    deploy,
    dubbo_consumers,
    dubbo_provider,
    java_files,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.production import manifest, published
from scenes.release import RELEASE_NAMESPACE, ROOT, run_cli
from scenes.stage import Stage, wait_until
from sdks.frameworks import INTERFACE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

SIDECAR = "http://localhost:8849"


@pytest.fixture
def stages(stage, kubectl):
    """Production and staging."""
    staging = f"{stage.namespace}-staging"
    kubectl.apply(manifest("Namespace", staging))
    stage.wait_for_webhook()
    yield stage, Stage(kubectl, staging)
    kubectl("delete", "namespace", staging, "--wait=false")
    kubectl("delete", "pods", "--all", "--grace-period=1", "--timeout=60s", namespace=staging)


@pytest.mark.thorough
def test_two_copies_of_the_sample_shop_never_call_each_other(stages, kubectl):
    for stage in stages:
        kubectl("apply", "-f", str(ROOT / "examples/orders"), namespace=stage.namespace)
    for stage in stages:
        stage.wait_for_rollout("orders")
        stage.wait_for_rollout("caller")
        run_cli(kubectl, "wait", "orders", "--healthy", "3", "-n", stage.namespace)

    for stage in stages:
        shop = kubectl.within(stage.namespace)
        pods = shop.json("get", "pods", "--selector=app.kubernetes.io/name=orders")["items"]
        urls = ["localhost:8080", "localhost:8849/proxy/orders/"] * 30
        responses = shop("exec", "deployment/caller", "-c", "caller", "--", "curl", *urls).split("\n")
        called = [json.loads(line)["pod"] for line in responses if line]
        assert (len(called), set(called)) == (60, {pod["metadata"]["name"] for pod in pods})


def test_a_pod_reaches_another_environment_only_by_naming_it(stages):
    production, staging = stages
    production.orders("orders", replicas=1, script="shop.py")
    production.apply(published("database", "password: production\n"))
    staging.apply(published("database", "password: staging\n"))
    staging.pod("preview", "configs.py", {"rollbook.io/configs": "database.yaml=app.yaml"})
    production.wait_for_rollout("orders")
    run_cli(production.kubectl, "wait", "orders", "-n", production.namespace)

    assert staging.lines("preview")[0]["files"] == {"app.yaml": "password: staging\n"}
    elsewhere = f"/namespaces/{production.namespace}"
    assert staging.request("preview", f"{SIDECAR}{elsewhere}/configs/database.yaml")[0] == 403

    for path in ("/proxy/orders/", "/services/orders/pick"):
        # A new registry does not report a service as empty until its initial sync is complete.
        wait_until(
            lambda path=path: staging.request("preview", SIDECAR + path)[1]["detail"].endswith(
                elsewhere + path
            ),
            what="the error shows the spelling",
            every=1,
        )
        status, response = staging.request("preview", SIDECAR + elsewhere + path)
        assert status == 200
        assert {response if isinstance(response, str) else response["ip"]} == production.ips("orders")


@pytest.mark.thorough
def test_a_write_without_a_namespace_fails_and_names_the_option(stage, kubectl):
    stage.wait_for_webhook()
    stage.orders("guided", replicas=1)
    run_cli(kubectl, "wait", "guided", "-n", stage.namespace)

    for command, check in (
        (("split", "guided", "version=v2", "5%"), ("split", "guided")),
        (("register", "guided", "127.0.0.1:5432"), ("get", "guided")),
        (("config", "put", "guided.yaml"), ("config", "get")),
    ):
        before = run_cli(kubectl, *check, "-n", stage.namespace)
        with pytest.raises(CommandError, match=rf"(?s)nothing was changed.*-n\s+{stage.namespace}"):
            run_cli(kubectl, *command, given="pool: 1")
        run_cli(kubectl, *command, "-n", stage.namespace, given="pool: 1")
        assert run_cli(kubectl, *check, "-n", stage.namespace) != before
    assert list_records(kubectl, "public", "guided") == []


def list_records(kubectl, namespace, text):
    """Return the keys of a namespace's stored records that contain a text."""
    export = ("exec", "rollbook-registry-0", "-c", "registry", "--", "rollbook-records", "export")
    lines = kubectl(*export, namespace=RELEASE_NAMESPACE).splitlines()
    keys = [json.loads(line)["key"] for line in lines]
    return [key for key in keys if namespace in key.split("/") and text in key]


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    with java_files(cluster, tmp_path_factory.mktemp("java"), "spring-pod", "gateway", "dubbo-pod") as files:
        yield files


def spring(files):
    annotations, properties = {NACOS_CLIENT: "spring"}, {"spring.config.import": "nacos:greeting.yaml"}
    provider = spring_provider(files, annotations, PROVIDER, replicas=1, properties=properties)
    return provider, spring_gateway(files, annotations, PROVIDER, properties=properties)


def dubbo(files):
    annotations = {NACOS_CLIENT: "dubbo"}
    return dubbo_provider(files, annotations, replicas=1), *dubbo_consumers(files, annotations)


@pytest.mark.thorough
@pytest.mark.parametrize("framework", [spring, dubbo])
def test_two_copies_of_a_java_application_share_no_call_and_no_record(framework, files, stages, kubectl):
    deployments = framework(files)
    for stage in stages:
        stage.apply(published("greeting", f"greeting: {stage.namespace}"))
        deploy(stage, *deployments)
    # Dubbo's calls time out after one second, which is too short while the other copy's JVMs are starting.
    for stage in stages:
        for deployment in deployments:
            stage.wait_for_rollout(deployment["metadata"]["name"])

    with contextlib.ExitStack() as stack:
        loads = [stack.enter_context(under_load(stage, *deployments)) for stage in stages]
        for load in loads:
            load.wait_for_greeting(load.stage.namespace)
            load.wait_for_calls()
    for load in loads:
        assert {call.response for call in load.calls} == set(load.providers())
        if framework is dubbo:
            # The provider stores the mapping from its interface to its application as a configuration.
            assert list_records(kubectl, load.stage.namespace, INTERFACE)
    assert list_records(kubectl, "public", INTERFACE) == []

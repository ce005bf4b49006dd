"""Real Spring and Dubbo applications that name a Nacos namespace stay in their own environment."""

import contextlib
import copy
import json

import pytest

from scenes.java_pods import (
    GREETING_PORT,
    NACOS_CLIENT,
    PROVIDER,
    deploy,
    dubbo_consumers,
    dubbo_provider,
    java_files,
    post,
    spring_gateway,
    spring_provider,
    under_load,
)
from scenes.production import manifest, published
from scenes.release import installed, run_cli, upgrade
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

# These must be in a file, as in a real image, because system properties override the webhook's variables.
PACKAGED_SETTINGS = """
spring.cloud.nacos.server-addr=nacos.invalid:8848
spring.cloud.nacos.config.namespace=dev
spring.cloud.nacos.discovery.namespace=dev
dubbo.registry.address=nacos://nacos.invalid:8848
dubbo.registry.parameters.namespace=dev
"""
SETTINGS_FILE = "/files/packaged.properties"


@pytest.fixture(scope="module")
def files(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("namespaces")
    with java_files(cluster, directory, "spring-pod", "gateway", "dubbo-pod") as files:
        (files / "packaged.properties").write_text(PACKAGED_SETTINGS)
        yield files


@pytest.fixture
def stages(kubectl, namespace):
    names = [f"{namespace}-prod", f"{namespace}-staging"]
    kubectl.apply(*(manifest("Namespace", name) for name in names))
    yield [Stage(kubectl, name) for name in names]
    kubectl("delete", "namespace", *names, "--wait=false")
    for name in names:
        kubectl("delete", "pods", "--all", "--grace-period=1", "--timeout=60s", namespace=name)


def spring(files):
    annotations = {NACOS_CLIENT: "spring"}
    properties = {
        "spring.config.import": "nacos:greeting.yaml",
        "spring.config.additional-location": f"file:{SETTINGS_FILE}",
    }
    provider = spring_provider(
        files, annotations, PROVIDER, replicas=1, slow_start=False, properties=properties
    )
    return provider, spring_gateway(files, annotations, PROVIDER, properties=properties)


def dubbo(files):
    annotations, properties = {NACOS_CLIENT: "dubbo"}, {"dubbo.properties.file": SETTINGS_FILE}
    provider = dubbo_provider(files, annotations, replicas=1, properties=properties)
    return provider, dubbo_consumers(files, annotations, properties=properties)[0]


@pytest.mark.parametrize("framework", [spring, dubbo])
def test_one_jar_runs_in_two_environments_with_one_alias(framework, files, images, kubectl, helm, stages):
    def change_greetings(prefix):
        for load in loads:
            load.stage.apply(published("greeting", f"greeting: {prefix} {load.stage.namespace}"))
        for load in loads:
            load.wait_for_greeting(f"{prefix} {load.stage.namespace}")

    alias = '--set-json=nacosNamespaceAliases=["*/dev=."]'
    with installed(helm, alias), contextlib.ExitStack() as stack:
        for stage in stages:
            stage.wait_for_webhook()
            stage.apply(published("greeting", "greeting: hello"))
            deploy(stage, *framework(files))
        loads = [stack.enter_context(under_load(stage, *framework(files))) for stage in stages]
        change_greetings("welcome to")
        own_providers = [set(load.providers()) for load in loads]
        for stage in stages:
            use = f"{stage.namespace}/deployment/{PROVIDER} asked for dev and got {stage.namespace}"
            described = run_cli(kubectl, "describe", PROVIDER, "-n", stage.namespace)
            assert f"{use}, because the alias */dev=. applies" in described

        with pytest.raises(Exception, match="nacosNamespaceAliases is not set"):
            upgrade(helm, "--reset-values")
        # Redirecting a server for another application must not move the next pods.
        upgrade(helm, alias, "--set=replacedNacosServers={nacos.infra.svc}")
        stages[0].wait_for_webhook()
        loads[0].roll()
        own_providers[0] |= set(loads[0].providers())
        change_greetings("still in")

    for load, providers in zip(loads, own_providers, strict=True):
        assert not load.problems()
        assert {call.response for call in load.calls} == providers


def test_applications_that_name_different_namespaces_are_not_merged(files, images, kubectl, helm, namespace):
    def list_addresses(name):
        with contextlib.suppress(Exception):
            return [
                each["ip"]
                for each in json.loads(run_cli(kubectl, "describe", PROVIDER, "-n", name, "-o", "json"))[0][
                    "instances"
                ]
            ]

    in_dev = spring(files)[0]
    in_test = copy.deepcopy(in_dev)
    in_test["metadata"]["name"] = "tested"
    in_test["spec"]["selector"]["matchLabels"] = in_test["spec"]["template"]["metadata"]["labels"] = {
        "app": "tested"
    }
    in_test["spec"]["template"]["spec"]["containers"][0]["envFrom"] = [{"configMapRef": {"name": "test"}}]
    variables = {f"SPRING_CLOUD_NACOS_{client}_NAMESPACE": "test" for client in ("CONFIG", "DISCOVERY")}
    rules = json.dumps(["*=./*", f"{namespace}=dev/*", f"{namespace}=test/*"])
    with installed(helm, f"--set-json=kubernetesNamespaces={rules}"):
        stage = Stage(kubectl, namespace)
        stage.wait_for_webhook()
        for name in ("dev", "test"):
            run_cli(kubectl, "config", "put", "greeting.yaml", "-", "-n", name, given=f"greeting: {name}")
        stage.apply(manifest("ConfigMap", "test", data=variables), in_dev, in_test)
        for deployment in (PROVIDER, "tested"):
            stage.wait_for_rollout(deployment)
        for name, deployment in (("dev", PROVIDER), ("test", "tested")):
            ip = stage.pods(deployment)[0]["status"]["podIP"]
            assert post(ip, GREETING_PORT, "/greeting") == (200, name)
            wait_until(lambda name=name, ip=ip: list_addresses(name) == [ip], what=f"{name} has one instance")

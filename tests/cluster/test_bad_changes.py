"""When the new pod of a Spring application crashes, Rollbook names the change, and its remedy works."""

from __future__ import annotations

import re
import shlex

import pytest

from scenes.java_pods import NACOS_CLIENT, PROVIDER, java_files, spring_provider
from scenes.release import CHART, RELEASE_NAMESPACE, installed
from scenes.stage import Stage, wait_until
from scenes.volumes import volumes

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

WORKLOAD = f"deployment/{PROVIDER}"
BAD_IMAGE = "rollbook/operator:dev"
# The application is mounted from the node, so it is the same in every image. To simulate a bad image, the
# launcher passes an invalid option if the image contains kopf.
LAUNCHER = 'if python -c "import kopf"; then exec "$@" --server.port=none; else exec "$@"; fi'


@pytest.fixture(scope="module")
def release(cluster, images, kubectl, helm):
    with volumes(cluster, kubectl), installed(helm, f"--values={CHART / 'values-nacos.yaml'}"):
        yield kubectl.within(RELEASE_NAMESPACE)


def test_a_bad_setting_and_a_bad_image_are_each_named_first(cluster, release, kubectl, namespace, tmp_path):
    stage, shop = Stage(kubectl, namespace), kubectl.within(namespace)

    def run(command, **options):
        return release("exec", "deployment/rollbook-operator", "--", "sh", "-c", command, **options)

    def publish(pool, level="info"):
        content = f"pool: {pool}\nserver.tomcat.threads.max: ${{pool}}\nlogging.level.shop: {level}"
        run(f"echo {shlex.quote(content)} | rollbook config put orders.yaml - -n {namespace}")

    def wait_for_state(state):
        def describe():
            text = run(f"rollbook describe orders -n {namespace}", check=False)
            return re.search(rf"State: +{state}", text) and text

        text = wait_until(describe, what=f"the service is {state}", every=2)
        print(text)
        return text

    def find_new_pod():
        return max(stage.pods(PROVIDER), key=lambda p: p["metadata"]["creationTimestamp"])["metadata"]["name"]

    stage.wait_for_webhook()
    publish(10)
    with java_files(cluster, tmp_path, "spring-pod") as files:
        annotations = {NACOS_CLIENT: "spring", "rollbook.io/namespace": namespace}
        properties = {"spring.config.import": "nacos:orders.yaml", "warm-up-seconds": 1}
        manifest = spring_provider(files, annotations, "orders", replicas=1, properties=properties)
        manifest["spec"]["template"]["spec"]["containers"][0]["command"][:0] = ["sh", "-c", LAUNCHER, "sh"]
        stage.apply(manifest)
        stage.wait_for_rollout(PROVIDER)
        wait_for_state("healthy")

        publish("ten")
        shop("rollout", "restart", WORKLOAD)
        described = wait_for_state("failing")
        assert f"{find_new_pod()} has crashed" in described
        assert "+ pool: ten" in described
        diagnosis = " ".join(run("rollbook doctor", check=False).split())
        assert f"{find_new_pod()} has crashed; the main suspect is a change to orders.yaml" in diagnosis
        (remedy,) = re.findall(r"To roll back: (.*)", described)
        run(remedy)
        stage.wait_for_rollout(PROVIDER)
        wait_for_state("healthy")

        publish(10, "debug")
        shop("set", "image", WORKLOAD, f"app={BAD_IMAGE}")
        remedy, _ = re.findall(r"To roll back: (.*)", wait_for_state("failing"))
        assert remedy.startswith(f"kubectl rollout undo {WORKLOAD} -n {namespace}")
        assert BAD_IMAGE in run(f"rollbook timeline orders -n {namespace} --kind rollout")
        undo, lookup = remedy.removesuffix(")").split("$(")
        kubectl(*shlex.split(undo + kubectl(*shlex.split(lookup)[1:]))[1:])
        wait_for_state("healthy")

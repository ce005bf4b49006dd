"""When a service fails, Rollbook lists the cause, and following its advice repairs the service."""

import json
import re
import shlex

import pytest

from clusters.tools import run as run_process
from clusters.tools import tool_env
from scenes.java_pods import NACOS_CLIENT, PROVIDER, java_files, spring_provider
from scenes.release import RELEASE_NAMESPACE, installed
from scenes.stage import Stage, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(1200)]

WORKLOAD = f"deployment/{PROVIDER}"
BAD_IMAGE = "rollbook/operator:dev"
# The application is mounted from the node, so it is the same in every image. To simulate a bad image, the
# launcher passes an invalid option if the image contains kopf.
LAUNCHER = 'if python -c "import kopf"; then exec "$@" --server.port=none; else exec "$@"; fi'


@pytest.fixture(scope="module")
def release(cluster, images, kubectl, helm):
    with installed(helm):
        yield kubectl.within(RELEASE_NAMESPACE)


class OnCall:
    """Runs the commands of someone who responds to a failure of ``service``."""

    service = "orders"

    def __init__(self, cluster, release, namespace):
        self._cluster, self._release, self._namespace = cluster, release, namespace

    def run(self, command, **options):
        return self._release("exec", "deployment/rollbook-operator", "--", "sh", "-c", command, **options)

    def publish(self, content, service=None):
        name = f"{service or self.service}.yaml"
        self.run(f"echo {shlex.quote(content)} | rollbook config put {name} - -n {self._namespace}")

    def wait_for(self, pattern, service=None):
        """Wait until the description of a service matches a pattern, and return the description."""

        service = service or self.service

        def describe():
            text = self.run(f"rollbook describe {service} -n {self._namespace}", check=False)
            return re.search(pattern, text, re.DOTALL) and text

        text = wait_until(describe, what=f"{service} is described as {pattern}", every=2)
        print(text)
        return text

    def wait_until_cleared(self):
        """Wait until a pod has been ready for long enough to clear every change."""
        self.wait_for(r"^(?!.*\(untested\)).*State: +healthy")

    def follow(self, remedy):
        if remedy.startswith("rollbook"):
            self.run(remedy)
            return
        environment = tool_env(self._cluster)
        environment["PATH"] = f"{self._cluster.bin_dir}:{environment['PATH']}"
        run_process(["sh", "-c", remedy], env=environment, timeout=300)


def list_remedies(description):
    return re.findall(r"To roll back: (.*)", description)


@pytest.fixture
def stage(release, kubectl, namespace):
    stage = Stage(kubectl, namespace)
    stage.wait_for_webhook()
    return stage


@pytest.fixture
def on_call(cluster, release, namespace):
    return OnCall(cluster, release, namespace)


def make_deployment(stage, name, **container):
    """Return a Deployment whose application reads `NAME.yaml` when it starts, and exits on `pool: 0`."""
    probe = {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 1, "failureThreshold": 1}
    spec = stage._pod_spec("reads_once.py", name, readinessProbe=probe, **container)
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/port": "8080",
        "rollbook.io/configs": f"{name}.yaml=app.yaml",
    }
    metadata = {"labels": {"app": name}, "annotations": annotations}
    template = {"metadata": metadata, "spec": spec | {"terminationGracePeriodSeconds": 5}}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
    }


def test_a_bad_setting_and_a_bad_image_of_a_spring_application(cluster, release, stage, kubectl, tmp_path):
    namespace = stage.namespace
    on_call = OnCall(cluster, release, namespace)
    shop = kubectl.within(namespace)

    def publish(pool, level="info"):
        on_call.publish(f"pool: {pool}\nserver.tomcat.threads.max: ${{pool}}\nlogging.level.shop: {level}")

    def find_new_pod():
        return max(stage.pods(PROVIDER), key=lambda p: p["metadata"]["creationTimestamp"])["metadata"]["name"]

    publish(10)
    with java_files(cluster, tmp_path, "spring-pod") as files:
        annotations = {NACOS_CLIENT: "spring"}
        properties = {"spring.config.import": "nacos:orders.yaml", "warm-up-seconds": 1}
        manifest = spring_provider(files, annotations, "orders", replicas=1, properties=properties)
        manifest["spec"]["template"]["spec"]["containers"][0]["command"][:0] = ["sh", "-c", LAUNCHER, "sh"]
        stage.apply(manifest)
        stage.wait_for_rollout(PROVIDER)
        on_call.wait_until_cleared()

        publish("ten")
        shop("rollout", "restart", WORKLOAD)
        described = on_call.wait_for("State: +failing")
        assert f"{find_new_pod()} has crashed" in described
        assert "+ pool: ten" in described
        assert re.search(rf"{WORKLOAD} restarted by kubectl \d", described)
        diagnosis = " ".join(on_call.run("rollbook doctor", check=False).split())
        assert "the main suspect is a change to orders.yaml" in diagnosis
        on_call.follow(list_remedies(described)[0])
        stage.wait_for_rollout(PROVIDER)
        on_call.wait_until_cleared()

        publish(10, "debug")
        shop("set", "image", WORKLOAD, f"app={BAD_IMAGE}")
        described = on_call.wait_for("State: +failing")
        assert "cannot tell" in described
        remedy = list_remedies(described)[0]
        assert remedy.startswith(f"kubectl rollout undo {WORKLOAD} -n {namespace}")
        assert BAD_IMAGE in on_call.run(f"rollbook timeline orders -n {namespace} --kind rollout")
        on_call.follow(remedy)
        on_call.wait_for(r"State: +healthy.*orders.yaml published \(version 4\)[^\n]* \(untested\)")


def test_a_recreate_rollout_is_blamed_for_the_outage_that_it_starts(stage, on_call):
    on_call.publish("pool: 1")
    manifest = make_deployment(stage, "orders")
    manifest["spec"]["strategy"] = {"type": "Recreate"}
    stage.apply(manifest)
    stage.wait_for_rollout("orders")
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", bool, "an instance", 60)
    on_call.wait_until_cleared()

    on_call.publish("pool: 2")
    manifest["spec"]["template"]["spec"]["containers"][0] |= {
        "image": "shop/missing:1",
        "imagePullPolicy": "Never",
    }
    manifest["spec"]["template"]["spec"]["imagePullSecrets"] = [{"name": "missing"}]
    stage.apply(manifest)
    described = on_call.wait_for("State: +down.*cannot start")
    assert re.search(r"deployment/orders rolled out .*imagePullSecrets.* before the failure", described)
    (remedy,) = list_remedies(described)  # The pod never ran, so the configuration is not a suspect.
    on_call.follow(remedy)
    stage.wait_for_rollout("orders")
    # The new pod clears the configuration once it has been ready for a minute.
    on_call.wait_for(r"^(?!.*\(untested\)).*State: +healthy.*rolled back to an earlier revision")


def test_a_helm_release_is_restored_with_helm_and_gets_no_command(stage, on_call, helm, tmp_path):
    def upgrade(checksum, pool, image=stage.image):
        manifest = make_deployment(
            stage, "stock", image=image, envFrom=[{"configMapRef": {"name": "settings"}}]
        )
        template = manifest["spec"]["template"]
        template["metadata"]["annotations"]["checksum/config"] = checksum
        template["spec"]["containers"][0]["command"][:0] = [
            "sh",
            "-c",
            'test "$POOL" != 0 && exec "$@"',
            "sh",
        ]
        data = {"POOL": str(pool)}
        settings = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": data}
        (tmp_path / "templates").mkdir(exist_ok=True)
        (tmp_path / "templates/all.yaml").write_text(f"{json.dumps(manifest)}\n---\n{json.dumps(settings)}")
        (tmp_path / "Chart.yaml").write_text("apiVersion: v2\nname: stock\nversion: 1.0.0")
        helm("upgrade", "--install", "shop", str(tmp_path), namespace=stage.namespace)

    on_call.service = "stock"
    on_call.publish("pool: 1")
    upgrade("1", 1)
    stage.wait_for_rollout("stock")
    on_call.wait_until_cleared()

    def restore(described):
        """Deploy the image that worked, with the tool that the description names."""
        assert "rollout undo deployment" not in described
        assert "helm rollback" not in described
        image = re.search(r"started successfully with (\S+) at ", described)[1]
        assert image == stage.image
        upgrade("1", 1, image=image)
        stage.wait_for_rollout("stock")
        on_call.wait_for("State: +healthy")

    advice = "State: +failing.*of this workload with helm"
    upgrade("2", 0)
    described = on_call.wait_for(advice)
    assert "annotation checksum/config" in described
    assert "may be a ConfigMap or a Secret" in described
    restore(described)

    upgrade("3", 0, image=BAD_IMAGE)
    restore(on_call.wait_for(advice))


# The application exits as soon as its sidecar has no healthy instance of `payments`.
CALLS_PAYMENTS = """
import http.server, json, threading, time, urllib.request
def has_payments():
    with urllib.request.urlopen("http://127.0.0.1:8849/services/payments") as response:
        return any(each["healthy"] for each in json.load(response)["instances"])
if has_payments():
    server = http.server.HTTPServer(("", 8080), http.server.SimpleHTTPRequestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
while has_payments():
    time.sleep(1)
time.sleep(1)
raise SystemExit("payments is down")
"""


def test_a_cascade_leads_to_its_root(stage, on_call):
    on_call.service = "payments"
    on_call.publish("pool: 1")
    on_call.publish("title: old", "gateway")
    payments = make_deployment(stage, "payments", command=["python", "/scripts/fragile.py"])
    stage.apply(payments)
    stage.wait_for_rollout("payments")
    gateway = make_deployment(stage, "gateway", command=["python", "-c", CALLS_PAYMENTS])
    stage.apply(gateway)
    stage.wait_for_rollout("gateway")
    on_call.wait_for("State: +healthy", "gateway")

    on_call.publish("title: new", "gateway")
    on_call.publish("pool: 0")
    described = on_call.wait_for("has crashed", "gateway")
    assert re.search(r"failed first:\n +\S+@@payments since.*Suspected changes", described, re.DOTALL)
    assert "@@payments, which began to fail first" in " ".join(
        on_call.run("rollbook doctor", check=False).split()
    )
    on_call.follow(list_remedies(on_call.wait_for("To roll back"))[0])
    for service in ("payments", "gateway"):
        on_call.wait_for("State: +healthy", service)

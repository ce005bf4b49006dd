"""End-to-end test that custom resources become visible to sidecars in an installed release."""

import json

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.release import RELEASE_NAMESPACE
from scenes.stage import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]


def resource(kind, name, **spec):
    return {"apiVersion": "rollbook.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def test_a_sidecar_lists_the_instances_of_custom_resources(stage, kubectl):
    # An ordinary pod stands in for the external instance, so that the health check has a real target.
    stage.orders("orders", replicas=1)
    stage.wait_for_rollout("orders")
    (ip,) = stage.ips("orders")
    # This pod has no Rollbook annotations.
    spec = stage.pods("orders")[0]["spec"]["containers"]
    plain = {"name": "plain", "labels": {"app": "plain"}}
    app = next(container for container in spec if container["name"] == "app")
    keep = ("name", "image", "imagePullPolicy", "command", "env", "ports", "securityContext")
    container = {key: app[key] for key in keep}
    scripts = {"name": "scripts", "configMap": {"name": "scripts"}}
    container["volumeMounts"] = [{"name": "scripts", "mountPath": "/scripts"}]
    stage.apply(
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": plain,
            "spec": {"containers": [container], "volumes": [scripts], "automountServiceAccountToken": False},
        },
        resource("ServiceRegistration", "plain", selector={"matchLabels": {"app": "plain"}}, service="plain"),
        resource("ExternalInstance", "db", service="db", ip=ip, port=8080, check={"interval": "1s"}),
        resource("ServicePolicy", "db", service="db", protectThreshold=0.5, balancing={"strategy": "random"}),
    )
    stage.caller("caller", "db")
    for name in ("svcreg/plain", "extinst/db", "svcpol/db"):
        kubectl("-n", stage.namespace, "wait", "--for=condition=Ready", name, f"--timeout={LONG_TIMEOUT}s")
    kubectl(
        "-n", stage.namespace, "wait", "--for=condition=Healthy", "extinst/db", f"--timeout={LONG_TIMEOUT}s"
    )

    def listed(service):
        return stage.request("caller", f"http://localhost:8849/services/{service}")[1]

    stage.wait_for_instances("caller", lambda seen: seen == {ip: True}, "the external instance", 30)
    assert listed("db")["protect_threshold"] == 0.5
    wait_until(
        lambda: [i["healthy"] for i in listed("plain")["instances"]] == [True],
        what="the pod without annotations is listed and healthy",
    )
    kubectl("-n", stage.namespace, "delete", "svcreg,extinst,svcpol", "--all", f"--timeout={LONG_TIMEOUT}s")
    stage.wait_for_instances("caller", lambda seen: seen == {}, "nothing", 30)
    log = kubectl("-n", RELEASE_NAMESPACE, "logs", "deployment/rollbook-operator")
    lease = kubectl.json("-n", RELEASE_NAMESPACE, "get", "lease", "rollbook-operator")
    cluster_id = kubectl.json("get", "namespace", "kube-system")["metadata"]["uid"]
    assert lease["metadata"]["annotations"]["rollbook.io/cluster"] == cluster_id
    refused = [line for line in log.splitlines() if "forbidden" in json.dumps(line).lower()]
    assert refused == [], "the chart is missing permissions that the operator needs"

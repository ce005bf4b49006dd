"""Tests that callers are unaffected by the various ways in which Kubernetes terminates pods."""

import contextlib
import json
import signal
import time

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.callers import count_successes, failed_requests, start_traffic
from scenes.config_center import InstalledRegistry
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import stream_logs, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.thorough]


def deploy_shop(stage, service="orders", *, replicas=2, **more):
    stage.orders(service, replicas=replicas, script="shop.py", **more)
    stage.wait_for_rollout(service)


def find_drain_event(lines):
    """Return the sidecar's `drained` log entry, if any."""
    return next((line for line in lines if line.get("event") == "drained"), None)


def event_reasons(kubectl, pod, service="orders"):
    """Return the reasons of the registry events for a pod's instance, oldest first."""
    path = f"/services/{service}/events?namespace={pod['metadata']['namespace']}"
    events = json.loads(InstalledRegistry(kubectl).call("GET", path))["events"]
    return [event["reason"] for event in reversed(events) if event["key"].endswith(pod["metadata"]["uid"])]


def evict(kubectl, namespace, pod):
    """Evict a pod through the API, as drains and autoscalers do."""
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod, "namespace": namespace},
    }
    path = f"/api/v1/namespaces/{namespace}/pods/{pod}/eviction"
    kubectl("create", "--raw", path, "-f", "-", input=json.dumps(eviction))


@contextlib.contextmanager
def registry_outage(stage, kubectl):
    """Stop the registry, wait until the caller's data is stale, and restart the registry on exit."""
    kubectl("-n", RELEASE_NAMESPACE, "scale", "statefulset/rollbook-registry", "--replicas=0")
    try:
        wait_until(lambda: stage.seen("caller")[-1].stale, what="the caller's data is stale")
        yield
    finally:
        kubectl("-n", RELEASE_NAMESPACE, "scale", "statefulset/rollbook-registry", "--replicas=1")
        kubectl(
            "-n",
            RELEASE_NAMESPACE,
            "rollout",
            "status",
            "statefulset/rollbook-registry",
            f"--timeout={LONG_TIMEOUT}s",
        )


@pytest.mark.timeout(1200)
def test_no_requests_fail_during_consecutive_rolling_updates(stage, kubectl):
    roll_outs = 10
    deploy_shop(stage)
    callers = start_traffic(stage)
    drains = []
    for _ in range(roll_outs):
        old = [pod["metadata"]["name"] for pod in stage.pods("orders")]
        with stream_logs(stage, old, container="rollbook-sidecar") as sinks:
            kubectl("-n", stage.namespace, "rollout", "restart", "deployment/orders")
            stage.wait_for_rollout("orders")
            wait_until(
                lambda sinks=sinks: all(map(find_drain_event, sinks.values())),
                what="all drained",
            )
        drains += map(find_drain_event, sinks.values())
    print("seconds until all callers acknowledged:", sorted(drain["waited"] for drain in drains))
    outcomes = [drain["outcome"] for drain in drains]
    assert outcomes.count("acknowledged") > roll_outs, "most drains should be acknowledged, not time out"
    assert failed_requests(stage, callers) == []
    assert min(count_successes(stage, caller) for caller in callers) > 100 * roll_outs


def test_no_requests_fail_during_a_liveness_probe_restart(stage, kubectl):
    probe = {"httpGet": {"path": "/live", "port": "http"}, "periodSeconds": 1, "timeoutSeconds": 10}
    deploy_shop(stage, livenessProbe=probe, startupProbe={**probe, "failureThreshold": 60})
    callers = start_traffic(stage)
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", LONG_TIMEOUT)
    listed = len(stage.seen("caller")) - 1
    victim = stage.pods("orders")[0]
    ip = victim["status"]["podIP"]
    before = event_reasons(kubectl, victim)
    assert stage.request("caller", f"http://{ip}:8080/sick", method="POST")[0] == 200

    def has_recovered():
        health = [seen.instances.get(ip) for seen in stage.seen("caller")[listed:]]
        return False in health and health[-1]

    wait_until(has_recovered, what="the caller sees the instance fail and recover")
    assert "application_down" in event_reasons(kubectl, victim)[len(before) :]
    assert all(ip in seen.instances for seen in stage.seen("caller")[listed:]), "never removed"
    (now,) = (p for p in stage.pods("orders") if p["status"]["podIP"] == ip)
    (status,) = now["status"]["containerStatuses"]
    assert status["restartCount"] == 1
    assert failed_requests(stage, callers) == []


def test_no_requests_fail_during_an_api_eviction(stage, kubectl):
    deploy_shop(stage)
    callers = start_traffic(stage)
    for pod in stage.pods("orders"):
        evict(kubectl, stage.namespace, pod["metadata"]["name"])
        kubectl(
            "-n",
            stage.namespace,
            "wait",
            "--for=delete",
            f"pod/{pod['metadata']['name']}",
            f"--timeout={LONG_TIMEOUT}s",
        )
        stage.wait_for_rollout("orders")
    assert failed_requests(stage, callers) == []


def test_pod_evicted_by_the_kubelet_is_deregistered(stage, kubectl):
    """A pod that exceeds its disk limit has only one second to stop, which is too short to drain."""
    full = {"name": "scratch", "emptyDir": {"sizeLimit": "1Mi"}}
    deploy_shop(stage)
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", LONG_TIMEOUT)
    patch = {
        "spec": {
            "template": {
                "spec": {
                    "volumes": [full],
                    "containers": [
                        {"name": "app", "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}
                    ],
                }
            }
        }
    }
    kubectl("-n", stage.namespace, "patch", "deployment/orders", "-p", json.dumps(patch))
    stage.wait_for_rollout("orders")
    victim = stage.pods("orders")[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    stage.wait_for_instances("caller", lambda seen: seen.get(ip), "a healthy instance", LONG_TIMEOUT)
    write = "open('/scratch/full', 'wb').write(bytes(4 << 20))"
    kubectl("-n", stage.namespace, "exec", name, "-c", "app", "--", "python", "-c", write)
    # The kubelet checks volumes once a minute.
    stage.wait_for_instances("caller", lambda seen: ip not in seen, "the instance removed", LONG_TIMEOUT)
    events = kubectl.json("-n", stage.namespace, "get", "events", "--field-selector=reason=Evicted")["items"]
    assert {event["involvedObject"]["name"] for event in events} == {name}


@pytest.mark.parametrize(("dies", "grace"), [(True, 120), (False, 15)], ids=["dies", "hangs"])
def test_the_operator_removes_a_deleted_pod_whose_sidecar_is_gone(stage, cluster, kubectl, dies, grace):
    """The application receives SIGTERM once the sidecar dies or the grace period expires."""
    deploy_shop(stage)
    callers = start_traffic(stage)
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", LONG_TIMEOUT)
    victim = stage.pods("orders")[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    pid = cluster.node_pid(name, "rollbook-sidecar", stage.namespace)
    with stream_logs(stage, [name]) as sinks:
        cluster.host_signal(pid, signal.SIGSTOP)
        deleted = time.time()
        kubectl("-n", stage.namespace, "delete", "pod", name, f"--grace-period={grace}", "--wait=false")
        stage.wait_for_instances("caller", lambda seen: ip not in seen, "the instance removed", LONG_TIMEOUT)
        if dies:
            cluster.host_signal(pid, signal.SIGKILL)
            sigterm_times = wait_until(
                lambda: [line["t"] for line in sinks[name] if line.get("event") == "term"],
                what="its application gets SIGTERM",
            )
            assert sigterm_times[0] - deleted < grace
        else:
            # The kubelet allows only 2 more seconds, so the last log lines may be lost.
            kubectl(
                "-n", stage.namespace, "wait", "--for=delete", f"pod/{name}", f"--timeout={LONG_TIMEOUT}s"
            )
            assert time.time() - deleted >= grace
    reasons = event_reasons(kubectl, victim)
    assert "pod_closed" in reasons
    assert "expired" not in reasons, "the instance should be removed before it expires"
    if not dies:
        assert failed_requests(stage, callers) == []


def restarted(stage, kubectl, pod):
    """Return whether a pod's sidecar has restarted."""
    status = kubectl.json("-n", stage.namespace, "get", "pod", pod)["status"]["initContainerStatuses"][0]
    return status["restartCount"] == 1 and status.get("started")


def test_sidecar_restarted_during_a_registry_outage_serves_cached_instances(stage, cluster, kubectl):
    deploy_shop(stage)
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", LONG_TIMEOUT)
    url = "http://localhost:8849/services/orders"
    before = stage.request("caller", url)[1]["instances"]
    with registry_outage(stage, kubectl):
        pid = cluster.node_pid("caller", "rollbook-sidecar", stage.namespace)
        cluster.host_signal(pid, signal.SIGKILL)
        wait_until(lambda: restarted(stage, kubectl, "caller"), what="the sidecar restarts")
        assert stage.request("caller", url)[1]["instances"] == before


def test_pod_deleted_during_a_registry_outage_is_deregistered_afterward(stage, kubectl):
    deploy_shop(stage)
    stage.caller("caller", "orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", LONG_TIMEOUT)
    victim = stage.pods("orders")[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    with registry_outage(stage, kubectl):
        with stream_logs(stage, [name], container="rollbook-sidecar") as sinks:
            kubectl("-n", stage.namespace, "delete", "pod", name, f"--timeout={LONG_TIMEOUT}s")
        drain = find_drain_event(sinks[name])
        assert drain["outcome"] == "unreachable"
        assert drain["lingered"] > 1.9
    stage.wait_for_instances("caller", lambda seen: ip not in seen, "the instance removed", LONG_TIMEOUT)

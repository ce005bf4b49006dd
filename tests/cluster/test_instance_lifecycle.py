"""End-to-end tests of registration, health, and deregistration on a real Kubernetes cluster."""

import itertools
import json
import signal
import time

import pytest
from tests.support.timeouts import LONG_TIMEOUT

from scenes.release import RELEASE_NAMESPACE
from scenes.stage import IMAGE, stream_logs, wait_until

pytestmark = pytest.mark.cluster

REGISTRY = f"http://rollbook.{RELEASE_NAMESPACE}:8848"

# The timeouts run from the last heartbeat, which can be up to 5 seconds before a process is suspended. SLACK
# allows for the recorder's long polling.
HEARTBEAT_INTERVAL, UNHEALTHY, REMOVED, SLACK = 5.0, 15.0, 30.0, 4.0


def _sidecar_pid(cluster, stage, pod):
    return cluster.node_pid(pod, "rollbook-sidecar", stage.namespace)


def _metric(stage, kubectl, name):
    text = kubectl(
        "-n",
        RELEASE_NAMESPACE,
        "get",
        "--raw",
        f"/api/v1/namespaces/{RELEASE_NAMESPACE}/pods/rollbook-registry-0:8848/proxy/metrics",
    )
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(name))


def test_annotated_pods_are_discoverable_through_another_pods_sidecar(stage, kubectl):
    selector = "--selector=app.kubernetes.io/component!=setup"
    pods = kubectl.json("-n", RELEASE_NAMESPACE, "get", "pods", selector)["items"]
    parts = {p["metadata"]["labels"]["app.kubernetes.io/component"] for p in pods}
    assert {"registry", "operator", "webhook"} <= parts
    for pod in pods:
        ready = next(c for c in pod["status"]["conditions"] if c["type"] == "Ready")
        assert ready["status"] == "True", pod["metadata"]["name"]

    stage.orders("orders", replicas=3)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 3, "three healthy orders", 30)

    status, answer = stage.request("caller", "http://localhost:8849/services/orders")
    assert status == 200
    assert {i["ip"] for i in answer["instances"]} == stage.ips("orders")
    assert all(i["healthy"] and i["ready"] and i["alive"] for i in answer["instances"])
    assert {i["owner"] for i in answer["instances"]} == {p["metadata"]["uid"] for p in stage.pods("orders")}
    picked = [
        stage.request("caller", "http://localhost:8849/services/orders/pick")[1]["ip"] for _ in range(6)
    ]
    assert {picked.count(ip) for ip in stage.ips("orders")} == {2}


def test_the_installed_release_passes_helm_test(rollbook, helm):
    assert "Succeeded" in helm("test", "rollbook", namespace=RELEASE_NAMESPACE, timeout=LONG_TIMEOUT)


@pytest.mark.thorough
def test_a_jobs_sidecar_is_ready_first_and_does_not_keep_the_job_running(stage, kubectl):
    stage.orders("orders", replicas=1)
    stage.wait_for_rollout("orders")
    asking = "import urllib.request as u; print(u.urlopen('http://localhost:8849/services/orders').read().decode())"
    stage.job("once", asking)
    kubectl(
        "-n", stage.namespace, "wait", "--for=condition=Complete", "job/once", f"--timeout={LONG_TIMEOUT}s"
    )
    (answer,) = stage.lines("job/once")
    assert {i["ip"] for i in answer["instances"]} == stage.ips("orders")


@pytest.mark.thorough
def test_an_annotation_disables_and_enables_a_running_pod(stage, kubectl):
    stage.orders("orders", replicas=2)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", 30)
    victim = stage.pods("orders")[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    in_namespace = ("-n", stage.namespace)

    def annotate(annotation):
        kubectl(*in_namespace, "annotate", "pod", name, "--overwrite", annotation)

    for off in ("rollbook.io/register=false", "rollbook.io/register-"):
        annotate(off)
        stage.wait_for_instances("caller", lambda seen: ip not in seen, "the instance removed", SLACK)
        time.sleep(HEARTBEAT_INTERVAL + 1)  # Let the sidecar send at least one heartbeat.
        assert ip not in stage.last("caller")
        annotate("rollbook.io/register=true")
        stage.wait_for_instances("caller", lambda seen: seen.get(ip), "the instance return", SLACK)

    for profile in ("legacy", "general"):
        copy = f"copy-{profile}"
        kubectl(
            *in_namespace, "debug", name, f"--copy-to={copy}", f"--profile={profile}", f"--image={IMAGE}",
            "--image-pull-policy=Never", "--", "sleep", "600",
        )  # fmt: skip
        kubectl(*in_namespace, "wait", "--for=condition=Ready", f"pod/{copy}", f"--timeout={LONG_TIMEOUT}s")
        time.sleep(HEARTBEAT_INTERVAL + 1)
        copied = kubectl.json(*in_namespace, "get", "pod", copy)["status"]["podIP"]
        assert not any(seen.instances.get(copied) for seen in stage.seen("caller")), profile


@pytest.mark.thorough
def test_pod_with_custom_name_servers_is_registered(stage, kubectl):
    stage.orders("orders", replicas=1)
    # No DNS server listens on this address.
    dns = {"dnsPolicy": "None", "dnsConfig": {"nameservers": ["127.0.0.1"]}}
    patch = json.dumps({"spec": {"template": {"spec": dns}}})
    kubectl("-n", stage.namespace, "patch", "deployment", "orders", "--patch", patch)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances(
        "caller",
        lambda seen: set(seen) == stage.ips("orders") and all(seen.values()),
        "a healthy instance",
        30,
    )


@pytest.mark.thorough
def test_an_instance_recovers_before_the_removal_timeout(stage, cluster):
    stage.orders("orders", replicas=2)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", 30)
    victim = stage.pods("orders")[0]
    ip = victim["status"]["podIP"]
    pid = _sidecar_pid(cluster, stage, victim["metadata"]["name"])

    stopped = time.time()
    cluster.host_signal(pid, signal.SIGSTOP)
    try:
        stage.wait_for_instances(
            "caller", lambda seen: seen[ip] is False, "an unhealthy instance", UNHEALTHY + SLACK
        )
        time.sleep(max(0.0, stopped + 20 - time.time()))  # Resume between the unhealthy and removal timeouts.
    finally:
        cluster.host_signal(pid, signal.SIGCONT)
    stage.wait_for_instances(
        "caller", lambda seen: seen[ip] is True, "the instance recover", HEARTBEAT_INTERVAL + SLACK
    )

    states = [s for s in stage.seen("caller") if s.t >= stopped]
    health_history = [s.instances.get(ip) for s in states]
    assert [k for k, _ in itertools.groupby(health_history)] == [False, True], (
        "both changes, in order, never removed"
    )
    turned = next(s.t for s in states if s.instances[ip] is False) - stopped
    assert UNHEALTHY - HEARTBEAT_INTERVAL - 1 <= turned <= UNHEALTHY + SLACK
    others = {o: h for s in states for o, h in s.instances.items() if o != ip}
    assert all(others.values()), "no other instance changed"
    picked = {
        stage.request("caller", "http://localhost:8849/services/orders/pick")[1]["ip"] for _ in range(4)
    }
    assert ip in picked, "balancing uses it again"


@pytest.mark.thorough
def test_an_instance_returns_after_the_removal_timeout(stage, cluster, kubectl):
    stage.orders("orders", replicas=2)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", 30)
    victim = stage.pods("orders")[0]
    name, ip = victim["metadata"]["name"], victim["status"]["podIP"]
    pid = _sidecar_pid(cluster, stage, name)
    ignored_before = _metric(stage, kubectl, 'rollbook_beats_total{result="ended"')
    term_before = _terms(stage, name)[-1]

    stopped = time.time()
    cluster.host_signal(pid, signal.SIGSTOP)
    try:
        stage.wait_for_instances(
            "caller", lambda seen: ip not in seen, "the instance removed", REMOVED + SLACK
        )
        time.sleep(max(0.0, stopped + 40 - time.time()))  # Resume well after the removal timeout.
        assert ip not in stage.last("caller"), "reconciling does not bring it back"
    finally:
        cluster.host_signal(pid, signal.SIGCONT)
    stage.wait_for_instances(
        "caller", lambda seen: seen.get(ip), "the instance return", HEARTBEAT_INTERVAL + SLACK
    )

    removed = next(s.t for s in stage.seen("caller") if s.t > stopped and ip not in s.instances) - stopped
    assert REMOVED - HEARTBEAT_INTERVAL - 1 <= removed <= REMOVED + SLACK
    assert _metric(stage, kubectl, 'rollbook_beats_total{result="ended"') > ignored_before, (
        "the late heartbeat should be counted"
    )
    assert _terms(stage, name)[-1] > term_before, "the term should increase"
    assert _events(stage, name, "lease_ended"), "the sidecar should learn that its lease expired"
    _, answer = stage.request("caller", "http://localhost:8849/services/orders")
    assert [i["ip"] for i in answer["instances"]].count(ip) == 1, "the instance should appear only once"
    assert len(answer["instances"]) == 2


def _events(stage, pod, event):
    return [line for line in stage.lines(pod, "rollbook-sidecar") if line.get("event") == event]


def _terms(stage, pod):
    return [line["term"] for line in _events(stage, pod, "registered")]


@pytest.mark.thorough
def test_a_heartbeat_with_instance_data_registers_an_unknown_instance(stage, kubectl):
    stage.caller("caller", "unheard-of")
    uid = kubectl.json("-n", stage.namespace, "get", "pod", "caller")["metadata"]["uid"]
    ip = kubectl.json("-n", stage.namespace, "get", "pod", "caller")["status"]["podIP"]
    identity = {"Authorization": f"Bearer {stage.token('caller')}"}
    url = f"{REGISTRY}/services/unheard-of/instances/{ip}:9000:DEFAULT:{uid}/beat?namespace={stage.namespace}"

    status, problem = stage.request("caller", url, method="PUT", **identity)
    assert (status, problem["code"]) == (404, "unknown_instance"), "a light heartbeat has too little data"
    status, _ = stage.request(
        "caller", url, method="PUT", body={"ip": ip, "port": 9000, "owner": uid}, **identity
    )
    assert status == 202
    stage.wait_for_instances("caller", lambda seen: seen == {ip: True}, "a healthy instance", 5)
    status, _ = stage.request("caller", url, method="PUT", **identity)
    assert status == 202, "from now on a light heartbeat suffices"


def _assert_unlisted_before_term(stage, victims, sinks, callers):
    for pod in victims:
        ip = pod["status"]["podIP"]
        term = next(line for line in sinks[pod["metadata"]["name"]] if line.get("event") == "term")
        assert ip not in term["listed"], f"its own sidecar still lists {ip}"
        for caller in callers:
            before = [s for s in stage.seen(caller) if s.t <= term["t"]]
            assert ip not in before[-1].instances, f"{caller} still lists {ip} when its application gets TERM"


@pytest.mark.parametrize(
    "way", ["drain", *(pytest.param(way, marks=pytest.mark.thorough) for way in ("delete", "roll"))]
)
def test_callers_drop_a_pod_before_its_application_receives_sigterm(stage, kubectl, way):
    service = f"orders-{way}"
    stage.orders(service, replicas=2)
    callers = ["caller-1", "caller-2"]
    for caller in callers:
        stage.caller(caller, service)
    stage.wait_for_rollout(service)
    for caller in callers:
        stage.wait_for_instances(caller, lambda seen: sum(seen.values()) == 2, "both healthy", 30)
    before = stage.pods(service)
    victims = before[:1] if way == "delete" else before
    with stream_logs(stage, [p["metadata"]["name"] for p in victims]) as sinks:
        if way == "delete":
            kubectl("-n", stage.namespace, "delete", "pod", victims[0]["metadata"]["name"], "--wait=true")
        elif way == "roll":
            kubectl("-n", stage.namespace, "rollout", "restart", f"deployment/{service}")
            stage.wait_for_rollout(service)
        else:
            node = victims[0]["spec"]["nodeName"]
            try:
                kubectl(
                    "drain",
                    node,
                    f"--pod-selector=app={service}",
                    "--ignore-daemonsets",
                    f"--timeout={LONG_TIMEOUT}s",
                )
            finally:
                kubectl("uncordon", node)
        wait_until(
            lambda: all(any(x.get("event") == "term" for x in sink) for sink in sinks.values()),
            what="every victim's application got TERM",
        )
    _assert_unlisted_before_term(stage, victims, sinks, callers)


@pytest.mark.thorough
def test_single_replica_rolling_update_always_has_a_healthy_instance(stage, kubectl):
    stage.orders("single", replicas=1)
    stage.caller("caller", "single")
    stage.wait_for_rollout("single")
    stage.wait_for_instances("caller", lambda seen: list(seen.values()) == [True], "a healthy instance", 30)
    old, since = stage.ips("single"), time.time()
    for _ in range(3):
        kubectl("-n", stage.namespace, "rollout", "restart", "deployment/single")
        stage.wait_for_rollout("single")
    new = stage.ips("single") - old
    stage.wait_for_instances(
        "caller", lambda seen: set(seen) == new and all(seen.values()), "only the new one", 30
    )
    states = [s for s in stage.seen("caller") if s.t >= since]
    assert len(states) >= 6, "additions and removals of three roll-outs"
    assert all(any(s.instances.values()) for s in states), [s.instances for s in states]


@pytest.mark.thorough
def test_requests_from_other_pods_and_deleted_pods_are_rejected(stage, kubectl):
    stage.orders("orders", replicas=2)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 2, "both healthy", 30)
    victim = stage.pods("orders")[0]
    name, uid, ip = victim["metadata"]["name"], victim["metadata"]["uid"], victim["status"]["podIP"]
    own_auth = {"Authorization": f"Bearer {stage.token(name)}"}
    other_auth = {"Authorization": f"Bearer {stage.token('caller')}"}
    _, listed = stage.request("caller", "http://localhost:8849/services/orders")
    key = next(i["key"] for i in listed["instances"] if i["ip"] == ip)
    assert key.endswith(uid)
    instances, query = f"{REGISTRY}/services/orders/instances", f"?namespace={stage.namespace}"
    instance, beat = f"{instances}/{key}{query}", f"{instances}/{key}/beat{query}"
    full_body = {"ip": ip, "port": 8080, "owner": uid}

    for method, url, body in [
        ("PUT", beat, None),
        ("PUT", beat, full_body),
        ("PATCH", instance, {"weight": 0}),
        ("DELETE", instance, None),
        ("POST", instances + query, full_body),
    ]:
        status, problem = stage.request("caller", url, method=method, body=body, **other_auth)
        assert (status, problem["code"]) == (403, "forbidden"), (method, problem)
        status, problem = stage.request("caller", url, method=method, body=body)
        assert (status, problem["code"]) == (401, "unauthenticated"), (method, problem)
    for hook in ("self", "wait"):
        status, problem = stage.request("caller", f"http://{ip}:8850/drain/{hook}", X_Rollbook_Drain="guess")
        assert (status, problem["code"]) == (403, "forbidden"), hook
    assert stage.last("caller")[ip] is True, "rejected requests must have no effect"

    kubectl("-n", stage.namespace, "delete", "pod", name, "--wait=true")
    wait_until(
        lambda: (
            (stage.request("caller", beat, method="PUT", body=full_body, **own_auth)[1] or {}).get("code")
            == "pod_gone"
        ),
        what="the pod is fenced",
    )
    for method, url, body in [
        ("PUT", beat, None),
        ("PUT", beat, full_body),
        ("POST", instances + query, full_body),
    ]:
        status, problem = stage.request("caller", url, method=method, body=body, **own_auth)
        assert (status, problem["code"]) == (410, "pod_gone"), (method, problem)
    assert ip not in stage.last("caller")


@pytest.mark.thorough
def test_instances_and_their_health_survive_a_registry_crash(stage, kubectl):
    stage.orders("orders", replicas=3)
    stage.caller("caller", "orders")
    stage.wait_for_rollout("orders")
    stage.wait_for_instances("caller", lambda seen: sum(seen.values()) == 3, "all healthy", 30)
    before = stage.last("caller")
    since = time.time()
    kubectl("-n", RELEASE_NAMESPACE, "delete", "pod", "rollbook-registry-0", "--grace-period=0", "--force")

    wait_until(lambda: _staleness(stage, since)[-1:] == [True], what="the data is marked stale")
    status, answer = stage.request("caller", "http://localhost:8849/services/orders")
    assert status == 200
    assert len(answer["instances"]) == 3, "the sidecar should serve cached instances"
    kubectl(
        "-n",
        RELEASE_NAMESPACE,
        "wait",
        "--for=condition=Ready",
        "pod/rollbook-registry-0",
        f"--timeout={LONG_TIMEOUT}s",
    )
    wait_until(lambda: _staleness(stage, since)[-1:] == [False], what="it has reconnected")
    # Instances cannot be removed until the initial sync completes, which takes one removal timeout.
    wait_until(
        lambda: stage.request("caller", "http://localhost:8849/services/orders")[1]["settled"],
        what="the initial sync is complete",
        seconds=REMOVED + SLACK + 30,
        every=1.0,
    )
    time.sleep(2 * HEARTBEAT_INTERVAL)  # Observe a few more heartbeats.
    states = [s for s in stage.seen("caller") if s.t >= since]
    assert all(s.instances == before for s in states), [s.instances for s in states if s.instances != before]
    identity = {"Authorization": f"Bearer {stage.token('caller')}"}
    _, answer = stage.request("caller", f"{REGISTRY}/services/orders?namespace={stage.namespace}", **identity)
    assert {i["ip"]: i["healthy"] for i in answer["instances"]} == before, "the new registry lists them all"
    # `rollbook diff` exits with status 1 if the registry and the pods are out of sync.
    diff = ("exec", "deployment/rollbook-operator", "--", "rollbook", "diff")
    assert "No differences found in" in kubectl("-n", RELEASE_NAMESPACE, *diff)


def _staleness(stage, since):
    return [s.stale for s in stage.seen("caller") if s.t >= since]


@pytest.mark.thorough
def test_a_pod_created_during_a_webhook_outage_is_registered_without_a_sidecar(stage, kubectl):
    stage.caller("caller", "orders")
    kubectl("-n", RELEASE_NAMESPACE, "scale", "deployment/rollbook-webhook", "--replicas=0")
    try:
        wait_until(
            lambda: (
                not kubectl.json(
                    "-n", RELEASE_NAMESPACE, "get", "pods", "-l", "app.kubernetes.io/component=webhook"
                )["items"]
            ),
            what="the webhook is down",
        )
        stage.orders("orders", replicas=1)
        stage.wait_for_rollout("orders")
    finally:
        kubectl("-n", RELEASE_NAMESPACE, "scale", "deployment/rollbook-webhook", "--replicas=2")
        kubectl(
            "-n",
            RELEASE_NAMESPACE,
            "rollout",
            "status",
            "deployment/rollbook-webhook",
            f"--timeout={LONG_TIMEOUT}s",
        )
    (pod,) = stage.pods("orders")
    assert not pod["spec"].get("initContainers"), "it has no sidecar"
    ip = pod["status"]["podIP"]
    stage.wait_for_instances("caller", lambda seen: seen == {ip: True}, "a healthy instance", 30)
    name = pod["metadata"]["name"]
    kubectl("-n", stage.namespace, "delete", "deployment", "orders", "--wait=true")
    kubectl("-n", stage.namespace, "wait", "--for=delete", f"pod/{name}", f"--timeout={LONG_TIMEOUT}s")
    stage.wait_for_instances("caller", lambda seen: ip not in seen, "the instance removed", 30)

"""Spring Cloud Alibaba and Dubbo applications that run in pods and register themselves, and load for them.

The node has no Java image, so the pods mount this machine's JDK. Every caller turns an HTTP request into one
call to a provider, which responds with the name of its pod. Only pods without `rollbook.io/nacos-client` are
given the registry's address; annotated pods connect through their sidecar's relay.
"""

import contextlib
import dataclasses
import http.client
import shutil
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.timeouts import TIMEOUT

from clusters import UnsupportedError
from scenes.release import RELEASE_NAMESPACE
from scenes.stage import IMAGE, POD_SECURITY, wait_until
from sdks import BUILDS, MissingError
from sdks.frameworks import APPLICATION_LEVEL, INTERFACE_LEVEL

JAVA = "/files/jdk/bin/java"
SERVER = f"rollbook.{RELEASE_NAMESPACE}:8848"
NACOS_CLIENT = "rollbook.io/nacos-client"
SIDECAR = "rollbook-sidecar"
PROVIDER = "greeter"
CALLER_PORT = 8080
READINESS_PORT = 8081
GREETING_PORT = 8082

CONCURRENT_CALLS = 2
ENOUGH_CALLS = 50
"""The number of calls from each caller that shows that a pod is in service, or that it is not."""

EJECTION_SECONDS = 10
"""How long an unready pod may still receive calls. Spring's default cache would take up to 35 seconds."""


def copy_jdk(files):
    """Copy this machine's JDK into a directory that pods mount at /files."""
    jdk = Path(shutil.which("java")).resolve().parents[1]
    unused = shutil.ignore_patterns("jmods", "src.zip", "docs", "man", "legal")
    shutil.copytree(jdk, files / "jdk", ignore=unused)


@contextlib.contextmanager
def java_files(cluster, directory, *builds):
    """Yield a directory for the pods to mount at /files, with the JDK and the given applications."""
    if cluster.name != "testbed":
        raise UnsupportedError("only the testbed's pods can mount this machine's JDK")
    files = directory / "files"
    try:
        for build in builds:
            shutil.copytree(BUILDS[build].ready(), files / build)
    except MissingError as error:
        raise UnsupportedError(str(error)) from None
    copy_jdk(files)
    yield files
    shutil.rmtree(files)


def java_command(build, properties, *arguments):
    """Return the command that runs an application from `java_files` with the given system properties."""
    _, *options = BUILDS[build].command(Path("/files", build), Path("/tmp"))
    # This option would override the snapshot directory that the webhook provides.
    options.remove("-DJM.SNAPSHOT.PATH=/tmp")
    return [JAVA, *(f"-D{key}={value}" for key, value in properties.items()), *options, *arguments]


def deployment(name, files, annotations, *, replicas=1, cpu, **fields):
    """Return a Deployment of one container, which mounts `files` and has the given additional fields."""
    container = {
        "name": "app",
        "image": IMAGE,
        # Without a request, a JVM that is starting could starve the JVMs that are handling calls.
        "resources": {"requests": {"cpu": cpu}},
        "volumeMounts": [{"name": "files", "mountPath": "/files", "readOnly": True}],
        **fields,
    }
    template = {
        "metadata": {"labels": {"app": name}, "annotations": annotations},
        "spec": {
            "securityContext": POD_SECURITY,
            "containers": [container],
            "volumes": [{"name": "files", "hostPath": {"path": str(files)}}],
        },
    }
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}


def _provider(files, annotations, command, *, replicas, probed=True):
    fields = {"command": command}
    if probed:
        ready = {"path": "/ready", "port": READINESS_PORT}
        fields["readinessProbe"] = {"httpGet": ready, "periodSeconds": 1, "timeoutSeconds": 10}
    return deployment(PROVIDER, files, annotations, replicas=replicas, cpu="120m", **fields)


def _caller(name, files, annotations, command):
    probe = {"tcpSocket": {"port": CALLER_PORT}, "periodSeconds": 1, "timeoutSeconds": 10}
    return deployment(name, files, annotations, cpu="200m", command=command, readinessProbe=probe)


def _spring_command(build, annotations, properties):
    defaults = {}
    if NACOS_CLIENT not in annotations:
        defaults["spring.cloud.nacos.server-addr"] = SERVER
    if "spring.config.import" not in properties:
        # Spring refuses to start with a configuration client that imports nothing.
        defaults["spring.cloud.nacos.config.enabled"] = "false"
    return java_command(build, defaults | properties)


def spring_login(login):
    """Return the properties with which a Spring application logs in without the annotation."""
    return {f"spring.cloud.nacos.{key}": value for key, value in login.items()}


def spring_provider(files, annotations, service, *, replicas, slow_start=True, properties=None):
    """Return a Deployment of providers that become ready 10 seconds after they have registered.

    Without `slow_start`, they have no readiness probe, so their containers are ready before they register.
    """
    own = {"spring.application.name": service}
    if not slow_start:
        own["warm-up-seconds"] = 0
    command = _spring_command("spring-pod", annotations, own | (properties or {}))
    return _provider(files, annotations, command, replicas=replicas, probed=slow_start)


def spring_gateway(files, annotations, service, *, properties=None):
    """Return a Deployment of a Spring Cloud Gateway that routes to a service."""
    own = {
        "spring.application.name": "gateway",
        "spring.cloud.gateway.routes[0].uri": f"lb://{service}",
        "spring.cloud.gateway.routes[0].predicates[0]": "Path=/who",
    }
    command = _spring_command("gateway", annotations, own | (properties or {}))
    return _caller("gateway", files, annotations, command)


def _dubbo_command(name, role, annotations, properties):
    defaults = {"dubbo.application.name": name}
    if NACOS_CLIENT not in annotations:
        defaults["dubbo.registry.address"] = f"nacos://{SERVER}"
    return java_command("dubbo-pod", defaults | properties, role)


def dubbo_provider(files, annotations, *, replicas, properties=None):
    """Return a Deployment of providers that become ready 10 seconds after they have registered."""
    own = {"dubbo.protocol.name": "dubbo"}
    command = _dubbo_command(PROVIDER, "provider", annotations, own | (properties or {}))
    return _provider(files, annotations, command, replicas=replicas)


def dubbo_consumers(files, annotations, *, properties=None):
    """Return a Deployment of a consumer for each kind of discovery."""
    # Retries would hide failed calls.
    common = {"dubbo.consumer.retries": 0} | (properties or {})
    return [
        _caller(name, files, annotations, _dubbo_command(name, "consumer", annotations, common | level))
        for name, level in (("by-application", APPLICATION_LEVEL), ("by-interface", INTERFACE_LEVEL))
    ]


def post(ip, port, path):
    """Return the status and the body of a response, or 0 and the error. No framework retries a POST."""
    try:
        with contextlib.closing(http.client.HTTPConnection(ip, port, timeout=TIMEOUT)) as connection:
            connection.request("POST", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)


def _clock(timestamp):
    return time.strftime("%H:%M:%S", time.gmtime(timestamp)) + f".{int(timestamp % 1 * 1000):03}"


@dataclasses.dataclass(frozen=True)
class Call:
    caller: str
    sent: float
    status: int
    response: str

    @property
    def problem(self):
        """What was wrong with the call: ``before ready``, ``failed``, ``after SIGTERM``, or nothing."""
        if "is still starting" in self.response:
            return "before ready"
        if self.status != 200:
            return "failed"
        # Such a call succeeds only because the framework delays its shutdown, which not all versions do.
        if self.response.endswith("after SIGTERM"):
            return "after SIGTERM"
        return ""


class Load:
    """Records continuous calls while it changes the providers. Use `under_load` to create one.

    Each change returns only after every caller has reached every provider that should then be in service.
    """

    def __init__(self, stage, callers):
        self.stage = stage
        self.callers = callers
        self.calls = []
        self._kubectl = stage.kubectl.within(stage.namespace)

    def providers(self):
        """Return the addresses of the providers that are not terminating, by pod name."""
        return {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in self.stage.pods(PROVIDER)}

    def pods(self):
        """Return the pods of the providers and the callers."""
        return [pod for name in (PROVIDER, *self.callers) for pod in self.stage.pods(name)]

    def problems(self):
        """Return the number of calls with a problem, by caller and problem."""
        return Counter((call.caller, call.problem) for call in self.calls if call.problem)

    def wait_for_calls(self, *pods):
        """Wait until every caller has made enough new calls to each pod, or by default to each provider."""
        pods = pods or list(self.providers())
        start = len(self.calls)

        def reached():
            counts = Counter((call.caller, call.response) for call in self.calls[start:])
            return all(counts[caller, pod] >= ENOUGH_CALLS for caller in self.callers for pod in pods)

        wait_until(reached, what=f"every caller reaches {', '.join(pods)}")

    def wait_for_greeting(self, greeting):
        """Wait until every application has read this greeting from its configuration."""
        for pod in self.pods():
            wait_until(
                lambda pod=pod: post(pod["status"]["podIP"], GREETING_PORT, "/greeting") == (200, greeting),
                what=f"{pod['metadata']['name']} in {self.stage.namespace} reads {greeting!r}",
            )

    def kill_sidecar(self, cluster, name):
        """Kill the sidecar in the only pod of a Deployment, and wait until it has restarted."""
        (pod,) = (pod["metadata"]["name"] for pod in self.stage.pods(name))

        def restarted():
            statuses = self._kubectl.json("get", "pod", pod)["status"]["initContainerStatuses"]
            return any(s["name"] == SIDECAR and s["restartCount"] and s["ready"] for s in statuses)

        print(_clock(time.time()), "kill the sidecar of", pod)
        cluster.host_signal(cluster.node_pid(pod, SIDECAR, self.stage.namespace), signal.SIGKILL)
        wait_until(restarted, what=f"the sidecar of {pod} restarts", every=1)
        self.wait_for_calls()

    def stop_sidecar(self, cluster, pod):
        """Kill a pod's sidecar until the kubelet delays its restart by at least ten seconds."""

        def is_running(restarts):
            statuses = self._kubectl.json("get", "pod", pod)["status"]["initContainerStatuses"]
            return any(
                s["name"] == SIDECAR and s["restartCount"] == restarts and s["ready"] for s in statuses
            )

        for restarts in (0, 1):
            wait_until(lambda n=restarts: is_running(n), what="the sidecar runs")
            cluster.host_signal(cluster.node_pid(pod, SIDECAR, self.stage.namespace), signal.SIGKILL)
        wait_until(lambda: not is_running(1), what="the sidecar is down")

    def roll(self):
        """Replace every provider in a rolling update."""
        old = self.providers()
        self._change_deployment("rollout", "restart")
        assert old.keys().isdisjoint(self.providers())

    def scale(self, replicas):
        self._change_deployment("scale", f"--replicas={replicas}")
        assert len(self.providers()) == replicas

    def _change_deployment(self, *command):
        print(_clock(time.time()), *command)
        self._kubectl(*command, f"deployment/{PROVIDER}")
        self.stage.wait_for_rollout(PROVIDER)

        def terminated():
            pods = self._kubectl.json("get", "pods", f"--selector=app={PROVIDER}")["items"]
            return not any("deletionTimestamp" in pod["metadata"] for pod in pods)

        wait_until(terminated, what="the old providers terminate", every=1)
        self.wait_for_calls()

    def fail_readiness(self):
        """Make one of several providers unready for a while, and return the callers that kept calling it."""
        pod, *others = self.providers()
        self._switch_readiness(pod, ready=False)
        deadline = time.time() + EJECTION_SECONDS
        wait_until(lambda: self.calls[-1].sent > deadline, what="calls continue")
        self.wait_for_calls(*others)
        callers = {call.caller for call in self.calls if call.response == pod and call.sent > deadline}
        latest = max(call.sent for call in self.calls if call.response == pod)
        print(_clock(latest), "latest call to", pod)
        self._switch_readiness(pod, ready=True)
        self.wait_for_calls()
        return callers

    def _switch_readiness(self, pod, *, ready):
        path = "/ready/on" if ready else "/ready/off"
        assert post(self.providers()[pod], READINESS_PORT, path) == (200, "")
        self._kubectl("wait", f"--for=condition=Ready={ready}", f"pod/{pod}", "--timeout=60s")
        print(_clock(time.time()), pod, f"Ready={ready}")

    def print_summary(self):
        """Print when and how often each outcome occurred, for comparison with the cluster's logs."""
        outcomes = {}
        for call in self.calls:
            outcomes.setdefault((call.caller, call.problem or call.response), []).append(call)
        for (caller, outcome), calls in outcomes.items():
            first, last = calls[0], calls[-1]
            example = f", such as {first.status} {first.response[:500]}" if first.problem else ""
            print(f"{_clock(first.sent)} to {_clock(last.sent)} {caller}: {len(calls)} x {outcome}{example}")


def deploy(stage, provider, *callers):
    """Deploy providers, and then their callers, which may still be starting when this returns."""
    stage.wait_for_webhook()
    # A Dubbo consumer fails to start unless it finds a provider.
    stage.apply(provider)
    stage.wait_for_rollout(PROVIDER)
    stage.apply(*callers)


@contextlib.contextmanager
def under_load(stage, provider, *callers):
    """Deploy providers and their callers, and yield a `Load` that runs until the end of the block."""
    deploy(stage, provider, *callers)
    load = Load(stage, [caller["metadata"]["name"] for caller in callers])
    addresses = {}
    for name in load.callers:
        stage.wait_for_rollout(name)
        (addresses[name],) = stage.ips(name)
    stopped = threading.Event()

    def keep_calling(name):
        while not stopped.wait(0.02):
            sent = time.time()
            load.calls.append(Call(name, sent, *post(addresses[name], CALLER_PORT, "/who")))

    with ThreadPoolExecutor(len(callers) * CONCURRENT_CALLS) as threads:
        workers = [threads.submit(keep_calling, name) for name in load.callers * CONCURRENT_CALLS]
        try:
            load.wait_for_calls()
            yield load
        finally:
            stopped.set()
            for worker in workers:
                worker.result()
            load.print_summary()

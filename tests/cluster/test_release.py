"""Tests a Helm release's permissions, upgrades, and uninstallation on a real API server.

The components run as local processes with the chart's service accounts, roles, and arguments.
"""

import asyncio
import base64
import contextlib
import json
import secrets
import time

import aiohttp
import pytest
from tests.support.network.certificates import Authority
from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import LONG_TIMEOUT, TIMEOUT

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH, KubeApi, KubeError
from rollbook_operator.core.resource_kinds import API_GROUP, API_PATH, API_VERSION, ResourceKind
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import PrivilegedAccounts
from rollbook_registry.auth.service_account_tokens import ServiceAccountAuthenticator
from scenes.local_processes.control_plane import Pods, Watcher
from scenes.local_processes.release_processes import ComponentProcess, Release
from scenes.local_processes.rights_recorder import Permission, Recorder
from scenes.release import CHART, leftover_objects

pytestmark = pytest.mark.thorough

CONFIGURATION = "templates/webhook-mutatingwebhookconfiguration.yaml"
JSON_PATCH = "application/json-patch+json"
ANNOTATIONS = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}


@pytest.fixture
def release(helm, kubectl):
    """A release with a unique name and its own namespace."""
    release = Release(helm, kubectl, f"rb-{secrets.token_hex(3)}")
    yield release
    release.uninstall()
    kubectl("delete", "namespace", release.name, "--ignore-not-found", "--wait=false")


def webhook_scope(namespace):
    """Return Helm arguments that limit the webhook, which may be unreachable, to one namespace."""
    key = r"webhook.namespaceSelector.matchLabels.kubernetes\.io/metadata\.name"
    return ("--set", f"{key}={namespace}")


@pytest.fixture
async def recorder(control_cluster):
    async with Recorder(control_cluster.kubeconfig) as recorder:
        yield recorder


@pytest.fixture
async def kube(control_cluster):
    async with KubeApi.from_kubeconfig(control_cluster.kubeconfig) as kube:
        yield kube


def make_pod(name, annotations=None, **spec):
    containers = [{"name": "app", "image": "none", "ports": [{"containerPort": 8080}]}]
    metadata = {"name": name, "annotations": ANNOTATIONS | (annotations or {})}
    return {"metadata": metadata, "spec": {"containers": containers, **spec}}


def granted(release, *parts):
    """Return the permissions that the release grants to the given components."""
    return {
        Permission(verb, group, resource)
        for item in release.objects()
        if item["kind"] in {"Role", "ClusterRole"}
        and item["metadata"]["name"] in {f"{release.name}-{part}" for part in parts}
        for rule in item["rules"]
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


SPECS = {
    ResourceKind.REGISTRATION: {"selector": {"matchLabels": {"app": "none"}}, "service": "none"},
    ResourceKind.EXTERNAL: {"service": "printers", "ip": "127.0.0.1", "port": 9100},
    ResourceKind.POLICY: {"service": "printers", "protectThreshold": 0.5},
}


def make_resource(kind, name, spec):
    return {
        "apiVersion": f"{API_GROUP}/{API_VERSION}",
        "kind": kind.manifest_kind,
        "metadata": {"name": name},
        "spec": spec,
    }


async def exercise_operator(kube, namespace):
    """Create the objects that make the operator use each of its permissions."""
    pods = f"/api/v1/namespaces/{namespace}/pods"
    node = f"{namespace[-10:]}-{secrets.token_hex(2)}"
    labels = {"topology.kubernetes.io/zone": "a"}
    await kube.request("POST", "/api/v1/nodes", body={"metadata": {"name": node, "labels": labels}})
    gate = {"readinessGates": [{"conditionType": "rollbook.io/registered"}]}
    wrong = {"rollbook.io/weight": "heavy"}
    for name, more, spec in (("good", {}, gate), ("bad", wrong, {})):
        await kube.request("POST", pods, body=make_pod(name, nodeName=node, **spec))
        if more:  # The webhook would reject a new pod with this annotation.
            edit = {"metadata": {"annotations": more}}
            await kube.request("PATCH", f"{pods}/{name}", body=edit, content_type=STRATEGIC_MERGE_PATCH)
        ready = [{"type": kind, "status": "True"} for kind in ("ContainersReady", "Ready")]
        status = {
            "phase": "Running",
            "podIP": "10.77.1.1",
            "podIPs": [{"ip": "10.77.1.1"}],
            "conditions": ready,
        }
        path = f"{pods}/{name}/status"
        await kube.request("PATCH", path, body={"status": status}, content_type=STRATEGIC_MERGE_PATCH)
    for kind, spec in SPECS.items():
        path = f"{API_PATH}/namespaces/{namespace}/{kind.value}"
        with contextlib.suppress(KubeError):  # It may exist from a previous round.
            await kube.request("POST", path, body=make_resource(kind, "one", spec))
    workloads = {
        kind: f"/apis/apps/v1/namespaces/{namespace}/{kind}"
        for kind in ("deployments", "statefulsets", "daemonsets")
    }
    for kind, path in workloads.items():  # Their pods never start, because the node has no kubelet.
        spec = make_pod(kind, nodeName=node, tolerations=[{"operator": "Exists"}])["spec"]
        template = {"metadata": {"labels": {kind: node}, "annotations": ANNOTATIONS}, "spec": spec}
        body = {"selector": {"matchLabels": {kind: node}}, "template": template}
        # The operator lists the revisions only of workloads that kubectl manages.
        workload = {"metadata": {"name": f"w{node}"}, "spec": body}
        await kube.request("POST", path, params={"fieldManager": "kubectl-create"}, body=workload)
    await asyncio.sleep(1)  # Give the operator time to process the pods.
    for path in workloads.values():
        await kube.request("DELETE", f"{path}/w{node}")
    for name in ("good", "bad"):
        await kube.request("DELETE", f"{pods}/{name}", params={"gracePeriodSeconds": "0"})
    await kube.request("DELETE", f"/api/v1/nodes/{node}")


@contextlib.asynccontextmanager
async def restore_permissions(recorder, part):
    """Restore each withheld permission as soon as the component logs that it is missing."""

    async def restore():
        while True:
            errors = [entry.get("error", "") for entry in part.log if entry["level"] in {"warning", "error"}]
            missed = {
                permission
                for permission in recorder.withheld
                if any(permission.denial_message in text for text in errors)
            }
            recorder.withheld -= missed
            await asyncio.sleep(0.05)

    task = asyncio.create_task(restore())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_rbac_permissions_are_necessary_and_sufficient(
    release, recorder, kube, definitions, namespace, tmp_path
):
    """Each permission is withheld until a component reports it missing, and must then be used."""
    release.upgrade(CHART, *webhook_scope(namespace))
    permissions = granted(release, "registry", "operator", "webhook")
    reviews = {permission for permission in permissions if permission.resource == "tokenreviews"}
    leases = {permission for permission in permissions if permission.resource == "leases"}
    policies = {
        permission for permission in permissions if permission.resource in {"limitranges", "resourcequotas"}
    }
    assert len(reviews) == 1
    assert len(leases) == 3
    assert len(policies) == 4

    # The registry only falls back to TokenReview if it cannot fetch the API server's public keys.
    recorder.hidden, recorder.withheld = "/openid", set(reviews)
    token = release.token("registry")
    async with ApiServerClient(recorder.url, ssl_context=None, token=token) as api:
        verifier = ServiceAccountAuthenticator(
            api, audience="rollbook", accounts=PrivilegedAccounts(), wall=time.time
        )
        with pytest.raises(Problem, match="cannot create"):
            await verifier.authenticate_service_account(token)
        recorder.withheld.clear()
        with pytest.raises(Problem, match=r"audience|token"):
            await verifier.authenticate_service_account(token)
    recorder.hidden = ""

    # The operator exits if it cannot access its Lease at startup, so withhold those permissions later.
    # It reads the cluster's ID only once, and works without it.
    cluster_id = {Permission("get", "", "namespaces")}
    recorder.withheld = permissions - reviews - leases - cluster_id
    async with RegistryProcess(tmp_path) as registry:
        flags = [f"--registry={registry.address}", f"--registry-http-port={registry.http_port}"]
        flags += [f"--token-file={tmp_path / 'token'}", "--reconcile-interval=1s"]
        # The chart passes this setting as a variable, and `ComponentProcess` copies only its arguments.
        flags += [f"--saved-splits-map={release.name}-saved-splits"]

        def part(name, *more):
            return ComponentProcess(release, name, through=recorder, directory=tmp_path, more=list(more))

        async def serve():
            async with part("webhook", "--https-port=0") as webhook, restore_permissions(recorder, webhook):
                await webhook.wait_for_log_event("certificate_served")
                async with asyncio.timeout(TIMEOUT):
                    while policies - recorder.used:
                        await asyncio.sleep(0.05)

        async with part("operator", *flags) as operator, restore_permissions(recorder, operator):
            await operator.wait_for_log_event("lease_taken")
            recorder.withheld |= leases
            await serve()
            # The webhook only updates the Secret when it has to replace an unusable certificate.
            await corrupt_certificate(kube, release)
            await serve()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LONG_TIMEOUT):
                    while recorder.withheld or permissions - recorder.used:
                        await exercise_operator(kube, namespace)
                        await delete_lease(kube, release)
    assert recorder.withheld == set(), "never reported as missing; `exercise_operator` may need extending"
    assert permissions - recorder.used == set(), "the chart grants unused permissions"
    assert recorder.denied == set(), "the chart is missing permissions"


@pytest.mark.parametrize("may_watch_crds", [True, False])
async def test_crds_can_be_installed_and_deleted_while_the_operator_runs(
    release, recorder, kube, kubectl, definitions, namespace, tmp_path, may_watch_crds
):
    release.upgrade(CHART, *webhook_scope(namespace))
    if not may_watch_crds:
        recorder.withheld = {Permission("list", "apiextensions.k8s.io", "customresourcedefinitions")}
    kind, crds = ResourceKind.EXTERNAL, str(CHART / "files/crds")
    path = f"{API_PATH}/namespaces/{namespace}/{kind.value}"

    async def run_kubectl(*arguments):
        await asyncio.to_thread(kubectl, *arguments)  # the recorder runs on this event loop

    async def create(port):
        spec = {"service": namespace, "ip": "192.0.2.9", "port": port, "check": {"type": "none"}}
        await kube.request("POST", path, body=make_resource(kind, f"port-{port}", spec))

    await run_kubectl("delete", "-f", crds)
    async with (
        RegistryProcess(tmp_path) as registry,
        Pods(kube, namespace) as pods,
        Client(registry.address) as client,
        Watcher(client, namespace) as seen,
    ):
        flags = ["--registry", registry.address, "--registry-http-port", str(registry.http_port)]
        flags += ["--token-file", str(tmp_path / "token")]
        async with ComponentProcess(
            release, "operator", through=recorder, directory=tmp_path, more=flags
        ) as operator:
            await operator.wait_for_log_event("reconciled")
            for is_reinstall in (False, True):
                if is_reinstall:
                    await run_kubectl("delete", "-f", crds)
                    await pods.create("annotated", "10.79.0.1")
                others = {"10.79.0.1:8080": True} if is_reinstall else {}
                await run_kubectl("apply", "-f", crds)
                await run_kubectl("wait", "--for=condition=Established", "--timeout=60s", "-f", crds)
                port = 9200 if is_reinstall else 9100
                await create(port)
                await seen.wait_for_state({f"192.0.2.9:{port}": True, **others}, 30)
                # The next periodic list is a minute away, so only the watch can report this in time.
                await asyncio.sleep(1)
                await create(port + 1)
                await seen.wait_for_state(
                    {f"192.0.2.9:{port}": True, f"192.0.2.9:{port + 1}": True, **others}, 30
                )
            assert [entry for entry in operator.log if entry["level"] == "error"] == []
            warned = [entry["event"] for entry in operator.log].count("crds_not_watched")
            assert warned == (0 if may_watch_crds else 1)


async def delete_lease(kube, release):
    path = f"/apis/coordination.k8s.io/v1/namespaces/{release.name}/leases/{release.name}-operator"
    with contextlib.suppress(KubeError):
        await kube.request("DELETE", path)


async def corrupt_certificate(kube, release):
    path = f"/api/v1/namespaces/{release.name}/secrets/{release.name}-webhook-tls"
    with contextlib.suppress(KubeError):
        change = [{"op": "replace", "path": "/data/tls.crt", "value": ""}]
        await kube.request("PATCH", path, body=change, content_type=JSON_PATCH)


async def test_upgrades_keep_the_certificate_and_uninstalling_leaves_nothing(
    release, recorder, kube, kubectl, helm, namespace, tmp_path
):
    configuration = (
        f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{release.name}-webhook"
    )
    secret = f"/api/v1/namespaces/{release.name}/secrets/{release.name}-webhook-tls"

    async def read_certificates():
        hook, *_ = (await kube.get(configuration))["webhooks"]
        return hook["clientConfig"]["caBundle"], (await kube.get(secret))["data"]

    release.upgrade(CHART, *webhook_scope(namespace))
    async with (
        RegistryProcess(tmp_path) as registry,
        ComponentProcess(
            release, "webhook", through=recorder, directory=tmp_path, more=["--https-port=0"]
        ) as webhook,
        ComponentProcess(
            release,
            "operator",
            through=recorder,
            directory=tmp_path,
            more=["--registry", registry.address, "--token-file", str(tmp_path / "token")],
        ) as operator,
    ):
        await webhook.wait_for_log_event("certificate_served")
        await operator.wait_for_log_event("reconciled")
    # The components have stopped, so they cannot mask damage caused by an upgrade.
    before = await read_certificates()
    assert before[0]
    release.upgrade(CHART, *webhook_scope(namespace), "--set", "image.tag=other,webhook.timeoutSeconds=5")
    assert await read_certificates() == before
    given = (
        "--kube-version",
        "1.30.0",
        "--namespace",
        release.name,
        "--set",
        f"fullnameOverride={release.name}",
        *webhook_scope(namespace),
    )
    manifests = helm("template", release.name, str(CHART), *given, "--show-only", CONFIGURATION)
    for more in ((), (), ("--server-side", "--force-conflicts"), ("--server-side",)):
        kubectl("apply", "-f", "-", *more, input=manifests)
        assert await read_certificates() == before

    release.uninstall()
    async with asyncio.timeout(LONG_TIMEOUT):
        while left := await asyncio.to_thread(
            leftover_objects, kubectl, name=release.name, namespace=release.name
        ):
            print("still there:", left)
            await asyncio.sleep(1)


def test_uninstall_keeps_crds_and_custom_resources_by_default(release, kubectl, namespace):
    names = [f"{kind.value}.rollbook.io" for kind in ResourceKind]
    # A release can adopt the CRDs left by a release with another name; see docs/guides/install.md.
    installing = (*webhook_scope(namespace), "--set=crds.install=true", "--take-ownership")
    release.upgrade(CHART, *installing)
    kubectl("wait", "--for=condition=Established", "--timeout=30s", "customresourcedefinition", *names)
    manifest = json.dumps(make_resource(ResourceKind.POLICY, "stays", SPECS[ResourceKind.POLICY]))
    kubectl("apply", "-f", "-", namespace=namespace, input=manifest)

    def made():
        return kubectl("get", "servicepolicies", "-o", "name", namespace=namespace).split()

    release.uninstall()
    assert made() == ["servicepolicy.rollbook.io/stays"]
    release.upgrade(CHART, *webhook_scope(namespace), "--set=crds.install=true,crds.keep=false")
    assert made() == ["servicepolicy.rollbook.io/stays"]
    release.uninstall()
    kubectl("wait", "--for=delete", "--timeout=30s", "customresourcedefinition", *names)


@pytest.fixture
async def webhook_process(release, recorder, kube, namespace, tmp_path):
    """A local webhook process, which the API server calls by URL instead of through a Service."""
    authority = Authority(tmp_path, "webhook-ca")
    certificate, key = authority.issue(f"{release.name}-webhook.{release.name}.svc", "127.0.0.1")
    release.upgrade(CHART, *webhook_scope(namespace), "--set", "webhook.tls.existingSecret=given")
    data = {"ca.crt": authority.file, "tls.crt": certificate, "tls.key": key}
    await kube.request(
        "POST",
        f"/api/v1/namespaces/{release.name}/secrets",
        body={
            "metadata": {"name": "given"},
            "data": {k: base64.b64encode(p.read_bytes()).decode() for k, p in data.items()},
        },
    )
    async with ComponentProcess(
        release, "webhook", through=recorder, directory=tmp_path, more=["--https-port=0"]
    ) as webhook:
        port = (await webhook.wait_for_log_event("started"))["port"]
        await webhook.wait_for_log_event("certificate_served")
        path = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{release.name}-webhook"
        where = "/webhooks/0/clientConfig"
        change = [
            {"op": "remove", "path": f"{where}/service"},
            {"op": "add", "path": f"{where}/url", "value": f"https://127.0.0.1:{port}/mutate"},
            {"op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Fail"},
        ]
        await kube.request("PATCH", path, body=change, content_type=JSON_PATCH)
        # Wait for the API server to pick up the new configuration.
        dry = {"dryRun": "All"}
        async with asyncio.timeout(TIMEOUT):
            while True:
                made = await kube.request(
                    "POST", f"/api/v1/namespaces/{namespace}/pods", body=make_pod("probe"), params=dry
                )
                if made["spec"].get("initContainers"):
                    break
                await asyncio.sleep(0.2)
        yield webhook


async def test_webhook_injects_a_valid_sidecar_into_selected_pods_only(webhook_process, kube, namespace):
    pods = f"/api/v1/namespaces/{namespace}/pods"

    port = (await webhook_process.wait_for_log_event("started"))["health_port"]

    async def reviews():
        """Read the admission review count from the metrics, because the log lags behind."""
        url = f"http://127.0.0.1:{port}/metrics"
        async with aiohttp.ClientSession() as http, http.get(url) as response:
            lines = (await response.text()).splitlines()
        return sum(
            float(line.split()[-1]) for line in lines if line.startswith("rollbook_webhook_reviews_total")
        )

    # The fixture's dry runs must not have created any pods.
    assert (await kube.get(pods))["items"] == []
    more = {"rollbook.io/readiness-gate": "true", "rollbook.io/sidecar-resources": "limits.cpu=1"}
    made = await kube.request("POST", pods, body=make_pod("orders", more))
    (sidecar,) = made["spec"]["initContainers"]
    assert (sidecar["name"], sidecar["restartPolicy"]) == ("rollbook-sidecar", "Always")
    assert sidecar["resources"]["limits"]["cpu"] == "1"
    assert made["spec"]["readinessGates"] == [{"conditionType": "rollbook.io/registered"}]
    assert made["metadata"]["labels"]["rollbook.io/managed"] == "true"

    for typo, meant in (("rollbook.io/wieght", "rollbook.io/weight"), ("rolbook.io/xds", "rollbook.io/xds")):
        misspelled = make_pod("misspelled", {typo: "true"})
        if meant == "rollbook.io/xds":  # The misspelled prefix alone must reach the webhook.
            misspelled["metadata"]["annotations"] = {typo: "true"}
        with pytest.raises(KubeError, match=f"did you mean {meant}"):
            await kube.request("POST", pods, body=misspelled)

    before = await reviews()
    plain = make_pod("plain")
    del plain["metadata"]["annotations"]
    assert "initContainers" not in (await kube.request("POST", pods, body=plain))["spec"]
    assert await reviews() == before, "the API server does not ask about pods without annotations"
    await kube.request(
        "PATCH",
        f"/api/v1/namespaces/{namespace}",
        body=[{"op": "add", "path": "/metadata/labels/rollbook.io~1inject", "value": "false"}],
        content_type=JSON_PATCH,
    )
    async with asyncio.timeout(TIMEOUT):
        while (
            "initContainers"
            in (await kube.request("POST", pods, body=make_pod("left-out"), params={"dryRun": "All"}))["spec"]
        ):
            before = await reviews()
            await asyncio.sleep(0.2)
    assert await reviews() == before


RESTRICTED = {
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "runAsNonRoot": True,
    "seccompProfile": {"type": "RuntimeDefault"},
}


async def test_an_injected_sidecar_meets_the_namespaces_policies(webhook_process, kube, namespace):
    """Covers LimitRanges, ResourceQuotas, Pod Security Standards, and pod-level resources."""
    own = f"/api/v1/namespaces/{namespace}"
    label = {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}
    await kube.request("PATCH", own, body=label, content_type=STRATEGIC_MERGE_PATCH)

    async def make(cpu, **spec):
        size = {"cpu": cpu, "memory": "128Mi"}
        app = {
            "name": "app",
            "image": "none",
            "ports": [{"containerPort": 8080}],
            "securityContext": RESTRICTED,
        }
        containers = [app | {"resources": {"requests": size, "limits": size}}]
        pod = make_pod("orders", containers=containers, **spec)
        return await kube.request("POST", f"{own}/pods", body=pod, params={"dryRun": "All"})

    whole = {"requests": {"cpu": "500m", "memory": "128Mi"}, "limits": {"cpu": "500m", "memory": "128Mi"}}
    (sidecar,) = (await make("500m", resources=whole))["spec"]["initContainers"]
    assert sidecar["resources"]["requests"] == {"cpu": "0", "memory": "0"}

    limits = [{"type": "Container", "max": {"cpu": "1", "memory": "512Mi"}, "min": {"memory": "16Mi"}}]
    hard = {"limits.cpu": "1050m", "requests.memory": "2Gi"}
    for kind, spec in (("limitranges", {"limits": limits}), ("resourcequotas", {"hard": hard})):
        await kube.request("POST", f"{own}/{kind}", body={"metadata": {"name": "all"}, "spec": spec})
    # The quota applies once its controller has seen it. The webhook receives it a moment later.
    why = ""
    async with asyncio.timeout(TIMEOUT):
        while not why:
            with contextlib.suppress(KubeError):
                why = (await make("1"))["metadata"]["annotations"].get("status.rollbook.io/no-sidecar", "")
            await asyncio.sleep(0.2)
    assert "the ResourceQuota all leaves only 50m" in why
    made = await make("500m")
    assert made["status"]["qosClass"] == "Guaranteed"
    assert made["spec"]["initContainers"][0]["resources"]["limits"] == {"cpu": "200m", "memory": "256Mi"}


def test_a_new_installation_gets_a_larger_volume_and_an_upgrade_keeps_its_size(release, helm, kubectl):
    values = webhook_scope("none")

    def size():
        path = "jsonpath={.spec.volumeClaimTemplates[0].spec.resources.requests.storage}"
        return kubectl("get", "statefulset", f"{release.name}-registry", "-o", path, namespace=release.name)

    for _ in range(2):
        release.upgrade(CHART, *values)
        assert size() == "2Gi"
        assert "expand" not in helm("get", "notes", release.name, namespace=release.name)
    release.uninstall()
    kubectl("delete", "persistentvolumeclaims", "--all", namespace=release.name)

    release.upgrade(CHART, *values, "--set", "registry.persistence.size=1Gi")
    release.upgrade(CHART, *values)
    assert size() == "1Gi"


def test_a_single_node_gets_no_disruption_budget(cluster, helm, kubectl, release):
    if len(kubectl.json("get", "nodes")["items"]) > 1:
        pytest.skip("the cluster has several nodes")
    release.upgrade(CHART, *webhook_scope("none"), "--set", "operator.replicas=2")
    assert kubectl("get", "poddisruptionbudgets", "-o", "name", namespace=release.name) == ""
    assert "no PodDisruptionBudget" in helm("get", "notes", release.name, namespace=release.name)

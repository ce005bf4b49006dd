"""A release on a real API server: its permissions, upgrades and uninstallation.

The parts run as processes beside the control plane, with the chart's accounts, roles and arguments.
"""

from __future__ import annotations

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

from rollbook.client import Client
from rollbook.errors import Problem
from rollbook_common.kubernetes.kubernetes_api import JSON_PATCH, STRATEGIC_MERGE_PATCH, KubeApi, KubeError
from rollbook_operator.core.resource_kinds import API_GROUP, API_PATH, API_VERSION, ResourceKind
from rollbook_registry.auth.api_server_client import ApiServerClient
from rollbook_registry.auth.core.identity import PrivilegedAccounts
from rollbook_registry.auth.service_account_tokens import ServiceAccountAuthenticator
from scenes.control_plane import Pods, Watcher
from scenes.release import CHART, WITH_LEGACY_NAMES, WITHOUT_RESOURCES, left_behind
from scenes.release_processes import PartProcess, Release
from scenes.rights_recorder import Recorder, Right

pytestmark = pytest.mark.thorough

CONFIGURATION = "templates/webhook-mutatingwebhookconfiguration.yaml"
ANNOTATIONS = {"rollbook.io/register": "true", "rollbook.io/service": "orders", "rollbook.io/port": "8080"}


@pytest.fixture
def release(helm, kubectl):
    """A release in its own namespace, whose webhook handles pods of only one other namespace."""
    release = Release(helm, kubectl, f"rb-{secrets.token_hex(3)}")
    yield release
    release.uninstall()
    kubectl("delete", "namespace", release.name, "--ignore-not-found", "--wait=false")


def only(namespace):
    """Exclude other namespaces from the webhook, because a control plane cannot reach it."""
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


def a_pod(name, annotations=None, **spec):
    containers = [{"name": "app", "image": "none", "ports": [{"containerPort": 8080}]}]
    metadata = {"name": name, "annotations": ANNOTATIONS | (annotations or {})}
    return {"metadata": metadata, "spec": {"containers": containers, **spec}}


def granted(release, *parts):
    """Return every single right that the release's roles grant."""
    return {
        Right(verb, group, resource)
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


def a_resource(kind, name, spec):
    return {
        "apiVersion": f"{API_GROUP}/{API_VERSION}",
        "kind": kind.manifest_kind,
        "metadata": {"name": name},
        "spec": spec,
    }


async def live(kube, namespace):
    """Make pods trigger everything that operators do, once, on a new node."""
    pods = f"/api/v1/namespaces/{namespace}/pods"
    node = f"{namespace[-10:]}-{secrets.token_hex(2)}"
    labels = {"topology.kubernetes.io/zone": "a"}
    await kube.request("POST", "/api/v1/nodes", body={"metadata": {"name": node, "labels": labels}})
    gate = {"readinessGates": [{"conditionType": "rollbook.io/registered"}]}
    wrong = {"rollbook.io/weight": "heavy"}
    for name, more, spec in (("good", {}, gate), ("bad", wrong, {})):
        await kube.request("POST", pods, body=a_pod(name, more, nodeName=node, **spec))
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
        with contextlib.suppress(KubeError):  # it exists since the last round
            await kube.request("POST", path, body=a_resource(kind, "one", spec))
    await asyncio.sleep(1)  # for those who wait until pods are settled
    for name in ("good", "bad"):
        await kube.request("DELETE", f"{pods}/{name}", params={"gracePeriodSeconds": "0"})
    await kube.request("DELETE", f"/api/v1/nodes/{node}")


@contextlib.asynccontextmanager
async def giving_back(recorder, part):
    """Restore each withheld right as soon as a part has logged that it lacks exactly that right."""

    async def give():
        while True:
            errors = [entry.get("error", "") for entry in part.log if entry["level"] in {"warning", "error"}]
            missed = {right for right in recorder.withheld if any(right.refusal in text for text in errors)}
            recorder.withheld -= missed
            await asyncio.sleep(0.05)

    giving = asyncio.create_task(give())
    try:
        yield
    finally:
        giving.cancel()
        await asyncio.wait([giving])


async def test_each_granted_right_is_necessary_and_sufficient(
    release, recorder, kube, definitions, namespace, tmp_path
):
    """Each verb is withheld until a part logs that it lacks exactly that right, and is used afterwards."""
    configs = ("--set", "configs.enabled=true,configs.persistenceRequired=false")
    release.upgrade(CHART, *only(namespace), *configs)
    rights = granted(release, "registry", "operator", "webhook")
    reviews = {right for right in rights if right.resource == "tokenreviews"}
    leases = {right for right in rights if right.resource == "leases"}
    policies = {right for right in rights if right.resource in {"limitranges", "resourcequotas"}}
    assert len(reviews) == 1
    assert len(leases) == 3
    assert len(policies) == 4

    # The registry reads the API server's public keys, and asks the API server only when it cannot.
    recorder.hidden, recorder.withheld = "/openid", set(reviews)
    shown = release.token("registry")
    async with ApiServerClient(recorder.url, ssl_context=None, token=shown) as api:
        verifier = ServiceAccountAuthenticator(
            api, audience="rollbook", accounts=PrivilegedAccounts(), wall=time.time
        )
        with pytest.raises(Problem, match="cannot create"):
            await verifier.authenticate_service_account(shown)
        recorder.withheld.clear()
        with pytest.raises(Problem, match=r"audience|token"):
            await verifier.authenticate_service_account(shown)
    recorder.hidden = ""

    # A part without access to its Lease exits. So these rights are withdrawn from a running one.
    recorder.withheld = rights - reviews - leases
    async with RegistryProcess(tmp_path) as registry:
        flags = [f"--registry={registry.address}", f"--registry-http-port={registry.http_port}"]
        flags += [f"--token-file={tmp_path / 'token'}", "--reconcile-interval=1s"]

        def part(name, *more):
            return PartProcess(release, name, through=recorder, directory=tmp_path, more=list(more))

        async def serve():
            async with part("webhook", "--https-port=0") as webhook, giving_back(recorder, webhook):
                await webhook.says("certificate_served")
                async with asyncio.timeout(60):
                    while policies - recorder.used:
                        await asyncio.sleep(0.05)

        async with part("operator", *flags) as operator, giving_back(recorder, operator):
            await operator.says("lease_taken")
            recorder.withheld |= leases
            await serve()
            # An unusable certificate is replaced. Only this changes the Secret.
            await spoil(kube, release)
            await serve()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(120):
                    while recorder.withheld or rights - recorder.used:
                        await live(kube, namespace)
                        await lose_lease(kube, release)
    assert recorder.withheld == set(), "rights whose lack no part logs; or extend `live`"
    assert rights - recorder.used == set(), "unnecessary rights"
    assert recorder.refused == set(), "rights that the chart forgot"


async def test_new_parts_work_with_the_previous_releases_role_as_far_as_it_allows(
    release, recorder, kube, definitions, namespace, tmp_path
):
    """This happens briefly in an upgrade, and permanently with an older chart."""
    release.upgrade(WITHOUT_RESOURCES)
    spec = {"selector": {"matchLabels": {"app": "web"}}, "service": namespace}
    path = f"{API_PATH}/namespaces/{namespace}/{ResourceKind.REGISTRATION.value}"
    await kube.request("POST", path, body=a_resource(ResourceKind.REGISTRATION, "web", spec))
    async with (
        RegistryProcess(tmp_path) as registry,
        Pods(kube, namespace) as pods,
        Client(registry.address) as client,
        Watcher(client, namespace) as seen,
    ):
        flags = ["--registry", registry.address, "--registry-http-port", str(registry.http_port)]
        flags += ["--token-file", str(tmp_path / "token")]
        await pods.make("annotated", "10.79.0.1")
        await pods.make("chosen", "10.79.0.2", labels={"app": "web"})
        await pods.edit("chosen", annotations=dict.fromkeys(("rollbook.io/register", "rollbook.io/service")))
        async with PartProcess(
            release, "operator", through=recorder, directory=tmp_path, more=flags
        ) as operator:
            await operator.says("reconciled")
            # Any kind of custom resource may have been requested first.
            assert ".rollbook.io is forbidden" in (await operator.says("resources_withheld"))["error"]
            await seen.sees({"10.79.0.1:8080": True})
            release.upgrade(CHART, *only(namespace))
            await operator.says("resources_not_withheld")
            await seen.sees({"10.79.0.1:8080": True, "10.79.0.2:8080": True})


@pytest.mark.parametrize("may_watch_crds", [True, False])
async def test_crds_can_be_installed_and_deleted_while_the_operator_runs(
    release, recorder, kube, kubectl, definitions, namespace, tmp_path, may_watch_crds
):
    release.upgrade(CHART, *only(namespace))
    if not may_watch_crds:
        recorder.withheld = {Right("list", "apiextensions.k8s.io", "customresourcedefinitions")}
    kind, crds = ResourceKind.EXTERNAL, str(CHART / "files/crds")
    path = f"{API_PATH}/namespaces/{namespace}/{kind.value}"

    async def run_kubectl(*arguments):
        await asyncio.to_thread(kubectl, *arguments)  # the recorder runs on this event loop

    async def create(port):
        spec = {"service": namespace, "ip": "192.0.2.9", "port": port, "check": {"type": "none"}}
        await kube.request("POST", path, body=a_resource(kind, f"port-{port}", spec))

    await run_kubectl("delete", "-f", crds)
    async with (
        RegistryProcess(tmp_path) as registry,
        Pods(kube, namespace) as pods,
        Client(registry.address) as client,
        Watcher(client, namespace) as seen,
    ):
        flags = ["--registry", registry.address, "--registry-http-port", str(registry.http_port)]
        flags += ["--token-file", str(tmp_path / "token")]
        async with PartProcess(
            release, "operator", through=recorder, directory=tmp_path, more=flags
        ) as operator:
            await operator.says("reconciled")
            for is_reinstall in (False, True):
                if is_reinstall:
                    await run_kubectl("delete", "-f", crds)
                    await pods.make("annotated", "10.79.0.1")
                others = {"10.79.0.1:8080": True} if is_reinstall else {}
                await run_kubectl("apply", "-f", crds)
                await run_kubectl("wait", "--for=condition=Established", "--timeout=60s", "-f", crds)
                port = 9200 if is_reinstall else 9100
                await create(port)
                await seen.sees({f"192.0.2.9:{port}": True, **others}, 30)
                # The next periodic list is a minute away, so only the watch can report this in time.
                await asyncio.sleep(1)
                await create(port + 1)
                await seen.sees({f"192.0.2.9:{port}": True, f"192.0.2.9:{port + 1}": True, **others}, 30)
            assert [entry for entry in operator.log if entry["level"] == "error"] == []
            warned = [entry["event"] for entry in operator.log].count("crds_not_watched")
            assert warned == (0 if may_watch_crds else 1)


async def lose_lease(kube, release):
    path = f"/apis/coordination.k8s.io/v1/namespaces/{release.name}/leases/{release.name}-operator"
    with contextlib.suppress(KubeError):
        await kube.request("DELETE", path)


async def spoil(kube, release):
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

    async def kept():
        hook, *_ = (await kube.get(configuration))["webhooks"]
        return hook["clientConfig"]["caBundle"], (await kube.get(secret))["data"]

    release.upgrade(WITHOUT_RESOURCES)
    release.upgrade(CHART, *only(namespace))
    async with (
        RegistryProcess(tmp_path) as registry,
        PartProcess(
            release, "webhook", through=recorder, directory=tmp_path, more=["--https-port=0"]
        ) as webhook,
        PartProcess(
            release,
            "operator",
            through=recorder,
            directory=tmp_path,
            more=["--registry", registry.address, "--token-file", str(tmp_path / "token")],
        ) as operator,
    ):
        await webhook.says("certificate_served")
        await operator.says("reconciled")
    # From here on, no running part can repair anything.
    before = await kept()
    assert before[0]
    release.upgrade(CHART, *only(namespace), "--set", "image.tag=other,webhook.timeoutSeconds=5")
    assert await kept() == before
    given = (
        "--kube-version",
        "1.30.0",
        "--namespace",
        release.name,
        "--set",
        f"fullnameOverride={release.name}",
        *only(namespace),
    )
    manifests = helm("template", release.name, str(CHART), *given, "--show-only", CONFIGURATION)
    for more in ((), (), ("--server-side", "--force-conflicts"), ("--server-side",)):
        kubectl("apply", "-f", "-", *more, input=manifests)
        assert await kept() == before

    release.uninstall()
    async with asyncio.timeout(90):
        while left := await asyncio.to_thread(
            left_behind, kubectl, name=release.name, namespace=release.name
        ):
            print("still there:", left)
            await asyncio.sleep(1)


def test_custom_resource_definitions_and_resources_stay_unless_the_values_say_otherwise(
    release, kubectl, namespace
):
    names = [f"{kind.value}.rollbook.io" for kind in ResourceKind]
    # A release can adopt the CRDs left by a release with another name; see docs/guides/install.md.
    installing = (*only(namespace), "--set=crds.install=true", "--take-ownership")
    release.upgrade(CHART, *installing)
    kubectl("wait", "--for=condition=Established", "--timeout=30s", "customresourcedefinition", *names)
    manifest = json.dumps(a_resource(ResourceKind.POLICY, "stays", SPECS[ResourceKind.POLICY]))
    kubectl("apply", "-f", "-", namespace=namespace, input=manifest)

    def made():
        return kubectl("get", "servicepolicies", "-o", "name", namespace=namespace).split()

    release.uninstall()
    assert made() == ["servicepolicy.rollbook.io/stays"]
    release.upgrade(CHART, *only(namespace), "--set=crds.install=true,crds.keep=false")
    assert made() == ["servicepolicy.rollbook.io/stays"]
    release.uninstall()
    kubectl("wait", "--for=delete", "--timeout=30s", "customresourcedefinition", *names)


@pytest.fixture
async def webhook_process(release, recorder, kube, namespace, tmp_path):
    """A webhook that the API server calls by its address, because no Service works here."""
    authority = Authority(tmp_path, "webhook-ca")
    certificate, key = authority.issue(f"{release.name}-webhook.{release.name}.svc", "127.0.0.1")
    release.upgrade(CHART, *only(namespace), "--set", "webhook.tls.existingSecret=given")
    data = {"ca.crt": authority.file, "tls.crt": certificate, "tls.key": key}
    await kube.request(
        "POST",
        f"/api/v1/namespaces/{release.name}/secrets",
        body={
            "metadata": {"name": "given"},
            "data": {k: base64.b64encode(p.read_bytes()).decode() for k, p in data.items()},
        },
    )
    async with PartProcess(
        release, "webhook", through=recorder, directory=tmp_path, more=["--https-port=0"]
    ) as webhook:
        port = (await webhook.says("started"))["port"]
        await webhook.says("certificate_served")
        path = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{release.name}-webhook"
        where = "/webhooks/0/clientConfig"
        change = [
            {"op": "remove", "path": f"{where}/service"},
            {"op": "add", "path": f"{where}/url", "value": f"https://127.0.0.1:{port}/mutate"},
            {"op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Fail"},
        ]
        await kube.request("PATCH", path, body=change, content_type=JSON_PATCH)
        # API servers apply a new configuration after a moment.
        dry = {"dryRun": "All"}
        async with asyncio.timeout(30):
            while True:
                made = await kube.request(
                    "POST", f"/api/v1/namespaces/{namespace}/pods", body=a_pod("probe"), params=dry
                )
                if made["spec"].get("initContainers"):
                    break
                await asyncio.sleep(0.2)
        yield webhook


async def test_the_api_server_accepts_the_webhooks_additions_and_calls_it_only_for_selected_pods(
    webhook_process, kube, namespace
):
    pods = f"/api/v1/namespaces/{namespace}/pods"

    port = (await webhook_process.says("started"))["health_port"]

    async def reviews():
        """Return the number of answered reviews. Their log lines come a moment later."""
        url = f"http://127.0.0.1:{port}/metrics"
        async with aiohttp.ClientSession() as http, http.get(url) as response:
            lines = (await response.text()).splitlines()
        return sum(
            float(line.split()[-1]) for line in lines if line.startswith("rollbook_webhook_reviews_total")
        )

    # A dry run changes nothing, neither the pod nor the webhook's data.
    assert (await kube.get(pods))["items"] == []
    more = {"rollbook.io/readiness-gate": "true", "rollbook.io/sidecar-resources": "limits.cpu=1"}
    made = await kube.request("POST", pods, body=a_pod("orders", more))
    (sidecar,) = made["spec"]["initContainers"]
    assert (sidecar["name"], sidecar["restartPolicy"]) == ("rollbook-sidecar", "Always")
    assert sidecar["resources"]["limits"]["cpu"] == "1"
    assert made["spec"]["readinessGates"] == [{"conditionType": "rollbook.io/registered"}]
    assert made["metadata"]["labels"]["rollbook.io/managed"] == "true"

    before = await reviews()
    plain = a_pod("plain")
    del plain["metadata"]["annotations"]
    assert "initContainers" not in (await kube.request("POST", pods, body=plain))["spec"]
    assert await reviews() == before, "the API server does not ask about pods without annotations"
    await kube.request(
        "PATCH",
        f"/api/v1/namespaces/{namespace}",
        body=[{"op": "add", "path": "/metadata/labels/rollbook.io~1inject", "value": "false"}],
        content_type=JSON_PATCH,
    )
    async with asyncio.timeout(30):
        while (
            "initContainers"
            in (await kube.request("POST", pods, body=a_pod("left-out"), params={"dryRun": "All"}))["spec"]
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
    """A real LimitRange, ResourceQuota, Pod Security Standard, and a pod with its own resources."""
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
        pod = a_pod("orders", containers=containers, **spec)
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
    async with asyncio.timeout(60):
        while not why:
            with contextlib.suppress(KubeError):
                why = (await make("1"))["metadata"]["annotations"].get("status.rollbook.io/no-sidecar", "")
            await asyncio.sleep(0.2)
    assert "the ResourceQuota all leaves only 50m" in why
    made = await make("500m")
    assert made["status"]["qosClass"] == "Guaranteed"
    assert made["spec"]["initContainers"][0]["resources"]["limits"] == {"cpu": "200m", "memory": "256Mi"}


def test_an_upgrade_keeps_the_names_of_cluster_wide_objects(helm, kubectl, namespace):
    """A new webhook configuration would have no CA bundle until its webhook runs."""
    name = f"rb-{secrets.token_hex(3)}"
    given = ("upgrade", "--install", name)
    more = ("--set", f"fullnameOverride={name}", *only("none"))
    new = (str(CHART), *more, "--set", "crds.install=false")
    kinds = "clusterrole,clusterrolebinding,mutatingwebhookconfiguration"

    def there():
        selected = ("-l", f"app.kubernetes.io/instance={name}", "-o", "jsonpath={.items[*].metadata.uid}")
        return set(kubectl("get", kinds, *selected).split())

    try:
        helm(*given, str(WITH_LEGACY_NAMES), *more, namespace=namespace)
        before = there()
        helm(*given, *new, namespace=namespace)
        assert before
        assert before <= there()
        helm("uninstall", name, "--wait", namespace=namespace)
        helm(*given, *new, namespace=namespace)
        names = kubectl("get", kinds, "-l", f"app.kubernetes.io/instance={name}", "-o", "name").split()
        assert names
        assert all(item.endswith(f".{namespace}") for item in names)
    finally:
        helm("uninstall", name, "--ignore-not-found", namespace=namespace)


def test_a_new_installation_gets_a_larger_volume_and_an_upgrade_keeps_its_size(release, helm, kubectl):
    values = ("--values", str(CHART / "values-nacos.yaml"), *only("none"))

    def size():
        path = "jsonpath={.spec.volumeClaimTemplates[0].spec.resources.requests.storage}"
        return kubectl("get", "statefulset", f"{release.name}-registry", "-o", path, namespace=release.name)

    for _ in range(2):
        release.upgrade(CHART, *values)
        assert size() == "2Gi"
        assert "expand" not in helm("get", "notes", release.name, namespace=release.name)
    release.uninstall()
    kubectl("delete", "persistentvolumeclaims", "--all", namespace=release.name)

    release.upgrade(WITHOUT_RESOURCES, "--set", "registry.persistence.enabled=true")
    release.upgrade(CHART, *values)
    assert size() == "1Gi"


def test_a_single_node_gets_no_disruption_budget(cluster, helm, kubectl, release):
    if len(kubectl.json("get", "nodes")["items"]) > 1:
        pytest.skip("the cluster has several nodes")
    release.upgrade(CHART, *only("none"), "--set", "operator.replicas=2")
    assert kubectl("get", "poddisruptionbudgets", "-o", "name", namespace=release.name) == ""
    assert "no PodDisruptionBudget" in helm("get", "notes", release.name, namespace=release.name)

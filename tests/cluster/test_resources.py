"""Custom resources on a real API server: validation, their effects in the registry, and their status."""

import asyncio
import functools
import json
import secrets

import pytest
import pytest_asyncio
import yaml
from tests.support.programs.doc_examples import blocks
from tests.support.timeouts import TIMEOUT

from rollbook_common.kubernetes.kubernetes_api import MERGE_PATCH, KubeError
from rollbook_operator.core.resource_kinds import API_PATH, ResourceKind
from scenes.local_processes.control_plane import ControlPlane, Pods, until
from scenes.release import RELEASE_NAMESPACE

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.thorough]

EXAMPLES = [block.text for block in blocks("docs/reference/custom-resources.md") if block.language == "yaml"]
KINDS = {kind.manifest_kind: kind for kind in ResourceKind}


@pytest.fixture(scope="module")
def installed_operator_stopped(kubectl):
    """Stop the installed release's operator, so that it does not write the resources' status."""
    operator = ("deployment/rollbook-operator", "-n", RELEASE_NAMESPACE)
    if not kubectl("get", *operator, "--ignore-not-found"):
        yield
        return
    kubectl("scale", *operator, "--replicas=0")
    component = "app.kubernetes.io/component=operator"
    kubectl("wait", "--for=delete", "pod", "-l", component, "-n", RELEASE_NAMESPACE, "--timeout=60s")
    yield
    kubectl("scale", *operator, "--replicas=1")
    kubectl("rollout", "status", *operator, "--timeout=120s")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def plane(control_cluster, definitions, installed_operator_stopped, tmp_path_factory):
    """A registry without an operator."""
    async with ControlPlane(tmp_path_factory.mktemp("plane"), control_cluster.kubeconfig) as plane:
        yield plane


class SharedOperator:
    """The operator that most tests share. A test that starts its own operator stops this one first."""

    def __init__(self, plane):
        self._plane = plane
        self._operator = None

    def start(self, *flags):
        return self._plane.operator(*flags)

    async def ensure_running(self):
        if self._operator is None:
            self._operator = await self.start().__aenter__()
            await self._operator.wait_until_reconciled()
        return self._operator

    async def stop(self):
        if self._operator is not None:
            await self._operator.end()
        self._operator = None


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_operator(plane):
    shared_operator = SharedOperator(plane)
    yield shared_operator
    await shared_operator.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def operator(shared_operator):
    return await shared_operator.ensure_running()


class Resources:
    """Resources of one namespace. Services are named after the test, because the registry is shared."""

    def __init__(self, kube, namespace):
        self.kube = kube
        self.namespace = namespace
        self.service = f"s-{secrets.token_hex(4)}"

    def path(self, kind, name=""):
        return f"{API_PATH}/namespaces/{self.namespace}/{kind.value}" + (f"/{name}" if name else "")

    async def create(self, kind, name, **spec):
        spec = {"service": self.service, **spec}
        body = {
            "apiVersion": "rollbook.io/v1alpha1",
            "kind": kind.manifest_kind,
            "metadata": {"name": name},
            "spec": spec,
        }
        return await self.kube.request("POST", self.path(kind), body=body)

    async def dry_run(self, manifest):
        path = self.path(KINDS[manifest["kind"]])
        return await self.kube.request("POST", path, body=manifest, params={"dryRun": "All"})

    async def edit(self, kind, name, **spec):
        await self.kube.request("PATCH", self.path(kind, name), body={"spec": spec}, content_type=MERGE_PATCH)

    async def delete(self, kind, name):
        await self.kube.request("DELETE", self.path(kind, name))

    async def get(self, kind, name):
        return await self.kube.get(self.path(kind, name))

    async def until(self, kind, name, seconds=TIMEOUT, pods=None, **wanted):
        """Wait until each named condition has the given status or reason and, if given, `pods` matches."""
        async with asyncio.timeout(seconds + 5):
            for _ in range(int(seconds * 10)):
                resource = await self.get(kind, name)
                status = resource.get("status") or {}
                found = {c["type"]: c for c in status.get("conditions", [])}
                if pods not in {None, status.get("pods")}:
                    found = {}
                if all(
                    word in {found.get(t, {}).get("status"), found.get(t, {}).get("reason")}
                    for t, word in wanted.items()
                ):
                    return resource["status"]
                await asyncio.sleep(0.1)
        raise AssertionError(f"not within {seconds:g} s: {wanted}; last: {json.dumps(found, indent=1)}")


@pytest_asyncio.fixture(loop_scope="module")
async def resources(plane, namespace):
    return Resources(plane.kube, namespace)


async def registry_records(plane, path, service):
    """Return the registry's records about a service."""
    body = json.loads((await plane.registry.get(path))[1])
    if path == "/persistent-instances":
        return [d for d in body["definitions"] if d["entry"]["service"] == service]
    return [s["settings"] for s in body["services"] if s["service"] == service]


async def wait_for_records(plane, path, service, wanted, seconds=TIMEOUT):
    for _ in range(int(seconds * 10)):
        found = await registry_records(plane, path, service)
        if len(found) == wanted:
            return found
        await asyncio.sleep(0.1)
    raise AssertionError(f"expected {wanted} records for {service} at {path}, got {found}")


class Application:
    """A server outside the cluster that can be stopped."""

    async def up(self, port=0):
        self._server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def down(self):
        self._server.close()
        await self._server.wait_closed()


@pytest_asyncio.fixture(loop_scope="module")
async def application():
    application = Application()
    await application.up()
    yield application
    await application.down()


FAST_CHECK = {"interval": "500ms", "timeout": "500ms", "failures": 1}

# --- validation by the API server ---

INSTANCE = {"service": "db", "ip": "10.0.0.1", "port": 5432}
SELECTOR = {"selector": {"matchLabels": {"app": "web"}}}


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda text: yaml.safe_load(text)["kind"])
async def test_the_documented_examples_are_accepted(resources, definitions, example):
    manifest = yaml.safe_load(example)
    made = await resources.dry_run(manifest)
    assert made["spec"]["group"] == "DEFAULT_GROUP"
    assert made["metadata"].get("finalizers") is None


@pytest.mark.parametrize(
    ("kind", "spec", "message"),
    [
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"service": "a b"},
            "invalid spec.service: must be 1 to 512",
        ),
        (ResourceKind.EXTERNAL, INSTANCE | {"service": "a@@b"}, "invalid spec.service"),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"namespace": "a.b"},
            "invalid spec.namespace: must be",
        ),
        (ResourceKind.EXTERNAL, INSTANCE | {"group": "a b"}, "invalid spec.group: must be"),
        (ResourceKind.EXTERNAL, INSTANCE | {"cluster": "a_b"}, "invalid spec.cluster: must be"),
        (ResourceKind.EXTERNAL, INSTANCE | {"ip": "10.0.0.0/8"}, "invalid spec.ip: must be"),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"port": -1},
            "spec.port in body should be greater than or equal to 0",
        ),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"weight": 10001},
            "spec.weight in body should be less than or equal to 10000",
        ),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"metadata": {"rollbook.io/resource": "x"}},
            "the key rollbook.io/resource is reserved",
        ),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"check": {"interval": "5"}},
            "invalid spec.check.interval: must be",
        ),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"check": {"interval": "100ms"}},
            "must be a duration between 500ms and 1h",
        ),
        (
            ResourceKind.EXTERNAL,
            INSTANCE | {"check": {"timeout": "6s"}},
            "must be no longer than spec.check.interval",
        ),
        (ResourceKind.EXTERNAL, INSTANCE | {"check": {"path": "up"}}, "invalid spec.check.path: must be"),
        (
            ResourceKind.POLICY,
            {"service": "a", "protectThreshold": 2},
            "spec.protectThreshold in body should be less",
        ),
        (
            ResourceKind.POLICY,
            {"service": "a", "balancing": {"strategy": "Best"}},
            "invalid spec.balancing.strategy: must be",
        ),
        (
            ResourceKind.POLICY,
            {"service": "a", "balancing": {"slowStart": "2h"}},
            "must be a duration of at most 1h",
        ),
        (
            ResourceKind.REGISTRATION,
            {"selector": {}},
            "invalid spec.selector: must have at least one entry",
        ),
        (
            ResourceKind.REGISTRATION,
            {"selector": {"matchExpressions": [{"key": "a", "operator": "In"}]}},
            "at least one value",
        ),
        (
            ResourceKind.REGISTRATION,
            SELECTOR | {"ports": [{"port": 70000}]},
            "must be a number between 1 and 65535",
        ),
        (
            ResourceKind.REGISTRATION,
            SELECTOR | {"ports": [{"port": "HTTP"}]},
            "invalid spec.ports[].port: must be",
        ),
        (ResourceKind.REGISTRATION, SELECTOR | {"ports": [{"port": 1}, {"port": 2}]}, "name is required"),
        (
            ResourceKind.REGISTRATION,
            SELECTOR | {"ports": [{"port": 1, "name": "a"}, {"port": 1, "name": "b"}]},
            "duplicate ports or names",
        ),
        (
            ResourceKind.REGISTRATION,
            SELECTOR | {"instanceId": "{ip}"},
            "invalid spec.instanceId: must be a template",
        ),
        (
            ResourceKind.REGISTRATION,
            SELECTOR | {"preferredNetworks": ["lan"]},
            "invalid spec.preferredNetworks[]: must be",
        ),
    ],
)
async def test_invalid_resources_are_rejected_with_a_specific_error(
    resources, definitions, kind, spec, message
):
    manifest = {
        "apiVersion": "rollbook.io/v1alpha1",
        "kind": kind.manifest_kind,
        "metadata": {"name": "bad"},
        "spec": spec,
    }
    with pytest.raises(KubeError) as caught:
        await resources.dry_run(manifest)
    assert caught.value.status == 422
    assert message in str(caught.value)


# --- instances outside the cluster ---


async def test_an_external_instance_is_registered_checked_and_removed_with_its_resource(
    plane, operator, resources, application
):
    where = {"ip": "127.0.0.1", "port": application.port, "check": FAST_CHECK}
    await resources.create(ResourceKind.EXTERNAL, "db", metadata={"role": "main"}, **where)
    status = await resources.until(ResourceKind.EXTERNAL, "db", Ready="Registered", Healthy="CheckPassed")
    assert status["address"] == f"127.0.0.1:{application.port}"
    assert status["observedGeneration"] == 1
    async with plane.watch(resources.service) as seen:
        await seen.wait_for_state({status["address"]: True})
        (instance,) = seen.instances
        assert (instance.ephemeral, instance.metadata["role"]) == (False, "main")
        await application.down()
        await seen.wait_for_state({status["address"]: False})
        await resources.until(ResourceKind.EXTERNAL, "db", Ready="True", Healthy="CheckFailed")
        await application.up(application.port)
        await resources.until(ResourceKind.EXTERNAL, "db", Ready="True", Healthy="True")
        await resources.delete(ResourceKind.EXTERNAL, "db")
        await seen.wait_for_state({})
    assert await registry_records(plane, "/persistent-instances", resources.service) == []


async def test_address_change_never_leaves_the_service_empty(plane, operator, resources):
    unchecked = {"check": {"type": "none"}}
    await resources.create(ResourceKind.EXTERNAL, "db", ip="10.0.0.1", port=5432, **unchecked)
    async with plane.watch(resources.service) as seen:
        await seen.wait_for_state({"10.0.0.1:5432": True})
        await resources.edit(ResourceKind.EXTERNAL, "db", ip="10.0.0.2")
        await seen.wait_for_state({"10.0.0.2:5432": True})
        assert all(state for _, state in seen.states[-2:])
    status = await resources.until(ResourceKind.EXTERNAL, "db", Ready="True", Healthy="NotChecked")
    assert status["observedGeneration"] == 2


async def test_older_resource_wins_a_conflict_until_it_is_deleted(plane, operator, resources, kubectl):
    where = {"ip": "10.0.0.1", "port": 1, "check": {"type": "none"}}
    await resources.create(ResourceKind.EXTERNAL, "a-older", weight=1, **where)
    await resources.until(ResourceKind.EXTERNAL, "a-older", Ready="True")
    await resources.create(ResourceKind.EXTERNAL, "b-newer", weight=2, **where)
    status = await resources.until(ResourceKind.EXTERNAL, "b-newer", Ready="Conflict")
    older = f"the older ExternalInstance {resources.namespace}/a-older"
    assert status["conditions"][0]["message"] == f"{older} already defines this instance"
    (definition,) = await registry_records(plane, "/persistent-instances", resources.service)
    assert definition["entry"]["weight"] == 1.0
    await resources.delete(ResourceKind.EXTERNAL, "a-older")
    await resources.until(ResourceKind.EXTERNAL, "b-newer", Ready="True")
    (definition,) = await registry_records(plane, "/persistent-instances", resources.service)
    assert definition["entry"]["weight"] == 2.0

    def reported_events():
        events = kubectl.json("get", "events.events.k8s.io", namespace=resources.namespace)["items"]
        return {(e["regarding"]["name"], e["type"], e["reason"]) for e in events}

    await until(
        lambda: reported_events() >= {("a-older", "Normal", "Registered"), ("b-newer", "Warning", "Conflict"),
                           ("b-newer", "Normal", "Registered")},
        "there are events for the conflict and its end",
    )  # fmt: skip


async def test_registry_error_is_reported_in_the_status_and_retried(plane, shared_operator, resources):
    full = f"full-{secrets.token_hex(3)}"
    assert (await plane.registry.request("PUT", f"/namespaces/{full}", {"max_instances": 0}))[0] == 200
    await shared_operator.stop()
    async with shared_operator.start("--reconcile-interval", "1s") as operator:
        await operator.wait_until_reconciled()
        await resources.create(
            ResourceKind.EXTERNAL, "db", ip="10.0.0.1", port=1, namespace=full, check={"type": "none"}
        )
        status = await resources.until(ResourceKind.EXTERNAL, "db", Ready="Refused")
        assert full in status["conditions"][0]["message"]
        await plane.registry.request("PUT", f"/namespaces/{full}", {"max_instances": 5})
        await resources.until(ResourceKind.EXTERNAL, "db", Ready="True")


# --- service settings ---


async def test_policy_changes_and_deletion_reach_subscribers(plane, operator, resources):
    subscription = await plane.client.subscribe(resources.service)
    await resources.create(ResourceKind.POLICY, "p", protectThreshold=0.5, balancing={"strategy": "random"})
    await until(lambda: subscription.view.balancing.strategy == "random", "subscribers have the strategy")
    assert subscription.view.protect_threshold == 0.5
    await resources.edit(
        ResourceKind.POLICY, "p", balancing={"strategy": "least-connections", "slowStart": "30s"}
    )
    await until(lambda: subscription.view.balancing.slow_start == 30.0, "subscribers have the change")
    await resources.until(ResourceKind.POLICY, "p", Ready="Applied")
    await resources.create(ResourceKind.POLICY, "q", protectThreshold=0.9)
    await resources.until(ResourceKind.POLICY, "q", Ready="Conflict")
    for name in ("q", "p"):
        await resources.delete(ResourceKind.POLICY, name)
    await until(lambda: subscription.view.protect_threshold is None, "the settings are gone")
    assert subscription.view.balancing.strategy is None


async def test_a_policy_in_another_namespace_does_not_take_over(plane, shared_operator, resources):
    kind, copies = ResourceKind.POLICY, Resources(plane.kube, "default")
    copies.service = name = resources.service
    subscription = await plane.client.subscribe(name)
    await shared_operator.ensure_running()
    await resources.create(kind, name, protectThreshold=0.5)
    await resources.until(kind, name, Ready="Applied")
    await copies.create(kind, name, protectThreshold=0.9)
    try:
        await copies.until(kind, name, Ready="Conflict", Conflicted="OwnedByAnotherNamespace")
        await resources.delete(kind, name)
        await until(lambda: subscription.view.protect_threshold is None, "the settings are gone")
        await shared_operator.stop()
        await shared_operator.ensure_running()
        await resources.create(kind, name, protectThreshold=0.6)
        await resources.until(kind, name, Ready="Applied")
        await until(lambda: subscription.view.protect_threshold == 0.6, "the owner's settings are back")
        await resources.delete(kind, name)
        await copies.delete(kind, name)
        await until(lambda: subscription.view.protect_threshold is None, "the settings are gone again")
        await copies.create(kind, name, protectThreshold=0.9)
        await copies.until(kind, name, Ready="Applied")
    finally:
        await copies.delete(kind, name)


# --- pods without annotations ---


class UnannotatedPods(Pods):
    """Pods without Rollbook's annotations."""

    async def create(self, name, ip, *, app="web", **annotations):
        pod = {
            "metadata": {"name": name, "labels": {"app": app}, "annotations": annotations},
            "spec": {
                "nodeName": "plane-node",
                "containers": [
                    {"name": "app", "image": "none", "ports": [{"name": "http", "containerPort": 8080}]}
                ],
            },
        }
        await self.kube.request("POST", self.path(), body=pod)
        await self.run(name, ip)


@pytest_asyncio.fixture(loop_scope="module")
async def pods(plane, namespace):
    pods = UnannotatedPods(plane.kube, namespace)
    yield pods
    for pod in (await plane.kube.get(pods.path()))["items"]:
        await pods.delete(pod["metadata"]["name"], grace=0)


WEB = {"selector": {"matchLabels": {"app": "web"}}}


async def test_a_selector_registers_pods_created_before_and_after_it(plane, operator, resources, pods):
    await pods.create("before", "10.78.0.1")
    await pods.create("other", "10.78.0.9", app="other")
    async with plane.watch(resources.service) as seen:
        await resources.create(ResourceKind.REGISTRATION, "web", weight=3, **WEB)
        await seen.wait_for_state({"10.78.0.1:8080": True})
        await pods.create("after", "10.78.0.2")
        await seen.wait_for_state({"10.78.0.1:8080": True, "10.78.0.2:8080": True})
        assert {i.weight for i in seen.instances} == {3.0}
        await resources.until(
            ResourceKind.REGISTRATION, "web", pods=2, Ready="Registered", Conflicted="False"
        )
        await pods.run("after", ready=False)
        await seen.wait_for_state({"10.78.0.1:8080": True, "10.78.0.2:8080": False})
        await pods.delete("after", grace=0)
        await seen.wait_for_state({"10.78.0.1:8080": True})
        await pods.edit("before", labels={"app": "none"})
        await seen.wait_for_state({})
        await pods.edit("before", labels={"app": "web"})
        await seen.wait_for_state({"10.78.0.1:8080": True})
        await resources.delete(ResourceKind.REGISTRATION, "web")
        await seen.wait_for_state({})


async def test_the_oldest_registration_applies_and_a_pods_annotations_take_precedence(
    plane, operator, resources, pods
):
    await pods.create("a", "10.78.0.1")
    await pods.create(
        "b",
        "10.78.0.2",
        **{"rollbook.io/register": "true", "rollbook.io/service": f"{resources.service}-own"},
    )
    await pods.create("c", "10.78.0.3", **{"rollbook.io/register": "false"})
    await resources.create(ResourceKind.REGISTRATION, "a-older", **WEB)
    status = await resources.until(
        ResourceKind.REGISTRATION, "a-older", Ready="Registered", Conflicted="AnnotatedPods"
    )
    assert status["pods"] == 1
    await resources.create(ResourceKind.REGISTRATION, "b-newer", **WEB, cluster="newer")
    status = await resources.until(
        ResourceKind.REGISTRATION, "b-newer", Ready="NoPods", Conflicted="OlderRegistration"
    )
    message = next(c["message"] for c in status["conditions"] if c["type"] == "Conflicted")
    older = f"the older ServiceRegistration {resources.namespace}/a-older"
    assert f"1 pod already registered by {older}" in message
    async with plane.watch(resources.service) as seen:
        await seen.wait_for_state({"10.78.0.1:8080": True})
        await resources.delete(ResourceKind.REGISTRATION, "a-older")
        await until(
            lambda: {i.cluster for i in seen.instances} == {"newer"}, "the newer registration applies"
        )
    await resources.until(ResourceKind.REGISTRATION, "b-newer", Ready="Registered")


async def test_status_names_the_field_that_prevents_pod_registration(operator, resources, pods):
    await pods.create("a", "10.78.0.1")
    await resources.create(ResourceKind.REGISTRATION, "web", ports=[{"port": "grpc"}], **WEB)
    status = await resources.until(ResourceKind.REGISTRATION, "web", Ready="PodsUnfit")
    message = status["conditions"][0]["message"]
    assert message.startswith(
        "1 pod cannot be registered; a: invalid spec.ports 'grpc' in ServiceRegistration"
    )
    await resources.edit(ResourceKind.REGISTRATION, "web", ports=[{"port": "http"}])
    await resources.until(ResourceKind.REGISTRATION, "web", Ready="Registered")


# --- operator restarts ---


async def test_restarted_operator_cleans_up_only_deleted_resources(plane, shared_operator, resources, pods):
    await pods.create("a", "10.78.0.1")
    lasting = {"ip": "10.0.0.1", "port": 1, "check": {"type": "none"}}
    await shared_operator.stop()
    async with shared_operator.start() as operator:
        await operator.wait_until_reconciled()
        await resources.create(ResourceKind.EXTERNAL, "stays", **lasting)
        await resources.create(ResourceKind.EXTERNAL, "goes", **{**lasting, "port": 2})
        await resources.create(ResourceKind.POLICY, "goes", protectThreshold=0.1)
        await resources.create(ResourceKind.REGISTRATION, "stays", **WEB)
        await resources.until(ResourceKind.EXTERNAL, "stays", Ready="True", Healthy="True")
        await resources.until(ResourceKind.EXTERNAL, "goes", Ready="True")
        await resources.until(ResourceKind.POLICY, "goes", Ready="True")
        await resources.until(ResourceKind.REGISTRATION, "stays", Ready="Registered")
    # The resources have no finalizers, so deletion completes immediately even without an operator.
    for kind in (ResourceKind.EXTERNAL, ResourceKind.POLICY):
        await resources.delete(kind, "goes")
        with pytest.raises(KubeError, match="404"):
            await resources.get(kind, "goes")
    before = {
        kind: await resources.get(kind, "stays")
        for kind in (ResourceKind.EXTERNAL, ResourceKind.REGISTRATION)
    }
    async with plane.watch(resources.service) as seen, shared_operator.start() as operator:
        await seen.wait_for_state({"10.0.0.1:1": True, "10.0.0.1:2": True, "10.78.0.1:8080": True})
        await operator.wait_until_reconciled()
        await wait_for_records(plane, "/persistent-instances", resources.service, 1)
        await wait_for_records(plane, "/settings", resources.service, 0)
        await seen.wait_for_state({"10.0.0.1:1": True, "10.78.0.1:8080": True})
        assert all(state.get("10.78.0.1:8080") for _, state in seen.states), "the pod must stay healthy"
        for kind, resource in before.items():
            assert await resources.get(kind, "stays") == resource, "the resource must not change"


async def test_operator_writes_only_the_status_of_resources(operator, resources):
    await resources.create(ResourceKind.EXTERNAL, "db", ip="10.0.0.1", port=1)
    await resources.until(ResourceKind.EXTERNAL, "db", Ready="True")
    metadata = (await resources.get(ResourceKind.EXTERNAL, "db"))["metadata"]
    assert not metadata.keys() & {"annotations", "finalizers", "labels"}
    ours = [field for field in metadata["managedFields"] if field["manager"] == "rollbook-operator"]
    assert [(field["operation"], field["subresource"]) for field in ours] == [("Apply", "status")]


async def test_resources_report_a_registry_outage(plane, operator, resources):
    lasting = {"port": 1, "check": {"type": "none"}}
    await resources.create(ResourceKind.EXTERNAL, "known", ip="10.0.0.1", **lasting)
    await resources.until(ResourceKind.EXTERNAL, "known", Ready="True")
    plane.registry.stop()
    try:
        await resources.create(ResourceKind.EXTERNAL, "new", ip="10.0.0.2", **lasting)
        for name in ("known", "new"):
            await resources.until(ResourceKind.EXTERNAL, name, Ready="RegistryUnavailable")
    finally:
        plane.registry.resume_process()
    for name in ("known", "new"):
        await resources.until(ResourceKind.EXTERNAL, name, Ready="Registered")


async def test_one_kubectl_command_shows_all_resources(operator, resources, kubectl, pods):
    await pods.create("a", "10.78.0.1")
    await resources.create(ResourceKind.EXTERNAL, "db", ip="fd00::7", port=5432, check={"type": "none"})
    await resources.create(
        ResourceKind.POLICY, "orders", protectThreshold=0.3, balancing={"strategy": "random"}
    )
    await resources.create(ResourceKind.REGISTRATION, "web", **WEB)
    for kind, name in (
        (ResourceKind.EXTERNAL, "db"),
        (ResourceKind.POLICY, "orders"),
        (ResourceKind.REGISTRATION, "web"),
    ):
        await resources.until(kind, name, Ready="True")
    await resources.until(ResourceKind.EXTERNAL, "db", Healthy="True")
    await resources.until(ResourceKind.REGISTRATION, "web", Ready="Registered")
    page = await asyncio.to_thread(
        functools.partial(kubectl, "get", "rollbook", namespace=resources.namespace)
    )
    rows = [line.split()[:-1] for line in page.splitlines() if "/" in line]
    assert rows == [
        [
            "externalinstance.rollbook.io/db",
            resources.service,
            "[fd00::7]:5432",
            "True",
            "True",
            "Registered",
        ],
        ["servicepolicy.rollbook.io/orders", resources.service, "random", "0.3", "True", "Applied"],
        ["serviceregistration.rollbook.io/web", resources.service, "1", "True", "False", "Registered"],
    ]
    for short in ("extinst/db", "svcpol/orders", "svcreg/web"):
        kubectl("wait", "--for=condition=Ready", short, "--timeout=5s", namespace=resources.namespace)

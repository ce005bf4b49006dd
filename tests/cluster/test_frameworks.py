"""Dubbo, Spring Cloud Alibaba, and Spring Cloud Gateway work with the chart's values files for Nacos.

The applications run on the node and connect to the registry's Service. Annotated pods serve as providers too.
"""

import asyncio
import contextlib
import functools
import json
import urllib.error
import urllib.request

import pytest
from tests.support.timeouts import TIMEOUT

from clusters import UnsupportedError
from scenes import etcd
from scenes.config_center import PASSWORD, InstalledRegistry
from scenes.java_pods import java_command, java_files
from scenes.release import CHART, RELEASE_NAMESPACE, SHARED, installed
from scenes.stage import IMAGE, Stage
from sdks import BUILDS, MissingError
from sdks.frameworks import (
    APPLICATION_LEVEL,
    INTERFACE,
    INTERFACE_LEVEL,
    INTERFACE_SERVICE,
    Applications,
    check_denials,
    check_dubbo,
    check_gateway,
    logged_errors,
    wait_for_providers,
)

pytestmark = [pytest.mark.cluster, pytest.mark.thorough, pytest.mark.timeout(900)]


@pytest.fixture
def install(cluster, images, kubectl, helm):
    """Return a function that installs the chart with values files and returns the registry's address."""
    try:
        for kind in ("dubbo", "gateway", "spring", "java", "go"):
            BUILDS[kind].ready()
    except MissingError as error:
        raise UnsupportedError(str(error)) from None

    def install(*files):
        stack.enter_context(installed(helm, SHARED, *(f"--values={CHART / name}" for name in files)))
        registry = InstalledRegistry(kubectl)
        registry.wait_until_ready()
        return registry.address

    with contextlib.ExitStack() as stack:
        yield install


@pytest.fixture
def admin_secret(kubectl):
    kubectl.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": RELEASE_NAMESPACE}})
    secret = ("rollbook-admin", f"--namespace={RELEASE_NAMESPACE}")
    kubectl("create", "secret", "generic", *secret, f"--from-literal=password={PASSWORD}")
    yield
    kubectl("delete", "secret", *secret)


async def check_frameworks(applications, stage):
    await asyncio.to_thread(stage.orders, "orders", replicas=2)
    provider, _ = await check_dubbo(applications)
    await asyncio.to_thread(stage.wait_for_rollout, "orders")
    await check_gateway(applications, "orders", stage.ips("orders"))
    # The provider has been idle throughout the gateway's checks.
    assert logged_errors(provider) == []


async def test_applications_need_only_the_address(install, kubectl, namespace, tmp_path):
    async with Applications(install("values-nacos.yaml"), tmp_path) as applications:
        await check_frameworks(applications, Stage(kubectl, namespace))


@pytest.mark.usefixtures("admin_secret")
def test_helm_test_passes_although_anonymous_lookups_are_denied(install, helm):
    address = install("values-nacos-auth.yaml")
    with pytest.raises(urllib.error.HTTPError, match="401"):
        urllib.request.urlopen(f"http://{address}/services", timeout=TIMEOUT)
    helm("test", "rollbook", f"--namespace={RELEASE_NAMESPACE}")


@pytest.mark.parametrize("more", [(), ("values-ha.yaml",)], ids=["single", "replicated"])
@pytest.mark.usefixtures("admin_secret")
async def test_applications_work_with_least_privilege(cluster, install, kubectl, namespace, tmp_path, more):
    if more:
        etcd.load_etcd_image(cluster)
    async with Applications(install("values-nacos-auth.yaml", *more), tmp_path, PASSWORD) as applications:
        applications.create_users()
        await check_frameworks(applications, Stage(kubectl, namespace))
        await check_denials(applications)


def dubbo_pod(name, protocol, service, metadata, *, server, files):
    """Return a Dubbo provider that leaves its registration to the pod's annotations."""
    annotations = {
        "rollbook.io/register": "true",
        "rollbook.io/service": service,
        **{f"metadata.rollbook.io/{key}": value for key, value in metadata.items()},
    }
    properties = {
        "dubbo.registry.register": "false",
        "dubbo.protocol.name": protocol,
        "dubbo.protocol.host": "0.0.0.0",
        "dubbo.protocol.port": "20880",
    }
    options = {
        "server": server,
        "name": "greeter",
        "role": "provider",
        "id": name,
        "properties": properties,
    }
    container = {
        "name": "app",
        "image": IMAGE,
        "command": java_command("dubbo", {}, json.dumps(options)),
        "stdin": True,  # The application exits when its input ends.
        "ports": [{"containerPort": 20880}],
        "readinessProbe": {"tcpSocket": {"port": 20880}, "periodSeconds": 1},
        "volumeMounts": [{"name": "files", "mountPath": "/files", "readOnly": True}],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "annotations": annotations},
        "spec": {"containers": [container], "volumes": [{"name": "files", "hostPath": {"path": str(files)}}]},
    }


@pytest.fixture
def files(cluster, tmp_path):
    with java_files(cluster, tmp_path, "dubbo") as files:
        yield files


async def test_annotated_pods_are_dubbo_providers(install, files, kubectl, namespace, tmp_path):
    server = install("values-nacos.yaml")
    pod = functools.partial(dubbo_pod, server=server, files=files)
    interface = {"path": INTERFACE, "interface": INTERFACE}
    # A provider that does not register itself publishes no metadata, so application-level discovery needs a
    # description of its interfaces in the configuration APPLICATION, with the revision as the group.
    described = {"name": INTERFACE, "path": INTERFACE, "protocol": "tri", "port": 20880}
    described["params"] = {"interface": INTERFACE, "side": "provider"}
    description = {"app": "greeter", "revision": "v1", "services": {f"{INTERFACE}:tri": described}}
    application = {
        "dubbo.endpoints": '[{"port":20880,"protocol":"tri"}]',
        "dubbo.metadata.storage-type": "remote",
        "dubbo.metadata.revision": "v1",
    }
    Stage(kubectl, namespace).apply(
        pod("dubbo", "dubbo", INTERFACE_SERVICE, interface | {"protocol": "dubbo"}),
        pod("triple", "tri", INTERFACE_SERVICE, interface | {"protocol": "tri"}),
        pod("application", "tri", "greeter", application),
    )
    async with Applications(server, tmp_path) as applications:
        admin = await applications.administrator()
        await admin.publish_config("greeter", json.dumps(description), group="v1")
        await admin.publish_config(INTERFACE, "greeter", group="mapping")
        await applications.provider()
        kubectl("wait", "--for=condition=Ready", "pods", "--all", "--timeout=180s", namespace=namespace)
        consumers = []
        for level, pods in ((INTERFACE_LEVEL, ("dubbo", "triple")), (APPLICATION_LEVEL, ("application",))):
            consumer = await applications.consumer(level)
            await wait_for_providers(consumer, "greeter", *pods)
            await consumer.do("keep_calling")
            consumers.append(consumer)
        await asyncio.to_thread(kubectl, "delete", "pods", "--all", namespace=namespace)
        for consumer in consumers:
            assert (await consumer.do("report"))["failures"] == {}
            await wait_for_providers(consumer, "greeter")

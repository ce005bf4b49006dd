"""Follows every combination of client, name, alias, rule, annotation, and redirection to its namespace.

Each pod passes through the webhook, and a real sidecar relays its requests with the variables that the
webhook chose. The pod runs in the Kubernetes namespace `shop`.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import json
from urllib.parse import unquote

import pytest
from tests.support.kubernetes.fake_api_server import make_pod
from tests.support.kubernetes.injected_pods import (
    SETTINGS,
    apply,
    env_of,
    make_unscheduled_pod,
    read_requested_namespace,
)
from tests.support.nacos.grpc_client import connected, ports
from tests.support.nacos.relay_scene import INSTANCE_PATH, POD_IP, Scene
from tests.support.timeouts import TIMEOUT

from rollbook.model.configs import compute_md5
from rollbook.model.identifiers import ServiceKey
from rollbook.model.instances import REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY
from rollbook_common.kubernetes.namespace_registration_rules import NamespaceRules
from rollbook_common.nacos.namespace_aliases import parse_aliases
from rollbook_common.net.nacos_servers import parse_servers
from rollbook_operator.webhook.core.injection import inject_sidecar

pytestmark = pytest.mark.slow

POD = "the pod's namespace"
NAMES = ("", "public", "dev", "test")
ALIASES = {
    # The aliases, and the namespace for each of the names.
    "": (POD, POD, "dev", "test"),
    "bank/*=bank,shop/dev=shop": (POD, POD, "shop", "test"),
    "*/*=.": (POD, POD, POD, POD),
    "shop/public=public,*/t*=dev,*/test=.": ("public", "public", "dev", "dev"),
}
RULES = {
    # The rules, the namespace of a pod without an annotation, and the namespaces that the rules permit.
    "*=./*": ("shop", {"shop"}),
    "*=./*,shop=dev/*,shop=public/*": ("shop", {"shop", "dev", "public"}),
    "shop=dev/*,*=./*": ("dev", {"shop", "dev"}),
}
PORTS = {"shop": 1001, "dev": 1002, "test": 1003, "public": 1004}
"""Each namespace has one instance of `stock`, whose port shows where a lookup went."""
CONFIG = {"dataId": "app.yaml", "group": "DEFAULT_GROUP"}
CONFIGS_PATH = "/nacos/v1/cs/configs"


def admit(framework, name, rules, aliases, annotation, server):
    """Return the name that an application asks for, and the Nacos settings and namespace of its sidecar."""
    settings = dataclasses.replace(
        SETTINGS,
        namespace_rules=NamespaceRules.parse_rules(rules.split(","), "rules"),
        namespace_aliases=parse_aliases(filter(None, aliases.split(",")), "aliases"),
        replaced_servers=parse_servers(server.split(), "servers"),
    )
    annotations = {"rollbook.io/nacos-client": framework}
    if annotation:
        annotations["rollbook.io/namespace"] = annotation
    container = {"name": "app"}
    if framework == "dubbo" and name:
        address = f"nacos://127.0.0.1:8848?namespace={name}"
        container["env"] = [{"name": "DUBBO_REGISTRY_ADDRESS", "value": address}]
    pod = make_unscheduled_pod(make_pod, annotations=annotations, spec__containers=[container])
    pod = apply(pod, inject_sidecar(pod, settings, "secret", "shop").patch)
    variables = {each["name"]: each["value"] for each in pod["spec"]["containers"][0].get("env", [])}
    wanted = ("NAMESPACE", "NACOS_ALIASES", "NACOS_SPRING", "NACOS_DUBBO")
    sidecar = {key: env_of(pod)[f"ROLLBOOK_{key}"] for key in wanted if f"ROLLBOOK_{key}" in env_of(pod)}
    return read_requested_namespace(variables, framework, name), sidecar


class Environments:
    """Observes where requests go. Each method returns a namespace, or ``None`` if access is denied."""

    def __init__(self, scene):
        self.scene, self.contents, self.numbers = scene, {}, itertools.count()

    async def fill(self):
        for namespace, port in PORTS.items():
            await self.add_instance(namespace, "stock", port)
            await self.publish(namespace)

    async def add_instance(self, namespace, service, port):
        # Nothing sends heartbeats for this instance, so it must outlast the test.
        timeouts = {UNHEALTHY_AFTER_KEY: "1000000", REMOVE_AFTER_KEY: "3000000"}
        body = json.dumps({"ip": "127.0.0.9", "port": port, "metadata": timeouts})
        await self.scene.as_operator("POST", f"/services/{service}/instances?namespace={namespace}", body)

    async def publish(self, namespace):
        self.contents[namespace] = f"{namespace}: {next(self.numbers)}"
        await self.scene.publish(namespace, self.contents[namespace])

    def find_service(self, name):
        catalog = self.scene.registry.catalog
        found = [each for each in PORTS if catalog.get_service(ServiceKey(each, "DEFAULT_GROUP", name))]
        assert len(found) <= 1
        return found[0] if found else None

    @staticmethod
    def identify(listed):
        (port,) = {host["port"] for host in listed["hosts"]}
        return next(namespace for namespace in PORTS if PORTS[namespace] == port)

    async def use_grpc(self, name):
        service = f"orders-{next(self.numbers)}"
        async with connected(self.scene.port + 1000) as client:
            instance = {"ip": POD_IP, "port": 8080}
            await client.about(
                "InstanceRequest", service, namespace=name, type="registerInstance", instance=instance
            )
            registered = self.find_service(service)
            _, body = await client.about("ServiceQueryRequest", "stock", namespace=name)
            assert body["errorCode"] in {0, 403}
            found = None if body["errorCode"] else self.identify(body["serviceInfo"])
            _, body = await client.ask("ConfigQueryRequest", **CONFIG, tenant=name)
            assert body["errorCode"] in {0, 403}
            read = None if body["errorCode"] else body["content"].partition(":")[0]

            watched = f"watched-{next(self.numbers)}"
            _, body = await client.about("SubscribeServiceRequest", watched, namespace=name, subscribe=True)
            assert body["errorCode"] == (0 if found else 403)
            if found:
                assert ports(await client.pushed()) == []
                await self.add_instance(found, watched, 80)
                assert ports(await client.pushed()) == [80]
            if read:
                context = CONFIG | {"tenant": name, "md5": compute_md5(self.contents[read].encode())}
                _, body = await client.ask(
                    "ConfigBatchListenRequest", listen=True, configListenContexts=[context]
                )
                assert body["changedConfigs"] == []
                await self.publish(read)
                _, push = await client.hear("ConfigChangeNotifyRequest")
                # A client ignores a push unless it spells the namespace as the client's listener does.
                assert push.get("tenant", "") == name
        return registered, found, read

    async def use_http(self, name):
        http, service = self.scene.http, f"orders-{next(self.numbers)}"
        await http("POST", INSTANCE_PATH, namespaceId=name, serviceName=service, ip=POD_IP, port="8080")
        status, text = await http("GET", f"{INSTANCE_PATH}/list", namespaceId=name, serviceName="stock")
        found = None if status == 403 else self.identify(json.loads(text))
        status, text = await http("GET", CONFIGS_PATH, tenant=name, **CONFIG)
        read = None if status == 403 else text.partition(":")[0]
        if read:
            tenant = [name] if name else []
            entry = "\x02".join([*CONFIG.values(), compute_md5(text.encode()), *tenant]) + "\x01"
            headers, form = {"Long-Pulling-Timeout": "30000"}, {"Listening-Configs": entry}
            async with asyncio.timeout(TIMEOUT):
                poll = http("POST", f"{CONFIGS_PATH}/listener", headers=headers, **form)
                (_, changed), _ = await asyncio.gather(poll, self.publish(read))
            assert unquote(changed).strip() == "\x02".join([*CONFIG.values(), *tenant]) + "\x01"
        return self.find_service(service), found, read


@pytest.mark.parametrize(
    "rules",
    [pytest.param(each, marks=() if each.startswith("shop") else pytest.mark.thorough) for each in RULES],
)
async def test_an_application_lands_in_the_chosen_namespace_and_nowhere_else(launcher, tmp_path, rules):
    default, permitted = RULES[rules]
    async with contextlib.AsyncExitStack() as stack:
        scene = await Scene(launcher, stack, tmp_path).start(kubernetes_namespaces=tuple(rules.split(",")))
        environments = Environments(scene)
        await environments.fill()
        for aliases, annotation, framework in itertools.product(
            ALIASES, ("", "test"), ("spring", "dubbo", "other")
        ):
            home = annotation or default
            # Redirection must change neither the application's request nor its sidecar's settings.
            sidecars = []
            for name, server in itertools.product(NAMES, ("", "nacos.infra")):
                requested, sidecar = admit(framework, name, rules, aliases, annotation, server)
                assert requested == name
                sidecars.append(sidecar)
            assert all(sidecar == sidecars[0] for sidecar in sidecars)
            await scene.sidecar.end()
            await scene.start_sidecar(**sidecars[0])
            for name, target in zip(NAMES, ALIASES[aliases], strict=True):
                namespace = home if target == POD else target
                used = namespace if namespace in permitted else None
                # A pod can always call the services of its own namespace.
                expected = used, namespace if namespace == home else used, used
                case = f"{name=} {aliases=} {annotation=} {framework=}"
                assert await environments.use_grpc(name) == expected, case
                assert await environments.use_http(name) == expected, case

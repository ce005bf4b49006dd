"""A registry, an operator session, and a sidecar that relays the Nacos connections of one pod."""

import functools
import time

import aiohttp
import msgspec
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.nacos.grpc_client import connected
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.registry.servers import starter
from tests.support.timeouts import until

from rollbook.model.identifiers import ServiceKey
from rollbook_common.kubernetes.pod_report_format import (
    CREATED_KEY,
    RELAY_KEY,
    RELAY_UP,
    STARTED_KEY,
    ReportedState,
    make_pod_report,
)
from rollbook_registry.api.nacos import relay_server, relayed_pods
from rollbook_registry.auth.api_server_client import ApiServerClient

POD_IP, POD_NAME, UID = "127.0.0.1", "shop/default (orders-1)", "11111111-2222-3333-4444-555555555555"
ORDERS = ServiceKey("shop", "DEFAULT_GROUP", "orders")
PRODUCTION = {
    "auth": "kubernetes",
    "nacos_auth": True,
    "service_roles": True,
    "tls_required": True,
    "kubernetes_namespaces": ("*=./*",),
    "operator_account": "rollbook/operator",
    "nacos_grpc": True,
    "grpc_port": 0,
}
CHART_DEFAULTS = {"nacos_auth": False, "service_roles": False, "kubernetes_namespaces": ()}
INSTANCE_PATH = "/nacos/v1/ns/instance"


@functools.cache
def _make_signing_key():
    """Return the same key to every scene, because an RSA key is expensive to generate."""
    return Key("k1")


class Scene:
    """A registry with production settings, the operator's session, and the sidecar of one pod.

    The sidecar runs in the test's process. To kill it or to read its log, pass ``as_process=True``.
    """

    def __init__(self, launcher, stack, directory):
        self.launcher, self.stack, self.directory = launcher, stack, directory
        self.key, self.authority = _make_signing_key(), Authority(directory)
        self.kube = ApiServer(self.key)
        self.port = free_port(1000)
        self.token_file = directory / "token"
        self.token_file.write_text(self.key.token(uid=UID))
        self.operator_token = self.key.token(account="rollbook/operator", uid="operator")

    async def start(self, *, variables=(), is_reported=True, as_process=False, **settings):
        await self.stack.enter_async_context(self.kube.server)
        start = await self.stack.enter_async_context(starter(self.directory / "data", self.authority))
        self.registry = await start(self.make_kube_api(), **PRODUCTION | settings)
        self.operator = await self.registry.client(
            kind="operator", epoch=1, token=lambda: self.operator_token
        )
        if is_reported:
            await self.report_pod(dict(variables).get("IP", POD_IP))
        await self.start_sidecar(as_process=as_process, **dict(variables))
        return self

    def make_kube_api(self):
        return ApiServerClient(self.kube.url, ssl_context=None, token="own")

    def create_pod(self, *ips, uid=UID, phase="Running"):
        """Add the pod to the API server without reporting it to the registry."""
        status = {"phase": phase, "podIPs": [{"ip": ip} for ip in ips]}
        self.kube.pods["shop/orders-1"] = {"metadata": {"uid": uid}, "status": status}

    async def start_sidecar(self, *, as_process=False, **variables):
        defaults = {
            "NACOS_PORT": str(self.port),
            "TOKEN_FILE": str(self.token_file),
            "REGISTRY_CA": self.authority.pem,
            "OWNER": UID,
            "IP": POD_IP,
        }
        if as_process:
            self.sidecar = await self.launcher.sidecar(self.registry, **defaults | variables)
            await self.sidecar.wait_for_log_event("serving")
        else:
            self.sidecar = await self.launcher.in_process_sidecar(self.registry, **defaults | variables)

    async def report_pod(
        self, ip=POD_IP, uid=UID, age=0, relay=RELAY_UP, state=ReportedState.READY, **details
    ):
        report = make_pod_report(uid, ip, state)
        created = str(int(time.time() - age))
        metadata = report.metadata | {CREATED_KEY: created, STARTED_KEY: created, RELAY_KEY: relay} | details
        self.operator.put(
            msgspec.structs.replace(report, metadata=metadata, kubernetes="shop", instance_id="orders-1")
        )
        await until(lambda: self.registry.catalog.groups.nacos_pods.find_pod(uid))

    async def connect(self):
        return await self.stack.enter_async_context(connected(self.port + 1000))

    async def http(self, method, path, *, headers=None, **parameters):
        url = f"http://127.0.0.1:{self.port}{path}"
        where = "params" if method in {"GET", "DELETE"} else "data"
        async with self.launcher.http.request(
            method, url, headers=headers, **{where: parameters}
        ) as response:
            return response.status, await response.text()

    async def as_operator(self, method, path, data=None):
        status, body, _ = await self.registry.request(method, path, data=data, token=self.operator_token)
        assert status < 300, body
        return body

    async def publish(self, namespace, content, data_id="app.yaml"):
        await self.as_operator("PUT", f"/configs/{data_id}?namespace={namespace}", content.encode())

    def instances(self):
        service = self.registry.catalog.get_service(ORDERS)
        return [(i.ip, i.healthy) for i in service.instances.values()] if service else []

    async def problems(self):
        return (await self.as_operator("GET", "/client-problems"))["connection_problems"]


async def register(client, *, ip=POD_IP, port=8080, namespace="shop", kind="InstanceRequest"):
    instance = {"ip": ip, "port": port}
    if kind == "BatchInstanceRequest":
        fields = {"type": "batchRegisterInstance", "instances": [instance]}
    else:
        fields = {"type": "registerInstance", "instance": instance}
    _, body = await client.about(kind, namespace=namespace, **fields)
    return body["errorCode"]


def connect_from(ip, monkeypatch):
    """Make relayed connections appear to come from ``ip``, and do not treat loopback as a mesh proxy."""
    monkeypatch.setattr(relay_server, "unmap_ipv4", lambda _: ip)
    monkeypatch.setattr(relayed_pods, "is_loopback_host", lambda _: False)


class OwnInstance:
    """Sends Nacos HTTP requests about the instance at 127.0.0.7, and returns their statuses."""

    ip = "127.0.0.7"

    def __init__(self, scene):
        self.scene = scene
        self.parameters = {"serviceName": "orders", "namespaceId": "shop", "ip": self.ip, "port": "8080"}

    async def relayed(self, method, suffix="", **parameters):
        return (await self.scene.http(method, INSTANCE_PATH + suffix, **self.parameters | parameters))[0]

    async def direct(self, method, suffix="", *, source=ip, **parameters):
        connector = aiohttp.TCPConnector(local_addr=(source, 0), ssl=self.scene.registry.tls)
        async with aiohttp.ClientSession(connector=connector) as http:
            url = self.scene.registry.url + INSTANCE_PATH + suffix
            return (await http.request(method, url, params=self.parameters | parameters)).status

    def describe(self):
        instances = self.scene.registry.catalog.get_service(ORDERS).instances.values()
        return [(instance.enabled, instance.metadata) for instance in instances if instance.ip == self.ip]

    async def register(self, protocol):
        if protocol == "grpc":
            self.client = await self.scene.connect()
            assert await register(self.client, ip=self.ip) == 0
        else:
            assert await self.relayed("POST") == 200

    async def replace_pod(self):
        """Start a pod with the same name and address, while the old pod's instance has not yet expired."""
        await self.scene.sidecar.end()
        self.scene.token_file.write_text(self.scene.key.token(uid="successor"))
        self.scene.create_pod(self.ip, uid="successor")
        await self.scene.start_sidecar(IP=self.ip, OWNER="successor")

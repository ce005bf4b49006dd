"""Acts as the applications and the operator of a Nacos server, real or fake, through its public APIs."""

import asyncio
import contextlib
import ipaddress
import json
import secrets

import aiohttp
import grpc.aio
import msgspec
from tests.support.nacos.grpc_client import RawGrpcClient, decode_nacos_message
from tests.support.nacos.http_client import parse_body

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.nacos.messages import GrpcInstance

_V3_PATHS = {
    "/v1/console/namespaces": "/v3/admin/core/namespace",
    "/v1/cs/configs": "/v3/admin/cs/config",
    "/v1/cs/history": "/v3/admin/cs/history/list",
    "/v1/ns/instance": "/v3/admin/ns/instance",
    "/v1/ns/service": "/v3/admin/ns/service",
}


class NacosError(Exception):
    """Carries the status or error code and the message of a failed request."""


class NacosDriver:
    """An async context manager. A real server applies writes asynchronously, so poll for their effects.

    Attributes:
        address: The value for ``--remote``.
        namespace: The ID of a namespace that only this test uses.
        version: The server's major version.
        application: The connection that ``register`` and ``publish`` use.
    """

    def __init__(self, address):
        self.address, self.version = address, 2
        self._stack = contextlib.AsyncExitStack()

    async def __aenter__(self):
        async with self._stack as stack:
            self._http = await stack.enter_async_context(aiohttp.ClientSession())
            with contextlib.suppress(NacosError):
                await self.call("GET", "/v3/admin/core/namespace/list")
                self.version = 3
            self.namespace = await self.create_namespace()
            self.application = await self.connect()
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    def service(self, name="orders", group="DEFAULT_GROUP"):
        return ServiceKey(self.namespace, group, name)

    def config(self, data_id="orders.yaml", group="DEFAULT_GROUP"):
        return ConfigKey(self.namespace, group, data_id)

    async def call(self, method, path, key=None, **parameters):
        """Send an HTTP request about a service or configuration, and return the decoded response."""
        if isinstance(key, ServiceKey):
            parameters |= {"namespaceId": key.namespace, "groupName": key.group, "serviceName": key.name}
        elif key is not None:
            parameters |= _name_config(key) | {"namespaceId": key.namespace, "groupName": key.group}
        query = {name: v if isinstance(v, str) else json.dumps(v) for name, v in parameters.items()}
        path = _V3_PATHS.get(path, path) if self.version > 2 else path
        async with self._http.request(method, f"http://{self.address}/nacos{path}", params=query) as response:
            body = parse_body(await response.text(), response.content_type)
        if response.status != 200:
            raise NacosError(response.status, body)
        return body["data"] if path.startswith(("/v2", "/v3")) else body

    async def create_namespace(self, display_name=None):
        """Create a namespace, and return its ID."""
        id_ = f"test-{secrets.token_hex(6)}"
        names = {"customNamespaceId": id_, "namespaceId": id_, "namespaceName": display_name or f"name-{id_}"}
        assert await self.call("POST", "/v1/console/namespaces", **names) is True
        return id_

    async def connect(self, module="naming"):
        """Open another application's gRPC connection."""
        host, _, port = self.address.rpartition(":")
        application = NacosApplication(RawGrpcClient(int(port) + 1000, host))
        self._stack.push_async_callback(application.close)
        await application.start(module)
        return application

    # --- services ----------------------------------------------------------------------------------------

    async def register(self, service, instances):
        """Replace the ephemeral instances of ``application``."""
        await self.application.register(service, instances)

    async def instances(self, service):
        """Return the instances that subscribers see."""
        response = await self.application.request("ServiceQueryRequest", service, cluster="")
        return msgspec.convert(response["serviceInfo"]["hosts"], list[GrpcInstance])

    async def register_persistent(self, service, ip, port, **fields):
        assert ipaddress.ip_address(ip).is_loopback, "Nacos connects to persistent instances"
        await self.call("POST", "/v1/ns/instance", service, ip=ip, port=port, ephemeral=False, **fields)

    async def edit_instance(self, service, ip, port, **fields):
        """Set ``weight``, ``enabled`` and ``metadata``, as the console does."""
        await self.call("PUT", "/v1/ns/instance", service, ip=ip, port=port, **fields)

    async def create_service(self, service, threshold=0.0, **fields):
        """Create a persistent service."""
        await self.call("POST", "/v1/ns/service", service, protectThreshold=threshold, **fields)

    async def update_service(self, service, threshold=0.0, **fields):
        await self.call("PUT", "/v1/ns/service", service, protectThreshold=threshold, **fields)

    # --- configurations ----------------------------------------------------------------------------------

    async def publish(self, key, content, **details):
        """Write a configuration, or delete it if ``content`` is ``None``."""
        if content is None:
            await self.application.request("ConfigRemoveRequest", key)
        else:
            await self.application.request("ConfigPublishRequest", key, content=content, additionMap=details)

    async def content(self, key):
        """Return the content that clients receive, or ``None`` if the configuration does not exist."""
        while True:
            try:
                return (await self.application.request("ConfigQueryRequest", key))["content"]
            except NacosError as error:
                if error.args[0] == 300:
                    return None
                if "being modified" not in error.args[1]:
                    raise
            await asyncio.sleep(0.02)

    async def details(self, key):
        """Return what the console shows about a configuration, such as ``desc`` and ``configTags``."""
        return await self.call("GET", "/v1/cs/configs", key, show="all")

    async def history(self, key):
        """Return the entries of a configuration's history, newest first."""
        page = await self.call("GET", "/v1/cs/history", key, search="accurate", pageNo=1, pageSize=500)
        return page["pageItems"]


class NacosApplication:
    """A gRPC connection that acknowledges pushes. Closing it removes its instances and subscriptions."""

    def __init__(self, raw):
        self._raw, self._tasks = raw, []

    async def start(self, module):
        labels = {"source": "sdk", "module": module}
        await self._raw.set_up(clientVersion="Nacos-Java-Client:v2.5.1", labels=labels)
        self._tasks = [asyncio.create_task(run()) for run in (self._acknowledge_pushes, self._keep_alive)]

    async def close(self):
        for task in self._tasks:
            task.cancel()
        await self._raw.close()

    async def request(self, kind, key=None, **body):
        if isinstance(key, ServiceKey):
            body |= {"namespace": key.namespace, "groupName": key.group, "serviceName": key.name}
        elif key is not None:
            body |= _name_config(key)
        _, response = await self._raw.ask(kind, **body)
        if response["resultCode"] != 200:
            raise NacosError(response["errorCode"], response.get("message", ""))
        return response

    async def register(self, service, instances):
        """Replace this connection's instances of a service."""
        hosts = [
            {"clusterName": "DEFAULT", "metadata": {}} | {k: v for k, v in host.items() if v is not None}
            for host in msgspec.to_builtins(list(instances))
        ]
        if hosts:
            await self.request("BatchInstanceRequest", service, type="batchRegisterInstance", instances=hosts)
        else:
            instance = {"ip": "127.0.0.1", "port": 1}  # Nacos removes the whole batch, whatever the address
            await self.request("InstanceRequest", service, type="deregisterInstance", instance=instance)

    async def subscribe(self, service):
        await self.request("SubscribeServiceRequest", service, subscribe=True, clusters="")

    async def listen(self, key):
        contexts = [_name_config(key) | {"md5": ""}]
        await self.request("ConfigBatchListenRequest", listen=True, configListenContexts=contexts)

    async def _keep_alive(self):
        """Nacos can drop an idle connection even if the client responds to its probe."""
        while True:
            await asyncio.sleep(5)
            with contextlib.suppress(grpc.aio.AioRpcError):
                await self._raw.ask("HealthCheckRequest")

    async def _acknowledge_pushes(self):
        with contextlib.suppress(grpc.aio.AioRpcError):
            while (data := await self._raw.call.read()) is not grpc.aio.EOF:
                kind, body = decode_nacos_message(data)
                response = kind.removesuffix("Request") + "Response"
                await self._raw.say(response, requestId=body.get("requestId"), resultCode=200)


def _name_config(key):
    tenant = "" if key.namespace == "public" else key.namespace
    return {"tenant": tenant, "group": key.group, "dataId": key.data_id}

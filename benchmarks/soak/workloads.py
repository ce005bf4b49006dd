"""The load of the churn test: workloads that use every API and never reuse a name or an address."""

import asyncio
import dataclasses
import json
import ssl
import time
import uuid
from typing import Any, Final

import aiohttp
from tests.support.kubernetes.fake_api_server import PUBLISH, make_pod

from benchmarks.capacity.clients import Session, make_text
from benchmarks.clients import web_socket
from benchmarks.clients.http_load import HttpLoad, request
from benchmarks.nacos.nacos_grpc import connect_client, encode_request
from benchmarks.soak.relays import GrpcRelay, HttpRelay, RelayedPod, connect_with_retries
from rollbook import Entry, protocol
from rollbook.model import REMOVE_AFTER_KEY, UNHEALTHY_AFTER_KEY
from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload

INSTANCES: Final = 6
"""Instances per workload: five in its own service, and one in a long-lived service."""

MAX_WORKLOADS: Final = 2**22
"""Limited by the size of 127.0.0.0/8, because each workload reserves four loopback addresses."""

LONG_LIVED_SERVICES: Final = 100
CONFIG_EVERY: Final = 10
CONFIG_BYTES: Final = 1024
CRASH_EVERY: Final = 100
EXPIRATIONS_PER_CRASH: Final = 3
PORT: Final = 8080
GRPC_INSTANCE_PORT: Final = PORT + 3
HTTP_INSTANCE_PORT: Final = PORT + 4
WEIGHT: Final = 7
TASKS: Final = 4
"""Short-lived instances per workload. They are cheap, and they fill the largest histories within a month."""

POD_ACCOUNT: Final = "shop/default"
TOKEN_SECONDS: Final = 86_400.0

_LONG_TIMEOUTS: Final = {UNHEALTHY_AFTER_KEY: "3600000", REMOVE_AFTER_KEY: "3600000"}
"""Timeouts that make periodic heartbeats unnecessary, so the load does not depend on the machine's speed."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Installation:
    """The clients and ports through which workloads reach the programs under test.

    Attributes:
        key: Signs service account tokens.
        token_api: The fake API server with which the registry verifies tokens and looks up pods.
        token: An administrator's token, which the clients outside Kubernetes use.
    """

    http: aiohttp.ClientSession
    kube: Any
    key: Any
    token_api: Any
    token: str
    tls: ssl.SSLContext
    http_port: int
    session_port: int
    grpc_port: int
    sidecar_port: int

    async def call(self, method: str, path: str, **arguments: Any) -> str:
        url = f"https://127.0.0.1:{self.http_port}{path}"
        headers = {"Authorization": f"Bearer {self.token}"}
        async with self.http.request(method, url, headers=headers, ssl=self.tls, **arguments) as response:
            text = await response.text()
        if not response.ok:
            raise RuntimeError(f"{method} {path} returned {response.status}: {text}")
        return text

    async def ask_sidecar(self, path: str) -> tuple[int, str]:
        async with self.http.get(f"http://127.0.0.1:{self.sidecar_port}{path}") as response:
            return response.status, await response.text()


class Workload:
    """A pod and two clients outside Kubernetes, which all register instances in the same service.

    The pod has a session, and it uses the Nacos gRPC and HTTP APIs through the relay. The other clients
    connect directly to the native HTTP API and the Nacos HTTP API. Every method raises an exception if one of
    its requests fails.
    """

    def __init__(self, number: int, installation: Installation) -> None:
        self._number = number
        self._at = installation
        self._uid = str(uuid.uuid4())
        self._name = f"job-{number}-{self._uid[:8]}"
        self._pod_ip, self._native_ip, self._nacos_ip = (_address(4 * number + n) for n in range(3))
        self._native_path = f"/services/{self._name}/instances/{self._native_ip}:{PORT}:DEFAULT"
        self._nacos_instance = {"serviceName": self._name, "ip": self._nacos_ip, "port": str(PORT)}
        self._relayed_instance = self._nacos_instance | {"ip": self._pod_ip, "port": str(HTTP_INSTANCE_PORT)}
        self._config = {"dataId": self._name, "group": "DEFAULT_GROUP"}
        self._config_api = (
            None if number % CONFIG_EVERY else ("native", "http", "grpc", "map")[number // CONFIG_EVERY % 4]
        )
        self._session = Session()
        self._grpc = GrpcRelay()
        self._http = HttpRelay()

    async def start(self) -> None:
        """Register all instances, and wait until the sidecar serves them and the configuration."""
        annotations = {"register": "true", "service": self._name, "port": PORT, "weight": WEIGHT}
        annotations["nacos-client"] = "spring"
        self._pod = make_pod(
            self._name,
            uid=self._uid,
            annotations={f"rollbook.io/{name}": str(value) for name, value in annotations.items()},
            status__podIP=self._pod_ip,
            status__podIPs=[{"ip": self._pod_ip}],
        )
        self._at.kube.put(self._pod)
        self._at.token_api.pods[f"shop/{self._name}"] = self._pod
        token = self._issue_token(time.time())
        long_lived = f"orders-{self._number % LONG_LIVED_SERVICES}"
        await self._register(self._name, {"version": self._name, **_LONG_TIMEOUTS}, token, owner=self._uid)
        await self._session.ask(protocol.Subscribe(id=3, service=self._name))
        pod = RelayedPod(self._at.session_port, self._at.tls, self._pod_ip, token)
        await self._http.connect(pod)
        metadata = json.dumps(_LONG_TIMEOUTS)
        await self._http.call(
            "POST", "/nacos/v1/ns/instance", self._relayed_instance | {"metadata": metadata}
        )
        await self._grpc.connect(pod)
        await self._change_grpc_instance("registerInstance", self._name)
        await self._change_grpc_instance("registerInstance", long_lived)
        await self._call_grpc("SubscribeServiceRequest", subscribe=True, serviceName=self._name)
        await self._http.call("GET", "/nacos/v1/ns/instance/list", {"serviceName": self._name})
        text = make_text(self._name, CONFIG_BYTES)
        await self._publish_config(text)
        listened = [{**self._config, "md5": ""}]
        await self._call_grpc("ConfigBatchListenRequest", listen=True, configListenContexts=listened)
        await self._wait_for_status(f"/services/{long_lived}", 200)
        # Frameworks also look up names that do not exist. This fills the name caches in well under a month.
        missing = f"{self._name}-dev"
        await self._at.call("GET", "/nacos/v1/ns/instance/list", params={"serviceName": missing})
        await self._wait_for_status(f"/configs/{missing}", 404)
        while not await self._is_served(text):
            await asyncio.sleep(0.2)

    def _issue_token(self, now: float) -> str:
        claims = {"uid": self._uid, "pod": self._name, "account": POD_ACCOUNT}
        return str(self._at.key.token(**claims, expires=TOKEN_SECONDS, now=now))

    async def _send_heartbeats(self) -> None:
        self._session.send(protocol.Beat(term=self._term))
        await self._at.call("PUT", f"{self._native_path}/beat?term=1")
        await self._at.call("PUT", "/nacos/v1/ns/instance/beat", params=self._nacos_instance)
        await self._http.call("PUT", "/nacos/v1/ns/instance/beat", self._relayed_instance)

    async def stop(self) -> None:
        """Renew the pod's token and then remove everything.

        Every third pod disappears without deregistering or closing its connections properly, so its instances
        remain until the operator reports that it is gone.
        """
        # Date the token ahead, because one that is issued within the same second would be identical.
        renewed = self._issue_token(time.time() + 1)
        for relay in (self._grpc, self._http):
            relay.renew_token(renewed)
        await self._send_heartbeats()
        await self._delete_config()
        await self._at.call("DELETE", self._native_path)
        await self._at.call("DELETE", "/nacos/v1/ns/instance", params=self._nacos_instance)
        if self._number % 3:
            await self._change_grpc_instance("deregisterInstance", self._name)
            await self._http.call("DELETE", "/nacos/v1/ns/instance", self._relayed_instance)
            self._pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
            self._at.kube.put(self._pod)
            released = await self._session.ask(protocol.Release(id=4))
            assert isinstance(released, protocol.Done), released
            await self._grpc.close()
            await self._http.close()
        else:
            self._grpc.abort()
            self._http.abort()
        self._session.socket.close()
        self._at.kube.delete("shop", self._name)
        del self._at.token_api.pods[f"shop/{self._name}"]

    async def crash(self) -> None:
        """Register instances with short timeouts and let them expire. Call this instead of `start`."""
        timeouts = {UNHEALTHY_AFTER_KEY: "2000", REMOVE_AFTER_KEY: "3000"}
        await self._register(f"crashed-{self._name}", timeouts, self._at.token)
        self._session.socket.close()

    async def _register(self, service: str, metadata: dict[str, str], token: str, *, owner: str = "") -> None:
        """Register through a new session, the native HTTP API, and the Nacos HTTP API."""
        at, headers = self._at, {"Authorization": f"Bearer {token}"}
        self._session.socket = await connect_with_retries(
            lambda: web_socket.connect(at.session_port, self._session.receive, at.tls, headers=headers)
        )
        attached = await self._session.ask(protocol.Attach(lease=self._uid))
        assert isinstance(attached, protocol.Attached)
        self._term = attached.term
        entry = Entry(service=service, ip=self._pod_ip, port=PORT, owner=owner, metadata=metadata)
        await self._session.ask(protocol.Register(id=1, entries=[entry]))
        body = {"ip": self._native_ip, "port": PORT, "metadata": metadata}
        await self._at.call("POST", f"/services/{service}/instances", json=body)
        form = self._nacos_instance | {"serviceName": service, "metadata": json.dumps(metadata)}
        await self._at.call("POST", "/nacos/v1/ns/instance", data=form)

    async def _wait_for_status(self, path: str, status: int) -> None:
        # The sidecar's first lookup of a name returns 503 if the registry is slow to respond.
        while (await self._at.ask_sidecar(path))[0] != status:
            await asyncio.sleep(0.2)

    async def _is_served(self, text: str) -> bool:
        status, body = await self._at.ask_sidecar(f"/services/{self._name}")
        # Only the operator knows the pod's weight, so this also shows that it has registered the pod.
        weights = [instance["weight"] for instance in json.loads(body)["instances"]] if status == 200 else []
        if len(weights) != INSTANCES - 1 or WEIGHT not in weights:
            return False
        status, body = await self._at.ask_sidecar(f"/configs/{self._name}")
        return status == 200 and text in body if self._config_api else status == 404

    async def _publish_config(self, text: str) -> None:
        match self._config_api:
            case "native":
                await self._at.call(
                    "POST", "/configs", json={"configs": [{"data_id": self._name, "text": text}]}
                )
            case "http":
                await self._at.call("POST", "/nacos/v1/cs/configs", data={**self._config, "content": text})
            case "grpc":
                await self._call_grpc_as_administrator("ConfigPublishRequest", content=text, **self._config)
            case "map":
                metadata = {
                    "namespace": "shop",
                    "name": self._name,
                    "uid": self._uid,
                    "labels": {PUBLISH: "true"},
                }
                self._at.kube.put_config_map({"metadata": metadata, "data": {self._name: text}})

    async def _delete_config(self) -> None:
        match self._config_api:
            case "native":
                await self._at.call("DELETE", f"/configs/{self._name}")
            case "http":
                await self._at.call("DELETE", "/nacos/v1/cs/configs", params=self._config)
            case "grpc":
                await self._call_grpc_as_administrator("ConfigRemoveRequest", **self._config)
            case "map":
                self._at.kube.delete_config_map("shop", self._name)

    async def _change_grpc_instance(self, kind: str, service: str) -> None:
        instance = {"ip": self._pod_ip, "port": GRPC_INSTANCE_PORT}
        await self._call_grpc("InstanceRequest", type=kind, serviceName=service, instance=instance)

    async def _call_grpc(self, kind: str, **fields: Any) -> None:
        _check_grpc_response(kind, await self._grpc.client.request(encode_request(kind, **fields)))

    async def _call_grpc_as_administrator(self, kind: str, **fields: Any) -> None:
        """Send a request on a direct connection, because a pod is not allowed to change configurations."""
        at, check = self._at, encode_request("HealthCheckRequest")
        client = await connect_with_retries(lambda: connect_client(at.grpc_port, check, tls=at.tls))
        request = Payload(kind, json.dumps(fields).encode(), {"accessToken": self._at.token})
        _check_grpc_response(kind, await client.request(encode_payload(request)))
        client.close()


def _check_grpc_response(kind: str, data: bytes) -> None:
    response = json.loads(decode_payload(data).body)
    if response["resultCode"] != 200:
        raise RuntimeError(f"{kind} failed: {response}")


async def run_tasks(numbers: range, installation: Installation) -> None:
    """Register short-lived instances in new services, look up the services, and deregister the instances."""
    tasks = [(f"task-{n // 2}", _address(n)) for n in range(TASKS * numbers.start, TASKS * numbers.stop)]
    token = installation.token
    registrations, deregistrations = [], []
    for service, ip in tasks:
        body = json.dumps({"ip": ip, "port": PORT + 2, "metadata": _LONG_TIMEOUTS}).encode()
        registrations.append(request("POST", f"/services/{service}/instances", body, token=token))
        path = f"/services/{service}/instances/{ip}:{PORT + 2}:DEFAULT"
        deregistrations.append(request("DELETE", path, token=token))
    lookups = [request("GET", f"/services/{service}") for service, _ in tasks[::2]]
    for port, tls, requests, status in (
        (installation.http_port, installation.tls, registrations, 201),
        (installation.sidecar_port, None, lookups, 200),
        (installation.http_port, installation.tls, deregistrations, 204),
    ):
        await HttpLoad(port, iter(requests), status, tls=tls).until(len(requests))


def _address(number: int) -> str:
    number += 256  # skip 127.0.0.0/24
    return f"127.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"

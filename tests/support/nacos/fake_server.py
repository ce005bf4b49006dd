"""An in-process Nacos server that has the behaviors in which Nacos 2.5 and 3.0 differ from Rollbook.

No suite runs the bridge against a real Nacos server, so extend this fake when you find another difference.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import hashlib
import itertools
import json
import secrets

import msgspec
from aiohttp import web

from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import ServiceKey
from rollbook_common.grpc.framing import GrpcFraming, MessageReceived
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.nacos.messages import GrpcInstance
from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload

USER = "nacos"
MAX_METADATA_LENGTH = 1024

_DEFAULTS = {"weight": 1.0, "healthy": True, "enabled": True, "clusterName": "DEFAULT", "metadata": {}}


class RejectedError(Exception):
    """Carries the error code and the message of a failed request."""


class FakeNacos:
    """A server on loopback, used as an async context manager. ``address`` is the value for ``--remote``.

    Args:
        version: 3 responds to the v1 listings with 410 and requires a login for their replacements.
        password: If set, every request needs a token of the user ``nacos``.
        only_adds: Whether a batch only adds instances, as in r-nacos.

    Attributes:
        configs: The content of each configuration. ``details`` has the ``additionMap`` of its last write.
        persistent: Services that reject batches.
        offline: The ``(ip, port)`` pairs that an operator has taken offline.
        thresholds: The protection threshold of each service whose settings have been saved.
        throttled: The number of upcoming gRPC requests that exceed the rate limit.
        is_failing: Whether HTTP requests fail with status 500.
        is_silent: Whether gRPC messages are ignored.
        max_page_size: The largest page that an HTTP listing returns.
        requests: Counts gRPC messages by type, and HTTP requests by path.
    """

    def __init__(self, version=2, password="", *, only_adds=False):
        self.version, self.password, self.only_adds = version, password, only_adds
        self.configs, self.details, self.thresholds = {}, {}, {}
        self.persistent, self.offline = set(), set()
        self.throttled, self.is_silent, self.is_failing = 0, False, False
        self.token_ttl, self.max_page_size = 18_000, 1_000_000
        self.requests = collections.Counter()
        self.connections = []
        self.tokens = set()
        self._batches = {}
        self._clock = itertools.count(1)

    async def __aenter__(self):
        application = web.Application()
        application.router.add_route("*", "/nacos/{path:.*}", self._handle_http)
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        while True:
            site = web.TCPSite(self._runner, "127.0.0.1", 0)
            await site.start()
            port = self._runner.addresses[0][1]
            self.address, self.grpc_port = f"127.0.0.1:{port}", port + 1000
            with contextlib.suppress(OSError, OverflowError):
                self._grpc = await loop.create_server(lambda: _Connection(self), "127.0.0.1", self.grpc_port)
                return self
            await site.stop()

    async def __aexit__(self, *_):
        self._grpc.close()
        self.disconnect()
        await self._runner.cleanup()

    def register(self, service, instances, *, client=None):
        """Replace the instances that a client, by default a native application, has registered."""
        hosts = msgspec.to_builtins(list(instances))
        self._batches.setdefault(service, {})[client] = [
            _DEFAULTS | {name: value for name, value in host.items() if value is not None} for host in hosts
        ]
        self.push_service(service)

    def instances(self, service):
        """Return the instances that subscribers see."""
        return msgspec.convert(self._describe_service(service)["hosts"], list[GrpcInstance])

    def push_service(self, service):
        """Notify subscribers. Call this after changing ``offline`` or ``thresholds``."""
        for connection in self.connections:
            if service in connection.subscriptions:
                connection.push("NotifySubscriberRequest", serviceInfo=self._describe_service(service))

    def publish(self, key, content, **details):
        """Write a configuration, or delete it if ``content`` is ``None``."""
        self.configs[key] = content
        kept = {k: v for k, v in self.details.pop(key, {}).items() if k in {"appName", "config_tags"}}
        if content is None:
            del self.configs[key]
        else:
            self.details[key] = kept | details
        tenant = {} if key.namespace == "public" else {"tenant": key.namespace}
        for connection in self.connections:
            if key in connection.subscriptions:
                connection.push("ConfigChangeNotifyRequest", dataId=key.data_id, group=key.group, **tenant)

    def expire_tokens(self):
        self.tokens.clear()

    def disconnect(self):
        for connection in self.connections:
            connection.transport.abort()

    def remove_client(self, connection):
        self.connections.remove(connection)
        for service, batches in self._batches.items():
            if batches.pop(connection, None):
                self.push_service(service)

    def _describe_service(self, service):
        hosts = {
            json.dumps(host, sort_keys=True): host  # only identical instances are merged
            for batch in self._batches.get(service, {}).values()
            for host in batch
            if host["enabled"] and (host["ip"], host["port"]) not in self.offline
        }.values()
        healthy = sum(host["healthy"] for host in hosts)
        is_protected = bool(hosts) and healthy <= self.thresholds.get(service, -1) * len(hosts)
        return {
            "name": service.name,
            "groupName": service.group,
            "hosts": [host | {"healthy": is_protected or host["healthy"]} for host in hosts],
            "lastRefTime": next(self._clock),
            "reachProtectionThreshold": is_protected,
        }

    def _md5(self, key):
        return hashlib.md5(self.configs[key].encode()).hexdigest() if key in self.configs else ""

    # --- gRPC --------------------------------------------------------------------------------------------

    def handle_request(self, connection, request):
        if request.type in {"ServerCheckRequest", "HealthCheckRequest"}:
            return {}
        if self.throttled:
            self.throttled -= 1
            raise RejectedError(503, "Tps Flow restricted")
        if self.password and request.headers.get("accessToken") not in self.tokens:
            raise RejectedError(403, "token expired!")
        body = json.loads(request.body)
        handle = self._handle_config if request.type.startswith("Config") else self._handle_naming
        return handle(connection, request.type, body)

    def _handle_naming(self, connection, kind, body):
        service = ServiceKey(body["namespace"], body["groupName"], body["serviceName"])
        if kind == "ServiceListRequest":
            names = [key.name for key in self._batches if key[:2] == service[:2]]
            return {"count": len(names), "serviceNames": names}
        if kind == "BatchInstanceRequest":
            return self._handle_batch(connection, service, body)
        if kind == "SubscribeServiceRequest":
            (connection.subscriptions.add if body["subscribe"] else connection.subscriptions.discard)(service)
        return {"serviceInfo": self._describe_service(service)}

    def _handle_batch(self, connection, service, body):
        hosts = body["instances"]
        if any(sum(map(len, itertools.chain(*h["metadata"].items()))) > MAX_METADATA_LENGTH for h in hosts):
            raise RejectedError(
                400,
                "Param check invalid:Param 'Metadata' is illegal, the param length should not exceed 1024.",
            )
        if service in self.persistent:
            raise RejectedError(
                400,
                f"Current service {service.name} is persistent service, can't batch register.",
            )
        if self.only_adds:
            named = {(host["ip"], host["port"]) for host in hosts}
            kept = [
                h
                for h in self._batches.get(service, {}).get(connection, ())
                if (h["ip"], h["port"]) not in named
            ]
            hosts = kept if body["type"] == "deregisterInstance" else kept + hosts
        self.register(service, hosts, client=connection)
        return {"type": "registerInstance" if self.only_adds else body["type"]}

    def _handle_config(self, connection, kind, body):
        if kind == "ConfigBatchListenRequest":
            contexts = {_read_config_key(context): context for context in body["configListenContexts"]}
            if not body["listen"]:
                connection.subscriptions -= contexts.keys()
                return {}
            # Nacos 2 looks up "public" literally, so such a listener is never notified.
            connection.subscriptions |= {
                k for k, c in contexts.items() if c["tenant"] != "public" or self.version > 2
            }
            return {"changedConfigs": [c for key, c in contexts.items() if c["md5"] != self._md5(key)]}
        key = _read_config_key(body)
        if kind == "ConfigQueryRequest":
            if key not in self.configs:
                raise RejectedError(300, "config data not exist")
            details = self.details.get(key, {})
            return {
                "content": self.configs[key],
                "md5": self._md5(key),
                "contentType": details.get("type", "text"),
                "encryptedDataKey": details.get("encryptedDataKey", ""),
            }
        if kind == "ConfigPublishRequest" and not body["content"].strip():
            raise RejectedError(400, "content is blank")
        if kind == "ConfigRemoveRequest" and key not in self.configs and self.version > 2:
            raise RejectedError(500, '"configAdvance" is null')
        if body.get("casMd5") and self._md5(key) not in {"", body["casMd5"]}:
            raise RejectedError(500, "Cas publish fail, server md5 may have changed.")
        self.publish(key, body.get("content"), **body.get("additionMap", {}))
        return {}

    # --- HTTP --------------------------------------------------------------------------------------------

    async def _handle_http(self, request):
        path, query = "/" + request.match_info["path"], request.query
        self.requests[path] += 1
        if self.is_failing:
            raise web.HTTPInternalServerError
        if path == "/v1/auth/users/login":
            form = await request.post()
            if form["username"] != USER or self.password not in {"", form["password"]}:
                raise web.HTTPForbidden(text="user not found!")
            self.tokens.add(token := secrets.token_hex())
            return web.json_response({"accessToken": token, "tokenTtl": self.token_ttl})
        if path.startswith("/v3") != (self.version > 2):
            raise web.HTTPGone if self.version > 2 else web.HTTPNotFound
        if (self.password or self.version > 2) and request.headers.get("accessToken") not in self.tokens:
            raise web.HTTPForbidden(text="user not found!")
        result = self._respond_to_get(path, query)
        return web.json_response({"code": 0, "data": result} if self.version > 2 else result)

    def _respond_to_get(self, path, query):
        namespace = query.get("namespaceId") or query.get("tenant") or "public"
        group = query.get("group") or query.get("groupName")
        if "/ns/" in path:
            items = [
                {"name": k.name, "groupName": k.group} for k in self._batches if k.namespace == namespace
            ]
        else:
            keys = (
                key for key in self.configs if key.namespace == namespace and group in {None, "", key.group}
            )
            items = [
                self._describe_config(key) for key in keys if query.get("dataId") in {None, "", key.data_id}
            ]
        if path == "/v1/cs/history/configs":
            return [{name: item[name] for name in ("dataId", "group", "type", "appName")} for item in items]
        if "show" in query or path == "/v3/admin/cs/config":
            return items[0] if items else None
        size = min(int(query["pageSize"]), self.max_page_size)
        page = items[(int(query["pageNo"]) - 1) * size :][:size]
        if path == "/v1/ns/catalog/services":
            return {"count": len(items), "serviceList": page}
        return {"totalCount": len(items), "pageItems": page}

    def _describe_config(self, key):
        details = self.details.get(key, {})
        return {
            "dataId": key.data_id,
            "groupName" if self.version > 2 else "group": key.group,
            "md5": self._md5(key),
            "type": details.get("type", "text"),
            "appName": details.get("appName", ""),
            "desc": details.get("desc"),
            "configTags": details.get("config_tags"),
        }


def _read_config_key(body):
    return ConfigKey(body["tenant"] or "public", body["group"], body["dataId"])


class _Connection(asyncio.Protocol):
    def __init__(self, nacos):
        self._nacos = nacos
        self._stream = None
        self._push_ids = itertools.count(1)
        self.framing = GrpcFraming(lambda: asyncio.get_running_loop().call_soon(self._flush))
        self.subscriptions = set()

    def push(self, kind, **fields):
        body = json.dumps({"requestId": str(next(self._push_ids)), **fields}).encode()
        self._stream.send_message(encode_payload(Payload(kind, body)))

    def connection_made(self, transport):
        self.transport = transport
        self._nacos.connections.append(self)

    def connection_lost(self, exc):
        self._nacos.remove_client(self)

    def data_received(self, data):
        for event in self.framing.receive_bytes(data):
            if isinstance(event, MessageReceived) and not self._nacos.is_silent:
                self._handle_message(event.call, decode_payload(event.data))
        self._flush()

    def _handle_message(self, call, request):
        self._nacos.requests[request.type] += 1
        if call.method != "/Request/request":
            self._stream = call
            return
        try:
            response = {"resultCode": 200, "errorCode": 0, **self._nacos.handle_request(self, request)}
        except RejectedError as error:
            response = {"resultCode": 500, "errorCode": error.args[0], "message": error.args[1]}
        kind = request.type.replace("Request", "Response")
        call.send_message(encode_payload(Payload(kind, json.dumps(response).encode())))
        call.finish_call(GrpcStatus.OK)

    def _flush(self):
        if not self.transport.is_closing():
            self.transport.write(self.framing.take_output())

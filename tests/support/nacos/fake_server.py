"""An in-process Nacos server that has the behaviors in which Nacos 2.5 and 3.2 differ from Rollbook.

Tests that use the ``nacos`` fixture also run against a real server. Correct this fake when the two differ.
"""

import asyncio
import collections
import contextlib
import itertools
import json
import secrets

from aiohttp import web
from tests.support.nacos.fake_configs import FakeConfigs
from tests.support.nacos.fake_naming import FakeNaming
from tests.support.nacos.fake_routes import ROUTES, RPCS, RejectedError, route
from tests.support.nacos.fake_usage import FakeUsage

from rollbook_common.grpc.framing import CallCancelled, GrpcFraming, MessageReceived
from rollbook_common.grpc.status import GrpcStatus
from rollbook_common.nacos.payload import Payload, decode_payload, encode_payload

USER = "nacos"


class FakeNacos(FakeNaming, FakeConfigs, FakeUsage):
    """A server on loopback, used as an async context manager. ``address`` is the value for ``--remote``.

    Args:
        version: 3 has no v1 or v2 API apart from the login.
        password: If set, every request needs a token of the user ``nacos``.

    Attributes:
        namespaces: The display name of each namespace other than ``public``, by ID.
        denied: HTTP paths and gRPC request types for which the user has no permission.
        throttled: The number of upcoming gRPC requests that exceed the rate limit.
        is_failing: Whether HTTP requests fail with status 500.
        is_silent: Whether gRPC messages are ignored.
        release: The version that the server reports.
        admin_api_needs_login: Whether the v3 API requires a login even without ``password``.
        max_page_size: The largest page that an HTTP listing returns.
        requests: Counts gRPC messages by type, and HTTP requests by path.
    """

    def __init__(self, version=2, password=""):
        super().__init__()
        self.version, self.password = version, password
        self.namespaces, self.denied = {}, set()
        self.throttled, self.is_silent, self.is_failing = 0, False, False
        self.release, self.admin_api_needs_login = "3.2.1" if version > 2 else "2.5.1", True
        self.token_ttl, self.max_page_size = 18_000, 1_000_000
        self.requests = collections.Counter()
        self.connections = []
        self.tokens = set()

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

    def expire_tokens(self):
        self.tokens.clear()

    def disconnect(self):
        for connection in self.connections:
            connection.transport.abort()

    def paginate(self, items, query):
        size = min(int(query["pageSize"]), self.max_page_size)
        return {"totalCount": len(items), "pageItems": items[(int(query["pageNo"]) - 1) * size :][:size]}

    def handle_request(self, connection, request):
        if request.type in {"ServerCheckRequest", "HealthCheckRequest"}:
            return {}
        if self.throttled:
            self.throttled -= 1
            raise RejectedError(503, "Tps Flow restricted")
        if self.password and request.headers.get("accessToken") not in self.tokens:
            raise RejectedError(403, "token expired!")
        body = json.loads(request.body)
        if self.denied & {request.type, body.get("namespace"), body.get("tenant")}:
            raise RejectedError(403, "authorization failed!")
        return RPCS[request.type](self, connection, body)

    async def _handle_http(self, request):
        path, query = "/" + request.match_info["path"], {**request.query, **await request.post()}
        self.requests[path] += 1
        if self.is_failing:
            raise web.HTTPInternalServerError
        if path == "/v1/auth/users/login":
            if query["username"] != USER or self.password not in {"", query["password"]}:
                raise web.HTTPForbidden(text="user not found!")
            self.tokens.add(token := secrets.token_hex())
            return web.json_response({"accessToken": token, "tokenTtl": self.token_ttl})
        if path.startswith("/v3") != (self.version > 2):
            raise web.HTTPNotImplemented if path.startswith("/v1/ns") else web.HTTPNotFound
        if (handle := ROUTES.get(f"{request.method} {path}")) is None:
            raise web.HTTPNotFound
        needs_login = self.password or (self.version > 2 and self.admin_api_needs_login)
        if needs_login and request.headers.get("accessToken") not in self.tokens:
            raise web.HTTPForbidden(text="user not found!")
        if self.denied & {path, query.get("namespaceId"), query.get("tenant")}:
            raise web.HTTPForbidden(text="authorization failed!")
        try:
            result = handle(self, query)
        except RejectedError as error:
            return web.Response(status=error.args[0], text=error.args[1])
        return result if isinstance(result, web.Response) else self._encode(result)

    def _encode(self, result):
        if self.version > 2:
            return web.json_response({"code": 0, "message": "success", "data": result})
        return web.Response(text=result) if isinstance(result, str) else web.json_response(result)

    @route("GET /v1/console/namespaces", "GET /v3/admin/core/namespace/list")
    def _list_namespaces(self, _):
        names = {"public" if self.version > 2 else "": "public", **self.namespaces}
        items = [{"namespace": id_, "namespaceShowName": name} for id_, name in names.items()]
        return items if self.version > 2 else {"code": 200, "message": None, "data": items}

    @route("POST /v1/console/namespaces", "POST /v3/admin/core/namespace")
    def _create_namespace(self, query):
        self.namespaces[query.get("customNamespaceId") or query["namespaceId"]] = query["namespaceName"]
        return True


class _Connection(asyncio.Protocol):
    def __init__(self, nacos):
        self._nacos = nacos
        self._stream = None
        self._push_ids = itertools.count(1)
        self.framing = GrpcFraming(lambda: asyncio.get_running_loop().call_soon(self._flush))
        self.subscriptions = set()
        self.setup, self.client_ip = {}, ""

    def push(self, kind, **fields):
        body = json.dumps({"requestId": str(next(self._push_ids)), **fields}).encode()
        self._stream.send_message(encode_payload(Payload(kind, body)))

    def connection_made(self, transport):
        self.transport = transport
        self._nacos.connections.append(self)

    def connection_lost(self, exc):
        self._nacos.connections.remove(self)
        self._nacos.remove_instances_of(self)

    def data_received(self, data):
        for event in self.framing.receive_bytes(data):
            if isinstance(event, MessageReceived) and not self._nacos.is_silent:
                self._handle_message(event.call, decode_payload(event.data))
            elif isinstance(event, CallCancelled) and event.call is self._stream:
                self.transport.close()
        self._flush()

    def _handle_message(self, call, request):
        self._nacos.requests[request.type] += 1
        if call.method != "/Request/request":
            self._stream = call
            if request.type == "ConnectionSetupRequest":
                self.setup, self.client_ip = json.loads(request.body), request.client_ip
                if self.setup.get("abilityTable") is not None:
                    self.push("SetupAckRequest", abilityTable={})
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

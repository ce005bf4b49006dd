"""In-process registries that listen on real sockets, and clients for them."""

import contextlib

import aiohttp
import msgspec
from aiohttp import web_app
from tests.support.timeouts import TIMEOUT

from rollbook import protocol
from rollbook.client import Client
from rollbook_registry.api.context import ApiContext
from rollbook_registry.api.declarations.route_types import collect_routes
from rollbook_registry.api.known_namespaces import KnownNamespaces
from rollbook_registry.api.metrics import ApiMetrics
from rollbook_registry.app.server import RegistryServer
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.config_access import ConfigAccess
from rollbook_registry.auth.core.service_roles import ServiceAccess
from rollbook_registry.runtime.metrics import MetricsRegistry


def release_stopped_servers():
    """Clear aiohttp's process-wide cache of middleware chains, which has room for 1,024 handlers.

    The cache would keep hundreds of stopped registries in memory, so that every full garbage collection
    would take seconds.
    """
    web_app._cached_build_middleware.cache_clear()


def ignore_stalls(registry):
    """Make a registry remove the instances of closed gRPC connections even if it has recently stalled.

    After a stall, a registry normally keeps those instances for a while. A busy machine can cause a stall at
    any time, which would delay the removal that a test waits for.
    """
    registry.server.nacos_grpc._streams.silence.has_recently_stalled = lambda: False


def remove_routes(monkeypatch, api_class):
    """Make the registries that start afterward serve none of the routes of an API class."""
    for route in collect_routes(object.__new__(api_class)):
        monkeypatch.delattr(api_class, route.handler.__name__)


def make_api_context(registry):
    """Return the API context for a registry core that has `RegistrySettings` but no server."""
    settings = registry.settings
    access = ServiceAccess(
        settings, ConfigAccess(settings), lambda: None, serves_nacos_http=settings.serves_nacos_http
    )
    return ApiContext(
        registry=registry,
        settings=settings,
        metrics=ApiMetrics(MetricsRegistry()),
        service_access=access,
        known_namespaces=KnownNamespaces(settings, registry.catalog, None, access),
    )


class RawSessionClient:
    """A client that sends frames over a real session and checks the responses."""

    def __init__(self, ws, codec):
        self.ws = ws
        self.codec = codec

    async def say(self, *said):
        for frame in said:
            data = frame if isinstance(frame, (bytes, str)) else self.codec.encode_frame(frame)
            if isinstance(data, str) or not self.codec.is_binary:
                await self.ws.send_str(data if isinstance(data, str) else data.decode())
            else:
                await self.ws.send_bytes(data)

    async def hear(self, kind=None):
        data = (await self.ws.receive(timeout=TIMEOUT)).data
        assert isinstance(data, bytes) is self.codec.is_binary
        frame = self.codec.decode_registry_frame(data)
        assert kind is None or isinstance(frame, kind), frame
        return frame

    async def ask(self, frame, kind=None):
        await self.say(frame)
        return await self.hear(kind)

    async def attach(self, lease="a", **fields):
        return await self.ask(protocol.Attach(lease=lease, **fields), protocol.Attached)

    async def register(self, *entries):
        return await self.ask(protocol.Register(id=1, entries=list(entries)), protocol.Done)

    async def refused(self, frame):
        return (await self.ask(frame, protocol.Refused)).problem


class Registry:
    """A running registry, with helpers for sending requests to it."""

    def __init__(self, server, http, stack, tls=None):
        self.server = server
        self.core = server.registry
        self.catalog = server.registry.catalog
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.http_port}"
        self.address = f"{'rollbooks://' if tls else ''}127.0.0.1:{server.session_port}"
        self.tls = tls
        self._http = http
        self._stack = stack

    async def request(self, method, path, *, json=None, data=None, headers=None, token=None):
        """Send a request and return the status, decoded JSON body, and headers."""
        headers = dict(headers or {})
        if token:
            headers["Authorization"] = f"Bearer {token}"
        data = msgspec.json.encode(json) if json is not None else data
        async with self._http.request(method, self.url + path, data=data, headers=headers) as response:
            text = await response.read()
            return response.status, msgspec.json.decode(text) if text else None, response.headers

    async def exchange(self, method, path, *, data=None, headers=None):
        """Send a request and return the status, raw body, and headers."""
        async with self._http.request(method, self.url + path, data=data, headers=headers) as response:
            return response.status, await response.read(), response.headers

    async def text(self, path):
        """Return the body of a GET as text."""
        async with self._http.get(self.url + path) as response:
            return await response.text()

    async def problem(self, method, path, **options):
        """Send a request that must fail, and return the error."""
        status, body, headers = await self.request(method, path, **options)
        assert headers["Content-Type"] == "application/problem+json"
        assert body["status"] == status
        assert body["type"] == f"urn:rollbook:problem:{body['code']}"
        assert body["title"]
        assert body["detail"]
        return body

    async def open_raw_session(
        self, subprotocol=protocol.MSGPACK_SUBPROTOCOL, *, token=None, port=None, origin=None
    ):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        port = port or self.server.session_port
        ws = await self._stack.enter_async_context(
            self._http.ws_connect(
                f"{self.url.partition(':')[0]}://127.0.0.1:{port}/session",
                protocols=[subprotocol],
                headers=headers,
                origin=origin,
            )
        )
        return RawSessionClient(ws, protocol.FrameCodec(subprotocol))

    async def client(self, **options):
        return await self._stack.enter_async_context(Client(self.address, ssl=self.tls, **options))


@contextlib.asynccontextmanager
async def starter(directory, authority=None):
    """Yield a function that starts in-process registries, and stop them on exit.

    Args:
        directory: The default data directory.
        authority: The CA that issues their certificates, or ``None`` to disable TLS.
    """
    tls = authority.trusted() if authority is not None else None
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(release_stopped_servers)
        connector = aiohttp.TCPConnector(ssl=True if tls is None else tls)
        http = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))

        async def start(api=None, **settings):
            defaults = {
                "data_dir": directory,
                "http_port": 0,
                "session_port": 0,
                "auth": "none",
                "nacos_grpc": False,
                **(authority.settings() if authority is not None else {}),
            }
            server = RegistryServer(RegistrySettings(**{**defaults, **settings}), api)
            await stack.enter_async_context(server)
            return Registry(server, http, stack, tls)

        yield start

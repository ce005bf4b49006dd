"""A registry without a volume, together with a fake API server that stores its snapshot Secret."""

import base64
import contextlib
import json
import tempfile
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.support.registry.servers import starter

from rollbook_registry.auth.api_server_client import ApiServerClient


class RegistryPods:
    def __init__(self, directory, service, settings):
        self._directory, self._service, self._settings = directory, service, settings
        self._stack = contextlib.AsyncExitStack()
        self.secret = {}
        self.is_read_only = False
        self.failures = []
        """The statuses with which the API server rejects the next requests."""

    async def serve_secret(self, request):
        if self.failures:
            return web.json_response({"message": "injected"}, status=self.failures.pop())
        if request.method == "PATCH":
            if self.is_read_only:
                raise web.HTTPForbidden
            data = (await request.json()).get("data", self.secret)
            # As in a JSON merge patch, null deletes a key and other keys remain.
            data = (
                {key: value for key, value in (self.secret | data).items() if value is not None}
                if data
                else {}
            )
            assert sum(len(base64.b64decode(value)) for value in data.values()) <= 1 << 20
            self.secret = data
        return web.json_response({"data": self.secret})

    async def stop(self):
        await self._stack.aclose()

    async def replace(self, **settings):
        """Stop the registry if it is running, and start another with an empty data directory."""
        await self.stop()
        start = await self._stack.enter_async_context(starter(Path(tempfile.mkdtemp(dir=self._directory))))
        self.registry = await start(**self._settings | settings)
        return self.registry

    async def register(self, port, version="v1", service=None, **fields):
        instance = {"ip": "127.0.0.1", "port": port, "metadata": {"version": version}, **fields}
        path = f"/services/{service or self._service}/instances"
        assert (await self.registry.request("POST", path, json=instance))[0] < 300


@contextlib.asynccontextmanager
async def replaceable_registry(directory, monkeypatch, service, **settings):
    """Start the first pod. A saved split holds ``version=v2`` of the service at 0%."""
    splits, split = directory / "splits.json", [{"selector": "version=v2", "percent": 0}]
    splits.write_text(json.dumps([[["public", "DEFAULT_GROUP", service], {"balancing": {"split": split}}]]))
    defaults = {
        "snapshot_secret": "rollbook/snapshot",
        "saved_splits_file": splits,
        "nacos_grpc": True,
        "grpc_port": 0,
        "unhealthy_after": 600,
        "remove_after": 900,
    }
    pods = RegistryPods(directory, service, defaults | settings)
    app = web.Application(client_max_size=3 << 20)
    app.router.add_route("*", "/api/v1/namespaces/rollbook/secrets/snapshot", pods.serve_secret)
    async with TestServer(app) as api:
        url = f"http://127.0.0.1:{api.port}"
        monkeypatch.setattr(ApiServerClient, "in_cluster", lambda: ApiServerClient(url, ssl_context=None))
        try:
            (await pods.replace()).core.complete_initial_sync()
            yield pods
        finally:
            await pods.stop()

"""A registry whose pod can be replaced by one that mounts the same volume."""

import contextlib

from tests.support.registry.servers import starter


class RegistryPods:
    def __init__(self, directory, service, settings):
        self._directory, self._service, self._settings = directory, service, settings
        self._stack = contextlib.AsyncExitStack()

    async def stop(self):
        await self._stack.aclose()

    async def replace(self, **settings):
        """Stop the registry if it is running, and start another with the same data directory."""
        await self.stop()
        start = await self._stack.enter_async_context(starter(self._directory))
        self.registry = await start(**self._settings | settings)
        return self.registry

    async def register(self, port, version="v1", service=None, **fields):
        instance = {"ip": "127.0.0.1", "port": port, "metadata": {"version": version}, **fields}
        path = f"/services/{service or self._service}/instances"
        assert (await self.registry.request("POST", path, json=instance))[0] < 300


@contextlib.asynccontextmanager
async def replaceable_registry(directory, service, **settings):
    """Start the first pod. A traffic split holds ``version=v2`` of the service at 0%."""
    defaults = {"nacos_grpc": True, "grpc_port": 0, "unhealthy_after": 600, "remove_after": 900}
    pods = RegistryPods(directory / "volume", service, defaults | settings)
    try:
        registry = await pods.replace()
        registry.core.complete_initial_sync()
        split = {"balancing": {"split": [{"selector": "version=v2", "percent": 0}]}}
        assert (await registry.request("PUT", f"/services/{service}/settings", json=split))[0] < 300
        yield pods
    finally:
        await pods.stop()

"""A real sidecar that mounts configurations for an application whose reload endpoint a test controls."""

import asyncio
import contextlib

from aiohttp import web
from tests.support.network.ports import free_port
from tests.support.timeouts import TIMEOUT

from rollbook_sidecar.app import Sidecar
from rollbook_sidecar.settings import SidecarSettings


class ReloadEndpoint:
    """Responds to reload requests with ``status``, but only while ``responds`` is set."""

    def __init__(self):
        self.status = 204
        self.responds = asyncio.Event()
        self.responds.set()
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}/reload"

    async def reload(self, _):
        await self.responds.wait()
        return web.Response(status=self.status)


@contextlib.asynccontextmanager
async def running_application():
    application, app = ReloadEndpoint(), web.Application()
    app.router.add_post("/reload", application.reload)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", application.port).start()
    try:
        yield application
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def running_sidecar(address, directory, application, configs=("app.yaml",), owner="pod-1"):
    settings = SidecarSettings(
        registry=(address,),
        lookup_port=0,
        hooks_port=free_port(),
        health_check="none",
        linger=0.0,
        owner=owner,
        configs=configs,
        configs_dir=directory,
        configs_reload=application.url,
    )
    sidecar = Sidecar(settings)
    async with sidecar.running():
        yield sidecar


async def wait_for_states(registry, *states, data_id="app.yaml"):
    """Wait until a configuration's clients are in these states, and return the client list."""
    found = None
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT):
            while True:
                found = (await registry.request("GET", f"/configs/{data_id}/clients"))[1]
                if tuple(client["state"] for client in found["clients"]) == states:
                    return found
                await asyncio.sleep(0.01)
    raise AssertionError(f"expected the states {states}, but the last response was {found}")

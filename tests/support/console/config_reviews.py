"""Sets up the users who propose and review changes, and the clients that a gray release can select."""

import contextlib

import aiohttp
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.registry.servers import RawSessionClient

from rollbook import protocol
from rollbook.model.configs import make_config_key
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.configs.core.records import VersionKey

APP = "/console/configs/public/DEFAULT_GROUP/app.yaml"
KEY = make_config_key("app.yaml")
FLEET_SETTINGS = {"trusted_proxies": ("127.0.0.1",), "unhealthy_after": 300.0, "remove_after": 600.0}


async def start_with_team(start):
    """Start a registry on which ``ann`` can propose, ``bob`` can write, and ``eve`` can only read."""
    registry = await start_with_users(start)
    logins = registry.server.logins
    registry.root = (await logins.log_in("root", SECRET, peer="127.0.0.1")).access_token
    for name in ("bob", "eve"):
        await logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT)
    for name, access in (("ann", "propose"), ("bob", "write"), ("eve", "read")):
        role = {"users": [name], "grants": [{"access": access}]}
        status, body, _ = await registry.request("PUT", f"/roles/{name}", json=role, token=registry.root)
        assert status < 300, body
    await registry.request("PUT", "/configs/app.yaml", data=b"a: 1\n", token=registry.root)
    return registry


def find_version(registry, name="formal", key=KEY):
    return registry.server.configs.catalog.find_version(VersionKey(key, name))


@contextlib.asynccontextmanager
async def watching_clients(registry, ips):
    """Connect an up-to-date client of ``app.yaml`` for each address. The registry needs `FLEET_SETTINGS`."""
    url, subprotocol = (
        f"http://127.0.0.1:{registry.server.session_port}/session",
        protocol.MSGPACK_SUBPROTOCOL,
    )
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        clients = []
        for ip in ips:
            ws = await http.ws_connect(url, protocols=[subprotocol], headers={"X-Forwarded-For": ip})
            clients.append(client := RawSessionClient(ws, protocol.FrameCodec(subprotocol)))
            md5 = find_version(registry).record.md5
            await client.ask(protocol.SubscribeConfig(id=1, data_id="app.yaml", md5=md5), protocol.Config)
        yield clients

"""A sidecar process stays registered for as long as its credentials file is valid."""

import asyncio

import aiohttp
import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.kubernetes.rollbook_processes import PodApplication, Sidecar
from tests.support.timeouts import TIMEOUT, until

from rollbook.model.identifiers import ServiceKey
from rollbook_registry.auth.api_server_client import ApiServerClient

ORDERS = ServiceKey("public", "DEFAULT_GROUP", "orders")


@pytest.mark.slow
async def test_a_rotated_token_is_accepted_while_the_api_server_is_down(start, tmp_path):
    key, token_file = Key("k1"), tmp_path / "token"
    api_server = ApiServer(key)
    async with api_server.server, aiohttp.ClientSession() as http:
        api = ApiServerClient(api_server.url, ssl_context=None, token="own")
        registry = await start(api, auth="kubernetes", nacos_auth=True)
        watches = registry.server.revocations._watches

        def count_healthy():
            service = registry.catalog.get_service(ORDERS)
            return service.healthy if service else 0

        token_file.write_text(key.token(expires=8))
        with PodApplication() as application:
            async with Sidecar(
                registry.address, http, TOKEN_FILE=str(token_file), SERVICE="orders", OWNER="u",
                IP="127.0.0.1", PORTS=str(application.port),
            ):  # fmt: skip
                await until(count_healthy)
                first = {watch.identity.expires for watch in watches}
                token_file.write_text(key.token() + "\n")
                await api_server.server.close()
                async with asyncio.timeout(TIMEOUT):
                    while not {watch.identity.expires for watch in watches} - first:
                        assert count_healthy() == 1
                        await asyncio.sleep(0.05)
                assert count_healthy() == 1

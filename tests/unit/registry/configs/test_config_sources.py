"""Which service accounts can publish and detach a bridge's read-only copies."""

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key

from rollbook_registry.auth.api_server_client import ApiServerClient


@pytest.mark.slow
async def test_the_bridge_can_set_only_its_own_kind_of_source(start):
    key = Key("k1")
    async with ApiServer(key).server as server:
        registry = await start(
            ApiServerClient(str(server.make_url("")).rstrip("/"), ssl_context=None, token="own"),
            auth="kubernetes",
            operator_account="rollbook/operator",
            bridge_account="rollbook/bridge",
            bridge_config_namespaces=("public",),
        )

        async def put(account, source="", query=""):
            token, headers = (
                key.token(uid=account, account=f"rollbook/{account}"),
                {"Rollbook-Source": source},
            )
            path = f"/configs/app{query}"
            return (await registry.request("PUT", path, data="{}", token=token, headers=headers))[0]

        assert await put("bridge", "configmap shop/orders") == 403
        assert await put("bridge", "remote registry west") == 201
        assert await put("operator", "configmap shop/orders") == 403
        assert await put("bridge") == 403
        assert await put("bridge", query="?detach=true") == 200
        assert await put("operator", "configmap shop/orders") == 200
        assert await put("bridge", query="?detach=true") == 403

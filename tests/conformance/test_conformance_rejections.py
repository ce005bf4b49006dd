"""An official client that the chart's settings reject is reported, along with the value to change."""

import contextlib

import pytest
from tests.support.kubernetes.fake_token_api import ApiServer, Key
from tests.support.registry.servers import starter

from rollbook_registry.auth.api_server_client import ApiServerClient
from sdks import Sdk, SdkError, entry
from sdks.registry_process import GRPC_PORT_OFFSET, free_port_pair


@pytest.mark.parametrize("sdk", ["python", pytest.param("java", marks=pytest.mark.thorough)])
@pytest.mark.parametrize(
    ("configs", "chart_value"), [(False, "configs.enabled"), (True, "configs.anonymousAccess")]
)
async def test_a_client_that_cannot_read_its_configuration_is_reported(tmp_path, sdk, configs, chart_value):
    api, port = ApiServer(Key("k1")), free_port_pair()
    async with api.server, starter(tmp_path) as start:
        registry = await start(
            ApiServerClient(api.url, ssl_context=None, token="own"),
            auth="kubernetes",
            configs=configs,
            nacos_grpc=True,
            http_port=port,
            grpc_port=port + GRPC_PORT_OFFSET,
        )
        async with Sdk(sdk, f"127.0.0.1:{port}", tmp_path / "client") as client:
            await client.register("orders", entry(1))
            assert (await registry.request("GET", "/rejections"))[1]["rejections"] == []
            with contextlib.suppress(SdkError):
                await client.get_config("application.yaml")
        _, report, _ = await registry.request("GET", "/rejections")
        assert [rejection["chart_value"] for rejection in report["rejections"]] == [chart_value]

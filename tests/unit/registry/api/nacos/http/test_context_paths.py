"""The console API of Nacos 3, the actuator, and context paths other than ``/nacos``."""

import re
from functools import partial
from pathlib import Path

import aiohttp
import pytest
import structlog
from tests.support.registry.logins import SECRET, start_with_users

from rollbook.errors import Problem
from rollbook_registry.api.nacos.http.call_types import NacosCall
from rollbook_registry.api.nacos.http.v3_console import make_console_calls
from rollbook_registry.api.nacos_settings import NacosSettings
from rollbook_registry.runtime.availability import OutOfService

CONFIG = "cs/config?dataId=a&groupName=G&namespaceId=shop"


async def log_in(registry, user, prefix=""):
    path = f"{prefix}/v3/auth/user/login?username={user}&password={SECRET}"
    return (await registry.request("POST", path))[1]["accessToken"]


async def test_console_writes_are_authorized_and_audited_like_admin_writes(start):
    registry = await start_with_users(start)
    tokens = [None, await log_in(registry, "ann"), await log_in(registry, "root")]
    events = []
    for api, id_name in (("/v3/console", "customNamespaceId"), ("/nacos/v3/admin", "namespaceId")):
        with structlog.testing.capture_logs() as logged:
            for method, path in (
                ("POST", f"core/namespace?{id_name}=shop&namespaceName=A"),
                ("PUT", "core/namespace?namespaceId=shop&namespaceName=B"),
                ("POST", f"{CONFIG}&content=x"),
                ("DELETE", CONFIG),
                ("DELETE", "core/namespace?namespaceId=shop"),
            ):
                statuses = [(await registry.request(method, f"{api}/{path}", token=t))[0] for t in tokens]
                assert statuses == [403, 403, 200]
        events.append({(e["action"], e["object"]) for e in logged if e["event"] == "audit"})
    assert events[0] == events[1]
    assert len(events[0]) == 4


@pytest.mark.parametrize("export", ["export", "export2"])
async def test_a_script_exports_and_imports_a_zip_through_the_console_api(start, export):
    registry = await start_with_users(start)
    token = await log_in(registry, "root")
    await registry.request("POST", f"/v3/console/{CONFIG}&content=x", token=token)
    async with aiohttp.ClientSession(registry.url) as http:
        path = f"/v3/console/cs/config/{export}?namespaceId=shop&accessToken={token}"
        async with http.get(path) as response:
            archive = await response.read()
        for query, status in (("", 403), (f"&accessToken={token}", 200)):
            form = aiohttp.FormData({"policy": "OVERWRITE"})
            form.add_field("file", archive, filename="export.zip")
            with structlog.testing.capture_logs() as logged:
                path = f"/v3/console/cs/config/import?namespaceId=copy{query}"
                async with http.post(path, data=form) as response:
                    assert response.status == status, await response.text()
    assert any(each["event"] == "audit" and each["action"].startswith("config.") for each in logged)
    _, body, _ = await registry.request("GET", f"/v3/console/{CONFIG.replace('shop', 'copy')}", token=token)
    assert body["data"]["content"] == "x"


def test_the_manual_lists_exactly_the_console_routes():
    class EveryCall(dict):
        def get(self, _):
            return NacosCall(None)

    served = {line.partition("/v3/console/")[2] for line in make_console_calls(EveryCall())}
    manual = (Path(__file__).parents[6] / "docs/reference/nacos-compatibility.md").read_text()
    (row,) = re.findall(r"^\| `/v3/console` \|(.*)", manual, re.MULTILINE)
    assert set(re.findall(r"`(.+?)`", row)) == served


async def test_console_responses(start):
    registry = await start()

    async def call(method, path):
        status, body, _ = await registry.request(method, f"/v3/console/{path}")
        assert (status, body["code"]) == (200, 0)
        return body["data"]

    assert "version" in (await registry.request("GET", "/v3/console/server/state"))[1]
    assert (await registry.request("GET", "/nacos/v3/console/server/state"))[0] == 404
    assert await call("POST", "core/namespace?customNamespaceId=shop&namespaceName=A") is True
    listed = await call("GET", "core/namespace/list")
    assert [(each["namespace"], each["type"]) for each in listed] == [("public", 0), ("shop", 1)]
    for api, type_ in (("v2/console", 2), ("v3/admin/core", 1)):
        _, body, _ = await registry.request("GET", f"/nacos/{api}/namespace?namespaceId=shop")
        assert body["data"]["type"] == type_
    assert await call("GET", CONFIG) is None
    assert await call("POST", f"{CONFIG}&content={'x' * 100_000}") is True
    assert isinstance((await call("GET", CONFIG))["id"], str)
    assert (await call("GET", "cs/config/list?namespaceId=shop&pageNo=1&pageSize=9"))["totalCount"] == 1


@pytest.mark.parametrize(("value", "prefix"), [("/", ""), ("a/b/", "/a/b"), ("/nac", "/nac")])
async def test_a_context_path_behaves_like_the_default(start, monkeypatch, value, prefix):
    registry = await start_with_users(partial(start, nacos_context_path=value))
    token = await log_in(registry, "root", prefix)
    for native in ("/services", "/prometheus/targets"):
        assert (await registry.exchange("GET", native))[0] == 401
    for number, base in enumerate((prefix, "/nacos")):
        assert (await registry.exchange("GET", f"{base}/actuator"))[0] == 200
        assert "rollbook_" in await registry.text(f"{base}/actuator/prometheus")
        path = f"{base}/v1/cs/configs?dataId={number}&group=G&content={'x' * 100_000}"
        assert (await registry.exchange("POST", path))[0] == 403
        with structlog.testing.capture_logs() as logged:
            assert (await registry.request("POST", path, token=token))[1] is True
        assert [e["action"] for e in logged if e["event"] == "audit"] == ["config.publish"]

    monkeypatch.setattr(registry.server.nacos_http, "_handle_call", None)  # only the fast path remains
    async with aiohttp.request(
        "GET",
        f"{registry.url}{prefix}/v1/ns/instance/list?serviceName=a&accessToken={token}",
        headers={"Connection": "keep-alive"},
    ) as response:
        assert response.status == 200


async def test_actuator_metrics_are_served_while_the_registry_is_out_of_service(start):
    registry = await start()
    registry.server.availability.set_reason(OutOfService.BEHIND_STORE)
    assert (await registry.exchange("GET", "/nacos/actuator"))[0] == 503
    assert (await registry.exchange("GET", "/nacos/actuator/prometheus"))[0] == 200


async def test_invalid_and_colliding_context_paths_are_rejected(start):
    routes = (await start()).server.application.router.routes()
    segments = {route.resource.canonical.split("/")[1] for route in routes}
    for value in ("/a b", "/{a}", "/..", "/a?b", "/a/v1", "/metrics", *(f"/{s}/x" for s in segments)):
        with pytest.raises(Problem, match="--nacos-context-path"):
            NacosSettings(nacos_context_path=value)

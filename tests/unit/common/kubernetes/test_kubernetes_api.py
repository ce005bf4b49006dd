"""Access to the API server with a pod's service account."""

import ssl

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from kubernetes.aio.client import Configuration
from kubernetes.aio.config import incluster_config
from tests.support.network.certificates import Authority

from rollbook_common.kubernetes import kubernetes_api, service_account
from rollbook_common.kubernetes.kubernetes_api import KubeApi


async def test_service_account_token_is_used_and_reloaded(tmp_path, monkeypatch):
    async def show_identity(request):
        return web.json_response({"identity": request.headers["Authorization"]})

    authority = Authority(tmp_path, "ca")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*authority.issue())
    app = web.Application()
    app.router.add_get("/api", show_identity)
    server = TestServer(app, host="127.0.0.1")
    await server.start_server(ssl=context)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.port))
    monkeypatch.setattr(kubernetes_api, "SERVICE_ACCOUNT_DIR", tmp_path)
    monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
    monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(authority.file))
    token = tmp_path / "token"
    token.write_text("first\n")
    async with KubeApi.in_cluster() as kube:
        assert await kube.get("/api") == {"identity": "Bearer first"}
        token.write_text("second")
        assert await kube.get("/api") == {"identity": "Bearer first"}
        monkeypatch.setattr(service_account, "TOKEN_REFRESH_INTERVAL", 0.0)
        assert await kube.get("/api") == {"identity": "Bearer second"}
    await server.close()


def test_in_cluster_access_fails_outside_a_cluster(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(LookupError, match="not running in a Kubernetes cluster"):
        KubeApi.in_cluster()


async def test_pages_shrink_for_large_objects_and_grow_again(monkeypatch):
    monkeypatch.setattr(kubernetes_api, "MAX_PAGE_BYTES", 10_000)
    objects = ["small"] * 100 + ["x" * 3000] * 20 + ["x" * 20_000] + ["small"] * 1000

    async def list_objects(request):
        start = int(request.query.get("continue", 0))
        end = start + int(request.query["limit"])
        metadata = {"continue": str(end)} if end < len(objects) else {}
        response = web.json_response({"metadata": metadata, "items": objects[start:end]})
        response.enable_compression()
        return response

    app = web.Application()
    app.router.add_get("/objects", list_objects)
    async with (
        TestServer(app, host="127.0.0.1") as server,
        KubeApi(Configuration(host=str(server.make_url("")))) as kube,
    ):
        pages = [page["items"] async for page in kube.list_pages("/objects", page_size=50)]
    assert [item for page in pages for item in page] == objects
    assert all(len(page) == 1 or sum(map(len, page)) <= 10_000 for page in pages)
    assert len(pages[-2]) == 50

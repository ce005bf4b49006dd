"""Tests that the stricter TLS defaults of Python 3.13 do not lock out a CA that works with Python 3.11."""

import ssl

import aiohttp
import pytest
from aiohttp import web
from kubernetes.aio.client import Configuration
from tests.support.network.certificates import Authority

from rollbook.net.tls_context import choose_system_context, get_system_context, make_verifying_context
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_common.program.health_server import serve_app


@pytest.fixture
def authority(tmp_path, monkeypatch):
    create = ssl.create_default_context

    def create_strict(*args, **options):
        context = create(*args, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)
    get_system_context.cache_clear()
    yield Authority(tmp_path, conforming=False)
    get_system_context.cache_clear()


@pytest.fixture
async def url(authority):
    async def respond(_):
        return web.json_response("ok")

    app = web.Application()
    app.router.add_get("/", respond)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue())
    async with serve_app(app, port=0, host="127.0.0.1", ssl_context=context) as port:
        yield f"https://127.0.0.1:{port}"


async def fetch(url, context):
    async with aiohttp.ClientSession() as http, http.get(url, ssl=context) as response:
        return await response.json()


async def test_a_configured_ca_is_accepted_although_strict_verification_rejects_it(authority, url):
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        await fetch(url, authority.trusted())
    assert await fetch(url, make_verifying_context(cadata=authority.pem)) == "ok"


async def test_another_ca_with_the_same_name_is_rejected(url, tmp_path):
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        await fetch(url, make_verifying_context(cadata=Authority(tmp_path, conforming=False).pem))


async def test_a_system_ca_is_accepted(authority, url, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    assert await fetch(url, choose_system_context(url)) == "ok"


async def test_the_ca_of_a_kubernetes_cluster_is_accepted(authority, url):
    async with KubeApi(Configuration(host=url, ssl_ca_cert=str(authority.file))) as kube:
        assert await kube.get("/") == "ok"

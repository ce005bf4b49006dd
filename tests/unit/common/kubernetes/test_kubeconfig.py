"""Tests that kubeconfig files are interpreted the same way as by kubectl."""

import base64
import json
import os
import ssl
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from tests.support.configs.content_samples import ALIAS_BOMB, COLLIDING_KEYS
from tests.support.network.certificates import Authority
from tests.support.programs.cpu_time import assert_linear_time

from rollbook_common.kubernetes.kubeconfig import read_kubeconfig
from rollbook_common.kubernetes.kubernetes_api import KubeApi

pytestmark = pytest.mark.slow


def make_config(server="http://127.0.0.1:1", cluster=None, user=None, name="it"):
    return {
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "clusters": [{"name": name, "cluster": {"server": server, **(cluster or {})}}],
        "users": [{"name": name, "user": user or {}}],
    }


@pytest.fixture
def write(tmp_path):
    def write(config, path="kubeconfig", encoding="utf-8"):
        file = tmp_path / path
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps(config) if isinstance(config, dict) else config, encoding=encoding)
        return file

    return write


@pytest.fixture
async def tls_server(tmp_path):
    """The URL of a TLS server whose certificate is for ``kubernetes.example`` rather than its IP address."""

    async def listed(request):
        return web.json_response({"identity": request.headers.get("Authorization", "")})

    authority = Authority(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*authority.issue("kubernetes.example"))
    app = web.Application()
    app.router.add_get("/api", listed)
    server = TestServer(app, host="127.0.0.1")
    await server.start_server(ssl=context)
    yield f"https://127.0.0.1:{server.port}"
    await server.close()


async def fetch_identity(file):
    async with KubeApi.from_kubeconfig(file) as kube:
        return (await kube.get("/api"))["identity"]


async def test_tls_server_name_is_verified(tls_server, write):
    # The CA path is relative to the kubeconfig file.
    trust = {"certificate-authority": "authority.pem"}
    with pytest.raises(Exception, match="IP address mismatch"):
        await fetch_identity(write(make_config(tls_server, trust)))
    assert (
        await fetch_identity(
            write(make_config(tls_server, trust | {"tls-server-name": "kubernetes.example"}))
        )
        == ""
    )


async def test_insecure_skip_tls_verify_is_respected(tls_server, write):
    with pytest.raises(Exception, match="certificate verify failed"):
        await fetch_identity(write(make_config(tls_server)))
    assert await fetch_identity(write(make_config(tls_server, {"insecure-skip-tls-verify": True}))) == ""


async def test_token_file_is_relative_to_the_kubeconfig(tls_server, write, tmp_path):
    write("from-the-file\r\n", "secrets/token", encoding="utf-8-sig")
    user = {"tokenFile": "secrets/token", "token": "older"}
    file = write(make_config(tls_server, {"insecure-skip-tls-verify": True}, user))
    assert await fetch_identity(file) == "Bearer from-the-file"


async def open_access(paths):
    """Return the URL of the API server and the token."""
    async with KubeApi.from_kubeconfig(paths) as kube:
        return kube.base_url, (await kube._authorization_headers()).get("Authorization", "")


async def test_first_of_several_files_wins(write, tmp_path):
    first = make_config("http://first", name="a")
    second = make_config("http://second", name="b", user={"token": "t"})
    second["clusters"] += [{"name": "a", "cluster": {"server": "http://never"}}]
    both = [write(first, "1/config"), tmp_path / "missing", write("", "0/config"), write(second, "2/config")]
    assert await open_access(os.pathsep.join(map(str, both))) == ("http://first", "")
    write({**first, "current-context": "b"}, "1/config")
    assert await open_access(os.pathsep.join(map(str, both))) == ("http://second", "Bearer t")


async def test_credential_plugin_is_relative_to_the_kubeconfig(write):
    program = write('#!/bin/sh\necho \'{"status": {"token": "given"}}\'\n', "bin/login")
    program.chmod(0o755)
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "./bin/login"}
    assert await open_access(write(make_config(user={"exec": plugin}))) == (
        "http://127.0.0.1:1",
        "Bearer given",
    )


def test_failure_of_a_credential_plugin_is_explained(write):
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "false"}
    with pytest.raises(LookupError, match=r"^kubeconfig credential plugin false failed: .*status 1"):
        read_kubeconfig(str(write(make_config(user={"exec": plugin}))))


async def test_client_certificate_is_presented(tmp_path, write):
    async def name_client(request):
        ((_, name),) = request.transport.get_extra_info("peercert")["subjectAltName"]
        return web.json_response({"identity": name})

    authority = Authority(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "authority.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(*authority.issue("kubernetes.example"))
    app = web.Application()
    app.router.add_get("/api", name_client)
    server = TestServer(app, host="127.0.0.1")
    await server.start_server(ssl=context)
    certificate, key = authority.issue("developer")
    files = {"client-certificate": str(certificate), "client-key": str(key)}
    data = {
        f"{field}-data": base64.b64encode(Path(file).read_bytes()).decode() for field, file in files.items()
    }
    for user in (files, data):
        trust = {"certificate-authority": "authority.pem", "tls-server-name": "kubernetes.example"}
        assert (
            await fetch_identity(write(make_config(f"https://127.0.0.1:{server.port}", trust, user)))
            == "developer"
        )
    await server.close()


async def test_proxy_comes_from_the_kubeconfig_and_not_the_environment(write, monkeypatch):
    async def forward(request):
        return web.json_response({"identity": f"proxy for {request.url.host}"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", forward)
    server = TestServer(app, host="127.0.0.1")
    await server.start_server()
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    try:
        proxied = {"proxy-url": f"http://127.0.0.1:{server.port}"}
        assert (
            await fetch_identity(write(make_config("http://cluster.example", proxied)))
            == "proxy for cluster.example"
        )
        assert (
            await fetch_identity(write(make_config(f"http://127.0.0.1:{server.port}")))
            == "proxy for 127.0.0.1"
        )
    finally:
        await server.close()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_byte_order_marks_are_accepted(write, encoding):
    assert await open_access(write(make_config("http://it"), encoding=encoding)) == ("http://it", "")


@pytest.mark.parametrize(
    ("config", "because"),
    [
        ("a: [", "is not valid YAML"),
        ("just text", "expected a YAML mapping with clusters, users and contexts"),
        ("", "current-context is not set"),
        ({**make_config(), "current-context": "other"}, r"'other' not found in contexts \(available: 'it'\)"),
        (make_config(user={"auth-provider": {"name": "gcp"}}), "use client-certificate, token, tokenFile"),
        (make_config(cluster={"proxy-url": "socks5://there"}), "must be a URL such as http://HOST:PORT"),
        (make_config(server=""), "cluster 'it' has no server"),
    ],
)
def test_invalid_kubeconfig_is_explained(write, config, because):
    with pytest.raises(LookupError, match=because):
        read_kubeconfig(str(write(config)))


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        (COLLIDING_KEYS["integers"], "the limit is 16"),
        (ALIAS_BOMB, "more than 1,000,000 values"),
        ("- " * 1000, "the limit is 64 levels"),
        ("a: 1" + ":1" * 3000, "the limit is 4,300 characters"),
        ("%TAG !a! " + "a" * 2000 + "\n---", "the limit is 1,000 characters"),
    ],
    ids=["collisions", "aliases", "nesting", "base-60", "directives"],
)
def test_expensive_kubeconfig_is_rejected(write, text, limit):
    with pytest.raises(LookupError, match=limit):
        read_kubeconfig(str(write(text)))


def test_the_password_in_a_long_proxy_url_is_hidden_in_linear_time(write):
    def read(length):
        file = write(make_config(cluster={"proxy-url": "socks5://ann:p@ss@" + "a" * length}))
        with pytest.raises(LookupError, match=r"socks5://\*\*\*@aaa"):
            read_kubeconfig(str(file))

    assert_linear_time(read, 150_000)


def test_missing_kubeconfig_is_explained(tmp_path):
    with pytest.raises(LookupError, match="no such file"):
        read_kubeconfig(str(tmp_path / "none"))

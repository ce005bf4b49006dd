"""HTTP/2 proxies can reach the gRPC port, although it does not offer them a dynamic HPACK table."""

import socket
import subprocess

import pytest
from tests.interop.dns_site import PROGRAMS
from tests.support.nacos.grpc_client import connected, ports
from tests.support.network.ports import free_port
from tests.support.registry.servers import starter
from tests.support.timeouts import until

NGINX = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    upstream registry {{ server 127.0.0.1:{registry}; keepalive 1; }}
    server {{
        listen 127.0.0.1:{port} http2;
        location / {{ grpc_pass grpc://registry; }}
    }}
}}
"""
HAPROXY = """
listen grpc
    mode http
    timeout connect 1m
    timeout client 1h
    timeout server 1h
    bind 127.0.0.1:{port} proto h2
    server registry 127.0.0.1:{registry} proto h2
"""


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
async def proxy_port(request, tmp_path):
    """The port of a proxy in front of a new registry."""
    program, file = PROGRAMS[request.param], tmp_path / "proxy.conf"
    assert program, "run make test-interop"
    template, *flags = {"nginx": (NGINX, "-p", tmp_path, "-c"), "haproxy": (HAPROXY, "-f")}[request.param]
    async with starter(tmp_path) as start:
        registry = await start(nacos_grpc=True, grpc_port=0)
        port = free_port()
        file.write_text(template.format(registry=registry.server.grpc_port, port=port))
        with subprocess.Popen([program, *flags, file]) as process:
            try:
                await until(lambda: is_listening(port))
                assert process.poll() is None
                yield port
            finally:
                process.kill()


@pytest.mark.parametrize("proxy_port", ["haproxy"], indirect=True)
async def test_client_registers_and_receives_pushes_through_haproxy(proxy_port):
    async with connected(proxy_port) as client:
        await client.subscribe()
        for port in range(1, 20):
            await client.register(port)
            assert ports(await client.pushed()) == [port]


@pytest.mark.parametrize("proxy_port", ["nginx"], indirect=True)
async def test_calls_pass_through_nginx_and_its_separate_connections_are_explained(proxy_port):
    """A Nacos client cannot work behind ``grpc_pass``, which gives the stream a connection of its own."""
    async with connected(proxy_port) as client:
        assert (await client.ask("ServerCheckRequest"))[0] == "ServerCheckResponse"
        for _ in range(20):
            _, response = await client.ask("HealthCheckRequest")
            assert "TCP" in response["message"]

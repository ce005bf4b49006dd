"""Connection errors name their cause and the next step, and ``rollbook version`` survives them."""

import asyncio
import json
import logging
import socket
import struct

import aiohttp
import pytest
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port

from rollbook import __version__
from rollbook.net import dns
from rollbook.net.websocket import WebSocketError
from rollbook_cli.connection.connection_errors import LOG_IN, explain_connection_error, explain_session_errors
from rollbook_cli.diagnose import version
from rollbook_cli.services import register_and_run_app as running_instance

pytestmark = pytest.mark.slow


async def fail(cli, at, *options):
    text = (await cli("get", "--at", at, *options, status=1)).stderr
    assert not any(leak in text for leak in ("ssl:", "_ssl.c", "Errno", "message=", "Cannot connect")), text
    return text


async def test_refused_connection(cli):
    assert "connection refused. Check that the server is running" in await fail(
        cli, f"127.0.0.1:{free_port()}"
    )


async def test_unknown_host(cli, monkeypatch):
    async def resolve(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(aiohttp.resolver.DefaultResolver, "resolve", resolve)
    assert "the host name registry.invalid cannot be resolved. Check" in await fail(cli, "registry.invalid")
    monkeypatch.setattr(dns, "lookup_host", resolve)
    # Signal handlers cannot be installed in the thread that runs the command.
    monkeypatch.setattr(running_instance, "StopSignals", object)
    result = await cli("register", "orders", "--port", "1", "--at", "registry.invalid", status=1)
    assert "the host name registry.invalid cannot be resolved. Check" in result.stderr


async def test_tls_and_port_mistakes_are_explained(cli, start, tmp_path):
    authority = Authority(tmp_path)
    plain = (await start(nacos_grpc=True, grpc_port=free_port())).server
    secure = (await start(data_dir=tmp_path / "second", **authority.settings())).server
    at = f"127.0.0.1:{secure.http_port}"
    assert "--registry-ca FILE" in await fail(cli, f"https://{at}")
    assert f"Connect to https://{at}" in await fail(cli, at)
    at = f"127.0.0.1:{plain.http_port}"
    assert f"does not use TLS, connect to http://{at}" in await fail(cli, f"https://{at}")
    assert "gRPC port" in await fail(cli, f"127.0.0.1:{plain.grpc_port}")


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (None, "closed the connection"),
        (b"", "closed the connection"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok", "closed the connection"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "did not send a valid HTTP response"),
        (b"HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\nno", "not a Rollbook registry or sidecar"),
    ],
)
async def test_responses_from_non_rollbook_servers_are_explained(cli, response, expected):
    async def respond(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        if response is None:
            writer.get_extra_info("socket").setsockopt(
                socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
            )
        writer.write(response or b"")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert expected in await fail(cli, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")


def test_a_rejected_handshake_is_explained_by_its_status():
    assert explain_connection_error("http://a", WebSocketError("reworded", 401)) == ("reworded", LOG_IN)


def test_the_connection_warning_is_recognized_in_any_wording(caplog):
    log, causes = logging.getLogger("rollbook.client"), []
    with explain_session_errors("http://a", lambda cause, _: causes.append(cause)):
        try:
            raise TimeoutError  # noqa: TRY301
        except TimeoutError:
            log.warning("reworded", extra={"is_connect_failure": True})
            log.warning("cannot connect to something else")
    assert causes == ["the request timed out"]
    assert caplog.messages == ["cannot connect to something else"]


async def test_version_of_client_and_server(cli, registry):
    found = json.loads((await cli("version", "--at", registry.url, "-o", "json")).stdout)
    assert found == {
        "client": {"version": __version__},
        "server": {"version": __version__, "url": registry.url},
    }


async def test_version_without_a_server(cli, monkeypatch):
    assert (await cli("version")).stdout == f"Client version: {__version__}\n"
    monkeypatch.setattr(version, "TIMEOUT", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        result = await cli("version", "--at", f"127.0.0.1:{silent.getsockname()[1]}", status=1)
    assert result.stdout == f"Client version: {__version__}\n"
    assert "the request timed out. Check" in result.stderr

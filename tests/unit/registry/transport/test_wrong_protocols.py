"""Clients that send the PROXY protocol, or TLS to a plaintext port, are logged and counted."""

import contextlib
import ssl

import pytest
from structlog.testing import capture_logs
from tests.support.network.raw_clients import HEALTH, read_metric_value

from rollbook_common.grpc.http2 import PREFACE

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("port", ["http", "session", "grpc"])]

PROXY_HEADERS = {
    "v1": b"PROXY TCP4 192.0.2.1 192.0.2.2 40000 9848\r\n",
    "v2": b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes(12),
}


def make_client_hello():
    output = ssl.MemoryBIO()
    session = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), output, server_hostname="registry")
    with contextlib.suppress(ssl.SSLWantReadError):
        session.do_handshake()
    return output.read()


def count_refusals(registry, reason):
    return read_metric_value(registry, "rollbook_connections_refused_total", reason=reason) or 0


def list_warnings(logs):
    return [(e["event"], e.get("reason"), e.get("port")) for e in logs if e["log_level"] == "warning"]


async def send_and_disconnect(registry, connect, port, data):
    raw = await connect(getattr(registry.server, f"{port}_port"), ssl=None)
    await raw.say(data)
    raw.writer.write_eof()
    await raw.closed()


@pytest.mark.parametrize("version", PROXY_HEADERS)
@pytest.mark.parametrize(
    ("tls", "settings"),
    [(False, {}), (True, {}), (True, {"tls_required": False})],
    ids=["plaintext", "TLS required", "TLS optional"],
    indirect=["tls"],
)
async def test_proxy_protocol_is_counted_each_time_and_logged_once(start, connect, port, version, settings):
    registry = await start(nacos_grpc=True, grpc_port=0, **settings)
    with capture_logs() as logs:
        for payload in (b"", PREFACE if port == "grpc" else HEALTH, make_client_hello()):
            await send_and_disconnect(registry, connect, port, PROXY_HEADERS[version] + payload)
    assert count_refusals(registry, "proxy_protocol") == 3
    assert list_warnings(logs) == [("wrong_protocol", "proxy_protocol", port)]


async def test_tls_on_a_plaintext_port_is_counted_each_time_and_logged_once(start, connect, port):
    registry = await start(nacos_grpc=True, grpc_port=0)
    with capture_logs() as logs:
        for _ in range(2):
            await send_and_disconnect(registry, connect, port, make_client_hello())
    assert count_refusals(registry, "unexpected_tls") == 2
    assert list_warnings(logs) == [("wrong_protocol", "unexpected_tls", port)]


@pytest.mark.parametrize("tls", [False, True], indirect=True)
async def test_tcp_checks_and_other_invalid_input_are_not_reported(start, connect, port):
    registry = await start(nacos_grpc=True, grpc_port=0)
    with capture_logs() as logs:
        for data in (b"", b"SSH-2.0-OpenSSH\r\n"):
            await send_and_disconnect(registry, connect, port, data)
    assert list_warnings(logs) == []
    assert count_refusals(registry, "proxy_protocol") == count_refusals(registry, "unexpected_tls") == 0


async def test_signature_later_in_a_connection_is_not_reported(start, connect, port):
    registry = await start(nacos_grpc=True, grpc_port=0)
    raw = await connect(getattr(registry.server, f"{port}_port"))
    await raw.say(PREFACE if port == "grpc" else HEALTH)
    await raw.reader.read(1)
    await raw.say(PROXY_HEADERS["v1"])
    await raw.closed()
    assert count_refusals(registry, "proxy_protocol") == 0

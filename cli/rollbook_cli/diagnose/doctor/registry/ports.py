"""The checks of ``rollbook doctor`` for a registry's ports and certificate.

They connect to each port with the protocol that real clients use, so they also detect firewall and TLS
problems.
"""

import asyncio
import socket
import ssl
import time
from typing import Final

lazy import aiohttp

from rollbook.errors import Problem
from rollbook.model import Entry
from rollbook.model.identifiers import DEFAULT_NAMESPACE, format_url_host
from rollbook_cli.connection.connection_errors import LOG_IN, explain_session_errors
from rollbook_cli.diagnose.doctor.findings import CERTIFICATE_WARNING_DAYS, Finding
from rollbook_cli.diagnose.doctor.server import CONNECT_TIMEOUT, Server, is_listening
from rollbook_common.api.rejections import PROBE_SERVICE
from rollbook_common.program.wording import format_count
lazy from rollbook.client import Client

_HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
_HTTP2_FRAME_HEADER_LENGTH: Final = 9
_HTTP2_SETTINGS: Final = 4

_UDP_ADVICE: Final = (
    "Allow UDP traffic from the registry's --udp-port to its clients. Only Nacos 1.x clients use UDP push, "
    "and they fall back to polling every 10 seconds."
)


async def check_certificate(server: Server) -> Finding:
    async with asyncio.timeout(CONNECT_TIMEOUT):
        _, writer = await asyncio.open_connection(server.host, server.port, ssl=server.tls)
    certificate = writer.get_extra_info("peercert")
    writer.close()
    days = (ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time()) / 86400
    detail = f"expires in {format_count(round(days), 'day')}"
    if days >= CERTIFICATE_WARNING_DAYS:
        return Finding("ok", "certificate", detail)
    advice = "Renew the certificate in --tls-certificate-file. The registry reloads it automatically."
    return Finding("warning", "certificate", detail, advice)


def _make_client(server: Server) -> Client:
    scheme = "rollbooks" if server.is_encrypted else "rollbook"
    # A saved login is sent only to its own address, which also accepts sessions.
    port = server.port if server.is_stored else server.session_port
    url = f"{scheme}://{format_url_host(server.host)}:{port}"
    return Client(
        url,
        namespace=DEFAULT_NAMESPACE,
        token=lambda: server.token or None,
        ssl=server.tls,
        http_port=server.port,
    )


async def check_sessions(server: Server) -> Finding:
    subject = f"sessions, {format_url_host(server.host)}:{server.session_port}"
    advice = (
        "Sidecars and the SDK require this port. If the registry uses a different port, specify it with "
        "--session-port."
    )
    if server.is_stored and not await is_listening(server.host, server.session_port):
        return Finding("error", subject, "the port does not accept connections", advice)
    causes = [("the connection timed out", "")]
    with explain_session_errors(server.url, lambda cause, step: causes.append((cause, step))):
        try:
            async with _make_client(server) as client, asyncio.timeout(CONNECT_TIMEOUT):
                await client.wait_connected()
        except TimeoutError:
            cause, step = causes[-1]
            # If the registry asked for credentials, the port is correct, so advise only logging in.
            return Finding("error", subject, cause, f"{LOG_IN}." if step == LOG_IN else advice)
    return Finding("ok", subject, "connected successfully")


async def check_udp(server: Server) -> Finding:
    """Subscribe like a Nacos 1.x client, register an instance, and wait for the resulting UDP push."""
    subject = "UDP"
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(2 * CONNECT_TIMEOUT):
            with await _open_udp_socket(server) as receiver:
                ip, port = receiver.getsockname()[:2]
                query = {"serviceName": PROBE_SERVICE, "udpPort": str(port), "clientIP": ip}
                agent = {"User-Agent": "Nacos-Java-Client:v1.4.8"}
                url = f"{server.url}/nacos/v1/ns/instance/list"
                async with server.http.get(url, params=query, headers=agent) as response:
                    if not response.ok:
                        return Finding(
                            "warning", subject, "the Nacos API rejected the subscription", _UDP_ADVICE
                        )
                entry = Entry(service=PROBE_SERVICE, ip=ip, port=port)
                async with _make_client(server) as client, client.register(entry):
                    await loop.sock_recv(receiver, 1 << 16)
    except TimeoutError:
        return Finding("warning", subject, "timed out waiting for a push notification", _UDP_ADVICE)
    except (Problem, aiohttp.ClientError, OSError) as error:
        return Finding("warning", subject, f"could not be checked: {error}", _UDP_ADVICE)
    return Finding("ok", subject, "push notifications for Nacos 1.x clients are working")


async def _open_udp_socket(server: Server) -> socket.socket:
    """Bind a UDP socket to the local address that this machine uses to reach the registry."""
    loop = asyncio.get_running_loop()
    family, kind, _, _, address = (await loop.getaddrinfo(server.host, server.port, type=socket.SOCK_DGRAM))[
        0
    ]
    with socket.socket(family, kind) as probe:
        probe.connect(address)  # This selects a route without sending any packets.
        own_address = probe.getsockname()[0]
    receiver = socket.socket(family, kind)
    receiver.settimeout(0)
    receiver.bind((own_address, 0))
    return receiver


async def check_grpc(server: Server) -> Finding:
    subject = f"Nacos gRPC, {format_url_host(server.host)}:{server.grpc_port}"
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            is_http2 = await _greet_grpc_port(server)
    except (OSError, TimeoutError, EOFError) as error:
        reason = str(error) or "no response"
    else:
        if is_http2:
            return Finding("ok", subject, "connected successfully")
        reason = "the server on this port does not support HTTP/2"
    advice = (
        "Only Nacos clients use this port. Enable it with the registry's --nacos-grpc flag, or specify a "
        "different port with --grpc-port."
    )
    return Finding("warning", subject, reason, advice)


async def _greet_grpc_port(server: Server) -> bool:
    tls = None
    if server.is_encrypted:
        tls = server.tls
        tls.set_alpn_protocols(["h2"])
    reader, writer = await asyncio.open_connection(server.host, server.grpc_port, ssl=tls)
    try:
        writer.write(_HTTP2_PREFACE)
        return (await reader.readexactly(_HTTP2_FRAME_HEADER_LENGTH))[3] == _HTTP2_SETTINGS
    finally:
        writer.close()

"""The server that ``rollbook doctor`` checks, and the settings for connecting to it."""

import asyncio
import ssl
from typing import Final
from urllib.parse import urlsplit

lazy import aiohttp

from rollbook.net.tls_context import make_verifying_context
from rollbook_cli.connection.api_client import ApiClient, parse_at_option

CONNECT_TIMEOUT: Final = 5.0

SESSION_PORT_OFFSET: Final = -1000
GRPC_PORT_OFFSET: Final = 1000


class Server:
    """The ports and credentials of one server. ``tls`` has the form of aiohttp's ``ssl`` argument."""

    def __init__(
        self,
        address: str,
        http: aiohttp.ClientSession,
        token: str,
        tls: ssl.SSLContext | bool,  # noqa: FBT001  # matches aiohttp's ssl argument
        *,
        is_stored: bool = False,
        session_port: int | None,
        grpc_port: int | None,
    ) -> None:
        self.url = parse_at_option(address)
        parts = urlsplit(self.url)
        self.host = parts.hostname or ""
        self.is_encrypted = parts.scheme == "https"
        self.port = parts.port or (443 if self.is_encrypted else 80)
        self.session_port = session_port or self.port + SESSION_PORT_OFFSET
        self.grpc_port = grpc_port or self.port + GRPC_PORT_OFFSET
        self.http = http
        self.token = token
        self.tls = tls if isinstance(tls, ssl.SSLContext) else make_verifying_context()
        self.is_stored = is_stored
        self.api = ApiClient(self.url, http, token, is_stored=is_stored)


async def is_listening(host: str | None, port: int | None) -> bool:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT):
            _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True

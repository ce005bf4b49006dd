"""Detects a ``--remote`` address that leads back to the local registry.

Such a bridge would turn configurations into read-only copies of themselves. Addresses cannot reveal the
mistake, because a registry has many names, so this module compares the random boot IDs of the replicas.
"""

import asyncio
import contextlib
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from rollbook.errors import bad_value
from rollbook.net.registry_address import guess_http_urls, make_authorization_header, make_http_url
from rollbook.net.tls_context import choose_system_context
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.api.cluster_view import ClusterView
from rollbook_common.files.text_encoding import read_token_file
from rollbook_common.net.tls import make_tls_context_factory

TIMEOUT: Final = aiohttp.ClientTimeout(total=3)


async def check_sides_differ(settings: BridgeSettings, session_url: str) -> None:
    """Raise ``bad_value`` if a remote address belongs to the registry that serves ``session_url``."""
    if settings.namespace_map.keys().isdisjoint(settings.namespace_map.values()):
        return  # Copying between different namespaces of one registry is safe.
    port = settings.registry_http_port
    urls = [make_http_url(session_url, port)] if port else guess_http_urls(session_url)
    remote = await fetch_remote_boot_ids(settings)
    if not any(remote):
        return
    for url in urls:
        if local := await _fetch_boot_ids(url, settings.registry_ca, settings.token_file):
            break
    for address, boot_ids in zip(settings.remote, remote, strict=True):
        if boot_ids & local:
            raise bad_value("--remote", address, "another registry, but it is the same one as --registry")


async def fetch_remote_boot_ids(settings: BridgeSettings) -> list[set[str]]:
    """Return the boot IDs behind each remote address. Only Rollbook has them."""
    ca, credentials = str(settings.remote_ca_file or ""), settings.remote_credentials_file
    urls = [address._replace(path="").url for address in settings.remote_addresses]
    return await asyncio.gather(*(_fetch_boot_ids(url, ca, credentials) for url in urls))


async def _fetch_boot_ids(url: str, ca: str, token_file: Path | None) -> set[str]:
    """Return the boot IDs of a registry's replicas, or nothing if it is unreachable or is not Rollbook."""
    tls = make_tls_context_factory(ca, "the CA file")
    with contextlib.suppress(aiohttp.ClientError, OSError, ValueError, msgspec.DecodeError):
        token = read_token_file(token_file) if token_file else ""
        async with (
            aiohttp.ClientSession(timeout=TIMEOUT, raise_for_status=True) as http,
            http.get(
                f"{url}/cluster",
                headers={"Authorization": make_authorization_header(token)} if token else {},
                ssl=tls() if tls else choose_system_context(url),
                allow_redirects=False,
            ) as response,
        ):
            view = msgspec.json.decode(await response.read(), type=ClusterView)
        return {view.boot, *(member.boot for member in view.members)} - {""}
    return set()

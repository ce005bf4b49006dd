"""Creates the authenticator for the native API and sessions, according to ``--auth``."""

import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import structlog

from rollbook_common.files.durable_files import ReplaceableFile
from rollbook_registry.auth.authenticator import Authenticator
from rollbook_registry.auth.core.settings import AuthSettings
from rollbook_registry.auth.logins import LoginService
lazy from rollbook_registry.auth.api_server_client import ApiServerClient
lazy from rollbook_registry.auth.pod_addresses import PodAddressLookup
lazy from rollbook_registry.auth.service_account_tokens import ServiceAccountAuthenticator

log = structlog.get_logger("rollbook.registry")

ISSUER_KEYS_FILE: Final = "issuer-keys.json"


@contextlib.asynccontextmanager
async def open_authenticator(
    settings: AuthSettings, data_dir: Path, logins: LoginService, kube_api: ApiServerClient | None = None
) -> AsyncIterator[Authenticator | None]:
    """Yield the configured authenticator, or ``None`` if authentication is off."""
    if settings.auth == "users":
        yield Authenticator(logins)
        return
    if not settings.needs_identity:
        if settings.nacos_auth:
            log.warning(
                "native_api_open",
                setting="--nacos-auth",
                effect=(
                    "Nacos clients must log in, but anyone can read and change all instances through the "
                    "native API and sessions (--auth none)"
                ),
                remedy="set --auth users to require a login for the native API and sessions too",
            )
        yield None
        return
    async with kube_api or ApiServerClient.in_cluster() as api:
        accounts = ServiceAccountAuthenticator(
            api,
            audience=settings.audience,
            accounts=settings.privileged_accounts,
            wall=time.time,
            clock=time.monotonic,
            storage=ReplaceableFile(data_dir / ISSUER_KEYS_FILE),
        )
        pod_addresses = PodAddressLookup(api)
        try:
            yield Authenticator(logins, accounts, pod_addresses, api)
        finally:
            pod_addresses.close()
            await accounts.close()

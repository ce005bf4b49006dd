"""A minimal Kubernetes API client.

The registry only verifies tokens, pod addresses, and namespaces, which does not justify a dependency on the
``kubernetes`` package. That package alone needs more memory than a registry with 10,000 instances.
"""

import json
import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self

import aiohttp

from rollbook import __version__
from rollbook.model.identifiers import format_url_host
from rollbook.net.tls_context import make_verifying_context
from rollbook_common.kubernetes.service_account import SERVICE_ACCOUNT_DIR, TokenFile


class ApiServerError(Exception):
    """An error response from the API server. The message includes the reason, such as ``Forbidden``."""


class ApiServerClient:
    """An API server client, used as an async context manager. Error responses raise `ApiServerError`."""

    def __init__(
        self,
        base_url: str,
        *,
        ssl_context: ssl.SSLContext | None,
        token_file: Path | None = None,
        token: str = "",
    ) -> None:
        self._base_url = base_url
        self._ssl_context = ssl_context
        self._token_file = None if token_file is None else TokenFile(token_file)
        self._token = token
        self._http: aiohttp.ClientSession | None = None

    @classmethod
    def in_cluster(cls) -> Self:
        """Create a client that uses the pod's service account. Raise `LookupError` if there is none."""
        host = os.environ.get("KUBERNETES_SERVICE_HOST")
        token = SERVICE_ACCOUNT_DIR / "token"
        if not host or not token.exists():
            raise LookupError(
                f"not running in a Kubernetes cluster: KUBERNETES_SERVICE_HOST or {token} is missing"
            )
        port = os.environ.get("KUBERNETES_SERVICE_PORT", "443")
        return cls(
            f"https://{format_url_host(host)}:{port}",
            ssl_context=make_verifying_context(cafile=str(SERVICE_ACCOUNT_DIR / "ca.crt")),
            token_file=token,
        )

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._ssl_context or True),
            headers={"User-Agent": f"rollbook-registry/{__version__}"},
        )
        return self

    async def __aexit__(self, *exc: object) -> None:
        if self._http is not None:
            await self._http.close()

    async def get(self, path: str, *, accept: str = "application/json") -> Any:
        return await self._request("GET", path, headers={"Accept": accept})

    async def post(self, path: str, body: Mapping[str, Any], *, timeout: float) -> Any:
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        return await self._request(
            "POST",
            path,
            headers=headers,
            data=json.dumps(body).encode(),
            timeout=aiohttp.ClientTimeout(total=timeout),
        )

    async def _request(self, method: str, path: str, *, headers: Mapping[str, str], **options: Any) -> Any:
        if self._http is None:
            raise RuntimeError("use ApiServerClient as an async context manager")
        token = self._token if self._token_file is None else self._token_file.read_token()
        authorization = {"Authorization": f"Bearer {token}"} if token else {}
        async with self._http.request(
            method, self._base_url + path, headers={**headers, **authorization}, **options
        ) as response:
            text = await response.text()
            if response.ok:
                return json.loads(text)
        try:
            status = json.loads(text)
            detail = f"{status.get('reason', '')}: {status.get('message', '')}"
        except ValueError, AttributeError:
            detail = f"{response.reason}: {text[:200]}"
        raise ApiServerError(f"{response.status} {detail}")

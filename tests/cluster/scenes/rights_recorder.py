"""A proxy before the API server that records requests as RBAC rights."""

from __future__ import annotations

import base64
import collections
import contextlib
import re
import ssl
from typing import TYPE_CHECKING, NamedTuple, Self

import aiohttp
import yaml
from aiohttp import web

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

VERBS = {"POST": "create", "PUT": "update", "PATCH": "patch", "DELETE": "delete"}
_PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)(?:/namespaces/[^/]+(?=/[^/]))?"
    r"/(?P<resource>[^/]+)(?:/(?P<name>[^/]+)(?:/(?P<sub>[^/]+))?)?"
)


class Right(NamedTuple):
    """One verb for one kind of resource."""

    verb: str
    group: str
    resource: str

    @property
    def refusal(self) -> str:
        """Return the API server's error for an account without this right."""
        return f'cannot {self.verb} resource "{self.resource}" in API group "{self.group}"'


def right_of(method: str, path: str, query: Mapping[str, str]) -> Right | None:
    """Return the right that a request needs; ``None`` if everyone has it, as for discovery."""
    found = _PATH.fullmatch(path)
    if found is None:
        return None
    verb = VERBS.get(method) or ("get" if found["name"] else "list")
    if method == "GET" and query.get("watch") in {"true", "1"}:
        verb = "watch"
    resource = found["resource"] + (f"/{found['sub']}" if found["sub"] else "")
    return Right(verb, found["group"] or "", resource)


class Recorder:
    """Forwards requests to the API server until the ``async with`` block ends.

    Args:
        kubeconfig: for the API server; its account does not matter.
    """

    def __init__(self, kubeconfig: Path) -> None:
        config = yaml.safe_load(kubeconfig.read_text())
        cluster = config["clusters"][0]["cluster"]
        self._server = cluster["server"]
        pem = base64.b64decode(cluster.get("certificate-authority-data", "")).decode()
        self._trusting = ssl.create_default_context(
            cafile=cluster.get("certificate-authority"), cadata=pem or None
        )
        self.used: set[Right] = set()
        self.refused: set[Right] = set()
        self.requested: collections.Counter[Right | None] = collections.Counter()
        """The number of requests that needed each right."""
        self.hidden = ""
        """Paths with this prefix are answered 403."""
        self.withheld: set[Right] = set()
        """These rights are refused, as if no role granted them."""

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._trusting, limit=0), auto_decompress=False
        )
        app = web.Application(client_max_size=1 << 24)
        app.router.add_route("*", "/{path:.*}", self._pass_on)
        self._runner = web.AppRunner(app, shutdown_timeout=1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._runner.cleanup()
        await self._http.close()

    async def _pass_on(self, request: web.Request) -> web.StreamResponse:
        if self.hidden and request.path.startswith(self.hidden):
            return _refuse("hidden")
        right = right_of(request.method, request.path, request.query)
        self.requested[right] += 1
        if right in self.withheld:
            return _refuse(right.refusal)
        headers = {k: v for k, v in request.headers.items() if k.lower() not in {"host", "accept-encoding"}}
        headers["Accept-Encoding"] = "identity"  # the API server would compress large responses
        async with self._http.request(
            request.method,
            self._server + request.path_qs,
            headers=headers,
            data=await request.read() or None,
            timeout=aiohttp.ClientTimeout(total=None, connect=10),
        ) as answer:
            if right is not None:
                (self.refused if answer.status == 403 else self.used).add(right)
            response = web.StreamResponse(status=answer.status)
            response.content_type = answer.content_type
            await response.prepare(request)
            with contextlib.suppress(aiohttp.ClientError, ConnectionError):
                async for chunk in answer.content.iter_any():
                    await response.write(chunk)
            return response

    def kubeconfig(self, path: Path, token: str) -> Path:
        """Write a kubeconfig for this proxy with an account's token."""
        config = {
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "k", "user": "u"}}],
            "clusters": [{"name": "k", "cluster": {"server": self.url}}],
            "users": [{"name": "u", "user": {"token": token}}],
        }
        path.write_text(yaml.safe_dump(config))
        return path


def _refuse(message: str) -> web.Response:
    return web.json_response({"reason": "Forbidden", "message": message, "code": 403}, status=403)

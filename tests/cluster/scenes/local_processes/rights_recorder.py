"""An API server proxy that records the RBAC permission that each request requires."""

import base64
import collections
import contextlib
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple, Self

import aiohttp
import yaml
from aiohttp import web

VERBS = {"POST": "create", "PUT": "update", "PATCH": "patch", "DELETE": "delete"}
_PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)(?:/namespaces/[^/]+(?=/[^/]))?"
    r"/(?P<resource>[^/]+)(?:/(?P<name>[^/]+)(?:/(?P<sub>[^/]+))?)?"
)


class Permission(NamedTuple):
    """One verb for one kind of resource."""

    verb: str
    group: str
    resource: str

    @property
    def denial_message(self) -> str:
        """The API server's error message for an account that lacks this permission."""
        return f'cannot {self.verb} resource "{self.resource}" in API group "{self.group}"'


def required_permission(method: str, path: str, query: Mapping[str, str]) -> Permission | None:
    """Return the permission that a request requires, or ``None`` for non-resource requests."""
    found = _PATH.fullmatch(path)
    if found is None:
        return None
    verb = VERBS.get(method) or ("get" if found["name"] else "list")
    if method == "GET" and query.get("watch") in {"true", "1"}:
        verb = "watch"
    resource = found["resource"] + (f"/{found['sub']}" if found["sub"] else "")
    return Permission(verb, found["group"] or "", resource)


class Recorder:
    """An async context manager that proxies the API server named in `kubeconfig`.

    Requests keep their own credentials. The user in `kubeconfig` is ignored.
    """

    def __init__(self, kubeconfig: Path) -> None:
        config = yaml.safe_load(kubeconfig.read_text())
        cluster = config["clusters"][0]["cluster"]
        self._server = cluster["server"]
        pem = base64.b64decode(cluster.get("certificate-authority-data", "")).decode()
        self._ssl_context = ssl.create_default_context(
            cafile=cluster.get("certificate-authority"), cadata=pem or None
        )
        self.used: set[Permission] = set()
        self.denied: set[Permission] = set()
        self.requested: collections.Counter[Permission | None] = collections.Counter()
        """The number of requests that required each permission."""
        self.hidden = ""
        """Requests for paths with this prefix receive a 403 response."""
        self.withheld: set[Permission] = set()
        """Permissions to deny as if no role granted them."""

    async def __aenter__(self) -> Self:
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=self._ssl_context, limit=0), auto_decompress=False
        )
        app = web.Application(client_max_size=1 << 24)
        app.router.add_route("*", "/{path:.*}", self._forward)
        self._runner = web.AppRunner(app, shutdown_timeout=1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", 0)
        await site.start()
        self.url = f"http://127.0.0.1:{self._runner.addresses[0][1]}"
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._runner.cleanup()
        await self._http.close()

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        if self.hidden and request.path.startswith(self.hidden):
            return _forbidden("hidden")
        permission = required_permission(request.method, request.path, request.query)
        self.requested[permission] += 1
        if permission in self.withheld:
            return _forbidden(permission.denial_message)
        headers = {k: v for k, v in request.headers.items() if k.lower() not in {"host", "accept-encoding"}}
        headers["Accept-Encoding"] = "identity"  # the API server would compress large responses
        async with self._http.request(
            request.method,
            self._server + request.path_qs,
            headers=headers,
            data=await request.read() or None,
            timeout=aiohttp.ClientTimeout(total=None, connect=10),
        ) as answer:
            if permission is not None:
                (self.denied if answer.status == 403 else self.used).add(permission)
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


def _forbidden(message: str) -> web.Response:
    return web.json_response({"reason": "Forbidden", "message": message, "code": 403}, status=403)

"""Opens the lookup port and the hooks port, and passes their requests to the APIs."""

from collections.abc import Collection
from typing import Final

lazy from aiohttp import web

from rollbook_common.net.http_fast_path import FastPathRequest
from rollbook_sidecar.api.kubelet_hooks import DRAIN_SECRET_HEADER, HookApi
from rollbook_sidecar.api.service_lookups import LookupApi
from rollbook_sidecar.transport.http_responses import PendingResponse
from rollbook_sidecar.transport.http_server import SidecarHttpServer
lazy from rollbook_sidecar.transport.aiohttp_server import RequestProxy

MAX_HOOKS_CONNECTIONS: Final = 100
"""Connection limit for the hooks port, which any pod in the Kubernetes cluster may be able to reach."""


class _LookupRequestHandler:
    def __init__(self, lookup_api: LookupApi, proxy: RequestProxy | None) -> None:
        self._lookup_api = lookup_api
        self.proxy = proxy

    def handle_fast_request(self, method: str, target: str, request: FastPathRequest, /) -> PendingResponse:
        head = request.head
        return self._lookup_api.handle_lookup(
            method, target, if_none_match=head.if_none_match, accept=head.accept, body=request.body
        )

    def handle_aiohttp_request(self, request: web.BaseRequest, body: bytes, /) -> PendingResponse:
        return self._lookup_api.handle_lookup(
            request.method,
            request.raw_path,
            if_none_match=request.headers.get("If-None-Match", ""),
            accept=_join_accept_headers(request),
            body=body,
        )


class _HookRequestHandler:
    proxy: RequestProxy | None = None

    def __init__(self, hook_api: HookApi) -> None:
        self._hook_api = hook_api

    def handle_fast_request(self, method: str, target: str, request: FastPathRequest, /) -> PendingResponse:
        head = request.head
        return self._hook_api.handle_hook(method, target, secret=head.extra_header, accept=head.accept)

    def handle_aiohttp_request(self, request: web.BaseRequest, _: bytes, /) -> PendingResponse:
        return self._hook_api.handle_hook(
            request.method,
            request.raw_path,
            secret=request.headers.get(DRAIN_SECRET_HEADER, ""),
            accept=_join_accept_headers(request),
        )


def _join_accept_headers(request: web.BaseRequest) -> str:
    return ",".join(request.headers.getall("Accept", ()))


async def serve_lookups(
    lookup_api: LookupApi,
    proxy: RequestProxy | None,
    *,
    host: str,
    port: int,
    allowed_hosts: Collection[str] = (),
) -> SidecarHttpServer:
    server = SidecarHttpServer(_LookupRequestHandler(lookup_api, proxy), allowed_hosts)
    await server.listen_on(host, port, "--lookup-port")
    return server


async def serve_hooks(
    hook_api: HookApi, *, host: str, port: int, allowed_hosts: Collection[str] = ()
) -> SidecarHttpServer:
    server = SidecarHttpServer(
        _HookRequestHandler(hook_api),
        # Browser checks are unnecessary when a secret is required, because no web page knows it.
        allowed_hosts if hook_api.is_unauthenticated else None,
        extra_header=DRAIN_SECRET_HEADER,
        max_connections=MAX_HOOKS_CONNECTIONS,
    )
    await server.listen_on(host, port, "--hooks-port")
    return server

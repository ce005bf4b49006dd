"""An HTTP/1.1 proxy that forwards the application's requests to instances of other services.

``core.request_target`` determines the service, and ``retries_and_hedging`` sends the request with retries and
hedging. ``replayable_request`` and ``response_relay`` carry the messages in each direction, over connections
from ``connection_pool``.

Most sidecars never proxy a request, so the submodules are imported only when the first one arrives.
"""

import time
from collections.abc import Awaitable
from typing import Final

lazy from aiohttp import web

from rollbook_sidecar.discovery.cache import ServiceCache
from rollbook_sidecar.discovery.other_namespaces import split_namespace
from rollbook_sidecar.metrics import SidecarMetrics
from rollbook_sidecar.settings import SidecarSettings
lazy from rollbook_sidecar.proxy.retries_and_hedging import ProxyHandler

PROXY_PATH_PREFIX: Final = "/proxy/"


class Proxy:
    def __init__(self, settings: SidecarSettings, cache: ServiceCache, metrics: SidecarMetrics) -> None:
        self._settings = settings
        self._cache = cache
        self._metrics = metrics
        self._handler: ProxyHandler | None = None

    @staticmethod
    def is_proxy_request(target: str) -> bool:
        # A client that is configured to use an HTTP proxy sends an absolute URL instead of a path.
        return split_namespace(target)[1].startswith(PROXY_PATH_PREFIX) or not target.startswith("/")

    def __call__(self, request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
        if self._handler is None:
            self._handler = ProxyHandler(
                self._settings, self._cache, self._metrics.collector_registry, time.monotonic
            )
        return self._handler(request)

    def close(self) -> None:
        if self._handler is not None:
            self._handler.close()

"""Routes for Prometheus metrics and for the liveness and readiness probes."""

from collections.abc import Callable
from typing import Final

from aiohttp import web

from rollbook_registry.api.declarations.api_request import ApiRequest
from rollbook_registry.api.declarations.route_types import TEXT, ParameterValues, ResponseSpec, route
from rollbook_registry.api.serving.prometheus_formats import make_metrics_response
from rollbook_registry.runtime.availability import Availability
from rollbook_registry.runtime.metrics import MetricsRegistry
lazy from rollbook_registry.replication.replicator import Replication

_METRICS: Final = ResponseSpec(
    status=200, description="Metrics in the Prometheus text format.", type=str, content_type=TEXT
)
_HEALTHY: Final = ResponseSpec(status=200, description="The check passed.", type=str, content_type=TEXT)
_UNHEALTHY: Final = ResponseSpec(
    status=503, description="The check failed. The body contains the reason.", type=str, content_type=TEXT
)


class MonitoringApi:
    def __init__(
        self,
        metrics: MetricsRegistry,
        availability: Availability,
        replication: Replication | None,
        *,
        is_healthy: Callable[[], bool],
    ) -> None:
        self._metrics = metrics
        self._availability = availability
        self._replication = replication
        self._is_healthy = is_healthy

    @route("GET", "/metrics", _METRICS, ignores_unknown_parameters=True)
    async def metrics(self, request: ApiRequest, _: ParameterValues) -> web.Response:
        """Get the registry's Prometheus metrics.

        The response uses the OpenMetrics format if the `Accept` header requests it.
        """
        return make_metrics_response(self._metrics, request.http)

    @route("GET", "/healthz", _HEALTHY, _UNHEALTHY, ignores_unknown_parameters=True)
    async def healthz(self, _: ApiRequest, __: ParameterValues) -> web.Response:
        """Check whether the registry's background tasks are running (liveness probe)."""
        # A stopped task, such as lease expiry, can be recovered only by restarting the registry.
        if not self._is_healthy():
            return web.Response(status=503, text="a background task has stopped; see the registry's log\n")
        return web.Response(text="ok\n")

    @route("GET", "/readyz", _HEALTHY, _UNHEALTHY, ignores_unknown_parameters=True)
    async def readyz(self, request: ApiRequest, values: ParameterValues) -> web.Response:
        """Check whether the registry has loaded its data and is serving clients (readiness probe)."""
        availability = self._availability
        if self._replication is not None and availability.store_reason is None:
            readiness = self._replication.readiness()
            if not readiness.ready:
                return web.Response(status=503, text=f"not ready: {readiness.reason.value}\n")
        if availability.reason is not None:
            text = f"not ready: {availability.reason.value}; the registry {availability.description}\n"
            return web.Response(status=503, text=text)
        return await self.healthz(request, values)

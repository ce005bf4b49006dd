"""HTTP server for ``/healthz``, ``/readyz``, and ``/metrics``, used by the operator, webhook, and bridge."""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

from aiohttp import web
lazy from prometheus_client import CollectorRegistry

from rollbook_common.program.metrics_format import encode_metrics


def create_health_app(
    collector: CollectorRegistry,
    *,
    health_details: Callable[[], Mapping[str, Any]],
    readiness_conditions: Callable[[], Mapping[str, bool]],
) -> web.Application:
    """Create the aiohttp application. ``/readyz`` returns 503 unless every readiness condition is true."""

    async def healthz(_: web.Request) -> web.Response:
        return web.json_response({"status": "ok", **health_details()})

    async def readyz(_: web.Request) -> web.Response:
        conditions = dict(readiness_conditions())
        return web.json_response(conditions, status=200 if all(conditions.values()) else 503)

    async def metrics(request: web.Request) -> web.Response:
        body, content_type = encode_metrics(collector, ",".join(request.headers.getall("Accept", ())))
        return web.Response(body=body, headers={"Content-Type": content_type})

    app = web.Application()
    app.router.add_get("/healthz", healthz)
    app.router.add_get("/readyz", readyz)
    app.router.add_get("/metrics", metrics)
    return app


@contextlib.asynccontextmanager
async def serve_app(
    app: web.Application, *, port: int, host: str | None = None, **site: Any
) -> AsyncIterator[int]:
    """Serve an application for the duration of the context, and yield the port that it listens on."""
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port, **site).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()

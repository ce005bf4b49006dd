"""Tests content negotiation on the ``/metrics`` endpoints."""

import aiohttp
import pytest
from prometheus_client import CollectorRegistry, Counter
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from rollbook_common.program.health_server import create_health_app, serve_app
from rollbook_common.program.metrics_format import encode_metrics

OPEN = "application/openmetrics-text"
PLAIN = "text/plain; version=0.0.4"
PROMETHEUS = (
    "application/openmetrics-text;version=1.0.0;q=0.5,application/openmetrics-text;version=0.0.1;q=0.4,"
    "text/plain;version=0.0.4;q=0.3,*/*;q=0.2"
)


@pytest.fixture
def collector():
    registry = CollectorRegistry()
    Counter("asked", "Questions.", registry=registry).inc()
    return registry


@pytest.mark.parametrize(
    ("accept", "media"),
    [
        ("", PLAIN),
        ("*/*", PLAIN),
        ("text/plain", PLAIN),
        (OPEN, OPEN),
        (PROMETHEUS, OPEN),
        (f"{OPEN};version=new", PLAIN),
        ("text/plain;version=\u00e9", PLAIN),
    ],
)
def test_format_follows_the_accept_header(collector, accept, media):
    body, content_type = encode_metrics(collector, accept)
    assert content_type.startswith(media)
    assert body.endswith(b"# EOF\n") is (media == OPEN)
    assert b"asked_total 1.0" in body


async def test_operator_and_webhook_use_the_same_format(collector):
    app = create_health_app(collector, health_details=dict, readiness_conditions=dict)
    async with serve_app(app, port=0, host="127.0.0.1") as port, aiohttp.ClientSession() as session:
        for accept, media in [(PROMETHEUS, OPEN), ("*/*", PLAIN)]:
            url = f"http://127.0.0.1:{port}/metrics"
            async with session.get(url, headers={"Accept": accept}) as response:
                assert response.headers["Content-Type"].startswith(media)
                if media == OPEN:
                    assert list(text_string_to_metric_families(await response.text()))

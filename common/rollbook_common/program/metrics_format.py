"""Encodes metrics in the Prometheus text format or as OpenMetrics, depending on the ``Accept`` header."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


def encode_metrics(registry: CollectorRegistry, accept: str) -> tuple[bytes, str]:
    # Import lazily, because the library is optional and the sidecar does not need it until the first scrape.
    from prometheus_client.exposition import choose_encoder  # noqa: PLC0415

    try:
        encode, content_type = choose_encoder(accept)
    except TypeError, ValueError:
        # choose_encoder() fails if the Accept header contains a non-numeric version.
        encode, content_type = choose_encoder("")
    return encode(registry), content_type

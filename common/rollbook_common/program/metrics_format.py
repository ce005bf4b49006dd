"""Encodes metrics in the Prometheus text format or as OpenMetrics, depending on the ``Accept`` header."""

lazy from prometheus_client import CollectorRegistry
lazy from prometheus_client.exposition import choose_encoder


def encode_metrics(registry: CollectorRegistry, accept: str) -> tuple[bytes, str]:
    try:
        encode, content_type = choose_encoder(accept)
    except TypeError, ValueError:
        # choose_encoder() fails if the Accept header contains a non-numeric version.
        encode, content_type = choose_encoder("")
    return encode(registry), content_type

"""The formats in which the native API and the Nacos API serve metrics and targets to Prometheus."""

import re
from collections.abc import Mapping
from typing import Final

import msgspec
from aiohttp import web

from rollbook_common.program.metrics_format import encode_metrics
from rollbook_registry.runtime.metrics import MetricsRegistry

LABEL_PREFIX: Final = "__meta_rollbook_"
METADATA_LABEL_PREFIX: Final = f"{LABEL_PREFIX}metadata_"

_INVALID_LABEL_CHARACTER = re.compile(r"[^a-zA-Z0-9_]")


class TargetGroup(msgspec.Struct, kw_only=True):
    targets: list[str]
    labels: dict[str, str]


def make_label_name(key: str) -> str:
    return _INVALID_LABEL_CHARACTER.sub("_", key)


def make_metadata_labels(
    metadata: Mapping[str, str], *, prefix: str = METADATA_LABEL_PREFIX
) -> dict[str, str]:
    """Convert metadata to labels, replacing invalid characters in the keys with ``_``.

    If several keys map to the same label, a key that needed no replacements takes precedence. Otherwise, the
    first key in sorted order is used.
    """
    labels: dict[str, str] = {}
    for key in sorted(metadata, key=lambda k: (make_label_name(k) != k, k)):
        labels.setdefault(prefix + make_label_name(key), metadata[key])
    return labels


def make_metrics_response(metrics: MetricsRegistry, request: web.Request) -> web.Response:
    body, content_type = encode_metrics(metrics, ",".join(request.headers.getall("Accept", ())))
    return web.Response(body=body, headers={"Content-Type": content_type})

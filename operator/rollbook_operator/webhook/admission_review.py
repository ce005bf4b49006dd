"""Handles AdmissionReview requests from the API server.

A pod is rejected only for a mistake in its own annotations or mounts. Other problems are returned as
admission warnings, so that a fault in the webhook cannot prevent pods from being created.
"""

import base64
import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import structlog
from aiohttp import web
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from rollbook.errors import PROBLEM_CONTENT_TYPE, Problem, bad_value
from rollbook.model.limits import MAX_BODY_BYTES
from rollbook_common.settings.parsing import parse_duration
from rollbook_operator.webhook.core import sidecar_resources
from rollbook_operator.webhook.core.backup_claim import review_claim_update
from rollbook_operator.webhook.core.injection import (
    InjectedSidecarSettings,
    Injection,
    inject_sidecar,
    record_notes,
)
from rollbook_operator.webhook.core.nested_mounts import MountConflictError
from rollbook_operator.webhook.core.sidecar_resources import ResourcePolicies
from rollbook_operator.webhook.custom_dns import LOOKUP_TIMEOUT, add_host_aliases

log = structlog.get_logger("rollbook.webhook")

MUTATE_PATH: Final = "/mutate"
ADMISSION_API_VERSION: Final = "admission.k8s.io/v1"
MAX_REVIEW_BYTES: Final = 4 * MAX_BODY_BYTES

MAX_INJECTED_BYTES: Final = 1_400_000
"""Maximum size of a review for which a sidecar is injected.

etcd limits objects to 1.5 MiB, and adding a sidecar could push a larger pod over that limit.
"""

TOO_LARGE_WARNING: Final = (
    "rollbook: sidecar not injected: adding it could exceed the Kubernetes object size limit"
)

MAX_WARNING_CHARS: Final = 250
"""Maximum length of a warning. The API server truncates warnings after 256 characters."""


class WebhookMetrics:
    def __init__(self) -> None:
        self.collector = CollectorRegistry()
        self.reviews = Counter(
            "rollbook_webhook_reviews_total",
            "Admission reviews, by outcome",
            ["reason"],
            registry=self.collector,
        )
        self.seconds = Histogram(
            "rollbook_webhook_review_seconds",
            "Time taken to process an admission review",
            buckets=(0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.1, 1),
            registry=self.collector,
        )
        self.expiry = Gauge(
            "rollbook_webhook_certificate_expiry_timestamp_seconds",
            "Unix time at which the serving certificate expires",
            registry=self.collector,
        )


def create_webhook_app(
    get_settings: Callable[[], InjectedSidecarSettings],
    metrics: WebhookMetrics,
    make_secret: Callable[[], str],
    get_policies: Callable[[str], ResourcePolicies],
) -> web.Application:
    async def mutate(request: web.Request) -> web.Response:
        start = time.perf_counter()
        body = await request.read()
        try:
            review = parse_admission_review(body)
        except Problem as problem:
            metrics.reviews.labels("bad_request").inc()
            details = msgspec.json.encode(problem.details())
            return web.Response(body=details, status=problem.status, content_type=PROBLEM_CONTENT_TYPE)
        if (review.get("kind") or {}).get("kind") == "PersistentVolumeClaim":
            result = review_claim_update(review.get("oldObject") or {}, review.get("object") or {})
        elif len(body) > MAX_INJECTED_BYTES:
            result = Injection(patch=[], warnings=[TOO_LARGE_WARNING], reason="too_large")
        else:
            known = get_policies(review.get("namespace", ""))
            result = review_pod(review, get_settings(), make_secret(), known)
        metrics.reviews.labels(result.reason).inc()
        metrics.seconds.observe(time.perf_counter() - start)
        log.info(
            "reviewed",
            reason=result.reason,
            namespace=review.get("namespace", ""),
            name=review.get("name")
            or ((review.get("object") or {}).get("metadata") or {}).get("generateName"),
            dry_run=bool(review.get("dryRun")),
        )
        result = await add_host_aliases(
            review.get("object") or {}, result, get_settings().registry, timeout=lookup_timeout(request.query)
        )
        result = record_notes(review.get("object") or {}, result)
        response = web.json_response(make_review_response(str(review["uid"]), result))
        # The API server would keep using this connection while the pod terminates. Pods that are created just
        # after an upgrade would then receive the previous settings, and keep them for as long as they run.
        response.force_close()
        return response

    app = web.Application(client_max_size=MAX_REVIEW_BYTES)
    app.router.add_post(MUTATE_PATH, mutate)
    return app


def lookup_timeout(query: Mapping[str, str]) -> float:
    """Return the DNS lookup timeout, which is half the timeout that the API server passes in the URL."""
    try:
        return parse_duration(query["timeout"]) / 2
    except KeyError, ValueError:
        return LOOKUP_TIMEOUT


def parse_admission_review(body: bytes) -> dict[str, Any]:
    try:
        review = json.loads(body)
    except ValueError:
        raise bad_value(
            "body", body[:40].decode(errors="replace"), "a JSON-encoded AdmissionReview"
        ) from None
    if not isinstance(review, dict) or review.get("apiVersion") != ADMISSION_API_VERSION:
        shown = review.get("apiVersion") if isinstance(review, dict) else review
        raise bad_value("apiVersion", shown, ADMISSION_API_VERSION)
    request = review.get("request")
    if not isinstance(request, dict):
        raise bad_value("request", request, "an object")
    if not isinstance(request.get("uid"), str) or not request["uid"]:
        raise bad_value("request.uid", request.get("uid"), "a non-empty string")
    return request


def review_pod(
    request: Mapping[str, Any],
    settings: InjectedSidecarSettings,
    drain_secret: str,
    policies: ResourcePolicies = sidecar_resources.UNKNOWN_POLICIES,
) -> Injection:
    """Compute the injection for a review. An unexpected error produces a warning instead of a rejection."""
    pod = request.get("object")
    kind = (request.get("kind") or {}).get("kind")
    if request.get("operation") != "CREATE" or kind != "Pod" or not isinstance(pod, dict):
        return Injection(patch=[], warnings=[], reason="not_a_new_pod")
    try:
        return inject_sidecar(pod, settings, drain_secret, request.get("namespace", ""), policies)
    except MountConflictError as error:
        return Injection(patch=[], warnings=[], reason="mount_conflict", denial=str(error))
    except Exception:
        log.exception("injection_failed", namespace=request.get("namespace", ""))
        return Injection(
            patch=[],
            warnings=["rollbook: sidecar not injected: internal error; check the webhook's logs"],
            reason="failed",
        )


def make_review_response(uid: str, injection: Injection) -> dict[str, Any]:
    response: dict[str, Any] = {"uid": uid, "allowed": not injection.denial}
    if injection.denial:
        response["status"] = {"code": 400, "message": injection.denial}
    if injection.patch:
        response["patchType"] = "JSONPatch"
        response["patch"] = base64.b64encode(json.dumps(injection.patch).encode()).decode()
    if injection.warnings:
        response["warnings"] = [
            text if len(text) <= MAX_WARNING_CHARS else f"{text[: MAX_WARNING_CHARS - 1]}…"
            for text in injection.warnings
        ]
    return {"apiVersion": ADMISSION_API_VERSION, "kind": "AdmissionReview", "response": response}

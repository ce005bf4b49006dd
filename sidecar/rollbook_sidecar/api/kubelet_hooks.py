"""The endpoints that the kubelet calls on the pod IP: the startup probe and the preStop hooks.

Other pods can reach this port, so the preStop hooks require a per-pod secret. The port also serves
``/metrics`` if ``--hooks-metrics`` is set.
"""

import hashlib
import hmac
from collections.abc import Callable
from typing import Final

from rollbook.errors import Problem
from rollbook_sidecar.lifecycle.drain import Drain
from rollbook_sidecar.transport.http_responses import (
    PendingResponse,
    SidecarResponse,
    await_response,
    respond_unknown_route,
    respond_with_json,
    respond_with_problem,
)

DRAIN_SECRET_HEADER: Final = "X-Rollbook-Drain"  # noqa: S105  # a header name, not a secret


class HookApi:
    def __init__(
        self,
        drain: Drain,
        *,
        is_serving: Callable[[], bool],
        get_waiting_reason: Callable[[], str] = str,
        check_registry: Callable[[], str] = str,
        secret: str,
        render_metrics: Callable[[str], SidecarResponse] | None = None,
    ) -> None:
        """Set up the endpoints.

        Args:
            get_waiting_reason: Returns why the application cannot start yet, or an empty string.
            check_registry: Returns why the application must still wait for the registry, or an empty string.
                It is called only for ``/startup?registry``.
        """
        self.is_unauthenticated = not secret
        self._drain = drain
        self._is_serving = is_serving
        self._get_waiting_reason = get_waiting_reason
        self._check_registry = check_registry
        self._secret = secret
        self._render_metrics = render_metrics

    def handle_hook(self, method: str, target: str, *, secret: str, accept: str = "") -> PendingResponse:
        # The drain hooks accept only GET, so that a HEAD request has no side effects.
        path = target.partition("?")[0]
        if path == "/startup" and method in {"GET", "HEAD"}:
            return self._respond_to_startup_probe(waits_for_registry=target.endswith("?registry"))
        if path == "/metrics" and method == "GET" and self._render_metrics is not None:
            return self._render_metrics(accept)
        if method != "GET" or path not in {"/drain/self", "/drain/wait"}:
            return respond_unknown_route(method, path)
        if self._secret and not _secrets_match(secret, self._secret):
            return respond_with_problem(
                Problem(
                    "forbidden",
                    f"missing or incorrect {DRAIN_SECRET_HEADER} header",
                    field=DRAIN_SECRET_HEADER,
                    accepted="this pod's drain secret",
                )
            )
        if path == "/drain/wait":
            return await_response(self._respond_when_drained(target), path)
        self._drain.deregister_application()
        return respond_with_json({"deregistered": True})

    def _respond_to_startup_probe(self, *, waits_for_registry: bool) -> SidecarResponse:
        if not self._is_serving():
            return respond_with_problem(Problem("not_ready", "the lookup API has not started yet"))
        if reason := self._get_waiting_reason():
            return respond_with_problem(Problem("not_ready", reason))
        if waits_for_registry and (reason := self._check_registry()):
            return respond_with_problem(Problem("not_ready", reason))
        return respond_with_json({"status": "ok"})

    async def _respond_when_drained(self, target: str) -> SidecarResponse:
        if target.endswith("?auxiliary"):
            return respond_with_json(await self._drain.wait_if_pod_terminates())
        return respond_with_json(await self._drain.wait_until_drained())


def _secrets_match(given: str, expected: str) -> bool:
    return hmac.compare_digest(_hash_secret(given), _hash_secret(expected))


def _hash_secret(text: str) -> bytes:
    return hashlib.sha256(text.encode(errors="surrogateescape")).digest()

"""Runs the webhook's HTTPS server, health endpoints, and certificate rotation."""

import asyncio
import contextlib
import datetime as dt
import secrets
import signal
from collections.abc import Callable

import structlog

from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_common.program import health_server
from rollbook_operator.settings import read_pod_namespace
from rollbook_operator.webhook import admission_review, certificate_rules
from rollbook_operator.webhook.certificate_manager import CertificateManager
from rollbook_operator.webhook.quota_watch import NamespacePolicies
from rollbook_operator.webhook.settings import WebhookSettings

log = structlog.get_logger("rollbook.webhook")


class WebhookApp:
    def __init__(
        self,
        webhook_settings: WebhookSettings,
        kube: KubeApi,
        *,
        host: str | None = None,
        now: Callable[[], dt.datetime] = lambda: dt.datetime.now(dt.UTC),
    ) -> None:
        self._settings = webhook_settings
        self._host = host
        self._namespace = read_pod_namespace(webhook_settings.pod_namespace)
        self._stop = asyncio.Event()
        self.metrics = admission_review.WebhookMetrics()
        self.policies = NamespacePolicies(kube)
        self.certificate_manager = CertificateManager(
            kube,
            namespace=self._namespace,
            service=webhook_settings.service_name,
            secret=webhook_settings.secret_name,
            configuration=webhook_settings.configuration_name,
            now=now,
            provided=webhook_settings.certificate == "provided",
        )
        self.is_serving = False
        self.port = 0
        self.health_port = 0
        self.started = asyncio.Event()

    def stop(self) -> None:
        self._stop.set()

    async def run_until_stopped(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            # Signal handlers are not available on Windows or outside the main thread.
            with contextlib.suppress(NotImplementedError, RuntimeError, ValueError):
                loop.add_signal_handler(number, self.stop)
        chosen = self._settings
        read_ca = chosen.create_ca_reader()
        app = admission_review.create_webhook_app(
            lambda: chosen.create_sidecar_settings(read_ca(), self._namespace),
            self.metrics,
            lambda: secrets.token_hex(16),
            self.policies.get_policies,
        )
        self.metrics.expiry.set_function(self._certificate_expiry)
        probes = health_server.create_health_app(
            self.metrics.collector,
            health_details=dict,
            readiness_conditions=lambda: {
                "serving": self.is_serving and self.certificate_manager.served is not None,
                "trusted": self.certificate_manager.trusted,
            },
        )
        async with (
            health_server.serve_app(probes, port=chosen.health_port, host=self._host) as self.health_port,
            # The port opens immediately, but TLS handshakes fail until a certificate has been loaded.
            health_server.serve_app(
                app, port=chosen.https_port, host=self._host, ssl_context=self.certificate_manager.context
            ) as self.port,
        ):
            self.is_serving = True
            log.info("started", port=self.port, health_port=self.health_port)
            self.started.set()
            renewal = asyncio.create_task(self.certificate_manager.maintain_certificate())
            stop = asyncio.create_task(self._stop.wait())
            # The webhook can work without namespace policies, so it keeps running if this task exits.
            policies = asyncio.create_task(self.policies.follow_policies())
            try:
                await asyncio.wait([renewal, stop], return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in (renewal, stop, policies):
                    task.cancel()
                await asyncio.gather(renewal, stop, policies, return_exceptions=True)
        if not self._stop.is_set():
            raise RuntimeError("the certificate renewal task exited unexpectedly") from (
                None if renewal.cancelled() else renewal.exception()
            )

    def _certificate_expiry(self) -> float:
        served = self.certificate_manager.served
        return 0.0 if served is None else certificate_rules.certificate_expiry(served).timestamp()

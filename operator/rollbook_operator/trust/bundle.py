"""Decides which CAs the registry's clients trust, and stores them in a ConfigMap.

The bundle contains the CAs in the registry's TLS Secret. A CA that has been removed from the Secret stays in
the bundle until the Secret's certificate is issued by one of the remaining CAs and every running replica
serves it. Each replica sees the new Secret at a different time. The ConfigMap is the only record of these
previous CAs, so they survive a restart, and an administrator can remove them by clearing it.

The Secret is watched rather than mounted. A mount can lag by more than a minute, whereas a replica that
restarts serves the new certificate immediately.
"""

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import urlsplit

import structlog

from rollbook.net.registry_address import parse_session_url
from rollbook.net.tls_context import make_verifying_context
from rollbook_common.kubernetes import trusted_cas
from rollbook_common.kubernetes.kubernetes_api import KubeApi
from rollbook_common.net import tls
from rollbook_common.program.waiting import wait_for_event
from rollbook_operator import retry
from rollbook_operator.kube_clients.object_watch import ObjectWatch
from rollbook_operator.metrics import OperatorMetrics
from rollbook_operator.settings import OperatorSettings, read_pod_namespace
from rollbook_operator.trust.delivery import BundleDelivery

log = structlog.get_logger("rollbook.operator")

CHECK_INTERVAL: Final = 60.0
CHECK_INTERVAL_DURING_CHANGE: Final = 3.0
HANDSHAKE_TIMEOUT: Final = 2.0


class TrustedCas(ObjectWatch):
    """Watches the TLS Secret, and passes each new bundle to ``delivery``.

    Args:
        initial_context: Provides the operator's TLS context until the first bundle is known.
    """

    def __init__(
        self,
        kube: KubeApi,
        delivery: BundleDelivery,
        metrics: OperatorMetrics,
        settings: OperatorSettings,
        initial_context: Callable[[], ssl.SSLContext],
    ) -> None:
        self._namespace_path = f"/api/v1/namespaces/{read_pod_namespace(settings.pod_namespace)}"
        secrets_path, selector = f"{self._namespace_path}/secrets", f"metadata.name={settings.ca_secret}"
        super().__init__(kube, secrets_path, metrics, kind="Secret", fieldSelector=selector)
        self._ca_expiry = metrics.ca_expiry
        self._delivery = delivery
        self._settings = settings
        self._initial_context = initial_context
        self._context: ssl.SSLContext | None = None
        self._secret_cas: list[str] = []
        self._secret_chain: list[str] = []
        self._secret_changed = asyncio.Event()
        self._kept_because = ""

    def get_tls_context(self) -> ssl.SSLContext:
        return self._context or self._initial_context()

    def handle_event(self, change: str, item: dict[str, Any]) -> None:
        if change == "DELETED":  # the replicas keep serving their certificate
            return
        cas = trusted_cas.read_secret_certificates(item, self._settings.ca_secret_key)
        if fault := trusted_cas.find_bundle_fault(cas):
            log.error(
                "ca_bundle_unusable",
                secret=self._settings.ca_secret,
                key=self._settings.ca_secret_key,
                reason=fault,
                effect="the previous CAs stay in use",
            )
            return
        self._secret_cas = cas
        self._secret_chain = trusted_cas.read_secret_certificates(item, "tls.crt")
        self._secret_changed.set()

    async def keep_pods_updated(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self.follow_changes())
            group.create_task(self._maintain_bundle())
            group.create_task(self._delivery.deliver_bundles())

    async def _maintain_bundle(self) -> None:
        await self._secret_changed.wait()
        while True:
            self._secret_changed.clear()
            is_final = await self._update_bundle(self._secret_cas, self._secret_chain)
            interval = CHECK_INTERVAL if is_final else CHECK_INTERVAL_DURING_CHANGE
            await wait_for_event(self._secret_changed, interval)

    async def _update_bundle(self, cas: list[str], chain: list[str]) -> bool:
        """Store and deliver the bundle. Return whether it is stored and contains no previous CAs."""
        path = f"{self._namespace_path}/configmaps/{self._settings.ca_config_map}"
        try:
            config_map = await self._kube.get(path)
            known = trusted_cas.read_bundle(config_map)
        except retry.API_ERRORS as error:
            # The new CAs must reach the pods even if the ConfigMap is unavailable.
            self._report_storage_failure(error)
            config_map, known = None, tls.find_certificates(self._delivery.bundle.encode())

        previous = [ca for ca in known if ca not in cas and not trusted_cas.find_bundle_fault([ca])]
        reason = await self._explain_need_for_previous_cas(cas, chain) if previous else ""
        if reason and reason != self._kept_because:
            log.info("previous_cas_kept", count=len(previous), reason=reason)
        self._kept_because = reason
        trusted = cas + previous if reason else cas
        while len("".join(trusted)) > trusted_cas.MAX_BUNDLE_CHARS:
            trusted = trusted[:-1]  # the oldest CA comes last
        bundle = "".join(trusted)
        self._ca_expiry.set(trusted_cas.find_ca_expiry(chain, trusted))

        # Store the bundle before delivering it. The operator and the bridge mount the ConfigMap, so it must
        # be current when the patch makes their kubelets refresh the volume.
        is_stored = config_map is not None and await self._store_bundle(path, config_map, bundle)
        if bundle != self._delivery.bundle:
            log.info("ca_bundle_changed", current=len(cas), previous=len(trusted) - len(cas))
            self._context = make_verifying_context(cadata=bundle)
            self._delivery.set_bundle(bundle)
        return is_stored and not reason

    async def _store_bundle(self, path: str, config_map: dict[str, Any], bundle: str) -> bool:
        data = {trusted_cas.BUNDLE_KEY: bundle}
        try:
            if config_map.get("data") != data:
                # The resource version keeps this from restoring a CA that an administrator just removed.
                await self._kube.request("PUT", path, body={**config_map, "data": data})
        except retry.API_ERRORS as error:
            self._report_storage_failure(error)
            return False
        return True

    def _report_storage_failure(self, error: Exception) -> None:
        log.warning(
            "ca_bundle_not_stored",
            config_map=self._settings.ca_config_map,
            error=str(error) or repr(error),
            remedy="if this persists, run `helm upgrade` to restore the ConfigMap and the operator's Role",
        )

    async def _explain_need_for_previous_cas(self, cas: list[str], chain: list[str]) -> str:
        """Return an empty string only if there is evidence that no replica depends on a previous CA."""
        if not trusted_cas.is_issued_by(chain, cas, time.time()):
            return "the certificate in the Secret was not issued by a currently valid CA in the Secret"
        try:
            path = f"{self._namespace_path}/pods"
            pods = (await self._kube.get(path, labelSelector=self._settings.registry_selector))["items"]
        except retry.API_ERRORS as error:
            return f"the registry's pods cannot be listed: {error!r}"

        # A pod that has not started yet will read the current Secret when it does.
        running = [pod for pod in pods if pod["status"].get("phase") == "Running"]
        if not running:
            return "no registry pod is running"
        port = urlsplit(parse_session_url(self._settings.registry[0])).port
        served = await asyncio.gather(*(_fetch_certificate(pod["status"]["podIP"], port) for pod in running))
        expected = ssl.PEM_cert_to_DER_cert(chain[0])
        behind = [
            pod["metadata"]["name"] for pod, der in zip(running, served, strict=True) if der != expected
        ]
        return f"the new certificate is not yet served by {', '.join(behind)}" if behind else ""


async def _fetch_certificate(ip: str, port: int | None) -> bytes | None:
    """Return the certificate that a replica serves, or ``None`` if the handshake fails."""
    # The caller compares the certificate itself, and the handshake proves that the replica has its key.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT):
            _, writer = await asyncio.open_connection(ip, port, ssl=context)
    except OSError:  # includes TimeoutError
        return None
    certificate: bytes | None = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return certificate

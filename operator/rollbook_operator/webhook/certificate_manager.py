"""Issues and renews the webhook's serving certificate, and publishes its CA in the webhook configuration.

All replicas share one certificate, which is stored in a Secret. During a rotation, the new CA is added to the
MutatingWebhookConfiguration before the new certificate is served, so the API server always trusts the
webhook.

With ``--certificate provided``, an external tool such as cert-manager writes the Secret instead.
"""

import asyncio
import contextlib
import datetime as dt
import os
import ssl
import tempfile
from collections.abc import Callable, Iterator
from http import HTTPStatus
from typing import Any, Final

import structlog

from rollbook_common.kubernetes.kubernetes_api import STRATEGIC_MERGE_PATCH, KubeApi, KubeError
from rollbook_common.net.tls import read_validity_period
from rollbook_operator import retry
from rollbook_operator.core.certificates import CertificateBundle
from rollbook_operator.webhook import certificate_rules

log = structlog.get_logger("rollbook.webhook")

CERTIFICATE_CHECK_INTERVAL: Final = 30.0

CA_PROPAGATION_TIME: Final = 5.0
"""Seconds to let API servers pick up a new CA before serving a certificate that it signed."""


class CertificateManager:
    """Keeps the webhook server's TLS context up to date.

    Attributes:
        trusted: Whether the webhook configuration contains the certificate's CA.
        is_changing: Whether a new certificate is waiting for API servers to pick up its CA.
    """

    def __init__(
        self,
        kube: KubeApi,
        *,
        namespace: str,
        service: str,
        secret: str,
        configuration: str,
        now: Callable[[], dt.datetime],
        provided: bool = False,
    ) -> None:
        self._kube = kube
        self._namespace = namespace
        self._name = certificate_rules.service_dns_name(service, namespace)
        self._secret = secret
        self._configuration = configuration
        self._now = now
        self._provided = provided
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_2
        self.served: CertificateBundle | None = None
        self.trusted = False
        self.is_changing = False
        self._owner_set = False

    async def maintain_certificate(self) -> None:
        failures = 0
        while True:
            try:
                await self.update_certificate()
            except retry.API_ERRORS as error:
                log.warning(
                    "certificates_not_kept",
                    attempt=failures,
                    error=str(error) or repr(error),
                    remedy=f"check the Secret {self._secret} and the webhook's RBAC permissions",
                )
                await retry.wait_before_retry(failures)
                failures += 1
            else:
                failures = 0
                await asyncio.sleep(CA_PROPAGATION_TIME if self.is_changing else CERTIFICATE_CHECK_INTERVAL)

    async def update_certificate(self) -> None:
        """Load or renew the certificate, publish its CA, and start serving it once the CA is trusted."""
        bundle = await (self._read_provided_bundle() if self._provided else self._read_or_renew_bundle())
        changed = await self._update_ca_bundle(bundle)
        if self.served is None or (bundle != self.served and not changed):
            with as_temporary_file(bundle.certificate + bundle.key) as path:
                self.context.load_cert_chain(path)
            self.served = bundle
            log.info("certificate_served", expires=certificate_rules.certificate_expiry(bundle).isoformat())
        self.is_changing = bundle != self.served
        self.trusted = True

    async def _read_provided_bundle(self) -> CertificateBundle:
        secret = await self._kube.get(f"/api/v1/namespaces/{self._namespace}/secrets/{self._secret}")
        bundle = CertificateBundle.from_secret(secret.get("data") or {})
        if bundle is None:
            raise ValueError(f"the Secret {self._secret} must contain ca.crt, tls.crt and tls.key")
        fault = certificate_rules.find_certificate_fault(
            bundle, name=self._name, now=self._now(), provided=True
        )
        now = self._now()
        if not fault and self.served is not None and now < certificate_rules.certificate_expiry(self.served):
            # Parsing the chain also raises an error if an intermediate certificate is damaged. Loading such a
            # chain would corrupt the TLS context that is in use.
            fault = read_validity_period(bundle.certificate).find_fault(now.timestamp())
        if fault:
            raise ValueError(
                f"the certificate in the Secret {self._secret} cannot be used for {self._name}: {fault}"
            )
        return bundle

    async def _read_or_renew_bundle(self) -> CertificateBundle:
        path = f"/api/v1/namespaces/{self._namespace}/secrets"
        while True:
            secret = await self._kube.find(f"{path}/{self._secret}")
            bundle = None if secret is None else CertificateBundle.from_secret(secret.get("data") or {})
            fault = certificate_rules.find_certificate_fault(bundle, name=self._name, now=self._now())
            if secret is not None and bundle is not None and not fault:
                await self._set_secret_owner(f"{path}/{self._secret}", secret)
                return bundle
            made = certificate_rules.create_bundle(
                name=self._name, now=self._now(), previous=bundle or self.served
            )
            try:
                await self._write_secret(path, secret, made)
            except KubeError as error:
                if error.status != HTTPStatus.CONFLICT:  # on a conflict, another replica wrote it first
                    raise
                await retry.wait_before_retry(0)
            else:
                log.info("certificate_made", reason=fault, name=self._name, secret=self._secret)
                return made

    async def _write_secret(
        self, path: str, secret: dict[str, Any] | None, bundle: CertificateBundle
    ) -> None:
        if secret is None:
            body = {
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": {
                    "name": self._secret,
                    "namespace": self._namespace,
                    "ownerReferences": self._kube.make_owner_references(),
                },
                "type": "kubernetes.io/tls",
                "data": bundle.to_secret(),
            }
            await self._kube.request("POST", path, body=body)
        else:
            # The request includes the resourceVersion, so only one of several concurrent renewals succeeds.
            body = {**secret, "data": {**(secret.get("data") or {}), **bundle.to_secret()}}
            await self._kube.request("PUT", f"{path}/{self._secret}", body=body)

    async def _set_secret_owner(self, path: str, secret: dict[str, Any]) -> None:
        """Add an owner reference to an existing Secret that has none. This is attempted only once."""
        owners = self._kube.make_owner_references()
        if self._owner_set or not owners or secret["metadata"].get("ownerReferences"):
            return
        self._owner_set = True
        body = {**secret, "metadata": {**secret["metadata"], "ownerReferences": owners}}
        try:
            await self._kube.request("PUT", path, body=body)
        except KubeError as error:
            # Either another replica updated the Secret first, or the cluster requires an additional delete
            # permission to change owner references, as OpenShift does.
            log.info("secret_owner_not_set", secret=self._secret, error=str(error))

    async def _update_ca_bundle(self, bundle: CertificateBundle) -> bool:
        """Write the trusted CAs to the webhook configuration, and return whether it changed."""
        path = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{self._configuration}"
        try:
            configuration = await self._kube.get(path)
            if self._provided:
                known = certificate_rules.read_ca_bundle(configuration)
                authorities = certificate_rules.merge_authorities(bundle.ca_certificate, known, self._now())
            else:
                authorities = certificate_rules.trusted_authorities(bundle, self._now())
            patch = certificate_rules.make_ca_bundle_patch(configuration, authorities)
            if patch is not None:
                await self._kube.request("PATCH", path, body=patch, content_type=STRATEGIC_MERGE_PATCH)
                log.info("configuration_patched", name=self._configuration)
        except KubeError as error:
            if error.status == HTTPStatus.NOT_FOUND:  # only a 404 shows that the configuration is gone
                self.trusted = False
            raise
        return patch is not None


@contextlib.contextmanager
def as_temporary_file(content: bytes) -> Iterator[str]:
    """Expose data as a file, because :mod:`ssl` loads certificates only from paths.

    On Linux, the file exists only in memory, so the private key is never written to disk.
    """
    if hasattr(os, "memfd_create"):
        number = os.memfd_create("rollbook", os.MFD_CLOEXEC)
        try:
            os.write(number, content)
            yield f"/proc/self/fd/{number}"
        finally:
            os.close(number)
    else:
        with tempfile.NamedTemporaryFile() as file:
            file.write(content)
            file.flush()
            yield file.name

"""Runs cert-manager's controller against the test cluster, and creates issuers and renews Certificates.

cert-manager's admission webhook does not run. It would record the requester of each CertificateRequest and
check the approver's permissions, but the controller depends on neither.
"""

import base64
import contextlib
import datetime as dt
import json
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tests.support.timeouts import TIMEOUT

from clusters import Cluster, ClusterError, Kubectl, UnsupportedError, until
from clusters.testbed import Testbed
from clusters.tools import tool_env


@contextlib.contextmanager
def cert_manager(cluster: Cluster, namespace: str) -> Iterator[CertManager]:
    """Run cert-manager for the whole cluster, and yield helpers for the existing namespace `namespace`.

    On exit, this deletes the CRDs and the Secrets that cert-manager issued. Uninstall any Helm release that
    contains a Certificate before then, because Helm cannot delete objects of an unknown kind.
    """
    program, crds = Testbed().cert_manager()
    kubectl = Kubectl(cluster)
    if kubectl("get", f"--filename={crds}", "--ignore-not-found"):
        raise UnsupportedError("this test needs a cluster without the CRDs of cert-manager.io")
    log = cluster.state_dir / "cert-manager.log"
    with contextlib.ExitStack() as stack:
        issued = "--selector=controller.cert-manager.io/fao=true"
        stack.callback(kubectl, "delete", "secrets", "--all-namespaces", issued)
        stack.callback(kubectl, "delete", f"--filename={crds}", "--ignore-not-found")
        kubectl("create", f"--filename={crds}")
        kubectl("wait", "--for=condition=Established", f"--timeout={TIMEOUT}s", f"--filename={crds}")

        output = stack.enter_context(log.open("w"))
        process = stack.enter_context(
            subprocess.Popen([program], env=tool_env(cluster), stdout=output, stderr=output)
        )
        stack.callback(process.kill)
        yield CertManager(kubectl.within(namespace), log)


class CertManager:
    """Manages the Issuers and Certificates of one Kubernetes namespace.

    Attributes:
        log: the file that receives the controller's output.
    """

    def __init__(self, kubectl: Kubectl, log: Path) -> None:
        self._kubectl = kubectl
        self.log = log

    def self_signed_issuer(self, name: str) -> None:
        """Create a self-signed Issuer, and wait until it is ready."""
        self._create("Issuer", name, {"selfSigned": {}})

    def ca_issuer(self, name: str, *, rotation_policy: str | None = None) -> None:
        """Create a CA Issuer, and wait until it is ready.

        Its CA is a self-signed Certificate. The Certificate and its Secret have the same name as the Issuer,
        so ``renew(name)`` renews the CA.

        Args:
            name: the name of the Issuer.
            rotation_policy: ``Never`` keeps the CA's key across renewals. By default, it is replaced.
        """
        self.self_signed_issuer(f"{name}-bootstrap")
        private_key: dict[str, Any] = {"algorithm": "ECDSA", "size": 256}
        if rotation_policy:
            private_key["rotationPolicy"] = rotation_policy
        authority = {
            "isCA": True,
            "commonName": name,
            "secretName": name,
            "privateKey": private_key,
            "issuerRef": {"name": f"{name}-bootstrap"},
        }
        self._create("Certificate", name, authority)
        self._create("Issuer", name, {"ca": {"secretName": name}})

    def secret(self, certificate: str) -> dict[str, str]:
        """Wait until a Certificate is issued, and return the decoded data of its Secret."""
        found = self._wait_until_ready("Certificate", certificate)
        data = self._kubectl.json("get", "secret", found["spec"]["secretName"])["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def renew(self, certificate: str) -> dict[str, str]:
        """Renew a Certificate as ``cmctl renew`` does, and return the new data of its Secret."""
        before = self.secret(certificate)
        issuing = {
            "type": "Issuing",
            "status": "True",
            "reason": "ManuallyTriggered",
            "message": "Certificate re-issuance manually triggered",
            "lastTransitionTime": dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        }
        patch = json.dumps([{"op": "add", "path": "/status/conditions/-", "value": issuing}])
        self._kubectl(
            "patch", "certificate", certificate, "--subresource=status", "--type=json", f"--patch={patch}"
        )
        self._wait(
            lambda: self.secret(certificate)["tls.crt"] != before["tls.crt"],
            f"the Certificate {certificate} is renewed",
        )
        return self.secret(certificate)

    def _create(self, kind: str, name: str, spec: dict[str, Any]) -> None:
        manifest = {"apiVersion": "cert-manager.io/v1", "kind": kind, "metadata": {"name": name}}
        self._kubectl.apply(manifest | {"spec": spec})
        self._wait_until_ready(kind, name)

    def _wait_until_ready(self, kind: str, name: str) -> Any:
        def get_if_ready() -> Any:
            found = self._kubectl.json("get", kind, name)
            conditions = found.get("status", {}).get("conditions", [])
            active = {condition["type"] for condition in conditions if condition["status"] == "True"}
            # A Certificate remains ready while it is being renewed.
            return found if "Ready" in active and "Issuing" not in active else None

        return self._wait(get_if_ready, f"the {kind} {name} is ready")

    def _wait(self, check: Callable[[], Any], what: str) -> Any:
        try:
            return until(check, TIMEOUT, what, interval=0.2)
        except ClusterError as error:
            error.add_note(f"The log of cert-manager ends with:\n{self.log.read_text()[-3000:]}")
            raise

"""Checks that the registry's TLS Secret will still work after a restart.

A running registry keeps its previous certificate and its open connections, so it hides most mistakes in a new
Secret until it restarts.
"""

import base64
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives.hashes import SHA256
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

from rollbook_cli.diagnose.doctor.findings import CERTIFICATE_WARNING_DAYS, ClusterFinding
from rollbook_common.kubernetes import trusted_cas
from rollbook_common.net.tls import read_validity_period

SUBJECT: Final = "trusted CAs"

MAX_DESCRIBED_CAS: Final = 5


def check_tls_secret(
    secret: Mapping[str, Any], ca_key: str, host: str, now: float
) -> Iterator[ClusterFinding]:
    cas = trusted_cas.read_secret_certificates(secret, ca_key)
    chain = trusted_cas.read_secret_certificates(secret, "tls.crt")
    pem, key = (
        base64.b64decode((secret.get("data") or {}).get(name) or "") for name in ("tls.crt", "tls.key")
    )
    advice = "Correct the Secret before the registry restarts."
    if fault := trusted_cas.find_bundle_fault(cas):
        yield "error", SUBJECT, f"{ca_key} in the registry's Secret is unusable: {fault}", advice
    elif fault := _find_certificate_fault(pem, key, host, now):
        yield "error", SUBJECT, f"the certificate in the registry's Secret {fault}", advice
    elif not trusted_cas.is_issued_by(chain, cas, now):
        detail = f"the registry's certificate was not issued by a currently valid CA in {ca_key}"
        yield "error", SUBJECT, f"{detail}, which contains {describe_cas(cas)}", advice
    elif not trusted_cas.is_issued_by(chain, cas, now + CERTIFICATE_WARNING_DAYS * 86400):
        detail = f"the CA of the registry's certificate expires within {CERTIFICATE_WARNING_DAYS} days"
        yield "warning", SUBJECT, detail, "Renew or replace the CA. See docs/guides/rotate-ca.md."


def _find_certificate_fault(chain: bytes, key: bytes, host: str, now: float) -> str:
    try:
        certificate = x509.load_pem_x509_certificate(chain)
        validity = read_validity_period(chain)
        public_key = load_pem_private_key(key, password=None).public_key()
    except ValueError, TypeError, UnsupportedAlgorithm:
        return "cannot be loaded: tls.crt and tls.key must be complete, unencrypted PEM files"
    if public_key != certificate.public_key():
        return "does not match tls.key"
    if fault := validity.find_fault(now):
        return f"cannot be used: {fault}"
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = alternatives.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        names = []
    # OpenSSL falls back to the common name if there are no DNS names.
    names = names or [
        str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.OID_COMMON_NAME)
    ]
    if {host, f"*.{host.partition('.')[2]}"}.isdisjoint(name.lower() for name in names):
        return f"is not valid for the host name {host}"
    return ""


def describe_cas(cas: Sequence[str]) -> str:
    """Name each CA with its fingerprint, because a replacement often has the same subject."""
    described = []
    for pem in cas[:MAX_DESCRIBED_CAS]:
        ca = x509.load_pem_x509_certificate(pem.encode())
        name, fingerprint = (
            ca.subject.rfc4514_string() or "self-signed",
            ca.fingerprint(SHA256())[:4].hex(":"),
        )
        described.append(
            f"{name!r} (SHA-256 {fingerprint.upper()}..., expires {ca.not_valid_after_utc:%Y-%m-%d})"
        )
    return ", ".join(described) + (", ..." if len(cas) > MAX_DESCRIBED_CAS else "")

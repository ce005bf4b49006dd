"""Generates the webhook's serving certificate and its CA, and decides when to renew them, without I/O.

Each renewal creates a new CA. The previous CA remains trusted until it expires, so that replicas can switch
to the new certificate one at a time.
"""

from __future__ import annotations

import base64
import binascii
import dataclasses
import datetime as dt
from typing import TYPE_CHECKING, Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

if TYPE_CHECKING:
    from collections.abc import Mapping

CERTIFICATE_LIFETIME: Final = dt.timedelta(days=365)
RENEW_AFTER_SHARE: Final = 2 / 3
CLOCK_SKEW: Final = dt.timedelta(hours=1)

_SECRET_KEYS: Final = {
    "ca_certificate": "ca.crt",
    "previous_ca": "ca-previous.crt",
    "certificate": "tls.crt",
    "key": "tls.key",
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class CertificateBundle:
    """The PEM-encoded contents of the Secret. The CA's key is discarded after it signs the certificate."""

    ca_certificate: bytes
    certificate: bytes
    key: bytes
    previous_ca: bytes = b""

    @classmethod
    def from_secret(cls, data: Mapping[str, str]) -> CertificateBundle | None:
        try:
            values = {f: base64.b64decode(data.get(k) or "", validate=True) for f, k in _SECRET_KEYS.items()}
        except binascii.Error:
            return None
        if not (values["ca_certificate"] and values["certificate"] and values["key"]):
            return None
        return cls(**values)

    def to_secret(self) -> dict[str, str]:
        return {key: base64.b64encode(getattr(self, field)).decode() for field, key in _SECRET_KEYS.items()}


def service_dns_name(service: str, namespace: str) -> str:
    return f"{service}.{namespace}.svc"


def find_certificate_fault(
    bundle: CertificateBundle | None, *, name: str, now: dt.datetime, provided: bool = False
) -> str:
    """Return the reason that a certificate cannot be served, or an empty string if it is usable.

    Args:
        provided: Whether an external tool manages the certificate. If so, it is used until it expires, and it
            may be signed by an intermediate CA.
    """
    if bundle is None:
        return "missing"
    try:
        certificate = x509.load_pem_x509_certificate(bundle.certificate)
        authorities = x509.load_pem_x509_certificates(bundle.ca_certificate)
        key = serialization.load_pem_private_key(bundle.key, password=None).public_key()
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, TypeError, x509.ExtensionNotFound):
        return "unreadable"
    faults = {
        "other_name": name not in names.get_values_for_type(x509.DNSName),
        "key_mismatch": key != certificate.public_key(),
    }
    if provided:
        faults["expired"] = now >= certificate.not_valid_after_utc
    else:
        faults["not_signed"] = not _is_signed_by(certificate, authorities[0])
        faults["not_yet_valid"] = now < certificate.not_valid_before_utc
        faults["expiring"] = now >= renewal_time(bundle)
    return next((fault for fault, found in faults.items() if found), "")


def _is_signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def renewal_time(bundle: CertificateBundle) -> dt.datetime:
    certificate = x509.load_pem_x509_certificate(bundle.certificate)
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return start + (end - start) * RENEW_AFTER_SHARE


def certificate_expiry(bundle: CertificateBundle) -> dt.datetime:
    return x509.load_pem_x509_certificate(bundle.certificate).not_valid_after_utc


def create_bundle(*, name: str, now: dt.datetime, previous: CertificateBundle | None) -> CertificateBundle:
    authority_key = ec.generate_private_key(ec.SECP256R1())
    serial = x509.random_serial_number()
    issuer = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"rollbook-webhook-ca-{serial:x}"[:64])])
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority_key.public_key())
    authority = (
        _certificate_builder(issuer, issuer, authority_key.public_key(), now)
        .serial_number(serial)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(sign=True), critical=True)
        .add_extension(identifier, critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "rollbook-webhook")])
    certificate = (
        _certificate_builder(subject, issuer, key.public_key(), now)
        .serial_number(x509.random_serial_number())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(sign=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier), critical=False
        )
        .sign(authority_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    return CertificateBundle(
        ca_certificate=authority.public_bytes(pem),
        previous_ca=_keep_valid(previous.ca_certificate, now) if previous else b"",
        certificate=certificate.public_bytes(pem),
        key=key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )


def trusted_authorities(bundle: CertificateBundle, now: dt.datetime) -> bytes:
    return bundle.ca_certificate + _keep_valid(bundle.previous_ca, now)


def merge_authorities(authorities: bytes, known: bytes, now: dt.datetime) -> bytes:
    """Append any known CAs that have not expired, because other replicas may still depend on them."""
    wanted = x509.load_pem_x509_certificates(authorities)
    try:
        before = x509.load_pem_x509_certificates(known) if known else []
    except ValueError:
        before = []
    others = [each for each in before if each not in wanted and now < each.not_valid_after_utc]
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in [*wanted, *others])


def read_ca_bundle(configuration: Mapping[str, Any]) -> bytes:
    hooks = configuration.get("webhooks") or [{}]
    try:
        return base64.b64decode((hooks[0].get("clientConfig") or {}).get("caBundle") or "", validate=True)
    except binascii.Error:
        return b""


def make_ca_bundle_patch(configuration: Mapping[str, Any], authorities: bytes) -> dict[str, Any] | None:
    """Return a strategic merge patch that sets the CA bundle, or ``None`` if it is already up to date."""
    wanted = base64.b64encode(authorities).decode()
    changes = [
        {"name": hook["name"], "clientConfig": {"caBundle": wanted}}
        for hook in configuration.get("webhooks") or []
        if (hook.get("clientConfig") or {}).get("caBundle") != wanted
    ]
    return {"webhooks": changes} if changes else None


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, now: dt.datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + CERTIFICATE_LIFETIME)
    )


def _key_usage(*, sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not sign,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=sign,
        crl_sign=sign,
        encipher_only=False,
        decipher_only=False,
    )


def _keep_valid(ca_certificate: bytes, now: dt.datetime) -> bytes:
    try:
        authority = x509.load_pem_x509_certificate(ca_certificate)
    except ValueError:
        return b""
    return ca_certificate if now < authority.not_valid_after_utc else b""

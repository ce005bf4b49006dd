"""Describes how pods receive the CAs that verify the registry.

The operator keeps the trusted CAs in a ConfigMap, and copies them into an annotation of every pod that names
that ConfigMap. The kubelet projects the annotation into a file, which the sidecar rereads before it connects.
"""

import base64
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from rollbook.net.tls_context import make_verifying_context
from rollbook_common.net.tls import find_certificates

SOURCE_ANNOTATION: Final = "trust.rollbook.io/source"
"""The ConfigMap from which a pod receives its CAs, as ``NAMESPACE/NAME``. Other operators ignore the pod."""

BUNDLE_ANNOTATION: Final = "trust.rollbook.io/ca-bundle"

BUNDLE_KEY: Final = "ca.crt"

MAX_BUNDLE_CHARS: Final = 32 * 1024
"""Maximum size of the CA bundle, which must fit in a pod's annotations or in an environment variable."""

CLOCK_SKEW: Final = 60.0
"""Seconds before the start of its validity period during which a CA is accepted."""


def read_secret_certificates(secret: Mapping[str, Any], key: str) -> list[str]:
    return find_certificates(base64.b64decode((secret.get("data") or {}).get(key) or ""))


def read_bundle(config_map: Mapping[str, Any]) -> list[str]:
    return find_certificates((config_map.get("data") or {}).get(BUNDLE_KEY, "").encode())


def find_bundle_fault(cas: list[str]) -> str:
    """Return why sidecars could not use these CAs, or an empty string if they could."""
    bundle = "".join(cas)
    if not bundle:
        return "it contains no PEM certificates"
    if len(bundle) > MAX_BUNDLE_CHARS:
        return f"the certificates total {len(bundle)} characters; the limit is {MAX_BUNDLE_CHARS}"
    try:
        make_verifying_context(cadata=bundle)
    except (OSError, ValueError, TypeError) as error:
        return f"a certificate is damaged: {error}"
    return ""


def is_issued_by(chain: Sequence[str], cas: Sequence[str], now: float) -> bool:
    """Return whether the signatures of a server's certificate chain lead to one of the CAs.

    The issuers must be valid at the time ``now``. The server certificate's own dates and host names are not
    checked, because a different CA bundle would not fix them.
    """

    def is_signed_by(certificate: str, issuer: str) -> bool:
        try:
            own, other = (x509.load_pem_x509_certificate(pem.encode()) for pem in (certificate, issuer))
            if own != other:
                own.verify_directly_issued_by(other)
        except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
            return False
        return (
            other.not_valid_before_utc.timestamp() - CLOCK_SKEW <= now < other.not_valid_after_utc.timestamp()
        )

    reached, intermediates = list(chain[:1]), list(chain[1:])
    while reached:
        certificate = reached.pop()
        if any(is_signed_by(certificate, ca) for ca in cas):
            return True
        issuers = [other for other in intermediates if is_signed_by(certificate, other)]
        intermediates = [other for other in intermediates if other not in issuers]
        reached += issuers
    return False


def find_ca_expiry(chain: Sequence[str], cas: Sequence[str]) -> float:
    """Return the Unix time at which the CAs stop verifying a chain, or 0 if they did not issue it."""
    expiries = set()
    for pem in (*chain[1:], *cas):
        with contextlib.suppress(ValueError):
            expiries.add(x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc.timestamp())
    return max((expiry for expiry in expiries if is_issued_by(chain, cas, expiry - 1)), default=0.0)

"""A certificate authority for etcd, derived from the peer secret.

Every process that has the secret derives the same CA key (HKDF, RFC 5869), so it can issue itself a
certificate that all the other processes trust. No certificates have to be distributed, stored, or renewed.
They never expire, and changing the secret replaces all of them. In the chart, the secret is the token that
Kubernetes generates for a ServiceAccount with no permissions.
"""

import datetime as dt
import ipaddress
from collections.abc import Sequence
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.x509.oid import NameOID

P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the P-256 group. Private keys range from 1 to the order minus 1 (SEC 2, section 2.4.2)."""

CERTIFICATE_NOT_BEFORE: Final = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
CERTIFICATE_NOT_AFTER: Final = dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC)
"""The conventional date for a certificate that never expires (RFC 5280, section 4.1.2.5)."""

LOOPBACK_ADDRESS: Final = ipaddress.ip_address("127.0.0.1")

_PEM_ENCODING: Final = serialization.Encoding.PEM


class CertificateAndKey(NamedTuple):
    """A certificate and its private key, both PEM-encoded."""

    certificate: bytes
    key: bytes


class DerivedAuthority:
    def __init__(self, secret: bytes) -> None:
        # Derive 16 more bytes than the key needs, which makes the modulo bias negligible.
        key_material = HKDF(hashes.SHA256(), length=48, salt=None, info=b"rollbook etcd authority 1").derive(
            secret
        )
        self._key = ec.derive_private_key(
            int.from_bytes(key_material, "big") % (P256_ORDER - 1) + 1, ec.SECP256R1()
        )
        self._identifier = x509.SubjectKeyIdentifier.from_public_key(self._key.public_key())
        # Each secret needs a distinct CA name, because verification looks up the issuer by name.
        self._name = _make_common_name(f"rollbook etcd {self._identifier.digest.hex()}")

    def ca_certificate(self) -> bytes:
        builder = _make_certificate_builder(self._name, self._name, self._key.public_key(), ca=True)
        builder = builder.add_extension(self._identifier, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM_ENCODING)

    def issue_certificate(self, name: str, hosts: Sequence[str] = (), *, unit: str = "") -> CertificateAndKey:
        """Issue a certificate for a member, or for a client if ``hosts`` is empty.

        Client certificates omit host names because etcd would otherwise require the client's address to match
        one of them. Member certificates also include 127.0.0.1, because members connect to themselves.
        ``unit`` becomes the subject's organizational unit.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(self._identifier)
        units = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, unit)] if unit else []
        subject = x509.Name([*units, *_make_common_name(name)])
        builder = _make_certificate_builder(subject, self._name, key.public_key(), ca=False)
        builder = builder.add_extension(issuer, critical=False)
        if hosts:
            names = [*map(_make_subject_alternative_name, hosts), x509.IPAddress(LOOPBACK_ADDRESS)]
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return CertificateAndKey(
            certificate=builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM_ENCODING),
            key=key.private_bytes(
                _PEM_ENCODING, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            ),
        )


def make_ca_bundle(secrets: Sequence[bytes]) -> bytes:
    """Return a PEM bundle with the CA certificate for each secret."""
    return b"".join(DerivedAuthority(secret).ca_certificate() for secret in secrets)


def _make_subject_alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _make_common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _make_certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, *, ca: bool
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(CERTIFICATE_NOT_BEFORE)
        .not_valid_after(CERTIFICATE_NOT_AFTER)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
    )

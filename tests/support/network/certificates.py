"""A certificate authority for tests."""

import datetime as dt
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

LOOPBACK = ("127.0.0.1", "localhost")


class Authority:
    """A self-signed CA whose certificate is written to ``<directory>/<name>.pem``.

    Unless it is `conforming`, its certificates lack the key usage and key identifiers that RFC 5280 requires.
    """

    def __init__(self, directory: Path, name: str = "authority", *, conforming: bool = True) -> None:
        self._conforming = conforming
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name(name)
        self.certificate = self._make_builder(self._name, self._key.public_key(), days=30, ca=True).sign(
            self._key, hashes.SHA256()
        )
        self.pem = self.certificate.public_bytes(serialization.Encoding.PEM).decode()
        self.file = directory / f"{name}.pem"
        self.file.write_text(self.pem)

    def issue(
        self, *names: str, days: float = 10, age: float = 30, into: Path | None = None
    ) -> tuple[Path, Path]:
        """Write a new certificate and key to ``tls.crt`` and ``tls.key``, and return their paths.

        Args:
            names: The DNS names and IP addresses to certify. Defaults to loopback.
            days: The remaining validity. A negative value produces an expired certificate.
            age: The days since it became valid. A negative value produces one that is not valid yet.
            into: The output directory. Defaults to the CA's directory.
        """
        into = into or self._directory
        into.mkdir(parents=True, exist_ok=True)
        key = ec.generate_private_key(ec.SECP256R1())
        builder = self._make_builder(_name("registry"), key.public_key(), days=days, age=age, ca=False)
        builder = builder.add_extension(
            x509.SubjectAlternativeName([_parse_alternative_name(name) for name in names or LOOPBACK]),
            critical=False,
        )
        signed = builder.sign(self._key, hashes.SHA256())
        certificate_file, key_file = into / "tls.crt", into / "tls.key"
        _replace(certificate_file, signed.public_bytes(serialization.Encoding.PEM))
        _replace(
            key_file,
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            ),
        )
        return certificate_file, key_file

    def settings(self, *names: str) -> dict[str, Path]:
        """Issue a certificate and return the registry settings that use it."""
        certificate_file, key_file = self.issue(*names)
        return {"tls_certificate_file": certificate_file, "tls_key_file": key_file}

    def reissue(self, *, days: float) -> str:
        """Return another certificate for this CA's key. A negative ``days`` produces an expired one."""
        builder = self._make_builder(self._name, self._key.public_key(), days=days, ca=True)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()

    def secret_data(self, *names: str) -> dict[str, str]:
        """Issue a certificate and return the contents of a Kubernetes TLS Secret."""
        return {"ca.crt": self.pem} | {file.name: file.read_text() for file in self.issue(*names)}

    def trusted(self) -> ssl.SSLContext:
        """Return a client TLS context that trusts only this CA."""
        return strict_client_context(self.pem)

    def _make_builder(
        self, subject: x509.Name, key: ec.EllipticCurvePublicKey, *, days: float, ca: bool, age: float = 30
    ) -> x509.CertificateBuilder:
        now = dt.datetime.now(dt.UTC)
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
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(days=age))
            .not_valid_after(now + dt.timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        )
        if not self._conforming:
            return builder
        return (
            builder.add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(issuer, critical=False)
        )


def strict_client_context(authorities: str) -> ssl.SSLContext:
    """Return a client context that enforces RFC 5280, as Python 3.13 and later do by default."""
    context = ssl.create_default_context(cadata=authorities)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def _replace(path: Path, content: bytes) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_bytes(content)
    temporary.replace(path)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _parse_alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)

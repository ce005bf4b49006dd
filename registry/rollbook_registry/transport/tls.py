"""TLS for the registry's ports.

The certificate is reloaded when its files change, so renewing it requires no restart. A port accepts both TLS
and plaintext connections and tells them apart by their first byte, which lets clients move to TLS gradually.
"""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import structlog
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.hashes import SHA256

from rollbook.errors import Problem
from rollbook_common.files.text_encoding import check_pem_encoding
from rollbook_common.net.tls import FileReloader, ValidityPeriod, find_certificates, read_validity_period
from rollbook_registry.transport.connection_monitor import MonitoredConnection
from rollbook_registry.transport.sockets import attach_protocol, detect_tls
from rollbook_registry.transport.tls_transport import start_tls

log = structlog.get_logger("rollbook.connections")

HTTP_1: Final = ("http/1.1",)
HTTP_2: Final = ("h2",)
"""The application protocols that a port can offer through ALPN."""

CERTIFICATE_FLAG: Final = "--tls-certificate-file"
KEY_FLAG: Final = "--tls-key-file"
ACCEPTED_TLS_FILES: Final = {
    CERTIFICATE_FLAG: "a PEM file that contains the server certificate followed by any intermediates",
    KEY_FLAG: "a PEM file that contains the certificate's unencrypted private key",
}

_CERTIFICATE_ALERTS: Final = frozenset(
    {
        "TLSV1_ALERT_UNKNOWN_CA",  # OpenSSL and BoringSSL
        "SSLV3_ALERT_CERTIFICATE_UNKNOWN",  # Java
        "SSLV3_ALERT_BAD_CERTIFICATE",  # Go
        "SSLV3_ALERT_CERTIFICATE_EXPIRED",
    }
)
"""The alerts with which clients end a handshake if they do not trust the certificate."""


class FingerprintedSSLContext(ssl.SSLContext):
    fingerprint: bytes = b""  # SHA-256 of the certificate


class ServerCertificate(NamedTuple):
    contexts: dict[tuple[str, ...], FingerprintedSSLContext]  # keyed by ALPN protocols
    validity: ValidityPeriod
    chain: list[str]

    @property
    def expires(self) -> float:
        return self.validity.end


class ServerCertificateFiles:
    def __init__(self, certificate_file: Path, key_file: Path) -> None:
        self._certificate_file = certificate_file
        self._key_file = key_file
        self._reloader = FileReloader(
            certificate_file,
            key_file,
            load=self._load_server_certificate,
            on_failure=_log_certificate_failure,
            find_date_fault=lambda certificate, now: certificate.validity.find_fault(now),
        )
        self._logged_as_expired: ServerCertificate | None = None
        self.get_server_certificate()

    def get_server_certificate(self) -> ServerCertificate:
        found = self._reloader.load_current()
        if found is not self._logged_as_expired and found.expires < time.time():
            self._logged_as_expired = found
            log.error(
                "certificate_expired",
                file=str(self._certificate_file),
                effect="clients will reject connections until the certificate is renewed",
            )
        return found

    def _load_server_certificate(self) -> ServerCertificate:
        chain = _read_pem_file(CERTIFICATE_FLAG, self._certificate_file)
        try:
            leaf = x509.load_pem_x509_certificate(chain)
            validity = read_validity_period(chain)
        except ValueError:
            has_certificate = b"BEGIN CERTIFICATE" in chain
            reason = "a certificate is truncated or damaged" if has_certificate else "no certificate found"
            raise _make_certificate_error(CERTIFICATE_FLAG, self._certificate_file, reason) from None
        _read_pem_file(KEY_FLAG, self._key_file)
        fingerprint = leaf.fingerprint(SHA256())
        found = ServerCertificate(
            {protocols: self._make_context(protocols, fingerprint) for protocols in (HTTP_1, HTTP_2)},
            validity,
            find_certificates(chain),  # omits the private key if both are in one file
        )
        log.info(
            "certificate_read", file=str(self._certificate_file), expires=leaf.not_valid_after_utc.isoformat()
        )
        return found

    def _make_context(self, protocols: tuple[str, ...], fingerprint: bytes) -> FingerprintedSSLContext:
        context = FingerprintedSSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        # Session tickets take a fifth of a handshake's time, and are useless after a restart, when most
        # clients connect.
        context.num_tickets = 0
        context.set_alpn_protocols(protocols)
        try:
            # The empty password keeps OpenSSL from prompting for one on the terminal.
            context.load_cert_chain(self._certificate_file, self._key_file, password="")
        except ssl.SSLError as error:
            other = error.reason == "KEY_VALUES_MISMATCH"
            why = "key does not match the certificate" if other else "key is missing or encrypted"
            raise _make_certificate_error(KEY_FLAG, self._key_file, why) from None
        context.fingerprint = fingerprint
        return context


def get_served_fingerprint(transport: asyncio.BaseTransport | None) -> bytes:
    session = transport.get_extra_info("ssl_object") if transport is not None else None
    return session.context.fingerprint if session is not None else b""


def _log_certificate_failure(error: Exception) -> None:
    log.error("certificate_unusable", reason=str(error), effect="the previous certificate stays in use")


def _read_pem_file(flag: str, path: Path) -> bytes:
    try:
        check_pem_encoding(path)
        return path.read_bytes()
    except OSError as error:
        raise _make_certificate_error(flag, path, str(error.strerror)) from None


def _make_certificate_error(flag: str, path: Path, reason: str) -> Problem:
    return Problem(
        "bad_value",
        f"invalid {flag} {path} ({reason}): must be {ACCEPTED_TLS_FILES[flag]}",
        field=flag,
        accepted=ACCEPTED_TLS_FILES[flag],
    )


class TlsAcceptor:
    """Accepts connections on a port that has a certificate.

    Connections are counted before the TLS handshake, so limits and timeouts also cover handshakes. Plaintext
    connections are served normally unless ``tls_required`` is set, in which case their requests fail with an
    error that asks for TLS.
    """

    def __init__(
        self,
        make_connection: Callable[[], MonitoredConnection],
        *,
        certificates: ServerCertificateFiles,
        protocols: tuple[str, ...],
        tls_required: bool,
        shutdown_timeout: float,
    ) -> None:
        self._make_connection = make_connection
        self._certificates = certificates
        self._protocols = protocols
        self._tls_required = tls_required
        self._shutdown_timeout = shutdown_timeout

    async def accept_client(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        connection = self._make_connection()
        task = asyncio.current_task()
        try:
            if task is not None and connection.admit_before_handshake(str(address[0]), task.cancel):
                await self._start_connection(accepted, connection)
            else:
                accepted.close()
        finally:
            del task  # A canceled task refers to this frame through its traceback.
            connection.finish_handshake()

    async def _start_connection(self, accepted: socket.socket, connection: MonitoredConnection) -> None:
        try:
            secure = await detect_tls(accepted)
        except BaseException:
            accepted.close()
            raise
        if secure:
            context = self._certificates.get_server_certificate().contexts[self._protocols]
            # The connection monitor cancels this task if the handshake takes too long.
            error = await start_tls(accepted, context, connection, shutdown_timeout=self._shutdown_timeout)
            if error is not None:
                _report_failed_handshake(connection, error)
            return
        if self._tls_required:
            connection.refuse_requests(
                Problem(
                    "tls_required",
                    "this port requires TLS (--tls-required)",
                    accepted="an https:// URL, or a rollbooks:// URL for a session",
                    setting="--tls-required",
                )
            )
        await attach_protocol(accepted, connection)


def _report_failed_handshake(connection: MonitoredConnection, error: OSError) -> None:
    log.debug("connection_rejected", peer=connection.peer, reason=str(error))
    if isinstance(error, ssl.SSLError) and error.reason in _CERTIFICATE_ALERTS:
        detail = f"the client did not accept the registry's certificate ({error.reason})"
        problem = Problem("tls_required", detail, setting=CERTIFICATE_FLAG)
        connection.monitor.record_rejection(problem, connection.peer)

"""Translates the connection errors of aiohttp and the SDK into a cause and a next step."""

import contextlib
import errno
import logging
import os
import socket
import ssl
import sys
from collections.abc import Callable, Iterator
from typing import Final
from urllib.parse import urlsplit

lazy import aiohttp

lazy from rollbook.net.websocket import WebSocketError

LOG_IN: Final = "Provide credentials with --token-file, or run `rollbook login`"

CHECK_PORT: Final = (
    "Check that the address is the HTTP port of a registry (8848 by default) or a sidecar (8849), and not "
    "the gRPC port (9848)"
)

_CHECK_NETWORK: Final = "Check the address, and that firewalls and network policies allow the connection"
_CERTIFICATE_ADVICE: Final = {
    **dict.fromkeys((9, 10), "Check this machine's clock, or renew the server's certificate"),
    **dict.fromkeys((62, 64), "Connect with a host name that the certificate lists"),
}
"""Advice for the errors that a CA bundle cannot fix, by OpenSSL's ``X509_V_ERR`` code."""


def explain_connection_error(url: str, error: Exception) -> tuple[str, str]:  # noqa: PLR0911  # one per cause
    """Return the cause of a failed request and the next step, each without a final period."""
    parts = urlsplit(url)
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        advice = _CERTIFICATE_ADVICE.get(
            cause.verify_code, "Pass the certificate's CA with --registry-ca FILE"
        )
        return f"the TLS certificate cannot be verified ({cause.verify_message.rstrip('.')})", advice
    if isinstance(cause, socket.gaierror) or isinstance(error, aiohttp.ClientConnectorDNSError):
        advice = "Check its spelling. From outside Kubernetes, use `kubectl port-forward` to reach a Service"
        return f"the host name {parts.hostname} cannot be resolved", advice
    if isinstance(cause, TimeoutError):
        return "the request timed out", _CHECK_NETWORK
    if isinstance(error, aiohttp.InvalidURL):
        return "the address is not a valid URL", "Check its spelling"
    number = getattr(cause, "errno", None)
    if number == errno.ECONNREFUSED and not isinstance(cause, ssl.SSLError):
        return "connection refused", "Check that the server is running and listens on this address and port"
    is_reset = isinstance(cause, ConnectionError) or number in {errno.ECONNRESET, errno.EPIPE}
    is_connecting = isinstance(error, aiohttp.ClientConnectorError)
    if isinstance(cause, ssl.SSLError) or (is_reset and is_connecting and parts.scheme == "https"):
        plain = parts._replace(scheme="http").geturl()
        return "the TLS handshake failed", f"If the server does not use TLS, connect to {plain}"
    secure = parts._replace(scheme="https").geturl()
    use_tls = f". If the server requires TLS, connect to {secure}" if parts.scheme == "http" else ""
    if isinstance(error, aiohttp.ClientResponseError):
        return "the server did not send a valid HTTP response", CHECK_PORT + use_tls
    if isinstance(error, WebSocketError):
        refusals: dict[int | None, str] = {401: LOG_IN, 503: "Check that the registry is ready"}
        advice = refusals.get(error.status, CHECK_PORT + use_tls)
        return str(error).replace("answered ", "the server responded with ", 1), advice
    if number and not is_reset:
        return os.strerror(number).lower(), _CHECK_NETWORK
    advice = f"Try again in case the server is restarting. {CHECK_PORT}{use_tls}"
    return "the server closed the connection without a complete response", advice


@contextlib.contextmanager
def explain_session_errors(url: str, report: Callable[[str, str], None]) -> Iterator[None]:
    """Replace the SDK's warning about a failed connection with a call to ``report(cause, advice)``."""

    def intercept(record: logging.LogRecord) -> bool:
        # The SDK logs this warning once per outage, while it is handling the exception. The SDK raises a
        # plain ConnectionError only for an unusable token, and that message already names the cause.
        error = sys.exception()
        is_connect_failure = getattr(record, "is_connect_failure", False)
        if not is_connect_failure or not isinstance(error, OSError) or type(error) is ConnectionError:
            return True
        report(*explain_connection_error(url, error))
        return False

    log = logging.getLogger("rollbook.client")
    log.addFilter(intercept)
    try:
        yield
    finally:
        log.removeFilter(intercept)

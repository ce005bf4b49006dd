"""Connection settings for etcd: credentials, TLS, and the order in which endpoints are tried."""

import contextlib
import dataclasses
import errno
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from rollbook.backoff import compute_backoff
from rollbook.net.tls_context import make_verifying_context
from rollbook_common.files.text_encoding import check_pem_encoding, read_text
from rollbook_common.net.tls import FileReloader, ValidityPeriod, find_ca_date_fault, read_validity_period
from rollbook_registry.storage.core.interface import StoreOpenError, StoreOutcome

log = structlog.get_logger("rollbook.store")

MIN_ENDPOINT_BACKOFF: Final = 0.5
MAX_ENDPOINT_BACKOFF: Final = 8.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class EtcdAccess:
    endpoints: tuple[str, ...]
    ca_file: Path | None = None
    certificate_file: Path | None = None
    key_file: Path | None = None
    user: str = ""
    password_file: Path | None = None

    def read_password(self) -> str:
        if self.password_file is None:
            return ""
        try:
            return read_text(self.password_file).split("\n", 1)[0].rstrip("\r")
        except ValueError as error:
            raise OSError(errno.EINVAL, str(error), str(self.password_file)) from None


class _ClientTls(NamedTuple):
    context: ssl.SSLContext
    validity: ValidityPeriod | None  # of the client certificate

    def find_date_fault(self, now: float) -> str:
        fault = "" if self.validity is None else self.validity.find_fault(now)
        return fault or find_ca_date_fault(self.context, now)


class EtcdTlsContext:
    """A TLS context that is reloaded whenever one of its certificate files changes."""

    def __init__(self, access: EtcdAccess) -> None:
        self._access = access
        self._files = [
            path for path in (access.ca_file, access.certificate_file, access.key_file) if path is not None
        ]
        self._context = FileReloader(
            *self._files,
            load=self._load_tls_context,
            on_failure=_log_unusable_etcd_certificate,
            find_date_fault=_ClientTls.find_date_fault,
        )

    def get_tls_context(self) -> ssl.SSLContext:
        """Return the most recent valid context. Raise `OSError` if the files have never been usable."""
        return self._context.load_current().context

    def _load_tls_context(self) -> _ClientTls:
        access = self._access
        for file in self._files:
            check_pem_encoding(file)
        context = make_verifying_context(cafile=access.ca_file)
        validity = None
        if access.certificate_file is not None:
            context.load_cert_chain(access.certificate_file, access.key_file, password=_reject_encrypted_key)
            with contextlib.suppress(ValueError):  # OpenSSL accepts more formats than this parser does
                validity = read_validity_period(access.certificate_file.read_bytes())
        return _ClientTls(context, validity)

    def check_certificate_files(self) -> None:
        if not self._files:
            return  # Loading the system's CAs is slow, so it is left to the first HTTPS request.
        try:
            self.get_tls_context()
        except OSError as error:
            named = ", ".join(map(str, self._files))
            raise StoreOpenError(
                StoreOutcome.REFUSED,
                f"cannot load {named} ({error}): --etcd-ca-file, --etcd-certificate-file, and "
                "--etcd-key-file must be matching PEM files",
            ) from error


def _reject_encrypted_key() -> str:
    """Keep OpenSSL from prompting for a password on the terminal."""
    raise OSError("the private key is encrypted; decrypt it with `openssl pkey`")


def _log_unusable_etcd_certificate(error: Exception) -> None:
    log.error(
        "etcd_certificate_unusable",
        reason=str(error),
        effect="the previously loaded certificates remain in use",
    )


class EtcdEndpoints:
    """Orders endpoints by preference: the member that last responded comes first, and failures back off."""

    def __init__(self, urls: Sequence[str], *, clock: Callable[[], float], rng: Callable[[], float]) -> None:
        first = int(rng() * len(urls))
        self._urls = [*urls[first:], *urls[:first]]
        self._clock = clock
        self._failures: dict[str, int] = {}
        self._retry_times: dict[str, float] = {}

    def list_by_preference(self) -> list[str]:
        now = self._clock()
        # If every endpoint is backing off, start with the one whose backoff ends first.
        return sorted(self._urls, key=lambda url: max(0.0, self._retry_times.get(url, 0.0) - now))

    def mark_endpoint_available(self, url: str) -> None:
        if self._failures.pop(url, None) is not None:
            self._retry_times.pop(url, None)
        if self._urls[0] != url:
            self._urls.remove(url)
            self._urls.insert(0, url)

    def mark_endpoint_failed(self, url: str) -> None:
        failures = self._failures.get(url, 0)
        self._failures[url] = failures + 1
        backoff = compute_backoff(failures, MIN_ENDPOINT_BACKOFF, MAX_ENDPOINT_BACKOFF)
        self._retry_times[url] = self._clock() + backoff
        self._urls.remove(url)
        self._urls.append(url)

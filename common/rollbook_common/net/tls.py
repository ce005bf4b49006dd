"""Builds the TLS contexts that clients use to verify a registry, and reloads rotated certificate files."""

import logging
import re
import ssl
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import webencodings
lazy from cryptography import x509

from rollbook.errors import Problem
from rollbook.net.tls_context import make_verifying_context

log = logging.getLogger("rollbook.client")

MAX_READ_ATTEMPTS: Final = 3
"""Maximum number of attempts to load files that keep changing while they are being read."""

ACCEPTED_CA: Final = "the path to a PEM certificate file, or PEM-encoded certificates"

_CERTIFICATE_REGEX: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


class ValidityPeriod(NamedTuple):
    """The Unix times between which a certificate is valid."""

    start: float
    end: float

    def find_fault(self, now: float) -> str:
        if now >= self.end:
            return "the certificate or its issuer has expired"
        if now < self.start:
            return "the certificate or its issuer is not valid yet"
        return ""


def read_validity_period(chain: bytes) -> ValidityPeriod:
    """Return the period during which both a certificate and the intermediate that issued it are valid.

    The rest of the chain is ignored, because clients can often bypass an expired root or cross-signature.

    Raises:
        ValueError: a certificate is missing, truncated, or damaged.
    """
    leaf, *others = x509.load_pem_x509_certificates(chain)
    if chain.count(b"-----BEGIN CERTIFICATE-----") > 1 + len(others):
        raise ValueError("a certificate is truncated")
    start, end = leaf.not_valid_before_utc, leaf.not_valid_after_utc
    issuers = [other for other in others if other.subject == leaf.issuer and other.subject != other.issuer]
    if issuers:
        start = max(start, min(issuer.not_valid_before_utc for issuer in issuers))
        end = min(end, max(issuer.not_valid_after_utc for issuer in issuers))
    return ValidityPeriod(start.timestamp(), end.timestamp())


def find_ca_date_fault(context: ssl.SSLContext, now: float) -> str:
    """Return an error message if none of the context's CAs is valid at ``now``, or else an empty string."""
    cas = context.get_ca_certs()
    if not cas or len(cas) < context.cert_store_stats()["x509"]:
        return ""  # Python does not expose the dates of a trusted certificate that is not a CA.
    for ca in cas:
        start, end = (ssl.cert_time_to_seconds(str(ca[field])) for field in ("notBefore", "notAfter"))
        if start <= now < end:
            return ""
    return "every CA has expired or is not valid yet"


def make_tls_context_factory(ca: str, field: str) -> Callable[[], ssl.SSLContext] | None:
    """Return a function that provides the TLS context for each new connection.

    ``ca`` is either the path to a PEM file or PEM data. If it is empty, the result is ``None``, which means
    that the system's trusted CAs should be used.
    """
    if not ca:
        return None
    inline = _CERTIFICATE_REGEX.findall(ca)
    if inline:
        try:
            context = make_verifying_context(cadata="\n".join(inline))
        except OSError as error:
            raise _unusable_ca_problem(field, "the inline PEM data", str(error)) from None
        return lambda: context
    if "-----BEGIN" in ca:
        # An error about a missing file would repeat the value, which may be a private key.
        raise _unusable_ca_problem(field, "the inline PEM data", "it contains no certificates")
    path = Path(ca)
    return load_certificate_file(
        path,
        field,
        load=lambda: make_verifying_context(cadata=read_certificates(path)),
        find_date_fault=find_ca_date_fault,
    ).load_current


def find_certificates(data: bytes) -> list[str]:
    """Extract the certificates from PEM data. Each ends with a newline, so they can be concatenated."""
    # Decode leniently, because comments between the certificates can be in any encoding.
    text, _ = webencodings.decode(data, "utf-8", "replace")
    return [f"{one}\n" for one in _CERTIFICATE_REGEX.findall(text.replace("\r\n", "\n"))]


def read_certificates(path: Path) -> str:
    """Extract the certificates from a PEM file. Raises ``ValueError`` if there are none."""
    found = find_certificates(path.read_bytes())
    if not found:
        raise ValueError("the file contains no certificates; save them as PEM in UTF-8")
    return "".join(found)


def load_certificate_file[T](
    path: Path,
    field: str,
    *,
    load: Callable[[], T],
    find_date_fault: Callable[[T, float], str] = lambda *_: "",
) -> FileReloader[T]:
    """Load a certificate file, and return a reloader that calls ``load`` again when the file changes."""
    made = FileReloader(
        path,
        load=load,
        find_date_fault=find_date_fault,
        on_failure=lambda error: log.warning(
            "cannot reload %s (%s): %s; continuing with the previous certificates", path, field, error
        ),
    )
    try:
        made.load_current()
    except (OSError, ValueError) as error:
        reason = (error.strerror if isinstance(error, OSError) else "") or str(error)
        raise _unusable_ca_problem(field, str(path), reason) from None
    return made


def _unusable_ca_problem(field: str, what: str, reason: str) -> Problem:
    detail = f"{field}: cannot load {what}: {reason}; the value must be {ACCEPTED_CA}"
    return Problem("bad_value", detail, field=field, accepted=ACCEPTED_CA)


class FileReloader[T]:
    """A thread-safe cache for a value that is loaded from files.

    Certificates are rotated in place, so every call to :meth:`load_current` uses ``stat`` to check for
    changes.

    Args:
        files: the files to monitor.
        load: returns the value, or raises ``OSError``, ``ValueError`` or ``Problem`` if the files are
            invalid.
        on_failure: called once each time the files change to an invalid state. The previous value remains in
            use.
        find_date_fault: returns the reason that a value is not valid at a given Unix time, or an empty
            string. A new value with such a fault is not used until it becomes valid or the previous value
            expires.
    """

    def __init__(
        self,
        *files: Path,
        load: Callable[[], T],
        on_failure: Callable[[Exception], None],
        find_date_fault: Callable[[T, float], str] = lambda *_: "",
    ) -> None:
        self._files = files
        self._load = load
        self._on_failure = on_failure
        self._find_date_fault = find_date_fault
        self._file_versions: list[tuple[int, ...]] | None = None
        self._value: T | None = None
        self._held_back: T | None = None
        self._lock = threading.Lock()

    def load_current(self) -> T:
        """Return the value, reloading it first if the files have changed.

        Raises:
            OSError, ValueError, Problem: the files are invalid, and there is no earlier value to fall back
                on.
        """
        with self._lock:
            if self._value is None or self._read_file_versions() != self._file_versions:
                self._value = self._reload_files(self._value)
            if self._held_back is not None and not self._find_reason_to_keep(self._value, self._held_back):
                self._value, self._held_back = self._held_back, None
            return self._value

    def _find_reason_to_keep(self, previous: T, new: T) -> str:
        now = time.time()
        return "" if self._find_date_fault(previous, now) else self._find_date_fault(new, now)

    def _read_file_versions(self) -> list[tuple[int, ...]]:
        return [_read_file_version(file) for file in self._files]

    def _reload_files(self, previous: T | None) -> T:
        for _ in range(MAX_READ_ATTEMPTS):
            self._file_versions = self._read_file_versions()
            found = self._load_or_error()
            if self._read_file_versions() == self._file_versions:
                break  # a change during the read could have produced a mismatched certificate and key
        self._held_back = None
        if not isinstance(found, Exception):
            reason = "" if previous is None else self._find_reason_to_keep(previous, found)
            if not reason:
                return found
            self._held_back = found
            found = ValueError(reason)
        if previous is None:
            raise found
        self._on_failure(found)
        return previous

    def _load_or_error(self) -> T | Exception:
        try:
            return self._load()
        except (OSError, ValueError, Problem) as error:
            return error


def _read_file_version(file: Path) -> tuple[int, ...]:
    try:
        status = file.stat()
    except OSError:
        return ()
    # Include the ctime so that fixing a file's permissions also triggers a reload.
    return status.st_mtime_ns, status.st_ctime_ns, status.st_ino, status.st_size

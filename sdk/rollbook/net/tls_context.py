"""TLS client contexts that accept the same certificates on every version of Python."""

import functools
import ssl
from pathlib import Path


def make_verifying_context(*, cafile: Path | str | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the given CAs, or the system's CAs if there are none.

    By default, Python sets ``VERIFY_X509_STRICT``, which requires extensions that Java and Go do not. Clear
    this flag, because it rejects a CA from a plain ``openssl req -x509`` and the CAs of older Kubernetes
    clusters. Signatures, names, and dates are still verified.

    Each renewal by a self-signed issuer produces another certificate with the same subject. OpenSSL accepts
    only one of these certificates unless ``VERIFY_X509_PARTIAL_CHAIN`` is set, so keep that default flag.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@functools.cache
def get_system_context() -> ssl.SSLContext:
    return make_verifying_context()


def choose_system_context(url: str) -> ssl.SSLContext | bool:
    """Return aiohttp's ``ssl`` argument for a URL, without loading the system's CAs for plain HTTP."""
    return get_system_context() if url.lower().startswith("https:") else True

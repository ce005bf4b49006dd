"""Mutual authentication of replicas, in which both prove that they know the shared secret without sending it.

The accepting replica sends a nonce. The dialing replica responds with its own nonce, its identity, and an
HMAC-SHA-256 over both nonces and that identity. The accepting replica then returns a proof of its own. Each
direction signs a different label, which prevents reflection attacks.

With TLS, the dialing replica's proof also covers the certificate that it received. A man in the middle would
have to present a different certificate and would be detected, so replicas do not need a common CA. This is
the ``tls-server-end-point`` channel binding of RFC 5929.
"""

from __future__ import annotations

import codecs
import contextlib
import hashlib
import hmac
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook_common.files.text_encoding import decode_text

if TYPE_CHECKING:
    from pathlib import Path

T = TypeVar("T", bound=msgspec.Struct)
NONCE_BYTES: Final = 32
MIN_SECRET_BYTES: Final = 16

MAX_HANDSHAKE_BYTES: Final = 16 * 1024
"""Limit on the data that a client may send before it authenticates. A greeting is about 200 bytes."""


class HandshakeChallenge(msgspec.Struct, frozen=True, kw_only=True):
    nonce: bytes


class HandshakeGreeting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The dialing replica's identity and proof.

    ``certificate`` is the fingerprint of the certificate that it received, or empty without TLS.
    """

    ordinal: int
    boot: str
    nonce: bytes
    proof: bytes
    certificate: bytes = b""


class HandshakeAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The accepting replica's identity and proof.

    ``refused`` is a :class:`~rollbook_registry.replication.core.messages.RefusalReason`, or empty on success.
    """

    ordinal: int
    boot: str
    proof: bytes = b""
    refused: str = ""
    detail: str = ""


encode_handshake_message: Final = msgspec.msgpack.Encoder().encode


def decode_handshake_message(data: bytes, type_: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(data, type=type_)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Problem("bad_frame", f"invalid {type_.__name__} message: {error}", field="frame") from None


def compute_proof(
    secret: bytes,
    purpose: str,
    challenge: bytes,
    nonce: bytes,
    ordinal: int,
    boot: str,
    certificate_fingerprint: bytes = b"",
) -> bytes:
    """Compute the HMAC for one direction of the handshake.

    ``purpose`` is ``dial`` or ``answer``. When a peer is rejected, the reason code is appended to ``answer``.
    """
    certificate = (certificate_fingerprint,) if certificate_fingerprint else ()
    signed = msgspec.msgpack.encode(
        ("rollbook-peer-1", purpose, challenge, nonce, ordinal, boot, *certificate)
    )
    return hmac.digest(secret, signed, hashlib.sha256)


def verify_proof(secrets: tuple[bytes, ...], proof: bytes, *signed_values: object) -> bool:
    """Return whether the proof matches any of the secrets, without revealing which one through timing."""
    # Build a list so that any() cannot stop at the first match.
    return any([hmac.compare_digest(compute_proof(secret, *signed_values), proof) for secret in secrets])  # type: ignore[arg-type]  # noqa: C419


def read_peer_secrets(path: Path) -> tuple[bytes, ...]:
    """Read the secrets in a file, one per line. The first is used for signing, and all are accepted.

    To rotate a secret, add the new one as the second line, then move it to the first line, and finally remove
    the old one. Complete each step on all replicas before starting the next.
    """
    accepted = f"a readable file with one secret per line, each at least {MIN_SECRET_BYTES} bytes long"
    try:
        data = path.read_bytes()
    except OSError as error:
        raise bad_value("--peer-secret-file", f"{path} ({error.strerror})", accepted) from None
    # Prefer the raw bytes, so that older replicas derive the same secrets from the same file.
    secrets = _parse_peer_secrets(data)
    if not secrets:
        with contextlib.suppress(ValueError):
            secrets = _parse_peer_secrets(decode_text(data).encode())
    if not secrets:
        raise bad_value("--peer-secret-file", str(path), accepted)
    return secrets


def _parse_peer_secrets(data: bytes) -> tuple[bytes, ...]:
    secrets = tuple(line.strip() for line in data.splitlines() if line.strip())
    return () if any(len(secret) < MIN_SECRET_BYTES for secret in secrets) else secrets


def read_accepted_peer_secrets(path: Path) -> tuple[bytes, ...]:
    """Return the secrets to accept, including the first one both with and without a byte order mark.

    The replicas' secret files may differ only in whether they start with a byte order mark.
    """
    secrets = read_peer_secrets(path)
    first = secrets[0]
    bare = first.removeprefix(codecs.BOM_UTF8)
    return (*secrets, codecs.BOM_UTF8 + first if bare == first else bare)

"""Mutual authentication of replicas, in which both prove that they know the shared secret without sending it.

The accepting replica sends a nonce. The dialing replica responds with its own nonce, its identity, and an
HMAC-SHA-256 over both nonces and that identity. The accepting replica then returns a proof of its own. Each
direction signs a different label, which prevents reflection attacks.

With TLS, the dialing replica's proof also covers the certificate that it received. A man in the middle would
have to present a different certificate and would be detected, so replicas do not need a common CA. This is
the ``tls-server-end-point`` channel binding of RFC 5929.
"""

import hashlib
import hmac
from pathlib import Path
from typing import Final

import msgspec

from rollbook.errors import Problem, bad_value
from rollbook_common.files.text_encoding import read_text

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


def decode_handshake_message[T: msgspec.Struct](data: bytes, type_: type[T]) -> T:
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
    accepted = f"a text file with one secret per line, each at least {MIN_SECRET_BYTES} bytes long"
    try:
        lines = read_text(path).encode().splitlines()
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        detail = f"cannot use --peer-secret-file {path}: {reason}"
        raise Problem("bad_value", detail, field="--peer-secret-file", accepted=accepted) from None
    secrets = tuple(line.strip() for line in lines if line.strip())
    if not secrets or any(len(secret) < MIN_SECRET_BYTES for secret in secrets):
        raise bad_value("--peer-secret-file", str(path), accepted)
    return secrets

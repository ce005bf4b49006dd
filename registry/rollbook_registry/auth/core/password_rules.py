"""Password requirements, Unicode normalization, and scrypt hashing."""

import hashlib
import hmac
import unicodedata
from typing import Final, NamedTuple

from rollbook.errors import Problem
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.user_records import ScryptHash

MIN_PASSWORD_LENGTH: Final = 8
"""Minimum length in characters, following NIST SP 800-63B, section 5.1.1.2."""

MAX_PASSWORD_BYTES: Final = 1024

SALT_BYTES: Final = 16
HASH_BYTES: Final = 32
SERIES_BYTES: Final = 12

_EXTRA_MEMORY: Final = 1024 * 1024
"""Headroom in the memory limit, because OpenSSL allocates more than scrypt itself requires."""


class ScryptCost(NamedTuple):
    n: int = 2**14
    r: int = 8
    p: int = 5


SCRYPT_COST: Final = ScryptCost()
"""The lowest-memory parameters in the OWASP Password Storage Cheat Sheet: 16 MiB and about 0.3 seconds."""


def normalize_password(password: str, field: str = "password") -> bytes:
    """Return the bytes to hash.

    The password is normalized to NFC (RFC 8265, section 4.2), so it does not matter how a keyboard encodes
    accented letters.
    """
    # Check the length first, to avoid spending time on normalizing a huge input.
    if len(password) <= MAX_PASSWORD_BYTES:
        try:
            data = unicodedata.normalize("NFC", password).encode()
        except UnicodeEncodeError:
            raise _make_bad_password_error(field, Phrase("not encodable as UTF-8")) from None
        if len(data) <= MAX_PASSWORD_BYTES:
            return data
    raise _make_bad_password_error(field, Phrase("too long"))


def check_new_password(password: str, field: str = "password", *, allows_short: bool = False) -> bytes:
    data = normalize_password(password, field)
    if len(unicodedata.normalize("NFC", password)) < MIN_PASSWORD_LENGTH and not allows_short:
        raise _make_bad_password_error(field, Phrase("too short"))
    if any(unicodedata.category(one) == "Cc" for one in password):
        raise _make_bad_password_error(field, Phrase("contains control characters"))
    return data


def _make_bad_password_error(field: str, reason: Phrase) -> Problem:
    accepted = Phrase(
        "a string of at least %(minimum)s characters and at most %(limit)s bytes in UTF-8, "
        "without control characters",
        minimum=MIN_PASSWORD_LENGTH,
        limit=MAX_PASSWORD_BYTES,
    )
    return Problem(
        "bad_value",
        Phrase(
            "invalid %(field)s (%(reason)s): must be %(accepted)s",
            field=field,
            reason=reason,
            accepted=accepted,
        ),
        field=field,
        accepted=accepted,
    )


def compute_password_hash(password: bytes, *, salt: bytes, cost: ScryptCost = SCRYPT_COST) -> ScryptHash:
    return ScryptHash(
        n=cost.n,
        r=cost.r,
        p=cost.p,
        salt=salt,
        hash=_compute_scrypt(password, salt=salt, cost=cost, size=HASH_BYTES),
    )


def compare_password_hash(password: bytes, expected: ScryptHash) -> bool:
    cost = ScryptCost(expected.n, expected.r, expected.p)
    made = _compute_scrypt(password, salt=expected.salt, cost=cost, size=len(expected.hash))
    return hmac.compare_digest(made, expected.hash)


def make_dummy_hash(cost: ScryptCost = SCRYPT_COST) -> ScryptHash:
    """Return a hash that matches no password. Logins of unknown users are checked against it."""
    return ScryptHash(n=cost.n, r=cost.r, p=cost.p, salt=bytes(SALT_BYTES), hash=bytes(HASH_BYTES))


def _compute_scrypt(password: bytes, *, salt: bytes, cost: ScryptCost, size: int) -> bytes:
    memory = 128 * cost.r * (cost.n + cost.p) + _EXTRA_MEMORY
    return hashlib.scrypt(password, salt=salt, n=cost.n, r=cost.r, p=cost.p, maxmem=memory, dklen=size)

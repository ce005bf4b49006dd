"""Record kinds for users and for the keys that sign their tokens.

Both kinds contain secrets, so their ``repr`` and their validation errors omit hashes and keys.
"""

import re
from typing import Final, NamedTuple

import msgspec

from rollbook.errors import bad_size, bad_value
from rollbook.phrases import Phrase
from rollbook_registry.storage.core.record_kind import RecordKind

MAX_USERNAME_LENGTH: Final = 64
USERNAME_PATTERN: Final = r"[0-9A-Za-z][0-9A-Za-z_.@-]*"
_USERNAME_REGEX = re.compile(USERNAME_PATTERN)

KEY_NAME_PATTERN: Final = r"[a-z0-9-]{1,64}"
_KEY_NAME_REGEX = re.compile(KEY_NAME_PATTERN)

# Limit the scrypt parameters, so that verifying a stored hash cannot exhaust memory or CPU.
MAX_HASH_MEMORY: Final = 64 * 1024 * 1024
MAX_HASH_COST: Final = 2**24
"""Maximum value of ``n * r * p``. With the default parameters, the product is 2^14 * 8 * 5."""

_MIN_HASH_COST: Final = 2

# Minimum and maximum lengths, in bytes.
_SALT_LENGTHS: Final = (8, 64)
_HASH_LENGTHS: Final = (16, 64)
_SECRET_LENGTHS: Final = (32, 1024)


class ScryptHash(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    """A scrypt password hash (RFC 7914) and its parameters. Computing it needs ``128 * n * r`` bytes."""

    n: int
    r: int
    p: int
    salt: bytes
    hash: bytes

    def __repr__(self) -> str:
        return f"Scrypt(n={self.n}, r={self.r}, p={self.p})"


class User(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """A user who logs in with a password.

    Attributes:
        series: A random value that is regenerated with each password and embedded in tokens. Changing the
            password or recreating the user therefore revokes existing tokens. It is also regenerated when an
            administrator logs the user out.
        admin: Whether the user is an administrator, with access to the entire Nacos API.
        unaudited_resets: The times of the password resets by ``rollbook-records`` that no registry has
            written to its audit log yet.
    """

    password: ScryptHash
    series: str
    admin: bool = False
    unaudited_resets: tuple[str, ...] = ()


class SigningKey(msgspec.Struct, frozen=True, gc=False, kw_only=True):
    secret: bytes

    def __repr__(self) -> str:
        return "SigningKey()"


class UserChange(NamedTuple):
    name: str
    user: User | None


class SigningKeyChange(NamedTuple):
    name: str
    key: SigningKey | None


def check_username(value: str, field: str = "username") -> str:
    if len(value) > MAX_USERNAME_LENGTH or not _USERNAME_REGEX.fullmatch(value):
        raise bad_value(
            field,
            value,
            Phrase(
                "a name of 1 to %(limit)s ASCII letters, digits, '_', '.', '@', or '-' that starts "
                "with a letter or digit",
                limit=MAX_USERNAME_LENGTH,
            ),
        )
    return value


def check_key_name(value: str, field: str = "name") -> str:
    if not _KEY_NAME_REGEX.fullmatch(value):
        raise bad_value(field, value, Phrase("a name of 1 to 64 lowercase letters, digits, or '-'"))
    return value


def check_user(user: User) -> User:
    """Reject a password hash that is malformed or too expensive to verify. The error omits the hash."""
    found = user.password
    if not (found.n >= _MIN_HASH_COST and found.n & (found.n - 1) == 0 and found.r >= 1 and found.p >= 1):
        raise bad_value(
            "password", found, "a scrypt hash with n a power of two of at least 2, and r and p at least 1"
        )
    if 128 * found.n * found.r > MAX_HASH_MEMORY or found.n * found.r * found.p > MAX_HASH_COST:
        raise bad_value(
            "password",
            found,
            f"a scrypt hash that needs at most {MAX_HASH_MEMORY} bytes of memory, with n * r * p at "
            f"most {MAX_HASH_COST}",
        )
    _check_byte_length("password.salt", found.salt, _SALT_LENGTHS)
    _check_byte_length("password.hash", found.hash, _HASH_LENGTHS)
    if not user.series:
        raise bad_value("series", user.series, Phrase("a non-empty string"))
    return user


def check_signing_key(key: SigningKey) -> SigningKey:
    """Reject keys shorter than the 256 bits that HS256 requires (RFC 7518, section 3.2)."""
    _check_byte_length("secret", key.secret, _SECRET_LENGTHS)
    return key


def _check_byte_length(field: str, data: bytes, allowed_lengths: tuple[int, int]) -> None:
    low, high = allowed_lengths
    if not low <= len(data) <= high:
        raise bad_size(field, f"{len(data)} bytes", f"a value of {low} to {high} bytes")


USERS: Final = RecordKind(
    name="user",
    key_format="NAME",
    change=UserChange,
    model=User,
    format_key=str,
    parse_key=lambda parts: check_username(parts[0]),
    check_stored=lambda _, user: check_user(user),
    is_secret=True,
)
SIGNING_KEYS: Final = RecordKind(
    name="key",
    key_format="NAME",
    change=SigningKeyChange,
    model=SigningKey,
    format_key=str,
    parse_key=lambda parts: check_key_name(parts[0]),
    check_stored=lambda _, key: check_signing_key(key),
    is_secret=True,
)

"""The keys that encrypt durable records, and the stored form of an encrypted value.

An encrypted value consists of `MAGIC`, the 4-byte ID of its key, a nonce, and the output of AES-256-GCM. The
record's key is the associated data, so a value cannot be moved to another record.

The nonce is an HMAC-SHA256 of the record's key and value under a separate key, truncated to 96 bits. Because
encryption is deterministic, a writer can compute the stored bytes of the value that it expects, and the
stores' compare-and-swap works without reading them first. The price is that an observer can tell when a
record returns to an earlier value.

The library's AES-SIV, or its AES-GCM-SIV with a fixed nonce, would be deterministic too. However, a registry
decrypts every record at startup, and both take at least twice as long to decrypt as AES-GCM. The construction
is now part of the stored format, so a different cipher would need a new `MAGIC`.

One encryption key can safely encrypt 2**32 distinct records (key-value pairs), including those that have
since been overwritten. If two records share a nonce, GCM reveals the XOR of their values and allows
forgeries. Among n records, the probability of this is less than n**2 / 2**97, which is 2**-33 at the limit.
Nothing enforces the limit, which takes 16 months to reach at 100 new values per second. Rotating the
encryption key resets the count.
"""

import base64
import hashlib
import hmac
import re
from collections.abc import Mapping
from typing import Final

import msgspec
lazy from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from rollbook.errors import Problem
from rollbook_common.api.encryption import HISTORY_PENDING, NO_KEY, clean_key_line
from rollbook_common.files.text_encoding import BYTE_ORDER_MARK, decode_text

KEYS_FLAG: Final = "--encryption-keys-file"
KEY_BYTES: Final = 32
MAX_KEYS: Final = 32

_KEY_PATTERN: Final = r"[A-Za-z0-9+/]{43}="
_COMMON_MISTAKES: Final = (
    (r".*(\$[{(A-Za-z_]|%\w+%|\{\{).*", "contains a variable or placeholder that was not expanded"),
    (r"(0x)?[0-9A-Fa-f]{32,}", "is hexadecimal instead of Base64"),
    (rf"(?i:{NO_KEY}){_KEY_PATTERN}", f"has no line break between {NO_KEY} and a key"),
    (rf"[\w .-]{{1,40}}[=:]\s*{_KEY_PATTERN}", "has a name in front of the key"),
    (r"[A-Za-z0-9+/]{43}", "lacks the = at the end of the key"),
    (r"(?=.*[_-])[A-Za-z0-9_-]{43}=?", "is URL-safe Base64, so replace - with + and _ with /"),
    (r"[A-Za-z0-9+/]{57}[DTjz]0(=|K|NCg==)", "is Base64-encoded twice"),
)
"""Patterns for the invalid lines whose cause is known. They are compiled only if a line is invalid."""

MAGIC: Final = b"\0RB1"
"""The start of every encrypted value. A plaintext value is JSON, which cannot start with a zero byte."""
_HEADER_BYTES: Final = len(MAGIC) + 4
_NONCE_BYTES: Final = 12
_CIPHERTEXT_START: Final = _HEADER_BYTES + _NONCE_BYTES
OVERHEAD: Final = _CIPHERTEXT_START + 16

STATE_KEY: Final = ".encryption"
_GUARD_KEY: Final = (
    "user/.the records are encrypted; upgrade Rollbook, and disable encryption before you roll back"
)
"""The key of a record that some stores contain. It has no effect, and must not be mistaken for a user."""
RESERVED_KEYS: Final = frozenset({STATE_KEY, _GUARD_KEY})
"""The records that mark a store as encrypted. They are neither encrypted nor exported."""


class EncryptionState(msgspec.Struct, frozen=True):
    """The value of `STATE_KEY`. See `EncryptionStatus` for ``write_key`` and ``history``."""

    write_key: str
    history: str = HISTORY_PENDING


class MissingKeyError(Problem):
    """Data is encrypted with a key that this process does not have."""


class _Cipher:
    # This is a plain class because defining a named tuple or a dataclass would resolve the lazy import of
    # cryptography, which uses 9 MiB of memory.
    def __init__(self, aes: AESGCM, nonce_key: bytes) -> None:
        self.aes = aes
        self.nonce_key = nonce_key


def read_key_id(value: bytes) -> str:
    """Return the ID of the key that protects a stored value, or `NO_KEY` for plaintext."""
    if value.startswith(MAGIC) and len(value) >= OVERHEAD:
        return value[len(MAGIC) : _HEADER_BYTES].hex()
    return NO_KEY


class KeyRing:
    """The keys of one keys file, by ID. An empty ring leaves values as they are and imports no cipher."""

    def __init__(self, ciphers: Mapping[str, _Cipher | None] | None = None) -> None:
        self._ciphers = dict(ciphers or {})
        self.ids = list(self._ciphers)
        self.first_id = next(iter(self.ids), NO_KEY)
        self._keys_by_header = {
            MAGIC + bytes.fromhex(key_id): (key_id, cipher.aes)
            for key_id, cipher in self._ciphers.items()
            if cipher is not None
        }

    def check_has_key(self, key_id: str, subject: str) -> None:
        if key_id != NO_KEY and key_id not in self._ciphers:
            found = f"contains only {', '.join(self.ids)}" if self.ids else "is not set"
            raise MissingKeyError(
                "store_unavailable",
                f"{subject} is encrypted with the key {key_id}, but {KEYS_FLAG} {found}; add that key to the "
                "file (with Helm, to the Secret in store.encryption.existingSecret), as described in "
                "docs/guides/encryption.md",
            )

    def encrypt(self, key: str, value: bytes, key_id: str) -> bytes:
        """Return the stored form of a value. A value that `decrypt` has rejected stays as it is."""
        if key_id == NO_KEY or read_key_id(value) != NO_KEY:
            return value
        self.check_has_key(key_id, "the store")
        if (cipher := self._ciphers[key_id]) is None:
            return value
        name = key.encode()
        nonce = hmac.digest(cipher.nonce_key, b"%d:%b%b" % (len(name), name, value), "sha256")[:_NONCE_BYTES]
        return b"".join((MAGIC, bytes.fromhex(key_id), nonce, cipher.aes.encrypt(nonce, value, name)))

    def decrypt(self, key: str, value: bytes) -> bytes:
        """Return the plaintext of a stored value.

        A value that fails authentication is returned as it is. Like any other corrupted record, it is then
        reported as unreadable, and it can be exported, overwritten, or deleted.

        Raises:
            MissingKeyError: The value's key is not in this ring.
        """
        return self.identify_and_decrypt(key, value)[1]

    def identify_and_decrypt(self, key: str, value: bytes) -> tuple[str, bytes]:
        """Return the results of `read_key_id` and `decrypt`. This runs for every record at startup."""
        if (found := self._keys_by_header.get(value[:_HEADER_BYTES])) is None:
            if value.startswith(MAGIC):
                self.check_has_key(read_key_id(value), key)
            return NO_KEY, value
        key_id, aes = found
        nonce = value[_HEADER_BYTES:_CIPHERTEXT_START]
        try:
            return key_id, aes.decrypt(nonce, value[_CIPHERTEXT_START:], key.encode())
        except Exception:  # noqa: BLE001  # InvalidTag, which is not imported while encryption is off
            return read_key_id(value), value


NO_KEYS: Final = KeyRing()


def parse_keys_file(data: bytes) -> KeyRing:
    """Decode and parse a keys file. Raises `ValueError` with a message that never contains a key.

    PowerShell saves files as UTF-16, so adding a key with ``cat`` or ``>>`` can mix two encodings.
    """
    try:
        return parse_keys(decode_text(data))
    except ValueError as error:
        if len(data) == KEY_BYTES and not data.isascii():
            raise ValueError("the file contains a binary key instead of Base64") from None
        if b"\0" not in data:
            raise
        # An editor cannot display such a file, so give a command that repairs it. Keys are ASCII.
        raise ValueError(
            f"{error}. If the file mixes UTF-16 with another encoding, save it again as UTF-8 with "
            r"`LC_ALL=C tr -d '\000\376\377' <FILE >NEW_FILE`"
        ) from None


def parse_keys(text: str) -> KeyRing:
    """Parse the text of a keys file. Raises `ValueError` with a message that never contains a key."""
    ciphers: dict[str, _Cipher | None] = {}
    # Concatenating files moves their byte order marks into the middle of the text.
    for number, full_line in enumerate(text.replace(BYTE_ORDER_MARK, "").splitlines(), 1):
        line = clean_key_line(full_line)
        if line.lower() == NO_KEY:
            ciphers[NO_KEY] = None
        elif line:
            for secret in _decode_keys(line, number):
                aes_key, nonce_key = (hmac.digest(secret, use, "sha256") for use in (b"cipher", b"nonce"))
                ciphers[hashlib.sha256(secret).hexdigest()[:8]] = _Cipher(AESGCM(aes_key), nonce_key)
        if len(ciphers) > MAX_KEYS:
            raise ValueError(f"the file contains more than {MAX_KEYS} keys")
    if not ciphers:
        if re.search(_KEY_PATTERN, text):
            raise ValueError("the file contains no keys outside comments; start each key on a new line")
        raise ValueError("the file contains no keys")
    return KeyRing(ciphers)


def _decode_keys(line: str, number: int) -> list[bytes]:
    """Decode a line, which has several keys if one was appended to a file without a final newline."""
    if re.fullmatch(rf"(?:{_KEY_PATTERN}\s*)+", line):
        return [base64.b64decode(key) for key in re.findall(_KEY_PATTERN, line)]
    for pattern, cause in _COMMON_MISTAKES:
        if re.fullmatch(pattern, line):
            raise ValueError(f"line {number} {cause}")
    try:
        secret = base64.b64decode(line, validate=True)
    except ValueError:
        raise ValueError(f"line {number} is not Base64") from None
    if len(secret) != KEY_BYTES:
        raise ValueError(f"line {number} encodes {len(secret)} bytes instead of {KEY_BYTES}")
    return [secret]

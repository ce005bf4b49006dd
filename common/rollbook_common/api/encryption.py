"""The lines of a keys file, and what a registry reports about the encryption of its durable records."""

import re
from typing import Final

import msgspec

NO_KEY: Final = "none"
"""The key ID of plaintext. It is also the line in a keys file that disables encryption."""

HISTORY_PENDING: Final = "pending"
HISTORY_ERASED: Final = "erased"
HISTORY_MANUAL: Final = "manual"

_QUOTES_PATTERN: Final = "[\"'\u2018\u2019\u201c\u201d]"


def clean_key_line(line: str) -> str:
    """Return a line of a keys file without its comment, quotes, and surrounding whitespace."""
    return re.sub(_QUOTES_PATTERN, "", line.partition("#")[0]).strip()


class EncryptionStatus(msgspec.Struct, kw_only=True):
    """The encryption of the durable records, as seen by one replica. Keys appear only as their IDs.

    Attributes:
        keys: The keys in this replica's keys file, in order. The ID `none` stands for plaintext.
        write_key: The key that encrypts new records. It changes to the first key once that key is the first
            on every replica.
        records: The number of records that each key protects. Keys without records are omitted.
        history: Whether the store may still contain values from before `write_key` took effect. It is
            `pending` until `rollbook-records reencrypt` has finished, and then `erased`, or `manual` if an
            administrator of etcd has to erase them.
        leftover_files: The names of old databases and exports in the data directory. They are never
            rewritten, so they can contain plaintext.
        has_outdated_copy: Whether this replica's local copy of etcd is waiting to be rebuilt, for example
            after a key change. Until then, the copy can contain plaintext or need an old key.
    """

    keys: list[str]
    write_key: str
    records: dict[str, int]
    history: str
    leftover_files: list[str] = []
    has_outdated_copy: bool = False

"""Numeric IDs for configurations and history entries, which the Nacos API uses to refer to them.

The IDs are derived from hashes of the names instead of being stored. All replicas therefore agree on them,
and a configuration keeps its ID if it is deleted and published again.
"""

from typing import Final

import xxhash

from rollbook.model.configs import ConfigKey
from rollbook_registry.configs.core.records import HistoryKey, VersionKey

# IDs have 19 digits, like those that Nacos generates, and fit in a Java long.
_FIRST_ID: Final = 10**18
_ID_COUNT: Final = 8 * 10**18

_VERSION_BITS: Final = 20
_MAX_DIGITS: Final = 19


def get_config_id(key: ConfigKey) -> str:
    return str(_FIRST_ID + xxhash.xxh64_intdigest(str(key).encode()) % _ID_COUNT)


def get_history_id(key: HistoryKey) -> str:
    """Return the ID of a history entry. The low bits contain the version, so IDs increase with it."""
    first = _hash_version_key(VersionKey(key.config, key.gray)) << _VERSION_BITS
    return str(first + key.version % (1 << _VERSION_BITS))


def is_history_id_of(number: str, key: VersionKey) -> bool:
    """Return whether an ID belongs to the history of ``key``, even if the entry has been pruned."""
    is_number = number.isascii() and number.isdigit() and len(number) <= _MAX_DIGITS
    return is_number and int(number) >> _VERSION_BITS == _hash_version_key(key)


def _hash_version_key(key: VersionKey) -> int:
    return xxhash.xxh64_intdigest(f"{key.config}/{key.gray}".encode()) >> (_VERSION_BITS + 2)

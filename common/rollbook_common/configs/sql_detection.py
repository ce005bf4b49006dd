"""Recognizes SQL scripts by their name and their first bytes, without the optional SQL parser."""

import contextlib
import re
import zlib
from typing import Final

SAMPLE_BYTES: Final = 64 * 1024

SCRIPT_NAME: Final = re.compile(r"\.sql(?:\.gz)?$", re.IGNORECASE)
POSTGRESQL_REASON: Final = (
    "it is a PostgreSQL dump, and only MySQL dumps are supported; export a zip file from Nacos instead"
)

_SCRIPT: Final = re.compile(
    rb"(?i)\b(?:(?:create|drop) (?:table|database)|(?:insert|insert ignore|replace) into)\b|-- \w+ dump"
)
_POSTGRESQL: Final = re.compile(
    rb"(?im)^-- PostgreSQL database (?:cluster )?dump|PGDMP\x01"  # pg_dump's plain and archive formats
    rb"|^ ?Target Server Type *: (?:PostgreSQL|PGSQL)"  # Navicat
    rb'|^(?:create table|insert into) "public"\.|^[ \t]*"?id"? +bigserial\b'  # scripts without a header
)


def is_sql_dump(data: bytes) -> bool:
    """Return whether a file creates or fills tables. A file that contains only queries is not a dump."""
    return _SCRIPT.search(_decode_sample(data)) is not None or is_postgresql_dump(data)


def is_postgresql_dump(data: bytes) -> bool:
    # Stop at the first string, because a configuration in a MySQL dump can contain anything.
    return _POSTGRESQL.search(_decode_sample(data).partition(b"'")[0]) is not None


def _decode_sample(data: bytes) -> bytes:
    with contextlib.suppress(zlib.error):  # Most files are not compressed with gzip.
        data = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS).decompress(data, SAMPLE_BYTES)
    return data[:SAMPLE_BYTES].replace(b"\0", b"")  # This makes keywords in UTF-16 searchable.

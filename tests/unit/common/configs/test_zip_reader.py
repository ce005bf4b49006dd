"""Entry names in the encodings that common tools write, and zip files that misstate their contents."""

from __future__ import annotations

import io
import struct
import tracemalloc
import zipfile
import zlib

import pytest
from tests.support.configs.zip_files import make_entry, make_zip

from rollbook.errors import Problem
from rollbook_common.configs.archive import ArchiveLimits, ConfigArchive
from rollbook_common.configs.zip_reader import ZipReader


def read_all(data):
    reader = ZipReader(io.BytesIO(data))
    return {e.name: b"".join(reader.read_chunks(e.position, e.name)) for e in reader.iter_entries()}


@pytest.mark.parametrize(
    ("name", "encoding"),
    [
        ("订单组/订单服务.yaml", "utf-8"),
        ("订单组/订单服务.yaml", "gbk"),
        ("G/系统.yaml", "gbk"),  # these bytes are also valid UTF-8
        ("G/目录.yaml", "gbk"),
        ("G/訂單設定.yaml", "gbk"),
        ("G/配置乗.yaml", "gbk"),  # the last character ends with a backslash
        ("G/café.yaml", "utf-8"),  # these bytes are also valid GBK
        ("G/заказы.yaml", "utf-8"),
        ("G/Größe.yaml", "cp437"),
        ("G/café.yaml", "cp437"),
    ],
)
def test_names_without_the_utf8_flag_are_decoded(name, encoding):
    archive = ConfigArchive(make_zip([(make_entry(name, encoding), "a: 1")]))
    assert ([config.name for config in archive.configs], archive.losses) == ([name], [])
    assert bool(archive.notes) is (encoding != "utf-8")


def test_the_unicode_path_field_takes_precedence():
    entry, name = make_entry("G/注文.yaml", "shift_jis"), "G/注文.yaml".encode()
    checksum = zlib.crc32("G/注文.yaml".encode("shift_jis"))
    entry.extra = struct.pack("<2HBL", 0x7075, 5 + len(name), 1, checksum) + name
    assert read_all(make_zip([(entry, "a")])) == {"G/注文.yaml": b"a"}


def test_zip64_fields_and_leading_data_are_supported(monkeypatch):
    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", 4)
    files = {"G/a": b"a" * 200_000, "G/b": bytes(range(256)) * 1000, "G/empty": b""}
    for method in (zipfile.ZIP_DEFLATED, zipfile.ZIP_STORED):
        assert read_all(b"#!/bin/sh\n" + make_zip(files, method)) == files


def test_a_damaged_directory_does_not_hide_entries():
    data = bytearray(make_zip({"G/a": "1", "G/b": "2"}))
    data[data.find(b"PK\1\2") + 32] = 49  # a comment that covers the next record
    with pytest.raises(Problem, match="is corrupt"):
        read_all(bytes(data))


def test_a_directory_that_understates_its_entries_is_rejected_early():
    data = make_zip({"a": ""})
    start, end = data.find(b"PK\1\2"), data.find(b"PK\5\6")
    directory = data[start:end] * 200_000
    data = data[:start] + directory + struct.pack("<4s4H2LH", b"PK\5\6", 0, 0, 1, 1, len(directory), start, 0)
    tracemalloc.start()
    try:
        with pytest.raises(Problem, match="limit of 100 files"):
            ConfigArchive(data, limits=ArchiveLimits(files=100))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()

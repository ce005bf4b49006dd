"""Entry names in the encodings that common tools write, and zip files that misstate their contents."""

import io
import struct
import tracemalloc
import zipfile

import pytest
from tests.support.configs.zip_files import make_entry, make_zip

from rollbook.errors import Problem
from rollbook_common.configs.archive import ConfigArchive
from rollbook_common.configs.archive_files import ArchiveLimits
from rollbook_common.configs.zip_reader import iter_zip_files

RECORD, END = b"PK\1\2", b"PK\5\6"


def read_all(data, **limits):
    return {file.name: file.read() for file in iter_zip_files(io.BytesIO(data), ArchiveLimits(**limits))}


def split_zip(data):
    """Return the entries and the central directory of a zip file."""
    return data[: data.find(RECORD)], data[data.find(RECORD) : data.rfind(END)]


def join_zip(entries, directory, count):
    end = struct.pack("<4s4H2LH", END, 0, 0, count, count, len(directory), len(entries), 0)
    return entries + directory + end


@pytest.mark.parametrize(
    ("name", "encoding"),
    [
        ("订单组/订单服务.yaml", "utf-8"),
        ("订单组/订单服务.yaml", "gbk"),
        ("G/訂單設定.yaml", "gbk"),
        ("G/配置乗.yaml", "gbk"),  # the last character ends with a backslash
        ("G/café.yaml", "utf-8"),  # these bytes are also valid GBK
        ("G/заказы.yaml", "utf-8"),
    ],
)
def test_names_without_the_utf8_flag_are_decoded(name, encoding):
    archive = ConfigArchive(make_zip([(make_entry(name, encoding), "a: 1")]))
    assert ([config.name for config in archive.configs], archive.losses) == ([name], [])
    assert archive.notes == {f"file names such as {name!r} were read as {encoding.upper()}"}


@pytest.mark.parametrize("word", ["系统", "目录", "模式", "状态", "图片", "平台", "学校", "一", "订单"])
def test_a_single_name_from_chinese_windows_is_read_as_gbk(word):
    entry = make_entry(f"G/{word}.yaml", "gbk")
    entry.create_system = 0
    assert list(read_all(make_zip([(entry, "a")]))) == [f"G/{word}.yaml"]


def test_names_that_are_also_valid_utf8_follow_the_other_names():
    names = ["G/系统.yaml", "G/目录.yaml", "G/订单.yaml"]
    assert list(read_all(make_zip([(make_entry(name, "gbk"), "a") for name in names]))) == names


@pytest.mark.parametrize("word", ["订单", "中文", "系统", "公共配置", "café", "база"])
def test_a_name_in_utf8_that_claims_ms_dos_is_read_as_utf8(word):
    entry = make_entry(f"G/{word}.yaml", "utf-8")
    entry.create_system = 0
    assert list(read_all(make_zip([(entry, "a")]))) == [f"G/{word}.yaml"]


@pytest.mark.parametrize(
    "metadata",
    [(".metadata.yml", "metadata:\n- {group: G, dataId: 訂單.yaml}"), (".meta.yml", "G.訂單~yaml.app=shop")],
)
def test_names_that_contradict_the_metadata_are_not_imported(metadata):
    with pytest.raises(Problem, match=r"file names do not match .* wrong encoding"):
        ConfigArchive(make_zip([(make_entry("G/訂單.yaml", "big5"), "a"), metadata]))


@pytest.mark.parametrize("name", ["G/Größe.yaml", "G/café.yaml"])
def test_names_in_another_code_page_are_rejected(name):
    with pytest.raises(Problem, match="neither UTF-8 nor GBK"):
        read_all(make_zip([(make_entry(name, "cp437"), "a")]))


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


def test_a_directory_whose_size_is_damaged_does_not_look_empty():
    entries, _ = split_zip(make_zip({"G/a": "1"}))
    with pytest.raises(Problem, match="central directory is corrupt"):
        read_all(join_zip(entries, b"", count=1))


def test_a_directory_that_understates_its_entries_is_rejected_early():
    entries, directory = split_zip(make_zip({"a": ""}))
    data = join_zip(entries, directory * 15_000, count=1)
    tracemalloc.start()
    try:
        with pytest.raises(Problem, match="limit of 100 files"):
            ConfigArchive(data, limits=ArchiveLimits(files=100))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("is_zip64", [False, True])
def test_a_large_directory_is_rejected_before_zipfile_parses_it(monkeypatch, is_zip64):
    if is_zip64:
        monkeypatch.setattr(zipfile, "ZIP_FILECOUNT_LIMIT", 1)
    data = make_zip({f"G/{number:0100}": "" for number in range(1000)})
    if is_zip64:
        data = data[:-10] + struct.pack("<L", 50) + data[-6:]  # The Zip64 record overrides this size.
    assert len(read_all(data, directory_bytes=148_000)) == 1000
    monkeypatch.setattr(zipfile, "ZipInfo", None)
    with pytest.raises(Problem, match=r"list of names \(148000 bytes\) exceeds the limit of 147999 bytes"):
        read_all(data, directory_bytes=147_999)


def test_entries_cannot_share_their_data():
    entries, directory = split_zip(make_zip({"G/a": bytes(1_000_000)}))
    with pytest.raises(Problem, match="central directory is corrupt"):
        read_all(join_zip(entries, directory * 2, count=2))


def test_an_entry_cannot_contain_another_entry():
    inner, inner_record = split_zip(make_zip({"G/b": bytes(1_000_000)}))
    entries, record = split_zip(make_zip({"G/a": inner}, zipfile.ZIP_STORED))
    inner_record = inner_record[:42] + struct.pack("<L", entries.find(inner)) + inner_record[46:]
    with pytest.raises(Problem, match="central directory is corrupt"):
        read_all(join_zip(entries, record + inner_record, count=2))


def test_a_damaged_entry_does_not_affect_the_others():
    data = make_zip({"G/a": "first", "G/b": "second"}, zipfile.ZIP_STORED).replace(b"first", b"First")
    first, second = iter_zip_files(io.BytesIO(data), ArchiveLimits())
    with pytest.raises(Problem, match="G/a is corrupt"):
        first.read()
    assert second.read() == b"second"


def test_a_name_that_is_too_long_does_not_affect_the_others():
    archive = ConfigArchive(make_zip({"G/" + "a" * 5000: "1", "G/b": "2"}))
    assert [config.name for config in archive.configs] == ["G/b"]
    assert "invalid data ID" in archive.losses[0].reason


ONE_FILE = make_zip({"G/订": "1"})


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "truncated or not a zip file"),
        (b"<html>Sign in</html>" * 10, "truncated or not a zip file"),
        (ONE_FILE[:-1], "truncated or not a zip file"),
        (ONE_FILE[50:], "central directory is corrupt"),
        (ONE_FILE.replace("订".encode(), b"\xb6\xa9a"), "marked as UTF-8 but has another encoding"),
        (ONE_FILE.replace(RECORD + b"\x14\3\x14", RECORD + b"\x14\3\x63"), "version 9.9 is not supported"),
    ],
    ids=["empty", "html", "no end", "no start", "false flag", "version"],
)
def test_the_error_for_an_unreadable_zip_file_names_the_cause(data, cause):
    with pytest.raises(Problem, match=cause) as error:
        read_all(data)
    assert (error.value.code, error.value.field) == ("bad_value", "file")

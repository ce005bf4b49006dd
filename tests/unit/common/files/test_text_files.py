"""Text files in several encodings."""

import codecs

import pytest

from rollbook_common.files.text_encoding import (
    check_pem_encoding,
    convert_to_utf8,
    decode_chunks,
    decode_text,
    read_text,
    read_token_file,
)

TEXT = "passwörd\r\nzwei\n"
SAVED = {
    "plain": TEXT.encode(),
    "UTF-8 with a mark": codecs.BOM_UTF8 + TEXT.encode(),
    "UTF-16": codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
    "UTF-16, big-endian": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
}


@pytest.mark.parametrize("data", SAVED.values(), ids=SAVED)
def test_text_is_the_same_in_every_encoding(tmp_path, data):
    assert decode_text(data) == TEXT
    assert "".join(decode_chunks(bytes([byte]) for byte in data)[0]) == TEXT
    (tmp_path / "file").write_bytes(data)
    assert read_text(tmp_path / "file") == "passwörd\nzwei\n"


def test_empty_file_decodes_to_an_empty_string():
    assert decode_text(b"") == decode_text(codecs.BOM_UTF8) == ""


def test_code_page_is_reported_without_quoting_the_text():
    with pytest.raises(
        ValueError, match=r"line 2 is not valid UTF-8.*Windows code page; save it as UTF-8"
    ) as refused:
        decode_text("one\nzwölf\n".encode("windows-1252"))
    assert "zw" not in str(refused.value)
    assert "\\xf6" not in str(refused.value)


def test_truncated_text_is_reported():
    with pytest.raises(ValueError, match="UTF-16-LE: the file is truncated"):
        decode_text(codecs.BOM_UTF16_LE + b"a\0b")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_token_is_stripped_of_surrounding_whitespace(tmp_path, encoding):
    file = tmp_path / "token"
    file.write_text("  eyJh.eyJp.c2ln\r\n", encoding=encoding)
    assert read_token_file(file) == "eyJh.eyJp.c2ln"


@pytest.mark.parametrize(
    "content", [b"", b"\n", b"two words", "schlüssel".encode(), b"schl\xfcssel", b"a\x01"]
)
def test_file_without_a_token_is_reported(tmp_path, content):
    file = tmp_path / "token"
    file.write_bytes(content)
    with pytest.raises(OSError, match="token") as refused:
        read_token_file(file)
    assert refused.value.strerror
    assert "schl" not in str(refused.value)


def test_pem_in_utf16_is_rejected(tmp_path):
    file = tmp_path / "ca.crt"
    for encoding in "ascii", "utf-8-sig":
        file.write_text("-----BEGIN CERTIFICATE-----", encoding=encoding)
        check_pem_encoding(file)
    file.write_text("-----BEGIN CERTIFICATE-----", encoding="utf-16")
    with pytest.raises(OSError, match="UTF-16, or UTF-32; save it as PEM"):
        check_pem_encoding(file)


@pytest.mark.parametrize("read", [decode_text, convert_to_utf8, lambda data: list(decode_chunks([data])[0])])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
def test_utf32_and_utf16_without_a_mark_are_rejected_with_the_cause(read, encoding):
    with pytest.raises(ValueError, match="UTF-32, or UTF-16 without a byte order mark; save it as UTF-8"):
        read("a: 1\n".encode(encoding))


def test_only_utf16_content_is_converted():
    assert convert_to_utf8(SAVED["UTF-16"]) == convert_to_utf8(SAVED["UTF-16, big-endian"]) == TEXT.encode()
    for data in SAVED["UTF-8 with a mark"], "a: 配置".encode("gbk"):
        assert convert_to_utf8(data) == data


def test_exported_content_keeps_its_nul_characters():
    assert convert_to_utf8(b"a\0b", is_exported=True) == b"a\0b"

"""Text files in several encodings."""

from __future__ import annotations

import codecs

import pytest

from rollbook_common.files.text_encoding import (
    check_pem_encoding,
    convert_to_utf8,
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
    "UTF-16 without a mark": TEXT.encode("utf-16-le"),
    "UTF-16, big-endian, without a mark": TEXT.encode("utf-16-be"),
    "UTF-32": codecs.BOM_UTF32_LE + TEXT.encode("utf-32-le"),
}


@pytest.mark.parametrize("data", SAVED.values(), ids=SAVED)
def test_text_is_the_same_in_every_encoding(tmp_path, data):
    assert decode_text(data) == TEXT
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
    with pytest.raises(OSError, match="encoded as UTF-16-LE; save it as UTF-8"):
        check_pem_encoding(file)


XML = '<?xml version="1.0" encoding="{}"?>\r\n<a b="encoding=\'GBK\'">{}</a>'
HTML = '<!DOCTYPE html><!-- <meta charset="big5"> --><meta name="a" content="charset=b"><META charset={}>{}'
OLD_HTML = "<html><head><meta http-equiv='Content-Type' content='text/html; charset={}'></head>{}</html>"


@pytest.mark.parametrize("template", [XML, HTML, OLD_HTML])
@pytest.mark.parametrize(
    ("declared", "codec", "word"),
    [
        ("UTF-16", "utf-16", "配置😀"),
        ("utf-16be", "utf-16-be", "配置"),
        ("UTF-32", "utf-32", "配置"),
        ("GBK", "utf-16", "配置"),
        ("GBK", "gbk", "配置"),
        ("gb2312", "gbk", "配置镕"),
        ("Shift_JIS", "shift_jis", "設定"),
        ("ISO-8859-1", "latin-1", "zwölf"),
        ("windows-1252", "cp1252", "12 €"),
    ],
)
def test_conversion_rewrites_the_declared_encoding(template, declared, codec, word):
    converted = convert_to_utf8(template.format(declared, word).encode(codec))
    assert converted == template.format("UTF-8", word).encode()


@pytest.mark.parametrize(
    "data",
    [
        XML.format("GBK", "配置").encode(),
        XML.format("UTF-8", "zwölf").encode("latin-1"),
        XML.format("unicode_escape", "zwölf").encode("latin-1"),
        "page: <meta charset=gbk>配置".encode("gbk"),
    ],
)
def test_valid_utf8_and_undeclared_encodings_are_not_converted(data):
    assert convert_to_utf8(data) == data


def test_markup_within_another_format_is_not_rewritten():
    text = f"xml: {XML.format('GBK', '')}\nhtml: <meta charset=gbk>"
    assert convert_to_utf8(text.encode("utf-16")) == text.encode()


def test_content_that_contradicts_its_declaration_is_rejected():
    with pytest.raises(ValueError, match="line 2 is not valid in the encoding that the file declares"):
        convert_to_utf8(XML.format("GBK", "\xff").encode("latin-1"))

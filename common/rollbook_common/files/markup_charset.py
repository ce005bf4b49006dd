"""Finds the encoding that an XML declaration or an HTML ``meta`` element names."""

from __future__ import annotations

import re
from encodings.aliases import aliases
from typing import Final

HEAD_LENGTH: Final = 4096
"""How far into a document to look. HTML requires the declaration to be within the first 1,024 bytes."""

_NAME: Final = r"(?P<name>[A-Za-z][A-Za-z0-9._:-]{0,39})"
_XML_DECLARATION: Final = re.compile(rf"""\s*+<\?xml\s[^>]*?\bencoding\s*+=\s*+["']{_NAME}""")
_COMMENT_OR_META: Final = re.compile(
    r"""<!--.*?(?:-->|\Z)|<meta\s(?:[^<>]*?content\s*+=\s*+["']?text/html\s*+;\s*+|(?:[^<>"']|"[^"<]*+")*?)"""
    rf"""charset\s*+=\s*+["']?{_NAME}""",
    re.IGNORECASE | re.DOTALL,
)
_HTML_START: Final = re.compile(
    r"\s*+(?:<\?xml[^>]*+>\s*+)?(?:<!--.*?-->\s*+)*+<(?:!doctype\s++html|html|head|meta|title)\b",
    re.IGNORECASE | re.DOTALL,
)

# Windows programs write the characters of these supersets under the name of the smaller encoding.
_SUPERSETS: Final = {"gb2312": "gb18030", "gbk": "gb18030", "euc_kr": "cp949", "windows_31j": "cp932"}
_LEGACY_CODEC: Final = re.compile(
    r"latin_1|iso8859_\d\d?|cp\d{3,4}|gb18030|big5(?:hkscs)?|shift_jis|euc_jp|koi8_[ru]|tis_620|mac_roman"
)


def find_declared_encodings(text: str) -> list[re.Match[str]]:
    """Return the declarations in order of precedence. The group ``name`` of each contains the encoding."""
    head = text[:HEAD_LENGTH]
    found = [declaration] if (declaration := _XML_DECLARATION.match(head)) else []
    if is_html(head):
        found += [meta for meta in _COMMENT_OR_META.finditer(head) if meta["name"]]
    return found


def is_html(head: str) -> bool:
    return _HTML_START.match(head) is not None


def is_utf8(name: str) -> bool:
    return name.lower() in {"utf-8", "utf8"}


def declare_utf8(text: str) -> str:
    """Change every declaration of another encoding to UTF-8."""
    for found in reversed(find_declared_encodings(text)):
        if not is_utf8(found["name"]):
            text = f"{text[: found.start('name')]}UTF-8{text[found.end('name') :]}"
    return text


def find_legacy_codec(name: str, *, for_html: bool) -> str | None:
    """Return Python's name for a regional encoding such as GBK, or ``None`` for any other name.

    The name comes from the document, so it must not select a codec such as ``unicode_escape``.
    """
    name = name.lower().replace("-", "_")
    codec = aliases.get(name, name)
    if for_html and codec == "latin_1":
        return "cp1252"  # as the HTML standard requires
    codec = _SUPERSETS.get(codec, codec)
    return codec if _LEGACY_CODEC.fullmatch(codec) else None

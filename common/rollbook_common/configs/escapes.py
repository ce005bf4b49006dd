r"""Finds a string that a configuration contains in an escaped form, such as ``db\:3306`` or ``a&amp;b``."""

import html
import re
from typing import Final

# Every kind of escape is decoded in every format, because a value can contain embedded JSON or XML.
_COMMON_ESCAPES: Final = rb"\\(?:u00\w\w|x\w\w|\r?\n[ \t]*|[\Wnrt])|&#?\w{1,10};|''"
_ASCII_ESCAPE: Final = re.compile(_COMMON_ESCAPES)
_ANY_ESCAPE: Final = re.compile(_COMMON_ESCAPES + rb"|\\(?:u[dD][89abAB]\w\w\\u\w{4}|u\w{4}|U\w{8})")


def find_escaped(content: bytes, text: bytes, *, ignore_case: bool = False) -> tuple[int, int] | None:
    """Return the start and end of the first occurrence of ``text`` that has an escaped character."""
    if b"\\" not in content and b"&" not in content and b"''" not in content:
        return None
    # Java escapes every Chinese character in a properties file, and decoding all of them is slow.
    pattern = _ASCII_ESCAPE if text.isascii() else _ANY_ESCAPE
    content = content.replace(text, b"\0" * len(text))  # Hide the literal occurrences.
    decoded = pattern.sub(_decode, content)
    start = decoded.lower().find(text.lower()) if ignore_case else decoded.find(text)
    if start < 0:
        return None
    end = start + len(text)
    for escape in pattern.finditer(content):  # Convert both offsets to offsets in the original content.
        shift = len(escape[0]) - len(_decode(escape))
        start += shift if escape.start() < start else 0
        end += shift if escape.start() < end else 0
    return start, end


def _decode(found: re.Match[bytes]) -> bytes:
    escape = found[0]
    if escape.startswith(b"&"):
        return html.unescape(escape.decode()).encode()
    if not escape[1:2].isalpha():
        return b"" if b"\n" in escape else escape[1:]
    text = escape.decode("unicode_escape", "replace")
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()  # Join surrogates.

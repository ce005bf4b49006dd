"""Validates a configuration's content, which must be UTF-8 text that is neither too large nor blank."""

from __future__ import annotations

import codecs

from rollbook.errors import Problem
from rollbook.model.limits import MAX_CONFIG_BYTES


def check_config_content(content: bytes, field: str = "content") -> bytes:
    """Reject content that is too large, is not valid UTF-8, or is blank.

    Errors never quote the content, which may contain passwords.
    """
    if len(content) > MAX_CONFIG_BYTES:
        raise Problem(
            "too_large",
            f"{field} is {len(content)} bytes, which exceeds the limit of {MAX_CONFIG_BYTES} bytes",
            field=field,
            accepted=f"at most {MAX_CONFIG_BYTES} bytes of UTF-8",
        )
    try:
        text = content.decode()
    except UnicodeDecodeError as error:
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        encoding = "UTF-16" if is_utf16 else "another encoding, such as a Windows code page"
        line = content.count(b"\n", 0, error.start) + 1
        raise Problem(
            "bad_value",
            f"{field} is not valid UTF-8 at line {line}: it was saved in {encoding}; save it as UTF-8",
            field=field,
            accepted="UTF-8 text",
        ) from None
    if not text.strip():
        raise Problem(
            "bad_value",
            f"{field} must not be blank, because Nacos clients treat a blank configuration as missing",
            field=field,
            accepted="a string with at least one non-whitespace character",
        )
    return content

"""Validates a configuration's content, which must be UTF-8 text that is neither too large nor blank."""

import codecs

from rollbook.errors import Problem
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase


def check_config_content(content: bytes, field: str = "content") -> bytes:
    """Reject content that is too large, is not valid UTF-8, or is blank.

    Errors never quote the content, which may contain passwords.
    """
    if len(content) > MAX_CONFIG_BYTES:
        raise Problem(
            "too_large",
            Phrase(
                "%(field)s is %(count)s bytes, which exceeds the limit of %(limit)s bytes",
                field=field,
                count=len(content),
                limit=MAX_CONFIG_BYTES,
            ),
            field=field,
            accepted=Phrase("at most %(limit)s bytes of UTF-8", limit=MAX_CONFIG_BYTES),
        )
    try:
        text = content.decode()
    except UnicodeDecodeError as error:
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        encoding = "UTF-16" if is_utf16 else "another encoding, such as a Windows code page"
        line = content.count(b"\n", 0, error.start) + 1
        raise Problem(
            "bad_value",
            Phrase(
                "%(field)s is not valid UTF-8 at line %(line)s: it was saved in %(encoding)s; save it"
                " as UTF-8",
                field=field,
                line=line,
                encoding=encoding,
            ),
            field=field,
            accepted=Phrase("UTF-8 text"),
        ) from None
    if not text.strip():
        raise Problem(
            "bad_value",
            Phrase(
                "%(field)s must not be blank, because Nacos clients treat a blank configuration as missing",
                field=field,
            ),
            field=field,
            accepted=Phrase("a string with at least one non-whitespace character"),
        )
    return content

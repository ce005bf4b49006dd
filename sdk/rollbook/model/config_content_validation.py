"""Validates a configuration's content, which must be UTF-8 text that is neither too large nor blank."""

import codecs
from typing import Final

from rollbook.errors import Problem
from rollbook.model.limits import MAX_CONFIG_BYTES
from rollbook.phrases import Phrase

MASK: Final = "«••••••»".encode()
"""Replaces a secret in output. The angle quotes distinguish it from the bullets in real content."""

_MASK_FORMS: Final = MASK, *(quote + rb"\u2022" * 6 for quote in (rb"\u00ab", rb"\u00AB", rb"\xAB"))
"""The mask itself, and the start of the mask as JSON, properties, and YAML libraries escape it."""


def check_config_content(content: bytes, field: str = "content") -> bytes:
    """Reject content that is too large, is not valid UTF-8, is blank, or contains `MASK`.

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
    return check_no_mask(content, field)


def check_no_mask(content: bytes, field: str) -> bytes:
    """Reject content that was copied from output in which its secrets were masked."""
    for mask in _MASK_FORMS:
        if (position := content.find(mask)) >= 0:
            raise Problem(
                "bad_value",
                Phrase(
                    "line %(line)s of %(field)s contains the mask %(mask)s instead of a secret. Reveal the "
                    "secrets (--reveal in the CLI) before you copy content",
                    line=content.count(b"\n", 0, position) + 1,
                    field=field,
                    mask=MASK.decode(),
                ),
                field=field,
                accepted=Phrase("content without masked secrets"),
            )
    return content

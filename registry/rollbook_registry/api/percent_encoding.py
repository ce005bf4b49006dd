"""Decodes the names and values of queries and URL-encoded forms.

``urllib.parse`` needs over a second and 400 MiB for the largest configuration. Percent escapes differ from
quoted-printable ones only in their first character, and ``binascii`` decodes those in milliseconds.
"""

import binascii
from typing import Final

_TO_QUOTED_PRINTABLE: Final = bytes.maketrans(b"%+", b"= ")


def decode_form_value(text: str) -> str:
    """Decode a name or value whose raw bytes were read as Latin-1.

    Raises:
        ValueError: An escape is invalid, or the result is not UTF-8 (``UnicodeDecodeError``).
    """
    encoded = text.encode("latin-1")
    decoded = binascii.a2b_qp(encoded.replace(b"=", b"=3D").translate(_TO_QUOTED_PRINTABLE))
    # Each valid escape saves two bytes. An invalid one saves fewer, unless it looks like a soft line break.
    has_soft_line_break = ("\n" in text and "%\n" in text) or ("\r" in text and "%\r" in text)
    if len(decoded) != len(encoded) - 2 * encoded.count(b"%") or has_soft_line_break:
        raise ValueError("invalid percent-encoding")
    return decoded.decode()

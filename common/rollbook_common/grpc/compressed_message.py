"""A compressed gRPC message, in its own module so that importing it does not load the framing code."""

import zlib
from typing import Final

GZIP_FORMAT: Final = 16 + zlib.MAX_WBITS


class CompressedMessage(bytes):
    """A message in the gzip format. The framing decompresses it for a call that does not accept gzip."""

    __slots__ = ()

    def decompress(self) -> bytes:
        return zlib.decompress(self, GZIP_FORMAT)

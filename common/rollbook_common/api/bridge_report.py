"""What the bridge tells other components: the origin of a copied instance, and its ``/status`` response."""

from typing import Final

import msgspec

ORIGIN_KEY: Final = "sourceClusterId"
"""The metadata key that names the registry from which an instance was copied. nacos-sync also uses it."""

NOT_ATTEMPTED: Final = "the first connection attempt has not finished"
"""The initial error of a link. The bridge contacts the remote side only after it has reached Rollbook."""


class LinkReport(msgspec.Struct, kw_only=True):
    connected: bool
    error: str
    seconds: float
    """How long the link has been up or down."""


class BridgeReport(msgspec.Struct, kw_only=True):
    name: str
    remote_name: str
    remote: list[str]
    ready: bool
    warnings: list[str]
    """Limitations of the remote side that leave the synchronization incomplete."""
    links: dict[str, LinkReport]
    copies: dict[str, dict[str, int]]
    """The number of copies by kind and direction."""
    pending_seconds: float
    skipped_count: int
    skipped: list[dict[str, str]]
    """The first 100 skipped items."""

"""What a client watches and what it receives. Applications import both types from :mod:`rollbook.configs`."""

from typing import Any, NamedTuple

import msgspec

from rollbook.model.configs import ConfigKey


class ConfigRef(NamedTuple):
    """Identifies a subscription by its configuration and an optional tag that selects a gray release."""

    key: ConfigKey
    tag: str = ""

    def __str__(self) -> str:
        return f"{self.key} ({self.tag})" if self.tag else str(self.key)


class ConfigVersion(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One version of a configuration, as received by a client.

    Attributes:
        text: The published content, or ``None`` if the configuration does not exist.
        md5: MD5 hash of the UTF-8 encoded content. Empty if the configuration does not exist.
        version: Version number, which increases with each change. Gray releases are numbered separately.
        format: Format declared when the content was published, such as ``yaml``.
        encrypted_data_key: The encrypted data key, if the content was encrypted before it was published.
        gray: Name of the gray release. Empty for the regular version.
        changed_at: Unix time of the change.
    """

    text: str | None = None
    md5: str = ""
    version: int = 0
    format: str = ""
    encrypted_data_key: str = ""
    gray: str = ""
    changed_at: float = 0.0

    @property
    def exists(self) -> bool:
        """Whether the configuration exists."""
        return self.text is not None

    @property
    def content(self) -> bytes | None:
        """The content as UTF-8 bytes, exactly as it was published."""
        return None if self.text is None else self.text.encode()

    def __repr__(self) -> str:
        return f"ConfigVersion(version={self.version}, md5={self.md5!r})"  # Content may be secret.

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Keep the content out of tracebacks that Rich renders, because it may contain secrets."""
        return [("version", self.version)]

"""The state of a configuration on one side, and the steps that the bridge can plan for it."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from rollbook.model.config_details import MAX_SEARCH_TAG_LENGTH
from rollbook.model.config_responses import ConfigInfo
from rollbook.model.configs import BRIDGE_SOURCE_PREFIX, DEFAULT_CONFIG_TYPE

IMPORT: Final = "import"
EXPORT: Final = "export"

CLOCK_MARGIN: Final = 2.0
"""Seconds by which a remote change must follow a local change to count as the later of the two."""


class Version(NamedTuple):
    """A configuration on one side. ``description`` and ``tags`` are ``None`` if they are unknown.

    Attributes:
        extras: The remote attributes that are not copied, but that every write must repeat to preserve them.
        author: Who wrote this version on the remote side.
        changed_at: When this version was written, in Unix seconds, or 0 if that is unknown.
        plaintext_md5: The hash of the decrypted content, if the remote server itself can decrypt it.
    """

    content: bytes
    md5: str
    type: str = DEFAULT_CONFIG_TYPE
    encrypted_data_key: str = ""
    description: str | None = None
    tags: tuple[str, ...] | None = None
    app: str | None = None
    source: str = ""
    number: int = 0
    extras: tuple[tuple[str, str], ...] = ()
    author: str = ""
    changed_at: float = 0.0
    plaintext_md5: str = ""

    def __repr__(self) -> str:
        return f"Version({self.md5})"  # the content may contain secrets


class Policy(NamedTuple):
    """The settings for one namespace. ``direction`` is empty if only Dubbo's mappings are merged."""

    direction: str
    service_directions: frozenset[str]
    name: str
    remote_name: str

    @property
    def source(self) -> str:
        return BRIDGE_SOURCE_PREFIX + self.remote_name

    @property
    def tag(self) -> str:
        """The tag of exported copies, which is also their author."""
        return f"rollbook:{self.name}"[:MAX_SEARCH_TAG_LENGTH]

    @property
    def mapping_directions(self) -> frozenset[str]:
        """The directions in which Dubbo mappings are merged.

        Without ``--configs``, a one-way bridge does not write to the side that it reads from.
        """
        return frozenset((IMPORT, EXPORT)) if self.direction else self.service_directions


class Step(NamedTuple):
    """A planned write, or a ``skip`` action that explains why nothing is written.

    The other actions are ``create``, ``overwrite``, ``update`` (metadata only), ``delete``, ``merge``,
    ``adopt`` (make an identical configuration read-only), and ``detach`` (make a copy writable).
    """

    direction: str
    action: str
    version: Version | None = None
    detail: str = ""
    reason: str = ""

    @property
    def writes_remote(self) -> bool:
        return self.direction == EXPORT and self.action != "detach"


def is_exported(remote: Version, policy: Policy) -> bool:
    """Return whether the remote configuration is a copy that this bridge wrote."""
    return policy.tag in (remote.author, *(remote.tags or ()))


def is_replaceable(remote: Version, history: Sequence[ConfigInfo], policy: Policy) -> bool:
    """Return whether the remote content is merely outdated, as opposed to a hotfix or a rollback.

    Clocks only help to recognize a rollback, so a wrong clock cannot cause the loss of any content.
    """
    if remote.author == policy.tag:
        return True
    is_restorable = any(old.md5 in {remote.md5, remote.plaintext_md5} for old in history if old.md5)
    return is_restorable and remote.changed_at <= history[0].changed_at + CLOCK_MARGIN

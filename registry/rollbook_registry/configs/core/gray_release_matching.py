"""Decides which gray release of a configuration a client receives.

A gray release matches a client by IP address or by tag. If several releases match, the release that selects
by IP address (``beta``) takes precedence, as in Nacos. A client that matches no release receives the regular
version.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

from rollbook.model.configs import BETA

if TYPE_CHECKING:
    from collections.abc import Iterable

    from rollbook_registry.configs.core.records import ConfigRecord, VersionKey

MAX_GRAY_VERSIONS: Final = 10
"""Maximum number of gray releases per configuration. Nacos has the same limit."""


class ConfigClient(NamedTuple):
    """The client attributes that gray release rules match on: an IP address and a tag.

    Attributes:
        only_gray: Whether to return nothing, instead of the regular version, if no gray release matches.
    """

    ip: str = ""
    tag: str = ""
    only_gray: bool = False


ANY_CLIENT: Final = ConfigClient()
"""A client that matches no gray release."""


class _Release(Protocol):
    @property
    def key(self) -> VersionKey: ...
    @property
    def record(self) -> ConfigRecord: ...


ReleaseT = TypeVar("ReleaseT", bound=_Release)


def select_gray_release(releases: Iterable[ReleaseT], client: ConfigClient) -> ReleaseT | None:
    """Return the release that the client receives, or ``None`` if no release matches it."""
    for release in sorted(releases, key=_rank):
        rule = release.record.rule
        if rule is not None and ((rule.tag and rule.tag == client.tag) or client.ip in rule.ips):
            return release
    return None


def sort_by_precedence(releases: Iterable[ReleaseT]) -> list[ReleaseT]:
    return sorted(releases, key=_rank)


def _rank(release: _Release) -> tuple[bool, str]:
    return release.key.gray != BETA, release.key.gray

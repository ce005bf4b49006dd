"""Decides which gray release of a configuration a client receives.

The release ``beta`` matches clients by IP address or by client ID, and the other releases match by tag. If
several releases match, ``beta`` takes precedence, as in Nacos. A client that matches no release receives the
regular version.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple, Protocol

from rollbook.model.configs import BETA, CLIENT_ID, NEW_PODS, POD_ID_PREFIX, PROCESS_ID_PREFIX
from rollbook_registry.configs.core.records import ConfigRecord, VersionKey

MAX_GRAY_VERSIONS: Final = 10
"""Maximum number of gray releases per configuration. Nacos has the same limit."""


class ConfigClient(NamedTuple):
    """The client attributes that gray release rules match on.

    Attributes:
        only_gray: Whether to return nothing, instead of the regular version, if no gray release matches.
        id: The result of `make_client_id`. It is empty if the client is known only by its address.
        started_at: The Unix time at which the client's sidecar started, or 0 if it is not known.
    """

    ip: str = ""
    tag: str = ""
    only_gray: bool = False
    id: str = ""
    started_at: float = 0.0


ANY_CLIENT: Final = ConfigClient()
"""A client that matches no gray release."""


def make_client_id(pod_uid: str, process_secret: str = "") -> str:
    """Return an ID that no other client can claim, or an empty string if the client offers neither value.

    ``pod_uid`` must come from a trusted source, such as a token. The ID of a process is a hash, so that the
    readers of a client list do not learn its secret.
    """
    if pod_uid and CLIENT_ID.fullmatch(POD_ID_PREFIX + pod_uid):
        return POD_ID_PREFIX + pod_uid
    if process_secret:
        return PROCESS_ID_PREFIX + hashlib.sha256(process_secret.encode()).hexdigest()[:24]
    return ""


class _Release(Protocol):
    @property
    def key(self) -> VersionKey: ...
    @property
    def record(self) -> ConfigRecord: ...


def select_gray_release[ReleaseT: _Release](
    releases: Iterable[ReleaseT], client: ConfigClient
) -> ReleaseT | None:
    """Return the release that the client receives, or ``None`` if no release matches it."""
    for_new_pods = None
    for release in sorted(releases, key=_rank):
        rule = release.record.rule
        if rule is None:
            continue
        if (rule.tag and rule.tag == client.tag) or rule.has_target(client.ip, client.id):
            return release
        if is_new_pod(release.record, client):
            # Keep searching, because a release that matches the pod's tag takes precedence.
            for_new_pods = release
    return for_new_pods


def is_new_pod(release: ConfigRecord, client: ConfigClient) -> bool:
    """Return whether a release selects the client because its pod has started since the release began."""
    has_started = client.started_at > release.created_at and client.id.startswith(POD_ID_PREFIX)
    return has_started and release.rule is not None and release.rule.has_target("", NEW_PODS)


def read_start_time(uptime: str, now: float) -> float:
    """Convert a sidecar's uptime to a start time. Unlike a timestamp, uptime is unaffected by clock skew."""
    return now - float(uptime) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})?", uptime) else 0.0


def sort_by_precedence[ReleaseT: _Release](releases: Iterable[ReleaseT]) -> list[ReleaseT]:
    return sorted(releases, key=_rank)


def _rank(release: _Release) -> tuple[bool, str]:
    return release.key.gray != BETA, release.key.gray

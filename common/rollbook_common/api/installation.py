"""The response of ``GET /installation``, which reports security gaps and the state of etcd's quorum."""

from __future__ import annotations

import msgspec


class SecurityCheck(msgspec.Struct, kw_only=True, frozen=True):
    """One way in which an installation can be exposed.

    Attributes:
        is_open: Whether the gap is open, or null if the registry cannot tell or the client may not know.
        risk: What can happen while the gap is open.
        remedy: The chart value and the flag that close the gap.
    """

    name: str
    is_open: bool | None
    risk: str
    remedy: str


class EtcdQuorum(msgspec.Struct, kw_only=True, frozen=True):
    """The health of etcd's voting members. Learners do not count.

    Attributes:
        voters: The number of voting members, or 0 if no member provided the member list.
        healthy: The number of voting members that respond and have a leader.
        unknown: The number of voting members that may be healthy, but that no configured endpoint leads to.
    """

    voters: int = 0
    healthy: int = 0
    unknown: int = 0


class InstallationReport(msgspec.Struct, kw_only=True):
    """The state of an installation, as seen by one replica.

    Attributes:
        etcd: The state of etcd's quorum, or null if the registry does not use etcd.
    """

    security: list[SecurityCheck]
    etcd: EtcdQuorum | None = None

"""Decides whether a member without data should form a new cluster or join an existing one.

A member that has lost its disk has forgotten its Raft votes and the entries that it acknowledged. If it
rejoined under its old ID, a quorum that includes it could lose committed writes. It is therefore removed and
then added as a new member.

Only the other members know whether a cluster already exists, so a new cluster is never formed while the state
of any member is unknown.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

SNAPSHOT_COUNT: Final = 50

DEFAULT_ETCD_SETTINGS: Final = {
    # Old revisions are only needed to resume interrupted watches.
    "auto-compaction-mode": "periodic",
    "auto-compaction-retention": "1h",
    # etcd counts Raft entries rather than bytes, and an entry can be 1.5 MiB. A member keeps the entries
    # since its last snapshot in memory and in its write-ahead log, and reads all of them when it restarts.
    "snapshot-count": SNAPSHOT_COUNT,
    # Old segments of the log contain old values. etcd always keeps those that it needs in order to restart.
    "max-wals": 1,
    # These entries stay in memory too. A member that falls further behind receives the whole database.
    "snapshot-catchup-entries": 100,
    # A compaction blocks writes while it hashes a batch of revisions, and holds the changed pages in memory.
    "compaction-batch-limit": 50,
    "compaction-sleep-interval": 1_000_000,  # in nanoseconds; smaller batches need shorter pauses
}

DEPRECATED_SETTING_NAMES: Final = {
    "experimental-snapshot-catch-up-entries": "snapshot-catchup-entries",
    "experimental-snapshot-catchup-entries": "snapshot-catchup-entries",
    "experimental-compaction-batch-limit": "compaction-batch-limit",
    "experimental-compaction-sleep-interval": "compaction-sleep-interval",
}
"""Other names of the default settings. etcd refuses to start if a setting is given under two names."""


def has_short_log(settings: Mapping[str, Any]) -> bool:
    """Return whether a member with these additional settings discards its log as early as by default."""
    effective = {**DEFAULT_ETCD_SETTINGS, **settings}
    return effective["max-wals"] == 1 and effective["snapshot-count"] in range(1, SNAPSHOT_COUNT + 1)


class EtcdMember(
    msgspec.Struct, kw_only=True, rename={"id": "ID", "peer_urls": "peerURLs", "client_urls": "clientURLs"}
):
    """An entry in etcd's member list. ``name`` and ``client_urls`` are empty until its first start."""

    id: int = 0
    name: str = ""
    peer_urls: list[str] = []
    client_urls: list[str] = []


class MemberAnswers(NamedTuple):
    """The result of querying the other members.

    Attributes:
        member_lists: The member list from each member that responded.
        unreachable: The URLs of members that did not respond but may be running.
    """

    member_lists: Sequence[Sequence[EtcdMember]]
    unreachable: Sequence[str]


class WaitForMembers(NamedTuple):
    reason: str


class StartNewCluster(NamedTuple):
    pass


class JoinExistingCluster(NamedTuple):
    urls: Sequence[str]  # client URLs of the existing members


def choose_bootstrap(answers: MemberAnswers) -> WaitForMembers | StartNewCluster | JoinExistingCluster:
    # A member publishes its client URLs only after it has been part of a quorum, so they prove that a cluster
    # exists.
    urls = dict.fromkeys(
        url for found in answers.member_lists for member in found for url in member.client_urls
    )
    if urls:
        return JoinExistingCluster(tuple(urls))
    if answers.unreachable:
        return WaitForMembers(
            f"cannot tell whether a cluster already exists: no response from {', '.join(answers.unreachable)}"
        )
    return StartNewCluster()


class MembershipSteps(NamedTuple):
    """The membership changes that are needed before a member can start.

    Attributes:
        remove_id: The member's previous ID, if it has to be removed.
        start_first: The URLs of members that were added but have not started yet. They must start before the
            membership changes again, because etcd only starts with an accurate list of members.
    """

    remove_id: int | None
    must_add: bool
    start_first: Sequence[str] = ()


def plan_membership_steps(url: str, members: Sequence[EtcdMember]) -> MembershipSteps:
    known = next((member for member in members if url in member.peer_urls), None)
    # This member was already added but never started. It has acknowledged nothing, so its ID is safe to use.
    if known is not None and not known.client_urls:
        return MembershipSteps(None, must_add=False)
    after = tuple(at for member in members if not member.client_urls for at in member.peer_urls)
    return MembershipSteps(known.id if known else None, must_add=True, start_first=after)


class MemberAddress(NamedTuple):
    host: str  # also used as the member name
    peer_url: str
    client_url: str


def make_member_addresses(
    pattern: str, members: int, *, client_port: int, peer_port: int
) -> list[MemberAddress]:
    """Return the members' addresses, substituting each index for ``{ordinal}`` in the host pattern."""
    hosts = [pattern.replace("{ordinal}", str(ordinal)) for ordinal in range(members)]
    return [MemberAddress(h, f"https://{h}:{peer_port}", f"https://{h}:{client_port}") for h in hosts]


def make_initial_cluster(
    addresses: Sequence[MemberAddress], members: Sequence[EtcdMember] | None
) -> dict[str, str]:
    """Map member names to peer URLs. Pass ``None`` as ``members`` for a new cluster."""
    if members is None:
        return {place.host: place.peer_url for place in addresses}
    names = {place.peer_url: place.host for place in addresses}
    return {names.get(url, member.name or url): url for member in members for url in member.peer_urls}


def make_etcd_config(
    own_address: MemberAddress,
    members: Mapping[str, str],
    *,
    is_new_cluster: bool,
    listen: Mapping[str, str],
    data: str,
    files: Mapping[str, str],
    settings: Mapping[str, Any],
) -> dict[str, Any]:
    """Build etcd's configuration. The keys of ``files`` and ``settings`` are etcd setting names."""
    security = {**files, "client-cert-auth": True}
    overridden = {DEPRECATED_SETTING_NAMES.get(name) for name in settings}
    return {
        **{name: value for name, value in DEFAULT_ETCD_SETTINGS.items() if name not in overridden},
        "name": own_address.host,
        "data-dir": data,
        **{f"listen-{what}-urls": url for what, url in listen.items()},
        "initial-advertise-peer-urls": own_address.peer_url,
        "advertise-client-urls": own_address.client_url,
        "initial-cluster": ",".join(f"{name}={url}" for name, url in members.items()),
        "initial-cluster-state": "new" if is_new_cluster else "existing",
        "initial-cluster-token": "rollbook",
        "client-transport-security": security,
        "peer-transport-security": security,
        **settings,
    }

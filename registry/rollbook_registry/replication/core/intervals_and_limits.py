"""The intervals and limits of the replication protocol."""

import dataclasses

from rollbook_common.api.encryption import NO_KEY
from rollbook_registry.naming.model.heartbeat_timeouts import ExpiryTimings


@dataclasses.dataclass(frozen=True, kw_only=True)
class DistroConfig:
    """Protocol parameters, each of which comes from a registry setting.

    Durations are in seconds, measured on a clock that excludes stalls of this process.

    Attributes:
        orphan_ttl: How long the leases of a lost replica remain visible.
        isolation_timeout: How long a replica can be without a quorum before it tells its sessions to
            reconnect elsewhere. It must be much shorter than ``orphan_ttl``, or the other replicas hide
            leases whose clients are still moving. The sum of this timeout, ``peer_timeout``, and one
            heartbeat interval must also be less than ``heartbeat_timeout``, or this replica marks the
            instances of departed clients unhealthy.
        bootstrap_wait: How long a starting replica waits for a ready peer.
        heartbeat_timeout: The time within which a plain HTTP client must send a heartbeat to some replica.
        reconnect_time: The time that clients are given to reconnect after a restart.
        log_writes: The number of recent writes kept per origin, so that lagging peers can catch up.
        encryption_key: The ID of the first key in this replica's keys file, which it announces to its peers.
    """

    ping_interval: float = 0.5
    peer_timeout: float = 2.0
    orphan_ttl: float = 60.0
    isolation_timeout: float = 6.0
    bootstrap_wait: float = 5.0
    heartbeat_timeout: float = ExpiryTimings.unhealthy_after
    reconnect_time: float = ExpiryTimings.remove_after
    digest_interval: float = 5.0
    pull_retry: float = 2.0
    pull_tries: int = 3
    log_writes: int = 8192
    log_bytes: int = 4 * 1024 * 1024
    part_bytes: int = 256 * 1024
    part_entries: int = 500
    encryption_key: str = NO_KEY

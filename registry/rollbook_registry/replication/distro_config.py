"""The intervals and limits of the replication protocol."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, kw_only=True)
class DistroConfig:
    """Intervals in seconds of the stall-free clock, and limits. Each is a setting of the registry.

    Attributes:
        orphan_ttl: time for which leases of a lost replica stay listed.
        isolation_timeout: time without a majority until sessions are asked to reconnect elsewhere. It has to
            end long before ``orphan_ttl``, or the others hide leases of clients that are still moving. With
            ``peer_timeout`` and a heartbeat's interval it has to be shorter than ``heartbeat_timeout``, or
            clients that have moved turn unhealthy here first.
        bootstrap_wait: time for which a starting replica looks for a ready peer.
        heartbeat_timeout: time within which a plain HTTP client sends a heartbeat to any replica.
        reconnect_time: time within which all clients have reconnected after a restart.
        log_writes: writes of each replica that are kept for peers that missed some.
    """

    ping_interval: float = 0.5
    peer_timeout: float = 2.0
    orphan_ttl: float = 60.0
    isolation_timeout: float = 6.0
    bootstrap_wait: float = 5.0
    heartbeat_timeout: float = 15.0
    reconnect_time: float = 30.0
    digest_interval: float = 5.0
    pull_retry: float = 2.0
    pull_tries: int = 3
    log_writes: int = 8192
    log_bytes: int = 4 * 1024 * 1024
    part_bytes: int = 256 * 1024
    part_entries: int = 500

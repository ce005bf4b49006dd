"""Settings for running several replicas."""

import dataclasses
import socket
from collections.abc import Mapping
from pathlib import Path

from rollbook.errors import bad_value, missing_value
from rollbook_common.settings.declarations import setting
from rollbook_common.settings.toml_values import TomlForm, format_list
from rollbook_registry.replication.core.peer_addresses import (
    MAX_REPLICAS,
    PEERS_FORMAT,
    PeerAddress,
    parse_ordinal,
    parse_peer_addresses,
)
from rollbook_registry.runtime.settings_group import SettingsGroup


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReplicationSettings(SettingsGroup):
    peers: str = setting(
        "",
        "Session addresses of all replicas, including this one. Use either comma-separated "
        "ORDINAL=HOST:PORT pairs, or a pattern such as rollbook-{ordinal}.peers:7848 together with "
        "--replicas. Leave empty to run a single registry.",
        danger="Use the same value on all replicas. Otherwise they disagree about what constitutes a quorum.",
        toml=TomlForm(format_list, 'a string, an array of strings, or a table such as {0 = "HOST:PORT"}'),
    )
    replicas: int = setting(
        1,
        "Number of replicas. Used only when --peers is a pattern.",
        minimum=1,
        maximum=MAX_REPLICAS,
        formula="Use an odd number. Four replicas tolerate no more failures than three.",
    )
    ordinal: int = setting(
        -1,
        "Zero-based index of this replica in --peers. If -1, the index is taken from the end of the "
        "hostname, as in a StatefulSet.",
        minimum=-1,
        maximum=9999,
        danger="Each replica needs a unique ordinal. A second process with the same ordinal is rejected.",
    )
    peer_secret_file: Path | None = setting(
        None,
        "File with the shared secrets that replicas use to authenticate each other, one per line and at "
        "least 16 bytes each. A replica authenticates with the first secret and accepts any of them, which "
        "lets you rotate secrets without downtime.",
        danger="Anyone who knows one of these secrets can modify the entire catalog.",
    )
    peer_ping: float = setting(
        0.5, "How often replicas ping each other.", unit="s", minimum=0.05, maximum=60.0
    )
    peer_timeout: float = setting(
        2.0,
        "How long a replica can go without sending a ping before its peers consider it lost. The peers then "
        "keep its leases in their last known state and take over the heartbeats of its plain HTTP clients.",
        unit="s",
        minimum=0.2,
        maximum=600.0,
        formula="Use four times --peer-ping, so that a single lost packet has no effect.",
    )
    orphan_ttl: float = setting(
        60.0,
        "How long the instances of a lost replica's clients stay registered if those clients do not "
        "reconnect to another replica.",
        unit="s",
        minimum=1.0,
        maximum=86400.0,
        formula="Use more than 50s, which is how long the Nacos 1.x Java client waits for an unresponsive "
        "replica.",
    )
    isolation_timeout: float = setting(
        6.0,
        "How long a replica can be without a quorum before it tells its sessions to reconnect to another "
        "replica.",
        unit="s",
        minimum=0.5,
        maximum=3600.0,
        formula="Keep the sum of this timeout, --peer-timeout, and --heartbeat-interval below "
        "--unhealthy-after. Otherwise a replica marks clients that have failed over as unhealthy before it "
        "notices that it is isolated.",
    )
    snapshot_after: float = setting(
        5.0,
        "How long a starting replica waits for a ready peer before it falls back to the snapshot on its own "
        "disk.",
        unit="s",
        minimum=0.1,
        maximum=600.0,
        hidden=True,
    )
    digest_interval: float = setting(
        5.0,
        "How often replicas compare digests of their catalogs to detect divergence.",
        unit="s",
        minimum=0.5,
        maximum=3600.0,
        hidden=True,
    )
    pull_retry: float = setting(
        2.0,
        "How long a replica waits for data that it has requested from a peer before it repeats the request.",
        unit="s",
        minimum=0.1,
        maximum=60.0,
        hidden=True,
    )
    pull_tries: int = setting(
        3,
        "Number of times that a replica requests missing data from one peer before it tries a different "
        "peer.",
        minimum=1,
        maximum=100,
        hidden=True,
    )
    replication_log_writes: int = setting(
        8192,
        "Maximum number of recent writes kept in the replication log for each replica. A peer that falls "
        "further behind receives a full copy of the catalog.",
        minimum=16,
        maximum=1_000_000,
        hidden=True,
    )
    replication_log_bytes: int = setting(
        4 * 1024 * 1024,
        "Maximum size of the recent writes kept in the replication log for each replica.",
        unit="bytes",
        minimum=64 * 1024,
        maximum=1024 * 1024 * 1024,
        hidden=True,
    )
    replication_part_bytes: int = setting(
        256 * 1024,
        "Maximum size of each message when a full copy of the catalog is sent to another replica.",
        unit="bytes",
        minimum=4096,
        maximum=4 * 1024 * 1024,
        hidden=True,
    )
    replication_part_entries: int = setting(
        500,
        "Maximum number of instances in each message when a full copy of the catalog is sent to another "
        "replica.",
        minimum=10,
        maximum=10_000,
        formula="Each instance blocks the receiver's event loop for about 50 microseconds.",
        hidden=True,
    )
    max_peer_unsent: int = setting(
        16 * 1024 * 1024,
        "Maximum amount of unsent data buffered for one peer replica. If the buffer overflows, the "
        "connection is closed, and the peer catches up after it reconnects.",
        unit="bytes",
        minimum=1024 * 1024,
        maximum=1024 * 1024 * 1024,
        formula="Use four times --replication-log-bytes. A peer that is further behind needs a full copy of "
        "the catalog anyway.",
        hidden=True,
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.peers:
            if self.replicas != 1:
                raise missing_value("--peers", f"{PEERS_FORMAT}, because --replicas is {self.replicas}")
            return
        if self.replica_ordinal not in self.peer_addresses:
            raise bad_value(
                "--ordinal",
                self.ordinal,
                f"one of {sorted(self.peer_addresses)}, or -1 if the hostname ends in one of these numbers",
            )
        if self.peer_secret_file is None:
            raise missing_value(
                "--peer-secret-file",
                "the path of a file with a shared secret, which replicas use to authenticate each other",
            )
        for flag, value, least, what in (
            ("--peer-timeout", self.peer_timeout, 2 * self.peer_ping, "twice --peer-ping"),
            ("--orphan-ttl", self.orphan_ttl, self.isolation_timeout, "--isolation-timeout"),
        ):
            if value <= least:
                raise bad_value(flag, value, f"greater than {what} ({least:g} s)")

    @property
    def peer_addresses(self) -> Mapping[int, PeerAddress]:
        return parse_peer_addresses(self.peers, self.replicas) if self.peers else {}

    @property
    def replica_ordinal(self) -> int:
        if not self.peers:
            return 0
        if self.ordinal >= 0:
            return self.ordinal
        found = parse_ordinal(socket.gethostname())
        return -1 if found is None else found
